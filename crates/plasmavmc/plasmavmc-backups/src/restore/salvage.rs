//! Keeps track of what a restore from a damaged backup leaves out.

use std::ops::Range;

use futures::TryStreamExt;
use hearth_backup::{BackupFile, Manifest, Repository, Salvaged};
use hearth_service::error::ApiError;
use hearth_text::format::rounded_size;

use crate::metadata::STATE_PREFIX;
use crate::repositories::api_error;

/// Maximum number of ranges that the result of a restore lists.
const MAX_LISTED_RANGES: usize = 50;

/// The parts of a backup that could not be read.
#[derive(Debug, Default)]
pub(super) struct Losses {
    /// Each range with the name of its file, in the order of the backup.
    ranges: Vec<(String, Range<u64>)>,
    state_files: Vec<String>,
}

impl Losses {
    pub(super) fn add_range(&mut self, file: &str, range: Range<u64>) {
        match self.ranges.last_mut() {
            Some((last_file, last)) if last_file == file && last.end == range.start => last.end = range.end,
            _ => self.ranges.push((file.to_owned(), range)),
        }
    }

    /// Returns the files of `backup` without the damaged UEFI and TPM state. The firmware starts without such
    /// a file, but not with one that has a hole.
    pub(super) async fn usable_files<'a>(
        &mut self,
        repository: &Repository,
        backup: &'a Manifest,
    ) -> Result<Vec<&'a BackupFile>, ApiError> {
        let mut usable = Vec::new();
        for file in &backup.files {
            if file.name.starts_with(STATE_PREFIX) {
                let parts = repository.salvage(backup, &file.name).await.map_err(api_error)?;
                let is_lost = |part| std::future::ready(matches!(part, Salvaged::Lost(_)));
                if parts.try_any(is_lost).await.map_err(api_error)? {
                    self.state_files.push(file.name.clone());
                    continue;
                }
            }
            usable.push(file);
        }
        Ok(usable)
    }

    /// Returns `None` if nothing is lost.
    pub(super) fn describe(&self) -> Option<String> {
        let mut clauses = Vec::new();
        if !self.ranges.is_empty() {
            let lost_bytes = self.ranges.iter().map(|(_, range)| range.end - range.start).sum();
            let ranges = self
                .ranges
                .iter()
                .map(|(file, range)| format!("{file} {}-{}", range.start, range.end.saturating_sub(1)));
            clauses.push(format!(
                "lost {}, now zeroes, at the bytes {}",
                rounded_size(lost_bytes),
                hearth_text::format::list(ranges, MAX_LISTED_RANGES)
            ));
        }
        clauses.extend(self.state_files.iter().map(|file| format!("lost {file}")));
        (!clauses.is_empty()).then(|| clauses.join("; "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_adjacent_ranges_of_one_file_are_joined() {
        let mut losses = Losses::default();
        assert_eq!(losses.describe(), None);
        losses.add_range("root", 0..1024);
        losses.add_range("root", 1024..2048);
        losses.add_range("root", 3072..4096);
        losses.add_range("volume/data", 4096..5120);
        let description = losses.describe().unwrap();
        for part in [
            "lost 4 KiB",
            "root 0-2047, root 3072-4095",
            "volume/data 4096-5119",
        ] {
            assert!(description.contains(part), "{description}");
        }
    }
}
