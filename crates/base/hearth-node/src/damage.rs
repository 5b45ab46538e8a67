//! The files in which a Chainfire member or a FlareDB store records its damage and its repair. The process
//! writes them (`replica-repair`), and the monitor reports them.
//!
//! ```text
//!   DIR/repair.json     exists from the discovery of the damage until the replica is rebuilt
//!   DIR/damaged-TIME/   the damaged files and a file `reason`, until someone deletes them
//!   DIR/peers           the addresses at which a Chainfire member asks for its rebuild
//! ```

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use hearth_disk::durable;
use hearth_text::format;
use serde::{Deserialize, Serialize};

use crate::stored::StoreKind;
use crate::{Layout, Process};

pub const REPAIR_FILE: &str = "repair.json";
pub const PEERS_FILE: &str = "peers";
/// Begins the name of a directory with files that were set aside.
pub const ARCHIVE_PREFIX: &str = "damaged-";
/// The file in such a directory that describes the damage.
pub const REASON_FILE: &str = "reason";
const RUNBOOK: &str = "docs/runbooks/damaged-store.md";

/// How far a repair has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RepairPhase {
    /// The files are in place, and the cluster may still count on them.
    Damaged,
    /// The cluster has removed the replica, and its files are being moved.
    SettingAside,
    /// The directory belongs to a new replica.
    Rebuilding,
}

/// A replica's place in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaIdentity {
    /// 0 if the cluster no longer listed the replica when its repair began.
    pub id: u64,
    pub is_voter: bool,
}

/// What keeps a damaged replica from being rebuilt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RepairObstacle {
    /// Some of the data has no other replica.
    OnlyCopy,
    /// Too few of the other replicas are running and intact.
    NoMajority,
    /// An operator has removed the replica, or is doing so.
    Removed,
    /// The disk has no room for a second copy.
    NoSpace { missing_bytes: u64 },
    /// A part of the store is on a file system of its own, so it cannot be moved.
    MountPoint { path: PathBuf },
    /// The replica has been rebuilt too often.
    Repeated,
    /// The cluster has not finished a step yet.
    Pending { step: String },
}

/// The contents of [`REPAIR_FILE`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repair {
    pub found_ms: u64,
    pub reason: String,
    pub phase: RepairPhase,
    /// The files may give wrong results without failing a checksum, so they must never be opened.
    pub is_unusable: bool,
    /// An operator has asked for the rebuild, so it also takes place if the replica was removed.
    pub is_requested: bool,
    /// The replica whose removal this repair has asked for. It is recorded before the request is sent.
    pub replaced: Option<ReplicaIdentity>,
    pub obstacle: Option<RepairObstacle>,
}

impl Repair {
    #[must_use]
    pub fn new(reason: String) -> Self {
        Self {
            found_ms: hearth_service::clock::now_ms(),
            reason,
            phase: RepairPhase::Damaged,
            is_unusable: false,
            is_requested: false,
            replaced: None,
            obstacle: None,
        }
    }

