//! HA failover. The leader polls the leases of the nodes' guards (fencing agents), fences a node once it is
//! certain that the node no longer runs its HA guests, and restarts those guests elsewhere if their policy
//! allows it.
//!
//! `plasmavmc_core::fence` makes the decision; this module supplies the clock and the access to Chainfire. No
//! state carries over between leadership terms, so a leader relies only on lease absences that it has
//! observed itself.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use chainfire_client::Compare;
use hearth_types::Name;
use plasmavmc_core::fence::{Look, Standing, TIMES, TakeOver, may_restart_elsewhere};
use plasmavmc_core::{Pick, Placement};
use plasmavmc_hub::node_cache::NodeCache;
use plasmavmc_store::background::{BackgroundTask, Next, PassResult, SAFETY_NET, Term};
use plasmavmc_store::disks::rewriting;
use plasmavmc_store::failover::{GuardView, Move, candidate};
use plasmavmc_store::records::VmRecord;
use plasmavmc_store::time::now_ms;
use plasmavmc_store::vm::VmView;
use plasmavmc_store::{Store, StoreError, Stored};

use crate::explain::placement_of;

/// Must be well below the gap between reads after which the fencing countdown restarts.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// How often the guests of a node without a lease are checked.
const GUESTS_EVERY: Duration = Duration::from_secs(2);
/// Maximum number of placement attempts for one guest per scan.
const ATTEMPTS: u32 = 8;
/// Time allowed for a guard to record its new lease locally. An assignment that arrives earlier does not
/// start the guest.
const LEASE_SETTLE: Duration = Duration::from_secs(1);

pub fn task(store: &Store, nodes: &NodeCache, term: &Term) -> BackgroundTask {
    let watch = Watch {
        store: store.clone(),
        nodes: nodes.clone(),
        leader: term.guard.clone(),
        begin: Instant::now(),
        seen: BTreeMap::new(),
        looked: BTreeMap::new(),
        leases: BTreeMap::new(),
    };
    BackgroundTask::new("failover", watch, |watch| Box::pin(watch.pass()))
        .on_keys(&[plasmavmc_client::guard::LEASES])
        .on_signal(nodes.subscribe())
        .every(SAFETY_NET)
        .at_most_every(LOOK_EVERY)
        .max_backoff(LOOK_EVERY)
}

/// The failover state of one leadership term.
struct Watch {
    store: Store,
    nodes: NodeCache,
    leader: Compare,
    begin: Instant,
    seen: BTreeMap<Name, TakeOver>,
    /// When each node's guests were last checked.
    looked: BTreeMap<Name, Instant>,
    /// The revision of each guard's record and, while its VMs wait to be reassigned, when that revision was
    /// first seen.
    leases: BTreeMap<Name, (i64, Option<Instant>)>,
}

impl Watch {
    async fn pass(&mut self) -> PassResult {
        // Fencing needs an uninterrupted series of reads, so polling pauses only when no other node could
        // take a guest.
        let may_rest = self.look().await? && self.nodes.count() == 1;
        Ok(if may_rest { Next::Idle } else { Next::Again })
    }

