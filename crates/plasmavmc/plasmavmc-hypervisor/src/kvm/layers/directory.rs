//! File operations on a layered disk: a chain of qcow2 files, of which the guest writes only the top,
//! *active* layer. The others are *frozen*, and a *pin* is a file that marks a layer which a snapshot needs.
//!
//! QEMU opens each layer through an *alias*: a symbolic link that follows the file through renames.
//!
//! The caller must have exclusive use of the disk. That is, the caller is the task that manages the VM, and
//! that task has claimed the disk if it is a volume.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fs, io};

use hearth_disk::durable;
use serde::{Deserialize, Serialize};

use super::header::{Backing, Header};
use super::pin::SNAPSHOTS;
use super::plan::{Direction, MergeMode};
use super::tree::FrozenLayer;
use super::{Chain, LayerName, MAX_DEPTH, Step, Tree, alias, base_image};
use crate::files::{remove_file, rename_into_place};
use crate::kvm::disk::{ensure_overlay, inspect, qemu_img, qemu_img_until};
use crate::kvm::volume_file;
use crate::{DiskId, DiskSpec, HypervisorError, ImageFormat};

/// Timeout for operations that touch only qcow2 headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(60);
const MERGE_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// A root disk or a file volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayeredDisk {
    /// The volume; `None` for the root disk.
    pub volume: Option<DiskId>,
    /// The path of the active layer. The disk's other files are in the same directory.
    pub active: PathBuf,
}

