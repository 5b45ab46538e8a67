//! The configuration of one process: derived settings, then the spec's overrides, then edits in its file.
//!
//! `conf/NAME.toml` is a complete file that the first release, 0.1.0, can still read after a rollback. Its
//! baseline, `conf/.generated/NAME.toml`, is the same file without edits, so the difference between the two
//! is what the operator changed.

use std::path::PathBuf;

use serde::Serialize;
use serde_json::json;
use toml::{Table, Value};

use crate::cluster_file::ClusterFile;
use crate::merge::{self, Change, Key};
use crate::roles::{self, StoreAccess};
use crate::spec::ALL_TARGET;
use crate::{Layout, NodeError, Process, document};

/// The TOML tables that all roles share, in file order. Any other key in an override belongs to the role's
/// own table.
pub(crate) const SHARED_TABLES: [&str; 3] = ["service", "tls", "chainfire_client"];

/// Where a setting comes from, in ascending precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Source {
    /// Derived from the spec.
    Derived,
    /// `[overrides]` in the spec.
    Override,
    /// An edit in `conf/NAME.toml`.
    FileEdit,
}

/// One setting of a process.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Setting {
    /// The key as `hearth config set` takes it, such as `agent-node01.vcpus`.
    pub key: String,
    /// `None` if an edit removed the setting.
    pub value: Option<Value>,
    pub source: Source,
}

impl Layout {
    /// Returns the effective configuration of a process.
    ///
    /// # Errors
    /// Fails if the process's file in `conf/` is unreadable, malformed or from a newer build.
    pub fn config(&self, process: &Process) -> Result<Table, NodeError> {
        let _lock = self.lock_shared()?;
        let mut config = self.config_from_spec(process);
        merge::apply(&mut config, &self.edits(process)?);
        Ok(config)
    }

    /// Like [`Layout::config`], but ignores edits in the process's file.
    #[must_use]
    pub fn config_from_spec(&self, process: &Process) -> Table {
        let mut config = self.derived(process);
        merge::apply(&mut config, &self.overrides(process));
        config
    }

    /// Returns the settings of [`Layout::config`], each with its source.
    pub fn settings(&self, process: &Process) -> Result<Vec<Setting>, NodeError> {
        let overrides = self.overrides(process);
        let edits = self.edits(process)?;

        // The effective configuration lacks the settings that an edit removed, so those are appended.
        let mut entries = merge::leaves(&self.config(process)?);
        let removals = edits.iter().filter(|(_, new_value)| new_value.is_none());
        entries.extend(removals.cloned());

        let mut settings = vec![];
        for (key, value) in entries {
            let source = if affects_key(&edits, &key) {
                Source::FileEdit
            } else if affects_key(&overrides, &key) {
                Source::Override
            } else {
                Source::Derived
            };
            settings.push(Setting {
                key: dotted_key(process, &key),
                value,
                source,
            });
        }
        Ok(settings)
    }

    /// Returns the keys that differ between two results of [`Layout::config_from_spec`], but whose change has
    /// no effect because an edit takes precedence.
    pub fn hidden_changes(
        &self,
        process: &Process,
        old: &Table,
        new: &Table,
    ) -> Result<Vec<String>, NodeError> {
        let edits = self.edits(process)?;
        let mut changes = merge::diff(old, new);
        changes.retain(|(key, _)| affects_key(&edits, key));
        Ok(changes.iter().map(|(key, _)| dotted_key(process, key)).collect())
    }

    /// Returns the configuration that follows from the spec, before overrides and edits.
    fn derived(&self, process: &Process) -> Table {
        let role = process.role;
        // Aegis, the identity service, renews its own certificate and those of the other processes. A node
        // that neither runs Aegis nor has joined a cluster relies on `hearth up` to renew its certificates.
        let can_reach_aegis = self.spec.joined || self.spec.runs("aegis");
        let renews_via_aegis = role.name != "aegis" && can_reach_aegis;
        let external_address = if role.exposed { self.spec.address } else { None };
        let is_client = is_chainfire_client(process);
        // `None` becomes `null`, and `from_json` omits keys whose value is `null`.
        let config = json!({
            "service": {
                "name": process.cluster_wide_name,
                "data_dir": self.state_dir(&process.name),
                "log_level": "info",
                "shutdown_grace_s": 10,
                "renew_certificate_at": renews_via_aegis.then(|| self.url(roles::AEGIS)),
                "address": external_address,
            },
            "tls": self.tls(&process.name),
            "chainfire_client": is_client.then(|| json!({ "endpoints": self.chainfire_endpoints() })),
            role.table: (role.settings)(self, process),
        });
        match merge::from_json(config) {
            Some(Value::Table(table)) => table,
            _ => Table::new(),
        }
    }

