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

/// Suspends retention for the backups that predate a restore of the cluster.
///
/// A restore brings back a schedule's old settings. These cannot be trusted, because the schedule may later
/// have been deleted, disabled or given a longer retention. A user ends the hold by setting the schedule's
/// retention again, which *confirms* the restore.
#[derive(Clone, Copy)]
pub(super) struct RestoreHold {
    /// Backups created before this time are kept. `None` if there is no hold.
    before_ms: Option<i64>,
}

impl RestoreHold {
    /// `restored_at_ms` is the time of the cluster's last restore, if any. `confirmed_restore_ms` is the time
    /// of the restore that was last confirmed for the schedule, if any.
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
    /// The items of which this is a good backup: file names, serial numbers of volumes, or the markers below.
    items: Vec<&'a str>,
    /// The names that the items have in backups of older releases, which lack serial numbers.
    aliases: Vec<&'a str>,
    /// Name prefixes for which this backup is complete. An item that has such a prefix and is missing from
    /// the backup no longer existed, so its older backups need not be kept.
    covered_prefixes: &'static [&'static str],
}

/// The file names in a cluster backup without disks begin with these prefixes.
const CONTROL_PLANE_PREFIXES: &[&str] = &["chainfire", "node/", "database/", "image/"];
/// The empty prefix matches every item, including the markers.
const ALL_PREFIXES: &[&str] = &[""];

// Markers are the items that describe a backup as a whole. They are treated like file names, so the last
// backup with each marker is kept.
const COMPLETE_MARKER: &str = "complete";
const COMPLETE_WITH_DISKS_MARKER: &str = "complete with disks";
const BOOT_TESTED_MARKER: &str = "boot-tested";
const BOOT_TEST_PASSED_MARKER: &str = "boots";

pub(super) fn file_names(backup: &Manifest) -> Vec<&str> {
    backup.files.iter().map(|file| file.name.as_str()).collect()
}

impl<'a> Candidate<'a> {
    pub(super) fn from_cluster_backup(files: Vec<&'a str>, metadata: &ClusterMetadata) -> Self {
        // An unverified or corrupt backup is not a good backup of anything, so it gets no items.
        let mut candidate = Self {
            created_at_ms: metadata.created_at_ms,
            items: Vec::new(),
            aliases: Vec::new(),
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
            candidate.items = vec![COMPLETE_WITH_DISKS_MARKER];
            candidate.covered_prefixes = ALL_PREFIXES;
        } else {
            candidate.items = vec![COMPLETE_MARKER];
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
            let mut files = file_names(backup);
            files.retain(|name| name.starts_with(VOLUME_PREFIX) || name.starts_with(STATE_PREFIX));
            // A volume can be renamed, and another can take its name. Its serial number stays.
            let serial = |file: &str| metadata.serial_of(file.strip_prefix(VOLUME_PREFIX)?);
            let mut items = Vec::from_iter(files.iter().map(|file| serial(file).unwrap_or(file)));
            if any_boot_test_failed && let Some(has_passed) = boot_test_result(metadata) {
                // Also keep the last tested backup, as evidence of the result.
                items.push(BOOT_TESTED_MARKER);
                if has_passed {
                    items.push(BOOT_TEST_PASSED_MARKER);
                }
            }
            Self {
                created_at_ms: metadata.created_at_ms,
                items,
                aliases: files,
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
        newer_items.extend(backup.items.iter().chain(&backup.aliases).copied());
        newer_prefixes.extend(backup.covered_prefixes);
    }
    expired
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Describes a cluster backup for [`deleted_indexes`].
    #[derive(Clone, Copy, Debug)]
    struct TestBackup {
        has_disks: bool,
        /// The files that a partial backup holds. `None` for a complete backup.
        partial_files: Option<&'static [&'static str]>,
        is_verified: bool,
        is_intact: bool,
        is_dated_in_future: bool,
    }

    /// A complete, verified and intact backup of only the control plane.
    const WITHOUT_DISKS: TestBackup = TestBackup {
        has_disks: false,
        partial_files: None,
        is_verified: true,
        is_intact: true,
        is_dated_in_future: false,
    };
    const WITH_DISKS: TestBackup = TestBackup {
        has_disks: true,
        ..WITHOUT_DISKS
    };

    impl TestBackup {
        fn partial(mut self, files: &'static [&'static str]) -> Self {
            self.partial_files = Some(files);
            self
        }

        fn unverified(mut self) -> Self {
            self.is_verified = false;
            self
        }

        fn corrupt(mut self) -> Self {
            self.is_intact = false;
            self
        }

        fn dated_in_future(mut self) -> Self {
            self.is_dated_in_future = true;
            self
        }
    }

