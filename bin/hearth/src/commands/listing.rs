//! Shared code for list commands, which cover either one project or all projects.

use anyhow::Result;
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::ClientError;
use serde::Serialize;

use super::env::Env;
use crate::cli::listing::Projects;
use crate::output::{Row, note};

/// Calls `list` for each selected project and returns every item with its project's name. With
/// `--all-projects`, inaccessible projects are skipped.
pub(super) async fn collect<T>(
    env: &Env,
    projects: Projects,
    list: impl AsyncFn(&Name) -> Result<Vec<T>, ClientError>,
) -> Result<Vec<(Name, T)>> {
    let names = if projects.all_projects {
        let visible = env.context.aegis().await?.projects().await?;
        visible.into_iter().map(|project| project.name).collect()
    } else {
        vec![env.project()?]
    };
    let mut items = Vec::new();
    for project in names {
        match list(&project).await {
            Err(error)
                if projects.all_projects
                    && matches!(
                        error.kind(),
                        Some(ErrorKind::PermissionDenied | ErrorKind::NotFound)
                    ) =>
            {
                note(format!("skipping project `{project}`: {error}"));
            }
            result => items.extend(result?.into_iter().map(|item| (project.clone(), item))),
        }
    }
    Ok(items)
}

pub(super) async fn print<T: Serialize + Row>(
    env: &Env,
    projects: Projects,
    list: impl AsyncFn(&Name) -> Result<Vec<T>, ClientError>,
) -> Result<()> {
    let items = collect(env, projects, list).await?;
    if projects.all_projects {
        return env.out.list_with_projects(&items);
    }
    env.out
        .list(&Vec::from_iter(items.into_iter().map(|(_, item)| item)))
}
