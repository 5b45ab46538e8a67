//! The checkpoints of a disk that no guest has open.
//!
//! ```text
//!   DIR/disk.qcow2            the active layer
//!   DIR/checkpoints.bitmaps   a qcow2 file without data, which has the checkpoints as persistent bitmaps
//!   DIR/checkpoints.json      the seal, which says for which state of the disk the bitmaps are true
//! ```
//!
//! A bitmap that misses a write corrupts every later backup. So the bitmaps count only while the seal's
//! fingerprint of the active layer still matches. Whatever changes a disk's contents writes or replaces that
//! file, and thereby breaks the seal, even a program or a release that knows nothing of checkpoints. The next
//! export is then full.
//!
//! The layers themselves never have bitmaps. Those would become inconsistent in a crash, and would then make
//! resizes and merges fail.
//!
//! The seal is written last and removed first, so a crash leaves no seal or a true one.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hearth_disk::durable;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::Checkpoint;
use crate::files::{remove_file, utf8, write_durably};
use crate::kvm::disk::qemu_img;
use crate::kvm::layers::Chain;
use crate::kvm::volume_file;
use crate::{HypervisorError, MachineId};

/// The extension is not `qcow2`, which would make the file count as a disk.
const BITMAP_FILE: &str = "checkpoints.bitmaps";
const SEAL_FILE: &str = "checkpoints.json";
/// The most that one disk's saved bitmaps take, which also bounds the time to save them. On a disk of 16 TiB,
/// a checkpoint takes 32 MiB for a replica and 512 KiB for a backup.
const MAX_BITMAP_BYTES: u64 = 96 << 20;
const MAX_BITMAPS: usize = 34;
/// Leaves room for qcow2's tables, and for the old copy of each bitmap that `qemu-img` rewrites.
const MAX_FILE_BYTES: u64 = 3 * MAX_BITMAP_BYTES;
const QEMU_IMG_TIMEOUT: Duration = Duration::from_secs(30);
/// How often the seal is written until the file system's clock has advanced, and the pause in between.
const SEAL_ATTEMPTS: u32 = 12;
const SEAL_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The VM for which checkpoints were saved. The epoch rises when the VM changes node, so a node that has lost
/// the VM cannot vouch for a shared disk that the VM has since written elsewhere.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointOwner {
    pub vm: MachineId,
    pub epoch: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedBitmap {
    pub(crate) name: String,
    pub(crate) granularity_bytes: u32,
}

/// Changes whenever a file is written or replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct FileFingerprint {
    inode: u64,
    length: u64,
    /// The inode's change time in seconds and nanoseconds, which no program can set.
    changed_at: (i64, i64),
}

#[derive(Debug, Serialize, Deserialize)]
struct CheckpointSeal {
    owner: CheckpointOwner,
    active_layer: FileFingerprint,
    /// The digest of the bitmap file, in which a flipped bit would hide a write.
    sha256: String,
    /// Newest first.
    bitmaps: Vec<SavedBitmap>,
}

impl FileFingerprint {
    fn read(path: &Path) -> Result<Self, HypervisorError> {
        // Opening the file makes NFS refresh its cached attributes.
        let metadata = File::open(path).and_then(|file| file.metadata());
        let metadata = metadata.map_err(HypervisorError::io("read", path))?;
        Ok(Self {
            inode: metadata.ino(),
            length: metadata.len(),
            changed_at: (metadata.ctime(), metadata.ctime_nsec()),
        })
    }
}

/// Returns the first bitmaps that fit into the limits for a disk of that size.
pub(crate) fn within_limits(mut bitmaps: Vec<SavedBitmap>, disk_bytes: u64) -> Vec<SavedBitmap> {
    let mut free_bytes = MAX_BITMAP_BYTES;
    bitmaps.retain(|bitmap| {
        let bytes = disk_bytes.div_ceil(8 * u64::from(bitmap.granularity_bytes.max(1)));
        let fits = bytes <= free_bytes;
        if fits {
            free_bytes -= bytes;
        }
        fits
    });
    bitmaps.truncate(MAX_BITMAPS);
    bitmaps
}

