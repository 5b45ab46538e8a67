//! The result of each copy's last check, and the position of its unfinished scrub.
//!
//! The ledger is written before a change is reported, so a restart of the agent neither forgets damage nor starts
//! a scrub over. Without its file, the older copies are simply scrubbed again.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hearth_disk::durable;
use hearth_scrub::is_due;
use hearth_service::clock;
use plasmavmc_client::agent::{CopyCheck, IntegrityReport};
use plasmavmc_client::integrity::CopyId;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};

const LEDGER_FILE: &str = "integrity.json";
/// The same damage is recorded at most this often, because a guest may meet it with each request.
const MIN_REPEAT_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LedgerEntry {
    /// `None` if the copy has no result. Such an entry is due for a scrub.
    pub(super) checked_at_ms: Option<i64>,
    pub(super) damage: Option<Damage>,
    pub(super) position: Option<ScrubPosition>,
    /// When a cached image was last repaired.
    pub(super) repaired_at_ms: Option<i64>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Damage {
    pub(crate) detail: String,
    /// Whether `check_layers` fails. The disk is then not used, and the damage ends when that check passes.
    pub(super) counts_as_missing: bool,
}

impl Damage {
    pub(crate) const fn new(detail: String) -> Self {
        Self {
            detail,
            counts_as_missing: false,
        }
    }
}

/// Where a scrub continues.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ScrubPosition {
    /// In a file of a disk, or in a disk of a replica.
    Reading { name: String, offset: u64 },
    /// In the comparison of a disk with its replica.
    Comparing { offset: u64 },
}

/// By the text of a [`CopyId`].
pub(crate) type Entries = BTreeMap<String, LedgerEntry>;

#[derive(Debug)]
pub(crate) struct Ledger {
    path: PathBuf,
    entries: watch::Sender<Entries>,
    /// `None` until a server has sent the interval, and while scrubs are turned off.
    scrub_interval: watch::Sender<Option<Duration>>,
    /// Starts a survey now.
    pub(crate) survey_requests: Notify,
}

fn now_ms() -> i64 {
    clock::now_ms().cast_signed()
}

impl Ledger {
    pub(crate) fn open(data_dir: &Path) -> Self {
        let path = data_dir.join(LEDGER_FILE);
        let stored = std::fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        let entries = stored.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%error, "cannot read the results of earlier scrubs");
            }
            Entries::new()
        });
        Self {
            path,
            entries: watch::Sender::new(entries),
            scrub_interval: watch::Sender::default(),
            survey_requests: Notify::new(),
        }
    }

    pub(super) fn scrub_interval(&self) -> Option<Duration> {
        *self.scrub_interval.borrow()
    }

    /// 0 turns scrubs off.
    pub(crate) fn set_scrub_interval(&self, seconds: u64) {
        self.scrub_interval
            .send_replace((seconds > 0).then(|| Duration::from_secs(seconds)));
        self.survey_requests.notify_one();
    }

    /// Returns a receiver that is notified immediately, and then after each change.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Entries> {
        let mut changes = self.entries.subscribe();
        changes.mark_changed();
        changes
    }

    pub(crate) fn report(&self) -> IntegrityReport {
        let check = |(copy, entry): (&String, &LedgerEntry)| {
            let damage = entry.damage.as_ref();
            Some(CopyCheck {
                copy: copy.clone(),
                checked_at_ms: entry.checked_at_ms?,
                damage: damage.map(|damage| damage.detail.clone()).unwrap_or_default(),
                counts_as_missing: damage.is_some_and(|damage| damage.counts_as_missing),
            })
        };
        IntegrityReport {
            checks: self.entries.borrow().iter().filter_map(check).collect(),
        }
    }

    pub(super) fn entry(&self, copy: &CopyId) -> Option<LedgerEntry> {
        self.entries.borrow().get(&copy.to_string()).cloned()
    }

    pub(crate) fn damage(&self, copy: &CopyId) -> Option<Damage> {
        self.entry(copy)?.damage
    }

    /// Also voids a scrub in progress, which may have passed the damaged place before the damage occurred.
    pub(crate) fn record_damage(&self, copy: &CopyId, damage: Damage) {
        let old = self.entry(copy).unwrap_or_default();
        let is_recent = old
            .checked_at_ms
            .is_some_and(|at_ms| !is_due(MIN_REPEAT_INTERVAL, at_ms));
        match &old.damage {
            Some(known) if *known == damage && is_recent => return,
            Some(known) if known.counts_as_missing && !damage.counts_as_missing => return,
            Some(_) => {}
            None => tracing::error!(%copy, damage = damage.detail, "found damage"),
        }
        let entry = LedgerEntry {
            checked_at_ms: Some(now_ms()),
            damage: Some(damage),
            ..LedgerEntry::default()
        };
        self.update(|entries| drop(entries.insert(copy.to_string(), entry)));
    }

    /// Records whether a check that is repeated often sees damage. A copy whose damage has ended is due for a
    /// scrub, which shows whether the repair has worked.
    pub(crate) fn set_damage(&self, copy: &CopyId, damage: Option<Damage>) {
        if self.damage(copy) == damage {
            return;
        }
        match damage {
            Some(damage) => self.record_damage(copy, damage),
            None => self.update(|entries| drop(entries.insert(copy.to_string(), LedgerEntry::default()))),
        }
    }

    /// Records that a damaged copy has been repaired, and then found intact.
    pub(super) fn record_repair(&self, copy: &CopyId) {
        let entry = LedgerEntry {
            checked_at_ms: Some(now_ms()),
            repaired_at_ms: Some(now_ms()),
            ..LedgerEntry::default()
        };
        self.update(|entries| drop(entries.insert(copy.to_string(), entry)));
    }

    /// A repair changes the disks that rest on the image, and no dirty bitmap records that. An export from before
    /// the repair may have the damage, so it cannot be the base of an incremental one.
    pub(crate) fn is_image_repaired_since(&self, sha256: &str, time_ms: i64) -> bool {
        let entry = self.entry(&CopyId::Image(sha256.to_ascii_lowercase()));
        let repaired_at_ms = entry.and_then(|entry| entry.repaired_at_ms);
        repaired_at_ms.is_some_and(|repaired_at_ms| repaired_at_ms >= time_ms)
    }

    /// Records a scrub that began when the copy's entry was `before`, unless a newer result has voided it.
    /// `position` is `None` if the scrub has read everything and found no damage.
    pub(super) fn record_scrub(&self, copy: &CopyId, before: &LedgerEntry, position: Option<ScrubPosition>) {
        self.update(|entries| {
            let entry = entries.entry(copy.to_string()).or_default();
            if entry.checked_at_ms != before.checked_at_ms {
                return;
            }
            if position.is_none() {
                entry.checked_at_ms = Some(now_ms());
                entry.damage = None;
            }
            entry.position = position;
        });
    }

    /// Removes the entries of the copies for which `exists` is false. Unless the list of copies `is_complete`,
    /// damage is kept, because failing storage hides the very copies that it has damaged.
    pub(super) fn retain(&self, is_complete: bool, exists: impl Fn(&CopyId) -> bool) {
        self.update(|entries| {
            entries.retain(|copy, entry| {
                let is_listed = CopyId::parse(copy).is_some_and(|copy| exists(&copy));
                is_listed || (!is_complete && entry.damage.is_some())
            });
        });
    }

    /// A change that cannot be written is reported all the same, because a failing disk is what it is about.
    fn update(&self, edit: impl FnOnce(&mut Entries)) {
        self.entries.send_if_modified(|entries| {
            let before = entries.clone();
            edit(entries);
            if *entries == before {
                return false;
            }
            let written = serde_json::to_vec(entries)
                .map_err(io::Error::from)
                .and_then(|bytes| durable::write(&self.path, &bytes, 0o600));
            if let Err(error) = written {
                tracing::warn!(%error, "cannot store the result of a check");
            }
            true
        });
    }
}

