//! The check that a node makes before it opens a shared disk.
//!
//! Each shared disk has a lock, which is held while the disk is open, and an owner record with the node and
//! epoch of the last open. The lock prevents two concurrent opens. The record rejects a node that arrives
//! late with a stale epoch.

use serde::{Deserialize, Serialize};

/// The node that is opening a disk or opened it last, and the epoch in which it did.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// The fencing token: a higher epoch supersedes a lower one.
    pub epoch: u64,
    pub node: String,
}

/// Why a disk must not be opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenRefused {
    /// The disk is locked. Holds its last recorded owner.
    #[error("the volume is locked; last opened by node `{}` in epoch {}", .0.node, .0.epoch)]
    Locked(Owner),
    /// The disk is locked, but has no owner record.
    #[error("the volume is locked by an unknown holder")]
    LockedByUnknown,
    /// The disk has been opened in a later epoch.
    #[error("node `{}` opened the volume in epoch {}, which is later than {requested_epoch}", .last.node, .last.epoch)]
    Stale {
        last: Owner,
        /// The epoch of the rejected attempt.
        requested_epoch: u64,
    },
    /// Another node opened the disk in the same epoch.
    #[error("node `{}` opened the volume in the same epoch {}", .0.node, .0.epoch)]
    EpochConflict(Owner),
}

/// Checks whether `opener` may open a disk whose owner record is `last`. `has_lock` says whether the opener
/// acquired the disk's lock.
///
/// On success, the caller must durably write `opener` as the new owner record before it opens the disk.
pub fn may_open(last: Option<&Owner>, opener: &Owner, has_lock: bool) -> Result<(), OpenRefused> {
    if let Some(last) = last {
        if last.epoch > opener.epoch {
            return Err(OpenRefused::Stale {
                last: last.clone(),
                requested_epoch: opener.epoch,
            });
        }
        if last.epoch == opener.epoch && last.node != opener.node {
            return Err(OpenRefused::EpochConflict(last.clone()));
        }
    }
    if has_lock {
        return Ok(());
    }
    match last {
        Some(last) => Err(OpenRefused::Locked(last.clone())),
        None => Err(OpenRefused::LockedByUnknown),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn opening_requires_the_lock_and_a_current_epoch() {
        let owner = |epoch, node: &str| Owner {
            epoch,
            node: node.to_owned(),
        };
        let opener = owner(4, "a");
        for (last, has_lock, is_allowed) in [
            (None, true, true),
            (None, false, false),
            (Some(owner(3, "b")), true, true),
            (Some(owner(3, "b")), false, false),
            (Some(owner(4, "a")), true, true),
            (Some(owner(4, "a")), false, false),
            (Some(owner(4, "b")), true, false),
            (Some(owner(5, "b")), true, false),
            (Some(owner(5, "a")), true, false),
        ] {
            assert_eq!(
                may_open(last.as_ref(), &opener, has_lock).is_ok(),
                is_allowed,
                "{last:?} {has_lock}"
            );
        }
    }
}
