//! Cluster membership and member status calls.

use crate::{
    Client, Error, Result,
    conn::{CallKind, STATUS_DEADLINE, cluster_stub, maintenance_stub, request},
    error::final_error,
    login::auth_channel,
    wire::etcdserverpb::{self as pb, MemberListRequest, StatusRequest},
};

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Raft node ID.
    pub id: u64,
    /// Name from the member's configuration.
    pub name: String,
    /// URLs at which other members reach this member.
    pub peer_urls: Vec<String>,
    /// URLs at which clients reach this member.
    pub client_urls: Vec<String>,
    /// Whether the member is a non-voting learner.
    pub is_learner: bool,
}

impl Member {
    /// Returns the `host:port` for clients, or `None` if the member has never started.
    #[must_use]
    pub fn client_address(&self) -> Option<&str> {
        let url = self.client_urls.first()?;
        let (_scheme, address) = url.split_once("://")?;
        Some(address)
    }
}

/// The status that one member reports about itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberStatus {
    /// The endpoint that was queried.
    pub endpoint: String,
    /// Raft node ID.
    pub id: u64,
    /// ID of the leader as seen by this member, or 0 if it has none.
    pub leader: u64,
    /// Revision of the member's local state.
    pub revision: i64,
    pub raft_term: u64,
    /// Highest log index that the member knows to be committed.
    pub raft_index: u64,
    /// Highest log index that the member has applied.
    pub raft_applied_index: u64,
    /// Size of the database on disk, in bytes.
    pub db_size: i64,
    /// The part of `db_size` that is in use, in bytes.
    pub db_size_in_use: i64,
    /// Storage quota in bytes, or 0 if the member does not report one.
    pub db_size_quota: i64,
    /// Whether the member is a non-voting learner.
    pub is_learner: bool,
    /// Server version reported to clients.
    pub version: String,
    /// Problems that the member reports.
    pub errors: Vec<String>,
}

fn member_from_proto(member: pb::Member) -> Member {
    Member {
        id: member.id,
        name: member.name,
        peer_urls: member.peer_ur_ls,
        client_urls: member.client_ur_ls,
        is_learner: member.is_learner,
    }
}

fn status_from_proto(endpoint: &str, reply: pb::StatusResponse) -> MemberStatus {
    let header = reply.header.unwrap_or_default();
    MemberStatus {
        endpoint: endpoint.to_owned(),
        id: header.member_id,
        leader: reply.leader,
        revision: header.revision,
        raft_term: reply.raft_term,
        raft_index: reply.raft_index,
        raft_applied_index: reply.raft_applied_index,
        db_size: reply.db_size,
        db_size_in_use: reply.db_size_in_use,
        db_size_quota: reply.db_size_quota,
        is_learner: reply.is_learner,
        version: reply.version,
        errors: reply.errors,
    }
}

impl Client {
    /// Lists the members of the cluster.
    #[hearth_service::boxed]
    pub async fn member_list(&self) -> Result<Vec<Member>> {
        let reply = self
            .call(CallKind::Idempotent, |channel| {
                let message = request(MemberListRequest { linearizable: true });
                async move { Ok(cluster_stub(channel).member_list(message).await?.into_inner()) }
            })
            .await?;
        Ok(reply.members.into_iter().map(member_from_proto).collect())
    }

    /// Adds a member with the given `peer_urls`. Returns the new member, with its assigned ID, and the full
    /// member list.
    #[hearth_service::boxed]
    pub async fn member_add(
        &self,
        peer_urls: &[String],
        learner: bool,
    ) -> Result<(Option<Member>, Vec<Member>)> {
        let reply = self
            .call(CallKind::Write, |channel| {
                let message = request(pb::MemberAddRequest {
                    peer_ur_ls: peer_urls.to_vec(),
                    is_learner: learner,
                });
                async move { Ok(cluster_stub(channel).member_add(message).await?.into_inner()) }
            })
            .await?;
        let members = reply.members.into_iter().map(member_from_proto).collect();
        Ok((reply.member.map(member_from_proto), members))
    }

    /// Removes a member permanently. Returns the remaining members.
    #[hearth_service::boxed]
    pub async fn member_remove(&self, id: u64) -> Result<Vec<Member>> {
        let reply = self
            .call(CallKind::Write, |channel| {
                let message = request(pb::MemberRemoveRequest { id });
                async move { Ok(cluster_stub(channel).member_remove(message).await?.into_inner()) }
            })
            .await?;
        Ok(reply.members.into_iter().map(member_from_proto).collect())
    }

    /// Replaces a member's peer URLs.
    #[hearth_service::boxed]
    pub async fn member_update(&self, id: u64, peer_urls: &[String]) -> Result<Vec<Member>> {
        let reply = self
            .call(CallKind::Write, |channel| {
                let message = request(pb::MemberUpdateRequest {
                    id,
                    peer_ur_ls: peer_urls.to_vec(),
                });
                async move { Ok(cluster_stub(channel).member_update(message).await?.into_inner()) }
            })
            .await?;
        Ok(reply.members.into_iter().map(member_from_proto).collect())
    }

    /// Promotes a learner to a voting member.
    #[hearth_service::boxed]
    pub async fn member_promote(&self, id: u64) -> Result<Vec<Member>> {
        let reply = self
            .call(CallKind::Write, |channel| {
                let message = request(pb::MemberPromoteRequest { id });
                async move { Ok(cluster_stub(channel).member_promote(message).await?.into_inner()) }
            })
            .await?;
        Ok(reply.members.into_iter().map(member_from_proto).collect())
    }

    /// Queries the status of all endpoints concurrently. Returns a status or an error for each.
    #[hearth_service::boxed]
    pub async fn status(&self) -> Vec<(String, Result<MemberStatus>)> {
        let queries = self.endpoints().iter().map(|(endpoint, channel)| async move {
            // The request lacks etcd's `hasleader` metadata, so that a member without a leader still replies.
            let mut stub = maintenance_stub(auth_channel(self.login(), channel.clone()));
            let result = match tokio::time::timeout(STATUS_DEADLINE, stub.status(StatusRequest {})).await {
                Ok(Ok(reply)) => Ok(status_from_proto(endpoint, reply.into_inner())),
                Ok(Err(status)) => Err(final_error(&status)),
                Err(_elapsed) => Err(Error::Timeout),
            };
            (endpoint.clone(), result)
        });
        futures::future::join_all(queries).await
    }
}
