//! Detects data that a node once had and that is now missing, for example because a file system is not
//! mounted yet.
//!
//! A *store* is the data that a process keeps on disk and cannot rebuild by itself. An empty directory could
//! mean either a first start or a lost disk. To tell them apart, `conf/.stores/` holds a *record*, an empty
//! file, for each process that has created its store. A recorded store is never created again until an
//! administrator accepts the loss.
//!
//! A part of a store is *absent* if it is not on disk, as before the first start. It is *missing* if it is also
//! known to have existed.
//!
//! Chainfire is the cluster's etcd-compatible database, FlareDB its distributed database, and PlasmaVMC its
//! VM service.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use hearth_disk::durable;

use crate::damage::{self, Repair, RepairPhase};
use crate::{Layout, NodeError, Process};

const RECORDS_DIR: &str = "conf/.stores";
/// Releases before the records were introduced created stores without recording them. This file in the
/// records directory is written once those stores have been recorded too.
const RECORDS_COMPLETE_FILE: &str = ".complete";
/// On a node from an earlier release, any of these paths shows that its processes have run.
const EARLIER_RUN_PATHS: [&str; 5] = [
    "admin-credentials",
    "aegis",
    "run/started",
    "log/supervisor.log",
    "run/chainfire-1.toml",
];
/// The file in which a Chainfire member keeps its identity.
const CHAINFIRE_IDENTITY_FILE: &str = "member";
/// The file in which a FlareDB store keeps its identity.
const FLAREDB_IDENTITY_FILE: &str = "store";
/// The file with which Chainfire reserves disk space.
pub const CHAINFIRE_BALLAST_FILE: &str = "reserve";
/// Begins the name of a directory with what was left of a store whose loss was accepted.
pub const LOSS_ARCHIVE_PREFIX: &str = "before-loss-";
/// The file in which a FlareDB store keeps its access rules.
const FLAREDB_RULES_FILE: &str = "rules";

/// The kinds of data that a process keeps in its data directory and cannot rebuild by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreKind {
    /// A Chainfire member's log and state.
    Chainfire,
    /// A FlareDB store's log and state.
    FlareDb,
    /// PlasmaVMC's image files.
    Images,
}

/// Returns whether a directory has an entry whose name matches `predicate`. An unreadable directory counts as
/// having one; the process that uses it reports the error.
fn has_entry(dir: &Path, predicate: impl Fn(&str) -> bool) -> bool {
    match fs::read_dir(dir) {
        Ok(entries) => entries
            .flatten()
            .any(|entry| predicate(&entry.file_name().to_string_lossy())),
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    }
}

/// Returns whether a directory is absent or empty. `lost+found`, which a new file system has, is ignored.
#[must_use]
pub fn is_empty(dir: &Path) -> bool {
    !has_entry(dir, |name| name != "lost+found")
}

/// Whether a repair has given up the files in `dir`. They are never opened again, so none of them is missing.
fn is_given_up(dir: &Path) -> bool {
    let repair = Repair::load(dir).ok().flatten();
    repair.is_some_and(|repair| match repair.phase {
        RepairPhase::Damaged => repair.is_unusable,
        RepairPhase::SettingAside => true,
        RepairPhase::Rebuilding => false,
    })
}

/// Whether a repair is creating a new replica in `dir`.
fn is_being_rebuilt(dir: &Path) -> bool {
    let repair = Repair::load(dir).ok().flatten();
    repair.is_some_and(|repair| repair.phase == RepairPhase::Rebuilding)
}

impl StoreKind {
    /// Returns the kind of store that a role has, if any. Agents have none, because they report missing disks
    /// individually.
    #[must_use]
    pub fn of(role: &str) -> Option<Self> {
        match role {
            "chainfire" => Some(Self::Chainfire),
            "flaredb-server" => Some(Self::FlareDb),
            "plasmavmc" => Some(Self::Images),
            _ => None,
        }
    }

