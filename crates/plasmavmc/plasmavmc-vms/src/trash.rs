//! Lists, restores and purges the items in a project's trash. Each request needs the same permissions as it
//! would for the VM or volumes themselves.
//!
//! In the closures that are passed to [`IdempotentRequest::run`], `Ok(None)` means that a concurrent change
//! got in the way, and the closure runs again.

use hearth_service::error::ApiError;
use hearth_types::Name;
use iam_client::OpContext;
use plasmavmc_client::trash::{TrashItem, TrashReason, TrashRestore};
use plasmavmc_client::types::{Adoption, OrphanKind};
use plasmavmc_store::time::now_ms;
use plasmavmc_store::trash::{TrashItemState, TrashRecord};
use plasmavmc_store::{Store, Stored};

use crate::adopt::AdoptionPlan;
use crate::adopt::trash_item::{find_retained, item_not_found, restorable_part};
use crate::app::idempotency::{IdempotencyKey, IdempotentRequest};
use crate::change::{Change, SubjectIds};
use crate::error::invalid;
use crate::{App, Scope, dispatch};

const LIST_PERMISSIONS: Permissions = Permissions {
    vm: "vmc.vm.list",
    volume: "vmc.volume.list",
};
const CREATE_PERMISSIONS: Permissions = Permissions {
    vm: "vmc.vm.create",
    volume: "vmc.volume.create",
};
const DELETE_PERMISSIONS: Permissions = Permissions {
    vm: "vmc.vm.delete",
    volume: "vmc.volume.delete",
};
const OVERWRITE_PERMISSIONS: Permissions = Permissions {
    vm: "vmc.vm.update",
    volume: "vmc.volume.upload",
};

/// The permissions that a request needs for an item's VM and for its volumes.
#[derive(Clone, Copy)]
struct Permissions {
    vm: &'static str,
    volume: &'static str,
}

/// Checks a caller's permissions on the trash items of one project.
struct TrashAccess<'a> {
    app: &'a App,
    ctx: &'a OpContext,
    scope: Scope<'a>,
}

impl<'a> TrashAccess<'a> {
    /// Fails unless the caller has at least one of the two permissions in the project.
    fn new(
        app: &'a App,
        ctx: &'a OpContext,
        project: &str,
        permissions: Permissions,
    ) -> Result<Self, ApiError> {
        let scope = match app.authorize_in_project(ctx, permissions.vm, project) {
            Ok(scope) => scope,
            // If both are denied, report the permission for VMs.
            Err(vm_denied) => app
                .authorize_in_project(ctx, permissions.volume, project)
                .map_err(|_| vm_denied)?,
        };
        Ok(Self { app, ctx, scope })
    }

    fn require(&self, permission: &'static str) -> Result<(), ApiError> {
        self.app
            .authorize_in_project(self.ctx, permission, self.scope.project.name.as_str())?;
        Ok(())
    }

    /// Checks that the caller has the permissions for the item's VM and volumes. A volume that the VM owns
    /// counts as part of the VM.
    fn check(&self, item: &TrashRecord, permissions: Permissions) -> Result<(), ApiError> {
        // `is_root_disk` marks every volume that was created with the VM, including its data disks.
        let is_owned_by_vm = |id| {
            item.vm
                .iter()
                .flat_map(|vm| &vm.volumes)
                .any(|attachment| attachment.id == id && attachment.is_root_disk)
        };
        if item.vm.is_some() {
            self.require(permissions.vm)?;
        }
        if !item.volumes.iter().all(|volume| is_owned_by_vm(volume.id)) {
            self.require(permissions.volume)?;
        }
        Ok(())
    }

    async fn find(&self, id: &str, permissions: Permissions) -> Result<Stored<TrashRecord>, ApiError> {
        let item = find_retained(&self.scope, id).await?;
        self.check(&item.value, permissions)?;
        Ok(item)
    }

    /// Checks the permissions for a restore's side effects: reattaching volumes, and recreating a deleted
    /// network or security group.
    async fn check_side_effects(&self, item: &TrashRecord) -> Result<(), ApiError> {
        let Some(vm) = &item.vm else { return Ok(()) };
        let store = self.scope.store;
        let project = self.scope.project.id;
        if vm.volumes.iter().any(|volume| !volume.is_root_disk) {
            self.require("vmc.volume.attach")?;
        }
        // A bridged network belongs to no project, so a restore never recreates one.
        if let Some(vm_network) = &vm.network
            && vm_network.options.bridge.is_none()
        {
            let networks = store.networks(project).await?.value.networks;
            let still_exists = networks
                .values()
                .any(|network| network.subnet == vm_network.subnet);
            if !still_exists {
                self.require("vmc.network.create")?;
            }
        }
        for group in &vm.security_groups {
            if store.security_group(project, group).await?.is_none() {
                self.require("vmc.securitygroup.create")?;
            }
        }
        Ok(())
    }
}

pub async fn list(app: &App, ctx: &OpContext, project: &str) -> Result<Vec<TrashItem>, ApiError> {
    let access = TrashAccess::new(app, ctx, project, LIST_PERMISSIONS)?;
    let items = access.scope.store.trash(Some(access.scope.project.id)).await?;
    let visible = items
        .iter()
        .filter(|item| access.check(&item.value, LIST_PERMISSIONS).is_ok());
    Ok(visible
        .filter_map(|item| item.value.to_api(app.config().trash_retention_ms()))
        .collect())
}

