//! Volumes of the class `rbd`: which node may open them, and the fencing of earlier holders.
//!
//! - A volume's *holder* is the node that may open it. The volume's *epoch* rises with every change of
//!   holder.
//! - *Owner records* in the Ceph pool name the holders and their Ceph clients.
//! - A *watcher* is a Ceph client that has an image open.
//!
//! RBD's exclusive lock is cooperative: it passes to any client that requests it. A new holder therefore
//! blocklists the clients of earlier holders before its guest writes:
//!
//! ```text
//!   claim ──> fence ──> QEMU opens the image, without a running guest ──> confirm ──> the guest may write
//! ```
//!
//! A newer holder may claim the volume between this node's claim and its open. `confirm` makes that race
//! safe, because it records this node's client and then reads the records again. Either this node sees the
//! newer claim and gives up, or the newer holder sees this node's client and blocklists it.

mod owners;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use hearth_service::tasks::chain;
use plasmavmc_client::agent::{HeldVolume, VmSpec, Volume};
use plasmavmc_core::StorageClass;
use plasmavmc_core::fence::{OpenRefused, Owner};
use plasmavmc_hypervisor::rbd::{CephConfig, RbdImage, RbdPool};
use plasmavmc_hypervisor::{DiskId, HypervisorError};

use owners::OwnerRecord;

/// The storage class, as the agent protocol names it.
pub(crate) const CLASS: &str = StorageClass::Rbd.as_str();
const PROBE_INTERVAL: Duration = Duration::from_secs(15);

/// Why an RBD volume cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CephError {
    #[error(transparent)]
    Refused(#[from] OpenRefused),
    #[error(transparent)]
    Command(#[from] HypervisorError),
    #[error(
        "the RBD image `{0}` does not exist; check that all agents use the same Ceph cluster, pool and namespace"
    )]
    Missing(String),
    #[error("the volume has an owner record in a newer format (`{0}`); upgrade this agent")]
    NewerRecord(String),
}

/// This node's access to Ceph.
#[derive(Debug)]
pub(crate) struct Ceph {
    pub(crate) pool: RbdPool,
    node: String,
    /// The error of the last probe, or `None` if that probe succeeded.
    outage: Mutex<Option<String>>,
    /// Number of reports of the pool's volumes to the control plane that have been started. A report stops
    /// retrying once a newer one has started.
    pub(crate) inventories: AtomicU64,
}

/// The RBD volumes of a VM.
pub(crate) fn volumes_of(spec: Option<&VmSpec>) -> Vec<&Volume> {
    let all = spec
        .into_iter()
        .flat_map(|spec| spec.boot_volume.iter().chain(&spec.volumes));
    all.filter(|volume| volume.class == CLASS).collect()
}

impl Ceph {
    pub(crate) fn new(config: CephConfig, node: String, data_dir: &Path) -> Self {
        Self {
            pool: RbdPool::new(config, data_dir),
            node,
            outage: Mutex::default(),
            inventories: AtomicU64::default(),
        }
    }

    pub(crate) fn image(&self, volume_id: &str) -> Result<RbdImage, HypervisorError> {
        Ok(self.pool.image(&DiskId::try_from(volume_id.to_owned())?))
    }