    /// Reads the record in `dir`. If it is malformed, nothing is known about the files, and the repair starts
    /// over.
    ///
    /// # Errors
    /// Fails if the record exists and cannot be read.
    pub fn load(dir: &Path) -> io::Result<Option<Self>> {
        let path = dir.join(REPAIR_FILE);
        let bytes = match fs::read(&path) {
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
                ) =>
            {
                return Ok(None);
            }
            result => result?,
        };
        Ok(Some(serde_json::from_slice(&bytes).unwrap_or_else(|_| Self {
            is_unusable: true,
            ..Self::new(format!("`{}` is malformed", path.display()))
        })))
    }

    /// # Errors
    /// Fails if the record cannot be written.
    pub fn save(&self, dir: &Path) -> io::Result<()> {
        durable::write(&dir.join(REPAIR_FILE), &serde_json::to_vec(self)?, 0o666)
    }

    /// Returns what an operator should do.
    fn fix(&self, kind: StoreKind, dir: &Path) -> String {
        let dir = dir.display();
        let obstacle = self
            .obstacle
            .as_ref()
            .filter(|_| self.phase == RepairPhase::Damaged);
        let action = match obstacle {
            None => return "wait: it is being rebuilt from the other replicas".to_owned(),
            Some(RepairObstacle::Pending { step }) => return format!("wait for its rebuild: {step}"),
            Some(RepairObstacle::OnlyCopy) if kind == StoreKind::Chainfire => format!(
                "there is no other copy: try `hearth chainfire backup FILE`, run `hearth down`, move {dir} out of the \
                 data directory, and run `hearth chainfire restore` with the newest backup"
            ),
            Some(RepairObstacle::OnlyCopy) => format!(
                "there is no other copy: try `hearth db backup` for each database, run `hearth down`, move {dir} out \
                 of the data directory, and run `hearth up`, `hearth db recover --yes` and `hearth db restore`"
            ),
            Some(RepairObstacle::NoMajority) => {
                "its rebuild needs a majority of intact replicas: start the control-plane nodes that are down, or \
                 add one if there are only two; if most replicas are damaged, follow the runbook, which keeps \
                 all machines"
                    .to_owned()
            }
            Some(RepairObstacle::Removed) => format!(
                "it is being removed from the cluster, or has been; to use it again, run `hearth down`, move {dir} out \
                 of the data directory, and treat its data as missing"
            ),
            Some(RepairObstacle::NoSpace { missing_bytes }) => format!(
                "free {} on the disk of {dir}, and it is rebuilt by itself",
                format::rounded_size(*missing_bytes)
            ),
            Some(RepairObstacle::MountPoint { path }) => format!(
                "{} is a mount point, so it cannot be set aside: run `hearth down`, move its contents away, and \
                 treat the data as missing",
                path.display()
            ),
            Some(RepairObstacle::Repeated) => format!(
                "it keeps getting damaged: check the disk and the memory, then delete {dir}/{ARCHIVE_PREFIX}*"
            ),
        };
        format!("{action} ({RUNBOOK})")
    }
}

/// Returns the recorded peer addresses of a Chainfire member's cluster. The file is only a hint, so an
/// unreadable one has none.
#[must_use]
pub fn read_peers(dir: &Path) -> BTreeSet<String> {
    let bytes = fs::read(dir.join(PEERS_FILE)).unwrap_or_default();
    String::from_utf8_lossy(&bytes)
        .lines()
        .map(str::to_owned)
        .collect()
}

/// Records the peer addresses of a Chainfire member's cluster, unless they are recorded already.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn save_peers(dir: &Path, addresses: &BTreeSet<String>) -> io::Result<()> {
    if read_peers(dir) == *addresses {
        return Ok(());
    }
    let lines: String = addresses
        .iter()
        .flat_map(|address| [address.as_str(), "\n"])
        .collect();
    durable::write(&dir.join(PEERS_FILE), lines.as_bytes(), 0o666)
}

/// Lists the directories in `dir` that hold files that were set aside, oldest first.
#[must_use]
pub fn archives(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(ARCHIVE_PREFIX))
        .map(|entry| entry.path())
        .collect();
    paths.sort();
    paths
}

/// Present or past damage of a process's store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreDamage {
    pub process: String,
    /// The store works again, and only the files that it has set aside are left.
    pub is_repaired: bool,
    pub cause: String,
    pub fix: String,
}

impl Layout {
    /// Returns the damage of all processes' stores.
    #[must_use]
    pub fn damaged_stores(&self) -> Vec<StoreDamage> {
        let processes = self.processes();
        processes
            .iter()
            .filter_map(|process| self.store_damage(process))
            .collect()
    }

    fn store_damage(&self, process: &Process) -> Option<StoreDamage> {
        let (kind, dir) = self.store_location(process)?;
        let name = &process.name;
        // The process itself reports a record that cannot be read.
        if let Ok(Some(repair)) = Repair::load(&dir) {
            return Some(StoreDamage {
                process: name.clone(),
                is_repaired: false,
                cause: format!("{name} has a damaged file: {}", repair.reason),
                fix: repair.fix(kind, &dir),
            });
        }
        let archives = archives(&dir);
        let reason = fs::read_to_string(archives.last()?.join(REASON_FILE)).unwrap_or_default();
        let paths = Vec::from_iter(archives.iter().map(|path| path.display().to_string()));
        Some(StoreDamage {
            process: name.clone(),
            is_repaired: true,
            cause: format!(
                "{name} has repaired itself, and kept the damaged files: {}",
                reason.trim()
            ),
            fix: format!(
                "check the disk and the memory of the machine, then delete {}",
                paths.join(" ")
            ),
        })
    }
}
