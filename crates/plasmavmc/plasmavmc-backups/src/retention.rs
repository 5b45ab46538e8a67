//! Which scheduled backups to delete: those that the `--keep-*` options give up, except the last good backup of anything.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use hearth_backup::Manifest;
use plasmavmc_client::backups::cluster::format::Metadata as ClusterMetadata;
use plasmavmc_core::backup::Retention;
use plasmavmc_store::time::rfc3339;
use plasmavmc_store::{Store, StoreError};

use crate::metadata::{Metadata, STATE_PREFIX, VOLUME_PREFIX};

/// Exempts what is older than a restore of Chainfire from pruning, until the schedule's retention is set again. The restored
/// schedule may have been deleted, disabled or given a longer retention after Chainfire's backup.
#[derive(Clone, Copy)]
pub(super) struct RestoreHold {
    before_ms: Option<i64>,
}

impl RestoreHold {
    pub(super) fn new(restored_at_ms: Option<i64>, confirmed_restore_ms: Option<i64>) -> Self {
        Self {
            before_ms: restored_at_ms.filter(|_| restored_at_ms != confirmed_restore_ms),
        }
    }

    pub(super) async fn load(store: &Store, confirmed_restore_ms: Option<i64>) -> Result<Self, StoreError> {
        Ok(Self::new(store.restored_at_ms().await?, confirmed_restore_ms))
    }

    pub(super) fn keeps(self, created_at_ms: i64) -> bool {
        self.before_ms.is_some_and(|before_ms| created_at_ms < before_ms)
    }

    pub(super) fn show(self) -> Option<String> {
        self.before_ms.map(rfc3339)
    }
}

/// What retention needs to know of a backup that is not corrupt.
pub(super) struct Candidate<'a> {
    created_at_ms: i64,
    /// What it is a good backup of.
    holds: Vec<&'a str>,
    /// What has one of these prefixes and is not in `holds` no longer existed.
    covers: &'static [&'static str],
}

const CONTROL_PLANE: &[&str] = &["chainfire", "node/", "database/", "image/"];
const EVERYTHING: &[&str] = &[""];
/// These stand for a backup as a whole among the names of its files.
const COMPLETE: &str = "complete";
const COMPLETE_WITH_DISKS: &str = "complete with disks";
const BOOT_TESTED: &str = "boot-tested";
const BOOTS: &str = "boots";

pub(super) fn file_names(backup: &Manifest) -> Vec<&str> {
    backup.files.iter().map(|file| file.name.as_str()).collect()
}

impl<'a> Candidate<'a> {
    pub(super) fn of_cluster(files: Vec<&'a str>, metadata: &ClusterMetadata) -> Self {
        let (holds, covers) = match (metadata.verification, metadata.omitted.is_empty(), metadata.disks) {
            (None | Some((_, false)), ..) => (Vec::new(), &[][..]),
            (_, false, _) => (files, &[][..]),
            (_, true, false) => (vec![COMPLETE], CONTROL_PLANE),
            (_, true, true) => (vec![COMPLETE_WITH_DISKS], EVERYTHING),
        };
        Self {
            created_at_ms: metadata.created_at_ms,
            holds,
            covers,
        }
    }

    /// A volume that has left its VM may have no other backup, nor may lost UEFI or TPM state.
    /// After a failed boot test, the same holds for a guest that boots.
    pub(super) fn of_vm(backups: &'a [(Manifest, Metadata)]) -> Vec<Self> {
        let booted = |metadata: &Metadata| metadata.verification.as_ref().and_then(|last| last.booted);
        let has_failed = backups
            .iter()
            .any(|(_, metadata)| booted(metadata) == Some(false));
        let candidates = backups.iter().map(|(backup, metadata)| {
            let mut holds = file_names(backup);
            holds.retain(|name| name.starts_with(VOLUME_PREFIX) || name.starts_with(STATE_PREFIX));
            if has_failed && let Some(boots) = booted(metadata) {
                // The last test is kept too, as the evidence.
                holds.push(BOOT_TESTED);
                holds.extend(boots.then_some(BOOTS));
            }
            Self {
                created_at_ms: metadata.created_at_ms,
                holds,
                covers: &[],
            }
        });
        candidates.collect()
    }
}

/// The indexes of the backups to delete. Those that a wrong clock has dated ahead stay, and displace none.
pub(super) fn expired(backups: &[Candidate<'_>], retention: Retention, now_ms: i64) -> Vec<usize> {
    let mut past: Vec<_> = backups
        .iter()
        .enumerate()
        .filter(|(_, backup)| backup.created_at_ms <= now_ms)
        .collect();
    past.sort_by_key(|(_, backup)| Reverse(backup.created_at_ms));
    let times: Vec<i64> = past.iter().map(|(_, backup)| backup.created_at_ms).collect();
    let given_up = BTreeSet::from_iter(retention.expired(&times));
    let mut held = BTreeSet::<&str>::new();
    let mut covered = BTreeSet::<&str>::new();
    let mut expired = Vec::new();
    for (position, (index, backup)) in past.into_iter().enumerate() {
        let is_last_copy =
            |name: &&str| !held.contains(*name) && !covered.iter().any(|prefix| name.starts_with(prefix));
        if given_up.contains(&position) && !backup.holds.iter().any(is_last_copy) {
            expired.push(index);
        }
        held.extend(backup.holds.iter().copied());
        covered.extend(backup.covers);
    }
    expired
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies `--keep-last 1` to cluster backups, oldest first, each described by words and file names.
    fn deleted(backups: &[&str]) -> Vec<usize> {
        let candidates = backups.iter().zip(0..).map(|(words, at_ms)| {
            let mut metadata = ClusterMetadata::default();
            metadata.created_at_ms = if words.contains("future") { 99 } else { at_ms };
            metadata.disks = words.contains("disks");
            metadata
                .omitted
                .extend(words.contains("partial").then(String::new));
            metadata.verification =
                (!words.contains("unverified")).then_some((0, !words.contains("corrupt")));
            Candidate::of_cluster(
                words.split(' ').filter(|word| word.contains('/')).collect(),
                &metadata,
            )
        });
        expired(
            &Vec::from_iter(candidates),
            Retention {
                last: 1,
                ..Retention::default()
            },
            10,
        )
    }

    #[test]
    fn the_last_good_cluster_backup_of_everything_is_kept() {
        assert_eq!(deleted(&["", "", "partial", "partial", "future"]), [2, 0]);
        assert_eq!(deleted(&["disks", "disks", "", ""]), [2, 0]);
        assert_eq!(deleted(&["disks", "disks unverified", "disks partial"]), [1]);
        assert_eq!(
            deleted(&["disks partial vm/a", "disks partial vm/a", "disks partial vm/b"]),
            [0]
        );
        assert_eq!(deleted(&["", "disks partial vm/deleted", "disks"]), [1, 0]);
        assert_eq!(deleted(&["partial image/deleted", ""]), [0]);
    }

    #[test]
    fn a_cluster_backup_displaces_only_what_it_holds_intact() {
        for oldest_first in [
            ["disks", "disks corrupt"],
            ["disks", "disks unverified"],
            ["disks", ""],
            ["disks partial vm/a", ""],
            ["disks partial vm/a", "disks partial corrupt vm/a"],
            ["partial image/a", "partial image/b"],
        ] {
            assert!(deleted(&oldest_first).is_empty(), "{oldest_first:?}");
        }
        assert_eq!(deleted(&["disks corrupt", "disks"]), [0]);
    }
}

#[cfg(test)]
mod guard_tests;