    /// Why Ceph cannot be used, as of the last probe.
    pub(crate) fn outage(&self) -> Option<String> {
        self.outage.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Probes Ceph periodically and never returns. When Ceph is down, guest I/O stalls without an error, so
    /// only this probe reveals the cause.
    pub(crate) async fn monitor(&self) {
        loop {
            let outage = self.pool.probe().await.err().map(|error| chain(&error));
            let previous_outage = self.outage();
            match (&outage, previous_outage) {
                (Some(error), None) => tracing::error!(error, "cannot use Ceph"),
                (None, Some(_)) => tracing::info!("Ceph is usable again"),
                _ => {}
            }
            *self.outage.lock().unwrap_or_else(PoisonError::into_inner) = outage;
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }

    /// Builds this node's claim: an owner record that names no client yet.
    fn claim_record(&self, volume: &Volume) -> OwnerRecord {
        let client = None;
        self.owner_record(volume, client)
    }

    /// Builds this node's owner record. `client` is the Ceph client that has the image open.
    fn owner_record(&self, volume: &Volume, client: Option<String>) -> OwnerRecord {
        OwnerRecord {
            volume: volume.volume_id.clone(),
            owner: Owner {
                epoch: volume.epoch,
                node: self.node.clone(),
            },
            client,
        }
    }

    /// Returns the volume's owner records, or an error if they show that this node's epoch is stale.
    async fn checked_records(&self, volume: &Volume) -> Result<Vec<OwnerRecord>, CephError> {
        let mut records = Vec::new();
        for line in self.pool.owner_records().await? {
            if !line.starts_with(&volume.volume_id) {
                continue;
            }
            let Some(record) = OwnerRecord::parse(&line) else {
                return Err(CephError::NewerRecord(line));
            };
            records.push(record);
        }
        owners::check(&records, &self.claim_record(volume).owner)?;
        Ok(records)
    }

    /// Records this node as the holder in the volume's epoch. Does not blocklist any client.
    ///
    /// The records are checked again after the write, to detect a concurrent claim.
    pub(crate) async fn claim(&self, volume: &Volume) -> Result<(), CephError> {
        let claim = self.claim_record(volume);
        let records = self.checked_records(volume).await?;
        if !records.contains(&claim) {
            self.pool.add_owner_record(&claim.to_string()).await?;
            self.checked_records(volume).await?;
        }
        Ok(())
    }

    /// Blocklists the volume's watchers and the recorded clients of other nodes, and removes every record
    /// except this node's claim. Call this after `claim`, while no guest of this node has the volume open.
    pub(crate) async fn fence(&self, volume: &Volume) -> Result<(), CephError> {
        // List the watchers before checking the epoch. If the epoch is still current afterwards, none of them
        // belongs to a later holder.
        let watchers = self.image(&volume.volume_id)?.watchers().await?;
        let mut clients = BTreeSet::from_iter(watchers);
        let records = self.checked_records(volume).await?;
        let claim = self.claim_record(volume);
        clients.extend(owners::foreign_clients(&records, &claim.owner));
        let obsolete = records.iter().filter(|record| **record != claim);
        self.evict(volume, &clients, obsolete.collect()).await
    }

    /// Takes the volume over at the end of a live migration to this node. Blocklists the clients of the
    /// source node, and records the client of the migrated guest.
    pub(crate) async fn take_over(&self, volume: &Volume) -> Result<(), CephError> {
        let records = self.checked_records(volume).await?;
        let claimant = self.claim_record(volume).owner;
        let clients = owners::foreign_clients(&records, &claimant);
        let obsolete = records.iter().filter(|record| record.owner != claimant);
        self.evict(volume, &clients, obsolete.collect()).await?;
        self.confirm(volume).await
    }

    /// Blocklists `clients`, then removes the `obsolete` records. In this order, a crash never loses the
    /// record of a client that still has to be blocklisted.
    async fn evict(
        &self,
        volume: &Volume,
        clients: &BTreeSet<String>,
        obsolete: Vec<&OwnerRecord>,
    ) -> Result<(), CephError> {
        for client in clients {
            tracing::info!(
                volume = volume.volume_id,
                client,
                "blocklisting an earlier Ceph client"
            );
            self.pool.blocklist(client).await?;
        }
        for record in obsolete {
            self.pool.remove_owner_record(&record.to_string()).await?;
        }
        Ok(())
    }

    /// Records the client that has just opened the volume. The client may write only if this succeeds.
    pub(crate) async fn confirm(&self, volume: &Volume) -> Result<(), CephError> {
        let watchers = self.image(&volume.volume_id)?.watchers().await?;
        // Check the epoch before recording the watchers. If it is stale, they may belong to a later holder.
        self.checked_records(volume).await?;
        for watcher in watchers {
            let record = self.owner_record(volume, Some(watcher));
            self.pool.add_owner_record(&record.to_string()).await?;
        }
        // Check again, to detect a claim that was made in the meantime.
        self.checked_records(volume).await?;
        Ok(())
    }

    /// Removes this node's claim. Call this only once the volume's image is gone.
    pub(crate) async fn release(&self, volume: &Volume) -> Result<(), CephError> {
        let claim = self.claim_record(volume).to_string();
        Ok(self.pool.remove_owner_record(&claim).await?)
    }

    /// Returns the owner in the latest epoch of every volume, by volume ID.
    pub(crate) async fn owners(&self) -> Result<BTreeMap<String, Owner>, CephError> {
        let lines = self.pool.owner_records().await?;
        let records = lines.iter().filter_map(|line| OwnerRecord::parse(line));
        // Records sort by epoch, so the map keeps the latest of each volume.
        Ok(records.map(|record| (record.volume, record.owner)).collect())
    }

    /// Every volume in the pool, for the recovery after a restore of Chainfire.
    pub(crate) async fn inventory(&self) -> Result<Vec<HeldVolume>, CephError> {
        let owners = self.owners().await?;
        let volumes = self.pool.volumes().await?.into_iter().map(|(id, size_bytes)| {
            let owner = owners.get(id.as_str());
            HeldVolume {
                volume_id: id.into(),
                class: CLASS.to_owned(),
                pool: String::new(),
                size_bytes,
                epoch: owner.map_or(0, |owner| owner.epoch),
                opened_by: owner.map(|owner| owner.node.clone()).unwrap_or_default(),
            }
        });
        Ok(volumes.collect())
    }
}
