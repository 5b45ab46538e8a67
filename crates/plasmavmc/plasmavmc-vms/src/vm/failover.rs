//! HA failover: restarts the highly available (HA) guests of a lost node elsewhere, if their policy allows.
//!
//! Each node runs a *guard*, a fencing agent that holds a lease in Chainfire and stops the node's HA guests
//! if it loses that lease. The leader polls the leases. Once a lease has been absent for so long that those
//! guests cannot be running, the leader *fences* the node by marking its guard's record.
//!
//! `plasmavmc_core::fence` makes the decision; this module supplies the clock and the access to Chainfire. No
//! state carries over between leadership terms, so a leader relies only on lease absences that it has
//! observed itself.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use chainfire_client::Compare;
use hearth_types::Name;
use plasmavmc_core::fence::{
    DEFAULT_TIMINGS, FencingState, FencingTracker, LeaseObservation, may_restart_elsewhere,
};
use plasmavmc_core::{Pick, Placement};
use plasmavmc_hub::node_cache::NodeCache;
use plasmavmc_store::background::{BackgroundTask, Next, PassResult, RESYNC_INTERVAL, Term};
use plasmavmc_store::failover::{FailoverMove, GuardView, failover_candidate};
use plasmavmc_store::records::{Replication, VmRecord, vm_rewrite};
use plasmavmc_store::time::now_ms;
use plasmavmc_store::vm::VmView;
use plasmavmc_store::{Store, StoreError, Stored};

use super::replication;
use crate::placement::{devices, placement_of};

/// How often the leases are read. The countdown to fencing restarts after a long gap between two reads, so
/// this must be well below the longest gap that `FencingTracker` accepts.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often the guests of a node without a lease are checked.
const GUEST_SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of placement attempts for one guest per scan.
const MAX_PLACEMENT_ATTEMPTS: u32 = 8;
/// Time allowed for a guard to record its new lease locally. A node does not start an HA guest that is
/// assigned to it before that has happened.
const LEASE_SETTLE_TIME: Duration = Duration::from_secs(1);

pub fn task(store: &Store, nodes: &NodeCache, term: &Term) -> BackgroundTask {
    let monitor = FailoverMonitor {
        store: store.clone(),
        nodes: nodes.clone(),
        leader_condition: term.guard.clone(),
        started_at: Instant::now(),
        fencing_trackers: BTreeMap::new(),
        last_guest_scan: BTreeMap::new(),
        leases: BTreeMap::new(),
    };
    BackgroundTask::new("failover", monitor, |monitor| Box::pin(monitor.pass()))
        .on_keys(&[plasmavmc_client::guard::LEASES])
        .on_signal(nodes.subscribe())
        .every(RESYNC_INTERVAL)
        .at_most_every(POLL_INTERVAL)
        .max_backoff(POLL_INTERVAL)
}

/// The failover state of one leadership term.
struct FailoverMonitor {
    store: Store,
    nodes: NodeCache,
    /// A transaction condition that holds only while this server is the leader.
    leader_condition: Compare,
    started_at: Instant,
    fencing_trackers: BTreeMap<Name, FencingTracker>,
    /// When each node's guests were last checked.
    last_guest_scan: BTreeMap<Name, Instant>,
    leases: BTreeMap<Name, TrackedLease>,
}

/// Detects that a node's guard has taken a new lease.
struct TrackedLease {
    /// The revision of the guard's record. A new revision means a new lease.
    revision: i64,
    /// When the new lease was first seen. Cleared once the node's HA guests have been reassigned to it.
    reassignment_pending_since: Option<Instant>,
}

impl FailoverMonitor {
    async fn pass(&mut self) -> PassResult {
        // Fencing needs an uninterrupted series of reads. Polling therefore pauses only in a healthy cluster
        // of one node, where no other node could take a guest.
        let is_healthy = self.poll_leases().await?;
        let can_idle = is_healthy && self.nodes.count() == 1;
        Ok(if can_idle { Next::Idle } else { Next::Again })
    }

