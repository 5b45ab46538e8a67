//! The transactions of a VM migration.
//!
//! 1. Start: the target node gets a resource claim and an assignment in a new epoch.
//! 2. The target reports its listening address, which is passed on to the source.
//! 3. The source reports that it has handed the VM over, and the VM is placed on the target. Until then, the
//!    migration can be aborted.
//!
//! Each step is one transaction that is guarded on the VM's revision. The VM is therefore placed on exactly
//! one node at every moment, also after a server crash. It has a claim on both nodes for as long as it may
//! end up on either.
//!
//! During a migration, the VM's placement groups count it as being on the target node.
//!
//! An *assignment* tells a node to run the VM. The *epoch* rises with each placement, so that the reports of
//! an earlier node can be rejected. An *eviction record* tells a node to remove its copy. A node's *alloc*
//! record lists the resources that VMs and volumes have claimed on it.

use chainfire_client::{Compare, Op, Txn};
use hearth_types::{Name, VmId};
use plasmavmc_client::guard;
use plasmavmc_core::{MigrationReport, PassageVerdict, Side, evaluate_migration_report};

use crate::db::codec::VERSION;
use crate::node::{NodeSnapshot, alloc_op};
use crate::operation::replace_operation_writes;
use crate::quota::PlacementInputs;
use crate::records::{
    AllocRecord, AssignRecord, EvictedRecord, MigrationRecord, OperationRecord, VmRecord, assignment_of,
};
use crate::{Store, StoreError, Stored, WriteSet, encode, keys, retry, revision_of, unchanged};

const MIB: u64 = 1 << 20;

/// How often progress is written to the VM's record, where the background sweep uses it to detect stalled
/// migrations.
const PROGRESS_PERIOD_MS: i64 = 60_000;
/// The fail points before and after the commit that starts a migration. Tests can stop the server there.
pub const FAIL_POINTS: [&str; 2] = ["migrate.decided", "migrate.begun"];

/// The records on which the decision to start a migration was based.
#[derive(Debug)]
pub struct MigrationStart<'a> {
    /// The VM's record as it was read.
    pub vm: &'a Stored<VmRecord>,
    /// The VM's new record, which includes the migration.
    pub after: &'a VmRecord,
    /// The target node.
    pub to: &'a NodeSnapshot,
    /// The target node's resource claims, including this VM's.
    pub alloc: &'a AllocRecord,
    /// The VM's placement groups as they were read.
    pub basis: &'a PlacementInputs,
}

impl MigrationStart<'_> {
    /// Returns the writes that start `migration` and give the target a claim and an assignment.
    pub fn write_set(&self, migration: &MigrationRecord) -> Result<WriteSet, StoreError> {
        let vm = self.after;
        let to = &self.to.name;
        let vm_key = keys::vm(vm.project_id, vm.id);
        let alloc_key = keys::node_alloc(to);
        let mut guards = node_ready_conditions(to, vm);
        guards.extend([
            unchanged(&vm_key, self.vm.revision),
            unchanged(&keys::node_info(to), self.to.info.revision),
            unchanged(&alloc_key, self.to.alloc.revision),
        ]);
        let writes = vec![
            encode(&vm_key, vm)?,
            encode(&alloc_key, self.alloc)?,
            encode(&keys::assign(to, vm.id), &target_assignment(vm, migration))?,
            // The new, higher epoch supersedes any copy left from an earlier time on the target.
            Op::delete(keys::evicted(to, vm.id)),
        ];
        let group_writes = group_membership_writes(vm, self.basis, to)?;
        Ok(WriteSet { guards, writes }.and(group_writes))
    }
}

/// Returns the conditions under which `node` can take the VM. The node's agent must have a session. An HA VM
/// also needs the node's fencing guard, the process that stops HA guests when the node is cut off. The guard
/// is running if it has a lease.
fn node_ready_conditions(node: &Name, vm: &VmRecord) -> Vec<Compare> {
    let mut conditions = vec![Compare::exists(keys::session(node))];
    if vm.ha {
        conditions.push(Compare::exists(guard::lease_key(node.as_str())));
    }
    conditions
}

/// Returns the eviction record for the copy in `epoch` that a migration leaves behind on a node.
pub fn migration_eviction_record(vm: &VmRecord, epoch: u64) -> EvictedRecord {
    EvictedRecord {
        version: VERSION,
        epoch,
        hypervisor: vm.hypervisor.clone(),
        migrated: true,
        trash_item: None,
    }
}

