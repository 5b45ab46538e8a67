//! What a VM with RBD volumes needs beyond one with files: see [`crate::ceph`] for the protocol.

use plasmavmc_client::agent::Assignment;
use plasmavmc_hypervisor::RunState;

use super::VmTask;
use crate::ceph::volumes_of;
use crate::error::VmError;
use crate::volumes::VolumeError;

/// QEMU's run state before the guest's first instruction.
const PRELAUNCH: &str = "prelaunch";

impl VmTask {
    /// QEMU starts a guest with RBD volumes paused. Confirms that this node still holds them, so that the guest is resumed.
    pub(super) async fn confirm_rbd_volumes(&mut self, wanted: &Assignment) -> Result<(), VmError> {
        let (Some(ceph), Some(machine)) = (&self.node.volumes.ceph, &mut self.machine) else {
            return Ok(());
        };
        if self.progress.paused_by_agent || machine.status().await? != RunState::Paused(PRELAUNCH.to_owned())
        {
            return Ok(());
        }
        self.node.fail_points.reach("agent.start.opened").await;
        for volume in volumes_of(wanted.spec.as_ref()) {
            ceph.confirm(volume).await.map_err(VolumeError::from)?;
        }
        self.save_paused(true)
    }

    /// Fences the source of a live migration. The source has stopped writing already, so this need not delay the guest.
    pub(super) async fn take_over_rbd_volumes(&mut self, wanted: &Assignment) -> Result<(), VolumeError> {
        if let Some(ceph) = &self.node.volumes.ceph {
            for volume in volumes_of(wanted.spec.as_ref()) {
                ceph.take_over(volume).await?;
            }
        }
        Ok(())
    }

    /// The status reason while the VM's Ceph cluster is down.
    pub(super) fn ceph_outage(&self, wanted: &Assignment) -> Option<String> {
        let outage = self.node.volumes.ceph.as_ref()?.outage()?;
        let affected = self.machine.is_some() && !volumes_of(wanted.spec.as_ref()).is_empty();
        affected.then(|| format!("disk I/O may be stalled: {outage}"))
    }
}
