//! Operating system updates of bare-metal nodes.
//!
//! A node has two system slots, each of which can hold an OS image. It runs from one, and the other is the
//! spare. An update uploads the image's files through the API for [releases](crate::release), which stores a
//! file under its hash, and unpacks them into the spare slot. The node then boots that slot once, and keeps
//! it only if it becomes healthy.

use std::collections::BTreeMap;

use hearth_service::rest::RestError;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::KindlingClient;
use crate::manifest::{ARTIFACTS, Manifest, ManifestError};
use crate::release::Release;

/// Name of the file in a node's `/etc/hearth` with the public key that verifies its images.
pub const KEY_FILE: &str = "image-key";

/// What a node is doing with its system slots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum OsActivity {
    /// No update is in progress.
    #[default]
    Idle,
    /// The node is unpacking an image into the spare slot.
    Staging,
    /// The node is shutting down to boot the spare slot.
    Rebooting,
    /// The node has booted a new image and is checking its health.
    Verifying,
}

/// The operating system of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct OsStatus {
    /// The running image, or `original` on a node that was installed before system slots existed. Absent
    /// unless the node runs Hearth's bare-metal system.
    pub running: Option<String>,
    /// The image in the spare slot.
    pub spare: Option<Release>,
    /// The image in the spare slot, if that image has been the default before.
    pub previous: Option<Release>,
    /// The progress of an update.
    pub activity: OsActivity,
    /// Why the last update failed, if it did.
    pub failure: Option<String>,
    /// When the running image was built, in seconds since 1970.
    pub built_at_s: Option<u64>,
    /// The running kernel's release.
    pub kernel: String,
    /// The versions of the running image's Debian packages, by name.
    pub packages: BTreeMap<String, String>,
}

/// The signed manifest of an image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SignedImage {
    /// The text of `manifest.json`.
    pub manifest: String,
    /// The text of `manifest.sig`.
    pub signature: String,
    /// The text of `manifest.pub`.
    pub key: String,
    /// Trust this key from now on, instead of the node's current key.
    #[serde(default)]
    pub replace_key: bool,
}

/// A file of an image.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ImageFile {
    /// File name in the image's directory.
    pub name: &'static str,
    /// The release name under which the file is uploaded. The system archive's release name also identifies
    /// the image.
    pub release: Release,
    /// SHA-256 in hex.
    pub sha256: String,
}

impl SignedImage {
    /// Verifies the manifest and returns the kernel, the initrd and the system archive. Returns `None` if one
    /// of them is missing, as in the manifest of a NixOS installer, or has a malformed hash.
    ///
    /// # Errors
    /// Fails if the manifest was not signed with `key`.
    pub fn files(&self) -> Result<Option<[ImageFile; 3]>, ManifestError> {
        let manifest =
            Manifest::verify_and_parse(self.manifest.as_bytes(), &self.signature, self.key.trim())?;
        let [kernel, initrd, system] = ARTIFACTS.map(|name| image_file(&manifest, name));
        match (kernel, initrd, system) {
            (Some(kernel), Some(initrd), Some(system)) => Ok(Some([kernel, initrd, system])),
            _ => Ok(None),
        }
    }
}

/// Looks up the file `name` in `manifest`. Returns `None` if it is not listed, or its hash is malformed.
fn image_file(manifest: &Manifest, name: &'static str) -> Option<ImageFile> {
    let artifact = manifest.artifacts.iter().find(|file| file.name == name)?;
    let digest_bytes = hex::decode(&artifact.sha256).ok()?;
    let digest: [u8; 32] = digest_bytes.try_into().ok()?;
    Some(ImageFile {
        name,
        release: Release::from_sha256(digest),
        sha256: hex::encode(digest),
    })
}

/// A step of an OS update.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum OsUpdate {
    /// Replace the spare slot with an image whose files were uploaded as releases.
    Stage(SignedImage),
    /// Reboot into the spare slot. It becomes the default if the node becomes healthy.
    Boot(TrialBoot),
}

/// One boot of the image in the spare slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TrialBoot {
    /// The image that the spare slot must contain.
    pub image: Release,
    /// Seconds after the boot within which the node must be healthy.
    #[schema(minimum = 60, maximum = 7200)]
    pub health_timeout_s: u32,
}

impl KindlingClient {
    /// Returns `/v1/os`, or `/v1/machines/NODE/os` after [`Self::for_node`].
    fn os_path(&self) -> String {
        // The OS resource is a sibling of the releases resource.
        let parent_path = self.releases_path.strip_suffix("releases").unwrap_or_default();
        format!("{parent_path}os")
    }

    /// Returns the OS status of the server's machine, or of the node selected with [`Self::for_node`].
    pub async fn os(&self) -> Result<OsStatus, RestError> {
        self.rest
            .json(self.rest.request(Method::GET, &self.os_path()))
            .await
    }

    /// Like [`Self::os`], but returns the raw JSON, so that a server can forward fields and values from later
    /// releases.
    pub async fn os_json(&self) -> Result<serde_json::Value, RestError> {
        let request = self.rest.request(Method::GET, &self.os_path());
        self.rest.strict_json(request).await
    }

    /// Starts a step of an update. The step has finished when [`Self::os`] reports the node as idle.
    ///
    /// # Errors
    /// The server refuses the request while another step is running.
    pub async fn update_os(&self, step: &OsUpdate) -> Result<(), RestError> {
        self.rest
            .body(self.rest.request(Method::POST, &self.os_path()).json(step))
            .await
            .map(drop)
    }
}
