//! One RBD image: its contents, snapshots and clients.
//!
//! An image is created under a temporary name, `NAME.partEPOCH`, and renamed when it is complete. The *epoch*
//! is a number that grows whenever the volume passes to another node. A node that has lost the volume
//! therefore never writes to the same temporary image as its successor.
//!
//! Every operation fails if Ceph is unreachable or rejects the command.

use std::ffi::OsStr;
use std::path::Path;
use std::time::Duration;

use nix::errno::Errno;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::RbdPool;
use super::config::is_safe_name;
use super::pool::{IGNORE_EXISTING, IGNORE_MISSING, IGNORE_NOTHING, TIMEOUT};
use crate::kvm::disk::qemu_img;
use crate::{HypervisorError, ImageFormat};

/// Timeout of commands whose duration depends on the image's size.
const DATA_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
/// The image features are listed explicitly, so that the cluster's defaults cannot disable the exclusive
/// lock.
const FEATURES: [&str; 2] = [
    "--image-feature",
    "layering,exclusive-lock,object-map,fast-diff,deep-flatten",
];

/// An RBD image, which may not exist. Its contents are a raw disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RbdImage {
    pool: Box<RbdPool>,
    name: String,
}

#[derive(Deserialize)]
struct Info {
    size: u64,
}

#[derive(Deserialize)]
struct Snapshot {
    name: String,
}

#[derive(Deserialize)]
struct Status {
    watchers: Vec<Watcher>,
}

#[derive(Deserialize)]
struct Watcher {
    address: String,
}

impl RbdImage {
    pub(super) fn new(pool: &RbdPool, name: String) -> Self {
        Self {
            pool: Box::new(pool.clone()),
            name,
        }
    }

    #[must_use]
    pub fn pool(&self) -> &RbdPool {
        &self.pool
    }

    /// `POOL[/NAMESPACE]/IMAGE`, as the `rbd` command takes it.
    #[must_use]
    pub fn spec(&self) -> String {
        format!("{}/{}", self.pool.spec(), self.name)
    }

    fn snapshot_spec(&self, snapshot: &str) -> Result<String, HypervisorError> {
        if !is_safe_name(snapshot) {
            return Err(HypervisorError::Invalid(format!("snapshot name `{snapshot}`")));
        }
        Ok(format!("{}@{snapshot}", self.spec()))
    }

    /// Runs a quick `rbd` command. A failure with `ignored_errno` counts as success.
    async fn rbd(&self, args: &[&str], ignored_errno: Option<Errno>) -> Result<(), HypervisorError> {
        self.pool.run("rbd", args, ignored_errno, TIMEOUT).await.map(drop)
    }

    /// Runs an `rbd` command with the long timeout. Call it only after a quick command has shown that Ceph
    /// responds.
    async fn slow_rbd(&self, args: &[&str], ignored_errno: Option<Errno>) -> Result<(), HypervisorError> {
        let args = [args, &["--no-progress"]].concat();
        self.pool
            .run("rbd", &args, ignored_errno, DATA_TIMEOUT)
            .await
            .map(drop)
    }

    /// The size in bytes; `None` if the image does not exist.
    pub async fn size(&self) -> Result<Option<u64>, HypervisorError> {
        let args = ["info", &self.spec()];
        let info: Option<Info> = self.pool.query(&args, IGNORE_MISSING, TIMEOUT).await?;
        Ok(info.map(|info| info.size))
    }

    /// Enlarges the image to at least `size_bytes`.
    pub async fn grow(&self, size_bytes: u64) -> Result<(), HypervisorError> {
        if self.size().await?.is_some_and(|size| size >= size_bytes) {
            return Ok(());
        }
        let size = format!("{size_bytes}B");
        self.slow_rbd(&["resize", &self.spec(), "--size", &size], IGNORE_NOTHING)
            .await
    }

