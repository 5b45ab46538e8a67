//! Builds of `hearthd` that a machine's processes run with.
//!
//! Kindling keeps the files, and passes questions on to the machine's supervisor, who starts processes: over [`SOCKET`] one
//! `Option<Trial>` (none: only a look) and one `Result<Releases, String>` back, as JSON. During a trial the supervisor does not answer.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use hearth_service::rest::RestError;
use hearth_types::Name;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::KindlingClient;

/// The folder of releases, each under its name, in Kindling's data folder.
pub const FOLDER: &str = "releases";
/// The supervisor's socket in that folder.
pub const SOCKET: &str = "supervisor.sock";
/// Digits of a release's name.
const DIGITS: usize = 16;
const INSTALLED: &str = "installed";
/// Longest that sending a program may take.
const SEND_TIMEOUT: Duration = Duration::from_secs(1800);

/// A build of `hearthd`: the first 16 hexadecimal digits of its SHA-256, or `installed` for the installed binary.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(try_from = "String", into = "String")]
#[schema(value_type = String, pattern = "^(installed|[0-9a-fA-F]{16})$")]
pub struct Release(Option<String>);

/// A text that names no release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a release is `installed` or has 16 hexadecimal digits; `hearth cluster releases` shows them")]
pub struct ReleaseError;

impl Release {
    /// That of a program with this SHA-256.
    #[must_use]
    pub fn of(sha256: [u8; 32]) -> Self {
        Self(Some(hex::encode(&sha256[..DIGITS / 2])))
    }

    /// The name of its file in [`FOLDER`]; none for the installed program.
    #[must_use]
    pub fn file_name(&self) -> Option<&str> {
        self.0.as_deref()
    }
}

impl FromStr for Release {
    type Err = ReleaseError;

    fn from_str(text: &str) -> Result<Self, ReleaseError> {
        match text {
            INSTALLED => Ok(Self(None)),
            _ if text.len() == DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit()) => {
                Ok(Self(Some(text.to_ascii_lowercase())))
            }
            _ => Err(ReleaseError),
        }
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
#[serde(deny_unknown_fields)]
pub struct Trial {
    /// The release to run.
    pub release: Release,
}

/// The upgrade status of a machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Releases {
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
    /// Empty if it can.
    pub unreadable: Vec<UnreadableRecords>,
}

/// The records of one format that a release cannot read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct UnreadableRecords {
    /// The ID of the format.
    pub format: String,
    /// What has this format.
    pub description: String,
    /// What to do before a rollback.
    pub fix: String,
    /// Whether they prevent a rollback. Otherwise the release only ignores them.
    pub blocks: bool,
    /// The number of resources, or 0 if they were not counted.
    pub count: u64,
    /// The first 20 of them.
    pub names: Vec<String>,
}

impl UnreadableRecords {
    /// An empty list.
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
    /// Checks the cluster's records against a release that this server's machine has.
    ///
    /// # Errors
    /// [`RestError`]; not found if the server predates the check.
    pub async fn compatibility(&self, release: &Release) -> Result<Compatibility, RestError> {
        let path = format!("/v1/releases/{release}/compatibility");
        self.rest.json(self.rest.request(Method::GET, &path)).await
    }

    /// A client whose release calls go to a compute-only node. The server forwards them, so the node never sees the caller's token.
    #[must_use]
    pub fn for_node(mut self, node: &Name) -> Self {
        self.releases = format!("/v1/machines/{node}/releases");
        self
    }

    /// What this server's machine runs.
    ///
    /// # Errors
    /// [`RestError`]; unavailable during a trial.
    pub async fn releases(&self) -> Result<Releases, RestError> {
        self.rest
            .json(self.rest.request(Method::GET, &self.releases))
            .await
    }

    /// Gives it a program.
    ///
    /// # Errors
    /// [`RestError`]; a refusal when the bytes are not that release.
    pub async fn send_release(&self, release: &Release, program: Vec<u8>) -> Result<(), RestError> {
        self.stream_release(release, program.into()).await
    }

    /// The same from a stream.
    ///
    /// # Errors
    /// As [`Self::send_release`].
    pub async fn stream_release(&self, release: &Release, program: reqwest::Body) -> Result<(), RestError> {
        let request = self
            .rest
            .request(Method::PUT, &format!("{}/{release}", self.releases));
        let request = request.header(reqwest::header::CONTENT_TYPE, "application/octet-stream");
        self.rest
            .body(request.timeout(SEND_TIMEOUT).body(program))
            .await
            .map(drop)
    }

    /// Begins a trial. The next answer of [`Self::releases`] says what became of it.
    ///
    /// # Errors
    /// [`RestError`]; a refusal when the machine has not that release.
    pub async fn try_release(&self, trial: &Trial) -> Result<(), RestError> {
        self.rest
            .body(self.rest.request(Method::POST, &self.releases).json(trial))
            .await
            .map(drop)
    }
}
