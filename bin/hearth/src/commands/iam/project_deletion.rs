//! `hearth project delete`. Aegis does not know other services' resources, so this command asks those services first.

use anyhow::{Context as _, Result};
use flashdns_client::types::{Zone, ZoneKind};
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::types::PageQuery;

use crate::commands::Env;
use crate::failure::fail;
use crate::output::note;

/// Whether the project has a zone besides `PROJECT.DOMAIN`, which every project has.
fn has_own_zones(zones: &[Zone], project: &Name) -> bool {
    let domain = zones.iter().find(|zone| zone.kind == ZoneKind::Domain);
    let is_built_in = |zone: &Zone| {
        zone.name.split_once('.').is_some_and(|(label, parent)| {
            label == project.as_str() && domain.is_none_or(|domain| domain.name == parent)
        })
    };
    let mut owned = zones.iter().filter(|zone| zone.project.as_ref() == Some(project));
    owned.clone().count() > 1 || owned.any(|zone| !is_built_in(zone))
}

/// The kinds of resources that the project has.
async fn contents(env: &Env, project: &Name) -> Result<Vec<&'static str>> {
    let (compute, page) = (env.plasmavmc().await?, PageQuery::default());
    let zones = env.context.flashdns().await?.list_zones().await?.zones;
    let databases = env.context.flaredb().await?.databases().await?.items;
    let images = compute.list_project_images(project).await?.items;
    let kinds = [
        ("VMs", !compute.list_vms(project, &page).await?.items.is_empty()),
        (
            "volumes",
            !compute.list_volumes(project, &page).await?.items.is_empty(),
        ),
        ("images", images.iter().any(|image| !image.public)),
        (
            "a private network",
            !compute.list_networks(project).await?.items.is_empty(),
        ),
        (
            "backup schedules",
            !compute.list_backup_schedules(project).await?.items.is_empty(),
        ),
        ("DNS zones", has_own_zones(&zones, project)),
        (
            "databases",
            databases
                .iter()
                .any(|database| database.project.as_deref() == Some(project.as_str())),
        ),
    ];
    Ok(kinds
        .into_iter()
        .filter(|(_, has)| *has)
        .map(|(kind, _)| kind)
        .collect())
}

pub(super) async fn delete(env: &Env, project: &Name, force: bool) -> Result<()> {
    if !force {
        let left = contents(env, project)
            .await
            .context("cannot check that the project is empty (--force skips the check)")?;
        if !left.is_empty() {
            let message = format!("project `{project}` still has {}", left.join(", "));
            return Err(fail(ErrorKind::FailedPrecondition, message, "delete them first"));
        }
    }
    env.context
        .aegis()
        .await?
        .delete_project(project.as_str())
        .await?;
    note(format!(
        "deleted the project `{project}`; `hearth project undelete NAME` restores it"
    ));
    Ok(())
}
