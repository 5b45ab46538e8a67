//! Shows the integrity of a disk, a replica, an image copy or a backup.

use plasmavmc_client::integrity::{Integrity, IntegrityState};

/// Returns an empty text if the response has no integrity, as that of an older server.
pub(super) fn describe(integrity: Option<&Integrity>) -> String {
    let Some(integrity) = integrity else {
        return String::new();
    };
    let mut text = match integrity.state {
        IntegrityState::Intact => "intact",
        IntegrityState::Damaged => "damaged",
        _ => "unknown",
    }
    .to_owned();
    match &integrity.checked_at {
        Some(time) => text += &format!(", checked at {time}"),
        None => text += ", not checked yet",
    }
    if !integrity.detail.is_empty() {
        text += &format!(": {}", integrity.detail);
    }
    text
}
