//! Lists, adopts and deletes orphans: VMs and volumes that exist on a node but in no project. An orphan may
//! belong to any tenant, so only cluster administrators can see it.
//!
//! A failover restarts a VM on another node. The disks that it leaves behind are *superseded*, and are kept
//! in the project's trash. If that project is deleted, they count as an orphan too.
//!
//! In the closures that are passed to [`IdempotentRequest::run`], `Ok(None)` means that a concurrent change
//! got in the way, and the closure runs again.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use iam_client::OpContext;
use plasmavmc_client::types::{Adoption, OrphanAdopt, OrphanKind, OrphanList};
use plasmavmc_store::Store;
use plasmavmc_store::recovery::orphan::OrphanEntry;
use plasmavmc_store::time::now_ms;
use plasmavmc_store::trash::TrashItemState;

use crate::adopt::AdoptionPlan;
use crate::adopt::trash_item::restorable_part;
use crate::app::idempotency::{IdempotencyKey, IdempotentRequest};
use crate::error::invalid;
use crate::{App, trash};

const REQUIRED_PERMISSION: &str = "vmc.node.update";

pub async fn list(app: &App, ctx: &OpContext) -> Result<OrphanList, ApiError> {
    let store = app.authorize_in_cluster(ctx, REQUIRED_PERMISSION)?;
    // An awaited node has not yet reported its orphans. Read these nodes first: every other node has then
    // already had its orphans recorded, so the lists below include them.
    let awaited_nodes = store.awaited_nodes().await?;
    let vms = store.orphan_vms().await?;
    let volumes = store.orphan_volumes().await?;
    let superseded = trash::orphaned(app, store).await?;

    let vm_items = vms.iter().map(|vm| {
        let project = app.authorizer().project_by_id(vm.value.vm.project_id);
        vm.value.to_api(project.map(|project| project.name))
    });
    let superseded_items = superseded.iter().filter_map(|item| item.value.as_orphan());
    let volume_items = volumes.iter().map(|volume| {
        let holder = vms.iter().find(|vm| vm.value.has_volume(volume.value.id));
        volume.value.to_api(holder.map(|holder| holder.value.vm.id))
    });
    Ok(OrphanList {
        items: vm_items.chain(superseded_items).chain(volume_items).collect(),
        awaited_nodes,
    })
}

pub async fn adopt(
    app: &App,
    ctx: &OpContext,
    id: &str,
    request: &OrphanAdopt,
    key: &IdempotencyKey,
) -> Result<Adoption, ApiError> {
    let store = app.authorize_in_cluster(ctx, REQUIRED_PERMISSION)?;
    let requested_name = request.name.as_deref().map(str::parse::<Name>).transpose();
    let requested_name = requested_name.map_err(|error| invalid(error.to_string()))?;
    let idempotent = IdempotentRequest::new(store, None, key, "adopt_orphan", &(id, request))?;
    idempotent
        .run(|| async {
            let orphan = find(app, store, id).await?;
            let (kind, action) = match orphan {
                OrphanEntry::Vm(_) | OrphanEntry::Superseded(_) => (OrphanKind::Vm, "vmc.vm.create"),
                OrphanEntry::Volume(_) => (OrphanKind::Volume, "vmc.volume.create"),
            };
            let project_name = target_project(app, &orphan, request)?;
            let project = app.authorize_in_project(ctx, action, &project_name)?.project;

            let mut plan = AdoptionPlan::new(store, project.id, project.name.clone()).await?;
            let mut adopted_id = id.to_owned();
            let name = match &orphan {
                OrphanEntry::Superseded(stored) => {
                    // The VM is restored from the trash, and gets a new id if its former one is in use.
                    let item = restorable_part(store, &stored.value).await?;
                    let (vm_id, name) =
                        Box::pin(plan.restore(&item, requested_name.clone(), app.config())).await?;
                    let restoring = TrashItemState::Restoring { at_ms: now_ms() };
                    plan.add(store.set_trash_state_writes(stored, restoring).await?);
                    adopted_id = vm_id.to_string();
                    name
                }
                OrphanEntry::Vm(vm) => {
                    plan.adopt_vm(vm, requested_name.clone(), app.config(), app.images())
                        .await?
                }
                OrphanEntry::Volume(volume) => plan.adopt_volume(volume, requested_name.clone()).await?,
            };

            let (change, notes) = plan.finish()?;
            let response = Adoption {
                id: adopted_id,
                kind,
                project: project.name,
                name,
                notes,
            };
            let change = change.and(idempotent.write_set(&response)?);
            if !store.commit("adopting an orphan", change).await? {
                return Ok(None);
            }
            tracing::info!(
            orphan = id,
            project = %response.project,
            by = ctx.actor().name(),
            "orphan adopted"
            );
            Ok(Some(response))
        })
        .await
}

