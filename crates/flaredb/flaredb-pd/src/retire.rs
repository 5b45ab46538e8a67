//! Drains and then removes the stores of a machine that leaves the cluster.
//!
//! Unlike `db store drain`, this lowers the number of replicas when fewer stores remain. It never discards an
//! acknowledged write.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use flaredb_client::wire::own::{RecoverRegionsRequest, RetireReply, RetireRequest};
use flaredb_core::region::Region;
use tonic::Status;

use crate::cluster::{Cluster, HEARTBEAT_TIMEOUT, Store, StoreRecord};
use crate::lost_stores::has_quorum;
use crate::members::{Member, Members};
use crate::placement::PlacementService;
use crate::state_owner::StateOwner;
use crate::storage::TermError;
use crate::term::Term;

/// Maximum number of retired store names in the cluster record. The oldest are dropped first.
const MAX_RETIRED_NAMES: usize = 64;
/// How long a store must be silent before it counts as lost. Until then it may only be restarting.
const STORE_LOST_AFTER: Duration = Duration::from_secs(20);
/// The role in the name of a machine's placement driver.
const PD_ROLE: &str = "flaredb-pd";
/// The role in the name of a machine's first store. Any further stores are found by their IP address.
const FIRST_STORE_ROLE: &str = "flaredb-1";

impl Cluster {
    /// Whether a store with this name was retired with its machine, and no current store has the name.
    pub(crate) fn is_retired(&self, name: &str) -> bool {
        self.record.retired.iter().any(|retired| retired == name)
            && self.stores.values().all(|store| store.record.name != name)
    }

    /// Counts the gaps in the region map. A gap is a region that was split off but not reported yet, so its
    /// replicas may be on any store.
    pub(crate) fn unreported_regions(&self) -> usize {
        let mut gaps = 0;

        // The empty key is both the start and the end of the key space.
        let mut previous_end: &[u8] = &[];
        for entry in self.regions.iter() {
            if entry.region.start != previous_end {
                gaps += 1;
            }
            previous_end = &entry.region.end;
        }
        if !previous_end.is_empty() {
            gaps += 1;
        }
        gaps
    }
}

/// Whether a process runs on the machine to be retired, judging by its name (`<role>-<node>`) or IP address.
/// A request with a port selects only the process at that port, as one of several stores on a machine.
fn is_on_machine(role: &str, name: &str, address: &str, request: &RetireRequest) -> bool {
    let name_matches = name == format!("{role}-{}", request.node);
    let address_matches = address.parse::<SocketAddr>().is_ok_and(|address| {
        request.address.parse() == Ok(address.ip()) || request.address.parse() == Ok(address)
    });
    name_matches || address_matches
}

impl PlacementService {
    /// Resigns if this leader's machine is being removed, and fails so that the client retries at the
    /// successor.
    ///
    /// Removing a machine revokes its certificates. If the leader did not resign first, FlareDB would have no
    /// working leader until the lease expired.
    pub(crate) async fn hand_over_if_removed(&self, request: &RetireRequest) -> Result<(), Status> {
        let term = self.shared.term()?;
        let is_leaving = |member: &Member| is_on_machine(PD_ROLE, &member.name, &member.address, request);
        if !request.remove || !is_leaving(&self.this_member) {
            return Ok(());
        }
        let members = Members::load(&self.client, &self.this_member).await?;
        let has_no_successor = members.all.iter().all(is_leaving);
        if has_no_successor {
            return Ok(());
        }
        term.resignation.notify_one();
        Err(Status::unavailable(
            "the placement driver is transferring its leadership",
        ))
    }
}

/// The next step in retiring a machine's stores.
#[derive(Clone, Copy)]
enum Action {
    /// Do nothing yet, because a silent store may come back.
    Wait,
    /// Move the replicas to other stores. A store that is already empty may be removed.
    Drain,
    /// Recover two-voter regions from their surviving voter. Their quorum was both voters, so the survivor
    /// has every acknowledged write.
    Recover,
}

/// Chooses the next step for the `leaving` stores, and counts the regions that may still have a replica on
/// them. Fails as [`action_for_regions`] does.
fn decide_action(term: &Term, leaving: &BTreeSet<u64>) -> Result<(Action, usize), String> {
    let cluster = term.cluster();
    let regions = cluster.regions.iter().map(|entry| &entry.region);
    let affected_regions: Vec<&Region> = regions
        .filter(|region| leaving.iter().any(|id| region.replica(*id).is_some()))
        .collect();
    let region_count = affected_regions.len() + cluster.unreported_regions();
    let action = action_for_regions(term, &cluster, leaving, affected_regions)?;
    Ok((action, region_count))
}