    /// Creates the image unless it exists: empty, or from a disk image that is not larger than `size_bytes`.
    pub async fn create(
        &self,
        size_bytes: u64,
        contents: Option<(&Path, ImageFormat)>,
        epoch: u64,
    ) -> Result<(), HypervisorError> {
        let Some(partial) = self.begin_creation(epoch).await? else {
            // The image exists already.
            return Ok(());
        };
        let partial_spec = partial.spec();
        let size = format!("{size_bytes}B");
        let mut create_args: Vec<&str> = vec!["create", &partial_spec, "--size", &size];
        create_args.extend(FEATURES);
        self.rbd(&create_args, IGNORE_NOTHING).await?;
        if let Some((file, format)) = contents {
            let no_snapshot = None;
            let target = partial.uri(no_snapshot)?;
            // `-n` writes into the existing image, and `-W` allows writes out of order.
            let options = ["convert", "-q", "-n", "--target-is-zero", "-W", "-O", "raw"];
            let mut args = options.map(OsStr::new).to_vec();
            args.extend(["-f", format.as_str(), "--"].map(OsStr::new));
            args.extend([file.as_os_str(), OsStr::new(&target)]);
            qemu_img(&args, DATA_TIMEOUT).await?;
        }
        self.rbd(&["rename", &partial_spec, &self.spec()], IGNORE_NOTHING)
            .await
    }

    /// Creates the image, unless it exists, as a copy-on-write clone of a snapshot. The snapshot and its
    /// image may be removed afterwards.
    pub async fn create_clone(
        &self,
        source: &Self,
        snapshot: &str,
        epoch: u64,
    ) -> Result<(), HypervisorError> {
        let Some(partial) = self.begin_creation(epoch).await? else {
            // The image exists already.
            return Ok(());
        };
        let from = source.snapshot_spec(snapshot)?;
        let to = partial.spec();
        // Format 2 needs no protected snapshot.
        let mut clone_args: Vec<&str> = vec!["clone", &from, &to, "--rbd-default-clone-format", "2"];
        clone_args.extend(FEATURES);
        self.rbd(&clone_args, IGNORE_NOTHING).await?;
        self.rbd(&["rename", &to, &self.spec()], IGNORE_NOTHING).await
    }

    /// Removes leftovers of earlier attempts and returns the temporary image to write, or `None` if this
    /// image already exists.
    async fn begin_creation(&self, epoch: u64) -> Result<Option<Self>, HypervisorError> {
        if self.size().await?.is_some() {
            return Ok(None);
        }
        self.remove_partial_images(epoch).await?;
        Ok(Some(Self::new(&self.pool, format!("{}.part{epoch}", self.name))))
    }

    /// Removes the temporary images of interrupted creations up to `epoch`, after blocklisting the clients
    /// that still have them open.
    async fn remove_partial_images(&self, epoch: u64) -> Result<(), HypervisorError> {
        let prefix = format!("{}.part", self.name);
        for name in self.pool.names().await? {
            let partial_epoch = name
                .strip_prefix(&prefix)
                .and_then(|text| text.parse::<u64>().ok());
            if partial_epoch.is_some_and(|partial_epoch| partial_epoch <= epoch) {
                let partial = Self::new(&self.pool, name);
                for watcher in partial.watchers().await? {
                    self.pool.blocklist(&watcher).await?;
                }
                partial.remove_image().await?;
            }
        }
        Ok(())
    }

    /// Removes the image and its snapshots. If it has clones, Ceph keeps it in the trash until the last of
    /// them is removed.
    pub async fn remove(&self, epoch: u64) -> Result<(), HypervisorError> {
        self.remove_partial_images(epoch).await?;
        self.slow_rbd(&["snap", "purge", &self.spec()], IGNORE_MISSING)
            .await?;
        self.remove_image().await
    }

    async fn remove_image(&self) -> Result<(), HypervisorError> {
        let args = ["rm", &self.spec(), "--rbd-move-parent-to-trash-on-remove", "true"];
        self.slow_rbd(&args, IGNORE_MISSING).await
    }

    /// Takes a crash-consistent snapshot, unless one of that name exists. A guest may be writing.
    pub async fn create_snapshot(&self, name: &str) -> Result<(), HypervisorError> {
        let args = ["snap", "create", &self.snapshot_spec(name)?];
        self.rbd(&args, IGNORE_EXISTING).await
    }

