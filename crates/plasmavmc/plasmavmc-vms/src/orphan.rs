//! Lists, adopts and deletes orphans: VMs and volumes that exist on a node but in no project. An orphan may
//! belong to any tenant, so only cluster administrators can see it.
//!
//! The disks that a failover superseded also count as an orphan once their project is deleted.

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
    // Read the awaited nodes first. Any node that is not among them has already had its orphans recorded, so
    // the lists below include them.
    let awaited_nodes = store.awaited_nodes().await?;
    let vms = store.orphan_vms().await?;
    let volumes = store.orphan_volumes().await?;
    let superseded = trash::orphaned(app, store).await?;
    let superseded = superseded.iter().filter_map(|item| item.value.as_orphan());
    let volumes = volumes.iter().map(|volume| {
        let holder = vms.iter().find(|vm| vm.value.has_volume(volume.value.id));
        volume.value.to_api(holder.map(|holder| holder.value.vm.id))
    });
    let vms = vms.iter().map(|vm| {
        let project = app.authorizer().project_by_id(vm.value.vm.project_id);
        vm.value.to_api(project.map(|project| project.name))
    });
    Ok(OrphanList {
        items: vms.chain(superseded).chain(volumes).collect(),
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
    let name = request.name.as_deref().map(str::parse::<Name>).transpose();
    let name = name.map_err(|error| invalid(error.to_string()))?;
    let idempotent = IdempotentRequest::new(store, None, key, "adopt_orphan", &(id, request))?;
    idempotent
        .run(|| async {
            let orphan = find(app, store, id).await?;
            let (kind, action) = match orphan {
                OrphanEntry::Vm(_) | OrphanEntry::Superseded(_) => (OrphanKind::Vm, "vmc.vm.create"),
                OrphanEntry::Volume(_) => (OrphanKind::Volume, "vmc.volume.create"),
            };
            let project = app
                .authorize_in_project(ctx, action, &target_project(app, &orphan, request)?)?
                .project;

            let mut plan = AdoptionPlan::new(store, project.id, project.name.clone()).await?;
            let mut adopted_id = id.to_owned();
            let name = match &orphan {
                OrphanEntry::Superseded(stored) => {
                    let item = restorable_part(store, &stored.value).await?;
                    let (vm, name) = Box::pin(plan.restore(&item, name.clone(), app.config())).await?;
                    plan.add(
                        store
                            .set_trash_state_writes(stored, TrashItemState::Restoring { at_ms: now_ms() })
                            .await?,
                    );
                    adopted_id = vm.to_string();
                    name
                }
                OrphanEntry::Vm(vm) => {
                    plan.adopt_vm(vm, name.clone(), app.config(), app.images())
                        .await?
                }
                OrphanEntry::Volume(volume) => plan.adopt_volume(volume, name.clone()).await?,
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
            let committed = store.commit("adopting an orphan", change).await?;
            if committed {
                tracing::info!(
                    orphan = id,
                    project = %response.project,
                    by = ctx.actor().name(),
                    "orphan adopted"
                );
                return Ok(Some(response));
            }
            Ok(None)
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
                OrphanEntry::Superseded(item) => plan.add(
                    store
                        .set_trash_state_writes(&item, TrashItemState::Purging)
                        .await?,
                ),
                OrphanEntry::Vm(vm) => plan.delete_vm(&vm).await?,
                OrphanEntry::Volume(volume) => plan.delete_volume(&volume).await?,
            }
            let (change, _) = plan.finish()?;
            let change = change.and(idempotent.write_set(&())?);
            let committed = store.commit("deleting an orphan", change).await?;
            if committed {
                tracing::info!(orphan = id, by = ctx.actor().name(), "orphan deleted");
                return Ok(Some(()));
            }
            Ok(None)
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
    let orphan = store.orphan(id.parse().map_err(|_| not_found())?).await?;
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

/// Returns the project to adopt into: the requested one, or else the VM's former project. That is looked up
/// by id, because a newer project of the same name may belong to another tenant.
fn target_project(app: &App, orphan: &OrphanEntry, request: &OrphanAdopt) -> Result<String, ApiError> {
    let reason = match (&request.project, orphan) {
        (Some(project), _) => return Ok(project.clone()),
        (None, OrphanEntry::Vm(vm)) => match app.authorizer().project_by_id(vm.value.vm.project_id) {
            Some(project) => return Ok(project.name.to_string()),
            None => format!(
                "the VM's former project `{}` no longer exists",
                vm.value.vm.project
            ),
        },
        (None, OrphanEntry::Superseded(_)) => "the VM's former project no longer exists".to_owned(),
        (None, OrphanEntry::Volume(_)) => "the volume's former project is unknown".to_owned(),
    };
    Err(invalid(reason)
        .hint("choose a project with `--project`, or create one with `hearth iam project create`"))
}
