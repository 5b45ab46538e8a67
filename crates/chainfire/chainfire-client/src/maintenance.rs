//! Maintenance calls for operators. Most apply only to the member that serves the call, so use a client with
//! a single endpoint.

use bytes::Bytes;
use tonic::Streaming;

use crate::{
    Client, Error, Result,
    conn::{CallKind, maintenance_stub, request},
    error::final_error,
    wire::etcdserverpb::{self as pb, alarm_request::AlarmAction},
};

/// A checksum of one member's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StateHash {
    pub member_id: u64,
    /// The checksum. Members have equal checksums if they have the same state at the same revision and the
    /// same compaction revision.
    pub hash: u32,
    /// Newest revision included in the checksum.
    pub hash_revision: i64,
    /// Oldest revision included in the checksum.
    pub compact_revision: i64,
}

/// A raised alarm.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Alarm {
    /// The member that raised the alarm.
    pub member_id: u64,
    /// `NOSPACE` or `CORRUPT`.
    pub kind: String,
}

/// A stream of snapshot chunks, returned by [`Client::snapshot`].
#[derive(Debug)]
pub struct SnapshotChunks {
    stream: Streaming<pb::SnapshotResponse>,
    is_complete: bool,
}

impl SnapshotChunks {
    /// Returns the next chunk and the number of bytes that remain after it, or `None` after the last chunk.
    #[hearth_service::boxed]
    pub async fn next(&mut self) -> Result<Option<(Bytes, u64)>> {
        match self.stream.message().await {
            Ok(Some(chunk)) => {
                self.is_complete = chunk.remaining_bytes == 0;
                Ok(Some((chunk.blob, chunk.remaining_bytes)))
            }
            Ok(None) if self.is_complete => Ok(None),
            Ok(None) => Err(Error::Unavailable {
                detail: "the backup ended before its last piece".to_owned(),
            }),
            Err(status) => Err(final_error(&status)),
        }
    }
}

impl Client {
    /// Starts streaming a snapshot of the serving member's state. The client's deadline applies only to
    /// opening the stream.
    #[hearth_service::boxed]
    pub async fn snapshot(&self) -> Result<SnapshotChunks> {
        let stream = self
            .call(CallKind::Idempotent, |channel| async move {
                // The request lacks etcd's `hasleader` metadata, so that a member without a leader can still
                // be backed up.
                let mut stub = maintenance_stub(channel);
                Ok(stub.snapshot(pb::SnapshotRequest {}).await?.into_inner())
            })
            .await?;
        Ok(SnapshotChunks {
            stream,
            is_complete: false,
        })
    }

    /// Returns a checksum of the serving member's state up to `revision` (0 for the latest). The member reads
    /// its whole database, which may need a longer [`Client::with_deadline`].
    #[hearth_service::boxed]
    pub async fn state_hash(&self, revision: i64) -> Result<StateHash> {
        let reply = self
            .call(CallKind::Slow, |channel| async move {
                let mut stub = maintenance_stub(channel);
                Ok(stub.hash_kv(pb::HashKvRequest { revision }).await?.into_inner())
            })
            .await?;
        Ok(StateHash {
            member_id: reply.header.unwrap_or_default().member_id,
            hash: reply.hash,
            hash_revision: reply.hash_revision,
            compact_revision: reply.compact_revision,
        })
    }

    /// Transfers leadership to member `to`. The call must be sent to the current leader.
    #[hearth_service::boxed]
    pub async fn move_leader(&self, to: u64) -> Result<()> {
        self.call(CallKind::Idempotent, |channel| async move {
            let message = request(pb::MoveLeaderRequest { target_id: to });
            maintenance_stub(channel).move_leader(message).await.map(drop)
        })
        .await
    }

    /// Lists the active alarms.
    #[hearth_service::boxed]
    pub async fn alarms(&self) -> Result<Vec<Alarm>> {
        let all_members = 0;
        self.alarm(AlarmAction::Get, all_members, pb::AlarmType::None)
            .await
    }

    /// Clears an alarm whose cause has been fixed. Returns the alarms that were cleared.
    #[hearth_service::boxed]
    pub async fn disarm(&self, alarm: &Alarm) -> Result<Vec<Alarm>> {
        let kind = pb::AlarmType::from_str_name(&alarm.kind).unwrap_or(pb::AlarmType::None);
        self.alarm(AlarmAction::Deactivate, alarm.member_id, kind).await
    }

    async fn alarm(&self, action: AlarmAction, member_id: u64, kind: pb::AlarmType) -> Result<Vec<Alarm>> {
        let reply = self
            .call(CallKind::Idempotent, |channel| async move {
                let message = pb::AlarmRequest {
                    action: action.into(),
                    member_id,
                    alarm: kind.into(),
                };
                Ok(maintenance_stub(channel).alarm(message).await?.into_inner())
            })
            .await?;
        let from_proto = |alarm: pb::AlarmMember| Alarm {
            member_id: alarm.member_id,
            kind: alarm.alarm().as_str_name().to_owned(),
        };
        Ok(reply.alarms.into_iter().map(from_proto).collect())
    }

    /// Makes the serving member rewrite its tables, and waits until it has finished. A large database needs a
    /// longer [`Client::with_deadline`]. The member keeps serving requests meanwhile.
    #[hearth_service::boxed]
    pub async fn defragment(&self) -> Result<()> {
        self.call(CallKind::Slow, |channel| async move {
            let mut stub = maintenance_stub(channel);
            stub.defragment(pb::DefragmentRequest {}).await.map(drop)
        })
        .await
    }
}
