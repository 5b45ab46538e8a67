//! etcd's Maintenance service.

use std::{pin::Pin, sync::Arc};

use chainfire_client::wire::etcdserverpb::{
    self as pb, alarm_request::AlarmAction, maintenance_server::Maintenance,
};
use chainfire_core::{Alarm, OpError};
use chainfire_member::{
    auth::Credential,
    leaderless,
    node::{GROUP, Node},
    state::{
        convert,
        hash::{HashRevisionError, hash_all, hash_kv},
        record::{LogBody, ReplyBody},
    },
    status::status,
    version::{CLUSTER_VERSION, ETCD_VERSION},
};
use raft_host::TransferError;
use tokio::sync::Semaphore;
use tokio_stream::Stream;
use tonic::{Request, Response, Status, metadata::MetadataValue};

use crate::grpc::snapshot;

/// The Maintenance service of a member.
pub(crate) struct MaintenanceService {
    node: Node,
    /// Limits the number of concurrent snapshot streams.
    snapshot_permits: Arc<Semaphore>,
}

impl MaintenanceService {
    pub(crate) fn new(node: Node) -> MaintenanceService {
        MaintenanceService {
            node,
            snapshot_permits: Arc::new(Semaphore::new(snapshot::MAX_STREAMS)),
        }
    }
}