    /// Removes a snapshot, if it exists. Its clones keep their data.
    pub async fn remove_snapshot(&self, name: &str) -> Result<(), HypervisorError> {
        if !self.snapshots().await?.iter().any(|snapshot| snapshot == name) {
            return Ok(());
        }
        let args = ["snap", "rm", &self.snapshot_spec(name)?];
        self.slow_rbd(&args, IGNORE_MISSING).await
    }

    /// The names of the snapshots, oldest first.
    pub async fn snapshots(&self) -> Result<Vec<String>, HypervisorError> {
        let args = ["snap", "ls", &self.spec()];
        let snapshots: Option<Vec<Snapshot>> = self.pool.query(&args, IGNORE_MISSING, TIMEOUT).await?;
        Ok(snapshots
            .into_iter()
            .flatten()
            .map(|snapshot| snapshot.name)
            .collect())
    }

    /// Restores the contents and the size of a snapshot. No guest may have the image open.
    pub async fn rollback(&self, snapshot: &str) -> Result<(), HypervisorError> {
        // Check that Ceph responds before running the command with the long timeout.
        self.size().await?;
        let args = ["snap", "rollback", &self.snapshot_spec(snapshot)?];
        self.slow_rbd(&args, IGNORE_NOTHING).await
    }

    /// Copies a snapshot into a new qcow2 file.
    pub async fn export(&self, snapshot: &str, file: &Path) -> Result<(), HypervisorError> {
        let source = self.uri(Some(snapshot))?;
        let options = ["convert", "-q", "-f", "raw", "-O", "qcow2", "--", &source];
        let mut args = options.map(OsStr::new).to_vec();
        args.push(file.as_os_str());
        qemu_img(&args, DATA_TIMEOUT).await.map(drop)
    }

    /// Returns the addresses of the clients that have the image open. Ceph omits a client that has been
    /// silent for 30 s.
    pub async fn watchers(&self) -> Result<Vec<String>, HypervisorError> {
        let args = ["status", &self.spec()];
        let status: Option<Status> = self.pool.query(&args, IGNORE_MISSING, TIMEOUT).await?;
        let watchers = status.into_iter().flat_map(|status| status.watchers);
        Ok(watchers.map(|watcher| watcher.address).collect())
    }

    /// The file name by which `qemu-img` and `qemu-nbd` open the image or a snapshot of it, with the format
    /// `raw`.
    pub fn uri(&self, snapshot: Option<&str>) -> Result<String, HypervisorError> {
        let file = self.options(self.pool.client_config()?, snapshot);
        Ok(format!("json:{}", json!({ "driver": "raw", "file": file })))
    }

    /// Returns the block node options for a program that runs as the agent's user.
    pub fn blockdev(&self, node_name: &str, snapshot: Option<&str>) -> Result<Value, HypervisorError> {
        let mut node = self.options(self.pool.client_config()?, snapshot);
        node["node-name"] = node_name.into();
        node["read-only"] = snapshot.is_some().into();
        Ok(node)
    }

    /// Returns the block node options for the QEMU of the VM in `directory`, and writes the Ceph key there.
    /// The caller must hold a [`super::EraseKeyOnDrop`] until QEMU has opened the node.
    pub(crate) fn guest_blockdev(&self, node_name: &str, directory: &Path) -> Result<Value, HypervisorError> {
        let config_file = self.pool.config.write_guest_config(directory)?;
        let no_snapshot = None;
        let mut node = self.options(&config_file, no_snapshot);
        node["node-name"] = node_name.into();
        node["discard"] = "unmap".into();
        Ok(node)
    }

    fn options(&self, config_file: &Path, snapshot: Option<&str>) -> Value {
        let config = &self.pool.config;
        let mut options = json!({
            "driver": "rbd", "pool": config.pool, "image": self.name, "user": config.user,
            "conf": config_file.to_string_lossy(),
        });
        if let Some(namespace) = &config.namespace {
            options["namespace"] = namespace.as_str().into();
        }
        if let Some(snapshot) = snapshot {
            options["snapshot"] = snapshot.into();
        }
        options
    }
}
