//! Formats a zone's changes for `hearth dns zone history`.

use flashdns_client::types::ZoneChange;

use crate::output::Row;
use crate::output::time::age_of_unix;

/// Maximum number of records that a table lists for one change. `--output json` includes all of them.
const MAX_RECORDS_PER_ROW: usize = 4;

impl Row for ZoneChange {
    const HEADER: &'static [&'static str] = &["id", "time", "actor", "change", "records"];

    fn cells(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for changed in &self.changed {
            let removed = changed.before.iter().filter(|line| !changed.after.contains(line));
            let added = changed.after.iter().filter(|line| !changed.before.contains(line));
            lines.extend(removed.map(|line| format!("-{} {line}", changed.name)));
            lines.extend(added.map(|line| format!("+{} {line}", changed.name)));
        }
        let omitted = lines.len().saturating_sub(MAX_RECORDS_PER_ROW);
        lines.truncate(MAX_RECORDS_PER_ROW);
        if omitted > 0 {
            lines.push(format!("and {omitted} more"));
        }
        // The server stores no records for a change that is too large, so that change cannot be undone.
        if !self.can_undo {
            lines.push(format!("{} names (too many to record)", self.names));
        }
        let description = match &self.undoes {
            Some(undone_id) => format!("{} {undone_id}", self.what),
            None => self.what.clone(),
        };
        vec![
            self.id.clone(),
            age_of_unix(self.when_s),
            self.actor.clone(),
            description,
            lines.join("; "),
        ]
    }
}
