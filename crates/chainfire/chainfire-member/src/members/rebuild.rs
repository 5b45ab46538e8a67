//! Replaces a damaged member with a new one at the same address. `replica-repair` has the phases.
//!
//! ```text
//!   remove the old id --> set the files aside --> add a learner --> start, receive a snapshot --> promote
//! ```
//!
//! The member finds itself in the cluster by its address, because its own identity files may be the damaged
//! ones. It uses only calls that the previous release serves.

use std::{collections::BTreeSet, path::Path, time::Duration};

use chainfire_client::wire::etcdserverpb::alarm_request::AlarmAction;
use chainfire_core::OpError;
use futures::future::join_all;
use hearth_disk::durable;
use hearth_node::damage::{self, Repair, RepairObstacle, RepairPhase, ReplicaIdentity};
use hearth_service::fail_points::FailPoints;
use raft_host::NodeId;
use replica_repair::Cluster;
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::{
    adopt,
    change::{self, Change, ChangeOutcome, MembershipChanger},
    identity::MemberFile,
    join, urls,
};
use crate::{
    config::{Chainfire, Config},
    error::ServerError,
    incarnation,
    node::Node,
    peer::{
        dialer::Dialer,
        wire::{HelloReply, HelloRequest, JoinRequest, MemberAddress, peer_client::PeerClient},
    },
    quota::alarm_request,
    state::members::FEATURE_LEVEL,
};

const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the peer addresses of the other members: those in the configuration, and those last recorded. The
/// configuration of a cluster's first machine lists none.
pub(super) fn known_peers(settings: &Chainfire, data_dir: &Path) -> Vec<String> {
    let own_address = join::own_address(settings);
    let mut addresses = damage::read_peers(data_dir);
    addresses.extend(settings.other_members().map(|member| member.peer.clone()));
    addresses.retain(|address| !urls::overlap(address, &own_address));
    addresses.into_iter().collect()
}

/// Records the members' addresses whenever they change, because damage may make the Raft log unreadable.
/// Returns when Raft stops.
pub(crate) async fn record_peers(node: &Node) {
    let mut membership = node.membership.clone();
    loop {
        let members = membership.borrow_and_update().members.clone();
        let addresses: BTreeSet<String> = members.into_iter().map(|member| member.address).collect();
        if !addresses.is_empty()
            && let Err(error) = damage::save_peers(&node.data_dir, &addresses)
        {
            tracing::warn!(%error, "cannot record the addresses of the members");
        }
        if membership.changed().await.is_err() {
            return;
        }
    }
}

/// The cluster as one running member describes it.
struct View {
    /// The address of that member.
    source: String,
    /// The request with which a new member at this member's address would join.
    join_request: JoinRequest,
    incarnation: String,
    members: Vec<MemberAddress>,
}

/// The other members, reached without a running Raft group.
pub(crate) struct OtherMembers<'a> {
    pub(crate) settings: &'a Chainfire,
    pub(crate) data_dir: &'a Path,
    pub(crate) dialer: &'a Dialer,
}

