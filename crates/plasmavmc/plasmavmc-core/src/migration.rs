//! The control plane's state machine for live migration.
//!
//! ```text
//!   requested ──target listens──> Reachable ──source has sent everything──> Moved: the target owns the VM
//!       └─────────────────────────────┴── error on either side, conflicting request, lost node ──> Aborted
//! ```
//!
//! A VM's *epoch* counts its placements on nodes. A migration is identified by an epoch of its own, which
//! becomes the VM's at [`Verdict::Moved`]. An aborted migration uses up its epoch, and the next one gets a
//! higher epoch ([`next_epoch`]). A message or record of one migration can therefore never be mistaken for
//! that of another.
//!
//! The *handover* begins when the source has sent everything. The guest is then paused on both nodes. The
//! source resumes it only after learning that the migration was aborted, and the target only after learning
//! that it owns the VM, so the guest never runs on both.

use serde::{Deserialize, Serialize};

/// A migration in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migration {
    /// The target node.
    pub to: String,
    /// The epoch that the VM will have on the target.
    pub epoch: u64,
    /// The address at which the target listens for the migration stream, once it has reported one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// When the migration was requested.
    pub begun_at_ms: i64,
}

/// The role of a node in a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The node that the VM is leaving.
    Source,
    /// The node that the VM is moving to.
    Target,
}

/// A node's report about a migration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MigrationReport {
    /// The epoch that identifies the migration.
    pub epoch: u64,
    /// The address at which the target listens. Empty until it does.
    pub address: String,
    /// The source has sent everything, and keeps the guest paused until it learns the outcome.
    pub handed_over: bool,
    /// How long the guest has been paused so far.
    pub downtime_ms: u64,
    pub sent_bytes: u64,
    pub remaining_bytes: u64,
    /// How many local volumes the source has copied.
    pub copied_volumes: usize,
    /// The bytes that the source has sent for disks. Set at the handover.
    pub disk_bytes: u64,
    /// Why the migration failed. Empty if it has not.
    pub error: String,
}

/// The effect of a report on a migration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Unchanged,
    /// The target listens at this address, so the source can start sending.
    Reachable(String),
    /// The target now owns the VM.
    Moved,
    /// The migration failed for the given reason, and the guest stays on the source.
    Aborted(String),
}

/// Returns the effect of a node's report on `migration`. Reports about other migrations are ignored.
#[must_use]
pub fn evaluate_migration_report(migration: &Migration, side: Side, report: &MigrationReport) -> Verdict {
    if report.epoch != migration.epoch {
        return Verdict::Unchanged;
    }
    if !report.error.is_empty() {
        return Verdict::Aborted(report.error.clone());
    }
    match side {
        Side::Source => {
            let target_is_listening = migration.address.is_some();
            if report.handed_over && target_is_listening {
                return Verdict::Moved;
            }
        }
        Side::Target => {
            let is_known_address = migration.address.as_ref() == Some(&report.address);
            if !report.address.is_empty() && !is_known_address {
                return Verdict::Reachable(report.address.clone());
            }
        }
    }
    Verdict::Unchanged
}

/// Returns the epoch for a VM's next placement. `aborted` is the epoch of its last aborted migration.
#[must_use]
pub fn next_epoch(current: u64, aborted: u64) -> u64 {
    let next = current.max(aborted) + 1;
    assert!(next > current && next > aborted, "an epoch was given twice");
    next
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn migration(address: Option<&str>) -> Migration {
        Migration {
            to: "b".to_owned(),
            epoch: 4,
            address: address.map(str::to_owned),
            begun_at_ms: 0,
        }
    }

    #[test]
    fn only_the_source_completes_a_migration_and_either_side_aborts_it() {
        let empty = MigrationReport {
            epoch: 4,
            ..MigrationReport::default()
        };
        let listening = MigrationReport {
            address: "10.0.0.2:4000".to_owned(),
            ..empty.clone()
        };
        let handover = MigrationReport {
            handed_over: true,
            ..empty.clone()
        };
        let failure = MigrationReport {
            error: "no room".to_owned(),
            ..handover.clone()
        };
        let reachable = Verdict::Reachable("10.0.0.2:4000".to_owned());
        let aborted = Verdict::Aborted("no room".to_owned());
        for (known_address, side, report, verdict) in [
            (None, Side::Target, &empty, Verdict::Unchanged),
            (None, Side::Target, &listening, reachable.clone()),
            (
                Some("10.0.0.2:4000"),
                Side::Target,
                &listening,
                Verdict::Unchanged,
            ),
            (Some("10.0.0.2:3999"), Side::Target, &listening, reachable),
            (Some("10.0.0.2:4000"), Side::Source, &handover, Verdict::Moved),
            (None, Side::Source, &handover, Verdict::Unchanged),
            (Some("10.0.0.2:4000"), Side::Target, &handover, Verdict::Unchanged),
            (None, Side::Source, &failure, aborted.clone()),
            (None, Side::Target, &failure, aborted),
        ] {
            assert_eq!(
                evaluate_migration_report(&migration(known_address), side, report),
                verdict,
                "{report:?}"
            );
        }
    }

    proptest! {
        #[test]
        fn a_report_of_another_migration_changes_nothing(epoch in 0_u64..9, handed_over: bool, error in "[a-z]{0,3}") {
            prop_assume!(epoch != 4);
            let report = MigrationReport { epoch, handed_over, error, ..MigrationReport::default() };
            for side in [Side::Source, Side::Target] {
                prop_assert_eq!(evaluate_migration_report(&migration(Some("x")), side, &report), Verdict::Unchanged);
            }
        }

        #[test]
        fn no_epoch_is_given_twice(outcomes in prop::collection::vec(any::<bool>(), 0..50)) {
            let mut current = 1;
            let mut aborted = 0;
            let mut used = vec![1];
            for moved in outcomes {
                let next = next_epoch(current, aborted);
                prop_assert!(!used.contains(&next));
                used.push(next);
                if moved { current = next } else { aborted = next }
            }
        }
    }
}
