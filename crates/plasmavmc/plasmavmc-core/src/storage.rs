//! The location of a volume, and moves between locations.
//!
//! ```text
//!   reserve an epoch ──a node copies the volume──> relocate: the epoch rises, and the old copy is discarded
//!                              └──any failure────> the new copy is discarded
//! ```
//!
//! Only a volume's *holder* may open it. The holder is either a VM, or the *keeper*: a node that creates,
//! resizes or deletes the file while no VM has the volume.
//!
//! The *epoch* is a volume's fencing token. A request to discard a copy carries an epoch, and every later
//! copy has a higher epoch. A delayed discard request can therefore never delete the live volume.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{Holder, StorageClass, Volume};

/// A copy that sends nothing for this long has stalled.
const STALL_MS: u64 = 120_000;
/// A copy whose remaining bytes have not decreased over this period is assumed never to finish.
const DIVERGENCE_MS: u64 = 30 * 60_000;

/// Where a copy of a volume is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Location {
    pub class: StorageClass,
    /// The node of a local volume.
    pub node: Option<String>,
    /// The named pool on that node. `None` is the default pool.
    pub pool: Option<String>,
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.node {
            Some(node) => write!(
                f,
                "pool `{}` of node {node}",
                self.pool.as_deref().unwrap_or("default")
            ),
            None => write!(f, "`{}` storage", self.class.as_str()),
        }
    }
}

/// An unfinished move of one volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    /// The id of the move's operation.
    pub id: String,
    /// The destination.
    pub to: Location,
    /// The epoch of the new copy.
    pub epoch: u64,
    /// The node that reads the volume.
    pub sender: String,
}

impl Move {
    /// Returns the node that writes the new copy. For shared storage, this is the sender.
    #[must_use]
    pub fn receiver(&self) -> &str {
        self.to.node.as_deref().unwrap_or(&self.sender)
    }
}

impl Volume {
    #[must_use]
    pub fn location(&self) -> Location {
        Location {
            class: self.class,
            node: self.node.clone(),
            pool: self.pool.clone(),
        }
    }

    /// Returns the highest epoch of the volume and its copies.
    #[must_use]
    pub fn highest_epoch(&self) -> u64 {
        self.epoch.max(self.copy_epoch.unwrap_or(0))
    }

    /// Reserves and returns the epoch of a new copy.
    pub fn reserve_copy(&mut self) -> u64 {
        let epoch = self.highest_epoch() + 1;
        self.copy_epoch = Some(epoch);
        epoch
    }

    /// Switches the volume to its new copy at `to`. Returns the updated volume, and the epoch for the request
    /// that discards the old copy. That epoch is above every earlier copy's and below the volume's new epoch.
    ///
    /// A VM that holds the volume keeps it, now on `node`. Any other volume goes to the keeper on `node`.
    #[must_use]
    pub fn relocated(&self, to: Location, node: &str) -> (Self, u64) {
        let node = node.to_owned();
        let discard_epoch = self.highest_epoch() + 1;
        let holder = match self.holder {
            Holder::Vm {
                vm, leaving, plugged, ..
            } => Holder::Vm {
                vm,
                node,
                leaving,
                plugged,
            },
            Holder::Nobody | Holder::Keeper { .. } => Holder::Keeper { node },
        };
        let after = Self {
            class: to.class,
            node: to.node,
            pool: to.pool,
            epoch: discard_epoch + 1,
            copy_epoch: None,
            moving: None,
            holder,
            provisioned: true,
            last_error: None,
            ..self.clone()
        };
        (after, discard_epoch)
    }
}

/// Why a copy is aborted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoProgress {
    /// No data is being sent.
    #[error("the copy has made no progress for {} minutes", STALL_MS / 60_000)]
    Stalled,
    /// The number of remaining bytes is not decreasing.
    #[error("the guest has written faster than the copy for {} minutes; pause or stop it first", DIVERGENCE_MS / 60_000)]
    Diverging,
}

/// Detects when the copy of a running guest's disks or memory stops making progress. The copy has no other
/// time limit.
#[derive(Clone, Copy, Debug, Default)]
pub struct Convergence {
    sent_bytes: u64,
    /// When `sent_bytes` last changed.
    last_progress_ms: u64,
    /// The start of the current period of `DIVERGENCE_MS`.
    period_start_ms: u64,
    /// The remaining bytes at `period_start_ms`.
    baseline_bytes: Option<u64>,
}

impl Convergence {
    /// Records a sample taken `now_ms` after the start of the copy. Returns an error if the copy should be
    /// aborted.
    pub fn observe(&mut self, now_ms: u64, sent_bytes: u64, remaining_bytes: u64) -> Result<(), NoProgress> {
        if sent_bytes != self.sent_bytes {
            self.sent_bytes = sent_bytes;
            self.last_progress_ms = now_ms;
        } else if now_ms - self.last_progress_ms > STALL_MS {
            return Err(NoProgress::Stalled);
        }
        // QEMU does not know the total size at the very start, so the first period has no baseline and cannot
        // fail.
        let baseline_bytes = self.baseline_bytes.unwrap_or(u64::MAX);
        if now_ms - self.period_start_ms >= DIVERGENCE_MS {
            if remaining_bytes >= baseline_bytes {
                return Err(NoProgress::Diverging);
            }
            self.period_start_ms = now_ms;
            self.baseline_bytes = Some(remaining_bytes);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_may_take_days_while_it_makes_progress() {
        // `sample` maps a minute to the sent and remaining bytes. Returns when and why the copy is aborted.
        let run = |sample: fn(u64) -> (u64, u64)| {
            let mut convergence = Convergence::default();
            for minute in 0..5000 {
                let (sent, left) = sample(minute);
                if let Err(error) = convergence.observe(minute * 60_000, sent, left) {
                    return Some((minute, error));
                }
            }
            None
        };
        // As with QEMU, the first sample does not know the remaining bytes yet.
        let slow_but_steady = run(|minute| (minute, if minute == 0 { 0 } else { 5000 - minute }));
        assert_eq!(slow_but_steady, None);
        // Minute 13 is the first sample that is more than two minutes after the last progress.
        let stops_after_ten_minutes = run(|minute| (minute.min(10), 7));
        assert_eq!(stops_after_ten_minutes, Some((13, NoProgress::Stalled)));
        // The first period of 30 minutes sets the baseline, and the second fails.
        let never_catches_up = run(|minute| (minute, 7));
        assert_eq!(never_catches_up, Some((60, NoProgress::Diverging)));
    }

    #[test]
    fn every_later_copy_has_a_higher_epoch_than_a_discard() {
        let mut volume = Volume::new(StorageClass::Local, "a", 1 << 20);
        let aborted = volume.reserve_copy();
        let retried = volume.reserve_copy();
        let destination = Volume::new(StorageClass::Local, "b", 0).location();
        let (mut moved, discard) = volume.relocated(destination, "b");
        let epochs = [
            volume.epoch,
            aborted,
            retried,
            discard,
            moved.epoch,
            moved.reserve_copy(),
        ];
        assert!(epochs.is_sorted_by(|a, b| a < b), "{epochs:?}");
    }
}
