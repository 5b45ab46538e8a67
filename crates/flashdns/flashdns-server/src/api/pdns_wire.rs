//! Bodies of PowerDNS's API. Fields that tools send and that mean nothing here are passed over.

use serde::{Deserialize, de::IgnoredAny};

/// What becomes of a set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub(super) enum ChangeType {
    /// Its records become the given ones; an empty list deletes it.
    Replace,
    /// It goes.
    Delete,
}

#[derive(Debug, Deserialize)]
pub(super) struct Patch {
    pub(super) rrsets: Vec<RrSetPatch>,
}

#[derive(Debug, Deserialize)]
pub(super) struct RrSetPatch {
    pub(super) name: String,
    #[serde(rename = "type")]
    pub(super) rtype: String,
    pub(super) changetype: ChangeType,
    #[serde(default)]
    pub(super) ttl: Option<u32>,
    /// Absent or `null`: the records stay as they are. That is not the same as an empty list.
    #[serde(default)]
    pub(super) records: Option<Vec<RecordPatch>>,
    /// Comments are not stored, but a REPLACE with only comments is valid.
    #[serde(default)]
    pub(super) comments: Option<Vec<IgnoredAny>>,
}

#[derive(Debug, Deserialize)]
pub(super) struct RecordPatch {
    pub(super) content: String,
    #[serde(default)]
    pub(super) disabled: Option<bool>,
}