    /// Returns the first part of a complete store that does not exist or is empty in `dir`.
    fn absent_part(self, dir: &Path) -> Option<PathBuf> {
        let parts: &[&str] = if self == Self::Images {
            &["images"]
        } else {
            &["raft", "state"]
        };
        if is_empty(dir) {
            return Some(dir.to_owned());
        }
        for part in parts {
            let part_dir = dir.join(part);
            if is_empty(&part_dir) {
                return Some(part_dir);
            }
        }
        let identity_file = dir.join(FLAREDB_IDENTITY_FILE);
        if self == Self::FlareDb && matches!(identity_file.try_exists(), Ok(false)) {
            return Some(identity_file);
        }
        None
    }

    /// Returns the missing part of a store whose remaining files prove that it was once complete.
    #[must_use]
    pub fn proven_missing_part(self, dir: &Path) -> Option<PathBuf> {
        if self.was_once_complete(dir) && !is_given_up(dir) {
            self.absent_part(dir)
        } else {
            None
        }
    }

    /// Returns whether `dir` has a file that is written only after the first start has created all parts of
    /// the store.
    fn was_once_complete(self, dir: &Path) -> bool {
        // The first start creates the Raft log last.
        let has_log = has_entry(&dir.join("raft"), |name| name.ends_with(".raftlog"));
        match self {
            // Chainfire writes its state only once `raft/` has contents.
            Self::Chainfire => {
                has_log || !is_empty(&dir.join("state")) || dir.join(CHAINFIRE_BALLAST_FILE).exists()
            }
            Self::FlareDb => has_log || dir.join(FLAREDB_RULES_FILE).exists(),
            Self::Images => false,
        }
    }
}

/// A store or key that once existed and is now missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MissingNodeData {
    /// The process that owns the store. Empty if a key is missing, because no single process owns a key.
    pub process: String,
    /// A description of what is missing.
    pub cause: String,
    /// How to recover the data, and what to do if it is lost.
    pub fix: String,
    /// Whether the process may start despite the missing data. Only a Chainfire member that joined an
    /// existing cluster may. That is safe, because it creates a new store only if the cluster has added it
    /// again.
    pub may_start_empty: bool,
}

impl MissingNodeData {
    fn for_store(kind: StoreKind, process: &str, path: &Path) -> Self {
        let accept = format!("`hearth up --accept-data-loss {process}`");
        let if_lost = match kind {
            StoreKind::Chainfire => {
                format!("run {accept} while a majority of the members runs, or restore a backup")
            }
            StoreKind::FlareDb => "run `hearth db recover` on that node".to_owned(),
            StoreKind::Images => format!("run {accept}"),
        };
        Self {
            process: process.to_owned(),
            cause: format!(
                "{} is missing or empty, but {process} has stored data there",
                path.display()
            ),
            fix: format!(
                "mount its file system or move it back, and {process} starts by itself; if it is lost, {if_lost} \
                 (docs/runbooks/missing-data.md)"
            ),
            may_start_empty: false,
        }
    }

    /// Checks for a partly missing store in the data directory of a standalone process, which has no records.
    #[must_use]
    pub fn in_directory(role: &str, process: &str, dir: &Path) -> Option<Self> {
        let kind = StoreKind::of(role)?;
        let missing_path = kind.proven_missing_part(dir)?;
        Some(Self::for_store(kind, process, &missing_path))
    }
}

impl Layout {
    fn record_path(&self, name: &str) -> PathBuf {
        self.data.join(RECORDS_DIR).join(name)
    }

    fn text_setting(&self, process: &Process, table: &str, key: &str) -> Option<String> {
        let config = self.config(process).ok()?;
        let value = config.get(table)?.get(key)?;
        value.as_str().map(str::to_owned)
    }

    /// Returns the kind and directory of a process's store.
    pub(crate) fn store_location(&self, process: &Process) -> Option<(StoreKind, PathBuf)> {
        let kind = StoreKind::of(process.role.name)?;
        let dir = match self.text_setting(process, "service", "data_dir") {
            Some(configured) => PathBuf::from(configured),
            None => self.state_dir(&process.name),
        };
        Some((kind, dir))
    }

