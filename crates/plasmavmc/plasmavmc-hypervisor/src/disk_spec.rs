//! Image formats, the specification of a root disk, and volume IDs.

use std::fmt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::HypervisorError;

/// Format of a base image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ImageFormat {
    /// QEMU's copy-on-write format.
    Qcow2,
    /// Plain bytes.
    Raw,
}

impl ImageFormat {
    /// Returns QEMU's name for the format.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Qcow2 => "qcow2",
            Self::Raw => "raw",
        }
    }
}

/// The root disk: an overlay over a base image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskSpec {
    /// The absolute path of the base image, which is only read. Empty if the disk has no base image.
    pub image: PathBuf,
    pub format: ImageFormat,
    /// Size of the overlay. 0 means the image's virtual size.
    pub size_bytes: u64,
}

impl DiskSpec {
    /// Returns a zero-filled disk without a base image.
    #[must_use]
    pub fn empty(size_bytes: u64) -> Self {
        Self {
            image: PathBuf::new(),
            format: ImageFormat::Raw,
            size_bytes,
        }
    }

    /// The base image, if the disk has one.
    #[must_use]
    pub fn base(&self) -> Option<&Path> {
        if self.image.as_os_str().is_empty() {
            None
        } else {
            Some(&self.image)
        }
    }
}

/// The maximum length of a virtio disk's serial number.
const SERIAL_BYTES: usize = 20;

/// The ID of a volume: a lower-case, hyphenated UUID.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct DiskId(String);

impl DiskId {
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the serial number that the guest sees: the last 20 characters of the ID. The first ones encode
    /// a timestamp and may be the same for several volumes.
    #[must_use]
    pub fn serial(&self) -> &str {
        self.0
            .get(self.0.len().saturating_sub(SERIAL_BYTES)..)
            .unwrap_or(&self.0)
    }

    pub(crate) fn to_u128(&self) -> u128 {
        let hex: String = self.0.chars().filter(|c| *c != '-').collect();
        u128::from_str_radix(&hex, 16).unwrap_or_default()
    }

    pub(crate) fn from_u128(number: u128) -> Self {
        let hex = format!("{number:032x}");
        let part = |from: usize, to: usize| hex.get(from..to).unwrap_or_default();
        Self(format!(
            "{}-{}-{}-{}-{}",
            part(0, 8),
            part(8, 12),
            part(12, 16),
            part(16, 20),
            part(20, 32)
        ))
    }
}

impl TryFrom<String> for DiskId {
    type Error = HypervisorError;

    fn try_from(text: String) -> Result<Self, HypervisorError> {
        let is_valid = text.len() == 36
            && text.bytes().enumerate().all(|(position, byte)| match position {
                8 | 13 | 18 | 23 => byte == b'-',
                _ => byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte),
            });
        if is_valid {
            Ok(Self(text))
        } else {
            Err(HypervisorError::Invalid(format!("volume id `{text}`")))
        }
    }
}

impl From<DiskId> for String {
    fn from(id: DiskId) -> Self {
        id.0
    }
}

impl fmt::Display for DiskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
