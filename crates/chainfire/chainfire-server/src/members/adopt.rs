//! A new member learns the incarnation of a cluster that was restored or recovered.
//!
//! The cluster's id is derived from its incarnation, so without it the member would be refused as a stranger.

use hearth_service::tls::Identity;
use tonic::Status;

use super::identity::MemberFile;
use super::join;
use crate::config::{Chainfire, Config, InitialState};
use crate::error::ServerError;
use crate::incarnation;
use crate::peer::outbox::Refusal;
use crate::peer::wire::JoinRequest;

/// The metadata of a refusal that carries the cluster's name with its incarnation.
const CLUSTER_NAME: &str = "chainfire-cluster-name";

/// The response to a member that asks to join under another cluster id.
pub(crate) fn refusal(own: &Chainfire) -> Status {
    let mut status = Refusal::Cluster.status();
    if let Ok(name) = own.cluster.parse() {
        status.metadata_mut().insert(CLUSTER_NAME, name);
    }
    status
}

/// Stores the incarnation of the cluster that a member without any data is about to join.
pub(crate) async fn learn_incarnation(config: &Config, identity: &Identity) -> Result<(), ServerError> {
    let (directory, own) = (&config.service.data_dir, &config.chainfire);
    let path = directory.join(incarnation::FILE);
    let has_data = path.exists()
        || MemberFile::read(directory)?.is_some()
        || super::identity::has_log(&directory.join(super::begin::LOG_DIR));
    if own.initial_cluster_state != InitialState::Existing || has_data {
        return Ok(());
    }
    // Without an address, this request can only be refused.
    let request = JoinRequest {
        token: join::token(own.join_token_file.as_deref())?,
        ..JoinRequest::default()
    };
    for member in own.members.iter().filter(|member| member.name != own.member) {
        let Err(status) = join::ask_one(&member.peer, identity, &request).await else {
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
            super::begin::folder(directory)?;
            hearth_service::fs::write_atomic(&path, learned.as_bytes(), 0o666)
                .map_err(|source| ServerError::Incarnation { path, source })?;
        }
        break;
    }
    Ok(())
}