impl OtherMembers<'_> {
    async fn hello(&self, address: &str) -> Option<HelloReply> {
        let mut peer = PeerClient::new(self.dialer.connect(address).ok()?);
        let reply = timeout(HELLO_TIMEOUT, peer.hello(HelloRequest {})).await;
        Some(reply.ok()?.ok()?.into_inner())
    }

    /// Asks the member at `source` for the member list, by repeating that member's own join request. Success
    /// also shows that the join token and the feature level would let this member join again.
    async fn view(&self, source: String) -> Option<View> {
        let sender = self.hello(&source).await?.sender?;
        let mut request = JoinRequest {
            token: join::read_token(self.settings.join_token_file.as_deref()).ok()?,
            level: FEATURE_LEVEL,
            ..JoinRequest::default()
        };
        // A request without a cluster id is rejected with the cluster's name.
        let rejection = join::send_request(&source, self.dialer, &request).await.err()?;
        let full_name = adopt::cluster_name(&rejection)?;
        let own_name = self.settings.cluster.split('#').next()?;
        let incarnation = match full_name.strip_prefix(own_name)? {
            "" => "",
            suffix => suffix.strip_prefix('#')?,
        };
        request.cluster = sender.cluster;
        let request_of_source = JoinRequest {
            address: sender.address,
            member: sender.member,
            disk: sender.disk,
            ..request.clone()
        };
        let reply = join::send_request(&source, self.dialer, &request_of_source)
            .await
            .ok()?;
        request.address = join::own_address(self.settings);
        Some(View {
            source,
            join_request: request,
            incarnation: incarnation.to_owned(),
            members: reply.members,
        })
    }

    /// Returns the view of each known member that responds. Some may be out of date.
    async fn views(&self) -> Vec<View> {
        let peers = known_peers(self.settings, self.data_dir);
        let views = join_all(peers.into_iter().map(|peer| self.view(peer))).await;
        views.into_iter().flatten().collect()
    }

    fn is_own(&self, member: &MemberAddress) -> bool {
        urls::overlap(&member.address, &join::own_address(self.settings))
    }

    /// Whether the running, undamaged voters other than this member are a majority of all voters.
    async fn has_intact_majority(&self, view: &View) -> bool {
        let voters: Vec<&MemberAddress> = view.members.iter().filter(|member| !member.learner).collect();
        let mut checks = Vec::new();
        for voter in voters.iter().filter(|voter| !self.is_own(voter)) {
            checks.push(self.is_intact(voter));
        }
        let intact = join_all(checks)
            .await
            .into_iter()
            .filter(|is_intact| *is_intact)
            .count();
        2 * intact > voters.len()
    }

    async fn is_intact(&self, member: &MemberAddress) -> bool {
        let reply = self.hello(&member.address).await;
        reply.is_some_and(|reply| {
            !reply.damaged && reply.sender.is_some_and(|sender| sender.member == member.id)
        })
    }

    /// Has the leader make a change. Returns `None` if no member answered as the leader.
    async fn change(&self, views: &[View], change: &Change) -> Option<Result<ChangeOutcome, OpError>> {
        let mut addresses = BTreeSet::new();
        for view in views {
            let others = view.members.iter().filter(|member| !self.is_own(member));
            addresses.extend(others.map(|member| member.address.clone()));
        }
        for address in addresses {
            let Ok(channel) = self.dialer.connect(&address) else {
                continue;
            };
            let mut peer = PeerClient::new(channel);
            let Ok(Ok(reply)) = timeout(CHANGE_TIMEOUT, peer.change_members(change::to_wire(change))).await
            else {
                continue;
            };
            match change::from_reply(reply.into_inner()) {
                Err(OpError::NotLeader | OpError::NoLeader) => {}
                outcome => return Some(outcome),
            }
        }
        None
    }

    /// Returns the id of the member at this address that has never started, and adds a learner if there is no
    /// member. An earlier attempt may have added it and crashed.
    async fn obtain_id(&self, view: &View, replaced_id: NodeId) -> Option<NodeId> {
        match join::send_request(&view.source, self.dialer, &view.join_request).await {
            // A member that lags may still list the old id.
            Ok(reply) => Some(reply.member).filter(|id| *id != replaced_id),
            Err(status) if status.code() == Code::NotFound => {
                let add = Change::Add {
                    address: view.join_request.address.clone(),
                    learner: true,
                };
                let outcome = self.change(std::slice::from_ref(view), &add).await?;
                outcome.ok().map(|added| added.id)
            }
            Err(_) => None,
        }
    }

    /// Waits until the cluster has a new member at this address, and writes that member's identity.
    async fn enroll(&self, replaced_id: NodeId) -> Result<(), ServerError> {
        let (view, id) = 'enrolled: loop {
            for view in self.views().await {
                if let Some(id) = self.obtain_id(&view, replaced_id).await {
                    break 'enrolled (view, id);
                }
            }
            sleep(RETRY_INTERVAL * 5).await;
        };
        FailPoints::from_data_dir(self.data_dir)
            .reach("repair.added")
            .await;
        let addresses = view.members.into_iter().map(|member| member.address).collect();
        let incarnation_path = self.data_dir.join(incarnation::FILE);
        let saved = damage::save_peers(self.data_dir, &addresses).and_then(|()| {
            if view.incarnation.is_empty() {
                return durable::remove_file(&incarnation_path);
            }
            durable::write(&incarnation_path, view.incarnation.as_bytes(), 0o666)
        });
        saved.map_err(|source| ServerError::DataDir {
            path: self.data_dir.to_owned(),
            source,
        })?;
        // This file comes last. Once it exists, the member starts like any other that has joined.
        let file = MemberFile {
            cluster: view.join_request.cluster,
            id,
            joined: true,
            removed: false,
        };
        file.write(self.data_dir)
    }

    fn is_only_member(&self) -> bool {
        let recorded = damage::read_peers(self.data_dir);
        let own_address = join::own_address(self.settings);
        let was_alone = !recorded.is_empty() && recorded.iter().all(|address| *address == own_address);
        was_alone || known_peers(self.settings, self.data_dir).is_empty()
    }
}

