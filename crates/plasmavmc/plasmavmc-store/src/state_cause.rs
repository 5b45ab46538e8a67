//! The machine-readable cause of a VM's current state.

use plasmavmc_client::{agent, startup};
use serde::{Deserialize, Serialize};

use crate::records::ObservedRecord;

/// See `StateCause` in the agent protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StateCause {
    StartOrder,
    Crashed,
    #[serde(other)]
    Other,
}

impl StateCause {
    /// Returns the cause in a report, or `None` if an older agent sent it.
    pub fn from_report(report: &agent::Observed) -> Option<Self> {
        match report.cause() {
            agent::StateCause::Unspecified => None,
            agent::StateCause::Other => Some(Self::Other),
            agent::StateCause::StartOrder => Some(Self::StartOrder),
            agent::StateCause::Crashed => Some(Self::Crashed),
        }
    }

    /// Infers the cause from the reason text. Agents up to release 42771329 send only that text, and servers
    /// up to that release store nothing else.
    fn from_reason(reason: &str) -> Self {
        if reason.starts_with(startup::WAITING) {
            Self::StartOrder
        } else if reason.ends_with("the restart policy is `never`") {
            Self::Crashed
        } else {
            Self::Other
        }
    }
}

impl ObservedRecord {
    pub fn state_cause(&self) -> StateCause {
        self.cause
            .unwrap_or_else(|| StateCause::from_reason(&self.reason))
    }
}
