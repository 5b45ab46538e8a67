//! Makes a disk of an incoming migration a linked clone of the replica's disk.
//!
//! The replica's task freezes its disk, and the migration links the frozen layers. Neither writes them afterwards.
//! The replica therefore stays whole until the control plane deletes it, and an aborted migration only removes links.

use plasmavmc_hypervisor::kvm::layers::{LayerName, LayeredDisk};
use tokio::sync::oneshot;

use super::replica_queues::ReplicaQueues;
use crate::error::{MigrationError, VmError};

/// One disk of the replica, as of one run.
#[derive(Debug)]
pub(crate) struct WantedDisk {
    pub(crate) checkpoint: String,
    pub(crate) name: String,
    pub(crate) pool: String,
}

#[derive(Debug)]
pub(crate) struct LinkRequest {
    pub(super) wanted: WantedDisk,
    pub(super) reply: oneshot::Sender<Result<FrozenLayer, String>>,
}

/// The replica's task leaves its files alone until this is dropped, because a merge would remove the layer.
#[derive(Debug)]
pub(super) struct FrozenLayer {
    pub(super) files: LayeredDisk,
    pub(super) layer: LayerName,
    pub(super) _release_signal: oneshot::Sender<()>,
}

impl ReplicaQueues<LinkRequest> {
    /// Gives `disk` the contents of the wanted disk. Fails unless the replica has exactly that run, undamaged.
    pub(crate) async fn link(
        &self,
        replica: &str,
        wanted: WantedDisk,
        disk: &LayeredDisk,
    ) -> Result<(), VmError> {
        let (reply, result) = oneshot::channel();
        let sent = self.send(replica, LinkRequest { wanted, reply }).await;
        sent.ok_or(MigrationError::ReplicaChanged)?;
        let frozen = result.await.map_err(|_| MigrationError::ReplicaChanged)?;
        let frozen = frozen.map_err(VmError::Spec)?;
        Ok(disk.clone_from(&frozen.files, &frozen.layer).await?)
    }
}
