//! A Ceph pool, and the commands that are run against it. The pool also stores the *owner records*, from
//! which node agents decide who may open a volume.
//!
//! Every command fails if Ceph is unreachable or rejects it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Mutex;
use std::time::Duration;

use hearth_disk::durable;
use nix::errno::Errno;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::process::Command;

use super::config::write_private;
use super::{CephConfig, RbdImage};
use crate::{DiskId, HypervisorError};

/// Timeout for commands that only touch metadata. Without it they would hang for as long as an OSD is down.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);
const LIST_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a fenced client stays blocklisted. Ceph's default of one hour is too short, because a host can be
/// partitioned for longer.
const BLOCKLIST_SECONDS: u32 = 30 * 24 * 3600;
/// Images without this prefix are never touched.
const PREFIX: &str = "hearth-";
/// The RADOS object whose omap keys are the owner records. Image metadata is unsuitable: changing it needs
/// the exclusive lock, and therefore the cooperation of the client that is being fenced.
const OWNERS_OBJECT: &str = "hearth_owners";

// Values for `ignored_errno`, the failure of a command that counts as success.
pub(super) const IGNORE_NOTHING: Option<Errno> = None;
pub(super) const IGNORE_MISSING: Option<Errno> = Some(Errno::ENOENT);
pub(super) const IGNORE_EXISTING: Option<Errno> = Some(Errno::EEXIST);

/// One row of `rbd ls --long`.
#[derive(Deserialize)]
struct ImageListRow {
    image: String,
    /// Set if the row describes a snapshot of the image.
    snapshot: Option<String>,
    size: u64,
}

/// The pool and namespace that hold a cluster's volumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RbdPool {
    pub(super) config: CephConfig,
    /// The path of the generated configuration for programs that run as the agent's user.
    client_config: PathBuf,
}

impl RbdPool {
    /// Creates a handle without contacting Ceph. The generated client configuration is stored in `directory`,
    /// which only the agent may read.
    #[must_use]
    pub fn new(config: CephConfig, directory: &Path) -> Self {
        Self {
            config,
            client_config: directory.join("ceph.conf"),
        }
    }

    /// The image of a volume, whether or not it exists.
    #[must_use]
    pub fn image(&self, id: &DiskId) -> RbdImage {
        RbdImage::new(self, format!("{PREFIX}{id}"))
    }

    /// Lists the volumes that have an image, with their sizes in bytes. This opens every image.
    pub async fn volumes(&self) -> Result<Vec<(DiskId, u64)>, HypervisorError> {
        let args = ["ls", "--long", &self.spec()];
        let rows: Option<Vec<ImageListRow>> = self.query(&args, IGNORE_NOTHING, LIST_TIMEOUT).await?;
        let mut volumes = Vec::new();
        for row in rows.unwrap_or_default() {
            if row.snapshot.is_none()
                && let Some(id) = volume_id_of(&row.image)
            {
                volumes.push((id, row.size));
            }
        }
        Ok(volumes)
    }

    /// Lists the volumes that have an image, without opening any image.
    pub async fn volume_ids(&self) -> Result<Vec<DiskId>, HypervisorError> {
        let names = self.names().await?;
        Ok(names.iter().filter_map(|name| volume_id_of(name)).collect())
    }

    /// Returns the owner records of all volumes, sorted. Each record is one line of text.
    pub async fn owner_records(&self) -> Result<Vec<String>, HypervisorError> {
        let output = self
            .rados(&["listomapkeys", OWNERS_OBJECT], IGNORE_MISSING)
            .await?;
        Ok(String::from_utf8_lossy(&output)
            .lines()
            .map(str::to_owned)
            .collect())
    }

    /// Adds an owner record durably.
    pub async fn add_owner_record(&self, record: &str) -> Result<(), HypervisorError> {
        // The record is the key. The value is never read.
        self.rados(&["setomapval", OWNERS_OBJECT, record, "1"], IGNORE_NOTHING)
            .await
            .map(drop)
    }

