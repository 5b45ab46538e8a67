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
    /// The cluster's name, with its *incarnation*: the suffix that a restore or recovery adds to it.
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
    /// Whether an interrupted `recover` or `restore` has left the staging directory in which it builds new
    /// data.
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
    let staging_marker = data_dir::read_marker(&data_dir::staging_path(dir));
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
        // An unreadable marker also counts as an interruption.
        interrupted: !matches!(staging_marker, Ok(Marker::None)),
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
        // The condition stays `Empty`.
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

/// Fills in `inspection` from the state and the log. Fails if either is unreadable, or if they do not fit
/// together.
fn read_state_and_log(config: &Config, inspection: &mut Inspection) -> Result<(), OfflineError> {
    let member = &config.chainfire.member;
    let tables = open_state(config)?;
    let log = open_log(config)?;
    let meta = tables
        .meta()
        .map_err(|error| OfflineError::storage(member, &error))?;
    if let Some(meta) = meta {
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
    // The log must continue the state without a gap. A new log starts right after `FIRST_ENTRY`. As long as
    // it does, it holds all changes, so even a state that was never written (applied index 0) is valid.
    let is_log_truncated = log.first_index > super::build::FIRST_ENTRY + 1;
    let has_gap = is_log_truncated && inspection.applied + 1 < log.first_index;
    let is_state_ahead = inspection.applied > log.last_index;
    if has_gap || is_state_ahead {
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
    let all_members = config.chainfire.members.iter().chain(&unlisted);
    let others: Vec<_> = all_members
        .filter(|member| member.name != config.chainfire.member)
        .collect();
    let endpoints = others.iter().map(|member| member.client.clone());
    let Ok(client) = Client::connect(&ClientConfig::new(endpoints), Some(identity)) else {
        // There are no other members, or their addresses are invalid, so there is no member to query.
        return Ok(Vec::new());
    };
    let mut names = Vec::new();
    for (endpoint, result) in client.status().await {
        let has_leader = result.is_ok_and(|status| status.leader != 0);
        if has_leader && let Some(member) = others.iter().find(|member| member.client == endpoint) {
            names.push(member.name.clone());
        }
    }
    Ok(names)
}

/// Returns the members that are in the Raft log but not in the configuration, named after their hosts.
///
/// The log holds only peer addresses. The client address is derived from the host, because all hosts of a
/// cluster use the same client port.
fn unlisted_members(config: &Config) -> Vec<Member> {
    let settings = &config.chainfire;
    let is_unlisted = |peer: &String| {
        settings
            .members
            .iter()
            .all(|member| !urls::overlap(&member.peer, peer))
    };
    let member_from_peer = |peer: String| {
        let first_endpoint = urls::endpoints(&peer).next()?;
        let (host, _port) = first_endpoint.rsplit_once(':')?;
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
        .filter_map(member_from_peer)
        .collect()
}
