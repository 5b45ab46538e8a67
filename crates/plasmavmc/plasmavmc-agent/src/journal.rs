//! The agent's durable state.
//!
//! Each VM has a small file with its highest epoch, its last assignment, and whether its guest has shut
//! itself down. One more file records which actions were started and how they ended.
//!
//! Files are replaced atomically and synced before the agent acts on them, so a crash leaves either the old
//! or the new record.
//!
//! An *assignment* is the control plane's desired state for a VM. Its *epoch* is a fencing token, which rises
//! when the VM changes node. An *action* is a one-time request from the control plane (the hub), such as a
//! reset.

mod progress;
mod running;

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use std::{fs, io};

use hearth_disk::durable;
use hearth_service::format::Format;
use plasmavmc_client::agent::Assignment;
use plasmavmc_hypervisor::MachineId;
use prost::Message;
use serde::{Deserialize, Serialize};

pub(crate) use progress::{HeldMove, Incoming, Progress, TransferStats};
pub(crate) use running::LiveConfig;

/// Version of the file format. Files with a newer version are rejected.
const FORMAT_VERSION: u32 = 1;
/// Number of action results that are retained. A hub repeats an action within minutes, long before this many
/// others have run.
const MAX_ACTIONS: usize = 1024;
/// How long the record of a removed VM, and thus its highest epoch, is retained.
const REMOVED_VM_RETENTION: Duration = Duration::from_secs(30 * 24 * 3600);
const ACTIONS_FILE: &str = "actions.json";

/// An I/O or format error in a journal file.
#[derive(Debug, thiserror::Error)]
#[error("journal `{path}`")]
pub(crate) struct JournalError {
    path: PathBuf,
    source: io::Error,
}

impl JournalError {
    pub(crate) fn is_disk_full(&self) -> bool {
        self.source.kind() == io::ErrorKind::StorageFull
    }
}

/// The record of one VM.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Entry {
    /// The highest epoch ever assigned. Assignments with a lower epoch are stale, and are rejected.
    pub(crate) highest_epoch: u64,
    /// The last accepted assignment.
    pub(crate) assignment: Option<Assignment>,
    /// Set if the guest has shut itself down. Holds the epoch and the power generation of the assignment at
    /// that time. The guest stays off until an assignment changes one of them, as a request to start it does.
    pub(crate) guest_off: Option<(u64, u64)>,
    /// Whether the VM has been removed from this node. The record remains only for its epoch.
    pub(crate) gone: bool,
    /// The progress of pauses, resets, migrations and disk moves.
    pub(crate) progress: Progress,
}

/// The on-disk form of an [`Entry`].
#[derive(Debug, Serialize, Deserialize)]
struct StoredEntry {
    format: u32,
    highest_epoch: u64,
    /// The protobuf message in hexadecimal.
    assignment: Option<String>,
    guest_off: Option<(u64, u64)>,
    gone: bool,
    #[serde(default, rename = "acts")]
    progress: Progress,
}

/// An action requested by the hub. `outcome` is `None` while the action is in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ActionRecord {
    pub(crate) id: String,
    pub(crate) outcome: Option<Result<(), String>>,
}

/// The directory of journal files.
#[derive(Debug)]
pub(crate) struct Journal {
    dir: PathBuf,
    actions: Mutex<VecDeque<ActionRecord>>,
}

impl Journal {
    /// Opens or creates the journal, and returns every VM's record. A damaged record is an error: treating it
    /// as absent would forget the VM's epoch.
    pub(crate) fn open(dir: &Path) -> Result<(Self, Vec<(MachineId, Entry)>), JournalError> {
        let dir_error = |source| JournalError {
            path: dir.to_owned(),
            source,
        };
        durable::create_dir_all(dir, durable::DEFAULT_DIR_MODE).map_err(dir_error)?;
        let mut entries = Vec::new();
        for file in fs::read_dir(dir).map_err(dir_error)? {
            let path = file.map_err(dir_error)?.path();
            let Some(id) = vm_id_of_file(&path) else {
                continue;
            };
            let entry = read_entry(&path).map_err(|source| JournalError {
                path: path.clone(),
                source,
            })?;
            if entry.gone && is_past_retention(&path) {
                // No stale assignment can arrive after this long.
                let _ = fs::remove_file(&path);
                continue;
            }
            entries.push((id, entry));
        }
        let actions = match fs::read(dir.join(ACTIONS_FILE)) {
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(|e| dir_error(invalid_data(e)))?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => VecDeque::new(),
            Err(error) => return Err(dir_error(error)),
        };
        let journal = Self {
            dir: dir.to_owned(),
            actions: Mutex::new(actions),
        };
        Ok((journal, entries))
    }