    /// Returns whether the process is known to have created its store at some point.
    fn has_created_store(&self, process: &Process, dir: &Path) -> bool {
        self.record_path(&process.name).exists() || self.was_created_by_earlier_release(process, dir)
    }

    /// Returns whether a release that kept no records has created the store in `dir`, judging by the signs
    /// that the process has run.
    fn was_created_by_earlier_release(&self, process: &Process, dir: &Path) -> bool {
        let are_earlier_stores_recorded = self.record_path(RECORDS_COMPLETE_FILE).exists();
        if are_earlier_stores_recorded {
            return false;
        }
        let has_run = self.conf(&process.name).exists()
            && EARLIER_RUN_PATHS.iter().any(|path| self.data.join(path).exists());
        if !has_run {
            return false;
        }
        // If an identity file is there, the directory was not lost, and the first start may merely have been
        // interrupted. The run then proves nothing, and only `StoreKind::was_once_complete` can.
        let identity_files = [CHAINFIRE_IDENTITY_FILE, FLAREDB_IDENTITY_FILE];
        let has_identity_file = identity_files.iter().any(|file| dir.join(file).exists());
        !has_identity_file
    }

    /// Returns what is missing from a process's store, if anything.
    #[must_use]
    pub fn missing_store(&self, process: &Process) -> Option<MissingNodeData> {
        let (kind, dir) = self.store_location(process)?;
        let proven_missing = kind.proven_missing_part(&dir);
        let initial_state = self.text_setting(process, "chainfire", "initial_cluster_state");
        let is_joined_member = initial_state.as_deref() == Some("existing");

        // Leftover files prove that the store was once complete.
        if let Some(path) = proven_missing {
            return Some(MissingNodeData::for_store(kind, &process.name, &path));
        }

        // Without such proof, an absent part is missing only if the process is known to have had a store.
        let absent_part = kind.absent_part(&dir)?;
        if !self.has_created_store(process, &dir) || is_given_up(&dir) || is_being_rebuilt(&dir) {
            return None;
        }
        Some(MissingNodeData {
            // A joined Chainfire member without leftover files can get its data from the cluster.
            may_start_empty: is_joined_member,
            ..MissingNodeData::for_store(kind, &process.name, &absent_part)
        })
    }

    /// Returns what is missing from the stores of all processes.
    #[must_use]
    pub fn missing_stores(&self) -> Vec<MissingNodeData> {
        self.processes()
            .iter()
            .filter_map(|process| self.missing_store(process))
            .collect()
    }

    /// Reports a missing CA certificate or seal key, which encrypts a service's secrets. They must not be
    /// regenerated, because new ones could not open the cluster's data.
    #[must_use]
    pub fn missing_keys(&self) -> Option<MissingNodeData> {
        let mut required = vec!["ca.crt"];
        if self.spec.runs("aegis") {
            required.push("seal.key");
        }
        if self.spec.runs("flashdns") {
            required.push("dns-seal.key");
        }
        let missing: Vec<&str> = required
            .into_iter()
            .filter(|file| matches!(self.pki(file).try_exists(), Ok(false)))
            .collect();
        // A node that is still being created does not have its keys yet.
        if missing.is_empty() || !Self::exists(&self.data) {
            return None;
        }
        Some(MissingNodeData {
            process: String::new(),
            cause: format!("{} no longer has {}", self.data.join("pki").display(), missing.join(", ")),
            fix: "mount its file system, or copy the files from another control-plane node, then run `hearth up`; if they \
                  are lost, restore a cluster backup (docs/runbooks/missing-data.md)".to_owned(),
            may_start_empty: false,
        })
    }

    /// Returns whether a process has no store, or has a record of having created it.
    #[must_use]
    pub fn is_store_recorded(&self, process: &Process) -> bool {
        StoreKind::of(process.role.name).is_none() || self.record_path(&process.name).exists()
    }