/// Chooses the next step, given the regions that have a replica on one of the `leaving` stores.
///
/// Fails with a message for the operator if the stores cannot leave without losing writes or falling below
/// the replica count.
fn action_for_regions(
    term: &Term,
    cluster: &Cluster,
    leaving: &BTreeSet<u64>,
    affected_regions: Vec<&Region>,
) -> Result<Action, String> {
    if affected_regions.is_empty() {
        return Ok(Action::Drain);
    }
    let down_stores: Vec<&Store> = cluster
        .stores
        .values()
        .filter(|store| !store.is_alive())
        .collect();
    // Early in a term, running stores may not have sent their first heartbeat yet.
    if !down_stores.is_empty() && term.started_at.elapsed() < HEARTBEAT_TIMEOUT {
        return Ok(Action::Wait);
    }
    let down_ids: BTreeSet<u64> = down_stores.iter().map(|store| store.record.id).collect();
    let without_quorum: Vec<&Region> = affected_regions
        .into_iter()
        .filter(|region| !has_quorum(region, &down_ids))
        .collect();
    // Wait before refusing or recovering: a silent store may only be restarting.
    let some_store_may_return = down_stores.iter().any(|store| !is_lost(term, store));

    // Regions that have a quorum can move their replicas, if enough live stores remain.
    if without_quorum.is_empty() {
        return match check_enough_stores_remain(term, cluster, leaving) {
            Ok(()) => Ok(Action::Drain),
            Err(_) if some_store_may_return => Ok(Action::Wait),
            Err(refusal) => Err(refusal),
        };
    }

    // A region without a quorum cannot move its replicas, so it must be recovered from a complete copy.
    if some_store_may_return {
        return Ok(Action::Wait);
    }
    let leaving_are_down = leaving.is_subset(&down_ids);
    let all_have_full_copy = without_quorum
        .iter()
        .all(|region| has_surviving_full_copy(region, &down_ids));
    if leaving_are_down && all_have_full_copy {
        return Ok(Action::Recover);
    }
    let down_names = Vec::from_iter(down_stores.iter().map(|store| store.record.name.as_str())).join(", ");
    Err(format!(
        "{} of its regions have no quorum, because these stores are down: {down_names}; start them, or run \
         `hearth db recover` if their disks are lost",
        without_quorum.len()
    ))
}

/// Whether the store has been silent for [`STORE_LOST_AFTER`], counted from the leader's election at most.
fn is_lost(term: &Term, store: &Store) -> bool {
    let silent_since = store.last_heartbeat.unwrap_or(term.started_at);
    silent_since.elapsed() >= STORE_LOST_AFTER
}

/// Whether a region without a quorum still has a running voter with every acknowledged write. That is certain
/// only with two voters, because each write then needed both.
fn has_surviving_full_copy(region: &Region, down_ids: &BTreeSet<u64>) -> bool {
    let voters = || region.replicas.iter().filter(|replica| !replica.learner);
    voters().count() == 2 && voters().any(|voter| !down_ids.contains(&voter.store))
}

/// Checks that enough of the stores that stay are alive to take the replicas of the `leaving` stores.
fn check_enough_stores_remain(term: &Term, cluster: &Cluster, leaving: &BTreeSet<u64>) -> Result<(), String> {
    let remaining_stores: Vec<&Store> = cluster
        .stores
        .values()
        .filter(|store| !store.record.draining && !leaving.contains(&store.record.id))
        .collect();
    let stores_needed = term.target_replicas_for(remaining_stores.len());
    let live_stores = remaining_stores.iter().filter(|store| store.is_alive()).count();
    if live_stores < stores_needed {
        return Err(format!(
            "its regions need {stores_needed} other stores, but {live_stores} are available; start or undrain the others in \
             `hearth db status`, or drain those that are gone with `hearth db store drain`"
        ));
    }
    Ok(())
}

impl StateOwner {
    /// Advances the retirement of a machine's stores by one step, and replies with the number of regions that
    /// may still depend on them.
    ///
    /// The outer error is a failure to persist the change. The inner error is a refusal for the client.
    pub(crate) async fn retire(
        &mut self,
        request: RetireRequest,
    ) -> Result<Result<RetireReply, Status>, TermError> {
        let stores: Vec<StoreRecord> = self
            .term
            .cluster()
            .stores
            .values()
            .map(|store| store.record.clone())
            .filter(|store| is_on_machine(FIRST_STORE_ROLE, &store.name, &store.address, &request))
            .collect();
        if stores.is_empty() {
            return Ok(Ok(RetireReply::default()));
        }
        let leaving: BTreeSet<u64> = stores.iter().map(|store| store.id).collect();
        let (action, dependent_regions) = match decide_action(&self.term, &leaving) {
            Ok(decision) => decision,
            Err(reason) => return Ok(Err(Status::invalid_argument(reason))),
        };
        match action {
            Action::Wait => {}
            Action::Drain if dependent_regions == 0 && request.remove => {
                self.record_retired_names(&stores).await?;
                for store in stores {
                    self.remove_store(store.id).await?;
                }
            }
            Action::Drain => {
                for store in stores {
                    self.update_store(StoreRecord {
                        draining: true,
                        ..store
                    })
                    .await?;
                }
            }
            Action::Recover => {
                self.record_retired_names(&stores).await?;
                let stores = stores.iter().map(|store| store.id.to_string()).collect();
                let recovery = RecoverRegionsRequest {
                    stores,
                    dry_run: false,
                };
                if let Err(status) = self.recover_regions(recovery).await? {
                    return Ok(Err(status));
                }
            }
        }
        Ok(Ok(RetireReply {
            regions: u32::try_from(dependent_regions).unwrap_or(u32::MAX),
        }))
    }

    /// Adds the stores' names to the cluster record, so that a later request to drain or remove one of them
    /// succeeds as a no-op.
    async fn record_retired_names(&self, stores: &[StoreRecord]) -> Result<(), TermError> {
        let mut record = self.term.cluster().record.clone();
        let names = stores.iter().map(|store| store.name.clone());
        record.retired = names.chain(record.retired).take(MAX_RETIRED_NAMES).collect();
        let new_regions: &[Region] = &[];
        self.storage.save_cluster(&record, new_regions).await?;
        self.term.cluster().record = record;
        Ok(())
    }
}
