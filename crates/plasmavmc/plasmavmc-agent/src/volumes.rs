//! Claims, creates, grows and removes the files of volumes on this node.
//!
//! Each volume has its own directory with `disk.qcow2`, `lock` and `owner.json`. Before an agent opens the
//! disk, it takes the lock and durably writes an owner record with its epoch and node.
//! `plasmavmc_core::fence::may_open` decides whether it may do so. The lock is held until the operation ends,
//! or until the QEMU process that was given the disk has opened it. From then on, QEMU's own image lock
//! excludes other users.
//!
//! The shared directory is used only while it contains the marker file [`MARK`], so that an empty mount point
//! is not mistaken for it.

pub(crate) mod pools;
mod rbd;
mod retire;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hearth_disk::durable;
use hearth_service::fail_points::FailPoints;
use hearth_service::format::Format;
use hearth_service::volatile::Volatility;
use nix::fcntl::{Flock, FlockArg};
use plasmavmc_client::agent::Volume;
use plasmavmc_core::fence::{OpenRefused, Owner, may_open};
use plasmavmc_hypervisor::kvm::volume_file;
use plasmavmc_hypervisor::{DiskId, HypervisorError, ImageFormat, VolumeDisk};
use tokio::time::Instant;

use crate::ceph::{self, Ceph, CephError};

/// Marker file that identifies the directory shared by all nodes.
pub(crate) const MARK: &str = ".hearth-shared";
pub(crate) const DISK: &str = "disk.qcow2";
const LOCK: &str = "lock";
pub(crate) const NOTE: &str = "owner.json";
/// Marker file of a copy that is not yet known to have become the volume. A claim in a later epoch removes
/// the marker.
pub(crate) const INCOMING: &str = "incoming";
/// How long a claim waits for another holder to release the volume's lock.
const LOCK_LIMIT: Duration = Duration::from_secs(2);
const LOCK_POLL: Duration = Duration::from_millis(20);