/// Returns the writes that record `node` as the VM's location in each of its placement groups.
pub fn group_membership_writes(
    vm: &VmRecord,
    inputs: &PlacementInputs,
    node: &Name,
) -> Result<WriteSet, StoreError> {
    let mut write_set = WriteSet::default();
    for (name, group) in &inputs.groups {
        let key = keys::group(vm.project_id, name);
        let revision = revision_of(group.as_ref());
        write_set.guards.push(unchanged(&key, revision));
        if let Some(group) = group {
            let mut group = group.value.clone();
            group.members.insert(vm.id, node.clone());
            write_set.writes.push(encode(&key, &group)?);
        }
    }
    Ok(write_set)
}

impl Store {
    /// Applies a node's report on the migration of a VM. Returns false if the node is neither the VM's node
    /// nor its migration target.
    pub async fn apply_migration_report(
        &self,
        node: &Name,
        vm: VmId,
        report: &MigrationReport,
        now_ms: i64,
    ) -> Result<bool, StoreError> {
        // Each attempt returns `Some(is_involved)`, or `None` to try again after a conflict.
        retry("taking over the report of a migration", || async {
            let Some(assign) = self.get::<AssignRecord>(&keys::assign(node, vm)).await? else {
                return Ok(Some(false));
            };
            let Some(view) = self.vm(assign.value.project_id, vm).await? else {
                return Ok(Some(false));
            };
            let Some(side) = view.record.value.side_of(node) else {
                return Ok(Some(false));
            };
            let Some(migration) = view.record.value.migration.clone() else {
                // The node has the VM, but the migration has already ended.
                return Ok(Some(true));
            };

            let is_done = match evaluate_migration_report(&migration.state, side, report) {
                PassageVerdict::Unchanged => {
                    let is_progress_report = side == Side::Source && report.epoch == migration.state.epoch;
                    if is_progress_report {
                        self.record_migration_progress(&view.record, &migration, report, now_ms)
                            .await?;
                    }
                    true
                }
                PassageVerdict::Reachable(address) => {
                    self.record_migration_address(&view.record, address, now_ms)
                        .await?
                }
                PassageVerdict::Moved => self.complete_migration(&view.record, report, now_ms).await?,
                PassageVerdict::Aborted(reason) => {
                    let leader_guard = None;
                    self.abort_migration(&view.record, &reason, leader_guard, now_ms)
                        .await?
                }
            };
            if !is_done {
                return Ok(None);
            }
            Ok(Some(true))
        })
        .await
    }

    /// Returns the writes that apply `change` to the migration's operation, the record in which users follow
    /// its progress. They are empty if the operation is no longer open or `change` leaves it as it was.
    async fn migration_operation_writes(
        &self,
        vm: &VmRecord,
        migration: &MigrationRecord,
        change: impl FnOnce(&mut OperationRecord),
    ) -> Result<WriteSet, StoreError> {
        match self.operation(vm.project_id, migration.operation).await? {
            Some(stored) if stored.value.is_open() => {
                let mut updated = stored.value.clone();
                change(&mut updated);
                replace_operation_writes(&stored, &updated)
            }
            _ => Ok(WriteSet::default()),
        }
    }

    /// Shows the bytes sent in the migration's operation. A conflict is ignored, because the concurrent write
    /// carries more recent state.
    async fn record_migration_progress(
        &self,
        stored: &Stored<VmRecord>,
        migration: &MigrationRecord,
        report: &MigrationReport,
        now_ms: i64,
    ) -> Result<(), StoreError> {
        if report.sent_bytes == 0 {
            return Ok(());
        }
        let vm = &stored.value;
        let sent_mib = report.sent_bytes / MIB;
        let remaining_mib = report.remaining_bytes / MIB;
        let mut write_set = self
            .migration_operation_writes(vm, migration, |operation| {
                operation.record_step("sending", now_ms);
                operation.detail = Some(format!("{sent_mib} MiB sent, {remaining_mib} MiB remaining"));
            })
            .await?;

        // If the operation is unchanged, the byte counts are the same as before, so there was no progress.
        let has_progressed = !write_set.writes.is_empty();
        let last_progress_ms = migration.progress_at_ms.unwrap_or(migration.state.begun_at_ms);
        if has_progressed && now_ms - last_progress_ms >= PROGRESS_PERIOD_MS {
            let key = keys::vm(vm.project_id, vm.id);
            let mut after = vm.clone();
            after.migration = Some(MigrationRecord {
                progress_at_ms: Some(now_ms),
                ..migration.clone()
            });
            write_set.guards.push(unchanged(&key, stored.revision));
            write_set.writes.push(encode(&key, &after)?);
        }
        let txn = Txn::new().when(write_set.guards).then(write_set.writes);
        self.txn("noting how far a migration is", txn).await?;
        Ok(())
    }