fn saturating_i64(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

#[tonic::async_trait]
impl Maintenance for MaintenanceService {
    async fn alarm(&self, request: Request<pb::AlarmRequest>) -> Result<Response<pb::AlarmResponse>, Status> {
        let credential = Credential::from_request(&request);
        let caller = self.node.caller(&credential).await.map_err(status)?;
        let message = request.into_inner();
        // `kind` is `None` if the request names no known alarm type. `Get` then lists all alarms.
        let kind = convert::alarm_kind(message.alarm);
        let alarms = match (AlarmAction::try_from(message.action), kind) {
            (Ok(AlarmAction::Get), kind) => {
                caller.check_authenticated().map_err(status)?;
                self.node.read_barrier().await.map_err(status)?;
                let matches_kind = |alarm: &Alarm| kind.is_none_or(|kind| kind == alarm.kind);
                self.node
                    .alarms()
                    .into_iter()
                    .filter(matches_kind)
                    .map(convert::alarm)
                    .collect()
            }
            (Ok(AlarmAction::Activate | AlarmAction::Deactivate), Some(_)) => {
                caller.check_admin().map_err(status)?;
                let reply = self.node.propose_for(&caller, LogBody::Alarm(message)).await;
                let ReplyBody::Alarms(reply) = reply.map_err(status)? else {
                    return Err(Status::internal(
                        "the state machine returned an unexpected response",
                    ));
                };
                reply.alarms
            }
            // As in etcd, a request without a valid alarm type or action changes nothing.
            (Ok(AlarmAction::Activate | AlarmAction::Deactivate), None) | (Err(_), _) => Vec::new(),
        };
        Ok(Response::new(pb::AlarmResponse {
            header: self.node.header(),
            alarms,
        }))
    }

    async fn status(
        &self,
        request: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        let credential = Credential::from_request(&request);
        let caller = self.node.caller(&credential).await.map_err(status)?;
        caller.check_authenticated().map_err(status)?;
        let raft = self
            .node
            .raft
            .status(GROUP)
            .await
            .ok_or_else(|| status(OpError::Stopped))?;
        let (db_size, db_size_in_use) = self.node.shared.sizes();
        let leader_id = raft.leader.leader;
        let mut errors = Vec::new();
        if leader_id.is_none() {
            errors.push(OpError::NoLeader.text().to_owned());
        }
        if self.node.disk_full() {
            errors.push("NOSPACE: the disk is full".to_owned());
        }
        for alarm in self.node.shared.store().alarms().iter().map(convert::alarm) {
            // This is etcd's format, including the trailing space.
            errors.push(format!(
                "memberID:{} alarm:{} ",
                alarm.member_id,
                alarm.alarm().as_str_name()
            ));
        }
        let mut response = Response::new(pb::StatusResponse {
            header: self.node.header(),
            version: ETCD_VERSION.to_owned(),
            db_size: saturating_i64(db_size),
            leader: leader_id.unwrap_or(0),
            raft_index: raft.commit,
            raft_term: raft.leader.term,
            raft_applied_index: raft.applied,
            errors,
            db_size_in_use: saturating_i64(db_size_in_use),
            is_learner: raft
                .membership
                .get(self.node.id)
                .is_some_and(|member| member.learner),
            storage_version: CLUSTER_VERSION.to_owned(),
            db_size_quota: saturating_i64(self.node.config.quota_bytes),
            downgrade_info: None,
        });
        if leader_id.is_none() {
            // An extension of etcd's API: how long this member has been without a leader.
            let leaderless_ms = MetadataValue::from(self.node.leaderless.elapsed_ms());
            response
                .metadata_mut()
                .insert(leaderless::METADATA_KEY, leaderless_ms);
        }
        Ok(response)
    }

    async fn defragment(
        &self,
        request: Request<pb::DefragmentRequest>,
    ) -> Result<Response<pb::DefragmentResponse>, Status> {
        let credential = Credential::from_request(&request);
        let caller = self.node.caller(&credential).await.map_err(status)?;
        caller.check_admin().map_err(status)?;
        chainfire_member::disk_space::defragment(&self.node).await?;
        // As in etcd, there is no header.
        Ok(Response::new(pb::DefragmentResponse::default()))
    }

    async fn hash_kv(
        &self,
        request: Request<pb::HashKvRequest>,
    ) -> Result<Response<pb::HashKvResponse>, Status> {
        let credential = Credential::from_request(&request);
        let caller = self.node.caller(&credential).await.map_err(status)?;
        caller.check_admin().map_err(status)?;
        let revision = request.into_inner().revision;
        let _duration_metric = self.node.shared.activity.hash_by_revision.start();
        let checksum = self.node.scan(move |tables| hash_kv(tables, revision)).await?;
        let checksum = checksum.map_err(|error| match error {
            HashRevisionError::Future => status(OpError::FutureRevision),
            HashRevisionError::Compacted => status(OpError::Compacted),
        })?;
        Ok(Response::new(pb::HashKvResponse {
            header: self.node.header(),
            hash: checksum.hash,
            compact_revision: checksum.compacted,
            hash_revision: checksum.revision,
        }))
    }

    async fn move_leader(
        &self,
        request: Request<pb::MoveLeaderRequest>,
    ) -> Result<Response<pb::MoveLeaderResponse>, Status> {
        let credential = Credential::from_request(&request);
        let caller = self.node.caller(&credential).await.map_err(status)?;
        caller.check_admin().map_err(status)?;
        if !self.node.is_leader() {
            return Err(status(OpError::NotLeader));
        }
        let target = request.into_inner().target_id;
        match self.node.raft.transfer_leader(GROUP, target).await {
            Ok(()) => Ok(Response::new(pb::MoveLeaderResponse {
                header: self.node.header(),
            })),
            Err(TransferError::NotVoter(_)) => Err(status(OpError::BadLeaderTransferee)),
            Err(TransferError::NotLeader { .. }) => Err(status(OpError::NotLeader)),
            Err(TransferError::TimedOut(_)) => Err(status(OpError::TimeoutLeaderFailed)),
            Err(TransferError::NoGroup(_) | TransferError::Stopped) => Err(status(OpError::Stopped)),
        }
    }

    async fn hash(&self, request: Request<pb::HashRequest>) -> Result<Response<pb::HashResponse>, Status> {
        let credential = Credential::from_request(&request);
        let caller = self.node.caller(&credential).await.map_err(status)?;
        caller.check_admin().map_err(status)?;
        let _duration_metric = self.node.shared.activity.hash.start();
        let checksum = self.node.scan(hash_all).await?;
        Ok(Response::new(pb::HashResponse {
            header: self.node.header_at(checksum.revision),
            hash: checksum.hash,
        }))
    }

    async fn downgrade(
        &self,
        request: Request<pb::DowngradeRequest>,
    ) -> Result<Response<pb::DowngradeResponse>, Status> {
        let credential = Credential::from_request(&request);
        let caller = self.node.caller(&credential).await.map_err(status)?;
        caller.check_admin().map_err(status)?;
        Err(status(downgrade_error(&request.into_inner())))
    }

    type SnapshotStream = Pin<Box<dyn Stream<Item = Result<pb::SnapshotResponse, Status>> + Send>>;

    async fn snapshot(
        &self,
        request: Request<pb::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let credential = Credential::from_request(&request);
        let caller = self.node.caller(&credential).await.map_err(status)?;
        caller.check_admin().map_err(status)?;
        let chunks = snapshot::stream(&self.node, &self.snapshot_permits).await?;
        Ok(Response::new(Box::pin(chunks)))
    }
}

/// Returns the error for a downgrade request. No release can write an older release's format, so no target
/// version is valid and no downgrade is ever in progress. To go back to an older release, restore a backup.
fn downgrade_error(request: &pb::DowngradeRequest) -> OpError {
    if request.action() == pb::downgrade_request::DowngradeAction::Cancel {
        return OpError::NoInflightDowngrade;
    }
    // A well-formed version is `MAJOR.MINOR[.PATCH]`, with an optional suffix after `-` or `+`.
    let numbers = request.version.split(['-', '+']).next().unwrap_or_default();
    let parts: Vec<&str> = numbers.split('.').collect();
    let numeric = parts.iter().all(|part| part.parse::<u64>().is_ok());
    if numeric && (2..=3).contains(&parts.len()) {
        // The version is well-formed, but no version is a valid target.
        OpError::InvalidDowngradeTargetVersion
    } else {
        OpError::WrongDowngradeVersionFormat
    }
}
