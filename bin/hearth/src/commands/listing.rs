//! Shared code for list commands: lets the server filter and sort, and covers one project or all of them.

use anyhow::Result;
use flashdns_client::DnsClient;
use hearth_types::{ErrorKind, ListOptions, Name};
use iam_client::AegisClient;
use kindling_client::KindlingClient;
use monitor_client::MonitorClient;
use plasmavmc_client::{ClientError, PlasmaClient};
use serde::Serialize;

use super::env::Env;
use crate::cli::listing::Projects;
use crate::failure;
use crate::output::{Row, note};

/// A client of a service whose lists can be filtered and sorted.
pub(super) trait ListClient {
    fn selecting(&self, options: ListOptions) -> Self;
}

macro_rules! list_clients {
    ($($client:ty),*) => {$(
        impl ListClient for $client {
            fn selecting(&self, options: ListOptions) -> Self {
                self.with_list_options(options)
            }
        }
    )*};
}
list_clients!(
    AegisClient,
    DnsClient,
    KindlingClient,
    MonitorClient,
    PlasmaClient
);

/// Calls `list` with a client that sends `options`. A server of an earlier release cannot apply them, and is then
/// asked for all items. **The caller must therefore apply the options too**, as printing a list does.
pub(super) async fn fetch<C: ListClient, T, E: Into<anyhow::Error>>(
    client: &C,
    options: &ListOptions,
    list: impl AsyncFn(&C) -> Result<T, E>,
) -> Result<T> {
    let result = list(&client.selecting(options.clone())).await.map_err(Into::into);
    match result {
        Err(error) if failure::kind(&error) == Some(ErrorKind::Unimplemented) => {
            list(client).await.map_err(Into::into)
        }
        result => result,
    }
}

/// Prints the items of `list` that the command's options select.
pub(super) async fn print<C: ListClient, T: Serialize + Row, E: Into<anyhow::Error>>(
    env: &Env,
    client: &C,
    list: impl AsyncFn(&C) -> Result<Vec<T>, E>,
) -> Result<()> {
    env.out.list(&fetch(client, env.out.selection, list).await?)
}

/// Calls `list` through [`fetch`] for each selected project, and returns every item with its project's name. With
/// `--all-projects`, inaccessible projects are skipped.
pub(super) async fn collect<T>(
    env: &Env,
    client: &PlasmaClient,
    projects: Projects,
    list: impl AsyncFn(&PlasmaClient, &Name) -> Result<Vec<T>, ClientError>,
) -> Result<Vec<(Name, T)>> {
    let names = if projects.all_projects {
        let visible = env.context.aegis().await?.projects().await?;
        visible.into_iter().map(|project| project.name).collect()
    } else {
        vec![env.project()?]
    };
    let is_inaccessible = |error: &anyhow::Error| {
        matches!(
            failure::kind(error),
            Some(ErrorKind::PermissionDenied | ErrorKind::NotFound)
        )
    };
    let mut items = Vec::new();
    for project in names {
        match fetch(client, env.out.selection, async |client| {
            list(client, &project).await
        })
        .await
        {
            Err(error) if projects.all_projects && is_inaccessible(&error) => {
                note(format!("skipping project `{project}`: {error}"));
            }
            result => items.extend(result?.into_iter().map(|item| (project.clone(), item))),
        }
    }
    Ok(items)
}

/// Like [`print`], for a list that each project has.
pub(super) async fn print_in_projects<T: Serialize + Row>(
    env: &Env,
    client: &PlasmaClient,
    projects: Projects,
    list: impl AsyncFn(&PlasmaClient, &Name) -> Result<Vec<T>, ClientError>,
) -> Result<()> {
    let items = collect(env, client, projects, list).await?;
    if projects.all_projects {
        return env.out.list_with_projects(&items);
    }
    env.out
        .list(&Vec::from_iter(items.into_iter().map(|(_, item)| item)))
}
