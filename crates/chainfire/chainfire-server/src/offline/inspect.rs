//! Inspects a stopped member's data directory, and checks whether the rest of its cluster is still running.

use std::{path::PathBuf, sync::Arc};

use chainfire_client::{Client, ClientConfig};
use chainfire_member::{
    config::{Config, Member},
    data_dir::{LOG_DIR, STATE_DIR},
    incarnation,
    members::urls,
    node::GROUP,
    state::{machine::ENGINE_CONFIG, tables::Tables},
};
use hearth_service::tls::{Identity, TlsError};
use kv_engine::Engine;
use raft_host::{DefaultFileSystem, LogConfig, LogSummary};
use serde::Serialize;

use crate::offline::{
    data_dir::{self, Marker},
    error::OfflineError,
};

/// Whether a data directory is usable for recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Condition {
    /// The state and the log are consistent with each other.
    Sound,
    /// The directory contains no state and no log.
    Empty,
    /// The data is unusable. [`Inspection::problem`] gives the reason.
    Damaged,
    /// The member's process has the directory open.
    Running,
}

/// A summary of one member's data directory.
#[derive(Clone, Debug, Serialize)]
pub struct Inspection {
    pub member: String,
    pub data_dir: PathBuf,
    pub condition: Condition,
    /// The reason why the data is unusable.
    pub problem: Option<String>,
    /// The cluster's name, with its incarnation.
    pub cluster: String,
    /// The latest Raft term that the member took part in.
    pub term: u64,
    /// Term of the last log entry.
    pub last_term: u64,
    /// Index of the last log entry.
    pub last_index: u64,
    /// Index of the last entry applied to the state. A recovery applies the remaining entries.
    pub applied: u64,
    /// Revision of the state.
    pub revision: i64,
    /// Oldest readable revision.
    pub compacted: i64,
    /// Peer addresses of the members according to this member's log.
    pub members: Vec<String>,
    /// Whether an interrupted `recover` or `restore` has left a staging directory.
    pub interrupted: bool,
}

impl Inspection {
    /// Returns a sort key by Raft's rule: the log with the greater key is more up to date.
    pub(super) fn rank(&self) -> (u64, u64) {
        (self.last_term, self.last_index)
    }
}

/// Inspects the data directory of a stopped member. Problems are reported in the result instead of as an
/// error.
pub fn inspect(config: &Config) -> Inspection {
    let dir = &config.service.data_dir;
    let mut inspection = Inspection {
        member: config.chainfire.member.clone(),
        data_dir: dir.clone(),
        condition: Condition::Empty,
        problem: None,
        cluster: config.chainfire.cluster.clone(),
        term: 0,
        last_term: 0,
        last_index: 0,
        applied: 0,
        revision: 0,
        compacted: 0,
        members: Vec::new(),
        interrupted: !matches!(
            data_dir::read_marker(&data_dir::staging_path(dir)),
            Ok(Marker::None)
        ),
    };
    match incarnation::read(dir) {
        Ok(incarnation_name) => {
            inspection.cluster = incarnation::full_name(&config.chainfire.cluster, &incarnation_name)
        }
        Err(error) => {
            inspection.condition = Condition::Damaged;
            inspection.problem = Some(format!(
                "the file `{}` cannot be used: {error}",
                incarnation::FILE
            ));
            return inspection;
        }
    }
    if !dir.join(LOG_DIR).is_dir() && !dir.join(STATE_DIR).is_dir() {
        return inspection;
    }
    match read_state_and_log(config, &mut inspection) {
        Ok(()) => inspection.condition = Condition::Sound,
        Err(error) => {
            inspection.condition = match error {
                OfflineError::Running { .. } => Condition::Running,
                _ => Condition::Damaged,
            };
            inspection.problem = Some(error.to_string());
        }
    }
    inspection
}