    /// Stores the record of a VM. It is durable when this returns.
    pub(crate) fn put(&self, id: &MachineId, entry: &Entry) -> Result<(), JournalError> {
        let stored = StoredEntry {
            format: FORMAT_VERSION,
            highest_epoch: entry.highest_epoch,
            assignment: entry.assignment.as_ref().map(|a| hex::encode(a.encode_to_vec())),
            guest_off: entry.guest_off,
            gone: entry.gone,
            progress: entry.progress.clone(),
        };
        self.write(&format!("{id}.vm"), &stored)
    }

    /// Returns the record of an action that was started earlier.
    pub(crate) fn action(&self, id: &str) -> Option<ActionRecord> {
        let actions = self.actions.lock().unwrap_or_else(PoisonError::into_inner);
        actions.iter().find(|a| a.id == id).cloned()
    }

    /// Durably records the start or the outcome of an action.
    pub(crate) fn put_action(&self, record: ActionRecord) -> Result<(), JournalError> {
        let mut actions = self.actions.lock().unwrap_or_else(PoisonError::into_inner);
        actions.retain(|a| a.id != record.id);
        if actions.len() >= MAX_ACTIONS {
            actions.pop_front();
        }
        actions.push_back(record);
        // Write while holding the lock, so that an older list cannot overwrite a newer one. The write is
        // small.
        self.write(ACTIONS_FILE, &*actions)
    }

    fn write<T: Serialize>(&self, name: &str, value: &T) -> Result<(), JournalError> {
        let path = self.dir.join(name);
        let bytes = serde_json::to_vec(value).map_err(|e| JournalError {
            path: path.clone(),
            source: io::Error::other(e),
        })?;
        durable::write(&path, &bytes, 0o600).map_err(|source| JournalError { path, source })
    }
}

/// Returns the VM whose record is at `path`, or `None` if the file is not named `VM_ID.vm`.
fn vm_id_of_file(path: &Path) -> Option<MachineId> {
    let file_name = path.file_name()?.to_str()?;
    let id = file_name.strip_suffix(".vm")?;
    MachineId::try_from(id.to_owned()).ok()
}

fn is_past_retention(path: &Path) -> bool {
    let Ok(modified_at) = fs::metadata(path).and_then(|metadata| metadata.modified()) else {
        return false;
    };
    modified_at.elapsed().is_ok_and(|age| age > REMOVED_VM_RETENTION)
}

