//! Builds the data directory for a member of a new cluster.

use std::{fs, os::unix::fs::PermissionsExt, path::PathBuf, sync::Arc};

use chainfire_member::{
    config::Config,
    incarnation,
    members::{
        begin::{LOG_DIR, STATE_DIR},
        identity::MemberFile,
    },
    node::GROUP,
    state::{
        clock::Clock,
        machine::{ENGINE, Machine, RING_BYTES},
        tables::Tables,
    },
};
use kv_engine::{Engine, ExportReader};
use raft_host::{DefaultFileSystem, LogConfig, Peer};

use crate::offline::{error::OfflineError, folder};

/// The first index of a new cluster's Raft log, where `raft-host` starts. Every new state has this as its
/// applied index.
pub(super) const FIRST_ENTRY: u64 = 1;
/// Chunk size for copying a state.
const COPY_BYTES: usize = 256 << 10;

/// A data directory under construction.
pub(super) struct Build<'a> {
    pub(super) config: &'a Config,
    pub(super) part: PathBuf,
    pub(super) tables: Tables,
}

impl<'a> Build<'a> {
    /// Creates a staging directory with an empty state next to the member's data directory.
    pub(super) fn begin(config: &'a Config) -> Result<Build<'a>, OfflineError> {
        let member = &config.chainfire.member;
        let part = folder::begin(&config.service.data_dir)?;
        if config.chainfire.is_standalone() {
            let private = fs::set_permissions(&part, fs::Permissions::from_mode(0o700));
            private.map_err(folder::failed("restrict the permissions of", &part))?;
        }
        let state = part.join(STATE_DIR);
        fs::create_dir_all(&state).map_err(folder::failed("create the directory", &state))?;
        let engine = Engine::open(&state, &ENGINE).map_err(|error| OfflineError::engine(member, &error))?;
        let tables = Tables::open(engine).map_err(|error| OfflineError::engine(member, &error))?;
        Ok(Build { config, part, tables })
    }

    fn member(&self) -> &str {
        &self.config.chainfire.member
    }

    /// Copies the whole state of another engine.
    pub(super) fn copy_of(&self, other: &Tables) -> Result<(), OfflineError> {
        let failed = |error: &dyn std::fmt::Display| OfflineError::state(self.member(), error);
        let snapshot = other.engine.snapshot().map_err(|error| failed(&error))?;
        let mut export = snapshot.export(other.all());
        let mut reader = ExportReader::default();
        while let Some(piece) = export.next_chunk(COPY_BYTES).map_err(|error| failed(&error))? {
            for exported in reader.feed(&piece).map_err(|error| failed(&error))? {
                self.tables.fill(exported).map_err(|error| failed(&error))?;
            }
        }
        if reader.is_complete() {
            Ok(())
        } else {
            Err(failed(&"its copy has no end"))
        }
    }

    /// Opens the staged state as a state machine.
    pub(super) fn machine(&self) -> Result<Machine, OfflineError> {
        let opened = Machine::open(self.tables.engine.clone(), Clock::start(), RING_BYTES);
        let (machine, _) = opened.map_err(|error| OfflineError::storage(self.member(), &error))?;
        Ok(machine)
    }

    /// Turns the staged state into the initial state of a new cluster, and returns its revision.
    pub(super) fn rebase(&self, bump: u32) -> Result<i64, OfflineError> {
        self.machine()?
            .rebase(FIRST_ENTRY, bump)
            .map_err(|error| OfflineError::state(self.member(), &error))
    }

    /// Initializes the Raft log with `members` as its membership, and writes the incarnation file.
    pub(super) fn begin_log(&self, incarnation: &str, members: &[String]) -> Result<(), OfflineError> {
        let cluster = incarnation::applied_to(&self.config.chainfire, incarnation);
        let peers = cluster
            .members
            .iter()
            .filter(|member| members.contains(&member.name));
        let peers: Vec<Peer> = peers
            .map(|member| Peer {
                id: cluster.node_id(&member.name),
                address: member.peer.clone(),
            })
            .collect();
        let begun = raft_host::offline::begin(
            &self.part.join(LOG_DIR),
            &LogConfig::default(),
            Arc::new(DefaultFileSystem),
            GROUP,
            &peers,
        );
        begun.map_err(|error| OfflineError::log(self.member(), &error))?;
        if cluster.is_standalone() {
            // As in etcd, the data directory determines the member's identity, even if it is started under
            // another name.
            let file = MemberFile {
                cluster: cluster.cluster_id(),
                id: cluster.node_id(self.member()),
                joined: false,
                removed: false,
            };
            file.write(&self.part)
                .map_err(|error| OfflineError::state(self.member(), &error))?;
        }
        Ok(folder::write(&self.part.join(incarnation::FILE), incarnation)?)
    }

    /// Closes and syncs the staging directory, then marks it complete.
    pub(super) fn complete(self, incarnation: &str) -> Result<(), OfflineError> {
        let persisted = self.tables.engine.persist();
        persisted.map_err(|error| OfflineError::engine(&self.config.chainfire.member, &error))?;
        drop(self.tables);
        Ok(folder::complete(&self.part, incarnation)?)
    }
}

/// Checks that all configurations are valid, belong to the same cluster, and are for distinct members.
pub(super) fn check(configs: &[Config]) -> Result<(), OfflineError> {
    let mut seen: Vec<&str> = Vec::new();
    for config in configs {
        config.chainfire.check()?;
        let name = config.chainfire.member.as_str();
        let alike = configs.first().is_none_or(|first| {
            first.chainfire.cluster == config.chainfire.cluster
                && first.chainfire.members == config.chainfire.members
        });
        if !alike || seen.contains(&name) {
            return Err(OfflineError::Mixed(name.to_owned()));
        }
        seen.push(name);
    }
    Ok(())
}
