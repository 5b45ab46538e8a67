//! Which notifications are due. There is no queue: what a target still lacks is sent, so a failed delivery is simply due again.
//!
//! ```text
//!  finding ──> pending ──seen again──> firing <──the opposite in two checks──> resolved ──a day──> forgotten
//!  failed job, HA restart ───────────> firing ──the VM runs──────────────────> resolved
//! ```
//!
//! Monitors exchange their [`Ledger`]s and merge them, so that one can continue another's work without Chainfire.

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

/// Whether a problem lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    /// It does, or it was a single event.
    Firing,
    /// It is over.
    Resolved,
}

/// The findings of one check on one node and project, or an event. Webhooks receive it as it is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alert {
    /// The same in all notifications about one problem.
    pub id: String,
    /// Whether it lasts.
    pub status: Status,
    /// The name of the check or event.
    pub check: String,
    /// How serious it is.
    pub severity: Severity,
    /// The affected node, or empty. For an HA restart, the lost node.
    pub node: String,
    /// The affected project, or empty.
    pub project: String,
    /// What is wrong, one line for each finding.
    pub cause: String,
    /// What to do.
    pub fix: String,
    /// When it began, in milliseconds since 1970.
    pub started_ms: u64,
}

impl Alert {
    /// What its findings are about: each cause up to its first colon or number, since error texts and measurements keep changing.
    fn subjects(&self) -> std::collections::BTreeSet<String> {
        let subject = |line: &str| {
            let words = line.split(": ").take(1).flat_map(str::split_whitespace);
            words
                .take_while(|word| word.parse::<u64>().is_err())
                .collect::<Vec<_>>()
                .join(" ")
        };
        self.cause.lines().map(subject).collect()
    }

    fn is_event(&self) -> bool {
        [JOB_FAILED, HA_RESTART].contains(&self.check.as_str())
    }
}
