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
pub(super) trait ListClient: Sized {
    /// A field of the items of [`Self::list_something`].
    const KNOWN_FIELD: &str;

    fn selecting(&self, options: ListOptions) -> Self;

    /// Requests one of the service's short lists.
    async fn list_something(&self) -> Result<()>;
}

macro_rules! list_clients {
    ($($client:ty => $list:ident by $field:literal),*) => {$(
        impl ListClient for $client {
            const KNOWN_FIELD: &str = $field;

            fn selecting(&self, options: ListOptions) -> Self {
                self.with_list_options(options)
            }

            async fn list_something(&self) -> Result<()> {
                self.$list().await?;
                Ok(())
            }
        }
    )*};
}
list_clients!(
    AegisClient => projects by "name",
    DnsClient => list_key_details by "name",
    KindlingClient => machine_details by "node",
    MonitorClient => targets by "name",
    PlasmaClient => list_images by "name"
);

/// Returns whether `error` means that the server's release has no list options.
async fn predates_list_options<C: ListClient>(client: &C, error: &anyhow::Error) -> bool {
    match failure::kind(error) {
        Some(ErrorKind::Unimplemented) => true,
        // Some lists of earlier releases refuse the options as unknown, which looks like a current server's refusal of
        // a misspelled field. An order that every current server accepts tells the two apart.
        Some(ErrorKind::InvalidArgument) => {
            let options = ListOptions {
                sort: Some(C::KNOWN_FIELD.to_owned()),
                ..ListOptions::default()
            };
            let refusal = client.selecting(options).list_something().await.err();
            let kind = refusal.as_ref().and_then(failure::kind);
            matches!(kind, Some(ErrorKind::Unimplemented | ErrorKind::InvalidArgument))
        }
        _ => false,
    }
}

/// Calls `list` with a client that sends `options`. A server of an earlier release cannot apply them, and is then
/// asked for all items. **The caller must therefore apply the options too**, as printing a list does.
pub(super) async fn fetch<C: ListClient, T, E: Into<anyhow::Error>>(
    client: &C,
    options: &ListOptions,
    list: impl AsyncFn(&C) -> Result<T, E>,
) -> Result<T> {
    // Usage changes between two pages, so the server's order could skip or repeat an item.
    let mut sent = options.clone();
    sent.sort.take_if(|field| field.starts_with("usage."));
    let result = list(&client.selecting(sent)).await.map_err(Into::into);
    match result {
        Err(error) if *options != ListOptions::default() && predates_list_options(client, &error).await => {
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
    options: &ListOptions,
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
        match fetch(client, options, async |client| list(client, &project).await).await {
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
    let items = collect(env, client, env.out.selection, projects, list).await?;
    if projects.all_projects {
        return env.out.list_with_projects(&items);
    }
    env.out
        .list(&Vec::from_iter(items.into_iter().map(|(_, item)| item)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::fail;

    /// A client of a server that has the field `name`, or that answers any list option with `refusal`.
    struct Client {
        refusal: Option<ErrorKind>,
        options: ListOptions,
    }

    impl Client {
        fn list(&self) -> Result<&'static str> {
            match (self.options.sort.as_deref(), self.refusal) {
                (None, _) => Ok("all items"),
                (Some(_), Some(kind)) => Err(fail(kind, "refused", "")),
                (Some("name"), None) => Ok("sorted items"),
                (Some(_), None) => Err(fail(ErrorKind::InvalidArgument, "no such field", "")),
            }
        }
    }

    impl ListClient for Client {
        const KNOWN_FIELD: &str = "name";

        fn selecting(&self, options: ListOptions) -> Self {
            Self { options, ..*self }
        }

        async fn list_something(&self) -> Result<()> {
            self.list().map(drop)
        }
    }

    #[tokio::test]
    async fn only_an_earlier_release_is_asked_for_all_items() {
        for (refusal, sort, expected) in [
            (None, "name", Some("sorted items")),
            (None, "nmae", None),
            (Some(ErrorKind::Unimplemented), "name", Some("all items")),
            (Some(ErrorKind::InvalidArgument), "name", Some("all items")),
            (Some(ErrorKind::Unavailable), "name", None),
        ] {
            let client = Client {
                refusal,
                options: ListOptions::default(),
            };
            let options = ListOptions {
                sort: Some(sort.to_owned()),
                ..ListOptions::default()
            };
            let result = fetch(&client, &options, async |client| client.list()).await;
            assert_eq!(result.ok(), expected, "{refusal:?} {sort}");
        }
    }
}