    /// Records the address at which the target is listening, and passes it to the source through its
    /// assignment. Returns false on a conflict.
    async fn record_migration_address(
        &self,
        vm: &Stored<VmRecord>,
        address: String,
        now_ms: i64,
    ) -> Result<bool, StoreError> {
        let mut after = vm.value.clone();
        let Some(migration) = &mut after.migration else {
            return Ok(true);
        };
        migration.state.address = Some(address);
        let migration = migration.clone();
        let operation_writes = self
            .migration_operation_writes(&after, &migration, |operation| {
                operation.state = plasmavmc_core::OperationState::Running;
                operation.record_step("the target waits", now_ms);
            })
            .await?;
        let key = keys::vm(after.project_id, after.id);
        let source_assign_key = keys::assign(&after.placement.node, after.id);
        let txn = Txn::new()
            .when([unchanged(&key, vm.revision)])
            .when(operation_writes.guards)
            .then([
                encode(&key, &after)?,
                encode(&source_assign_key, &assignment_of(&after))?,
            ])
            .then(operation_writes.writes);
        self.fail_points().reach("migrate.reachable").await;
        Ok(self.txn("opening the way of a VM", txn).await?.succeeded)
    }

    /// Places the VM and its volumes on the target, in the migration's epoch. The same transaction removes
    /// the source's assignment and claim. Aborts the migration instead if the target is unreachable or a
    /// volume cannot move. Returns false on a conflict.
    async fn complete_migration(
        &self,
        vm: &Stored<VmRecord>,
        report: &MigrationReport,
        now_ms: i64,
    ) -> Result<bool, StoreError> {
        let before = &vm.value;
        let Some(migration) = before.migration.clone() else {
            return Ok(true);
        };
        let from = &before.placement.node;
        let to = &migration.to;
        let readiness_check = Txn::new().when(node_ready_conditions(to, before));
        let is_target_ready = self
            .txn("looking whether a node is there", readiness_check)
            .await?
            .succeeded;
        let leader_guard = None;
        if !is_target_ready {
            let reason = format!("node {to} became unreachable");
            return self.abort_migration(vm, &reason, leader_guard, now_ms).await;
        }

        // Place the VM and its volumes on the target.
        let mut after = before.clone();
        after.placement.node = to.clone();
        after.placement.epoch = migration.state.epoch;
        after.migration = None;
        // Only the volumes that the source reports as copied can move. The source may have copied none,
        // because a server of an older release does not send it the list of volumes.
        let copied_volumes: Vec<_> = migration
            .volumes
            .iter()
            .map(|copy| copy.volume)
            .take(report.copied_volumes)
            .collect();
        let replication_ops = after.redirect_replication_after(&migration, from, report.disk_bytes)?;
        // Without a trash item, the originals of the copied volumes are destroyed.
        let trash_item = None;
        let Some(volume_writes) = self
            .move_volumes_writes(&mut after, &copied_volumes, trash_item)
            .await?
        else {
            let reason = "one of its volumes cannot leave its node";
            return self.abort_migration(vm, reason, leader_guard, now_ms).await;
        };

        // A later report from the target normally ends the migration's operation. Reports reach only the
        // operations that the VM's record leads to, so any other operation is ended here.
        let open_operations = self.open_operations(before.project_id, before.operation).await?;
        let is_tracked = open_operations
            .iter()
            .any(|stored| stored.value.id == migration.operation);
        let operation_writes = self
            .migration_operation_writes(before, &migration, |operation| {
                if let Some(goal) = &mut operation.migration {
                    goal.source_downtime_ms = report.downtime_ms;
                }
                operation.record_step("handed over", now_ms);
                if !is_tracked {
                    *operation = operation.clone().end(None, now_ms);
                }
            })
            .await?;

        // Swap the assignments, and release the claims on the source.
        let alloc_key = keys::node_alloc(from);
        let alloc = self.get::<AllocRecord>(&alloc_key).await?;
        let vm_key = keys::vm(before.project_id, before.id);
        let mut writes = vec![
            encode(&vm_key, &after)?,
            Op::delete(keys::assign(from, before.id)),
            encode(&keys::assign(to, before.id), &assignment_of(&after))?,
            encode(
                &keys::evicted(from, before.id),
                &migration_eviction_record(before, before.placement.epoch),
            )?,
        ];
        let alloc_revision = revision_of(alloc.as_ref());
        if let Some(alloc) = alloc {
            writes.push(release_claims_op(from, alloc.value, &after, &migration)?);
        }

        let txn = Txn::new()
            .when(node_ready_conditions(to, before))
            .when([
                unchanged(&vm_key, vm.revision),
                unchanged(&alloc_key, alloc_revision),
            ])
            .when(volume_writes.guards)
            .when(operation_writes.guards)
            .then(writes)
            .then(volume_writes.writes)
            .then(replication_ops)
            .then(operation_writes.writes);
        self.fail_points().reach("migrate.handed").await;
        let outcome = self
            .txn("giving a VM to the node that it has come to", txn)
            .await?;
        self.fail_points().reach("migrate.moved").await;
        if outcome.succeeded {
            tracing::info!(vm = %before.id, %from, %to, epoch = migration.state.epoch, "VM migrated");
        }
        Ok(outcome.succeeded)
    }