    fn clock_ms(&self) -> u64 {
        u64::try_from(self.begin.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Reads all leases once and acts on them. Returns whether every guard holds its lease and no VM is
    /// waiting to be reassigned.
    async fn look(&mut self) -> Result<bool, StoreError> {
        let asked_ms = self.clock_ms();
        let guards = match self.store.guards().await {
            Ok(guards) => guards,
            Err(error) => {
                self.seen.values_mut().for_each(TakeOver::missed);
                return Err(error);
            }
        };
        let now_ms = self.clock_ms();
        let mut lost = Vec::new();
        for (node, guard) in guards.clone() {
            let look = Look {
                asked_ms,
                now_ms,
                // A node whose agent has a session is not lost, even if its guard has no lease.
                lease: guard.lease || guard.session,
                record: guard.record,
            };
            let seen = self
                .seen
                .entry(node.clone())
                .or_insert_with(|| TakeOver::new(TIMES));
            match seen.look(&look) {
                standing @ (Standing::MayFence { .. } | Standing::Fenced { .. }) => {
                    lost.push((node, standing))
                }
                Standing::Held | Standing::Gone { .. } | Standing::Unguarded => {
                    self.looked.remove(&node);
                }
            }
        }
        for (node, standing) in lost {
            let due = self
                .looked
                .get(&node)
                .is_none_or(|at| at.elapsed() >= GUESTS_EVERY);
            if due {
                self.looked.insert(node.clone(), Instant::now());
                self.take_over(&node, standing).await?;
            }
        }
        self.assign_to_returned(&guards).await?;
        Ok(
            guards.values().all(|guard| guard.lease)
                && self.leases.values().all(|(_, since)| since.is_none()),
        )
    }

    /// Reassigns the HA guests of nodes that have regained their lease. A node that lost its lease starts
    /// such a guest only when it is assigned again.
    async fn assign_to_returned(&mut self, guards: &BTreeMap<Name, GuardView>) -> Result<(), StoreError> {
        for (node, guard) in guards {
            let Some(record) = guard.record else { continue };
            let (revision, since) = self.leases.entry(node.clone()).or_insert((record.revision, None));
            if *revision != record.revision {
                *revision = record.revision;
                *since = Some(Instant::now());
            }
            if guard.lease && !record.fenced && since.is_some_and(|since| since.elapsed() >= LEASE_SETTLE) {
                for VmView { record: vm, .. } in self.store.movable_on(node).await? {
                    self.store
                        .commit("assigning a VM again", rewriting(&vm, &vm.value)?)
                        .await?;
                }
                // Clear this last, so that a store error leads to another attempt.
                *since = None;
            }
        }
        Ok(())
    }

    /// Fences a lost node or, if it is already fenced, restarts its HA guests elsewhere.
    async fn take_over(&mut self, node: &Name, standing: Standing) -> Result<(), StoreError> {
        let mut guests = self.store.movable_on(node).await?;
        let planned = self.store.is_shut_down(node).await?;
        guests.retain(|guest| guest.record.value.waits_for_node(planned).is_none());
        if guests.is_empty() {
            return Ok(());
        }
        let leader = self.leader.clone();
        if let Standing::MayFence { revision } = standing {
            if self.store.fence(node, revision, now_ms(), &leader).await? {
                tracing::warn!(%node, guests = guests.len(), "node lost and fenced; restarting its highly available VMs elsewhere");
            }
            // The next poll sees the fence and restarts the guests.
            self.looked.remove(node);
            return Ok(());
        }
        for guest in guests {
            let vm = &guest.record;
            match may_restart_elsewhere(&candidate(&vm.value), standing) {
                Ok(fence) => self.restart(vm, fence).await?,
                Err(why) => tracing::debug!(vm = %vm.value.id, %node, %why, "not restarted elsewhere"),
            }
        }
        Ok(())
    }

    /// Chooses a node and moves the guest to it. `fence` is the revision of the old node's fence.
    async fn restart(&self, vm: &Stored<VmRecord>, fence: i64) -> Result<(), StoreError> {
        let record = &vm.value;
        if record.migration.is_some() {
            // The source node is fenced, so the migration cannot finish. Abort it; the next scan restarts the
            // VM.
            let why = format!("node {} is lost", record.placed.node);
            let guard = Some(self.leader.clone());
            self.store.give_up_migration(vm, &why, guard, now_ms()).await?;
            return Ok(());
        }
        if record.disks.moving.is_some() {
            return self
                .store
                .abort_move_of(record, &format!("node {} is lost", record.placed.node))
                .await;
        }
        let mut wanted = wanted(record);
        self.nodes.refresh(&self.store).await?;
        if let Some(replica) = record.complete_replica() {
            let mut vm = vm.clone();
            let inventory = self.store.devices_for(&record.settings.devices).await?;
            let target = crate::replication::failover_target(&self.nodes, record, replica);
            match target.and_then(|target| {
                Ok((
                    target,
                    crate::devices::claim(&inventory, &mut vm.value, &replica.node)?,
                ))
            }) {
                Ok(((to, alloc), devices)) => {
                    if self
                        .store
                        .move_vm(&Move {
                            vm: &vm,
                            devices,
                            fence,
                            to: &to,
                            alloc: &alloc,
                            leader: &self.leader,
                        })
                        .await?
                    {
                        tracing::warn!(vm = %record.id, to = %to.name, age_ms = replica.age_ms(now_ms()), "restarted from its replica");
                    }
                }
                Err(error) => {
                    tracing::warn!(vm = %record.id, %error, "the replica's node cannot take the VM")
                }
            }
            return Ok(());
        }
        for _ in 0..ATTEMPTS {
            let inventory = self.store.devices_for(&record.settings.devices).await?;
            wanted.excluded = inventory.excluded(&record.settings.devices);
            let (decision, to) = match self.nodes.decide(&wanted, Pick::Near, rand::random()) {
                Ok(found) => found,
                Err(error) => {
                    tracing::warn!(vm = %record.id, why = %error, "no other node can take a VM of the lost node");
                    return Ok(());
                }
            };
            let mut alloc = to.alloc.value.clone();
            if alloc
                .alloc
                .claim(record.id, record.claim(), decision.room)
                .is_err()
            {
                continue;
            }
            let mut vm = vm.clone();
            let Ok(devices) = inventory.claim(&mut vm.value, &to.name) else {
                continue;
            };
            let moved = Move {
                vm: &vm,
                devices,
                fence,
                to: &to,
                alloc: &alloc,
                leader: &self.leader,
            };
            if self.store.move_vm(&moved).await? {
                tracing::warn!(vm = %record.id, from = %record.placed.node, to = %to.name,
                    epoch = record.next_epoch(), "restarted elsewhere");
                return Ok(());
            }
            self.nodes.refresh(&self.store).await?;
        }
        Ok(())
    }
}

/// Builds the placement request for a failover. The VM keeps its address, so the new node must have the same
/// network mode.
fn wanted(record: &VmRecord) -> Placement {
    Placement {
        network_mode: Some(record.placed.network_mode),
        ..placement_of(record)
    }
}

/// Describes for the user what currently prevents the VM from being restarted on another node.
pub(crate) fn explained(record: &VmRecord, guard: Option<&GuardView>, planned_shutdown: bool) -> String {
    if let Some(why) = record.waits_for_node(planned_shutdown).filter(|_| record.ha) {
        return format!("it waits for its node: {why}");
    }
    let standing = match guard {
        None => Standing::Unguarded,
        Some(guard) if guard.lease || guard.session => Standing::Held,
        Some(GuardView { record: None, .. }) => Standing::Unguarded,
        Some(GuardView {
            record: Some(seen), ..
        }) if seen.fenced => Standing::Fenced {
            revision: seen.revision,
        },
        Some(_) => Standing::Gone {
            left_ms: TIMES.margin_ms,
        },
    };
    match may_restart_elsewhere(&candidate(record), standing) {
        Ok(_) if record.disks.replication.is_some() => {
            "its node is fenced; it will restart when the node of its replica can take it".to_owned()
        }
        Ok(_) => "its node is fenced; it will restart on the first node that can take it".to_owned(),
        Err(why) => format!("not now: {why}"),
    }
}