impl Cluster for OtherMembers<'_> {
    async fn assess(&self, repair: &Repair) -> Result<Option<ReplicaIdentity>, RepairObstacle> {
        if self.is_only_member() {
            return Err(RepairObstacle::OnlyCopy);
        }
        let views = self.views().await;
        let mut outcome = Err(RepairObstacle::NoMajority);
        for view in &views {
            let Some(listed) = view.members.iter().find(|member| self.is_own(member)) else {
                outcome = Ok(None);
                continue;
            };
            // An operator who has added the new member already also promotes it.
            if repair.is_requested
                && join::send_request(&view.source, self.dialer, &view.join_request)
                    .await
                    .is_ok()
            {
                return Ok(Some(ReplicaIdentity {
                    id: 0,
                    is_voter: false,
                }));
            }
            if self.has_intact_majority(view).await {
                return Ok(Some(ReplicaIdentity {
                    id: listed.id,
                    is_voter: !listed.learner,
                }));
            }
        }
        outcome
    }

    async fn remove(&self, id: u64) -> Result<(), RepairObstacle> {
        match self.change(&self.views().await, &Change::Remove(id)).await {
            // The leader answers after a read barrier, so a member that it does not find is gone.
            Some(Ok(_) | Err(OpError::MemberNotFound)) => Ok(()),
            Some(Err(refusal)) => Err(RepairObstacle::Pending {
                step: format!("the leader has not removed it yet: {}", refusal.text()),
            }),
            None => Err(RepairObstacle::NoMajority),
        }
    }

    /// A removal cannot be withdrawn. Running is safe all the same, because the log and the vote are still
    /// there. If the removal takes effect, the member stops and its repair continues.
    async fn cancel_removal(&self, _id: u64) -> bool {
        true
    }
}

fn load_repair(data_dir: &Path) -> Result<Option<Repair>, ServerError> {
    Repair::load(data_dir).map_err(|source| ServerError::DataDir {
        path: data_dir.join(damage::REPAIR_FILE),
        source,
    })
}

/// Whether the member must call [`prepare_start`] before it starts.
pub fn is_under_repair(config: &Config) -> Result<bool, ServerError> {
    Ok(load_repair(&config.service.data_dir)?.is_some())
}

/// Continues a repair until the member can be started. `can_open` is false if its damaged files have failed to
/// open. The future may be dropped at any time.
#[hearth_service::boxed]
pub async fn prepare_start(config: &Config, dialer: &Dialer, can_open: bool) -> Result<(), ServerError> {
    let data_dir = &config.service.data_dir;
    let others = OtherMembers {
        settings: &config.chainfire,
        data_dir,
        dialer,
    };
    replica_repair::prepare_start(data_dir, &others, can_open).await?;
    if let Some(replaced) = replaced_member(data_dir)?
        && matches!(MemberFile::read(data_dir), Ok(None))
    {
        others.enroll(replaced.id).await?;
    }
    Ok(())
}

/// Returns the member that this one replaces, if its rebuild is unfinished.
fn replaced_member(data_dir: &Path) -> Result<Option<ReplicaIdentity>, ServerError> {
    let repair = load_repair(data_dir)?.filter(|repair| repair.phase == RepairPhase::Rebuilding);
    Ok(repair.and_then(|repair| repair.replaced))
}

/// Completes an unfinished rebuild: makes the learner a voter, and clears the alarms of the member that it
/// replaces.
pub(crate) async fn finish(node: &Node, changer: &MembershipChanger) -> Result<(), ServerError> {
    let Some(replaced) = replaced_member(&node.data_dir)? else {
        return Ok(());
    };
    let fail_points = FailPoints::from_data_dir(&node.data_dir);
    node.wait_until_published().await;
    fail_points.reach("repair.caught-up").await;
    let is_voter = || node.membership.borrow().voters().any(|id| id == node.id);
    while replaced.is_voter && !is_voter() {
        if let Err(error) = changer.change(&Change::Promote(node.id)).await {
            tracing::debug!(%error, "not promoted yet");
            sleep(RETRY_INTERVAL).await;
        }
    }
    fail_points.reach("repair.promoted").await;
    // An alarm of the member 0 concerns the whole cluster.
    for alarm in node.alarms() {
        while replaced.id != 0
            && alarm.member == replaced.id
            && node
                .propose(alarm_request(AlarmAction::Deactivate, alarm))
                .await
                .is_err()
        {
            sleep(RETRY_INTERVAL).await;
        }
    }
    Ok(replica_repair::finish(&node.data_dir)?)
}