    /// Aborts a migration: the VM stays on the source, and the target loses its assignment and claim. Returns
    /// true if the VM has no migration afterwards, and false on a conflict.
    pub async fn abort_migration(
        &self,
        vm: &Stored<VmRecord>,
        reason: &str,
        leader: Option<Compare>,
        now_ms: i64,
    ) -> Result<bool, StoreError> {
        let before = &vm.value;
        let Some(migration) = before.migration.clone() else {
            return Ok(true);
        };
        let from = &before.placement.node;
        let to = &migration.to;
        let mut after = before.clone();
        after.migration = None;
        // The target has seen this epoch, so it must never be used again.
        after.aborted_epoch = migration.state.epoch;
        let inputs = self.placement_inputs(before.project_id, &before.groups).await?;
        let group_writes = group_membership_writes(before, &inputs, from)?;
        let operation_writes = self
            .migration_operation_writes(before, &migration, |operation| {
                *operation = operation.clone().end(Some(reason.to_owned()), now_ms);
                operation.detail = Some(format!("the VM and its disks stay on node {from}"));
            })
            .await?;

        // Tell the target to discard its copies, and release the claims there.
        let alloc_key = keys::node_alloc(to);
        let alloc = self.get::<AllocRecord>(&alloc_key).await?;
        let vm_key = keys::vm(before.project_id, before.id);
        let mut writes = vec![
            encode(&vm_key, &after)?,
            encode(&keys::assign(from, before.id), &assignment_of(&after))?,
            Op::delete(keys::assign(to, before.id)),
            encode(
                &keys::evicted(to, before.id),
                &migration_eviction_record(before, migration.state.epoch),
            )?,
        ];
        // Without a trash item, the copies are destroyed.
        let trash_item = None;
        for copy in &migration.volumes {
            writes.push(copy.clone().discard(to.as_str(), trash_item)?);
        }
        writes.extend(migration.delete_reversed_replica_op(from)?);
        let alloc_revision = revision_of(alloc.as_ref());
        if let Some(alloc) = alloc {
            writes.push(release_claims_op(to, alloc.value, &after, &migration)?);
        }

        let txn = Txn::new()
            .when([
                unchanged(&vm_key, vm.revision),
                unchanged(&alloc_key, alloc_revision),
            ])
            .when(group_writes.guards)
            .when(operation_writes.guards)
            .when(leader)
            .then(writes)
            .then(group_writes.writes)
            .then(operation_writes.writes);
        self.fail_points().reach("migrate.giving_up").await;
        let outcome = self.txn("giving up a migration", txn).await?;
        if outcome.succeeded {
            tracing::warn!(
                vm = %before.id,
                %from,
                %to,
                why = reason,
                "migration aborted; the VM stays on its node"
            );
        }
        Ok(outcome.succeeded)
    }
}

/// Returns the write that releases one node's claims for the VM and the volumes that migrate with it. A node
/// that has the VM's replica keeps the claims for that.
fn release_claims_op(
    node: &Name,
    mut claims: AllocRecord,
    vm: &VmRecord,
    migration: &MigrationRecord,
) -> Result<Op, StoreError> {
    claims.alloc.release(vm.id);
    for copy in &migration.volumes {
        claims.alloc.release_volume(copy.volume);
    }
    if vm.replica_node() == Some(node) {
        for (pool, id, bytes) in vm.replica_claims() {
            claims.alloc.set_volume(pool, id, bytes);
        }
    }
    alloc_op(&keys::node_alloc(node), &claims)
}

/// Returns the target's assignment: the VM's usual one, in the migration's epoch.
fn target_assignment(vm: &VmRecord, migration: &MigrationRecord) -> AssignRecord {
    AssignRecord {
        epoch: migration.state.epoch,
        ..assignment_of(vm)
    }
}
