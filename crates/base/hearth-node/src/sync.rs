//! Writes each process's file in `conf/` from the node spec, and keeps the operator's edits.
//!
//! Each file has a baseline, a copy without edits in `conf/.generated/`. The difference between the two is
//! applied again to the newly generated settings.

use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;

use hearth_disk::durable;
use hearth_service::pki::write_private;
use serde::Serialize;
use toml::Table;

use crate::cluster_file::ClusterFile;
use crate::merge::{self, Change};
use crate::plan::Plan;
use crate::settings::{SHARED_TABLES, file_key};
use crate::spec_file::full_key;
use crate::{Layout, NodeError, Process, SpecFile, document};

const HEADER: &str = "# Generated from node.toml. Edits here are kept and take precedence over it.\n\
                      # `hearth config show PROCESS` lists the effective settings.\n\n";
/// The name of `conf/processes.toml`, the *plan*: the supervisor's list of processes.
const PLAN_NAME: &str = "processes";

impl Layout {
    /// Brings `conf/` up to date with the spec, keeping all edits, and marks the node as created. Writes the
    /// spec if there is none. Call this once the node has its certificates.
    ///
    /// # Errors
    /// Fails if a file cannot be written. If any file is from a newer build, fails before writing anything.
    pub fn sync(&self) -> Result<(), NodeError> {
        self.check_config_versions()?;
        let baseline_dir = self.data.join("conf/.generated");
        durable::create_dir_all(&baseline_dir, durable::DEFAULT_DIR_MODE)
            .map_err(NodeError::io("create", &baseline_dir))?;
        // Record the stores before writing configuration files, because the existing files show which
        // processes an earlier release has run.
        self.record_stores()?;
        let _lock = self.lock_exclusive()?;
        if !SpecFile::path(&self.data).exists() {
            self.write_spec(&SpecFile::from_spec(&self.data, &self.spec)?)?;
        }
        for process in self.processes() {
            match self.edits(&process) {
                Ok(edits) => self.write_config(&process, &edits)?,
                // The affected process reports its malformed file when it starts. The other processes must
                // still run.
                Err(NodeError::Parse { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        self.write_plan()?;
        // `conf/cluster.toml` marks the node as created, so it is written last.
        if !Self::exists(&self.data) {
            self.write_cluster_file()?;
        }
        Ok(())
    }

    pub(crate) fn write_cluster_file(&self) -> Result<(), NodeError> {
        let path = ClusterFile::path(&self.data);
        let header = ClusterFile::header(&self.spec.name);
        let mut file = ClusterFile::from_layout(self);
        if let Some(previous) = ClusterFile::read(&self.data)? {
            file.keep_joined(previous);
        }
        let contents = to_table(&path, &file)?;
        let key_order = [];
        write_table(&path, &header, &contents, &key_order)
    }

    /// Writes `self.spec` to `conf/node.toml`, preserving the file's comments. Call [`Layout::sync`]
    /// afterwards.
    ///
    /// # Errors
    /// Fails if the spec is invalid, changes an immutable setting, or would modify a file that is a symbolic
    /// link.
    pub fn save_spec(&self) -> Result<(), NodeError> {
        self.spec.validate()?;
        self.check_unchanged()?;
        let conf = self.data.join("conf");
        durable::create_dir_all(&conf, durable::DEFAULT_DIR_MODE).map_err(NodeError::io("create", &conf))?;
        let _lock = self.lock_exclusive()?;
        self.write_spec(&SpecFile::from_spec(&self.data, &self.spec)?)
    }

    /// Returns whether an edit in any `conf/NAME.toml` takes precedence over the override `key`.
    pub fn has_edits(&self, key: &str) -> Result<bool, NodeError> {
        Ok(!self.processes_editing(key)?.is_empty())
    }

    /// Reverts the edits that take precedence over the override `key`, and returns whether there were any.
    pub fn drop_edits(&self, key: &str) -> Result<bool, NodeError> {
        let _lock = self.lock_exclusive()?;
        let edited = self.processes_editing(key)?;
        for (process, remaining_edits) in &edited {
            self.write_config(process, remaining_edits)?;
        }
        Ok(!edited.is_empty())
    }

    /// Returns each process whose file has an edit of the override `key`, together with its other edits.
    fn processes_editing(&self, key: &str) -> Result<Vec<(Process, Vec<Change>)>, NodeError> {
        let path = full_key(key)?;
        let (target, override_key) = match path.as_slice() {
            [table, target, override_key @ ..] if table == "overrides" => (target, override_key),
            // `key` is a setting of the spec itself, not an override.
            _ => return Ok(vec![]),
        };
        let mut edited = vec![];
        for process in self.processes() {
            let Some(key_in_file) = file_key(&process, target, override_key) else {
                continue;
            };
            let (edits_of_key, other_edits): (Vec<_>, Vec<_>) = self
                .edits(&process)?
                .into_iter()
                .partition(|(edited_key, _)| merge::overlap(edited_key, &key_in_file));
            if !edits_of_key.is_empty() {
                edited.push((process, other_edits));
            }
        }
        Ok(edited)
    }

    /// Fails with [`NodeError::Version`] if a newer build wrote any of the configuration files. Call this
    /// before changing anything.
    pub fn check_config_versions(&self) -> Result<(), NodeError> {
        let names = self.processes().into_iter().map(|process| process.name);
        for name in names.chain([PLAN_NAME.to_owned()]) {
            if let Err(error @ NodeError::Version(_)) = document::load::<Table>(&self.conf(&name)) {
                return Err(error);
            }
        }
        Ok(())
    }

    pub(crate) fn lock_exclusive(&self) -> Result<Option<File>, NodeError> {
        self.lock_with(File::lock)
    }

    pub(crate) fn lock_shared(&self) -> Result<Option<File>, NodeError> {
        self.lock_with(File::lock_shared)
    }

    /// Locks `conf/`, or returns `None` if it does not exist. systemd starts all processes at once, and the
    /// lock ensures that each one reads a file and its baseline from the same sync.
    fn lock_with(&self, lock: fn(&File) -> std::io::Result<()>) -> Result<Option<File>, NodeError> {
        let path = self.data.join("conf");
        let directory = match File::open(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            result => result.map_err(NodeError::io("open", &path))?,
        };
        lock(&directory).map_err(NodeError::io("lock", &path))?;
        Ok(Some(directory))
    }

    pub(crate) fn write_spec(&self, file: &SpecFile) -> Result<(), NodeError> {
        let path = SpecFile::path(&self.data);
        if document::read(&path)?.as_deref() == Some(file.text()) {
            return Ok(());
        }
        if SpecFile::is_managed(&self.data) {
            // `conf/cluster.toml` records `joined`, so the spec need not.
            let managed = SpecFile::read(&path)?.and_then(|old| old.spec_as(self.spec.joined).ok());
            if managed == Some(file.parse()?) {
                return Ok(());
            }
            return Err(NodeError::ManagedElsewhere(path));
        }
        Ok(write_private(&path, file.text().as_bytes())?)
    }

    fn write_config(&self, process: &Process, edits: &[Change]) -> Result<(), NodeError> {
        let generated = self.generated(process);
        let mut edited = generated.clone();
        merge::apply(&mut edited, edits);
        self.write_with_baseline(&process.name, &edited, &generated)
    }

    /// Writes the plan and keeps the operator's edits. The file lists only the roles that the first release,
    /// 0.1.0, has, so that the node still starts after a rollback.
    fn write_plan(&self) -> Result<(), NodeError> {
        let path = self.conf(PLAN_NAME);
        let generated = Plan::derive(&Self {
            first_release_only: true,
            ..self.clone()
        });
        let baseline = match document::load(&self.baseline_path(PLAN_NAME))? {
            Some(baseline) => Some(baseline),
            // Release 0.1.0 wrote no baseline, so reconstruct the plan that it generated.
            None => self.first_release_layout()?.as_ref().map(Plan::derive),
        };
        let baseline = baseline.as_ref().unwrap_or(&generated);
        let edited = match document::load::<Plan>(&path)? {
            Some(current) => current.rebased(baseline, &generated),
            None => generated.clone(),
        };
        self.write_with_baseline(
            PLAN_NAME,
            &to_table(&path, &edited)?,
            &to_table(&path, &generated)?,
        )
    }

    fn write_with_baseline(&self, name: &str, edited: &Table, generated: &Table) -> Result<(), NodeError> {
        let path = self.conf(name);
        let baseline = self.baseline_path(name);
        // A symbolic link is managed by another tool. Leave its baseline unchanged too, so that the detected
        // edits stay the same.
        if path.is_symlink() && path.exists() {
            return Ok(());
        }
        // The file is written before its baseline, because a crash in between makes the two differ, and
        // differences count as edits. In this order, the false edits equal the generated values, so they
        // vanish at the next sync. In the opposite order, they would pin the old values permanently.
        write_table(&path, HEADER, edited, &SHARED_TABLES)?;
        write_table(
            &baseline,
            "# Used to detect edits in the parent directory. Do not edit.\n\n",
            generated,
            &SHARED_TABLES,
        )
    }
}

fn to_table(path: &Path, value: &impl Serialize) -> Result<Table, NodeError> {
    Table::try_from(value).map_err(|error| NodeError::parse(path, error))
}

/// Writes `contents` to a TOML file, changing as little of the existing text as possible. New top-level keys
/// are added in `key_order`.
fn write_table(
    path: &Path,
    new_file_header: &str,
    contents: &Table,
    key_order: &[&str],
) -> Result<(), NodeError> {
    let existing = document::read(path)?.zip(document::load::<Table>(path)?);
    let is_new_file = existing.is_none();
    let (old_text, old_contents) = existing.unwrap_or_default();
    if !is_new_file && old_contents == *contents {
        return Ok(());
    }
    let header = if is_new_file { new_file_header } else { "" };
    let text = document::update(&old_text, &old_contents, contents, key_order)
        .map_err(|error| NodeError::parse(path, error))?;
    Ok(write_private(path, format!("{header}{text}").as_bytes())?)
}