#[cfg(test)]
mod guard_tests {
    use super::*;

    #[test]
    fn damage_is_kept_while_its_storage_cannot_be_listed() {
        let directory = tempfile::tempdir().unwrap();
        let ledger = Ledger::open(directory.path());
        let copy = CopyId::Volume("data".to_owned());
        ledger.record_damage(&copy, Damage::new("a failed write".to_owned()));
        for is_complete in [false, true] {
            ledger.retain(is_complete, |_| false);
            assert_eq!(ledger.damage(&copy).is_none(), is_complete);
        }
    }

    #[test]
    fn the_repair_of_an_image_outlasts_scrubs_and_restarts() {
        let directory = tempfile::tempdir().unwrap();
        let ledger = Ledger::open(directory.path());
        let copy = CopyId::Image("ab".to_owned());
        let before_ms = now_ms();
        assert!(!ledger.is_image_repaired_since("ab", before_ms));
        ledger.record_repair(&copy);
        ledger.record_scrub(&copy, &ledger.entry(&copy).unwrap(), None);
        let ledger = Ledger::open(directory.path());
        assert!(ledger.is_image_repaired_since("AB", before_ms));
        assert!(!ledger.is_image_repaired_since("ab", now_ms() + 1));
    }

    #[test]
    fn damage_outlasts_a_restart_and_ends_only_with_a_scrub_that_began_after_it() {
        let directory = tempfile::tempdir().unwrap();
        let copy = CopyId::Root("vm-1".to_owned());
        let damage = Damage::new("a bad sector".to_owned());
        let ledger = Ledger::open(directory.path());
        let before_damage = LedgerEntry::default();
        ledger.record_damage(&copy, damage.clone());
        ledger.record_scrub(&copy, &before_damage, None);
        assert_eq!(ledger.damage(&copy), Some(damage.clone()));

        let position = Some(ScrubPosition::Comparing { offset: 7 });
        ledger.record_scrub(&copy, &ledger.entry(&copy).unwrap(), position.clone());
        let ledger = Ledger::open(directory.path());
        let resumed = ledger.entry(&copy).unwrap();
        assert_eq!(resumed.position, position);
        assert_eq!(ledger.report().checks[0].damage, damage.detail);

        ledger.record_scrub(&copy, &resumed, None);
        assert_eq!(ledger.report().checks[0].damage, "");
    }
}
