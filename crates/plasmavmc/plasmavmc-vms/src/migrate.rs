//! Plans live and offline VM migrations: checks that the VM can move, chooses the target node and reserves
//! capacity on it.

use std::collections::BTreeSet;

use chainfire_client::Compare;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use plasmavmc_client::types::VmMigrate;
use plasmavmc_core::admission::{Activity, Verdict, admit};
use plasmavmc_core::storage::Location;
use plasmavmc_core::{Alloc, NoPlace};
use plasmavmc_core::{
    Decision, Desired, Hypervisor, Migration, NetworkMode, OperationKind, Phase, Placement,
};
use plasmavmc_hub::node_cache::NodeCache;
use plasmavmc_store::Store;
use plasmavmc_store::activity::Busy;
use plasmavmc_store::migration::{Departure, FAIL_POINTS};
use plasmavmc_store::node::NodeSnapshot;
use plasmavmc_store::operation::{MigrationGoal, OperationRef};
use plasmavmc_store::quota::Basis;
use plasmavmc_store::records::{MigrationRecord, VmRecord};
use plasmavmc_store::requests::WriteSet;
use plasmavmc_store::storage::VolumeCopy;
use plasmavmc_store::time::now_ms;
use plasmavmc_store::vm::VmView;
use plasmavmc_store::vm_config::required_features;
use plasmavmc_store::volume::Born;
use serde_json::json;
use uuid::Uuid;

use crate::change::admission::Admission;
use crate::change::{Context, Planned, Subject};
use crate::explain::placement_of;
use crate::vm::{invalid, runs};
use crate::{Scope, operation};

/// Plans a VM's migration to another node. The migration is live if the VM is running. If a matching
/// migration is already in progress, the response refers to it.
pub async fn plan(cx: &Context<'_>, before: &VmView, request: &VmMigrate) -> Result<Planned, ApiError> {
    let vm = &before.record.value;
    let wish = request.to.as_deref().map(node_name).transpose()?;
    if let Some(migration) = vm
        .migration
        .as_ref()
        .filter(|migration| wish.as_ref().is_none_or(|wish| *wish == migration.to))
    {
        let operation = Some(OperationRef {
            id: migration.operation,
            kind: OperationKind::Migrate,
        });
        return Ok(Planned::nothing(cx.show(
            before,
            &VmRecord {
                operation,
                ..vm.clone()
            },
        )));
    }
    let source = can_go(cx.scope, before, vm.name.as_str()).await?;
    let migrator = Migrator {
        store: cx.scope.store,
        nodes: cx.app.nodes(),
        who: cx.who,
    };
    let planned = migrator.plan(cx.id, before, &source, wish.as_ref()).await?;
    Ok(Planned {
        response: cx.show(before, planned.vm.as_ref().unwrap_or(vm)),
        ..planned
    })
}

pub(crate) fn no_other_node(none: &NoPlace, wanted: Option<&Name>) -> ApiError {
    let message = match wanted {
        _ if !none.rejected.is_empty() => none.to_string(),
        Some(wanted) => format!("node `{wanted}` not found"),
        None => "there is no other node".to_owned(),
    };
    ApiError::new(ErrorKind::ResourceExhausted, message)
        .hint("`hearth node list` shows the nodes and their free capacity")
}

fn node_name(name: &str) -> Result<Name, ApiError> {
    name.parse().map_err(|_| {
        invalid(format!("`{name}` is not a valid node name")).hint("list nodes with `hearth node list`")
    })
}

fn refused(why: impl Into<String>, hint: impl Into<String>) -> ApiError {
    ApiError::new(ErrorKind::FailedPrecondition, why).hint(hint)
}

/// Checks that the VM can be migrated now, and returns its current node.
async fn can_go(scope: &Scope<'_>, view: &VmView, vm: &str) -> Result<NodeSnapshot, ApiError> {
    let record = &view.record.value;
    let offline = view.is_off() && record.desired != Desired::Deleted;
    if record.desired != Desired::Running && !offline {
        return Err(refused(
            format!("VM `{vm}` is stopping or being deleted"),
            "a VM can be migrated while it runs, or once it has stopped",
        ));
    }
    if let Some(busy) = refusal(record) {
        return Err(busy.error(ErrorKind::FailedPrecondition));
    }
    let source = scope.store.node(&record.placed.node).await?;
    if let Some((why, hint)) = hindrance(view) {
        let how = if offline { "moved" } else { "live-migrated" };
        let message = format!("VM `{vm}` cannot be {how}: {why}");
        return Err(refused(message, hint));
    }
    if !(offline && view.node_alive) {
        runs(view, vm)?;
    }
    source.ok_or_else(|| refused(format!("node {} is unknown", record.placed.node), "try again"))
}

