//! Why a VM is in its state, where code must know it.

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
    /// `None` in the report of an older agent.
    pub fn of_report(report: &agent::Observed) -> Option<Self> {
        match report.cause() {
            agent::StateCause::Unspecified => None,
            agent::StateCause::Other => Some(Self::Other),
            agent::StateCause::StartOrder => Some(Self::StartOrder),
            agent::StateCause::Crashed => Some(Self::Crashed),
        }
    }

    /// Agents up to release 42771329 send only a text, and its servers store only that.
    fn of_text(reason: &str) -> Self {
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
        self.cause.unwrap_or_else(|| StateCause::of_text(&self.reason))
    }
}
