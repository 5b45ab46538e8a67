//! Lists, adopts and deletes orphans: VMs and volumes that exist on a node but in no project. An orphan may
//! belong to any tenant, so only cluster administrators can see it.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use iam_client::OpContext;
use plasmavmc_client::types::{Adoption, OrphanAdopt, OrphanKind, OrphanList};
use plasmavmc_store::Store;
use plasmavmc_store::recovery::orphan::Found;
use plasmavmc_store::time::now_ms;
use plasmavmc_store::trash::State;

use crate::adopt::Plan;
use crate::idempotency::{IdempotencyKey, Once};
use crate::vm::invalid;
use crate::{App, trash};

const ACTION: &str = "vmc.node.update";

pub async fn list(app: &App, ctx: &OpContext) -> Result<OrphanList, ApiError> {
    let store = app.in_cluster(ctx, ACTION)?;
    // Read the awaited nodes first. Any node that is not among them has already had its orphans recorded, so
    // the lists below include them.
    let awaited_nodes = store.awaited_nodes().await?;
    let vms = store.orphan_vms().await?;
    let volumes = store.orphan_volumes().await?;
    let superseded = trash::orphaned(app, store).await?;
    let superseded = superseded.iter().filter_map(|item| item.value.as_orphan());
    let volumes = volumes.iter().map(|volume| {
        let holder = vms.iter().find(|vm| vm.value.has_volume(volume.value.id));
        volume.value.wire(holder.map(|holder| holder.value.vm.id))
    });
    let vms = vms.iter().map(|vm| {
        let project = app.authorizer().project_by_id(vm.value.vm.project_id);
        vm.value.wire(project.map(|project| project.name))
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
    let store = app.in_cluster(ctx, ACTION)?;
    let name = request.name.as_deref().map(str::parse::<Name>).transpose();
    let name = name.map_err(|error| invalid(error.to_string()))?;
    let once = Once::new(store, None, key, "adopt_orphan", &(id, request))?;
    once.run(|| async {
        let orphan = find(app, store, id).await?;
        let (kind, action) = match orphan {
            Found::Vm(_) | Found::Superseded(_) => (OrphanKind::Vm, "vmc.vm.create"),
            Found::Volume(_) => (OrphanKind::Volume, "vmc.volume.create"),
        };
        let project = app
            .in_project(ctx, action, &target(app, &orphan, request)?)?
            .project;
        let mut plan = Plan::new(store, project.id, project.name.clone()).await?;
        let mut adopted = id.to_owned();
        let name = match &orphan {
            Found::Superseded(stored) => {
                let item = trash::reachable(store, &stored.value).await?;
                let (vm, name) = Box::pin(plan.restore(&item, name.clone(), app.config())).await?;
                plan.add(
                    store
                        .setting_trash_state(stored, State::Restoring { at_ms: now_ms() })
                        .await?,
                );
                adopted = vm.to_string();
                name
            }
            Found::Vm(vm) => {
                plan.adopt_vm(vm, name.clone(), app.config(), app.images())
                    .await?
            }
            Found::Volume(volume) => plan.adopt_volume(volume, name.clone()).await?,
        };
        let (change, notes) = plan.finish()?;
        let answer = Adoption {
            id: adopted,
            kind,
            project: project.name,
            name,
            notes,
        };
        if store
            .commit("adopting an orphan", change.and(once.write_set(&answer)?))
            .await?
        {
            tracing::info!(orphan = id, project = %answer.project, by = ctx.actor().name(), "orphan adopted");
            return Ok(Some(answer));
        }
        Ok(None)
    })
    .await
}

pub async fn delete(app: &App, ctx: &OpContext, id: &str, key: &IdempotencyKey) -> Result<(), ApiError> {
    let store = app.in_cluster(ctx, ACTION)?;
    let once = Once::new(store, None, key, "delete_orphan", &id)?;
    once.run(|| async {
        let mut plan = Plan::for_deletion(store).await?;
        match find(app, store, id).await? {
            Found::Superseded(item) => plan.add(store.setting_trash_state(&item, State::Purging).await?),
            Found::Vm(vm) => plan.delete_vm(&vm).await?,
            Found::Volume(volume) => plan.delete_volume(&volume).await?,
        }
        let (change, _) = plan.finish()?;
        if store
            .commit("deleting an orphan", change.and(once.write_set(&())?))
            .await?
        {
            tracing::info!(orphan = id, by = ctx.actor().name(), "orphan deleted");
            return Ok(Some(()));
        }
        Ok(None)
    })
    .await
}

/// Looks up an orphan. Fails for a volume that is attached to an orphaned VM, because it cannot be adopted or
/// deleted on its own.
async fn find(app: &App, store: &Store, id: &str) -> Result<Found, ApiError> {
    let missing = || {
        ApiError::new(ErrorKind::NotFound, format!("orphan `{id}` not found"))
            .hint("list orphans with `hearth orphan list`")
    };
    let found = store.orphan(id.parse().map_err(|_| missing())?).await?;
    if let Some(Found::Volume(volume)) = &found {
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
    found
        .or_else(|| superseded.map(Found::Superseded))
        .ok_or_else(missing)
}

/// Returns the project to adopt into: the requested one, or else the VM's former project. That is looked up
/// by id, because a newer project of the same name may belong to another tenant.
fn target(app: &App, orphan: &Found, request: &OrphanAdopt) -> Result<String, ApiError> {
    let why = match (&request.project, orphan) {
        (Some(project), _) => return Ok(project.clone()),
        (None, Found::Vm(vm)) => match app.authorizer().project_by_id(vm.value.vm.project_id) {
            Some(project) => return Ok(project.name.to_string()),
            None => format!(
                "the VM's former project `{}` no longer exists",
                vm.value.vm.project
            ),
        },
        (None, Found::Superseded(_)) => "the VM's former project no longer exists".to_owned(),
        (None, Found::Volume(_)) => "the volume's former project is unknown".to_owned(),
    };
    Err(invalid(why)
        .hint("choose a project with `--project`, or create one with `hearth iam project create`"))
}
