//! Turns the disks that a migration leaves behind into the VM's next replica.
//!
//! ```text
//!   links to the frozen layers ──> seed.json ──the VM has left──> base image copied in ──> replica.json
//! ```
//!
//! Until `replica.json` is written, the directory holds a *seed*, which is no replica: nothing reports it or fails over to it.
//! Only the replica's task adopts a seed, and the control plane creates that task when it commits the migration.
//!
//! The guest has continued on the old replica's data, so nothing has checked the old disks. The first run compares all of them.

use std::time::Duration;
use std::{fs, io};

use hearth_disk::durable;
use hearth_service::tasks::chain;
use plasmavmc_client::trash::ROOT_FILE;
use plasmavmc_hypervisor::DiskSpec;
use plasmavmc_hypervisor::kvm::layers::{Chain, LayerName, LayeredDisk};
use plasmavmc_hypervisor::space::Reserve;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::replica::{DEFAULT_POOL, DiskHealth, Record as ReplicaRecord, Replica, SEED_FILE, write_json};
use super::replica_stream::{Run, RunDisk, SyncMode};
use crate::error::VmError;
use crate::volumes::VolumeError;

/// How long a seed waits for the removal of the VM's old directory, which has links to the same layers.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(120);
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A VM's local disks at one point in time.
pub(crate) struct FrozenDisks {
    pub(crate) disks: Vec<FrozenDisk>,
    pub(crate) state_files: Vec<(&'static str, Vec<u8>)>,
    pub(crate) taken_at_ms: i64,
    /// The generation of the VM's assignment.
    pub(crate) generation: u64,
}

pub(crate) struct FrozenDisk {
    /// A volume's id, or [`ROOT_FILE`].
    pub(crate) name: String,
    pub(crate) pool: String,
    pub(crate) files: LayeredDisk,
    pub(crate) layer: LayerName,
}

/// Contents of `seed.json`.
#[derive(Serialize, Deserialize)]
struct Seed {
    record: ReplicaRecord,
    /// Names the root disk's base image. The name in a layer's header is not trusted.
    root_spec: Option<DiskSpec>,
}

fn shared_layer_error() -> VmError {
    VmError::Spec("the root disk shares its lowest layer with another disk".to_owned())
}

impl Replica<'_> {
    /// Links the frozen layers.
    pub(crate) async fn create_seed(
        &self,
        frozen: FrozenDisks,
        root_spec: Option<DiskSpec>,
    ) -> Result<(), VmError> {
        let mut disks = Vec::new();
        for disk in frozen.disks {
            // A linked clone would keep that layer, so the base image could never be copied into it.
            if disk.files.shares_layer_on_image()? {
                return Err(shared_layer_error());
            }
            let files = self.disk(&disk.name, &disk.pool)?;
            files.clone_from(&disk.files, &disk.layer).await?;
            disks.push(RunDisk {
                name: disk.name,
                pool: disk.pool,
                size_bytes: Chain::read(&files.active)?.size_bytes,
                mode: SyncMode::Full,
            });
        }
        let health = disks
            .iter()
            .map(|disk| (disk.name.clone(), DiskHealth::ComparisonDue))
            .collect();
        let state_files = frozen.state_files.into_iter();
        let record = ReplicaRecord {
            run: Run {
                checkpoint: uuid::Uuid::now_v7().to_string(),
                taken_at_ms: frozen.taken_at_ms,
                generation: frozen.generation,
                request: 0,
                disks,
            },
            sent_bytes: 0,
            duration_ms: 0,
            state_files: state_files
                .map(|(name, bytes)| (name.to_owned(), hex::encode(bytes)))
                .collect(),
            staged: None,
            health,
        };
        self.disk(ROOT_FILE, DEFAULT_POOL)?.create_dir()?;
        write_json(&self.root_dir.join(SEED_FILE), &Seed { record, root_spec })?;
        Ok(())
    }

    /// Makes the seed the replica, if there is a seed, and returns the new record. A seed that cannot be used is given
    /// up, and `recover` then removes its layers. This is safe to repeat after a crash.
    pub(super) async fn adopt_seed(&self) -> Result<Option<ReplicaRecord>, VolumeError> {
        let path = self.root_dir.join(SEED_FILE);
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            result => result.map_err(VolumeError::io("read", &path))?,
        };
        let record = match self.complete_seed(&bytes).await {
            Ok(record) => {
                self.write(&record)?;
                self.node.fail_points.reach("agent.replica.adopting").await;
                Some(record)
            }
            Err(error) => {
                tracing::warn!(why = %chain(&error), "cannot use a VM's old disks as its replica; all data is sent");
                None
            }
        };
        // No run is accepted before this removal, so a seed never replaces the record of a later run.
        durable::remove_file(&path).map_err(VolumeError::io("remove", &path))?;
        Ok(record)
    }

    /// Makes the root disk independent of its base image, which this node's cache may drop.
    async fn complete_seed(&self, bytes: &[u8]) -> Result<ReplicaRecord, VmError> {
        let Seed { record, root_spec } = serde_json::from_slice(bytes)
            .map_err(io::Error::from)
            .map_err(VolumeError::io("read", &self.root_dir.join(SEED_FILE)))?;
        if let Some(spec) = root_spec.filter(|spec| spec.base().is_some()) {
            let root = self.disk(ROOT_FILE, DEFAULT_POOL)?;
            let deadline = Instant::now() + REMOVAL_TIMEOUT;
            while root.shares_layer_on_image()? {
                if Instant::now() > deadline {
                    return Err(shared_layer_error());
                }
                sleep(REMOVAL_POLL_INTERVAL).await;
            }
            root.adopt_copied(&spec.image, spec.format).await?;
            let reserve = Reserve::new(root.dir());
            tokio::select! {
                absorbed = root.absorb_image() => absorbed?,
                error = reserve.wait_until_exhausted() => return Err(error.into()),
            }
        }
        for disk in &record.run.disks {
            if let Some(damage) = self.structural_damage(disk) {
                return Err(VmError::Spec(damage));
            }
            if Chain::read(&self.disk(&disk.name, &disk.pool)?.active)?
                .image
                .is_some()
            {
                return Err(VmError::Spec(format!(
                    "disk {} names an unexpected backing file",
                    disk.name
                )));
            }
        }
        Ok(record)
    }
}
