//! Checkpoints, and the names of their dirty bitmaps.

use crate::HypervisorError;

/// The prefix of a checkpoint's bitmap name.
pub(crate) const CHECKPOINT_PREFIX: &str = "checkpoint:";

/// Change tracking for an export.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoint {
    /// Groups successive checkpoints. Checkpoints of different series are independent of each other.
    pub series: String,
    /// The name of the checkpoint that this export creates.
    pub name: String,
    /// Export only the changes since this checkpoint, if they are known.
    pub since: Option<String>,
    /// The unit of change tracking, and the chunk size of an incremental export: a power of two from
    /// 64 KiB to [`super::CHUNK_BYTES`].
    pub granularity_bytes: u32,
}

impl Checkpoint {
    /// Whether a bitmap is a checkpoint of this series.
    pub(crate) fn is_same_series(&self, bitmap: &str) -> bool {
        bitmap.starts_with(&format!("{CHECKPOINT_PREFIX}{}:", self.series))
    }

    /// Returns the name of the bitmap that this export creates on a disk of that size.
    pub(crate) fn new_bitmap(&self, disk_bytes: u64) -> String {
        self.bitmap_name(&self.name, disk_bytes)
    }

    /// Returns the name of the bitmap that has the changes since [`Self::since`], if the disk still has it.
    pub(crate) fn earlier_bitmap(&self, disk_bytes: u64) -> Option<String> {
        Some(self.bitmap_name(self.since.as_ref()?, disk_bytes))
    }

    /// The name includes the disk's size, so that a resized disk is exported in full.
    fn bitmap_name(&self, checkpoint_name: &str, disk_bytes: u64) -> String {
        format!(
            "{CHECKPOINT_PREFIX}{}:{checkpoint_name}:{disk_bytes}",
            self.series
        )
    }

    pub(crate) fn validate(&self) -> Result<(), HypervisorError> {
        let is_valid = |name: &String| {
            (1..=64).contains(&name.len()) && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
        };
        let mut names = [&self.series, &self.name].into_iter().chain(&self.since);
        let reuses_earlier_name = self.since.as_ref() == Some(&self.name);
        if names.all(is_valid) && !reuses_earlier_name {
            return Ok(());
        }
        let rule = "checkpoint names must be distinct and have 1 to 64 letters, digits and hyphens";
        Err(HypervisorError::Invalid(rule.to_owned()))
    }
}
