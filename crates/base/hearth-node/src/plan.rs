//! The plan: the list of processes that the supervisor starts.
//!
//! The plan is generated from the node's spec and written to `conf/processes.toml`, where the operator may
//! add or change entries. Release 0.1.0 must still be able to run that file after a rollback, so the file
//! leaves out newer roles. [`Plan::prepare`] adds them back.

use std::path::{Path, PathBuf};

use hearth_service::config::TlsConfig;
use serde::{Deserialize, Serialize};

use crate::{Layout, NodeError, Process, document};

/// The supervisor reloads its plan when this file appears in the data directory, and then removes the file.
pub const RELOAD_FILE: &str = "run/reload";
/// A supervisor that follows the node's spec writes a copy of its pid file here. The supervisor of release
/// 0.1.0 knows no spec and writes no copy, so the two can be told apart.
pub const FOLLOWS_SPEC_FILE: &str = "run/supervisor.follows-spec";

/// Marks that `hearth cluster restore` has not filled the databases yet. While this file is in the data
/// directory, only [`RESTORE_ROLES`] run.
pub const RESTORING_FILE: &str = "restoring";
/// Replaces [`RESTORING_FILE`] when the restore is complete. Kindling, which manages the cluster's machines,
/// takes a file of this name in its data directory to mean that the restored machines are lost.
pub const RESTORED_FILE: &str = "restored";
/// Marks that the restored Chainfire store still holds leases of the original cluster's processes. While this
/// file and [`RESTORING_FILE`] exist, only Chainfire runs.
pub const STALE_LEASES_FILE: &str = "run/stale-leases";
/// The roles that a restore needs before all others.
pub const RESTORE_ROLES: [&str; 3] = ["chainfire", "flaredb-pd", "flaredb-server"];

/// The contents of `conf/processes.toml`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    /// The certificate for readiness probes.
    pub tls: TlsConfig,
    pub process: Vec<PlanEntry>,
}

/// One process of a plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlanEntry {
    /// The name of the process's log and pid files.
    pub name: String,
    pub args: Vec<String>,
    /// Lower stages start, and become ready, first.
    pub stage: u32,
    /// The readiness probe: `http(s)://ADDRESS/PATH` (returns 200) or `unix:PATH` (accepts a connection).
    pub ready: String,
    /// The program, such as dnsmasq. Default: `hearthd`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub program: Option<PathBuf>,
}

impl PlanEntry {
    fn derive(layout: &Layout, process: Process) -> Self {
        // Pass `--config` instead of `--node`, because the supervisor may have to roll back to a release that
        // lacks `--node`.
        let config = layout.conf(&process.name).display().to_string();
        let args = [process.role.name, "--config", &config, "--own-session"];
        // A role's first port serves `/readyz`. A role without ports has a control socket instead.
        let ready = match process.listen(0) {
            Some(address) => format!("https://{address}/readyz"),
            None => format!("unix:{}", layout.control_socket(&process.name).display()),
        };
        Self {
            name: process.name,
            args: args.map(str::to_owned).into(),
            stage: process.role.stage,
            ready,
            program: None,
        }
    }
}

impl Plan {
    /// Reads `conf/processes.toml`, which lacks the roles that are newer than release 0.1.0.
    ///
    /// # Errors
    /// Fails if the file is missing, malformed or from a newer build.
    pub fn read(data: &Path) -> Result<Self, NodeError> {
        document::load(&data.join("conf/processes.toml"))?
            .ok_or_else(|| NodeError::NotInitialized(data.to_owned()))
    }

    /// Brings a node's files up to date and returns its full plan. If the directory holds no node, returns
    /// just the contents of `conf/processes.toml`.
    pub fn prepare(data: &Path) -> Result<Self, NodeError> {
        if !Layout::exists(data) {
            return Self::read(data);
        }
        let layout = Layout::load(data)?;
        layout.sync()?;
        let mut plan = Self::read(data)?;
        plan.add_missing(Self::derive(&layout).process);

        // The readiness probes need a valid certificate before any process runs. An error is ignored here,
        // because each affected process reports it.
        let _ = crate::pki::renew_lapsed(&layout);

        if data.join(RESTORING_FILE).exists() {
            let needed_roles: &[&str] = if data.join(STALE_LEASES_FILE).exists() {
                &["chainfire"]
            } else {
                &RESTORE_ROLES
            };
            plan.process.retain(|entry| match layout.process(&entry.name) {
                Some(process) => needed_roles.contains(&process.role.name),
                // The operator added this entry, so it has no role.
                None => false,
            });
        }
        Ok(plan)
    }

    /// Generates the plan that follows from the spec alone.
    pub(crate) fn derive(layout: &Layout) -> Self {
        let processes = layout.processes().into_iter();
        let entries = processes.map(|process| PlanEntry::derive(layout, process));
        Self {
            tls: layout.tls(&layout.operator()),
            process: entries.collect(),
        }
    }

    /// Updates this plan after the generated plan has changed from `old` to `new`. This plan is `old` plus
    /// the operator's edits, and those edits are kept.
    pub(crate) fn rebased(mut self, old: &Self, new: &Self) -> Self {
        if self.tls == old.tls {
            self.tls = new.tls.clone();
        }
        // A process that is no longer generated is removed, even if its entry was edited.
        self.process.retain(|entry| {
            let is_dropped = old.entry(&entry.name).is_some() && new.entry(&entry.name).is_none();
            !is_dropped
        });
        for entry in &mut self.process {
            let is_unedited = old.entry(&entry.name) == Some(&*entry);
            if is_unedited && let Some(updated) = new.entry(&entry.name) {
                updated.clone_into(entry);
            }
        }
        self.add_missing(new.process.clone());
        self
    }

    #[must_use]
    pub fn entry(&self, name: &str) -> Option<&PlanEntry> {
        self.process.iter().find(|entry| entry.name == name)
    }

    fn add_missing(&mut self, mut entries: Vec<PlanEntry>) {
        entries.retain(|entry| self.entry(&entry.name).is_none());
        self.process.extend(entries);
    }
}

/// Returns whether the most recently started supervisor follows the node spec.
#[must_use]
pub fn supervisor_follows_spec(data: &Path) -> bool {
    let read = |file| std::fs::read(data.join(file)).ok();
    let Some(copy) = read(FOLLOWS_SPEC_FILE) else {
        return false;
    };
    // A copy that differs from the pid file was left by an earlier supervisor.
    read("run/supervisor.pid") == Some(copy)
}