pub async fn delete(app: &App, ctx: &OpContext, id: &str, key: &IdempotencyKey) -> Result<(), ApiError> {
    let store = app.authorize_in_cluster(ctx, REQUIRED_PERMISSION)?;
    let idempotent = IdempotentRequest::new(store, None, key, "delete_orphan", &id)?;
    idempotent
        .run(|| async {
            let mut plan = AdoptionPlan::for_deletion(store).await?;
            match find(app, store, id).await? {
                OrphanEntry::Superseded(item) => {
                    let writes = store
                        .set_trash_state_writes(&item, TrashItemState::Purging)
                        .await?;
                    plan.add(writes);
                }
                OrphanEntry::Vm(vm) => plan.delete_vm(&vm).await?,
                OrphanEntry::Volume(volume) => plan.delete_volume(&volume).await?,
            }
            let (change, _notes) = plan.finish()?;
            let change = change.and(idempotent.write_set(&())?);
            if !store.commit("deleting an orphan", change).await? {
                return Ok(None);
            }
            tracing::info!(orphan = id, by = ctx.actor().name(), "orphan deleted");
            Ok(Some(()))
        })
        .await
}

/// Looks up an orphan. Fails for a volume that is attached to an orphaned VM, because it cannot be adopted or
/// deleted on its own.
async fn find(app: &App, store: &Store, id: &str) -> Result<OrphanEntry, ApiError> {
    let not_found = || {
        ApiError::new(ErrorKind::NotFound, format!("orphan `{id}` not found"))
            .hint("list orphans with `hearth orphan list`")
    };
    let orphan_id = id.parse().map_err(|_| not_found())?;
    let orphan = store.orphan(orphan_id).await?;
    if let Some(OrphanEntry::Volume(volume)) = &orphan {
        let vms = store.orphan_vms().await?;
        if let Some(holder) = vms.iter().find(|vm| vm.value.has_volume(volume.value.id)) {
            let vm = &holder.value.vm;
            let message = format!(
                "the volume is attached to the orphaned VM `{}` ({})",
                vm.name, vm.id
            );
            return Err(ApiError::new(ErrorKind::FailedPrecondition, message)
                .hint("adopt that VM, which also adopts its volumes, or delete it first"));
        }
    }
    let superseded = trash::orphaned(app, store)
        .await?
        .into_iter()
        .find(|item| item.value.id.to_string() == id);
    orphan
        .or_else(|| superseded.map(OrphanEntry::Superseded))
        .ok_or_else(not_found)
}

/// Returns the project to adopt into: the requested one, or else the VM's former project. The former project
/// is looked up by id, because a newer project of the same name may belong to another tenant.
fn target_project(app: &App, orphan: &OrphanEntry, request: &OrphanAdopt) -> Result<String, ApiError> {
    if let Some(project) = &request.project {
        return Ok(project.clone());
    }
    let reason = match orphan {
        OrphanEntry::Vm(vm) => match app.authorizer().project_by_id(vm.value.vm.project_id) {
            Some(project) => return Ok(project.name.to_string()),
            None => format!(
                "the VM's former project `{}` no longer exists",
                vm.value.vm.project
            ),
        },
        OrphanEntry::Superseded(_) => "the VM's former project no longer exists".to_owned(),
        OrphanEntry::Volume(_) => "the volume's former project is unknown".to_owned(),
    };
    Err(invalid(reason)
        .hint("choose a project with `--project`, or create one with `hearth iam project create`"))
}
