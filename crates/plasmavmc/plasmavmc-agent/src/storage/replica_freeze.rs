//! Freezes a disk of a replica for an incoming migration, which then links its layers.

use hearth_service::tasks::chain;
use plasmavmc_hypervisor::kvm::layers::{LayerName, LayeredDisk};
use tokio::sync::oneshot;

use super::replica::{Record, Replica};
use super::replica_link::{FrozenLayer, LinkRequest, WantedDisk};
use crate::error::{MigrationError, VmError};

impl LinkRequest {
    /// Runs in the replica's task. `record` is `None` unless all disks can be opened.
    pub(super) async fn serve(self, replica: &Replica<'_>, record: Option<Record>) {
        let (release_signal, released) = oneshot::channel();
        let frozen = freeze(replica, record, &self.wanted).await;
        let reply = frozen.map(|(files, layer)| FrozenLayer {
            files,
            layer,
            _release_signal: release_signal,
        });
        drop(self.reply.send(reply.map_err(|error| chain(&error))));
        // Nothing is sent on this channel. It closes when the migration has its links, or has ended.
        let _ = released.await;
    }
}

async fn freeze(
    replica: &Replica<'_>,
    record: Option<Record>,
    wanted: &WantedDisk,
) -> Result<(LayeredDisk, LayerName), VmError> {
    let is_usable = record.is_some_and(|record| {
        record.run.checkpoint == wanted.checkpoint
            && record.run.disk(&wanted.name, &wanted.pool).is_some()
            && record.damage().is_none()
    });
    if !is_usable {
        return Err(MigrationError::ReplicaChanged.into());
    }
    let files = replica.disk(&wanted.name, &wanted.pool)?;
    let layer = files.freeze().await?;
    Ok((files, layer))
}