/// The files that hold one disk's checkpoints. The caller must have exclusive use of the disk.
#[derive(Debug, Clone)]
pub struct SavedCheckpoints {
    active_layer: PathBuf,
}

impl SavedCheckpoints {
    #[must_use]
    pub fn of(active_layer: &Path) -> Self {
        Self {
            active_layer: active_layer.to_owned(),
        }
    }

    fn bitmap_path(&self) -> PathBuf {
        self.active_layer.with_file_name(BITMAP_FILE)
    }

    fn seal_path(&self) -> PathBuf {
        self.active_layer.with_file_name(SEAL_FILE)
    }

    /// Returns the block graph of the bitmap file.
    pub(crate) fn blockdev(&self) -> Result<Value, HypervisorError> {
        let path = self.bitmap_path();
        Ok(
            json!({ "driver": "qcow2", "backing": null, "file": { "driver": "file", "filename": utf8(&path)? } }),
        )
    }

    /// Removes the checkpoints, so that the disk's next export is full.
    ///
    /// # Errors
    /// Fails if a file cannot be removed.
    pub fn discard(&self) -> Result<(), HypervisorError> {
        self.unseal()?;
        let path = self.bitmap_path();
        // On a read-only file system, removing even a missing file fails.
        if path.exists() { remove_file(&path) } else { Ok(()) }
    }

    /// Removes the seal durably, because a power cut can keep a write to the disk but lose its change time.
    pub(crate) fn unseal(&self) -> Result<(), HypervisorError> {
        let path = self.seal_path();
        if !path.exists() {
            return Ok(());
        }
        durable::remove_file(&path).map_err(HypervisorError::io("remove", &path))
    }

    /// Replaces the checkpoints with a bitmap file that has none.
    pub(crate) async fn create_empty(&self, disk_bytes: u64) -> Result<(), HypervisorError> {
        self.discard()?;
        volume_file::create_empty(&self.bitmap_path(), disk_bytes).await
    }

    /// Records that `bitmaps` include every write to the disk so far. No process may have the bitmap file open,
    /// or the disk open for writing.
    pub(crate) async fn seal(
        &self,
        owner: &CheckpointOwner,
        bitmaps: Vec<SavedBitmap>,
    ) -> Result<(), HypervisorError> {
        // A guest's QEMU may have written the header. This refuses one that names an external data file.
        Chain::read(&self.bitmap_path())?;
        let seal = CheckpointSeal {
            owner: owner.clone(),
            active_layer: FileFingerprint::read(&self.active_layer)?,
            sha256: self.digest().await?,
            bitmaps,
        };
        let dir = self.active_layer.parent().unwrap_or(Path::new("/"));
        for _ in 0..SEAL_ATTEMPTS {
            serde_json::to_vec(&seal)
                .map_err(io::Error::other)
                .and_then(|bytes| write_durably(dir, SEAL_FILE, &bytes))
                .map_err(HypervisorError::io("write", self.seal_path()))?;
            if self.is_newer_than_disk(&seal)? {
                return Ok(());
            }
            tokio::time::sleep(SEAL_RETRY_INTERVAL).await;
        }
        Err(HypervisorError::Busy(
            "the file system's clock is behind the disk's last change",
        ))
    }

    /// A file system's clock advances in steps of up to a second. Only if it had advanced when the seal was
    /// written does every later write give the disk another change time.
    fn is_newer_than_disk(&self, seal: &CheckpointSeal) -> Result<bool, HypervisorError> {
        let path = self.seal_path();
        let metadata = fs::metadata(&path).map_err(HypervisorError::io("read", &path))?;
        Ok((metadata.mtime(), metadata.mtime_nsec()) > seal.active_layer.changed_at)
    }