    fn clock_ms(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Reads all leases once and acts on them. Returns whether every guard holds its lease and no VM is
    /// waiting to be reassigned.
    async fn poll_leases(&mut self) -> Result<bool, StoreError> {
        let sent_at_ms = self.clock_ms();
        let guards = match self.store.guards().await {
            Ok(guards) => guards,
            Err(error) => {
                self.fencing_trackers
                    .values_mut()
                    .for_each(FencingTracker::record_failed_read);
                return Err(error);
            }
        };
        let received_at_ms = self.clock_ms();

        let mut lost_nodes = Vec::new();
        for (node, guard) in guards.clone() {
            let observation = LeaseObservation {
                sent_at_ms,
                received_at_ms,
                // A node whose agent has a session is not lost, so the session counts like a lease.
                lease_exists: guard.has_lease || guard.has_session,
                record: guard.record,
            };
            let tracker = self
                .fencing_trackers
                .entry(node.clone())
                .or_insert_with(|| FencingTracker::new(DEFAULT_TIMINGS));
            let state = tracker.observe(&observation);
            match state {
                FencingState::MayFence { .. } | FencingState::Fenced { .. } => lost_nodes.push((node, state)),
                FencingState::Held | FencingState::Gone { .. } | FencingState::Unguarded => {
                    self.last_guest_scan.remove(&node);
                }
            }
        }

        for (node, state) in lost_nodes {
            let is_scan_due = self
                .last_guest_scan
                .get(&node)
                .is_none_or(|at| at.elapsed() >= GUEST_SCAN_INTERVAL);
            if is_scan_due {
                self.last_guest_scan.insert(node.clone(), Instant::now());
                self.fail_over(&node, state).await?;
            }
        }
        self.reassign_to_recovered_nodes(&guards).await?;

        let all_have_leases = guards.values().all(|guard| guard.has_lease);
        let is_reassignment_pending = self
            .leases
            .values()
            .any(|lease| lease.reassignment_pending_since.is_some());
        Ok(all_have_leases && !is_reassignment_pending)
    }

    /// Reassigns the HA guests of nodes that have regained their lease. A node that lost its lease starts
    /// such a guest only when it is assigned again.
    async fn reassign_to_recovered_nodes(
        &mut self,
        guards: &BTreeMap<Name, GuardView>,
    ) -> Result<(), StoreError> {
        for (node, guard) in guards {
            let Some(record) = guard.record else { continue };
            let lease = self.leases.entry(node.clone()).or_insert(TrackedLease {
                revision: record.revision,
                reassignment_pending_since: None,
            });
            if lease.revision != record.revision {
                lease.revision = record.revision;
                lease.reassignment_pending_since = Some(Instant::now());
            }
            let has_settled = lease
                .reassignment_pending_since
                .is_some_and(|at| at.elapsed() >= LEASE_SETTLE_TIME);
            if guard.has_lease && !record.fenced && has_settled {
                for VmView { record: vm, .. } in self.store.movable_on(node).await? {
                    // Rewriting the unchanged record sends it to the node again.
                    self.store
                        .commit("assigning a VM again", vm_rewrite(&vm, &vm.value)?)
                        .await?;
                }
                // Clear this last, so that a store error leads to another attempt.
                lease.reassignment_pending_since = None;
            }
        }
        Ok(())
    }

    /// Fences a lost node or, if it is already fenced, restarts its HA guests elsewhere.
    async fn fail_over(&mut self, node: &Name, state: FencingState) -> Result<(), StoreError> {
        let mut guests = self.store.movable_on(node).await?;
        let is_planned_shutdown = self.store.is_shut_down(node).await?;
        guests.retain(|guest| guest.record.value.failover_blocker(is_planned_shutdown).is_none());
        if guests.is_empty() {
            return Ok(());
        }
        let leader = self.leader_condition.clone();
        if let FencingState::MayFence { revision } = state {
            if self.store.fence(node, revision, now_ms(), &leader).await? {
                tracing::warn!(
                    %node,
                    guests = guests.len(),
                    "node lost and fenced; restarting its highly available VMs elsewhere"
                );
            }
            // Make a scan due at once, so that the next poll sees the fence and restarts the guests.
            self.last_guest_scan.remove(node);
            return Ok(());
        }
        for guest in guests {
            let vm = &guest.record;
            match may_restart_elsewhere(&failover_candidate(&vm.value), state) {
                Ok(fence_revision) => self.restart(vm, fence_revision).await?,
                Err(reason) => {
                    tracing::debug!(vm = %vm.value.id, %node, why = %reason, "not restarted elsewhere")
                }
            }
        }
        Ok(())
    }

    /// Chooses a node and moves the guest to it. `fence_revision` is the revision of the old node's guard
    /// record, which the move's transaction compares.
    async fn restart(&self, vm: &Stored<VmRecord>, fence_revision: i64) -> Result<(), StoreError> {
        let record = &vm.value;
        if record.migration.is_some() {
            // The source node is fenced, so the migration cannot finish. Abort it; the next scan restarts the
            // VM.
            let reason = format!("node {} is lost", record.placement.node);
            let leader = Some(self.leader_condition.clone());
            self.store.abort_migration(vm, &reason, leader, now_ms()).await?;
            return Ok(());
        }
        if record.disks.current_move.is_some() {
            // A disk move cannot finish either.
            let reason = format!("node {} is lost", record.placement.node);
            return self.store.abort_move_of(record, &reason).await;
        }

        self.nodes.refresh(&self.store).await?;
        match record.complete_replica() {
            Some(replica) => self.restart_from_replica(vm, replica, fence_revision).await,
            None => self.restart_on_any_node(vm, fence_revision).await,
        }
    }

    /// Restarts a VM with local disks on the node that holds their replica.
    async fn restart_from_replica(
        &self,
        vm: &Stored<VmRecord>,
        replica: &Replication,
        fence_revision: i64,
    ) -> Result<(), StoreError> {
        let record = &vm.value;
        let inventory = self.store.device_inventory_for(&record.settings.devices).await?;
        let mut vm_with_devices = vm.clone();
        let target = replication::failover_target(&self.nodes, record, replica);
        let devices = devices::claim(&inventory, &mut vm_with_devices.value, &replica.node);
        let (to, alloc, device_writes) = match (target, devices) {
            (Ok((to, alloc)), Ok(device_writes)) => (to, alloc, device_writes),
            (Err(error), _) | (_, Err(error)) => {
                tracing::warn!(vm = %record.id, %error, "the replica's node cannot take the VM");
                return Ok(());
            }
        };
        let vm_move = FailoverMove {
            vm: &vm_with_devices,
            devices: device_writes,
            fence_revision,
            to: &to,
            alloc: &alloc,
            leader: &self.leader_condition,
        };
        if self.store.move_vm(&vm_move).await? {
            tracing::warn!(
                vm = %record.id,
                to = %to.name,
                age_ms = replica.age_ms(now_ms()),
                "restarted from its replica"
            );
        }
        Ok(())
    }

    /// Restarts the VM on a node that the scheduler chooses. If that fails, the next scan tries again.
    async fn restart_on_any_node(
        &self,
        vm: &Stored<VmRecord>,
        fence_revision: i64,
    ) -> Result<(), StoreError> {
        let record = &vm.value;
        let mut placement = failover_placement(record);
        for _ in 0..MAX_PLACEMENT_ATTEMPTS {
            let inventory = self.store.device_inventory_for(&record.settings.devices).await?;
            placement.excluded = inventory.excluded_nodes(&record.settings.devices);
            let (decision, to) = match self.nodes.decide(&placement, Pick::NearBest, rand::random()) {
                Ok(choice) => choice,
                Err(error) => {
                    tracing::warn!(
                        vm = %record.id,
                        why = %error,
                        "no other node can take a VM of the lost node"
                    );
                    return Ok(());
                }
            };

            // Claim capacity and devices on that node. If either fails, choose a node again.
            let mut alloc_record = to.alloc.value.clone();
            let resources = record.claim();
            let fits = alloc_record
                .alloc
                .claim(record.id, resources, decision.limits)
                .is_ok();
            if !fits {
                continue;
            }
            let mut vm_with_devices = vm.clone();
            let Ok(device_writes) = inventory.claim(&mut vm_with_devices.value, &to.name) else {
                continue;
            };

            let vm_move = FailoverMove {
                vm: &vm_with_devices,
                devices: device_writes,
                fence_revision,
                to: &to,
                alloc: &alloc_record,
                leader: &self.leader_condition,
            };
            if self.store.move_vm(&vm_move).await? {
                tracing::warn!(vm = %record.id, from = %record.placement.node, to = %to.name,
                    epoch = record.next_epoch(), "restarted elsewhere");
                return Ok(());
            }
            // A record changed concurrently. Choose again, from current data.
            self.nodes.refresh(&self.store).await?;
        }
        Ok(())
    }
}

/// Builds the placement request for a failover. The VM keeps its address, so the new node must have the same
/// network mode.
fn failover_placement(record: &VmRecord) -> Placement {
    Placement {
        network_mode: Some(record.placement.network_mode),
        ..placement_of(record)
    }
}

/// Derives a node's fencing state from a single read of its guard.
fn estimate_fencing_state(guard: &GuardView) -> FencingState {
    if guard.has_lease || guard.has_session {
        return FencingState::Held;
    }
    let Some(record) = guard.record else {
        return FencingState::Unguarded;
    };
    if record.fenced {
        FencingState::Fenced {
            revision: record.revision,
        }
    } else {
        // Only the leader knows how far the countdown is, so show its full length.
        FencingState::Gone {
            left_ms: DEFAULT_TIMINGS.margin_ms,
        }
    }
}

/// Describes for the user what currently prevents the VM from being restarted on another node.
pub(crate) fn describe_failover_status(
    record: &VmRecord,
    guard: Option<&GuardView>,
    planned_shutdown: bool,
) -> String {
    if record.ha
        && let Some(reason) = record.failover_blocker(planned_shutdown)
    {
        return format!("it waits for its node: {reason}");
    }
    let state = guard.map_or(FencingState::Unguarded, estimate_fencing_state);
    match may_restart_elsewhere(&failover_candidate(record), state) {
        Ok(_) if record.disks.replication.is_some() => {
            "its node is fenced; it will restart when the node of its replica can take it".to_owned()
        }
        Ok(_) => "its node is fenced; it will restart on the first node that can take it".to_owned(),
        Err(reason) => format!("not now: {reason}"),
    }
}