/// Returns the activity in progress, if any, that rules out a migration regardless of the other nodes'
/// capacity.
fn refusal(vm: &VmRecord) -> Option<Busy> {
    vm.activities()
        .into_iter()
        .find(|busy| admit(busy.activity, Activity::Migrate) == Verdict::Refuse)
}

/// Returns the reason why the VM is tied to its node, if there is one, and a hint for resolving it.
fn hindrance(view: &VmView) -> Option<(String, &'static str)> {
    let vm = &view.record.value;
    if let Some(missing) = view.missing_disks().first() {
        return Some((missing.clone(), "`hearth status` lists all missing disks"));
    }
    if view.is_off() {
        if !matches!(vm.hypervisor.as_str(), "kvm" | "microvm") {
            let why = format!("the disks of {} cannot be moved", vm.hypervisor.as_str());
            return Some((why, "use the hypervisor `kvm`"));
        }
        return None;
    }
    if !vm.settings.devices.is_empty() || !view.effective_settings().devices.is_empty() {
        return Some(("it has passthrough devices".to_owned(), "stop it first"));
    }
    if vm.rescue.is_some() {
        return Some((
            "it is in rescue mode".to_owned(),
            "leave rescue mode with `hearth vm unrescue`",
        ));
    }
    if vm.hypervisor != Hypervisor::KVM {
        let why = format!("{} does not support live migration", vm.hypervisor.as_str());
        return Some((why, "use the hypervisor `kvm`"));
    }
    if vm.placed.network_mode != NetworkMode::Routed {
        return Some((
            "it uses user-mode networking, so its address is tied to its node".to_owned(),
            "run the agents with `network = \"routed\"`",
        ));
    }
    None
}

/// Returns the features that the target of a live migration needs to recreate the running guest.
fn live_features(view: &VmView, source: &NodeSnapshot) -> BTreeSet<String> {
    let mut features = required_features(&view.effective_settings());
    // A guest that started before its node's KVM probe succeeded is still emulated.
    let reported = view
        .seen()
        .map(|seen| &seen.accelerator)
        .filter(|name| !name.is_empty());
    features.insert(reported.unwrap_or(&source.info.value.accelerator).clone());
    features
}

/// Plans and starts migrations, both for API requests and for background work.
pub struct Migrator<'a> {
    pub store: &'a Store,
    pub nodes: &'a NodeCache,
    /// The name of the requester, which is shown in the operation.
    pub who: &'a str,
}

