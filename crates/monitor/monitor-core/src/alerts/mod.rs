//! Decides which notifications are due. There is no queue: each target is sent whatever it has not yet
//! received, so a failed delivery is simply due again.
//!
//! ```text
//!  finding ──> pending ──confirmed──> firing <──change confirmed──> resolved ──one day──> deleted
//!  event (failed job, HA restart) ──> firing ──restart has ended──> resolved
//! ```
//!
//! A finding is one problem that a health check reports. Its appearance or disappearance is confirmed when
//! later checks agree with it.
//!
//! Monitors exchange and merge their [`Ledger`]s, so that one can take over from another without Chainfire.

mod ledger;
mod message;
mod observe;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

pub use self::ledger::{Delivery, Ledger};
pub use self::message::Message;
use crate::{CHECKS, Severity};

const JOB_FAILED: &str = "job-failed";
const HA_RESTART: &str = "ha-restart";

/// Whether a filter or a silence can name this check or event.
#[must_use]
pub fn is_known(check: &str) -> bool {
    [JOB_FAILED, HA_RESTART].contains(&check) || CHECKS.iter().any(|known| known.name == check)
}

/// Whether a problem is still present.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    /// The problem is present, or the alert reports a one-time event.
    Firing,
    /// The problem is gone.
    Resolved,
}

/// An event, or the findings of one check for one node and project. Webhooks receive this structure as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alert {
    /// Identifies the problem across notifications.
    pub id: String,
    pub status: Status,
    /// The name of the check or event.
    pub check: String,
    pub severity: Severity,
    /// The affected node, or empty. For an HA restart, the lost node.
    pub node: String,
    /// The affected project, or empty.
    pub project: String,
    /// What is wrong, one line for each finding.
    pub cause: String,
    /// How to fix the problem.
    pub fix: String,
    /// When the problem began, in milliseconds since 1970.
    pub started_ms: u64,
}

impl Alert {
    /// Returns the stable part of each cause: the text up to its first colon or number. The rest holds error
    /// texts and measurements, which keep changing.
    fn subjects(&self) -> std::collections::BTreeSet<String> {
        let subject = |line: &str| {
            let before_colon = line.split_once(": ").map_or(line, |(before, _)| before);
            let is_number = |word: &str| word.parse::<u64>().is_ok();
            let words: Vec<&str> = before_colon
                .split_whitespace()
                .take_while(|word| !is_number(word))
                .collect();
            words.join(" ")
        };
        self.cause.lines().map(subject).collect()
    }

    fn is_event(&self) -> bool {
        [JOB_FAILED, HA_RESTART].contains(&self.check.as_str())
    }
}
