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

use crate::cluster::{Cluster, SILENT, Store, StoreRecord};
use crate::keep::KeepError;
use crate::leader::{Owner, Term};
use crate::lost_stores::has_quorum;
use crate::members::{Member, Members};
use crate::placement::PlacementService;

/// Maximum number of retired store names in the cluster record. The oldest are dropped first.
const MAX_RETIRED: usize = 64;
/// How long a store must be silent before it counts as lost. Until then it may only be restarting.
const GONE_AFTER: Duration = Duration::from_secs(20);

impl Cluster {
    /// Whether a store with this name was retired with its machine, and no current store has the name.
    pub(crate) fn is_retired(&self, name: &str) -> bool {
        self.record.retired.iter().any(|retired| retired == name)
            && self.stores.values().all(|store| store.record.name != name)
    }

    /// Counts the gaps in the region map. A gap is a region that was split off but not reported yet, so its
    /// replicas may be on any store.
    pub(crate) fn unreported_regions(&self) -> usize {
        let starts = self
            .regions
            .iter()
            .map(|entry| &entry.region.start[..])
            .chain([&[][..]]);
        let ends = [&[][..]]
            .into_iter()
            .chain(self.regions.iter().map(|entry| &entry.region.end[..]));
        starts.zip(ends).filter(|(start, end)| start != end).count()
    }
}

/// Whether a process runs on `machine`, judging by its name (`<role>-<node>`) or its IP address.
fn is_on_machine(role: &str, name: &str, address: &str, machine: &RetireRequest) -> bool {
    let address = address.parse::<SocketAddr>();
    name == format!("{role}-{}", machine.node)
        || address.is_ok_and(|address| machine.address.parse() == Ok(address.ip()))
}

impl PlacementService {
    /// Resigns if this leader's machine is being removed, and fails so that the client retries at the successor. Otherwise
    /// FlareDB would have no leader from the revocation of the machine's certificates until the lease expires.
    pub(crate) async fn hand_over_if_removed(&self, machine: &RetireRequest) -> Result<(), Status> {
        let term = self.shared.term()?;
        let is_leaving =
            |member: &Member| is_on_machine("flaredb-pd", &member.name, &member.address, machine);
        if !machine.remove || !is_leaving(&self.own) {
            return Ok(());
        }
        let members = Members::load(&self.client, &self.own).await?;
        if members.all.iter().all(is_leaving) {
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
/// them.
///
/// Fails with a message for the operator if the stores cannot leave without losing writes or falling below
/// the replica count.
fn decide(term: &Term, leaving: &BTreeSet<u64>) -> Result<(Action, usize), String> {
    let cluster = term.cluster();
    let regions = cluster.regions.iter().map(|entry| &entry.region);
    let held: Vec<&Region> = regions
        .filter(|region| leaving.iter().any(|id| region.replica(*id).is_some()))
        .collect();
    let count = held.len() + cluster.unreported_regions();
    if held.is_empty() {
        return Ok((Action::Drain, count));
    }
    let down: Vec<&Store> = cluster.stores.values().filter(|store| !store.lives()).collect();
    // Early in a term, running stores may not have sent their first heartbeat yet.
    if !down.is_empty() && term.began.elapsed() < SILENT {
        return Ok((Action::Wait, count));
    }
    // Wait before refusing or recovering: a silent store may only be restarting.
    let are_gone = down
        .iter()
        .all(|store| store.heard.unwrap_or(term.began).elapsed() >= GONE_AFTER);
    let down_ids: BTreeSet<u64> = down.iter().map(|store| store.record.id).collect();
    let down_names = Vec::from_iter(down.iter().map(|store| store.record.name.as_str())).join(", ");
    let has_full_copy = |region: &&Region| {
        let voters = || region.replicas.iter().filter(|replica| !replica.learner);
        voters().count() == 2 && voters().any(|voter| !down_ids.contains(&voter.store))
    };
    let stuck: Vec<&Region> = held
        .into_iter()
        .filter(|region| !has_quorum(region, &down_ids))
        .collect();
    let is_down = leaving.is_subset(&down_ids);
    if !stuck.is_empty() {
        if !are_gone {
            return Ok((Action::Wait, count));
        }
        if !(is_down && stuck.iter().all(has_full_copy)) {
            return Err(format!(
                "{} of its regions have no quorum, because these stores are down: {down_names}; start them, or run \
                 `hearth db recover` if their disks are lost",
                stuck.len()
            ));
        }
        return Ok((Action::Recover, count));
    }
    let staying = || {
        cluster
            .stores
            .values()
            .filter(|store| !store.record.draining && !leaving.contains(&store.record.id))
    };
    let needed = term.replicas_on(staying().count());
    let live = staying().filter(|store| store.lives()).count();
    if live < needed {
        if !are_gone {
            return Ok((Action::Wait, count));
        }
        return Err(format!(
            "its regions need {needed} other stores, but {live} are available; start or undrain the others in \
             `hearth db status`, or drain those that are gone with `hearth db store drain`"
        ));
    }
    Ok((Action::Drain, count))
}

impl Owner {
    /// Advances the retirement of a machine's stores by one step, and replies with the number of regions that
    /// may still depend on them.
    ///
    /// The outer error is a failure to persist the change. The inner error is a refusal for the client.
    pub(crate) async fn retire(
        &mut self,
        request: RetireRequest,
    ) -> Result<Result<RetireReply, Status>, KeepError> {
        let mut stores = Vec::from_iter(
            self.term
                .cluster()
                .stores
                .values()
                .map(|store| store.record.clone()),
        );
        stores.retain(|store| is_on_machine("flaredb-1", &store.name, &store.address, &request));
        if stores.is_empty() {
            return Ok(Ok(RetireReply::default()));
        }
        let (action, regions) = match decide(&self.term, &stores.iter().map(|store| store.id).collect()) {
            Ok(decided) => decided,
            Err(why) => return Ok(Err(Status::invalid_argument(why))),
        };
        match action {
            Action::Wait => {}
            Action::Drain if regions == 0 && request.remove => {
                self.remember_retired(&stores).await?;
                for store in stores {
                    self.remove_store(store.id).await?;
                }
            }
            Action::Drain => {
                for store in stores {
                    self.note_store(StoreRecord {
                        draining: true,
                        ..store
                    })
                    .await?;
                }
            }
            Action::Recover => {
                self.remember_retired(&stores).await?;
                let stores = stores.iter().map(|store| store.id.to_string()).collect();
                if let Err(status) = self
                    .recover_regions(RecoverRegionsRequest {
                        stores,
                        dry_run: false,
                    })
                    .await?
                {
                    return Ok(Err(status));
                }
            }
        }
        Ok(Ok(RetireReply {
            regions: u32::try_from(regions).unwrap_or(u32::MAX),
        }))
    }

    /// Adds the stores' names to the cluster record, so that a later request to drain or remove one of them
    /// succeeds as a no-op.
    async fn remember_retired(&self, stores: &[StoreRecord]) -> Result<(), KeepError> {
        let mut record = self.term.cluster().record.clone();
        let names = stores.iter().map(|store| store.name.clone());
        record.retired = names.chain(record.retired).take(MAX_RETIRED).collect();
        self.keep.cluster(&record, &[]).await?;
        self.term.cluster().record = record;
        Ok(())
    }
}
