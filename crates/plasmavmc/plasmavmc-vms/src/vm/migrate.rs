//! Plans live and offline VM migrations: checks that the VM can move, chooses the target node and reserves
//! capacity on it.
//!
//! An *offline* migration copies the files of a stopped VM. In both kinds of migration, the VM and each
//! copied volume get a new *epoch* on the target: a number that distinguishes the copy from the original on
//! the source.
//!
//! An *activity* is work in progress on a VM. The admission rules decide from the current activities whether
//! a new one runs, waits or is refused.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use chainfire_client::Compare;
use feature_tables::tables::plasmavmc::{MIGRATION_BANDWIDTH, REPLICA_MIGRATIONS};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, ProjectId};
use plasmavmc_client::migration::{MIN_BYTES_PER_SECOND, MigrationRequest};
use plasmavmc_core::admission::{Activity, Verdict, admit};
use plasmavmc_core::storage::Location;
use plasmavmc_core::{
    Alloc, Decision, Desired, Hypervisor, Migration, NetworkMode, OperationKind, Phase, Placement,
};
use plasmavmc_hub::node_cache::NodeCache;
use plasmavmc_store::node::NodeSnapshot;
use plasmavmc_store::node::devices::Inventory;
use plasmavmc_store::quota::PlacementInputs;
use plasmavmc_store::records::{MigrationGoal, MigrationRecord, OperationRef, VmRecord, VolumeCopy};
use plasmavmc_store::time::now_ms;
use plasmavmc_store::vm::VmView;
use plasmavmc_store::vm::activity::OngoingActivity;
use plasmavmc_store::vm::config::required_features;
use plasmavmc_store::vm::migration::{FAIL_POINTS, MigrationStart};
use plasmavmc_store::volume::VolumeWrite;
use plasmavmc_store::{Store, WriteSet};
use serde_json::json;
use uuid::Uuid;

use crate::Scope;
use crate::change::admission::Admission;
use crate::change::{Context, PlannedChange, Subject, operation};
use crate::error::{contended, invalid};
use crate::lookup::check_running;
use crate::placement::{devices, no_target_error, placement_of, platform, pools};

/// Plans a VM's migration to another node. The migration is live if the VM is running. If a matching
/// migration is already in progress, the response refers to it.
pub async fn plan(
    cx: &Context<'_>,
    before: &VmView,
    request: &MigrationRequest,
) -> Result<PlannedChange, ApiError> {
    let vm = &before.record.value;
    let requested_node = request.to.as_deref().map(node_name).transpose()?;
    if let Some(limit) = request.bytes_per_second {
        if limit < MIN_BYTES_PER_SECOND {
            let message = format!(
                "a bandwidth of {limit} bytes per second is too low, because the guest's writes could time out"
            );
            return Err(invalid(message).hint("use at least 16MiB"));
        }
        cx.scope.require(&MIGRATION_BANDWIDTH).await?;
    }
    if let Some(migration) = &vm.migration
        && requested_node.as_ref().is_none_or(|node| *node == migration.to)
        && request
            .bytes_per_second
            .is_none_or(|limit| Some(limit) == migration.max_bytes_per_second)
    {
        let mut reported_vm = vm.clone();
        reported_vm.operation = Some(OperationRef {
            id: migration.operation,
            kind: OperationKind::Migrate,
        });
        return Ok(PlannedChange::no_op(cx.vm_response(before, &reported_vm)));
    }
    let source = check_migratable(cx.scope, before, vm.name.as_str()).await?;
    let migrator = Migrator {
        store: cx.scope.store,
        nodes: cx.app.nodes(),
        actor: cx.actor,
    };
    let planned = migrator
        .plan(
            cx.id,
            before,
            &source,
            requested_node.as_ref(),
            request.bytes_per_second,
        )
        .await?;
    Ok(PlannedChange {
        response: cx.vm_response(before, planned.vm.as_ref().unwrap_or(vm)),
        ..planned
    })
}

fn node_name(name: &str) -> Result<Name, ApiError> {
    name.parse().map_err(|_| {
        invalid(format!("`{name}` is not a valid node name")).hint("list nodes with `hearth node list`")
    })
}

fn precondition_error(reason: impl Into<String>, hint: impl Into<String>) -> ApiError {
    ApiError::new(ErrorKind::FailedPrecondition, reason).hint(hint)
}

