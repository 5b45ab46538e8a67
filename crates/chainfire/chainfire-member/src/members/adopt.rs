//! Discovers the incarnation of the cluster that a member is joining. An incarnation is the suffix that a
//! restore or a recovery adds to the cluster's name.
//!
//! The cluster id is derived from the incarnation, so a member that does not know it would be rejected as
//! belonging to another cluster.

use hearth_disk::durable;
use tonic::Status;

use super::{
    bootstrap,
    identity::{self, MemberFile},
    join,
};
use crate::data_dir::LOG_DIR;
use crate::{
    config::{Chainfire, Config, InitialState},
    error::ServerError,
    incarnation,
    peer::{dialer::Dialer, outbox::PeerRejection, wire::JoinRequest},
    state::members::FEATURE_LEVEL,
};

/// Metadata key under which a rejection carries the cluster's name, including its incarnation.
const CLUSTER_NAME_KEY: &str = "chainfire-cluster-name";

/// Builds the rejection of a join request that has the wrong cluster id.
pub(crate) fn cluster_mismatch_status(settings: &Chainfire) -> Status {
    let mut status = PeerRejection::WrongCluster.to_status();
    if let Ok(name) = settings.cluster.parse() {
        status.metadata_mut().insert(CLUSTER_NAME_KEY, name);
    }
    status
}

/// Returns the cluster name that [`cluster_mismatch_status`] put into a rejection.
pub(super) fn cluster_name(status: &Status) -> Option<&str> {
    status.metadata().get(CLUSTER_NAME_KEY)?.to_str().ok()
}

/// If this member has no data and is about to join a cluster, fetches and stores that cluster's incarnation.
pub(crate) async fn learn_incarnation(config: &Config, dialer: &Dialer) -> Result<(), ServerError> {
    let directory = &config.service.data_dir;
    let settings = &config.chainfire;
    let path = directory.join(incarnation::FILE);
    let has_data = path.exists()
        || MemberFile::read(directory)?.is_some()
        || identity::has_log(&directory.join(LOG_DIR));
    if settings.initial_cluster_state != InitialState::Existing || has_data {
        return Ok(());
    }
    // A request without a cluster id is always rejected, and the rejection names the incarnation.
    // The members are asked in turn until one of them gives a name.
    let request = JoinRequest {
        token: join::read_token(settings.join_token_file.as_deref())?,
        ..JoinRequest::default()
    };
    for member in settings.other_members() {
        let Err(status) = join::send_request(&member.peer, dialer, &request).await else {
            continue;
        };
        let Some(name) = cluster_name(&status) else {
            continue;
        };
        // The name is `CLUSTER#INCARNATION`. Without that suffix there is nothing to store.
        let cluster_incarnation = name
            .strip_prefix(&settings.cluster)
            .and_then(|rest| rest.strip_prefix('#'));
        if let Some(cluster_incarnation) = cluster_incarnation
            && incarnation::is_valid(cluster_incarnation)
        {
            bootstrap::ensure_dir(directory)?;
            durable::write(&path, cluster_incarnation.as_bytes(), 0o666)
                .map_err(|source| ServerError::Incarnation { path, source })?;
        }
        break;
    }
    Ok(())
}

/// Whether this member's data is obsolete and the cluster expects a new member at its address.
///
/// That is the case after two steps. First the member was removed, or the cluster was restored without it.
/// Then a member with the same address was added.
pub async fn is_added_again(config: &Config, dialer: &Dialer) -> Result<bool, ServerError> {
    let settings = &config.chainfire;
    let Some(file) = MemberFile::read(&config.service.data_dir)? else {
        return Ok(false);
    };
    if settings.initial_cluster_state != InitialState::Existing {
        return Ok(false);
    }

    // The cluster must reject the old identity, and accept a member without an id at the same address.
    let old_member_request = JoinRequest {
        address: join::own_address(settings),
        member: file.id,
        cluster: file.cluster,
        level: FEATURE_LEVEL,
        ..JoinRequest::default()
    };
    for member in settings.other_members() {
        let Err(status) = join::send_request(&member.peer, dialer, &old_member_request).await else {
            continue;
        };
        let name = cluster_name(&status);
        // Find the running cluster's id. A removal leaves it unchanged, but a restore gives it a new one.
        let running_cluster_id = match (PeerRejection::from_status(&status), name) {
            (Some(PeerRejection::Removed), _) => file.cluster,
            (Some(PeerRejection::WrongCluster), Some(name)) => {
                let restored_settings = Chainfire {
                    cluster: name.to_owned(),
                    ..settings.clone()
                };
                restored_settings.cluster_id()
            }
            _ => continue,
        };
        let new_member_request = JoinRequest {
            // 0 means that the member has no id yet.
            member: 0,
            cluster: running_cluster_id,
            ..old_member_request.clone()
        };
        let reply = join::send_request(&member.peer, dialer, &new_member_request).await;
        if reply.is_ok() {
            return Ok(true);
        }
    }
    Ok(false)
}