    /// Applies `--keep-last 1` to the backups and returns the indexes of the deleted ones, newest first.
    fn deleted_indexes(oldest_first: &[TestBackup]) -> Vec<usize> {
        let now_ms = 10;
        let future_ms = 99;
        let verified_at_ms = 0;
        let mut candidates = Vec::new();
        for (backup, at_ms) in oldest_first.iter().zip(0..) {
            let mut metadata = ClusterMetadata::default();
            metadata.created_at_ms = if backup.is_dated_in_future {
                future_ms
            } else {
                at_ms
            };
            metadata.disks = backup.has_disks;
            if backup.partial_files.is_some() {
                metadata.omitted.push(String::new());
            }
            if backup.is_verified {
                metadata.verification = Some((verified_at_ms, backup.is_intact));
            }
            let files = backup.partial_files.unwrap_or_default().to_vec();
            candidates.push(Candidate::from_cluster_backup(files, &metadata));
        }
        let keep_one = Retention {
            last: 1,
            ..Retention::default()
        };
        expired(&candidates, keep_one, now_ms)
    }

    #[test]
    fn last_good_cluster_backup_of_each_item_is_kept() {
        // The last complete backup stays, and one from the future does not count.
        let partial = WITHOUT_DISKS.partial(&[]);
        let future = WITHOUT_DISKS.dated_in_future();
        assert_eq!(
            deleted_indexes(&[WITHOUT_DISKS, WITHOUT_DISKS, partial, partial, future]),
            [2, 0]
        );

        // The last verified and complete backup with disks stays.
        assert_eq!(
            deleted_indexes(&[WITH_DISKS, WITH_DISKS, WITHOUT_DISKS, WITHOUT_DISKS]),
            [2, 0]
        );
        assert_eq!(
            deleted_indexes(&[WITH_DISKS, WITH_DISKS.unverified(), WITH_DISKS.partial(&[])]),
            [1]
        );

        // Among partial backups, the last copy of each file stays.
        let only_vm_a = WITH_DISKS.partial(&["vm/a"]);
        let only_vm_b = WITH_DISKS.partial(&["vm/b"]);
        assert_eq!(deleted_indexes(&[only_vm_a, only_vm_a, only_vm_b]), [0]);

        // A later complete backup shows that the VM or image no longer exists.
        let only_deleted_vm = WITH_DISKS.partial(&["vm/deleted"]);
        assert_eq!(
            deleted_indexes(&[WITHOUT_DISKS, only_deleted_vm, WITH_DISKS]),
            [1, 0]
        );
        let only_deleted_image = WITHOUT_DISKS.partial(&["image/deleted"]);
        assert_eq!(deleted_indexes(&[only_deleted_image, WITHOUT_DISKS]), [0]);
    }

    #[test]
    fn cluster_backup_supersedes_only_items_that_it_contains_intact() {
        // In each pair, the newer backup does not replace the older one, so both are kept.
        let only_vm_a = WITH_DISKS.partial(&["vm/a"]);
        for oldest_first in [
            [WITH_DISKS, WITH_DISKS.corrupt()],
            [WITH_DISKS, WITH_DISKS.unverified()],
            [WITH_DISKS, WITHOUT_DISKS],
            [only_vm_a, WITHOUT_DISKS],
            [only_vm_a, only_vm_a.corrupt()],
            [
                WITHOUT_DISKS.partial(&["image/a"]),
                WITHOUT_DISKS.partial(&["image/b"]),
            ],
        ] {
            assert!(deleted_indexes(&oldest_first).is_empty(), "{oldest_first:?}");
        }
        // A corrupt backup is never the last good copy of anything.
        assert_eq!(deleted_indexes(&[WITH_DISKS.corrupt(), WITH_DISKS]), [0]);
    }
}

#[cfg(test)]
mod guard_tests;