    /// Returns the spec's overrides for a process, from the least to the most specific target.
    fn overrides(&self, process: &Process) -> Vec<Change> {
        let mut changes = vec![];
        for target in [ALL_TARGET, process.role.name, &process.name] {
            let Some(overrides) = self.spec.overrides.get(target) else {
                continue;
            };
            for (key, value) in merge::leaves(overrides) {
                if let Some(key_in_file) = file_key(process, target, &key) {
                    changes.push((key_in_file, value));
                }
            }
        }
        changes
    }

    /// Returns the contents of `conf/NAME.toml` without edits. The file has only the derived keys that
    /// release 0.1.0 knows. Their values include the spec's overrides.
    pub(crate) fn generated(&self, process: &Process) -> Table {
        let mut table = self.derived(process);
        let with_overrides = self.config_from_spec(process);
        // Remove the derived keys that release 0.1.0 does not know.
        for key in process.role.newer_keys {
            let path = [process.role.table.to_owned(), (*key).to_owned()];
            let no_value = None;
            merge::put(&mut table, &path, no_value);
        }
        // Copy the overridden value of each remaining key. Applying the overrides directly could add a key
        // that release 0.1.0 would reject.
        for (key, _) in merge::leaves(&table) {
            merge::put(&mut table, &key, merge::get(&with_overrides, &key));
        }
        table
    }

    pub(crate) fn baseline_path(&self, name: &str) -> PathBuf {
        self.data.join(format!("conf/.generated/{name}.toml"))
    }

    /// Returns the layout that release 0.1.0 derives from `conf/cluster.toml`, which holds the settings that
    /// the node was created with. Returns `None` if that file does not exist yet.
    pub(crate) fn first_release_layout(&self) -> Result<Option<Self>, NodeError> {
        let Some(cluster_file) = ClusterFile::read(&self.data)? else {
            return Ok(None);
        };
        Ok(Some(Self {
            spec: cluster_file.to_spec()?,
            first_release_only: true,
            ..self.clone()
        }))
    }

    /// Returns what the operator has changed in `conf/NAME.toml` since it was last generated.
    pub(crate) fn edits(&self, process: &Process) -> Result<Vec<Change>, NodeError> {
        let Some(current) = document::load::<Table>(&self.conf(&process.name))? else {
            return Ok(vec![]);
        };
        let baseline = match document::load(&self.baseline_path(&process.name))? {
            Some(baseline) => baseline,
            None => self.reconstruct_baseline(process)?,
        };
        Ok(merge::diff(&baseline, &current))
    }

    /// Returns the file that release 0.1.0, which wrote no baselines, generated for a process. If that
    /// release did not run the process, returns the file that would be generated now.
    fn reconstruct_baseline(&self, process: &Process) -> Result<Table, NodeError> {
        if let Some(old_layout) = self.first_release_layout()?
            && let Some(old_process) = old_layout.process(&process.name)
        {
            return Ok(old_layout.generated(&old_process));
        }
        Ok(self.generated(process))
    }
}

/// Returns whether any of `changes` sets or removes `key`, a table that contains it, or a key inside it.
fn affects_key(changes: &[Change], key: &[String]) -> bool {
    changes.iter().any(|(changed, _)| merge::overlap(changed, key))
}

fn is_chainfire_client(process: &Process) -> bool {
    // Only Chainfire itself has `Full` access, and it is not its own client.
    matches!(
        process.role.store,
        StoreAccess::Node | StoreAccess::Prefixes { .. }
    )
}

/// Formats a key of a process's file in the form that `hearth config set` takes.
fn dotted_key(process: &Process, key: &[String]) -> String {
    let is_in_role_table = key.first().is_some_and(|table| table == process.role.table);
    let parts = if is_in_role_table { &key[1..] } else { key };
    let mut dotted = process.name.clone();
    for part in parts {
        dotted.push('.');
        dotted.push_str(part);
    }
    dotted
}

/// Maps the override `target.key` to a key in the process's file. The target is `all`, a role or a process.
/// Returns `None` if the override does not apply to the process.
pub(crate) fn file_key(process: &Process, target: &str, key: &[String]) -> Option<Key> {
    let first_part = key.first()?.as_str();
    if ![ALL_TARGET, process.role.name, &process.name].contains(&target) {
        return None;
    }
    // An override for all processes skips those that have no `[chainfire_client]` table.
    if target == ALL_TARGET && first_part == "chainfire_client" && !is_chainfire_client(process) {
        return None;
    }
    let mut path = key.to_vec();
    if !SHARED_TABLES.contains(&first_part) {
        path.insert(0, process.role.table.to_owned());
    }
    Some(path)
}