fn read_state_and_log(config: &Config, inspection: &mut Inspection) -> Result<(), OfflineError> {
    let member = &config.chainfire.member;
    let tables = open_state(config)?;
    let log = open_log(config)?;
    if let Some(meta) = tables
        .meta()
        .map_err(|error| OfflineError::storage(member, &error))?
    {
        inspection.applied = meta.applied;
        inspection.revision = meta.revision;
        inspection.compacted = meta.compacted;
    }
    inspection.term = log.term;
    inspection.last_term = log.last_term;
    inspection.last_index = log.last_index;
    inspection.members = log
        .membership
        .members
        .into_iter()
        .map(|member| member.address)
        .collect();
    // The log must continue the state without a gap, and the state must not be ahead of the log. A state that
    // was never written is valid as long as the log still starts at its beginning.
    let is_log_truncated = log.first_index > super::build::FIRST_ENTRY + 1;
    let has_gap = is_log_truncated && inspection.applied + 1 < log.first_index;
    if has_gap || inspection.applied > log.last_index {
        return Err(OfflineError::State {
            member: member.clone(),
            reason: format!(
                "it ends at entry {}, but the log has entries {} to {}",
                inspection.applied, log.first_index, log.last_index
            ),
        });
    }
    Ok(())
}

/// Opens an existing state. The engine's lock keeps the member's process from starting while it is open.
pub(super) fn open_state(config: &Config) -> Result<Tables, OfflineError> {
    let member = &config.chainfire.member;
    let path = config.service.data_dir.join(STATE_DIR);
    if !path.is_dir() {
        return Err(OfflineError::state(member, &"it is missing"));
    }
    let engine = Engine::open(&path, &ENGINE_CONFIG).map_err(|error| OfflineError::engine(member, &error))?;
    Tables::open(engine).map_err(|error| OfflineError::engine(member, &error))
}

fn open_log(config: &Config) -> Result<LogSummary, OfflineError> {
    let member = &config.chainfire.member;
    let path = config.service.data_dir.join(LOG_DIR);
    let log = raft_host::offline::inspect(&path, &LogConfig::default(), Arc::new(DefaultFileSystem), GROUP);
    let log = log.map_err(|error| OfflineError::log(member, &error))?;
    log.ok_or_else(|| OfflineError::Log {
        member: member.clone(),
        reason: "there is nothing in it".to_owned(),
    })
}

/// Returns the names of the other members that respond and report a leader. If there are any, the cluster is
/// still alive.
///
/// # Errors
/// Fails if the member's certificate cannot be loaded.
pub async fn others_with_leader(config: &Config) -> Result<Vec<String>, TlsError> {
    let identity = Identity::load(&config.tls)?;
    let unlisted = unlisted_members(config);
    let others = config.chainfire.members.iter().chain(&unlisted);
    let others: Vec<_> = others
        .filter(|member| member.name != config.chainfire.member)
        .collect();
    let endpoints = others.iter().map(|member| member.client.clone());
    let Ok(client) = Client::connect(&ClientConfig::new(endpoints), Some(identity)) else {
        // There are no other members, or their addresses are invalid, so there is no member to query.
        return Ok(Vec::new());
    };
    let statuses = client.status().await;
    let names = statuses
        .into_iter()
        .filter(|(_, result)| result.as_ref().is_ok_and(|status| status.leader != 0))
        .filter_map(|(endpoint, _)| others.iter().find(|member| member.client == endpoint))
        .map(|member| member.name.clone());
    Ok(names.collect())
}

/// Returns the members that are in the Raft log but not in the configuration, named after their hosts. All
/// hosts of a cluster use the same client port.
fn unlisted_members(config: &Config) -> Vec<Member> {
    let settings = &config.chainfire;
    let is_unlisted = |peer: &String| {
        settings
            .members
            .iter()
            .all(|member| !urls::overlap(&member.peer, peer))
    };
    let member = |peer: String| {
        let (host, _port) = urls::endpoints(&peer).next()?.rsplit_once(':')?;
        let name = host.to_owned();
        Some(Member {
            client: format!("{name}:{}", settings.listen_client.port()),
            name,
            peer,
        })
    };
    inspect(config)
        .members
        .into_iter()
        .filter(is_unlisted)
        .filter_map(member)
        .collect()
}