/// Checks that the VM can be migrated now, and returns its current node.
async fn check_migratable(scope: &Scope<'_>, view: &VmView, vm_name: &str) -> Result<NodeSnapshot, ApiError> {
    let record = &view.record.value;
    let offline = view.is_off() && record.desired != Desired::Deleted;
    if record.desired != Desired::Running && !offline {
        return Err(precondition_error(
            format!("VM `{vm_name}` is stopping or being deleted"),
            "a VM can be migrated while it runs, or once it has stopped",
        ));
    }
    if let Some(busy) = conflicting_activity(record) {
        return Err(busy.error(ErrorKind::FailedPrecondition));
    }
    let source = scope.store.node(&record.placement.node).await?;
    if let Some((reason, hint)) = pinning_reason(view) {
        let verb = if offline { "moved" } else { "live-migrated" };
        let message = format!("VM `{vm_name}` cannot be {verb}: {reason}");
        return Err(precondition_error(message, hint));
    }
    // A live migration needs a running guest. An offline migration needs only a reachable node, and
    // `check_running` reports an unreachable node before it looks at the guest.
    if !offline || !view.node_alive {
        check_running(view, vm_name)?;
    }
    source
        .ok_or_else(|| precondition_error(format!("node {} is unknown", record.placement.node), "try again"))
}

/// Returns the activity in progress, if any, that rules out a migration regardless of the other nodes'
/// capacity.
fn conflicting_activity(vm: &VmRecord) -> Option<OngoingActivity> {
    vm.activities()
        .into_iter()
        .find(|busy| admit(busy.activity, Activity::Migrate) == Verdict::Refuse)
}