    /// Removes an owner record, if it exists.
    pub async fn remove_owner_record(&self, record: &str) -> Result<(), HypervisorError> {
        self.rados(&["rmomapkey", OWNERS_OBJECT, record], IGNORE_NOTHING)
            .await
            .map(drop)
    }

    /// Succeeds if a monitor and one of the pool's OSDs respond.
    pub async fn probe(&self) -> Result<(), HypervisorError> {
        self.rados(&["stat", OWNERS_OBJECT], IGNORE_MISSING)
            .await
            .map(drop)
    }

    async fn rados(&self, args: &[&str], ignored_errno: Option<Errno>) -> Result<Vec<u8>, HypervisorError> {
        let mut full_args = vec!["--pool", &self.config.pool];
        if let Some(namespace) = &self.config.namespace {
            full_args.extend(["--namespace", namespace]);
        }
        full_args.extend(args);
        self.run("rados", &full_args, ignored_errno, TIMEOUT).await
    }

    /// Fences a client, so that no OSD accepts its requests.
    pub async fn blocklist(&self, address: &str) -> Result<(), HypervisorError> {
        let seconds = BLOCKLIST_SECONDS.to_string();
        let args = ["osd", "blocklist", "add", address, &seconds];
        self.run("ceph", &args, IGNORE_NOTHING, TIMEOUT).await.map(drop)
    }

    /// Lists the names of all images, including those that are not volumes.
    pub(super) async fn names(&self) -> Result<Vec<String>, HypervisorError> {
        Ok(self
            .query(&["ls", &self.spec()], IGNORE_NOTHING, TIMEOUT)
            .await?
            .unwrap_or_default())
    }

    /// `POOL` or `POOL/NAMESPACE`.
    pub(super) fn spec(&self) -> String {
        match &self.config.namespace {
            Some(namespace) => format!("{}/{namespace}", self.config.pool),
            None => self.config.pool.clone(),
        }
    }

    /// Brings the generated configuration up to date and returns its path.
    pub(super) fn client_config(&self) -> Result<&Path, HypervisorError> {
        // This lock serializes concurrent commands, because they share the temporary file.
        static WRITE_LOCK: Mutex<()> = Mutex::new(());
        let path = &self.client_config;
        let text = self.config.render()?;
        let _guard = WRITE_LOCK.lock();
        let is_current = fs::read_to_string(path).is_ok_and(|stored| stored == text);
        if !is_current {
            let part = path.with_extension("part");
            let result = write_private(&part, &text).and_then(|()| durable::rename_volatile(&part, path));
            result.map_err(HypervisorError::io("write", path))?;
        }
        Ok(path)
    }

    /// Runs `rbd` and parses its JSON output. Returns `None` if it printed nothing or failed with
    /// `ignored_errno`.
    pub(super) async fn query<T: DeserializeOwned>(
        &self,
        args: &[&str],
        ignored_errno: Option<Errno>,
        timeout: Duration,
    ) -> Result<Option<T>, HypervisorError> {
        let args = [args, &["--format", "json"]].concat();
        let output = self.run("rbd", &args, ignored_errno, timeout).await?;
        if output.trim_ascii().is_empty() {
            return Ok(None);
        }
        serde_json::from_slice(&output).map_err(|error| HypervisorError::Program {
            program: "rbd",
            message: format!("unexpected output: {error}"),
        })
    }

