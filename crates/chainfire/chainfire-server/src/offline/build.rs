//! Builds the data directory for a member of a new cluster.
//!
//! It is built in a *staging* directory, which later replaces the real one. The *incarnation* is a suffix of
//! the cluster's name that gives the new cluster new IDs.

use std::{fs, os::unix::fs::PermissionsExt, path::PathBuf, sync::Arc};

use chainfire_member::{
    config::Config,
    data_dir::{LOG_DIR, STATE_DIR},
    incarnation,
    members::identity::MemberFile,
    node::GROUP,
    state::{
        clock::Clock,
        machine::{ENGINE_CONFIG, Machine, RING_BYTES},
        tables::Tables,
    },
};
use kv_engine::{Engine, ExportReader};
use raft_host::{DefaultFileSystem, LogConfig, Peer};

use crate::offline::{data_dir, error::OfflineError};

/// The first index of a new cluster's Raft log, where `raft-host` starts. Every new state has this as its
/// applied index.
pub(super) const FIRST_ENTRY: u64 = 1;
/// Chunk size for copying a state.
const COPY_CHUNK_BYTES: usize = 256 << 10;

/// A data directory under construction.
pub(super) struct DataDirBuilder<'a> {
    pub(super) config: &'a Config,
    pub(super) staging_dir: PathBuf,
    pub(super) tables: Tables,
}

impl<'a> DataDirBuilder<'a> {
    /// Creates a staging directory with an empty state next to the member's data directory.
    pub(super) fn begin(config: &'a Config) -> Result<DataDirBuilder<'a>, OfflineError> {
        let member = &config.chainfire.member;
        let staging_dir = data_dir::create_staging(&config.service.data_dir)?;
        if config.chainfire.is_standalone() {
            // A standalone member stands in for etcd, whose data directory only the owner can read.
            let chmod_result = fs::set_permissions(&staging_dir, fs::Permissions::from_mode(0o700));
            chmod_result.map_err(data_dir::io_error("restrict the permissions of", &staging_dir))?;
        }
        let state_dir = staging_dir.join(STATE_DIR);
        fs::create_dir_all(&state_dir).map_err(data_dir::io_error("create the directory", &state_dir))?;
        let engine =
            Engine::open(&state_dir, &ENGINE_CONFIG).map_err(|error| OfflineError::engine(member, &error))?;
        let tables = Tables::open(engine).map_err(|error| OfflineError::engine(member, &error))?;
        Ok(DataDirBuilder {
            config,
            staging_dir,
            tables,
        })
    }

    fn member(&self) -> &str {
        &self.config.chainfire.member
    }

    /// Copies the whole state of another engine.
    pub(super) fn copy_from(&self, other: &Tables) -> Result<(), OfflineError> {
        let state_error = |error: &dyn std::fmt::Display| OfflineError::state(self.member(), error);
        let snapshot = other.engine.snapshot().map_err(|error| state_error(&error))?;
        let mut export = snapshot.export(other.all());
        let mut reader = ExportReader::default();
        while let Some(chunk) = export
            .next_chunk(COPY_CHUNK_BYTES)
            .map_err(|error| state_error(&error))?
        {
            for exported in reader.feed(&chunk).map_err(|error| state_error(&error))? {
                self.tables
                    .import_pairs(exported)
                    .map_err(|error| state_error(&error))?;
            }
        }
        if reader.is_complete() {
            Ok(())
        } else {
            Err(state_error(&"its copy has no end"))
        }
    }

    /// Opens the staged state as a state machine.
    pub(super) fn open_state_machine(&self) -> Result<Machine, OfflineError> {
        let opened = Machine::open(self.tables.engine.clone(), Clock::start(), RING_BYTES);
        let (machine, _) = opened.map_err(|error| OfflineError::storage(self.member(), &error))?;
        Ok(machine)
    }

    /// Turns the staged state into the initial state of a new cluster. Raises its revision by `bump`, and
    /// returns the new revision.
    pub(super) fn rebase(&self, bump: u32) -> Result<i64, OfflineError> {
        self.open_state_machine()?
            .rebase(FIRST_ENTRY, bump)
            .map_err(|error| OfflineError::state(self.member(), &error))
    }

    /// Initializes the Raft log with the named `members` as its membership, and writes the incarnation file.
    pub(super) fn begin_log(&self, incarnation: &str, members: &[String]) -> Result<(), OfflineError> {
        let cluster = incarnation::apply_to_config(&self.config.chainfire, incarnation);
        let peers: Vec<Peer> = cluster
            .members
            .iter()
            .filter(|member| members.contains(&member.name))
            .map(|member| Peer {
                id: cluster.node_id(&member.name),
                address: member.peer.clone(),
            })
            .collect();
        let result = raft_host::offline::bootstrap(
            &self.staging_dir.join(LOG_DIR),
            &LogConfig::default(),
            Arc::new(DefaultFileSystem),
            GROUP,
            &peers,
        );
        result.map_err(|error| OfflineError::log(self.member(), &error))?;
        if cluster.is_standalone() {
            // As in etcd, the data directory determines the member's identity, even if it is started under
            // another name.
            let file = MemberFile {
                cluster: cluster.cluster_id(),
                id: cluster.node_id(self.member()),
                joined: false,
                removed: false,
            };
            file.write(&self.staging_dir)
                .map_err(|error| OfflineError::state(self.member(), &error))?;
        }
        data_dir::write(&self.staging_dir.join(incarnation::FILE), incarnation)?;
        Ok(())
    }

    /// Closes and syncs the staging directory, then marks it complete.
    pub(super) fn complete(self, incarnation: &str) -> Result<(), OfflineError> {
        let persisted = self.tables.engine.persist();
        persisted.map_err(|error| OfflineError::engine(&self.config.chainfire.member, &error))?;
        drop(self.tables);
        Ok(data_dir::mark_complete(&self.staging_dir, incarnation)?)
    }
}

/// Checks that all configurations are valid, belong to the same cluster, and are for distinct members.
pub(super) fn check_configs(configs: &[Config]) -> Result<(), OfflineError> {
    let Some(first) = configs.first() else {
        return Ok(());
    };
    let mut seen: Vec<&str> = Vec::new();
    for config in configs {
        config.chainfire.check()?;
        let name = config.chainfire.member.as_str();
        let is_same_cluster = first.chainfire.cluster == config.chainfire.cluster
            && first.chainfire.members == config.chainfire.members;
        if !is_same_cluster || seen.contains(&name) {
            return Err(OfflineError::InconsistentConfigs(name.to_owned()));
        }
        seen.push(name);
    }
    Ok(())
}
