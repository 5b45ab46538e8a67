//! Extra steps for VMs with RBD volumes. See [`crate::ceph`] for the fencing protocol.

use plasmavmc_client::agent::Assignment;
use plasmavmc_hypervisor::RunState;

use super::VmTask;
use crate::ceph::volumes_of;
use crate::error::VmError;
use crate::volumes::VolumeError;

/// QEMU's run state before the guest's first instruction.
const PRELAUNCH: &str = "prelaunch";

impl VmTask {
    /// Takes over a guest that QEMU has started paused. That is a guest with RBD volumes, of which this confirms
    /// that the node still owns them, or a guest whose agent crashed while it loaded checkpoints. The agent
    /// resumes only guests that it paused itself, so it records the pause as its own, and a later step resumes
    /// the guest.
    pub(super) async fn confirm_paused_start(&mut self, assignment: &Assignment) -> Result<(), VmError> {
        let Some(machine) = &mut self.machine else {
            return Ok(());
        };
        if self.progress.paused_by_agent || machine.status().await? != RunState::Paused(PRELAUNCH.to_owned())
        {
            return Ok(());
        }
        if let Some(ceph) = &self.node.volumes.ceph {
            self.node.fail_points.reach("agent.start.opened").await;
            for volume in volumes_of(assignment.spec.as_ref()) {
                ceph.confirm(volume).await.map_err(VolumeError::from)?;
            }
        }
        let paused_by_agent = true;
        self.save_paused(paused_by_agent)
    }

    /// Fences the source node of a live migration. The source has already stopped writing, so the guest can
    /// be resumed before this.
    pub(super) async fn take_over_rbd_volumes(&mut self, assignment: &Assignment) -> Result<(), VolumeError> {
        if let Some(ceph) = &self.node.volumes.ceph {
            for volume in volumes_of(assignment.spec.as_ref()) {
                ceph.take_over(volume).await?;
            }
        }
        Ok(())
    }

    /// Returns the status reason to report while the Ceph cluster of a running guest is down.
    pub(super) fn ceph_outage(&self, assignment: &Assignment) -> Option<String> {
        let outage = self.node.volumes.ceph.as_ref()?.outage()?;
        let affected = self.machine.is_some() && !volumes_of(assignment.spec.as_ref()).is_empty();
        affected.then(|| format!("disk I/O may be stalled: {outage}"))
    }
}