impl LayeredDisk {
    /// Returns the directory that holds the disk's files.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.active.parent().unwrap_or(Path::new("/"))
    }

    pub(super) fn path(&self, layer: &LayerName) -> PathBuf {
        self.active.with_file_name(layer.as_str())
    }

    pub(super) fn sync(&self) -> Result<(), HypervisorError> {
        durable::sync_dir(self.dir()).map_err(HypervisorError::io("sync", self.dir()))
    }

    /// Lists all frozen layers in the directory, including those outside the active layer's chain.
    pub(super) fn layers(&self) -> Result<Vec<LayerName>, HypervisorError> {
        Ok(list_names(self.dir())?
            .iter()
            .filter_map(|name| LayerName::parse(name))
            .collect())
    }

    /// Reads the tree of layers from the headers and pins. It branches where the disk was rolled back.
    ///
    /// # Errors
    /// Fails if a layer or pin is unreadable. The caller must not free anything in that case.
    pub fn tree(&self) -> Result<Tree, HypervisorError> {
        let layers = self.layers()?;
        let mut tree = Tree::default();
        if layers.is_empty() {
            return Ok(tree);
        }
        let mut pinned = BTreeSet::new();
        for snapshot in self.snapshots()? {
            if let Some(pin) = self.read_pin(&snapshot)? {
                pinned.insert(pin.layer);
            }
        }
        tree.active_parent = read_parent(&self.active)?;
        for name in layers {
            let path = self.path(&name);
            // Read the header before the link count, because opening the file makes NFS refresh its cached
            // attributes.
            let parent_layer = read_parent(&path)?;
            let metadata = fs::metadata(&path).map_err(HypervisorError::io("read", &path))?;
            let layer = FrozenLayer {
                parent: parent_layer,
                pinned: pinned.contains(&name),
                // A linked clone of this disk has hard links to the layers that it shares.
                shared: metadata.nlink() > 1,
            };
            tree.frozen.insert(name, layer);
        }
        Ok(tree)
    }

    fn frozen_paths(&self) -> Result<Vec<PathBuf>, HypervisorError> {
        Ok(self.layers()?.iter().map(|layer| self.path(layer)).collect())
    }

    /// Points each alias at the current name of its inode, and removes the aliases of deleted files.
    pub fn repair_aliases(&self) -> Result<(), HypervisorError> {
        // An interrupted snapshot can leave a frozen layer's name as a second hard link to the active layer.
        // The active layer comes last, so that its name wins.
        let mut paths = self.frozen_paths()?;
        paths.push(self.active.clone());
        let mut file_by_alias = BTreeMap::new();
        for path in paths {
            let metadata = fs::metadata(&path).map_err(HypervisorError::io("read", &path))?;
            file_by_alias.insert(format!("{}{}", alias::PREFIX, metadata.ino()), path);
        }

        let names = list_names(self.dir())?;
        for name in names.iter().filter(|name| name.starts_with(alias::PREFIX)) {
            match file_by_alias.get(name) {
                Some(file) => {
                    alias::ensure(file)?;
                }
                None => remove_file(&self.dir().join(name))?,
            }
        }
        Ok(())
    }

    /// Creates a root disk, and the VM's directory, unless they exist.
    ///
    /// # Errors
    /// Fails if the image is unusable or a file cannot be created.
    pub async fn create_root(&self, disk: &DiskSpec) -> Result<(), HypervisorError> {
        self.create_dir()?;
        ensure_overlay(disk, &self.active).await
    }

    /// Creates [`Self::dir`] durably, accessible only to its owner.
    pub fn create_dir(&self) -> Result<(), HypervisorError> {
        durable::create_dir_all(self.dir(), durable::PRIVATE_DIR_MODE)
            .map_err(HypervisorError::io("create", self.dir()))
    }

    /// Returns an unused name for the next frozen layer. Fails if the chain already has `max_depth` frozen
    /// layers.
    pub(super) fn next_layer(&self, max_depth: usize) -> Result<LayerName, HypervisorError> {
        if Chain::read(&self.active)?.frozen.len() >= max_depth {
            return Err(HypervisorError::Invalid(format!(
                "the disk has {max_depth} layers, which are still being merged; try again later"
            )));
        }
        let mut number = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_nanos();
        while self.path(&LayerName::new(number)).exists() {
            number += 1;
        }
        Ok(LayerName::new(number))
    }

    /// Freezes the active layer of a disk that is not in use, and returns the layer's new name.
    ///
    /// # Errors
    /// Fails if another process has the disk open, or on an I/O error.
    pub async fn freeze(&self) -> Result<LayerName, HypervisorError> {
        self.check_not_in_use().await?;
        self.flush().await?;
        let layer = self.next_layer(MAX_DEPTH)?;
        let size_bytes = Header::read(&self.active)?.size_bytes;
        self.freeze_as(&layer, size_bytes, super::overlay_options())
            .await?;
        Ok(layer)
    }

    /// Flushes the active layer's cached data to storage.
    pub async fn flush(&self) -> Result<(), HypervisorError> {
        flush_file(&self.active).await
    }

    /// Fails if another process has the disk open for writing. The size is queried only to run `qemu-img`,
    /// which fails if the image is locked.
    async fn check_not_in_use(&self) -> Result<(), HypervisorError> {
        volume_file::size(&self.active).await.map(drop)
    }

    /// Renames the active layer to `layer` and puts an empty layer on top.
    ///
    /// The rename is a hard link followed by an atomic replacement, so the disk has an active layer even
    /// after a crash.
    pub(super) async fn freeze_as(
        &self,
        layer: &LayerName,
        size_bytes: u64,
        options: &[&str],
    ) -> Result<(), HypervisorError> {
        let frozen = self.path(layer);
        durable::hard_link(&self.active, &frozen).map_err(HypervisorError::io("link", &frozen))?;
        alias::ensure(&frozen)?;
        self.create_active_with(layer, size_bytes, options).await
    }

    /// Atomically replaces the active layer with an empty layer that is backed by `parent`.
    pub async fn create_active(&self, parent: &LayerName, size_bytes: u64) -> Result<(), HypervisorError> {
        self.create_active_with(parent, size_bytes, super::overlay_options())
            .await
    }

    /// `options` are those of `qemu-img create`.
    async fn create_active_with(
        &self,
        parent: &LayerName,
        size_bytes: u64,
        options: &[&str],
    ) -> Result<(), HypervisorError> {
        let partial_file = self.active.with_extension("part");
        let size = size_bytes.to_string();
        remove_file(&partial_file)?;
        // With `-u`, `qemu-img` does not open the parent, which a running QEMU may have locked.
        let mut args = ["create", "-q", "-u", "-f", "qcow2"].map(OsStr::new).to_vec();
        args.extend(options.iter().map(OsStr::new));
        args.extend(["-F", "qcow2", "-b", parent.as_str()].map(OsStr::new));
        args.extend([partial_file.as_os_str(), OsStr::new(&size)]);
        let result = qemu_img(&args, HEADER_TIMEOUT).await;
        let result = result.and_then(|_| rename_into_place(&partial_file, &self.active));
        if result.is_err() {
            // Ignore a cleanup failure so that the original error is reported.
            let _ = fs::remove_file(&partial_file);
        }
        result
    }

    /// Discards what was written since `layer` was frozen. The disk keeps its size.
    ///
    /// # Errors
    /// Fails if another process has the disk open or the layer is missing.
    pub async fn roll_back(&self, layer: &LayerName) -> Result<(), HypervisorError> {
        let snapshot_bytes = Chain::read(&self.path(layer))?.size_bytes;
        // A damaged active layer must not prevent a rollback, because it may be the reason for the rollback.
        let size_bytes = match Header::read(&self.active) {
            Ok(active_header) => snapshot_bytes.max(active_header.size_bytes),
            Err(_) => snapshot_bytes,
        };
        // For the same reason, only a lock counts as a failure here.
        if let Err(error) = self.check_not_in_use().await
            && matches!(error, HypervisorError::ImageLocked { .. })
        {
            return Err(error);
        }
        self.create_active(layer, size_bytes).await?;
        self.repair_aliases()
    }

    /// Makes this disk, which no guest has used, a linked clone of a layer of `source` on the same file
    /// system.
    ///
    /// # Errors
    /// Fails if a layer is missing or cannot be linked.
    pub async fn clone_from(&self, source: &Self, layer: &LayerName) -> Result<(), HypervisorError> {
        let chain = Chain::read(&source.path(layer))?;
        self.create_dir()?;
        remove_file(&self.active)?;
        // An interrupted attempt may have left links.
        for stale in self.layers()? {
            remove_file(&self.path(&stale))?;
        }
        for name in chain.frozen.iter().chain([layer]) {
            let link = self.path(name);
            durable::hard_link(&source.path(name), &link).map_err(HypervisorError::io("link", &link))?;
        }
        self.create_active(layer, chain.size_bytes).await
    }

    /// Removes or merges a layer, as `step` says. No QEMU may have the affected layers open.
    ///
    /// # Errors
    /// Fails if there is not enough space, if `qemu-img` fails, or on an I/O error.
    pub async fn apply(&self, step: &Step) -> Result<(), HypervisorError> {
        self.apply_until(step, std::future::pending()).await
    }

    /// Like [`Self::apply`], but stops safely when `cancelled` completes. The layers are unlocked when this
    /// function returns.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::apply`], and when it is cancelled.
    pub async fn apply_until(
        &self,
        step: &Step,
        cancelled: impl Future<Output = ()>,
    ) -> Result<(), HypervisorError> {
        if let Step::Remove(layer) = step {
            self.remove_layer_file(layer).await?;
            return self.repair_aliases();
        }
        let plan = self.plan(step, MergeMode::Offline).await?;
        let child = self.path_or_active(plan.child.as_ref());
        // Completes with the error that aborts `qemu-img`: the space runs low, or the caller cancels.
        let abort = async {
            tokio::select! {
            error = plan.reserve.wait_until_exhausted() => error,
            () = cancelled => HypervisorError::Busy("the merge was cancelled"),
            }
        };
        match &plan.direction {
            Direction::Stream(new_backing) => {
                let args = stream_args(&child, new_backing);
                qemu_img_until(&args, MERGE_TIMEOUT, abort).await.map(drop)
            }
            Direction::Commit(parent) => {
                qemu_img_until(&commit_args(&child), MERGE_TIMEOUT, abort).await?;
                // The parent now holds the merged data, and replaces the child.
                rename_into_place(&self.path(parent), &child)?;
                self.repair_aliases()
            }
        }
    }

    async fn remove_layer_file(&self, layer: &LayerName) -> Result<(), HypervisorError> {
        // Flush the other layers first. Otherwise a power loss could bring back a header that names the
        // removed layer.
        for other in self.layers()?.iter().filter(|other| *other != layer) {
            flush_file(&self.path(other)).await?;
        }
        self.flush().await?;
        let path = self.path(layer);
        durable::remove_file(&path).map_err(HypervisorError::io("remove", &path))?;
        Ok(())
    }

    /// Returns the backing file of the lowest layer in the active chain: the base image, or none.
    pub(super) fn base_backing(&self) -> Result<Backing, HypervisorError> {
        let chain = Chain::read(&self.active)?;
        let lowest_path = match chain.frozen.last() {
            Some(lowest_frozen) => self.path(lowest_frozen),
            None => self.active.clone(),
        };
        Ok(Header::read(&lowest_path)?.backing)
    }

    /// Whether the base image backs a layer that another disk has too. [`Self::absorb_image`] must not write it.
    ///
    /// # Errors
    /// Fails if a layer is missing or damaged.
    pub fn shares_layer_on_image(&self) -> Result<bool, HypervisorError> {
        let chain = Chain::read(&self.active)?;
        let (Some(lowest), Some(_)) = (chain.frozen.last(), &chain.image) else {
            return Ok(false);
        };
        let path = self.path(lowest);
        let metadata = fs::metadata(&path).map_err(HypervisorError::io("read", &path))?;
        Ok(metadata.nlink() > 1)
    }

    /// Returns the frozen layers and the snapshots' files, relative to [`Self::dir`]. To move the disk to
    /// another node, these must be copied in addition to the active layer.
    ///
    /// # Errors
    /// Fails if a directory cannot be listed.
    pub fn frozen_files(&self) -> Result<Vec<PathBuf>, HypervisorError> {
        let mut files: Vec<PathBuf> = self.layers()?.iter().map(|name| name.as_str().into()).collect();
        for snapshot in self.snapshots()? {
            let dir = Path::new(SNAPSHOTS).join(snapshot.as_str());
            let names = list_names(&self.snapshot_dir(&snapshot))?;
            files.extend(names.iter().map(|name| dir.join(name)));
        }
        Ok(files)
    }

    /// Copies the base image's data into the layers that it backs, so that the disk no longer needs the image
    /// and can become a volume. The disk must not be in use.
    ///
    /// # Errors
    /// Fails if a layer is damaged or cannot be written.
    pub async fn absorb_image(&self) -> Result<(), HypervisorError> {
        let mut paths = self.frozen_paths()?;
        paths.push(self.active.clone());
        for path in paths {
            let header = Header::read(&path)?;
            if let Backing::Image { path: image, format } = &header.backing {
                let length = inspect(image, *format).await?.min(header.size_bytes);
                base_image::copy_into(&path, length, MERGE_TIMEOUT).await?;
                flush_file(&path).await?;
                let args = rebase_args(&path, &Backing::None, &["-u", "-t", "writeback"]);
                qemu_img(&args, HEADER_TIMEOUT).await?;
                flush_file(&path).await?;
            }
        }
        Ok(())
    }

    /// Points layers that were copied from another node at this node's copy of the image.
    ///
    /// # Errors
    /// Fails if a layer is damaged or cannot be written.
    pub async fn adopt_copied(&self, image: &Path, format: ImageFormat) -> Result<(), HypervisorError> {
        let local_image = Backing::Image {
            path: image.to_owned(),
            format,
        };
        let mut paths = self.frozen_paths()?;
        if self.active.exists() {
            paths.push(self.active.clone());
        }
        for path in paths {
            let backing = Header::read(&path)?.backing;
            if matches!(backing, Backing::Image { .. }) && backing != local_image {
                // Both images have the same contents, so `-u` changes only the header.
                let args = rebase_args(&path, &local_image, &["-u", "-t", "writeback"]);
                qemu_img(&args, HEADER_TIMEOUT).await?;
            }
        }
        Ok(())
    }
}

