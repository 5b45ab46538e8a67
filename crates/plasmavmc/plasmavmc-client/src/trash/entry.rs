//! Names of trash entries, as used on a node's disk and in the agent protocol.

use std::fmt;

use uuid::Uuid;

use super::TrashReason;

/// The name of a trash entry, in the form `ITEM.DISK.REASON`.
///
/// A node stores no other metadata about an entry, so a single rename moves a disk to the trash, even if the
/// file system is full.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EntryName {
    /// Id of the trash item. It is a version 7 UUID, so entries sort by age.
    pub item: Uuid,
    /// The id of the VM or volume.
    pub disk: String,
    /// Why the disk is in the trash. `None` marks a tombstone: the data has been purged, and the node keeps
    /// only the name until it has told the control plane.
    pub reason: Option<TrashReason>,
}

/// The `REASON` in the name of a tombstone.
const PURGED: &str = "purged";

impl EntryName {
    /// Parses an entry name. Returns `None` for any other string, including any path with a directory
    /// component.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (item, rest) = text.split_once('.')?;
        let (disk, reason) = rest.split_once('.')?;
        let is_valid_id = !disk.is_empty() && disk.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
        if !is_valid_id {
            return None;
        }
        let reason = if reason == PURGED {
            None
        } else {
            let known_reasons = [
                TrashReason::Deleted,
                TrashReason::Replaced,
                TrashReason::Superseded,
            ];
            let known_reason = known_reasons.into_iter().find(|known| known.as_str() == reason)?;
            Some(known_reason)
        };
        Some(Self {
            item: item.parse().ok()?,
            disk: disk.to_owned(),
            reason,
        })
    }
}

impl fmt::Display for EntryName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}.{}.{}",
            self.item,
            self.disk,
            self.reason.map_or(PURGED, TrashReason::as_str)
        )
    }
}