pub async fn get(app: &App, ctx: &OpContext, project: &str, id: &str) -> Result<TrashItem, ApiError> {
    let item = TrashAccess::new(app, ctx, project, LIST_PERMISSIONS)?
        .find(id, LIST_PERMISSIONS)
        .await?;
    item.value
        .to_api(app.config().trash_retention_ms())
        .ok_or_else(|| item_not_found(id))
}

pub async fn purge(
    app: &App,
    ctx: &OpContext,
    project: &str,
    id: &str,
    key: &IdempotencyKey,
) -> Result<(), ApiError> {
    let access = TrashAccess::new(app, ctx, project, DELETE_PERMISSIONS)?;
    let store = access.scope.store;
    let idempotent =
        IdempotentRequest::new(store, Some(access.scope.project.id), key, "purge_trash_item", &id)?;
    idempotent
        .run(|| async {
            let item = access.find(id, DELETE_PERMISSIONS).await?;
            let change = store
                .set_trash_state_writes(&item, TrashItemState::Purging)
                .await?;
            let change = change.and(idempotent.write_set(&())?);
            if !store.commit("purging a trash item", change).await? {
                return Ok(None);
            }
            tracing::info!(item = id, by = ctx.actor().name(), "trash item purged");
            Ok(Some(()))
        })
        .await
}

pub async fn restore(
    app: &App,
    ctx: &OpContext,
    project: &str,
    id: &str,
    request: &TrashRestore,
    key: &IdempotencyKey,
) -> Result<Adoption, ApiError> {
    let access = TrashAccess::new(app, ctx, project, CREATE_PERMISSIONS)?;
    let Scope { store, project } = &access.scope;
    let requested_name = request
        .name
        .as_deref()
        .map(str::parse::<Name>)
        .transpose()
        .map_err(|error| invalid(error.to_string()))?;
    if request.overwrite && requested_name.is_some() {
        return Err(invalid("what is overwritten keeps its name").hint("omit `name` or `overwrite`"));
    }
    let idempotent =
        IdempotentRequest::new(store, Some(project.id), key, "restore_trash_item", &(id, request))?;
    idempotent
        .run(|| async {
            let stored = access.find(id, CREATE_PERMISSIONS).await?;
            // If the item's node was removed, only its shared volumes can be restored. They then no longer
            // count as part of a VM, so check the permissions again.
            let item = restorable_part(store, &stored.value).await?;
            access.check(&item, CREATE_PERMISSIONS)?;

            // Overwriting changes an existing VM or volume, so it may have to wait in that resource's queue.
            if request.overwrite {
                access.check(&item, OVERWRITE_PERMISSIONS)?;
                if item.vm.is_some() {
                    access.require("vmc.vm.delete")?;
                }
                let ids = SubjectIds {
                    vm: item.vm.as_ref().map(|vm| vm.id),
                    volume: item.volumes.first().map(|volume| volume.id),
                };
                let change = Change::Overwrite {
                    item: id.to_owned(),
                    request: request.clone(),
                    ids,
                };
                let response = dispatch::request(app, ctx, project.name.as_str(), id, change, key).await?;
                return Ok(Some(response));
            }

            // Recreate the VM and volumes. This is planned like the adoption of an orphan, and has the same
            // response.
            access.check_side_effects(&item).await?;
            let mut plan = AdoptionPlan::new(store, project.id, project.name.clone()).await?;
            let (restored_id, name) =
                Box::pin(plan.restore(&item, requested_name.clone(), app.config())).await?;
            let (change, notes) = plan.finish()?;
            let kind = if item.vm.is_some() {
                OrphanKind::Vm
            } else {
                OrphanKind::Volume
            };
            let response = Adoption {
                id: restored_id.to_string(),
                kind,
                project: project.name.clone(),
                name,
                notes,
            };

            let state_change = store
                .set_trash_state_writes(&stored, TrashItemState::Restoring { at_ms: now_ms() })
                .await?;
            let change = change.and(state_change).and(idempotent.write_set(&response)?);
            if !store.commit("restoring a trash item", change).await? {
                return Ok(None);
            }
            tracing::info!(item = id, by = ctx.actor().name(), "trash item restored");
            Ok(Some(response))
        })
        .await
}

/// Returns the trash items of all projects that hold superseded disks: those that a VM left behind when a
/// failover restarted it on another node.
pub async fn superseded(store: &Store) -> Result<Vec<Stored<TrashRecord>>, ApiError> {
    let mut items = store.trash(None).await?;
    items.retain(|item| {
        item.value.reason == TrashReason::Superseded && item.value.state == TrashItemState::Retained
    });
    Ok(items)
}

/// Returns the superseded disks whose project was deleted. They never expire, so they are treated as orphans.
pub async fn orphaned(app: &App, store: &Store) -> Result<Vec<Stored<TrashRecord>>, ApiError> {
    let mut items = superseded(store).await?;
    items.retain(|item| app.authorizer().project_by_id(item.value.project_id).is_none());
    Ok(items)
}