impl Migrator<'_> {
    /// Starts a migration on behalf of background work, provided that `guards` hold. Returns `false` if the
    /// VM is busy or a record has changed concurrently.
    pub async fn begin(
        &self,
        before: &VmView,
        source: &NodeSnapshot,
        wish: Option<&Name>,
        mut guards: Vec<Compare>,
    ) -> Result<bool, ApiError> {
        let jobs = self.store.jobs(Some(before.record.value.project_id)).await?;
        let subject = Subject::of_vm(before);
        let earlier: Vec<_> = jobs.records().collect();
        let admission = Admission::decide(self.store, &subject, &earlier, Activity::Migrate).await?;
        if admission
            .first(Verdict::Queue)
            .or(admission.first(Verdict::Refuse))
            .is_some()
        {
            return Ok(false);
        }
        guards.extend(admission.guards.into_iter().chain(jobs.guards));
        let planned = self.plan(Uuid::now_v7(), before, source, wish).await?;
        planned
            .commit(
                self.store,
                &subject,
                WriteSet {
                    guards,
                    writes: Vec::new(),
                },
            )
            .await
    }

    /// Chooses the target node and builds the transaction that starts the migration and reserves capacity on
    /// the target.
    async fn plan(
        &self,
        id: Uuid,
        before: &VmView,
        source: &NodeSnapshot,
        wish: Option<&Name>,
    ) -> Result<Planned, ApiError> {
        let store = self.store;
        let now = now_ms();
        let record = &before.record.value;
        let basis = store.basis(record.project_id, &record.groups).await?;
        self.nodes.refresh(store).await?;
        let inventory = store.devices_for(&record.settings.devices).await?;
        let (decision, to) = self.elsewhere(before, source, &basis, &inventory, wish)?;
        if store.has_superseded_copy(&to.name, record.id).await? {
            return Err(refused(
                format!(
                    "node {} has not moved the VM's superseded disk to the trash yet",
                    to.name
                ),
                "try again; upgrade its agent first if that is of an older release",
            ));
        }
        let mut alloc = to.alloc.value.clone();
        if alloc
            .alloc
            .claim(record.id, record.claim(), decision.room)
            .is_err()
        {
            return Err(crate::jobs::contended());
        }
        let mut vm = record.clone();
        let devices = crate::devices::claim(&inventory, &mut vm, &to.name)?;
        let mut begun = operation::begin_with_id(id, self.who, OperationKind::Migrate, &mut vm, now);
        let offline = before.is_off();
        if offline {
            // This also applies if the guest has shut itself down while its desired state is still running.
            begun.goal.desired = Desired::Stopped;
        }
        let epoch = record.next_epoch();
        begun.passage = Some(MigrationGoal {
            from: record.placed.node.clone(),
            to: to.name.clone(),
            epoch,
            stood_ms: 0,
        });
        let (volumes, reserved) = self.reserve_copies(record, &to.name, &mut alloc.alloc).await?;
        let migration = MigrationRecord {
            volumes,
            progress_at_ms: None,
            to: to.name.clone(),
            operation: begun.id,
            offline,
            way: Migration {
                to: to.name.to_string(),
                epoch,
                address: None,
                begun_at_ms: now,
            },
        };
        vm.migration = Some(migration.clone());
        let write_set = Departure {
            vm: &before.record,
            after: &vm,
            to: &to,
            alloc: &alloc,
            basis: &basis,
        }
        .write_set(&migration)?
        .and(reserved)
        .and(devices);
        Ok(Planned {
            activity: Activity::Migrate,
            operation: Some(begun),
            vm: Some(vm),
            write_set,
            fail_points: FAIL_POINTS,
            ..Planned::nothing(json!(null))
        })
    }

    /// Reserves an epoch and space on node `to` for a copy of each local volume.
    async fn reserve_copies(
        &self,
        vm: &VmRecord,
        to: &Name,
        alloc: &mut Alloc,
    ) -> Result<(Vec<VolumeCopy>, WriteSet), ApiError> {
        let mut copies = Vec::new();
        let mut change = WriteSet::default();
        for before in self.store.volumes_of_vm(vm).await? {
            if vm
                .local_volumes()
                .any(|held| held.id == before.value.id && !held.leaving)
            {
                let mut after = before.value.clone();
                let epoch = after.volume.reserve_copy();
                alloc.set_volume(after.volume.pool.as_deref(), after.id, after.volume.size_bytes);
                copies.push(after.copy_at(
                    Location {
                        node: Some(to.to_string()),
                        ..after.volume.location()
                    },
                    epoch,
                ));
                change = change.and(
                    Born {
                        before: Some(&before),
                        after: &after,
                    }
                    .write_set()?,
                );
            }
        }
        Ok((copies, change))
    }

    /// Chooses another node that meets all of the VM's current requirements.
    fn elsewhere(
        &self,
        view: &VmView,
        source: &NodeSnapshot,
        basis: &Basis,
        inventory: &plasmavmc_store::devices::Inventory,
        wish: Option<&Name>,
    ) -> Result<(Decision, NodeSnapshot), ApiError> {
        let record = &view.record.value;
        let from = &record.placed.node;
        if wish == Some(from) {
            return Err(refused(
                format!("the VM is already on node {from}"),
                "choose another node",
            ));
        }
        let groups = basis.groups.iter().filter_map(|(_, group)| {
            let mut group = group.as_ref()?.value.clone();
            group.members.remove(&record.id);
            Some(group.seen())
        });
        let mut wanted = Placement {
            groups: groups.collect(),
            excluded: inventory.excluded(&record.settings.devices),
            network_mode: Some(record.placed.network_mode),
            architecture: Some(source.info.value.architecture.clone()),

            ..placement_of(record)
        };
        for volume in record.local_volumes() {
            crate::pools::require(&mut wanted, volume.pool.as_deref(), volume.size_bytes);
        }
        if !view.is_off() {
            wanted.features.extend(live_features(view, source));
            wanted.platform = crate::platform::to_migrate(view, source);
        }
        let found = self.nodes.decide_elsewhere(&wanted, from, wish, rand::random());
        found.map_err(|none| no_other_node(&none, wish))
    }

    /// Returns the reason why the VM cannot be migrated now, or `None` if it can.
    pub(crate) async fn obstacle(
        &self,
        view: &VmView,
        source: &NodeSnapshot,
    ) -> Result<Option<String>, ApiError> {
        let record = &view.record.value;
        if let Some((why, hint)) = hindrance(view) {
            return Ok(Some(format!("{why}; {hint}")));
        }
        if record.desired == Desired::Deleted || view.phase() == Phase::Gone {
            return Ok(Some(
                "it is being deleted, or no longer exists on its node".to_owned(),
            ));
        }
        if let Some(busy) = refusal(record).filter(|busy| busy.activity != Activity::Migrate) {
            return Ok(Some(format!("{}; wait for that to finish", busy.message)));
        }
        if view.phase() == Phase::Failed {
            return Ok(Some(
                "it fails to start; stop it so that it can be moved".to_owned(),
            ));
        }
        if !view.node_alive {
            return Ok(Some("its node is unreachable".to_owned()));
        }
        let basis = self.store.basis(record.project_id, &record.groups).await?;
        let inventory = self.store.devices_for(&record.settings.devices).await?;
        let found = self.elsewhere(view, source, &basis, &inventory, None);
        Ok(found.err().map(|error| error.message))
    }
}
