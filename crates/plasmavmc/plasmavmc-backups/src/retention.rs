//! Selects the scheduled backups to delete.
//!
//! A backup is deleted when the `--keep-*` options no longer retain it, unless it is the last good backup of
//! some item. An item is a file in the backup, such as a volume that has since left its VM, or a property of
//! the whole backup, such as being complete. A backup holds either one VM, or the whole cluster: its control
//! plane and optionally all disks.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use hearth_backup::Manifest;
use plasmavmc_client::backups::cluster::format::Metadata as ClusterMetadata;
use plasmavmc_core::backup::Retention;
use plasmavmc_store::time::rfc3339;
use plasmavmc_store::{Store, StoreError};

use crate::metadata::{Metadata, STATE_PREFIX, VOLUME_PREFIX};

/// Keeps the backups that predate a restore of the cluster's database (Chainfire), until the schedule's
/// retention is set again. The restore brings back old settings of the schedule. They cannot be trusted,
/// because the schedule may later have been deleted, disabled or given a longer retention.
#[derive(Clone, Copy)]
pub(super) struct RestoreHold {
    /// Backups created before this time are kept. `None` if there is no hold.
    before_ms: Option<i64>,
}

impl RestoreHold {
    /// `restored_at_ms` is the time of the cluster's last restore, if any. `confirmed_restore_ms` is the
    /// value that it had when the schedule's retention was last set.
    pub(super) fn new(restored_at_ms: Option<i64>, confirmed_restore_ms: Option<i64>) -> Self {
        let is_confirmed = restored_at_ms == confirmed_restore_ms;
        Self {
            before_ms: if is_confirmed { None } else { restored_at_ms },
        }
    }

    pub(super) async fn load(store: &Store, confirmed_restore_ms: Option<i64>) -> Result<Self, StoreError> {
        Ok(Self::new(store.restored_at_ms().await?, confirmed_restore_ms))
    }

    pub(super) fn protects(self, created_at_ms: i64) -> bool {
        self.before_ms.is_some_and(|before_ms| created_at_ms < before_ms)
    }

    /// Returns the time before which all backups are kept, in RFC 3339 format.
    pub(super) fn cutoff(self) -> Option<String> {
        self.before_ms.map(rfc3339)
    }
}

/// The properties of a backup that retention decides on.
pub(super) struct Candidate<'a> {
    created_at_ms: i64,
    /// The items of which this is a good backup: file names, or one of the markers below.
    items: Vec<&'a str>,
    /// Name prefixes for which this backup is complete. An item that has such a prefix and is missing from
    /// the backup no longer existed, so its older backups need not be kept.
    covered_prefixes: &'static [&'static str],
}

/// The file names in a cluster backup without disks begin with these prefixes.
const CONTROL_PLANE_PREFIXES: &[&str] = &["chainfire", "node/", "database/", "image/"];
/// The empty prefix matches every item, including the markers.
const ALL_PREFIXES: &[&str] = &[""];

// Markers describe a backup as a whole. They are treated like file names, so the last backup with each marker
// is kept.
const COMPLETE: &str = "complete";
const COMPLETE_WITH_DISKS: &str = "complete with disks";
const BOOT_TESTED: &str = "boot-tested";
const BOOT_TEST_PASSED: &str = "boots";

pub(super) fn file_names(backup: &Manifest) -> Vec<&str> {
    backup.files.iter().map(|file| file.name.as_str()).collect()
}

impl<'a> Candidate<'a> {
    pub(super) fn from_cluster_backup(files: Vec<&'a str>, metadata: &ClusterMetadata) -> Self {
        // An unverified or corrupt backup is not a good backup of anything, so it gets no items.
        let mut candidate = Self {
            created_at_ms: metadata.created_at_ms,
            items: Vec::new(),
            covered_prefixes: &[],
        };
        let is_intact = metadata
            .verification
            .is_some_and(|(_verified_at_ms, intact)| intact);
        if !is_intact {
            return candidate;
        }

        let is_partial = !metadata.omitted.is_empty();
        if is_partial {
            // A missing file may still exist in the cluster, so this backup counts only for its own files.
            candidate.items = files;
        } else if metadata.disks {
            candidate.items = vec![COMPLETE_WITH_DISKS];
            candidate.covered_prefixes = ALL_PREFIXES;
        } else {
            candidate.items = vec![COMPLETE];
            candidate.covered_prefixes = CONTROL_PLANE_PREFIXES;
        }
        candidate
    }

    /// Builds the candidates for the backups of one VM.
    ///
    /// Volumes and UEFI or TPM state are tracked individually, because the VM may have lost them since. If
    /// any boot test has failed, the last backup that booted is tracked too.
    pub(super) fn from_vm_backups(backups: &'a [(Manifest, Metadata)]) -> Vec<Self> {
        // Whether the backup's boot test passed, or `None` if it had none.
        let boot_test_result =
            |metadata: &Metadata| metadata.verification.as_ref().and_then(|last| last.booted);
        let any_boot_test_failed = backups
            .iter()
            .any(|(_, metadata)| boot_test_result(metadata) == Some(false));
        let candidates = backups.iter().map(|(backup, metadata)| {
            let mut items = file_names(backup);
            items.retain(|name| name.starts_with(VOLUME_PREFIX) || name.starts_with(STATE_PREFIX));
            if any_boot_test_failed && let Some(has_passed) = boot_test_result(metadata) {
                // Also keep the last tested backup, as evidence of the result.
                items.push(BOOT_TESTED);
                if has_passed {
                    items.push(BOOT_TEST_PASSED);
                }
            }
            Self {
                created_at_ms: metadata.created_at_ms,
                items,
                covered_prefixes: &[],
            }
        });
        candidates.collect()
    }
}

