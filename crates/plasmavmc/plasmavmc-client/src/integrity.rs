//! What is known about the integrity of a disk, a replica, an image copy or a backup.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The result of the last check of a copy of data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Integrity {
    /// The result.
    pub state: IntegrityState,
    /// Time of the check (RFC 3339). Absent if there was none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checked_at: Option<String>,
    /// What the check has found.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub detail: String,
}

impl Integrity {
    /// Returns the result of a check.
    #[must_use]
    pub const fn checked(is_intact: bool, checked_at: String, detail: String) -> Self {
        Self {
            state: if is_intact {
                IntegrityState::Intact
            } else {
                IntegrityState::Damaged
            },
            checked_at: Some(checked_at),
            detail,
        }
    }
}

/// Whether a copy is damaged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum IntegrityState {
    /// The copy has not been checked yet.
    #[default]
    Unknown,
    /// The check found no damage.
    Intact,
    /// The check found damage.
    Damaged,
}

/// One copy of an image's file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ImageCopy {
    /// The node that has the copy in its cache.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The address of the server that stores the copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server: Option<String>,
    /// The result of the copy's last check.
    pub integrity: Integrity,
}

/// Names what a node or server checks. The agent protocol has it as `KIND/ID`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CopyId {
    /// A cached or stored image, by its SHA-256. Images sort first, because disks rest on them.
    Image(String),
    /// A replica, by its own id.
    Replica(String),
    /// A root disk that is not a volume, by the id of its VM.
    Root(String),
    /// A volume, by its id.
    Volume(String),
}

impl CopyId {
    const MAX_ID_CHARS: usize = 64;

    /// Returns `None` for an unknown kind, and for an id that could not be part of a key or a path.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (kind, id) = text.split_once('/')?;
        let has_valid_chars = id
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        if !has_valid_chars || !(1..=Self::MAX_ID_CHARS).contains(&id.len()) {
            return None;
        }
        let id = id.to_owned();
        match kind {
            "image" => Some(Self::Image(id)),
            "replica" => Some(Self::Replica(id)),
            "root" => Some(Self::Root(id)),
            "volume" => Some(Self::Volume(id)),
            _ => None,
        }
    }
}

impl fmt::Display for CopyId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Image(id) => write!(formatter, "image/{id}"),
            Self::Replica(id) => write!(formatter, "replica/{id}"),
            Self::Root(id) => write!(formatter, "root/{id}"),
            Self::Volume(id) => write!(formatter, "volume/{id}"),
        }
    }
}