fn invalid_data(error: impl std::error::Error + Send + Sync + 'static) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

fn read_entry(path: &Path) -> io::Result<Entry> {
    let bytes = fs::read(path)?;
    // The caller adds the path to the error.
    let location = "";
    Format::new("the journal entry", FORMAT_VERSION).check_json(location, "format", &bytes)?;
    let stored: StoredEntry = serde_json::from_slice(&bytes).map_err(invalid_data)?;
    let assignment = match stored.assignment {
        Some(text) => {
            let bytes = hex::decode(text).map_err(invalid_data)?;
            Some(Assignment::decode(bytes.as_slice()).map_err(invalid_data)?)
        }
        None => None,
    };
    Ok(Entry {
        highest_epoch: stored.highest_epoch,
        assignment,
        guest_off: stored.guest_off,
        gone: stored.gone,
        progress: stored.progress,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_round_trip() {
        let dir = tempfile::tempdir().unwrap();
        let id = MachineId::try_from("vm-1".to_owned()).unwrap();
        let assignment = Assignment {
            vm_id: "vm-1".to_owned(),
            epoch: 4,
            generation: 9,
            ..Default::default()
        };
        let entry = Entry {
            highest_epoch: 4,
            assignment: Some(assignment),
            guest_off: Some((4, 8)),
            gone: false,
            progress: Progress {
                copied_volumes: None,
                held_move: None,
                running: None,
                resets: 2,
                pending_reset: Some((3, 4711)),
                paused_by_agent: true,
                handed_over: Some((
                    5,
                    TransferStats {
                        sent_bytes: 1 << 20,
                        disk_bytes: 0,
                        paused_ms: 90,
                    },
                )),
                incoming: Some(Incoming {
                    epoch: 4,
                    at_ms: Some(1000),
                    paused_ms: Some(30),
                }),
            },
        };
        let record = ActionRecord {
            id: "a".to_owned(),
            outcome: None,
        };
        {
            let (journal, entries) = Journal::open(dir.path()).unwrap();
            assert!(entries.is_empty());
            journal.put(&id, &entry).unwrap();
            journal.put_action(record.clone()).unwrap();
        }
        let (journal, entries) = Journal::open(dir.path()).unwrap();
        assert_eq!(entries, [(id, entry)]);
        assert_eq!(journal.action("a"), Some(record));

        // Fill the list in memory, which avoids a write for each action. One more action then evicts `a`.
        for n in 0..MAX_ACTIONS {
            let actions = &mut *journal.actions.lock().unwrap();
            actions.push_back(ActionRecord {
                id: n.to_string(),
                outcome: Some(Ok(())),
            });
        }
        journal
            .put_action(ActionRecord {
                id: "b".to_owned(),
                outcome: Some(Ok(())),
            })
            .unwrap();
        assert_eq!(journal.action("a"), None, "the oldest action is evicted first");
    }

    #[test]
    fn only_old_records_of_removed_vms_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let ids = ["new-gone", "old-gone", "old-kept"].map(|n| MachineId::try_from(n.to_owned()).unwrap());
        let (journal, _) = Journal::open(dir.path()).unwrap();
        for id in &ids {
            let gone = id.as_str().ends_with("gone");
            let entry = Entry {
                gone,
                ..Entry::default()
            };
            journal.put(id, &entry).unwrap();
            if id.as_str().starts_with("old") {
                let file = fs::File::options()
                    .write(true)
                    .open(dir.path().join(format!("{id}.vm")))
                    .unwrap();
                file.set_modified(std::time::SystemTime::now() - 2 * REMOVED_VM_RETENTION)
                    .unwrap();
            }
        }
        let (_, mut entries) = Journal::open(dir.path()).unwrap();
        entries.sort_by(|a, b| a.0.cmp(&b.0));
        assert_eq!(
            entries.iter().map(|e| e.0.as_str()).collect::<Vec<_>>(),
            ["new-gone", "old-kept"]
        );
    }

    #[test]
    fn newer_format_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let text = br#"{"format":2,"highest_epoch":1,"assignment":null,"guest_off":null,"gone":false}"#;
        fs::write(dir.path().join("vm-1.vm"), text).unwrap();
        let error = Journal::open(dir.path()).err().unwrap().source;
        assert!(error.to_string().contains("has format version 2"), "{error}");
    }

    #[test]
    fn records_survive_a_power_cut() {
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        let (journal, _) = Journal::open(&scenario.dir().join("journal")).unwrap();
        journal.put(&crate::vm_tests::id(), &Entry::default()).unwrap();
        scenario.acknowledge("put");
        journal
            .put_action(ActionRecord {
                id: "a".to_owned(),
                outcome: None,
            })
            .unwrap();
        scenario.acknowledge("put an action");
    }

    #[test]
    fn damaged_record_is_an_error() {
        let entry = |assignment: &str| {
            format!(
                r#"{{"format":1,"highest_epoch":1,"assignment":"{assignment}","guest_off":null,"gone":false}}"#
            )
        };
        for (name, text, is_readable) in [
            // Protobuf: the tag of field 2, and the value 1.
            ("vm-1.vm", entry("1001"), true),
            ("vm-1.vm", entry("not hexadecimal"), false),
            // The tag without its value.
            ("vm-1.vm", entry("10"), false),
            ("vm-1.vm", "{".to_owned(), false),
            (ACTIONS_FILE, "[]".to_owned(), true),
            (ACTIONS_FILE, "[".to_owned(), false),
        ] {
            let dir = tempfile::tempdir().unwrap();
            fs::write(dir.path().join(name), &text).unwrap();
            assert_eq!(Journal::open(dir.path()).is_ok(), is_readable, "{text}");
        }
    }
}
