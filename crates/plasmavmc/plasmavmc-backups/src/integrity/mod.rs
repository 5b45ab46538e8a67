//! Keeps track of which backups can be restored.
//!
//! ```text
//!   scrub (paced, on the leader) ──────┐
//!                                      ├──> suspects ──> assessment ──> damaged backups ──> status, lists, retention
//!   any read that meets damage ────────┘                 (on the leader)
//! ```
//! Each namespace of a target has an [`IntegrityRecord`]. Nothing here writes a manifest, so it cannot bring
//! back a backup that is being deleted.

pub(crate) mod assessment;
pub(crate) mod reports;
pub(crate) mod scrub;
mod workers;

use hearth_backup::Repository;
use hearth_service::error::ApiError;
use plasmavmc_client::backups::cluster::format::Metadata as ClusterMetadata;
use plasmavmc_store::Store;
use plasmavmc_store::backup_integrity::IntegrityRecord;
use plasmavmc_store::backups::TargetRecord;
use plasmavmc_vms::error::describe_error;

use crate::metadata::{Metadata, Verification};

/// Returns what `record` says about a backup, if that is newer than the backup's own last verification.
fn newer_verification(
    record: &IntegrityRecord,
    id: &str,
    created_at_ms: i64,
    verified_at_ms: Option<i64>,
) -> Option<Verification> {
    let verification = if let Some(objects) = record.damaged_backups.get(id) {
        Verification {
            intact: false,
            booted: None,
            detail: format!("{objects} of its chunks are missing or damaged"),
            at_ms: record.assessed_at_ms,
        }
    } else {
        let is_covered = |before_ms: &i64| record.lists_all_damage() && created_at_ms < *before_ms;
        Verification {
            intact: true,
            booted: None,
            detail: "a scrub found all chunks intact".to_owned(),
            at_ms: record.scrubbed_before_ms.filter(is_covered)?,
        }
    };
    (Some(verification.at_ms) > verified_at_ms).then_some(verification)
}

/// Whether an assessment after `found_corrupt_at_ms` has found all of the backup's chunks again. The backup then
/// counts as unverified, because a damaged index may have hidden other damage.
fn is_repaired(record: &IntegrityRecord, id: &str, found_corrupt_at_ms: i64) -> bool {
    record.assessed_at_ms > found_corrupt_at_ms
        && record.lists_all_damage()
        && !record.damaged_backups.contains_key(id)
}

/// Updates the verification of a VM's or database's backup from `record`. A scrub that finds no damage does
/// not replace the result of a boot test.
pub(crate) fn apply_to_backup(record: &IntegrityRecord, id: &str, metadata: &mut Metadata) {
    metadata
        .verification
        .take_if(|last| !last.intact && is_repaired(record, id, last.at_ms));
    let last = metadata.verification.as_ref();
    let has_boot_result = last.is_some_and(|last| last.booted.is_some());
    // A scrub has read a copy only if the copy, and not just its original, is older than the scrub.
    let stored_at_ms = metadata.copied_at_ms.unwrap_or(metadata.created_at_ms);
    let newer = newer_verification(record, id, stored_at_ms, last.map(|last| last.at_ms));
    if let Some(newer) = newer
        && !(newer.intact && has_boot_result)
    {
        metadata.verification = Some(newer);
    }
}

/// Updates the verification of a cluster backup from `record`.
pub(crate) fn apply_to_cluster_backup(record: &IntegrityRecord, id: &str, metadata: &mut ClusterMetadata) {
    metadata
        .verification
        .take_if(|(at_ms, intact)| !*intact && is_repaired(record, id, *at_ms));
    let verified_at_ms = metadata.verification.map(|(at_ms, _intact)| at_ms);
    if let Some(newer) = newer_verification(record, id, metadata.created_at_ms, verified_at_ms) {
        metadata.verification = Some((newer.at_ms, newer.intact));
    }
}

/// Records why a scrub or an assessment has failed. A missing or unreachable repository has its own finding.
async fn record_failure(
    store: &Store,
    target: &TargetRecord,
    repository: &Repository,
    namespace: &str,
    error: &ApiError,
) -> Result<(), ApiError> {
    if repository.check().await.is_ok() {
        let set_error = |record: &mut IntegrityRecord| record.error = Some(describe_error(error));
        store
            .update_backup_integrity(&target.name, namespace, &set_error)
            .await?;
    }
    Ok(())
}

#[cfg(test)]
mod guard_tests {
    use super::*;

    const SCRUBBED_BEFORE_MS: i64 = 100;
    const ASSESSED_AT_MS: i64 = 200;

    fn record() -> IntegrityRecord {
        IntegrityRecord {
            scrubbed_before_ms: Some(SCRUBBED_BEFORE_MS),
            assessed_at_ms: ASSESSED_AT_MS,
            damaged_backups: [("damaged".to_owned(), 1)].into(),
            damaged_backup_count: 1,
            ..IntegrityRecord::new(&"nas".parse().unwrap(), "project")
        }
    }

    fn is_intact(
        record: &IntegrityRecord,
        id: &str,
        created_at_ms: i64,
        verified_at_ms: Option<i64>,
    ) -> Option<bool> {
        newer_verification(record, id, created_at_ms, verified_at_ms).map(|newer| newer.intact)
    }

    #[test]
    fn a_backup_is_called_intact_only_if_a_scrub_has_read_it() {
        assert_eq!(is_intact(&record(), "other", 99, None), Some(true));
        assert_eq!(is_intact(&record(), "other", SCRUBBED_BEFORE_MS, None), None);
        assert_eq!(is_intact(&record(), "other", 99, Some(150)), None);
        let never_scrubbed = IntegrityRecord {
            scrubbed_before_ms: None,
            ..record()
        };
        assert_eq!(is_intact(&never_scrubbed, "other", 99, None), None);
        let truncated_list = IntegrityRecord {
            damaged_backup_count: 2,
            ..record()
        };
        assert_eq!(is_intact(&truncated_list, "other", 99, None), None);
    }

    #[test]
    fn only_a_later_and_complete_assessment_clears_a_corrupt_result() {
        assert!(is_repaired(&record(), "other", ASSESSED_AT_MS - 1));
        assert!(!is_repaired(&record(), "other", ASSESSED_AT_MS));
        assert!(!is_repaired(&record(), "damaged", ASSESSED_AT_MS - 1));
        let mut overflowing = record();
        overflowing.add_suspects(&(0..5000).map(|number| number.to_string()).collect());
        assert!(!is_repaired(&overflowing, "other", ASSESSED_AT_MS - 1));
    }

    #[test]
    fn damage_overrides_only_an_earlier_verification() {
        assert_eq!(is_intact(&record(), "damaged", 150, None), Some(false));
        assert_eq!(
            is_intact(&record(), "damaged", 1, Some(ASSESSED_AT_MS - 1)),
            Some(false)
        );
        assert_eq!(is_intact(&record(), "damaged", 1, Some(ASSESSED_AT_MS + 1)), None);
    }
}
