//! Keeps the position and the result of one scrub in the ledger.

use std::time::Duration;

use plasmavmc_client::integrity::CopyId;
use tokio::time::Instant;

use super::ledger::{Damage, Ledger, LedgerEntry, ScrubPosition};

/// A restart repeats at most this much of a scrub.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, PartialEq)]
pub(super) enum Outcome {
    Intact,
    Damaged(String),
    /// The scrub cannot go on now, or has found damage that is recorded in another way.
    Postponed,
}

pub(super) struct Progress<'a> {
    ledger: &'a Ledger,
    copy: &'a CopyId,
    /// The copy's entry when the scrub began, with the current position.
    entry: LedgerEntry,
    saved_at: Instant,
}

impl<'a> Progress<'a> {
    pub(super) fn resume(ledger: &'a Ledger, copy: &'a CopyId) -> Self {
        Self {
            ledger,
            copy,
            entry: ledger.entry(copy).unwrap_or_default(),
            saved_at: Instant::now(),
        }
    }

    pub(super) const fn position(&self) -> Option<&ScrubPosition> {
        self.entry.position.as_ref()
    }

    /// Whether the scrub is to show that earlier damage has ended.
    pub(super) const fn is_recheck(&self) -> bool {
        self.entry.damage.is_some()
    }

    /// Returns false if the scrub must stop, because scrubs have been turned off.
    pub(super) fn advance(&mut self, position: ScrubPosition) -> bool {
        self.entry.position = Some(position);
        if self.saved_at.elapsed() >= SAVE_INTERVAL {
            self.save();
        }
        self.is_recheck() || self.ledger.scrub_interval().is_some()
    }

    fn save(&mut self) {
        self.saved_at = Instant::now();
        if let Some(position) = self.entry.position.clone() {
            self.ledger.record_scrub(self.copy, &self.entry, Some(position));
        }
    }

    /// Returns whether the scrub has a result.
    pub(super) fn finish(mut self, outcome: Outcome) -> bool {
        match outcome {
            Outcome::Intact => self.ledger.record_scrub(self.copy, &self.entry, None),
            Outcome::Damaged(detail) => self.ledger.record_damage(self.copy, Damage::new(detail)),
            Outcome::Postponed => {
                self.save();
                return false;
            }
        }
        true
    }
}
