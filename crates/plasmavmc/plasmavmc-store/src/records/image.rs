//! The record of an image, and the references that VMs and volumes keep to it.

use hearth_types::{ImageId, Labels, Name, ProjectId};
use plasmavmc_client::hardware::{ImageDefaults, ImageKind};
use plasmavmc_client::images::ImageName;
use plasmavmc_client::types::ImageFormat;
use serde::{Deserialize, Serialize};

use crate::db::codec::{Record, base_version, newest_version};

/// A reference to an image, with a copy of the image's metadata at the time of use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageReference {
    pub id: ImageId,
    pub name: Name,
    pub sha256: String,
    pub size_bytes: u64,
    pub format: ImageFormat,
    /// See [`ImageRecord::dotted_name`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dotted_name: Option<ImageName>,
}

impl ImageReference {
    pub fn display_name(&self) -> String {
        let dotted = self.dotted_name.as_ref().map(ImageName::as_str);
        dotted.unwrap_or(self.name.as_str()).to_owned()
    }
}

impl From<&ImageRecord> for ImageReference {
    fn from(image: &ImageRecord) -> Self {
        Self {
            id: image.id,
            name: image.name.clone(),
            sha256: image.sha256.clone(),
            size_bytes: image.size_bytes,
            format: image.format,
            dotted_name: image.dotted_name.clone(),
        }
    }
}

/// The stored record of an image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageRecord {
    #[serde(
        skip_deserializing,
        default = "base_version",
        serialize_with = "newest_version"
    )]
    pub version: u32,
    pub id: ImageId,
    pub name: Name,
    pub format: ImageFormat,
    pub sha256: String,
    pub size_bytes: u64,
    pub virtual_size_bytes: u64,
    pub created_at_ms: i64,
    /// Deletion has begun, so no new VM may be created from the image.
    #[serde(default)]
    pub deleting: bool,
    /// The only project that may use the image, or `None` for a public image. This also determines the
    /// record's key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<ProjectId>,
    /// The original name, if it contains dots. In `name` they are replaced by hyphens, so that older servers
    /// can read the record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dotted_name: Option<ImageName>,
    /// The upload, if it was unpacked or converted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<ImageSourceRecord>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    #[serde(default)]
    pub kind: ImageKind,
    #[serde(default, skip_serializing_if = "ImageDefaults::is_empty")]
    pub defaults: ImageDefaults,
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
}

/// The upload that an image was created from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageSourceRecord {
    /// The upload's nested formats, outermost first.
    pub formats: Vec<String>,
    pub sha256: String,
}

impl Record for ImageRecord {}