    /// Writes a record for each store that exists now or was created by an earlier release.
    pub fn record_stores(&self) -> Result<(), NodeError> {
        for process in self.processes() {
            if self.needs_record(&process) {
                self.ensure_record(&process.name)?;
            }
        }
        // This file is written last, so that a crash cannot leave it in place while records are missing.
        self.ensure_record(RECORDS_COMPLETE_FILE)
    }

    fn needs_record(&self, process: &Process) -> bool {
        if self.is_store_recorded(process) {
            return false;
        }
        let Some((kind, dir)) = self.store_location(process) else {
            return false;
        };
        let is_complete = kind.absent_part(&dir).is_none();
        is_complete || self.has_created_store(process, &dir)
    }

    fn ensure_record(&self, name: &str) -> Result<(), NodeError> {
        let path = self.record_path(name);
        if path.exists() {
            return Ok(());
        }
        durable::create_dir_all(&self.data.join(RECORDS_DIR), durable::DEFAULT_DIR_MODE)
            .and_then(|()| create_record(&path))
            .map_err(NodeError::io("create", &path))?;
        Ok(())
    }

    /// Lets a process whose store is missing start with an empty store. Any remaining log or state files are
    /// moved to a subdirectory.
    pub fn accept_loss(&self, process: &Process) -> Result<(), NodeError> {
        let Some((kind, dir)) = self.store_location(process) else {
            return Ok(());
        };
        if self.missing_store(process).is_none() {
            return Ok(());
        }
        self.record_stores()?;
        // The process does not start while the record exists and the store is incomplete. The record is
        // therefore kept until all files have been moved, so that after a crash the process cannot start on
        // half-moved files. A partial store may have no record yet, so one is created first.
        let record = self.record_path(&process.name);
        create_record(&record).map_err(NodeError::io("create", &record))?;
        if kind != StoreKind::Images && !is_empty(&dir) {
            move_contents_aside(&dir).map_err(NodeError::io("move aside the contents of", &dir))?;
        }
        durable::remove_file(&record).map_err(NodeError::io("remove", &record))
    }

    /// Makes a Chainfire member whose store is missing replace itself with a new member. It asks the members at
    /// the addresses `peers`, and so never creates a cluster. Any remaining files are moved to a subdirectory.
    pub fn request_rebuild(&self, process: &Process, peers: &BTreeSet<String>) -> Result<(), NodeError> {
        let (Some((_, dir)), Some(missing)) = (self.store_location(process), self.missing_store(process))
        else {
            return Ok(());
        };
        // The record keeps the process from starting on half-moved files, as in `accept_loss`.
        self.ensure_record(&process.name)?;
        let repair = Repair {
            is_unusable: true,
            is_requested: true,
            ..Repair::new(missing.cause)
        };
        let request = || {
            durable::create_dir_all(&dir, durable::DEFAULT_DIR_MODE)?;
            if !is_empty(&dir) {
                move_contents_aside(&dir)?;
            }
            damage::save_peers(&dir, peers)?;
            repair.save(&dir)
        };
        request().map_err(NodeError::io("prepare the rebuild of", &dir))
    }
}

fn create_record(path: &Path) -> io::Result<()> {
    File::create(path)?;
    durable::sync_parent(path)
}

/// Moves the contents of `dir` into a new subdirectory. Nothing leaves `dir`, and empty directories stay in
/// place, because they may be mount points.
fn move_contents_aside(dir: &Path) -> io::Result<()> {
    let archive_dir = dir.join(format!(
        "{LOSS_ARCHIVE_PREFIX}{}",
        hearth_service::clock::now_ms()
    ));
    durable::create_dir_all(&archive_dir, durable::DEFAULT_DIR_MODE)?;
    for entry in fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()? {
        let is_archive = entry
            .file_name()
            .to_string_lossy()
            .starts_with(LOSS_ARCHIVE_PREFIX);
        if !is_archive && !is_empty(&entry.path()) {
            durable::rename(&entry.path(), &archive_dir.join(entry.file_name()))?;
        }
    }
    Ok(())
}