/// Returns the indexes of the backups to delete. Backups that a wrong clock has dated in the future are kept,
/// and do not count towards the retention.
pub(super) fn expired(backups: &[Candidate<'_>], retention: Retention, now_ms: i64) -> Vec<usize> {
    let mut past_backups: Vec<_> = backups
        .iter()
        .enumerate()
        .filter(|(_, backup)| backup.created_at_ms <= now_ms)
        .collect();
    past_backups.sort_by_key(|(_, backup)| Reverse(backup.created_at_ms));

    // The policy refers to backups by their rank in `past_backups`, where 0 is the newest.
    let times: Vec<i64> = past_backups
        .iter()
        .map(|(_, backup)| backup.created_at_ms)
        .collect();
    let expired_ranks = BTreeSet::from_iter(retention.expired(&times));

    let mut newer_items = BTreeSet::<&str>::new();
    let mut newer_prefixes = BTreeSet::<&str>::new();
    let mut expired = Vec::new();

    // Go from newest to oldest, so that each backup is compared with the contents of all newer ones.
    for (rank, (index, backup)) in past_backups.into_iter().enumerate() {
        let is_superseded = |item: &str| {
            newer_items.contains(item) || newer_prefixes.iter().any(|prefix| item.starts_with(prefix))
        };
        let is_last_copy_of_an_item = backup.items.iter().any(|item| !is_superseded(item));
        if expired_ranks.contains(&rank) && !is_last_copy_of_an_item {
            expired.push(index);
        }
        newer_items.extend(backup.items.iter().copied());
        newer_prefixes.extend(backup.covered_prefixes);
    }
    expired
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies `--keep-last 1` to cluster backups and returns the indexes of the deleted ones, newest first.
    ///
    /// The backups are given oldest first, each as a string of words. The empty string is a verified,
    /// complete backup without disks. The words `disks`, `partial`, `unverified`, `corrupt` and `future`
    /// change that, and a word with a slash is a file in the backup.
    fn deleted_indexes(backups: &[&str]) -> Vec<usize> {
        let now_ms = 10;
        let future_ms = 99;
        let candidates = backups.iter().zip(0..).map(|(words, at_ms)| {
            let mut metadata = ClusterMetadata::default();
            metadata.created_at_ms = if words.contains("future") {
                future_ms
            } else {
                at_ms
            };
            metadata.disks = words.contains("disks");
            if words.contains("partial") {
                metadata.omitted.push(String::new());
            }
            if !words.contains("unverified") {
                metadata.verification = Some((0, !words.contains("corrupt")));
            }
            let files = words.split(' ').filter(|word| word.contains('/')).collect();
            Candidate::from_cluster_backup(files, &metadata)
        });
        let keep_one = Retention {
            last: 1,
            ..Retention::default()
        };
        expired(&Vec::from_iter(candidates), keep_one, now_ms)
    }

    #[test]
    fn last_good_cluster_backup_of_each_item_is_kept() {
        // The last complete backup stays, and one from the future does not count.
        assert_eq!(deleted_indexes(&["", "", "partial", "partial", "future"]), [2, 0]);
        // The last verified and complete backup with disks stays.
        assert_eq!(deleted_indexes(&["disks", "disks", "", ""]), [2, 0]);
        assert_eq!(
            deleted_indexes(&["disks", "disks unverified", "disks partial"]),
            [1]
        );
        // Among partial backups, the last copy of each file stays.
        assert_eq!(
            deleted_indexes(&["disks partial vm/a", "disks partial vm/a", "disks partial vm/b"]),
            [0]
        );
        // A later complete backup shows that the VM or image no longer exists.
        assert_eq!(
            deleted_indexes(&["", "disks partial vm/deleted", "disks"]),
            [1, 0]
        );
        assert_eq!(deleted_indexes(&["partial image/deleted", ""]), [0]);
    }

    #[test]
    fn cluster_backup_supersedes_only_items_that_it_contains_intact() {
        // In each pair, the newer backup does not replace the older one, so both are kept.
        for oldest_first in [
            ["disks", "disks corrupt"],
            ["disks", "disks unverified"],
            ["disks", ""],
            ["disks partial vm/a", ""],
            ["disks partial vm/a", "disks partial corrupt vm/a"],
            ["partial image/a", "partial image/b"],
        ] {
            assert!(deleted_indexes(&oldest_first).is_empty(), "{oldest_first:?}");
        }
        // A corrupt backup is never the last good copy of anything.
        assert_eq!(deleted_indexes(&["disks corrupt", "disks"]), [0]);
    }
}

#[cfg(test)]
mod guard_tests;
