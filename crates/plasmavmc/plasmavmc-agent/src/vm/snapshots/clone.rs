//! Linked clones. The clone's task claims its empty disks and asks the source VM's task to fill them, because
//! only that task knows when the source's layers are not being modified.
//!
//! A linked clone shares the frozen layers of its source. To *claim* a volume is to lock it as its owner. A
//! *capture* is the frozen contents of all of a VM's disks at one point in time.

use hearth_service::tasks::chain;
use plasmavmc_client::agent::{Assignment, CloneSource, VmSpec, VmState};
use tokio::sync::oneshot;

use super::clone_request::CloneRequest;
use super::disk_set::{Capture, DiskSet};
use super::storage::Storage;
use super::{MISSING_DATA_MESSAGE, snapshot_id};
use crate::command::Command;
use crate::error::VmError;
use crate::vm::VmTask;

impl VmTask {
    /// Runs in the clone's task: claims the new disks and has the source VM's task fill them. Does nothing if
    /// the clone is already complete.
    pub(super) async fn receive_clone(
        &mut self,
        assignment: &Assignment,
        spec: &VmSpec,
        source: &CloneSource,
    ) -> Result<(), VmError> {
        // The map leads from each volume of the clone to its source volume. Split it into two lists in the
        // same order.
        let mut pairs: Vec<_> = source.volume_ids.clone().into_iter().collect();
        pairs.sort();
        let (volumes, source_volumes): (Vec<_>, Vec<_>) = pairs.into_iter().unzip();
        let disks = self.claim_disks(spec, &volumes).await?;
        // The disks record the last completed clone by its id, which is that of the new VM.
        if disks.has_applied(self.id.as_str())? {
            return Ok(());
        }
        self.report(assignment, VmState::Preparing, String::new());
        let request = Box::new(CloneRequest {
            // The temporary capture of the source is named after the new VM.
            id: snapshot_id(self.id.as_str())?,
            snapshot: match source.snapshot_id.as_str() {
                // Without a snapshot, the source's current state is cloned.
                "" => None,
                id => Some(snapshot_id(id)?),
            },
            source_volumes,
            disks: disks.disks.clone(),
            vm_dir: disks.vm_dir.clone(),
        });
        let link_result = self
            .node
            .vms
            .send_command(&source.vm_id, |done| Command::Clone { request, done })
            .await;
        link_result.map_err(|reason| VmError::Spec(format!("cannot clone its source VM: {reason}")))?;
        self.node.fail_points.reach("agent.clone.linked").await;
        disks.mark_applied(self.id.as_str())
    }

    /// Runs in the source VM's task: fills the clone's disks and sends the result.
    pub(in crate::vm) async fn handle_clone_request(
        &mut self,
        request: &CloneRequest,
        done: oneshot::Sender<Result<(), String>>,
    ) {
        let result = self.link_clone(request, &done).await;
        // After a failure, settle any unfinished snapshot in QEMU and postpone background merges.
        if result.is_err() {
            self.postpone_merges().await;
        }
        // The clone's task may no longer be waiting.
        let _ = done.send(result.map_err(|error| chain(&error)));
    }

    async fn link_clone(
        &mut self,
        request: &CloneRequest,
        done: &oneshot::Sender<Result<(), String>>,
    ) -> Result<(), VmError> {
        let assignment = self.desired.borrow().clone();
        // The reasons complete the clone's message "cannot clone its source VM: ...".
        let refuse = |reason: &str| Err(VmError::Spec(reason.to_owned()));
        let spec = match &assignment.spec {
            Some(spec) if self.is_adopted && !assignment.delete => spec,
            _ => return refuse("it is not ready"),
        };
        let needs_capture = request.snapshot.is_none();
        if needs_capture && self.disk_lease.is_active() {
            return refuse("a backup or transfer of it is in progress");
        }

        // The source's layers must not change while they are linked, and its disks must exist.
        self.cancel_merge().await?;
        self.inspect_disks(&assignment, &*self.hypervisor(&assignment)?);
        self.create_missing_disks(spec, &request.source_volumes).await?;
        let disks = self.claim_disks(spec, &request.source_volumes).await?;

        let linking = async {
            let capture = match &request.snapshot {
                Some(id) => disks
                    .find(id)
                    .await?
                    .ok_or_else(|| VmError::Spec(format!("the snapshot is lost: {MISSING_DATA_MESSAGE}")))?,
                None => {
                    // Capture the current state temporarily, after removing what an interrupted attempt left.
                    disks.delete(&request.id).await?;
                    let (capture, _is_consistent) = self.capture(&disks, &request.id).await?;
                    capture
                }
            };
            // If the clone's task has stopped waiting, it has released its claims, so its disks must not be
            // written.
            if done.is_closed() {
                return refuse("the request timed out");
            }
            link(&disks, &capture, request).await
        };
        let link_result = linking.await;
        // Remove the temporary capture whether or not linking succeeded. A linking error takes precedence.
        let cleanup_result = disks.delete(&request.id).await;
        link_result.and(cleanup_result)
    }
}

/// Bases each of the clone's disks on the captured contents of its source, and copies the firmware state.
async fn link(source: &DiskSet, capture: &Capture, clone: &CloneRequest) -> Result<(), VmError> {
    for ((from, layer), to) in source.disks.iter().zip(&capture.layers).zip(&clone.disks) {
        match (from, layer, to) {
            (Storage::File(from), Some(layer), Storage::File(to)) => to.clone_from(from, layer).await?,
            (Storage::Rbd(from, _), _, Storage::Rbd(to, volume)) => {
                // Remove the image of an interrupted attempt, which was cloned from a different point in
                // time.
                to.remove(volume.epoch).await?;
                to.create_clone(from, capture.id.as_str(), volume.epoch).await?;
            }
            _ => {
                return Err(VmError::Spec(
                    "the clone's disks are of another storage class".to_owned(),
                ));
            }
        }
    }
    source.restore_state(&capture.id, &clone.vm_dir)
}
