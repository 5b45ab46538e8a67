//! `hearth project delete`, `undelete` and `purge`.

use anyhow::Result;
use hearth_types::{ErrorKind, Name, ProjectId};
use iam_client::projects::wire::{DeletedProject, ResourceQuota, UndeleteOptions};
use iam_client::{AegisClient, ClientError};

use crate::commands::env::Env;
use crate::commands::input::prompt::confirm;
use crate::failure::fail;
use crate::output::{Row, note};

impl Row for DeletedProject {
    const HEADER: &'static [&'static str] = &["name", "id", "resources"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.name.to_string(),
            self.id.to_string(),
            ResourceQuota::summary(&self.resources),
        ]
    }
}

/// Fails if the server is so old that it would silently ignore a request to `feature`. Such a server has no
/// quota endpoint either, so a request for the default quota reveals it.
async fn require_support(aegis: &AegisClient, feature: &str, hint: &'static str) -> Result<()> {
    match aegis.quotas(None).await {
        Err(
            ClientError::Api {
                kind: ErrorKind::NotFound,
                ..
            }
            | ClientError::Unexpected { status: 404 },
        ) => Err(fail(
            ErrorKind::FailedPrecondition,
            format!("the server's release cannot {feature}"),
            hint,
        )),
        // A denied request also shows that the endpoint exists.
        Ok(_)
        | Err(ClientError::Api {
            kind: ErrorKind::PermissionDenied,
            ..
        }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

pub(super) async fn delete(env: &Env, project: &Name, force: bool) -> Result<()> {
    let aegis = env.context.aegis().await?;
    if force {
        aegis.force_delete_project(project).await?;
    } else {
        require_support(
            &aegis,
            "check that a project is empty",
            "upgrade the cluster, or check yourself and pass --force",
        )
        .await?;
        aegis.delete_empty_project(project).await?;
    }
    note(format!(
        "deleted the project `{project}`; `hearth project restore {project}` restores it"
    ));
    Ok(())
}

pub(super) async fn undelete(
    env: &Env,
    project: &str,
    name: Option<Name>,
    without_bindings: bool,
) -> Result<()> {
    let aegis = env.context.aegis().await?;
    if name.is_some() {
        require_support(
            &aegis,
            "restore a project under another name",
            "upgrade the cluster",
        )
        .await?;
    }
    let mut options = UndeleteOptions::default();
    options.name = name;
    options.without_bindings = without_bindings;
    env.out.list(&[aegis.undelete_project(project, &options).await?])
}

pub(super) async fn purge(env: &Env, id: ProjectId) -> Result<()> {
    if confirm(&format!("Destroy the project {id} with its backups and trash?"))? {
        env.context.aegis().await?.purge_project(id).await?;
        note(format!("purged the project {id}"));
    }
    Ok(())
}
