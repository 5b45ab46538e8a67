//! Discovers the incarnation of the cluster that a member is joining.
//!
//! The cluster id is derived from the incarnation, so a member that does not know it would be rejected as
//! belonging to another cluster.

use hearth_disk::durable;
use tonic::Status;

use super::{
    begin,
    identity::{self, MemberFile},
    join,
};
use crate::{
    config::{Chainfire, Config, InitialState},
    error::ServerError,
    incarnation,
    peer::{dialer::Dialer, outbox::Refusal, wire::JoinRequest},
    state::members::LEVEL,
};

/// Metadata key under which a rejection carries the cluster's name, including its incarnation.
const CLUSTER_NAME: &str = "chainfire-cluster-name";

/// Builds the rejection of a join request that has the wrong cluster id.
pub(crate) fn refusal(own: &Chainfire) -> Status {
    let mut status = Refusal::Cluster.status();
    if let Ok(name) = own.cluster.parse() {
        status.metadata_mut().insert(CLUSTER_NAME, name);
    }
    status
}

/// If this member has no data and is about to join a cluster, fetches and stores that cluster's incarnation.
pub(crate) async fn learn_incarnation(config: &Config, dialer: &Dialer) -> Result<(), ServerError> {
    let directory = &config.service.data_dir;
    let own = &config.chainfire;
    let path = directory.join(incarnation::FILE);
    let has_data = path.exists()
        || MemberFile::read(directory)?.is_some()
        || identity::has_log(&directory.join(begin::LOG_DIR));
    if own.initial_cluster_state != InitialState::Existing || has_data {
        return Ok(());
    }
    // A request without a cluster id is always rejected, and the rejection names the incarnation.
    let request = JoinRequest {
        token: join::token(own.join_token_file.as_deref())?,
        ..JoinRequest::default()
    };
    for member in own.members.iter().filter(|member| member.name != own.member) {
        let Err(status) = join::ask_one(&member.peer, dialer, &request).await else {
            continue;
        };
        let Some(name) = status
            .metadata()
            .get(CLUSTER_NAME)
            .and_then(|name| name.to_str().ok())
        else {
            continue;
        };
        let learned = name
            .strip_prefix(&own.cluster)
            .and_then(|rest| rest.strip_prefix('#'));
        if let Some(learned) = learned.filter(|learned| incarnation::is_valid(learned)) {
            begin::folder(directory)?;
            durable::write(&path, learned.as_bytes(), 0o666)
                .map_err(|source| ServerError::Incarnation { path, source })?;
        }
        break;
    }
    Ok(())
}

/// Whether this member's data is obsolete and the cluster expects a new member at its address.
///
/// That is the case when the member was removed, or the cluster was restored without it, and it was then
/// added again.
pub async fn is_added_again(config: &Config, dialer: &Dialer) -> Result<bool, ServerError> {
    let own = &config.chainfire;
    let file = MemberFile::read(&config.service.data_dir)?;
    let Some(file) = file.filter(|_| own.initial_cluster_state == InitialState::Existing) else {
        return Ok(false);
    };
    let as_before = JoinRequest {
        address: join::own_address(own),
        member: file.id,
        cluster: file.cluster,
        level: LEVEL,
        ..JoinRequest::default()
    };
    for member in own.members.iter().filter(|member| member.name != own.member) {
        let Err(status) = join::ask_one(&member.peer, dialer, &as_before).await else {
            continue;
        };
        let name = status
            .metadata()
            .get(CLUSTER_NAME)
            .and_then(|name| name.to_str().ok());
        let cluster = match (Refusal::of(&status), name) {
            (Some(Refusal::Removed), _) => file.cluster,
            (Some(Refusal::Cluster), Some(name)) => Chainfire {
                cluster: name.to_owned(),
                ..own.clone()
            }
            .cluster_id(),
            _ => continue,
        };
        let as_new = JoinRequest {
            member: 0,
            cluster,
            ..as_before.clone()
        };
        if join::ask_one(&member.peer, dialer, &as_new).await.is_ok() {
            return Ok(true);
        }
    }
    Ok(false)
}
