//! Grows the volumes of a stopped VM, so that a resize does not wait for the next start.

use hearth_service::tasks::chain;
use plasmavmc_client::agent::{Assignment, Volume};
use plasmavmc_hypervisor::kvm::layers::Chain;

use super::VmTask;
use crate::error::VmError;

impl VmTask {
    /// Measures the volumes that may be smaller than assigned, and grows them. A failure is reported with the
    /// volume and retried at the next poll. Returns whether any volume was processed.
    pub(super) async fn grow_stopped_volumes(&mut self, assignment: &Assignment) -> bool {
        // Leave the volumes alone during a shutdown of the node, an export or import, or a migration.
        if self.shutdown_hold.is_some() || self.disk_lease.is_active() || assignment.migrate_out.is_some() {
            return false;
        }
        let mut has_tried = false;
        for volume in self.hotplug.possibly_too_small(assignment) {
            let size = match self.grow_stopped_volume(volume).await {
                Ok(None) => continue,
                Ok(Some(size_bytes)) => Ok(size_bytes),
                Err(error) => Err(error),
            };
            if let Err(error) = &size {
                tracing::warn!(volume = volume.volume_id, error = %chain(error), "cannot grow the volume; retrying");
            }
            self.hotplug.record_stopped(volume, size);
            has_tried = true;
        }
        has_tried
    }

    /// Grows one volume if needed and returns its size. Returns `None` if Ceph is down, or if the volume has
    /// no data yet because a start, clone or restore will create it.
    async fn grow_stopped_volume(&mut self, volume: &Volume) -> Result<Option<u64>, VmError> {
        let node = self.node.clone();
        let ceph = node.volumes.ceph_for(&volume.class)?;
        if node.volumes.is_new(volume)? || ceph.is_some_and(|ceph| ceph.outage().is_some()) {
            return Ok(None);
        }
        node.volumes.check_present(volume)?;
        // If the volume is a copy that a move or migration has just made, mark the copy as final.
        node.volumes.confirm_copy(volume).await?;
        // Read the size without claiming or locking the volume, because most volumes need no change.
        let disk = node.volumes.disk(volume)?;
        let size_bytes = match &disk.rbd {
            Some(image) => image.size().await?,
            None => Some(Chain::read(&disk.path)?.size_bytes),
        };
        if size_bytes.is_none_or(|bytes| bytes >= volume.size_bytes) {
            return Ok(size_bytes);
        }
        // Cancel any background merge. Preparing the volume then grows it to its assigned size.
        self.postpone_merges().await;
        let grown = node.volumes.prepare(volume, None).await?;
        Ok(Some(grown.size_bytes))
    }
}
