//! Releases: the builds of `hearthd` from which a machine's processes run.
//!
//! Kindling stores the binaries and forwards requests to the machine's supervisor, which starts the
//! processes. In an upgrade, the supervisor restarts them with the new release, and rolls back unless all
//! become ready. The supervisor does not respond until that trial has ended.
//!
//! Kindling and the supervisor exchange JSON over [`SOCKET`]. The request is an `Option<UpgradeRequest>`,
//! where `None` only reads the status. The response is a `Result<UpgradeStatus, String>`.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use hearth_service::rest::RestError;
use hearth_types::Name;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::KindlingClient;

#[expect(deprecated, reason = "former names stay at their paths")]
pub use crate::deprecated::{FOLDER, Releases, Trial};

/// Subdirectory of Kindling's data directory that holds one file for each release.
pub const RELEASES_DIR: &str = "releases";
/// File name of the supervisor's socket in [`RELEASES_DIR`].
pub const SOCKET: &str = "supervisor.sock";
/// Number of hexadecimal digits in a release name.
const NAME_DIGITS: usize = 16;
/// The name of the binary that was installed on the machine, as opposed to one that was uploaded.
const INSTALLED: &str = "installed";
/// Timeout for uploading a binary.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(1800);

/// A build of `hearthd`: the first 16 hexadecimal digits of its SHA-256, or `installed` for the installed binary.
// Holds the digits, or `None` for the installed binary.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(try_from = "String", into = "String")]
#[schema(value_type = String, pattern = "^(installed|[0-9a-fA-F]{16})$")]
pub struct Release(Option<String>);

/// The error for a string that is not a valid release name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a release is `installed` or has 16 hexadecimal digits; `hearth cluster releases` shows them")]
pub struct ReleaseError;

impl Release {
    /// Returns the release of the binary with this SHA-256.
    #[must_use]
    pub fn from_sha256(sha256: [u8; 32]) -> Self {
        Self(Some(hex::encode(&sha256[..NAME_DIGITS / 2])))
    }

    /// Returns the release's file name in [`RELEASES_DIR`], or `None` for the installed binary.
    #[must_use]
    pub fn file_name(&self) -> Option<&str> {
        self.0.as_deref()
    }
}

impl FromStr for Release {
    type Err = ReleaseError;

    fn from_str(text: &str) -> Result<Self, ReleaseError> {
        if text == INSTALLED {
            return Ok(Self(None));
        }
        let is_hash_prefix = text.len() == NAME_DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        if !is_hash_prefix {
            return Err(ReleaseError);
        }
        Ok(Self(Some(text.to_ascii_lowercase())))
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.file_name().unwrap_or(INSTALLED))
    }
}

impl TryFrom<String> for Release {
    type Error = ReleaseError;

    fn try_from(text: String) -> Result<Self, ReleaseError> {
        text.parse()
    }
}

impl From<Release> for String {
    fn from(release: Release) -> Self {
        release.to_string()
    }
}

/// Request to restart a machine's processes with another release. The machine rolls back unless all become ready.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Trial)]
#[serde(deny_unknown_fields)]
pub struct UpgradeRequest {
    /// The release to run.
    pub release: Release,
}

/// The upgrade status of a machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Releases)]
pub struct UpgradeStatus {
    /// The current release.
    pub running: Release,
    /// The previous release, which is kept for rollback.
    pub previous: Option<Release>,
    /// Why the last upgrade was rolled back, if it was.
    pub failure: Option<String>,
    /// Processes that are not ready.
    pub unready: Vec<String>,
}

/// Whether a release can read the cluster's records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Compatibility {
    /// The records that the release cannot read. Empty if it is compatible.
    pub unreadable: Vec<UnreadableRecords>,
}

/// The records of one format that a release cannot read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct UnreadableRecords {
    /// The ID of the format.
    pub format: String,
    /// The kind of records that use this format.
    pub description: String,
    /// What to do before a rollback.
    pub fix: String,
    /// Whether the records prevent a rollback. Otherwise the release only ignores them.
    pub blocks: bool,
    /// The number of resources, or 0 if they were not counted.
    pub count: u64,
    /// The names of the first 20 resources.
    pub names: Vec<String>,
}

impl UnreadableRecords {
    /// Creates an entry that lists no resources yet.
    #[must_use]
    pub fn new(format: &str, description: &str, fix: &str, blocks: bool) -> Self {
        Self {
            format: format.to_owned(),
            description: description.to_owned(),
            fix: fix.to_owned(),
            blocks,
            count: 0,
            names: Vec::new(),
        }
    }
}

impl KindlingClient {
    /// Checks whether `release`, which must be stored on the server's machine, can read the cluster's
    /// records.
    ///
    /// # Errors
    /// Servers that predate this check return "not found".
    pub async fn compatibility(&self, release: &Release) -> Result<Compatibility, RestError> {
        let path = format!("/v1/releases/{release}/compatibility");
        self.rest.json(self.rest.request(Method::GET, &path)).await
    }

    /// Directs this client's release calls to a compute-only node. The server forwards them, so the node
    /// never sees the caller's token.
    #[must_use]
    pub fn for_node(mut self, node: &Name) -> Self {
        self.releases_path = format!("/v1/machines/{node}/releases");
        self
    }

    /// Returns the machine's upgrade status.
    ///
    /// # Errors
    /// The status is unavailable while the machine is trying a new release.
    pub async fn releases(&self) -> Result<UpgradeStatus, RestError> {
        let request = self.rest.request(Method::GET, &self.releases_path);
        self.rest.json(request).await
    }

    /// Uploads the binary of a release.
    ///
    /// # Errors
    /// The server refuses a binary whose hash does not match `release`.
    pub async fn send_release(&self, release: &Release, binary: Vec<u8>) -> Result<(), RestError> {
        self.stream_release(release, binary.into()).await
    }

    /// Like [`Self::send_release`], but streams the binary.
    pub async fn stream_release(&self, release: &Release, binary: reqwest::Body) -> Result<(), RestError> {
        let path = format!("{}/{release}", self.releases_path);
        let request = self.rest.request(Method::PUT, &path);
        let request = request.header(reqwest::header::CONTENT_TYPE, "application/octet-stream");
        self.rest
            .body(request.timeout(UPLOAD_TIMEOUT).body(binary))
            .await
            .map(drop)
    }

    /// Starts an upgrade. The next successful call of [`Self::releases`] reports the outcome.
    ///
    /// # Errors
    /// The server refuses a release that has not been uploaded to the machine.
    pub async fn start_upgrade(&self, upgrade: &UpgradeRequest) -> Result<(), RestError> {
        let request = self.rest.request(Method::POST, &self.releases_path);
        self.rest.body(request.json(upgrade)).await.map(drop)
    }
}
