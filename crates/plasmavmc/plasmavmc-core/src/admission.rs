//! The admission table, which decides what happens to a request while a VM or volume is busy. A test keeps
//! the table in `docs/guides/vm-operations.md` in sync with this file.

use serde::{Deserialize, Serialize};

/// Work on a VM or volume, either in progress or requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Activity {
    /// Boots the guest: start, reboot, rescue, unrescue.
    Start,
    /// Shuts the guest down.
    Stop,
    /// Acts on the CPUs of a running guest: pause, resume, reset.
    Pause,
    /// Deletes the VM.
    Delete,
    /// Changes fields that no node acts on, such as labels.
    Metadata,
    /// Changes settings, NICs or CDs.
    Update,
    /// Grows a root disk or a volume.
    Resize,
    /// Migrates the VM, live or stopped.
    Migrate,
    /// Moves a disk to another pool, class or node.
    Move,
    /// Takes a snapshot of the VM.
    Snapshot,
    /// Deletes a snapshot of the VM.
    DeleteSnapshot,
    /// Rolls back to a snapshot.
    Rollback,
    /// Reads the disks for a clone.
    Clone,
    /// Reads the disks for a backup, an image or a download.
    Export,
    /// Replaces a volume's contents with an upload.
    Import,
    /// Replaces the disks with those of a backup or a trash item, or the root disk with a new one.
    Restore,
    /// Attaches a volume.
    Attach,
    /// Detaches a volume.
    Detach,
    /// Reads a volume for a copy or a volume snapshot.
    Copy,
    /// Deletes a volume.
    DeleteVolume,
    /// Writes changes to the disks of a warm import, or finishes it.
    Sync,
    /// Fills the disks of a new VM or volume from a clone's source or a backup.
    Provision,
    /// A job, such as a restore, has reserved the VM and keeps it stopped until the job has filled its disks.
    Hold,
    /// A snapshot or rollback that its node cannot finish now.
    Stalled,
    /// A copy of a volume that has failed and will be retried.
    FailingCopy,
}

impl Activity {
    /// The activities that can be requested. The others are only states that a VM or volume can be in.
    pub const REQUESTS: [Self; 21] = [
        Self::Start,
        Self::Stop,
        Self::Pause,
        Self::Delete,
        Self::Metadata,
        Self::Update,
        Self::Resize,
        Self::Migrate,
        Self::Move,
        Self::Snapshot,
        Self::DeleteSnapshot,
        Self::Rollback,
        Self::Clone,
        Self::Export,
        Self::Import,
        Self::Restore,
        Self::Attach,
        Self::Detach,
        Self::Copy,
        Self::DeleteVolume,
        Self::Sync,
    ];

    /// Returns whether the activity reads or changes disks. A request that does not is never delayed by work
    /// on a volume.
    #[must_use]
    pub const fn uses_disks(self) -> bool {
        !matches!(
            self,
            Self::Start | Self::Stop | Self::Pause | Self::Metadata | Self::Update
        )
    }

    /// Returns a phrase that completes "the VM is ..." or "the volume is ...".
    #[must_use]
    pub const fn describe(self) -> &'static str {
        match self {
            Self::Start => "starting",
            Self::Stop => "stopping",
            Self::Pause => "being paused, resumed or reset",
            Self::Delete | Self::DeleteVolume => "being deleted",
            Self::Metadata | Self::Update => "being updated",
            Self::Resize => "being resized",
            Self::Migrate => "migrating",
            Self::Move => "being moved to other storage",
            Self::Snapshot => "taking a snapshot",
            Self::DeleteSnapshot => "deleting a snapshot",
            Self::Rollback => "being rolled back",
            Self::Clone => "being cloned",
            Self::Export => "being backed up or exported",
            Self::Import => "receiving an upload",
            Self::Restore => "being restored",
            Self::Attach => "being attached",
            Self::Detach => "being detached",
            Self::Copy | Self::FailingCopy => "being copied",
            Self::Sync | Self::Provision | Self::Hold => "still receiving its disks",
            Self::Stalled => "waiting for its node to finish a snapshot or rollback",
        }
    }
}

/// What happens to a request. If several activities are in progress, the strictest (greatest) verdict
/// applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// The request runs now, and the current activity continues.
    Run,
    /// The request runs now, and the current activity is cancelled if the two conflict.
    Supersede,
    /// The request is accepted, and runs when the current activity has ended.
    Queue,
    /// The request is rejected.
    Refuse,
}

