//! Claims, creates, grows and removes the files of volumes on this node.
//!
//! Each volume has its own directory with `disk.qcow2`, `lock` and `owner.json`. Before an agent opens the
//! disk, it takes the lock and durably writes an owner record with its epoch and node.
//! `plasmavmc_core::fence::may_open` decides whether it may do so. The lock is held until the operation ends,
//! or until the QEMU process that was given the disk has opened it. From then on, QEMU's own image lock
//! excludes other users.
//!
//! The shared directory is used only while it contains the marker file [`SHARED_MARKER_FILE`], so that an
//! empty mount point is not mistaken for it.
//!
//! The *epoch* is a fencing token, which the control plane raises whenever the volume's holder changes.

pub(crate) mod marks;
pub(crate) mod pools;
mod probe;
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
use plasmavmc_hypervisor::export::SavedCheckpoints;
use plasmavmc_hypervisor::kvm::layers::{Chain, LayerDamage};
use plasmavmc_hypervisor::kvm::volume_file;
use plasmavmc_hypervisor::{DiskId, HypervisorError, ImageFormat, VolumeDisk};
use tokio::time::Instant;

use self::marks::Mark;
use crate::ceph::{self, Ceph, CephError};

/// Marker file that identifies the directory shared by all nodes.
pub(crate) const SHARED_MARKER_FILE: &str = ".hearth-shared";
pub(crate) const DISK_FILE: &str = "disk.qcow2";
const LOCK_FILE: &str = "lock";
pub(crate) const OWNER_FILE: &str = "owner.json";
/// Marker file in a copy of a volume that is being moved here. While the marker exists, the copy is not known
/// to have replaced the original and may be discarded. A claim in a later epoch removes the marker.
pub(crate) const INCOMING_MARKER_FILE: &str = "incoming";
/// How long a claim waits for another holder to release the volume's lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Why a volume cannot be claimed or used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VolumeError {
    #[error("this node has no storage class `{0}`")]
    Class(String),
    #[error("the shared directory `{0}` has no marker file `{SHARED_MARKER_FILE}`; check that it is mounted")]
    NotMounted(PathBuf),
    #[error("the storage pool `{0}` has no marker file `{mark}`; mount it, or create that file if the pool is new", mark = pools::POOL_MARKER)]
    PoolNotMounted(PathBuf),
    #[error("this node has no storage pool `{0}`; set `agent.pools.{0}` in its configuration")]
    NoPool(String),
    #[error("cannot write to the pool: {0}")]
    PoolFailed(String),
    #[error("the shared directory is {0}; set `agent.shared_dir` to a permanent directory")]
    Volatile(Volatility),
    #[error("the pool's directory is {0}; use a permanent one")]
    PoolVolatile(Volatility),
    #[error("`{0}` is missing; mount its file system, or restore it from a backup")]
    Missing(PathBuf),
    #[error("`{0}` has no valid qcow2 header; restore it from a backup")]
    Damaged(PathBuf),
    #[error("{0}; restore it from a backup")]
    DamagedLayer(LayerDamage),
    #[error("`{0}` {1}")]
    Marked(PathBuf, Mark),
    #[error("the move was aborted")]
    Withdrawn,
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
            Self::Missing(_)
                | Self::Damaged(_)
                | Self::DamagedLayer(_)
                | Self::Marked(..)
                | Self::Ceph(CephError::Missing(_))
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
    /// The directory `volumes` in the agent's data directory.
    local: PathBuf,
    /// The mount point of the shared directory.
    shared: Option<PathBuf>,
    pub(crate) ceph: Option<Ceph>,
    /// The path of each named pool.
    pub(crate) pools: BTreeMap<String, PathBuf>,
    pool_failures: probe::PoolFailures,
    fail_points: FailPoints,
}

/// A directory that has one subdirectory for each volume.
#[derive(Debug)]
pub(crate) struct StorageRoot {
    pub(crate) class: String,
    /// Empty for the class's default pool.
    pub(crate) pool: String,
    pub(crate) dir: PathBuf,
}

/// An exclusive claim on a volume. It holds the volume's lock file until it is dropped.
#[derive(Debug)]
pub(crate) struct VolumeClaim {
    dir: PathBuf,
    _lock: Flock<File>,
}

