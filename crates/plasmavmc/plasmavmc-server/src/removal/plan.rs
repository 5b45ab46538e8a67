//! Says what the removal of a node would do. It changes nothing.

use std::time::Duration;

use hearth_service::error::ApiError;
use hearth_types::Name;
use iam_client::OpContext;
use plasmavmc_backups::Backups;
use plasmavmc_backups::restore::lost_disks::{NewestBackups, targets_only_on};
use plasmavmc_client::removal::{NodeRemovalItem, NodeRemovalPlan, RecoverySource};
use plasmavmc_core::Desired;
use plasmavmc_store::records::VmRecord;
use plasmavmc_store::time::now_ms;

use super::recovery::{Source, needs_backup};
use super::services::{Services, is_voter};
use super::{is_up, not_found, parse_node};

/// Shorter than a client's timeout. The removal itself searches for longer.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(25);

fn item(kind: &str, project: &Name, name: &Name, detail: impl Into<String>) -> NodeRemovalItem {
    let mut item = NodeRemovalItem::default();
    kind.clone_into(&mut item.kind);
    item.name = format!("{project}/{name}");
    item.detail = detail.into();
    item
}

fn vm_item(vm: &VmRecord, backups: &NewestBackups) -> NodeRemovalItem {
    if vm.desired == Desired::Deleted {
        return item("vm", &vm.project, &vm.name, "its deletion will be finished");
    }
    let (source, detail) = match Source::choose(vm, backups) {
        Source::Replica(replica) => {
            let age = hearth_text::format::duration(replica.age_ms(now_ms()).unsigned_abs() / 1000);
            (
                RecoverySource::Replica,
                format!(
                    "can come back from its replica on {}, which is {age} old",
                    replica.node
                ),
            )
        }
        Source::SharedStorage => (RecoverySource::SharedStorage, "can come back as it is".to_owned()),
        Source::Backup(backup) => (
            RecoverySource::Backup,
            format!("can come back {}", backup.describe(vm)),
        ),
        Source::None(reason) => (RecoverySource::None, reason.to_owned()),
    };
    let mut item = item("vm", &vm.project, &vm.name, detail);
    item.source = Some(source);
    item
}

#[hearth_service::boxed]
pub(crate) async fn get(app: &Backups, ctx: &OpContext, node: &str) -> Result<NodeRemovalPlan, ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.node.update")?;
    let name = parse_node(node)?;
    let machine = Services::of(app).removable_machine(&name).await?;
    let mut plan = NodeRemovalPlan::default();
    plan.up = is_up(store, &name).await?;
    plan.control_plane = machine.as_ref().is_some_and(is_voter);

    let views = store.vms_on(&name).await?;
    let vms: Vec<&VmRecord> = views.iter().map(|view| &view.record.value).collect();
    let without_replica: Vec<&VmRecord> = vms.iter().copied().filter(|vm| needs_backup(vm)).collect();
    let backups = NewestBackups::find(app, &without_replica, SEARCH_TIMEOUT).await?;
    plan.items.extend(vms.iter().map(|vm| vm_item(vm, &backups)));
    plan.warnings = backups.warnings;

    for stored in store.local_volumes_on(&name).await? {
        let record = stored.value;
        if record.volume.vm().is_none() {
            let detail = if record.volume.deleting {
                "its deletion will be finished"
            } else {
                "its data is lost"
            };
            plan.items
                .push(item("volume", &record.project, &record.name, detail));
        }
    }
    for view in store.vms_replicated_to(&name).await? {
        let vm = &view.record.value;
        plan.items.push(item(
            "replica",
            &vm.project,
            &vm.name,
            "it is created anew on another node",
        ));
    }
    for stored in store.trash(None).await? {
        let trashed = stored.value;
        let vm_name = trashed.vm.as_ref().map(|vm| (&vm.project, &vm.name));
        let volume_name = trashed
            .volumes
            .first()
            .map(|volume| (&volume.project, &volume.name));
        if trashed.node() == Some(&name)
            && let Some((project, trashed_name)) = vm_name.or(volume_name)
        {
            plan.items
                .push(item("trash", project, trashed_name, "its local data is lost"));
        }
    }

    if machine.is_none() && plan.items.is_empty() && store.node(&name).await?.is_none() {
        return Err(not_found(node));
    }
    if let Some(address) = machine
        .and_then(|machine| machine.address)
        .filter(|_| plan.control_plane)
    {
        for target in targets_only_on(app, address).await? {
            plan.warnings.push(format!(
                "only this machine has the directory of the backup target `{target}`; move it to the same path on another control-plane node"
            ));
        }
    }
    Ok(plan)
}