/// Returns the verdict on `requested` while `current` is in progress.
#[must_use]
pub const fn admit(current: Activity, requested: Activity) -> Verdict {
    use Activity::*;
    use Verdict::*;
    if matches!(requested, Move) {
        return admit_move(current);
    }
    match current {
        Move => match requested {
            Start | Stop | Delete => Supersede,
            Pause | Metadata => Run,
            _ => Queue,
        },
        Start | Stop | Pause => match requested {
            Start | Stop | Pause | Delete | Rollback | Restore => Supersede,
            Migrate => Queue,
            _ => Run,
        },
        Delete => match requested {
            Delete | Detach | Resize | Copy | DeleteVolume => Run,
            _ => Refuse,
        },
        Metadata | DeleteSnapshot => Run,
        Update | Resize | Attach | Detach => match requested {
            Migrate => Queue,
            Sync if matches!(current, Resize) => Queue,
            _ => Run,
        },
        Migrate => match requested {
            Start | Stop | Delete => Supersede,
            Pause | Metadata => Run,
            Update | Migrate | Snapshot | DeleteSnapshot | Rollback | Clone | Restore => Refuse,
            _ => Queue,
        },
        Snapshot => match requested {
            Snapshot | Rollback | Migrate | Restore | Detach => Refuse,
            Delete | Resize | Export | Import => Queue,
            _ => Run,
        },
        Rollback => match requested {
            Stop | Metadata | Update => Run,
            Snapshot | Clone | Migrate | Restore | Detach => Refuse,
            _ => Queue,
        },
        Clone => match requested {
            Delete | Snapshot | DeleteSnapshot | Rollback | Migrate | Restore | Detach => Refuse,
            Resize | Export | Import => Queue,
            _ => Run,
        },
        // A backup can take hours, so it does not delay power requests. The backup restarts after such a
        // request.
        Export => match requested {
            Delete | Resize | Migrate | Rollback | Export | Import | Restore | Detach | DeleteVolume
            | Attach | Copy => Queue,
            _ => Run,
        },
        Import => match requested {
            Stop | Pause | Metadata | Update => Run,
            _ => Queue,
        },
        Restore => match requested {
            Metadata => Run,
            _ => Queue,
        },
        Copy => match requested {
            DeleteVolume => Refuse,
            Delete | Resize | Migrate | Rollback | Export | Import | Restore | Attach | Detach => Queue,
            _ => Run,
        },
        // The next attempt to copy must find the same contents, so requests that could change them wait.
        // Other requests may run, because they may fix the failure.
        FailingCopy => match requested {
            DeleteVolume => Refuse,
            Resize | Rollback | Import | Restore | Attach => Queue,
            _ => Run,
        },
        DeleteVolume => match requested {
            Resize | Import | Export | Restore | Attach | Copy => Refuse,
            _ => Run,
        },
        Provision => match requested {
            Delete | DeleteVolume => Supersede,
            Snapshot | Rollback | Clone | Migrate | Restore | Detach => Refuse,
            Export | Import | Resize | Attach | Copy | Sync => Queue,
            _ => Run,
        },
        Sync => match requested {
            Delete => Supersede,
            Stop | Metadata => Run,
            Sync | Resize => Queue,
            _ => Refuse,
        },
        // `Hold` and `Stalled` may never end, so no request is queued behind them.
        Hold => match requested {
            Stop | Delete | Metadata | Resize | Export | Copy | Sync => Run,
            _ => Refuse,
        },
        Stalled => match requested {
            Delete | Rollback => Supersede,
            Snapshot | Clone | Migrate | Restore | Detach => Refuse,
            _ => Run,
        },
    }
}

/// Returns the verdict on a requested move while `current` is in progress. A move needs exclusive access to
/// the disks, so it waits for most activities.
const fn admit_move(current: Activity) -> Verdict {
    use Activity::*;
    match current {
        Metadata | DeleteSnapshot => Verdict::Run,
        // Waiting would not help: the disks are being deleted, or the activity may never end.
        Delete | DeleteVolume | Sync | Hold | Stalled | FailingCopy => Verdict::Refuse,
        _ => Verdict::Queue,
    }
}

/// Returns the verdict on `requested` while the earlier request `queued` is still waiting in the queue.
///
/// Requests normally run in the order in which they were accepted. The queue may be blocked for hours,
/// though, so some power requests may overtake it.
#[must_use]
pub fn admit_behind(queued: Activity, requested: Activity) -> Verdict {
    use Activity::*;
    let is_order_irrelevant = matches!((queued, requested), (Delete, Stop) | (Resize, Start | Pause));
    if is_order_irrelevant {
        return Verdict::Run;
    }
    let verdict_if_started = admit(queued, requested);
    if requested == Stop {
        // A stop waits only if it would also wait for the queued request once that has started.
        return verdict_if_started;
    }
    // Any other request waits for its turn, unless it is refused.
    verdict_if_started.max(Verdict::Queue)
}

#[cfg(test)]
mod tests;
