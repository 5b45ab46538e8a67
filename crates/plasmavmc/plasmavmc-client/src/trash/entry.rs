//! The names of trash entries, on a node and in the agent protocol.

use std::fmt;

use uuid::Uuid;

use super::TrashReason;

/// `ITEM.DISK.REASON`. The name is all that a node stores about an entry, so one rename creates it, even on a full disk.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EntryName {
    /// The trash item. Its UUID has version 7, so entries sort by age.
    pub item: Uuid,
    /// The id of the VM or volume.
    pub disk: String,
    /// `None`: the entry was purged, and only its name remains until the control plane knows.
    pub reason: Option<TrashReason>,
}

const PURGED: &str = "purged";

impl EntryName {
    /// `None` for anything else, including every path with a directory.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (item, rest) = text.split_once('.')?;
        let (disk, reason) = rest.split_once('.')?;
        let is_id = !disk.is_empty() && disk.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
        let reasons = [
            TrashReason::Deleted,
            TrashReason::Replaced,
            TrashReason::Superseded,
        ];
        Some(Self {
            item: item.parse().ok()?,
            disk: is_id.then(|| disk.to_owned())?,
            reason: match reason {
                PURGED => None,
                _ => Some(reasons.into_iter().find(|known| known.as_str() == reason)?),
            },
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
