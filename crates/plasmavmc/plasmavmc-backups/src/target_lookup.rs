//! Finds a backup target, the directory or S3 bucket that holds a repository, by name or for a project.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use plasmavmc_store::backups::{TargetRecord, target_key};
use plasmavmc_store::{Store, Stored};
use plasmavmc_vms::Scope;
use plasmavmc_vms::error::{invalid, precondition};

/// The permission to manage targets. For backups, a caller who has it counts as a cluster administrator.
pub(super) const MANAGE_PERMISSION: &str = "vmc.backuptarget.set";

pub(super) fn target_not_found(name: &str) -> ApiError {
    ApiError::new(ErrorKind::NotFound, format!("backup target `{name}` not found"))
        .hint("list targets with `hearth backup target list`")
}

pub(super) async fn find(store: &Store, name: &str) -> Result<Stored<TargetRecord>, ApiError> {
    let parsed: Name = name.parse().map_err(|_| target_not_found(name))?;
    store
        .get(&target_key(&parsed))
        .await?
        .ok_or_else(|| target_not_found(name))
}

/// Returns the target for a project's new backups: the named target, or the only one that is offered to the
/// project.
pub(super) async fn choose(scope: &Scope<'_>, name: Option<&str>) -> Result<Stored<TargetRecord>, ApiError> {
    let mut targets = scope.store.backup_targets().await?;
    targets.retain(|target| {
        target.value.is_offered_to(scope.project.id)
            && name.is_none_or(|name| target.value.name.as_str() == name)
    });
    let project = &scope.project.name;
    if targets.len() > 1 {
        return Err(invalid(format!("project `{project}` has several backup targets"))
            .hint("choose one from `hearth backup target list` with --target"));
    }
    if let Some(target) = targets.pop() {
        return Ok(target);
    }
    match name {
        Some(name) => Err(ApiError::new(
            ErrorKind::NotFound,
            format!("backup target `{name}` not found in project `{project}`"),
        )
        .hint("`hearth backup target list` shows the targets and the projects that they are offered to")),
        None => Err(precondition(format!("project `{project}` has no backup target"))
            .hint("a cluster administrator can add one with `hearth backup target create`")),
    }
}