/// The paths for cloning a volume, with the claim on the new volume.
#[derive(Debug)]
pub(crate) struct VolumeCopyPaths {
    pub(crate) source: DiskId,
    /// The source volume's disk file.
    pub(crate) source_path: PathBuf,
    /// The temporary file that the copy is written to.
    pub(crate) partial_path: PathBuf,
    /// The new volume's disk file.
    pub(crate) target_path: PathBuf,
    _claim: VolumeClaim,
}

/// A claimed volume that is ready to be opened.
#[derive(Debug)]
pub(crate) struct ReadyVolume {
    pub(crate) disk: VolumeDisk,
    pub(crate) size_bytes: u64,
    _claim: VolumeClaim,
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
            pool_failures: probe::PoolFailures::default(),
            fail_points,
        }
    }

    /// The storage classes that this node has now.
    pub(crate) fn classes(&self) -> Vec<String> {
        let mut classes = vec!["local".to_owned()];
        if let Some(dir) = &self.shared
            && dir.join(SHARED_MARKER_FILE).is_file()
        {
            classes.push("shared".to_owned());
        }
        if self.ceph.is_some() {
            classes.push(ceph::CLASS.to_owned());
        }
        classes
    }

    /// Returns the storage locations that are currently available.
    pub(crate) fn roots(&self) -> Vec<StorageRoot> {
        let default_pools = self.classes().into_iter().map(|class| (class, String::new()));
        let named_pools = self.pools.keys().map(|pool| ("local".to_owned(), pool.clone()));
        let mut roots = Vec::new();
        for (class, pool) in default_pools.chain(named_pools) {
            if let Ok(dir) = self.pool_root(&class, &pool) {
                roots.push(StorageRoot { class, pool, dir });
            }
        }
        roots
    }

    /// Whether [`Self::roots`] leaves out no directory.
    pub(crate) fn are_all_roots_usable(&self) -> bool {
        let mut classes = self
            .classes()
            .into_iter()
            .filter(|class| self.directory_of(class).is_some());
        classes.all(|class| self.pool_root(&class, "").is_ok())
            && self
                .pools
                .keys()
                .all(|pool| self.pool_root("local", pool).is_ok())
    }

    /// Returns why the shared directory is not permanent storage, or `None` if it is.
    pub(crate) fn shared_volatility(&self) -> Option<Volatility> {
        let shared_dir = self.shared.as_ref()?;
        let data_dir = self.local.parent()?;
        Volatility::relative_to(shared_dir, data_dir)
    }

    /// Returns the directory for a class's volumes, without checking that it is mounted.
    pub(crate) fn directory_of(&self, class: &str) -> Option<PathBuf> {
        match class {
            "local" => Some(self.local.clone()),
            "shared" => Some(self.shared.as_ref()?.join("volumes")),
            _ => None,
        }
    }

    /// Returns the directory for a class's volumes. Fails if it is not mounted.
    fn root(&self, class: &str) -> Result<PathBuf, VolumeError> {
        match (class, &self.shared) {
            ("local", _) => Ok(self.local.clone()),
            ("shared", Some(dir)) if dir.join(SHARED_MARKER_FILE).is_file() => Ok(dir.join("volumes")),
            ("shared", Some(dir)) => Err(VolumeError::NotMounted(dir.clone())),
            // The data is in Ceph. This directory holds only locks, owner records and temporary files.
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
            .join(DISK_FILE);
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
    pub(crate) async fn claim(&self, volume: &Volume) -> Result<VolumeClaim, VolumeError> {
        self.check_present(volume)?;
        self.claim_directory(volume).await
    }

    /// Claims a copy that has replaced the original volume, if the copy still has its
    /// [`INCOMING_MARKER_FILE`]. The claim removes the marker, so that a control plane restored from a backup
    /// cannot discard the copy by repeating an old request.
    pub(crate) async fn confirm_copy(&self, volume: &Volume) -> Result<(), VolumeError> {
        let is_incoming = self
            .disk(volume)
            .is_ok_and(|disk| disk.path.with_file_name(INCOMING_MARKER_FILE).exists());
        if is_incoming {
            self.claim(volume).await?;
        }
        Ok(())
    }

    /// Claims a volume whose contents are about to be replaced, without checking that its files exist.
    pub(crate) async fn claim_for_import(&self, volume: &Volume) -> Result<ReadyVolume, VolumeError> {
        let claim = self.claim_directory(volume).await?;
        Ok(ReadyVolume {
            disk: self.disk(volume)?,
            size_bytes: volume.size_bytes,
            _claim: claim,
        })
    }

    /// Locks the volume's directory and records this node as the owner in the volume's epoch.
    ///
    /// The owner record is checked and written under the lock, and is durable before the claim is returned. A
    /// request from an earlier epoch is therefore rejected afterwards, even after a crash.
    async fn claim_directory(&self, volume: &Volume) -> Result<VolumeClaim, VolumeError> {
        let id = DiskId::try_from(volume.volume_id.clone())?;
        let dir = self.pool_root(&volume.class, &volume.pool)?.join(id.as_str());
        // Create no new volume in a directory that would not survive a reboot.
        if volume.class == "shared"
            && !dir.exists()
            && let Some(volatility) = self.shared_volatility()
        {
            return Err(VolumeError::Volatile(volatility));
        }
        // The directory is private regardless of the mode of the shared directory.
        let create_result = durable::create_dir_all(&dir, durable::PRIVATE_DIR_MODE);
        create_result.map_err(VolumeError::io("make", &dir))?;
        let lock_path = dir.join(LOCK_FILE);
        let started_at = Instant::now();
        let claimant = Owner {
            epoch: volume.epoch,
            node: self.node.clone(),
        };
        loop {
            let file = File::options()
                .create(true)
                .truncate(false)
                .write(true)
                .open(&lock_path);
            let file = file.map_err(VolumeError::io("open", &lock_path))?;
            let lock = Flock::lock(file, FlockArg::LockExclusiveNonblock).ok();
            let has_lock = lock.is_some();
            let last_owner = read_owner_record(&dir)?;
            if let Err(refusal) = may_open(last_owner.as_ref(), &claimant, has_lock) {
                // A busy lock is worth waiting for. A refused epoch is final.
                let is_busy = matches!(refusal, OpenRefused::Locked(_) | OpenRefused::LockedByUnknown);
                if is_busy && started_at.elapsed() < LOCK_TIMEOUT {
                    tokio::time::sleep(LOCK_POLL_INTERVAL).await;
                    continue;
                }
                return Err(refusal.into());
            }
            let lock = lock.ok_or(OpenRefused::LockedByUnknown)?;

            if last_owner.as_ref() != Some(&claimant) {
                // A volume that is attached again may have another name in the VM's backups.
                SavedCheckpoints::of(&dir.join(DISK_FILE)).discard()?;
                record_new_owner(&dir, &claimant)?;
            }
            if let Some(ceph) = self.ceph_for(&volume.class)? {
                ceph.claim(volume).await?;
            }
            self.fail_points.reach("agent.volume.claimed").await;
            return Ok(VolumeClaim { dir, _lock: lock });
        }
    }

    /// Claims a volume that is to be cloned from another one, and returns the paths for the copy.
    pub(crate) async fn claim_for_copy(&self, volume: &Volume) -> Result<VolumeCopyPaths, VolumeError> {
        let source = DiskId::try_from(volume.source_id.clone())?;
        let source_path = self
            .pool_root(&volume.source_class, &volume.source_pool)?
            .join(source.as_str())
            .join(DISK_FILE);
        let claim = self.claim(volume).await?;
        Ok(VolumeCopyPaths {
            source,
            source_path,
            partial_path: claim.dir.join("disk.part"),
            target_path: claim.dir.join(DISK_FILE),
            _claim: claim,
        })
    }

    /// Claims a volume, creates it if it is new, and grows it to the requested size. No other process may
    /// have it open.
    pub(crate) async fn prepare(
        &self,
        volume: &Volume,
        image: Option<(&Path, ImageFormat)>,
    ) -> Result<ReadyVolume, VolumeError> {
        if let Some(ceph) = self.ceph_for(&volume.class)? {
            return self.prepare_rbd(ceph, volume, image).await;
        }
        let id = DiskId::try_from(volume.volume_id.clone())?;
        let claim = self.claim(volume).await?;
        let path = claim.dir.join(DISK_FILE);
        if !volume.exists {
            volume_file::create(&path, volume.size_bytes, image).await?;
        }
        self.fail_points.reach("agent.volume.made").await;
        let mut size_bytes = volume_file::size(&path).await?.unwrap_or(0);
        if size_bytes < volume.size_bytes {
            volume_file::grow(&path, volume.size_bytes).await?;
            self.fail_points.reach("agent.volume.grown").await;
            size_bytes = volume.size_bytes;
        }
        Ok(ReadyVolume {
            disk: VolumeDisk {
                id,
                path,
                rbd: None,
                serial: volume.serial.clone(),
            },
            size_bytes,
            _claim: claim,
        })
    }

    /// Whether the volume has yet to be created. `volume.exists` says that the control plane knows of its
    /// creation. Without that flag, a file-based volume is new only if it has no disk file either.
    pub(crate) fn is_new(&self, volume: &Volume) -> Result<bool, VolumeError> {
        if volume.exists {
            return Ok(false);
        }
        if volume.class == ceph::CLASS {
            return Ok(true);
        }
        let id = DiskId::try_from(volume.volume_id.clone())?;
        let dir = self.pool_root(&volume.class, &volume.pool)?.join(id.as_str());
        Ok(!dir.join(DISK_FILE).exists())
    }

    /// Returns the highest epoch in the volume's owner records on this node's storage, or 0 if there is no
    /// readable record.
    pub(crate) fn recorded_epoch(&self, id: &DiskId) -> u64 {
        let class_roots = [
            Some(self.local.clone()),
            self.root(ceph::CLASS).ok(),
            self.shared.as_ref().map(|dir| dir.join("volumes")),
        ];
        let mut highest_epoch = 0;
        for root in class_roots.into_iter().flatten().chain(self.pool_directories()) {
            if let Ok(Some(owner)) = read_owner_record(&root.join(id.as_str())) {
                highest_epoch = highest_epoch.max(owner.epoch);
            }
        }
        highest_epoch
    }
}

/// Fails if a disk's file, or one of its qcow2 backing files (layers), is missing, has lost its header or its
/// end, or is marked as damaged.
pub(crate) fn check_layers(top: &Path) -> Result<(), VolumeError> {
    if let Some(mark) = Mark::find(top) {
        return Err(VolumeError::Marked(top.to_owned(), mark));
    }
    let find_problem = || match Chain::read(top).and_then(|chain| chain.find_damage(top)) {
        Ok(damage) => damage.map(VolumeError::DamagedLayer),
        Err(HypervisorError::Io { path, .. }) if !path.exists() => Some(VolumeError::Missing(path)),
        Err(HypervisorError::BadImage { path, .. })
            if path.extension().is_some_and(|format| format == "qcow2") =>
        {
            Some(VolumeError::Damaged(path))
        }
        Err(_) => None,
    };
    // Check twice, because a concurrent merge may remove or rewrite a layer between two reads.
    if find_problem().is_some()
        && let Some(problem) = find_problem()
    {
        return Err(problem);
    }
    Ok(())
}

/// Removes the incoming marker and durably writes the owner record. The caller must hold the volume's lock.
fn record_new_owner(dir: &Path, owner: &Owner) -> Result<(), VolumeError> {
    durable::remove_file(&dir.join(INCOMING_MARKER_FILE)).map_err(VolumeError::io("remove", dir))?;
    let bytes = serde_json::to_vec(owner)
        .map_err(|error| VolumeError::io("write", &dir.join(LOCK_FILE))(io::Error::other(error)))?;
    // Other nodes read the record, so only the umask restricts its mode.
    durable::write(&dir.join(OWNER_FILE), &bytes, 0o666).map_err(VolumeError::io("write", dir))
}

pub(crate) fn read_owner_record(dir: &Path) -> Result<Option<Owner>, VolumeError> {
    let path = dir.join(OWNER_FILE);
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
        Volumes::new(name.to_owned(), &dir.join(name), shared, FailPoints::in_process())
    }

    #[tokio::test]
    async fn a_pool_that_refuses_writes_is_unusable_until_it_accepts_them_again() {
        let dir = tempfile::tempdir().unwrap();
        let mut volumes = node("a", dir.path());
        let pool = dir.path().join("pool");
        fs::create_dir(&pool).unwrap();
        volumes.pools.insert("fast".to_owned(), pool.clone());
        let error_after_probe = async || {
            volumes.probe_pool("fast").await;
            volumes.pool_usage().remove(1).error
        };

        // Nothing is written to an empty mount point. A directory in the probe's place makes its write fail.
        let obstacle = pool.join(".hearth-probe.a.fast");
        fs::create_dir(&obstacle).unwrap();
        assert!(error_after_probe().await.contains("has no marker file"));
        assert_eq!(volumes.pool_failure("fast"), None);

        fs::write(pool.join(pools::POOL_MARKER), "").unwrap();
        assert!(error_after_probe().await.contains("cannot write to the pool"));
        fs::remove_dir(&obstacle).unwrap();
        assert_eq!(error_after_probe().await, "");
        assert_eq!(fs::read_dir(&pool).unwrap().count(), 1, "the probe is removed");
    }

    #[tokio::test]
    async fn claims_are_exclusive_and_require_the_newest_epoch() {
        let dir = tempfile::tempdir().unwrap();
        let a = node("a", dir.path());
        let b = node("b", dir.path());

        // The class `shared` is available only once its directory has the marker file.
        assert_eq!(a.classes(), ["local"]);
        let error = a.claim(&volume(1, "shared", 0)).await.unwrap_err().to_string();
        assert!(error.contains("check that it is mounted"), "{error}");
        fs::create_dir_all(dir.path().join("shared")).unwrap();
        fs::write(dir.path().join("shared").join(SHARED_MARKER_FILE), "").unwrap();
        assert_eq!(a.classes(), ["local", "shared"]);

        // Even a later epoch is refused while another node holds the lock.
        let first = a.claim(&volume(1, "shared", 0)).await.unwrap();
        let refusal = b.claim(&volume(2, "shared", 0)).await.unwrap_err().to_string();
        assert!(
            refusal.contains("is locked; last opened by node `a` in epoch 1"),
            "{refusal}"
        );
        drop(first);

        // Once `b` has claimed epoch 2, `a` is refused in epochs 1 and 2, and `b` may repeat its claim.
        drop(b.claim(&volume(2, "shared", 0)).await.unwrap());
        for (volumes, epoch, expected) in [(&a, 1, "which is later than 1"), (&a, 2, "in the same epoch 2")] {
            let refusal = volumes
                .claim(&volume(epoch, "shared", 0))
                .await
                .unwrap_err()
                .to_string();
            assert!(refusal.contains(expected), "{refusal}");
        }
        drop(b.claim(&volume(2, "shared", 0)).await.unwrap());
        let id = DiskId::try_from(volume(1, "shared", 0).volume_id).unwrap();
        assert_eq!(a.recorded_epoch(&id), 2);
        assert_eq!(b.recorded_epoch(&id), 2);
    }

    #[tokio::test]
    async fn a_volume_is_created_once_only_grows_and_is_removed_completely() {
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
            a.prepare(&volume(1, "local", 1 << 20), None)
                .await
                .unwrap()
                .size_bytes,
            1 << 20
        );
        let grown = a.prepare(&volume(1, "local", 3 << 20), None).await.unwrap();
        assert_eq!(grown.size_bytes, 3 << 20);
        drop(grown);
        // A request for a smaller size does not shrink the volume.
        assert_eq!(
            a.prepare(&volume(2, "local", 1 << 20), None)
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
        // A repeated removal succeeds too.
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
        fs::write(
            dir.path().join(OWNER_FILE),
            r#"{"version":2,"epoch":1,"node":"a"}"#,
        )
        .unwrap();
        let error = hearth_service::tasks::chain(&read_owner_record(dir.path()).unwrap_err());
        assert!(error.contains("has format version 2"), "{error}");
    }

    #[tokio::test]
    async fn a_volume_its_epoch_and_its_deletion_survive_a_power_cut() {
        // The test runs again under `strace`, and each acknowledged step must be durable in that trace.
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        scenario.ignore(LOCK_FILE);
        let volumes = node("a", scenario.dir());
        let ready = volumes.prepare(&volume(1, "local", 1 << 20), None).await.unwrap();
        scenario.acknowledge("create");
        // Setup for the next step: mark the volume as an incoming copy.
        fs::write(ready.disk.path.with_file_name(INCOMING_MARKER_FILE), "").unwrap();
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
        fs::write(dir.path().join(pools::POOL_MARKER), "").unwrap();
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