/// Returns the layer that backs the layer at `path`, or `None` if that is the lowest layer.
fn read_parent(path: &Path) -> Result<Option<LayerName>, HypervisorError> {
    match Header::read(path)?.backing {
        Backing::Layer(name) => Ok(Some(name)),
        Backing::None | Backing::Image { .. } => Ok(None),
    }
}

async fn flush_file(path: &Path) -> Result<(), HypervisorError> {
    let file = path.to_owned();
    let synced = match tokio::task::spawn_blocking(move || durable::sync_path(&file)).await {
        Ok(synced) => synced,
        Err(join_error) => Err(io::Error::other(join_error)),
    };
    synced.map_err(HypervisorError::io("sync", path))
}

/// Returns the arguments for `qemu-img` that *stream*: copy the data above `new_backing` up into `child`.
fn stream_args<'a>(child: &'a Path, new_backing: &'a Backing) -> Vec<&'a OsStr> {
    // `qemu-img` rewrites the header without flushing the copied data first, so the cache mode must be
    // `writethrough`.
    rebase_args(child, new_backing, &["-t", "writethrough"])
}

/// Returns the arguments for `qemu-img` that *commit*: copy the data of `child` down into its parent.
fn commit_args(child: &Path) -> Vec<&OsStr> {
    // `-d` leaves the child intact, so the child hides a partly written parent. `writeback` is needed because
    // the default cache mode never syncs.
    let options = ["commit", "-q", "-d", "-t", "writeback", "-f", "qcow2", "--"];
    let mut args = options.map(OsStr::new).to_vec();
    args.push(child.as_os_str());
    args
}

/// Returns the arguments for `qemu-img` that make `onto` the backing file of `layer`.
fn rebase_args<'a>(layer: &'a Path, onto: &'a Backing, flags: &[&'static str]) -> Vec<&'a OsStr> {
    let mut args: Vec<&OsStr> = ["rebase", "-q", "-f", "qcow2"]
        .iter()
        .chain(flags)
        .map(|arg| OsStr::new(*arg))
        .collect();
    match onto.file_and_format() {
        Some((file, format)) => {
            args.extend(["-F", format.as_str(), "-b"].map(OsStr::new));
            args.push(file.as_os_str());
        }
        // An empty name means no backing file.
        None => args.extend(["-b", ""].map(OsStr::new)),
    }
    args.push(layer.as_os_str());
    args
}

/// Lists the file names in a directory. A missing directory counts as empty.
pub(super) fn list_names(dir: &Path) -> Result<Vec<String>, HypervisorError> {
    let listing: io::Result<Vec<fs::DirEntry>> = fs::read_dir(dir).and_then(|entries| entries.collect());
    let entries = match listing {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(HypervisorError::io("list", dir)(error)),
    };
    let names = entries
        .iter()
        .map(|entry| entry.file_name().to_string_lossy().into_owned());
    Ok(names.collect())
}