    /// Runs a Ceph command and returns its standard output. A failure with `ignored_errno` counts as success
    /// with empty output.
    pub(super) async fn run(
        &self,
        program: &'static str,
        args: &[&str],
        ignored_errno: Option<Errno>,
        timeout: Duration,
    ) -> Result<Vec<u8>, HypervisorError> {
        let program_error = |message| HypervisorError::Program { program, message };
        let unreachable = |reason: &str| {
            program_error(format!(
                "Ceph pool `{}` is unreachable: {reason}; check `ceph status` and the agent's `ceph` settings",
                self.spec()
            ))
        };

        let mut command = Command::new(program);
        command.arg("--conf").arg(self.client_config()?);
        command.args(["--id", &self.config.user]).args(args);
        command.env_remove("CEPH_ARGS").env_remove("CEPH_KEYRING");
        command.stdin(Stdio::null()).kill_on_drop(true);
        let output = tokio::time::timeout(timeout, command.output())
            .await
            .map_err(|_| unreachable(&format!("no response within {} s", timeout.as_secs())))?
            .map_err(|error| {
                program_error(format!(
                    "cannot start it ({error}); install the package ceph-common"
                ))
            })?;

        if output.status.success() {
            return Ok(output.stdout);
        }

        let stderr = String::from_utf8_lossy(&output.stderr);
        // `rbd` also exits with ENOENT when the pool or namespace is missing, which must not be mistaken for
        // a missing image.
        let is_pool_missing = stderr.contains("error opening pool") || stderr.contains("rbd: namespace '");
        // `rbd` exits with the errno. The other programs only print it.
        let errno = match program {
            "rbd" => output.status.code(),
            _ => parse_errno(&stderr),
        };
        match errno.map(Errno::from_raw) {
            Some(Errno::ETIMEDOUT) => Err(unreachable("no monitor responds")),
            Some(Errno::EACCES | Errno::EPERM) => Err(program_error(format!(
                "Ceph denies `client.{}` access to pool `{}`; check its key and capabilities",
                self.config.user,
                self.spec()
            ))),
            Some(errno) if Some(errno) == ignored_errno && !is_pool_missing => Ok(Vec::new()),
            _ => Err(program_error(summary(&stderr))),
        }
    }
}

/// Returns the volume that an image belongs to, or `None` if the image is not a volume.
fn volume_id_of(image_name: &str) -> Option<DiskId> {
    let id = image_name.strip_prefix(PREFIX)?;
    DiskId::try_from(id.to_owned()).ok()
}

/// Returns the command's own messages, without the library's log lines, which start with a date.
fn summary(stderr: &str) -> String {
    let is_message = |line: &&str| line.starts_with(|first: char| !first.is_ascii_digit());
    let messages: Vec<_> = stderr.lines().map(str::trim).filter(is_message).collect();
    if messages.is_empty() {
        return stderr.lines().next_back().unwrap_or("it was killed").to_owned();
    }
    messages.join("; ")
}

/// Extracts the errno from the error message of `rados` ("...: (2) No such file or directory") or `ceph`
/// ("[errno 13] ..."). Unlike `rbd`, these exit with status 1 instead of the errno.
fn parse_errno(stderr: &str) -> Option<i32> {
    let last = stderr.trim_end().lines().next_back()?;
    if last.starts_with("failed to fetch mon config") {
        // This message has no errno. Only an earlier log line tells a wrong key from unreachable monitors.
        let denied = stderr.contains("handle_auth_bad_method");
        let errno = if denied { Errno::EACCES } else { Errno::ETIMEDOUT };
        return Some(errno as i32);
    }
    let (_, from_number) = last.rsplit_once(": (").or_else(|| last.split_once("[errno "))?;
    let number = from_number.split([')', ']']).next()?;
    number.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_ceph_16_error_messages() {
        let denied = "2026-12-26T09:35:41.013+0000 7efc -1 monclient(hunting): handle_auth_bad_method server allowed_methods [2]\n\n";
        let no_config = "failed to fetch mon config (--no-mon-config to skip)\n";
        // 2 is ENOENT, 13 is EACCES, and 110 is ETIMEDOUT.
        for (stderr, errno) in [
            (" error stat-ing vms/x: (2) No such file or directory\n", Some(2)),
            (
                "[errno 110] RADOS timed out (error connecting to the cluster)\n",
                Some(110),
            ),
            (no_config, Some(110)),
            (&format!("{denied}{no_config}"), Some(13)),
            ("Segmentation fault", None),
        ] {
            assert_eq!(parse_errno(stderr), errno, "{stderr}");
        }
        assert_eq!(summary(&format!("{denied}rbd: no\n")), "rbd: no");
    }
}