    /// Returns the bitmaps, newest first. There are none unless they are known to include every write.
    pub(crate) async fn read(&self, owner: &CheckpointOwner) -> Vec<SavedBitmap> {
        let bytes = fs::read(self.seal_path()).unwrap_or_default();
        let Ok(seal) = serde_json::from_slice::<CheckpointSeal>(&bytes) else {
            return Vec::new();
        };
        let is_true = seal.owner == *owner
            && FileFingerprint::read(&self.active_layer).is_ok_and(|current| current == seal.active_layer)
            && self.is_newer_than_disk(&seal).unwrap_or(false)
            && self.digest().await.is_ok_and(|digest| digest == seal.sha256);
        if is_true { seal.bitmaps } else { Vec::new() }
    }

    async fn digest(&self) -> Result<String, HypervisorError> {
        let path = self.bitmap_path();
        let hash = move || {
            let mut file = File::open(path)?;
            if file.metadata()?.len() > MAX_FILE_BYTES {
                return Err(io::ErrorKind::FileTooLarge.into());
            }
            let mut hasher = Sha256::new();
            io::copy(&mut file, &mut hasher)?;
            Ok(format!("{:x}", hasher.finalize()))
        };
        let digest = tokio::task::spawn_blocking(hash).await;
        let digest = digest.unwrap_or_else(|error| Err(io::Error::other(error)));
        digest.map_err(HypervisorError::io("read", self.bitmap_path()))
    }

    /// Adds `checkpoint` for the disk's present state, and removes those that it outdates. Returns the bitmap of
    /// the changes since the earlier checkpoint, if they are known.
    pub(super) async fn add(
        &self,
        owner: &CheckpointOwner,
        checkpoint: &Checkpoint,
        disk_bytes: u64,
    ) -> Result<Option<SavedBitmap>, HypervisorError> {
        checkpoint.validate()?;
        let old_bitmaps = self.read(owner).await;
        self.unseal()?;
        if old_bitmaps.is_empty() {
            self.create_empty(disk_bytes).await?;
        }

        // Of this series, only the earlier checkpoint stays. The next export needs it if this one fails.
        let earlier_name = checkpoint.earlier_bitmap(disk_bytes);
        let is_earlier = |bitmap: &&SavedBitmap| Some(&bitmap.name) == earlier_name.as_ref();
        let is_kept = |bitmap: &&SavedBitmap| is_earlier(bitmap) || !checkpoint.is_same_series(&bitmap.name);
        let new_bitmap = SavedBitmap {
            name: checkpoint.new_bitmap(disk_bytes),
            granularity_bytes: checkpoint.granularity_bytes,
        };
        let mut bitmaps = vec![new_bitmap.clone()];
        bitmaps.extend(old_bitmaps.iter().filter(is_kept).cloned());
        let bitmaps = within_limits(bitmaps, disk_bytes);

        for outdated in old_bitmaps
            .iter()
            .filter(|old| !is_kept(old) || !bitmaps.contains(old))
        {
            self.change_bitmap(&["--remove"], outdated).await?;
        }
        let granularity = new_bitmap.granularity_bytes.to_string();
        self.change_bitmap(&["--add", "-g", &granularity], &new_bitmap)
            .await?;
        let earlier = bitmaps.iter().find(is_earlier).cloned();
        self.seal(owner, bitmaps).await?;
        Ok(earlier)
    }

    async fn change_bitmap(&self, options: &[&str], bitmap: &SavedBitmap) -> Result<(), HypervisorError> {
        let graph = format!("json:{}", self.blockdev()?);
        let words = [&["bitmap"], options, &["--", &graph, &bitmap.name]].concat();
        let args = Vec::from_iter(words.into_iter().map(std::ffi::OsStr::new));
        qemu_img(&args, QEMU_IMG_TIMEOUT).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bitmaps_of_the_largest_disk_are_limited_in_size_and_number() {
        let bitmap = |granularity_bytes| SavedBitmap {
            name: String::new(),
            granularity_bytes,
        };
        let count = |bitmaps| within_limits(bitmaps, plasmavmc_core::MAX_DISK_BYTES).len();
        assert_eq!(count(vec![bitmap(64 << 10); 5]), 3);
        assert_eq!(count(vec![bitmap(4 << 20); 50]), MAX_BITMAPS);
        // A bitmap that is too large does not displace the smaller ones after it.
        assert_eq!(count(vec![bitmap(512), bitmap(4 << 20)]), 1);
    }
}