/// Why a volume cannot be claimed or used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VolumeError {
    #[error("this node has no storage class `{0}`")]
    Class(String),
    #[error("the shared directory `{0}` has no marker file `{MARK}`; check that it is mounted")]
    NotMounted(PathBuf),
    #[error("the storage pool `{0}` has no marker file `{mark}`; mount it, or create that file if the pool is new", mark = pools::MARK)]
    PoolNotMounted(PathBuf),
    #[error("this node has no storage pool `{0}`; set `agent.pools.{0}` in its configuration")]
    NoPool(String),
    #[error("the shared directory is {0}; set `agent.shared_dir` to a permanent directory")]
    Volatile(Volatility),
    #[error("the pool's directory is {0}; use a permanent one")]
    PoolVolatile(Volatility),
    #[error("`{0}` is missing; mount its file system, or restore it from a backup")]
    Missing(PathBuf),
    #[error("`{0}` has no valid qcow2 header; restore it from a backup")]
    Damaged(PathBuf),
    #[error(transparent)]
    Refused(#[from] OpenRefused),
    #[error(transparent)]
    Disk(#[from] HypervisorError),
    #[error(transparent)]
    Ceph(#[from] CephError),
    #[error("cannot {action} `{path}`")]
    Io {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

impl VolumeError {
    /// Whether the data is missing or unreadable, so that the volume is usable only after its contents are
    /// replaced.
    pub(crate) const fn is_lost(&self) -> bool {
        matches!(
            self,
            Self::Missing(_) | Self::Damaged(_) | Self::Ceph(CephError::Missing(_))
        )
    }

    pub(crate) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io { action, path, source }
    }
}

/// The volume storage of this node: the local directory, the shared directory, storage pools and Ceph.
#[derive(Debug)]
pub(crate) struct Volumes {
    node: String,
    local: PathBuf,
    shared: Option<PathBuf>,
    pub(crate) ceph: Option<Ceph>,
    pub(crate) pools: BTreeMap<String, PathBuf>,
    fail_points: FailPoints,
}

/// An exclusive claim on a volume. It holds the volume's lock file until it is dropped.
#[derive(Debug)]
pub(crate) struct Claimed {
    folder: PathBuf,
    _lock: Flock<File>,
}

/// The paths for cloning a volume, with the claim on the new volume.
#[derive(Debug)]
pub(crate) struct Copying {
    pub(crate) source: DiskId,
    /// The source volume's disk file.
    pub(crate) from: PathBuf,
    /// The temporary file that the copy is written to.
    pub(crate) part: PathBuf,
    /// The new volume's disk file.
    pub(crate) file: PathBuf,
    _claimed: Claimed,
}

/// A claimed volume that is ready to be opened.
#[derive(Debug)]
pub(crate) struct Ready {
    pub(crate) disk: VolumeDisk,
    pub(crate) size_bytes: u64,
    _claimed: Claimed,
}

impl Volumes {
    pub(crate) fn new(
        node: String,
        data_dir: &Path,
        shared: Option<PathBuf>,
        fail_points: FailPoints,
    ) -> Self {
        Self {
            node,
            local: data_dir.join("volumes"),
            shared,
            ceph: None,
            pools: BTreeMap::new(),
            fail_points,
        }
    }

    /// The storage classes that this node has now.
    pub(crate) fn classes(&self) -> Vec<String> {
        let shared = self.shared.iter().filter(|dir| dir.join(MARK).is_file());
        let shared = shared.map(|_| "shared".to_owned());
        let rbd = self.ceph.iter().map(|_| ceph::CLASS.to_owned());
        std::iter::once("local".to_owned())
            .chain(shared)
            .chain(rbd)
            .collect()
    }

    /// Returns the class, pool and root directory of each storage location that is currently available.
    pub(crate) fn roots(&self) -> Vec<(String, String, PathBuf)> {
        let classes = self.classes().into_iter().map(|class| (class, String::new()));
        let all = classes.chain(self.pools.keys().map(|pool| ("local".to_owned(), pool.clone())));
        all.filter_map(|(class, pool)| self.pool_root(&class, &pool).ok().map(|root| (class, pool, root)))
            .collect()
    }

    /// Returns why the shared directory is not permanent storage, or `None` if it is.
    pub(crate) fn shared_volatility(&self) -> Option<Volatility> {
        Volatility::relative_to(self.shared.as_ref()?, self.local.parent()?)
    }

    /// Returns the directory for a class's volumes, without checking that it is mounted.
    pub(crate) fn directory_of(&self, class: &str) -> Option<PathBuf> {
        match class {
            "local" => Some(self.local.clone()),
            "shared" => Some(self.shared.as_ref()?.join("volumes")),
            _ => None,
        }
    }

    fn root(&self, class: &str) -> Result<PathBuf, VolumeError> {
        match (class, &self.shared) {
            ("local", _) => Ok(self.local.clone()),
            ("shared", Some(dir)) if dir.join(MARK).is_file() => Ok(dir.join("volumes")),
            ("shared", Some(dir)) => Err(VolumeError::NotMounted(dir.clone())),
            (ceph::CLASS, _) if self.ceph.is_some() => Ok(self.local.with_file_name(ceph::CLASS)),
            (other, _) => Err(VolumeError::Class(other.to_owned())),
        }
    }

    /// Returns the location of a volume's disk without claiming it. Another process may have the disk open.
    pub(crate) fn disk(&self, volume: &Volume) -> Result<VolumeDisk, VolumeError> {
        let id = DiskId::try_from(volume.volume_id.clone())?;
        let path = self
            .pool_root(&volume.class, &volume.pool)?
            .join(id.as_str())
            .join(DISK);
        let rbd = self
            .ceph_for(&volume.class)?
            .map(|ceph| ceph.image(id.as_str()))
            .transpose()?;
        Ok(VolumeDisk {
            id,
            path,
            rbd,
            serial: volume.serial.clone(),
        })
    }

    /// Fails if a file of a volume that has been created is missing.
    pub(crate) fn check_present(&self, volume: &Volume) -> Result<(), VolumeError> {
        if volume.exists && volume.class != ceph::CLASS {
            check_layers(&self.disk(volume)?.path)?;
        }
        Ok(())
    }

    /// Claims a volume in its epoch. Fails if the volume's files are missing.
    pub(crate) async fn claim(&self, volume: &Volume) -> Result<Claimed, VolumeError> {
        self.check_present(volume)?;
        self.claim_directory(volume).await
    }

    /// Claims a copy that has become the volume. This removes its `INCOMING` marker, so that a control plane
    /// restored from a backup cannot discard the copy by repeating an old request.
    pub(crate) async fn confirm_copy(&self, volume: &Volume) -> Result<(), VolumeError> {
        if self
            .disk(volume)
            .is_ok_and(|disk| disk.path.with_file_name(INCOMING).exists())
        {
            self.claim(volume).await?;
        }
        Ok(())
    }

    /// Claims a volume whose contents are about to be replaced, without checking that its files exist.
    pub(crate) async fn claim_for_import(&self, volume: &Volume) -> Result<Ready, VolumeError> {
        let claimed = self.claim_directory(volume).await?;
        Ok(Ready {
            disk: self.disk(volume)?,
            size_bytes: volume.size_bytes,
            _claimed: claimed,
        })
    }

    /// Locks the volume's directory and records this node as the owner in the volume's epoch.
    ///
    /// The owner record is checked and written under the lock, and is durable before the claim is returned. A
    /// request from an earlier epoch is therefore rejected afterwards, even after a crash.
    async fn claim_directory(&self, volume: &Volume) -> Result<Claimed, VolumeError> {
        let id = DiskId::try_from(volume.volume_id.clone())?;
        let folder = self.pool_root(&volume.class, &volume.pool)?.join(id.as_str());
        if volume.class == "shared"
            && !folder.exists()
            && let Some(why) = self.shared_volatility()
        {
            return Err(VolumeError::Volatile(why));
        }
        // The directory is private regardless of the mode of the shared directory.
        let made = durable::create_dir_all(&folder, durable::PRIVATE_DIR);
        made.map_err(VolumeError::io("make", &folder))?;
        let path = folder.join(LOCK);
        let begin = Instant::now();
        let us = Owner {
            epoch: volume.epoch,
            node: self.node.clone(),
        };
        loop {
            let file = File::options()
                .create(true)
                .truncate(false)
                .write(true)
                .open(&path);
            let file = file.map_err(VolumeError::io("open", &path))?;
            let lock = Flock::lock(file, FlockArg::LockExclusiveNonblock).ok();
            let last = read_note(&folder)?;
            match (may_open(last.as_ref(), &us, lock.is_some()), lock) {
                (Ok(()), Some(lock)) => {
                    if last.as_ref() != Some(&us) {
                        durable::remove_file(&folder.join(INCOMING))
                            .map_err(VolumeError::io("remove", &folder))?;
                        let bytes = serde_json::to_vec(&us)
                            .map_err(|error| VolumeError::io("write", &path)(io::Error::other(error)))?;
                        // Other nodes read the record, so only the umask restricts its mode.
                        durable::write(&folder.join(NOTE), &bytes, 0o666)
                            .map_err(VolumeError::io("write", &folder))?;
                    }
                    if let Some(ceph) = self.ceph_for(&volume.class)? {
                        ceph.claim(volume).await?;
                    }
                    self.fail_points.reach("agent.volume.claimed").await;
                    return Ok(Claimed { folder, _lock: lock });
                }
                (Err(OpenRefused::Open(_) | OpenRefused::OpenByStranger), _)
                    if begin.elapsed() < LOCK_LIMIT =>
                {
                    tokio::time::sleep(LOCK_POLL).await;
                }
                (Err(refused), _) => return Err(refused.into()),
                (Ok(()), None) => return Err(OpenRefused::OpenByStranger.into()),
            }
        }
    }

    /// Claims a volume that is to be cloned from another one, and returns the paths for the copy.
    pub(crate) async fn copying(&self, volume: &Volume) -> Result<Copying, VolumeError> {
        let source = DiskId::try_from(volume.source_id.clone())?;
        let from = self
            .pool_root(&volume.source_class, &volume.source_pool)?
            .join(source.as_str())
            .join(DISK);
        let claimed = self.claim(volume).await?;
        Ok(Copying {
            source,
            from,
            part: claimed.folder.join("disk.part"),
            file: claimed.folder.join(DISK),
            _claimed: claimed,
        })
    }

    /// Claims a volume, creates it if it is new, and grows it to the requested size. No other process may
    /// have it open.
    pub(crate) async fn ready(
        &self,
        volume: &Volume,
        image: Option<(&Path, ImageFormat)>,
    ) -> Result<Ready, VolumeError> {
        if let Some(ceph) = self.ceph_for(&volume.class)? {
            return self.ready_rbd(ceph, volume, image).await;
        }
        let id = DiskId::try_from(volume.volume_id.clone())?;
        let claimed = self.claim(volume).await?;
        let path = claimed.folder.join(DISK);
        if !volume.exists {
            volume_file::make(&path, volume.size_bytes, image).await?;
        }
        self.fail_points.reach("agent.volume.made").await;
        let mut size_bytes = volume_file::size(&path).await?.unwrap_or(0);
        if size_bytes < volume.size_bytes {
            volume_file::grow(&path, volume.size_bytes).await?;
            self.fail_points.reach("agent.volume.grown").await;
            size_bytes = volume.size_bytes;
        }
        Ok(Ready {
            disk: VolumeDisk {
                id,
                path,
                rbd: None,
                serial: volume.serial.clone(),
            },
            size_bytes,
            _claimed: claimed,
        })
    }

    /// Whether the volume has yet to be created.
    pub(crate) fn is_new(&self, volume: &Volume) -> Result<bool, VolumeError> {
        if volume.exists || volume.class == ceph::CLASS {
            return Ok(!volume.exists);
        }
        let id = DiskId::try_from(volume.volume_id.clone())?;
        Ok(!self
            .pool_root(&volume.class, &volume.pool)?
            .join(id.as_str())
            .join(DISK)
            .exists())
    }

    /// Returns the highest epoch in the volume's owner records on this node's storage, or 0 if there is no
    /// readable record.
    pub(crate) fn noted_epoch(&self, id: &DiskId) -> u64 {
        let roots = [
            Some(self.local.clone()),
            self.root(ceph::CLASS).ok(),
            self.shared.as_ref().map(|dir| dir.join("volumes")),
        ];
        let notes = roots
            .into_iter()
            .flatten()
            .chain(self.pool_directories())
            .filter_map(|root| read_note(&root.join(id.as_str())).ok()?);
        notes.map(|note| note.epoch).max().unwrap_or(0)
    }
}

/// Fails if a disk's file, or a layer below it, is missing or has lost its header.
pub(crate) fn check_layers(top: &Path) -> Result<(), VolumeError> {
    let missing = || match plasmavmc_hypervisor::kvm::layers::Chain::read(top) {
        Err(HypervisorError::Io { path, .. }) if !path.exists() => Some(VolumeError::Missing(path)),
        Err(HypervisorError::BadImage { path, .. })
            if path.extension().is_some_and(|format| format == "qcow2") =>
        {
            Some(VolumeError::Damaged(path))
        }
        _ => None,
    };
    // Check twice, because a concurrent merge may remove a layer between the reads of two headers.
    missing().and_then(|_| missing()).map_or(Ok(()), Err)
}

pub(crate) fn read_note(folder: &Path) -> Result<Option<Owner>, VolumeError> {
    let path = folder.join(NOTE);
    let bytes = match fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(VolumeError::io("read", &path)(error)),
    };
    Format::new("the volume's owner record", 1)
        .check_json("", "version", &bytes)
        .map_err(|error| VolumeError::io("read", &path)(error.into()))?;
    serde_json::from_slice(&bytes)
        .map(Some)
        .map_err(|error| VolumeError::io("read", &path)(io::Error::new(io::ErrorKind::InvalidData, error)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(epoch: u64, class: &str, size_bytes: u64) -> Volume {
        Volume {
            volume_id: "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d".to_owned(),
            epoch,
            class: class.to_owned(),
            size_bytes,
            ..Default::default()
        }
    }

    fn node(name: &str, dir: &Path) -> Volumes {
        let shared = Some(dir.join("shared"));
        Volumes::new(name.to_owned(), &dir.join(name), shared, FailPoints::here())
    }

    #[tokio::test]
    async fn only_the_holder_of_the_newest_epoch_opens_and_only_one_at_a_time() {
        let dir = tempfile::tempdir().unwrap();
        let a = node("a", dir.path());
        let b = node("b", dir.path());
        assert_eq!(a.classes(), ["local"]);
        let error = a.claim(&volume(1, "shared", 0)).await.unwrap_err().to_string();
        assert!(error.contains("check that it is mounted"), "{error}");
        fs::create_dir_all(dir.path().join("shared")).unwrap();
        fs::write(dir.path().join("shared").join(MARK), "").unwrap();
        assert_eq!(a.classes(), ["local", "shared"]);

        let first = a.claim(&volume(1, "shared", 0)).await.unwrap();
        let refused = b.claim(&volume(2, "shared", 0)).await.unwrap_err().to_string();
        assert!(
            refused.contains("is locked; last opened by node `a` in epoch 1"),
            "{refused}"
        );
        drop(first);
        drop(b.claim(&volume(2, "shared", 0)).await.unwrap());
        for (who, epoch, why) in [(&a, 1, "which is later than 1"), (&a, 2, "in the same epoch 2")] {
            let refused = who
                .claim(&volume(epoch, "shared", 0))
                .await
                .unwrap_err()
                .to_string();
            assert!(refused.contains(why), "{refused}");
        }
        drop(b.claim(&volume(2, "shared", 0)).await.unwrap());
        let id = DiskId::try_from(volume(1, "shared", 0).volume_id).unwrap();
        assert_eq!((a.noted_epoch(&id), b.noted_epoch(&id)), (2, 2));
    }

    #[tokio::test]
    async fn a_volume_is_made_once_grows_and_goes_without_a_trace() {
        if std::process::Command::new("qemu-img")
            .arg("--version")
            .output()
            .is_err()
        {
            println!("SKIPPED: qemu-img is not installed");
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let a = node("a", dir.path());
        assert!(a.is_new(&volume(1, "local", 1 << 20)).unwrap());
        assert_eq!(
            a.ready(&volume(1, "local", 1 << 20), None)
                .await
                .unwrap()
                .size_bytes,
            1 << 20
        );
        let grown = a.ready(&volume(1, "local", 3 << 20), None).await.unwrap();
        assert_eq!(grown.size_bytes, 3 << 20);
        drop(grown);
        assert_eq!(
            a.ready(&volume(2, "local", 1 << 20), None)
                .await
                .unwrap()
                .size_bytes,
            3 << 20
        );
        assert!(
            a.remove(&volume(1, "local", 0)).await.is_err(),
            "the epoch is stale"
        );
        a.remove(&volume(3, "local", 0)).await.unwrap();
        a.remove(&volume(3, "local", 0)).await.unwrap();
        assert_eq!(fs::read_dir(dir.path().join("a/volumes")).unwrap().count(), 0);
    }

    #[tokio::test]
    async fn hostile_ids_and_classes_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let a = node("a", dir.path());
        let hostile = Volume {
            volume_id: "../../../../etc".to_owned(),
            ..volume(1, "local", 1 << 20)
        };
        assert!(a.claim(&hostile).await.is_err());
        assert!(a.claim(&volume(1, "../x", 1 << 20)).await.is_err());
        assert!(!dir.path().join("a").exists());
    }

    #[test]
    fn a_newer_format_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(NOTE), r#"{"version":2,"epoch":1,"node":"a"}"#).unwrap();
        let error = hearth_service::tasks::chain(&read_note(dir.path()).unwrap_err());
        assert!(error.contains("has format version 2"), "{error}");
    }

    #[tokio::test]
    async fn a_volume_its_epoch_and_its_deletion_survive_a_power_cut() {
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        scenario.ignore(LOCK);
        let volumes = node("a", scenario.dir());
        let ready = volumes.ready(&volume(1, "local", 1 << 20), None).await.unwrap();
        scenario.acknowledge("create");
        fs::write(ready.disk.path.with_file_name(INCOMING), "").unwrap();
        drop(ready);
        scenario.assume_durable();
        let later = volume(2, "local", 1 << 20);
        volumes.confirm_copy(&later).await.unwrap();
        scenario.acknowledge("claim in a later epoch");
        volumes
            .retire(&later, crate::trash::Disposal::Destroy)
            .await
            .unwrap();
        scenario.acknowledge("delete");
    }

    #[test]
    fn nodes_and_pools_that_share_a_path_have_separate_directories() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(pools::MARK), "").unwrap();
        let mut roots = std::collections::BTreeSet::new();
        for name in ["a", "b"] {
            let mut volumes = node(name, dir.path());
            for pool in ["ssd", "hdd"] {
                let unknown = volumes.pool_root("local", pool);
                assert!(matches!(unknown, Err(VolumeError::NoPool(_))), "{unknown:?}");
                volumes.pools.insert(pool.to_owned(), dir.path().to_owned());
                roots.insert(volumes.pool_root("local", pool).unwrap());
            }
        }
        assert_eq!(roots.len(), 4);
    }
}
