//! A VM on its way from one node to another, while it runs.
//!
//! ```text
//!   asked for ──the target listens──> Reachable ──the source has sent everything──> Moved: the target has the VM
//!       └───────────────────────────────┴── trouble on either side, another wish, a lost node ──> GivenUp
//! ```
//!
//! A migration is known by its epoch, which is the VM's from [`Verdict::Moved`] on. One that is given up has spent its epoch:
//! the next one gets a higher one ([`next_epoch`]). So a report, an assignment or a claim of one migration can never be taken
//! for another's. Between the two reports that end it the guest stands still on both nodes; the source takes it up again
//! only when it is told that the epoch was spent, the target only when it is told that the VM is its own.

use serde::{Deserialize, Serialize};

/// One under way.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migration {
    /// The node it goes to.
    pub to: String,
    /// The VM's epoch there.
    pub epoch: u64,
    /// Where that node listens for the guest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// When it was asked for.
    pub begun_at_ms: i64,
}

/// Who reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The node that has the VM.
    Source,
    /// The node that is to have it.
    Target,
}

/// What a node says of a migration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PassageReport {
    /// Which.
    pub epoch: u64,
    /// The target listens here.
    pub address: String,
    /// The source has sent everything, and the guest stands still until it is told more.
    pub handed_over: bool,
    /// How long the guest has stood still so far, in milliseconds.
    pub stood_ms: u64,
    /// Bytes sent.
    pub sent_bytes: u64,
    /// Bytes left.
    pub left_bytes: u64,
    /// How many local volumes the source has copied.
    pub copied_volumes: usize,
    /// Why it has failed.
    pub trouble: String,
}

/// What follows from a report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Nothing.
    Same,
    /// The source is to send the guest there.
    Reachable(String),
    /// The target has the VM from now on.
    Moved,
    /// The guest stays; why.
    GivenUp(String),
}

/// Judges a report about the migration that is under way.
#[must_use]
pub fn judge_passage(migration: &Migration, side: Side, report: &PassageReport) -> Verdict {
    if report.epoch != migration.epoch {
        return Verdict::Same;
    }
    if !report.trouble.is_empty() {
        return Verdict::GivenUp(report.trouble.clone());
    }
    match side {
        Side::Source if report.handed_over && migration.address.is_some() => Verdict::Moved,
        Side::Target if !report.address.is_empty() && migration.address.as_ref() != Some(&report.address) => {
            Verdict::Reachable(report.address.clone())
        }
        Side::Source | Side::Target => Verdict::Same,
    }
}

/// The epoch that a VM gets by its next change of place: `spent` is that of the last migration that was given up.
#[must_use]
pub fn next_epoch(current: u64, spent: u64) -> u64 {
    let next = current.max(spent) + 1;
    assert!(next > current && next > spent, "an epoch was given twice");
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
    fn only_the_source_ends_it_and_either_side_gives_it_up() {
        let quiet = PassageReport {
            epoch: 4,
            ..PassageReport::default()
        };
        let listens = PassageReport {
            address: "10.0.0.2:4000".to_owned(),
            ..quiet.clone()
        };
        let handed = PassageReport {
            handed_over: true,
            ..quiet.clone()
        };
        let broken = PassageReport {
            trouble: "no room".to_owned(),
            ..handed.clone()
        };
        let reachable = Verdict::Reachable("10.0.0.2:4000".to_owned());
        let given_up = Verdict::GivenUp("no room".to_owned());
        for (known, side, report, verdict) in [
            (None, Side::Target, &quiet, Verdict::Same),
            (None, Side::Target, &listens, reachable.clone()),
            (Some("10.0.0.2:4000"), Side::Target, &listens, Verdict::Same),
            (Some("10.0.0.2:3999"), Side::Target, &listens, reachable),
            (Some("10.0.0.2:4000"), Side::Source, &handed, Verdict::Moved),
            (None, Side::Source, &handed, Verdict::Same),
            (Some("10.0.0.2:4000"), Side::Target, &handed, Verdict::Same),
            (None, Side::Source, &broken, given_up.clone()),
            (None, Side::Target, &broken, given_up),
        ] {
            assert_eq!(
                judge_passage(&migration(known), side, report),
                verdict,
                "{report:?}"
            );
        }
    }

    proptest! {
        #[test]
        fn a_report_of_another_migration_changes_nothing(epoch in 0_u64..9, handed_over: bool, trouble in "[a-z]{0,3}") {
            prop_assume!(epoch != 4);
            let report = PassageReport { epoch, handed_over, trouble, ..PassageReport::default() };
            for side in [Side::Source, Side::Target] {
                prop_assert_eq!(judge_passage(&migration(Some("x")), side, &report), Verdict::Same);
            }
        }

        #[test]
        fn no_epoch_is_given_twice(outcomes in prop::collection::vec(any::<bool>(), 0..50)) {
            let (mut current, mut spent, mut given) = (1, 0, vec![1]);
            for moved in outcomes {
                let next = next_epoch(current, spent);
                prop_assert!(!given.contains(&next));
                given.push(next);
                if moved { current = next } else { spent = next }
            }
        }
    }
}