/// Returns the reason why the VM is tied to its node, if there is one, and a hint for resolving it.
fn pinning_reason(view: &VmView) -> Option<(String, &'static str)> {
    let vm = &view.record.value;
    if let Some(missing) = view.missing_disk_messages().first() {
        return Some((missing.clone(), "`hearth status` lists all missing disks"));
    }
    if view.is_off() {
        if !matches!(vm.hypervisor.as_str(), "kvm" | "microvm") {
            let reason = format!("the disks of {} cannot be moved", vm.hypervisor.as_str());
            return Some((reason, "use the hypervisor `kvm`"));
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
        let reason = format!("{} does not support live migration", vm.hypervisor.as_str());
        return Some((reason, "use the hypervisor `kvm`"));
    }
    if vm.placement.network_mode != NetworkMode::Routed {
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
    // Prefer the accelerator that the guest reports to that of its node. A guest that started before the node
    // had detected KVM is still emulated.
    let guest_accelerator = view
        .current_observation()
        .map(|observed| &observed.accelerator)
        .filter(|name| !name.is_empty());
    features.insert(
        guest_accelerator
            .unwrap_or(&source.info.value.accelerator)
            .clone(),
    );
    features
}

/// Plans and starts migrations, both for API requests and for background work.
pub struct Migrator<'a> {
    pub store: &'a Store,
    pub nodes: &'a NodeCache,
    /// The name of the requester, which is shown in the operation.
    pub actor: &'a str,
}

impl Migrator<'_> {
    /// Starts a migration on behalf of background work, provided that the transaction conditions in `guards`
    /// hold. Returns `false` if the VM is busy or a record has changed concurrently.
    pub async fn begin(
        &self,
        before: &VmView,
        source: &NodeSnapshot,
        requested_node: Option<&Name>,
        mut guards: Vec<Compare>,
    ) -> Result<bool, ApiError> {
        let jobs = self.store.jobs(Some(before.record.value.project_id)).await?;
        let subject = Subject::of_vm(before);
        let earlier_jobs: Vec<_> = jobs.records().collect();
        let admission = Admission::decide(self.store, &subject, &earlier_jobs, Activity::Migrate).await?;
        let must_wait = admission.first_with_verdict(Verdict::Queue).is_some();
        let is_refused = admission.first_with_verdict(Verdict::Refuse).is_some();
        if must_wait || is_refused {
            return Ok(false);
        }
        guards.extend(admission.guards.into_iter().chain(jobs.guards));
        let no_bandwidth_limit = None;
        let planned = self
            .plan(Uuid::now_v7(), before, source, requested_node, no_bandwidth_limit)
            .await?;
        planned
            .commit(self.store, &subject, WriteSet::from_guards(guards))
            .await
    }

    /// Chooses the target node and builds the transaction that starts the migration and reserves capacity on
    /// the target.
    async fn plan(
        &self,
        id: Uuid,
        before: &VmView,
        source: &NodeSnapshot,
        requested_node: Option<&Name>,
        max_bytes_per_second: Option<u64>,
    ) -> Result<PlannedChange, ApiError> {
        let store = self.store;
        let now = now_ms();
        let record = &before.record.value;
        let inputs = store.placement_inputs(record.project_id, &record.groups).await?;
        self.nodes.refresh(store).await?;
        let inventory = store.device_inventory_for(&record.settings.devices).await?;
        let (decision, target) = self.choose_target(before, source, &inputs, &inventory, requested_node)?;
        // An earlier failover may have left a disk of this VM on the target, which would be overwritten.
        if store.has_superseded_copy(&target.name, record.id).await? {
            return Err(precondition_error(
                format!(
                    "node {} has not moved the VM's superseded disk to the trash yet",
                    target.name
                ),
                "try again; upgrade its agent first if that is of an older release",
            ));
        }

        // Claim capacity and devices on the target.
        let mut claims = target.alloc.value.clone();
        claims
            .alloc
            .claim(record.id, record.claim(), decision.limits)
            .map_err(|_| contended())?;
        let mut vm = record.clone();
        let device_writes = devices::claim(&inventory, &mut vm, &target.name)?;

        let mut new_operation =
            operation::begin_with_id(id, self.actor, OperationKind::Migrate, &mut vm, now);
        let offline = before.is_off();
        if offline {
            // The operation must end with a stopped VM, even if the VM's desired state is still `Running`
            // because the guest has shut itself down.
            new_operation.goal.desired = Desired::Stopped;
        }
        let epoch = record.next_epoch();
        new_operation.migration = Some(MigrationGoal {
            from: record.placement.node.clone(),
            to: target.name.clone(),
            epoch,
            source_downtime_ms: 0,
        });

        let (volumes, volume_writes) = self
            .reserve_copies(record, &target.name, &mut claims.alloc)
            .await?;
        let migration = MigrationRecord {
            volumes,
            progress_at_ms: None,
            max_bytes_per_second,
            reversed_replica: self.reversed_replica_id(record, &target.name).await?,
            to: target.name.clone(),
            operation: new_operation.id,
            offline,
            state: Migration {
                to: target.name.to_string(),
                epoch,
                address: None,
                begun_at_ms: now,
            },
        };
        vm.migration = Some(migration.clone());
        let write_set = MigrationStart {
            vm: &before.record,
            after: &vm,
            to: &target,
            alloc: &claims,
            basis: &inputs,
        }
        .write_set(&migration)?
        .and(volume_writes)
        .and(device_writes);
        Ok(PlannedChange {
            activity: Activity::Migrate,
            operation: Some(new_operation),
            vm: Some(vm),
            write_set,
            fail_points: FAIL_POINTS,
            // An API request fills in the response afterwards, and background work needs none.
            ..PlannedChange::no_op(json!(null))
        })
    }

    /// Returns an ID for the replica that the VM's old disks become, if the migration is to use the replica on `to`.
    async fn reversed_replica_id(&self, vm: &VmRecord, to: &Name) -> Result<Option<String>, ApiError> {
        if vm.replica_node() != Some(to) {
            return Ok(None);
        }
        let level = iam_client::feature_level::read(self.store.client()).await?;
        let is_allowed = REPLICA_MIGRATIONS.require(level).is_ok();
        Ok(is_allowed.then(|| Uuid::now_v7().to_string()))
    }

    /// Reserves an epoch and space on node `to` for a copy of each local volume.
    async fn reserve_copies(
        &self,
        vm: &VmRecord,
        to: &Name,
        alloc: &mut Alloc,
    ) -> Result<(Vec<VolumeCopy>, WriteSet), ApiError> {
        let mut copies = Vec::new();
        let mut write_set = WriteSet::default();
        for before in self.store.volumes_of_vm(vm).await? {
            let moves_with_vm = vm
                .local_volumes()
                .any(|attached| attached.id == before.value.id && !attached.detaching);
            if !moves_with_vm {
                continue;
            }
            let mut after = before.value.clone();
            let epoch = after.volume.reserve_copy();
            alloc.set_volume(after.volume.pool.as_deref(), after.id, after.volume.size_bytes);

            let destination = Location {
                node: Some(to.to_string()),
                ..after.volume.location()
            };
            copies.push(after.copy_at(destination, epoch));
            let volume_write = VolumeWrite {
                before: Some(&before),
                after: &after,
            };
            write_set = write_set.and(volume_write.write_set()?);
        }
        Ok((copies, write_set))
    }

    /// Chooses another node that meets all of the VM's current requirements. The replica's node comes first.
    fn choose_target(
        &self,
        view: &VmView,
        source: &NodeSnapshot,
        inputs: &PlacementInputs,
        inventory: &Inventory,
        requested_node: Option<&Name>,
    ) -> Result<(Decision, NodeSnapshot), ApiError> {
        let record = &view.record.value;
        let from = &record.placement.node;
        if requested_node == Some(from) {
            return Err(precondition_error(
                format!("the VM is already on node {from}"),
                "choose another node",
            ));
        }
        // The VM must not count as its own neighbour in its placement groups.
        let groups = inputs.groups.iter().filter_map(|(_, group)| {
            let mut group = group.as_ref()?.value.clone();
            group.members.remove(&record.id);
            Some(group.scheduler_view())
        });
        let mut placement = Placement {
            groups: groups.collect(),
            excluded: inventory.excluded_nodes(&record.settings.devices),
            network_mode: Some(record.placement.network_mode),
            architecture: Some(source.info.value.architecture.clone()),

            ..placement_of(record)
        };
        if !view.is_off() {
            placement.features.extend(live_features(view, source));
            placement.platform = platform::migration_requirement(view, source);
        }

        if let Some(replica_node) = record.replica_node()
            && requested_node.is_none_or(|node| node == replica_node)
        {
            // The disks take over the space that the replica has claimed, unless they are copied beside it.
            let reuses_replica = record.complete_replica().is_some() && record.snapshots.entries.is_empty();
            let mut needs = placement.clone();
            if reuses_replica {
                needs.resources.disk_bytes = 0;
            }
            for volume in record.local_volumes() {
                let bytes = if reuses_replica { 0 } else { volume.size_bytes };
                pools::require(&mut needs, volume.pool.as_deref(), bytes);
            }
            let result = self
                .nodes
                .decide_other_node(&needs, from, Some(replica_node), rand::random());
            // A soft group may prefer another node. That outweighs a shorter copy.
            let satisfies_groups = requested_node.is_some()
                || inputs
                    .groups
                    .iter()
                    .filter_map(|(_, group)| group.as_ref())
                    .all(|group| group.value.is_satisfied_by(record.id, replica_node));
            if let Ok((mut decision, node)) = result
                && satisfies_groups
            {
                if reuses_replica {
                    decision.limits.node.disk_bytes = u64::MAX;
                }
                return Ok((decision, node));
            }
        }

        for volume in record.local_volumes() {
            pools::require(&mut placement, volume.pool.as_deref(), volume.size_bytes);
        }
        let result = self
            .nodes
            .decide_other_node(&placement, from, requested_node, rand::random());
        result.map_err(|error| no_target_error(&error, requested_node))
    }

    /// Returns the reason why the VM cannot be migrated now, or `None` if it can.
    pub(crate) async fn blocking_reason(
        &self,
        view: &VmView,
        source: &NodeSnapshot,
    ) -> Result<Option<String>, ApiError> {
        self.blocking_reason_with(view, source, &mut SharedInputs::default())
            .await
    }

    /// Like [`Self::blocking_reason`], for one of many VMs. It reads only what `shared` does not have yet.
    pub(crate) async fn blocking_reason_with(
        &self,
        view: &VmView,
        source: &NodeSnapshot,
        shared: &mut SharedInputs,
    ) -> Result<Option<String>, ApiError> {
        let record = &view.record.value;
        if let Some((reason, hint)) = pinning_reason(view) {
            return Ok(Some(format!("{reason}; {hint}")));
        }
        if record.desired == Desired::Deleted || view.phase() == Phase::Gone {
            return Ok(Some(
                "it is being deleted, or no longer exists on its node".to_owned(),
            ));
        }
        if let Some(busy) = conflicting_activity(record)
            && busy.activity != Activity::Migrate
        {
            let advice = busy.advice.unwrap_or("wait for that to finish");
            return Ok(Some(format!("{}; {advice}", busy.message)));
        }
        if view.phase() == Phase::Failed {
            return Ok(Some(
                "it fails to start; stop it so that it can be moved".to_owned(),
            ));
        }
        if !view.node_alive {
            return Ok(Some("its node is unreachable".to_owned()));
        }
        let groups = record.groups.iter().cloned().collect();
        let inputs = match shared.placement.entry((record.project_id, groups)) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(slot) => slot.insert(
                self.store
                    .placement_inputs(record.project_id, &record.groups)
                    .await?,
            ),
        };
        let needs_devices = !record.settings.devices.is_empty();
        let inventory = match shared.inventories.entry(needs_devices) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(slot) => {
                slot.insert(self.store.device_inventory_for(&record.settings.devices).await?)
            }
        };
        let result = self.choose_target(view, source, inputs, inventory, None);
        Ok(result.err().map(|error| error.message))
    }
}

/// The records that the migration checks of many VMs have in common.
#[derive(Default)]
pub(crate) struct SharedInputs {
    /// By project and placement groups.
    placement: BTreeMap<(ProjectId, BTreeSet<Name>), PlacementInputs>,
    /// By whether the VM has passthrough devices.
    inventories: BTreeMap<bool, Inventory>,
}
