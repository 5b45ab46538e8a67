//! Volume hotplug: attaches the assigned volumes to a running guest and detaches all others.
//!
//! ```text
//!   assigned, not attached:  claim, create, blockdev-add, device_add  ──> attached
//!   attached, not assigned:  device_del ──guest releases it──> blockdev-del ──> no longer reported
//!                               └──not within UNPLUG_TIMEOUT──> reported as `kept`, no more requests
//! ```
//!
//! The disks that QEMU has *open* are read from it every time; an open disk is *attached* if the guest sees
//! its device too. Only the unplug deadlines are kept in memory.
//!
//! The *assignment* is the control plane's desired state of the VM, and its *generation* counts changes. A
//! volume's *epoch* is its fencing token. An *observation* (`VolumeSeen`) is a volume's state as it is
//! reported to the control plane.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use hearth_service::tasks::chain;
use plasmavmc_client::agent::{Assignment, Volume, VolumeSeen};
use plasmavmc_hypervisor::{DiskId, Machine, PluggedDisk};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::error::VmError;
use crate::node::Node;
use crate::volumes::VolumeError;
use crate::{ceph, disks};

/// How long a guest may take to release a disk.
const UNPLUG_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 30 });
/// Interval between unplug requests.
const UNPLUG_RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// Polling interval while an unplug or a copy is in progress.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A disk that the guest was asked to release.
#[derive(Debug, Clone, Copy)]
struct PendingUnplug {
    deadline: Instant,
    retry_at: Instant,
}

/// A volume that the hypervisor is copying while the guest runs.
#[derive(Debug)]
struct PendingCopy {
    source: DiskId,
    /// Receives whether the hypervisor has made the copy, or else the error message.
    done: oneshot::Sender<Result<bool, String>>,
}

/// The hotplug state of a guest's volumes.
#[derive(Debug, Default)]
pub(crate) struct Hotplug {
    unplugging: BTreeMap<DiskId, PendingUnplug>,
    /// The observations to report.
    observed: Vec<VolumeSeen>,
    /// The observations that were made while the VM was stopped. They are kept apart because they survive
    /// `clear`, so that a stopped VM's volumes are not measured again in every step.
    observed_while_stopped: Vec<VolumeSeen>,
    /// The assignment generation for which `observed` is complete, or `None` if it is stale.
    complete_for_generation: Option<u64>,
    pending_copies: Vec<PendingCopy>,
}

fn assigned_volumes(assignment: &Assignment) -> Vec<&Volume> {
    let spec = assignment.spec.iter();
    spec.flat_map(|spec| spec.volumes.iter().chain(&spec.boot_volume))
        .collect()
}

fn is_unassigned(disk: &PluggedDisk, assigned: &[&Volume]) -> bool {
    assigned.iter().all(|volume| volume.volume_id != disk.id.as_str())
}

/// Returns whether `observation` is of this volume in its current epoch.
fn matches_volume(observation: &VolumeSeen, volume: &Volume) -> bool {
    observation.volume_id == volume.volume_id && observation.epoch == volume.epoch
}

impl Hotplug {
    /// Resets the state when no guest runs. Keeps the measurements of the volumes that are still assigned.
    pub(crate) fn clear(&mut self, assignment: &Assignment) {
        let volumes = assigned_volumes(assignment);
        let mut measurements = std::mem::take(&mut self.observed_while_stopped);
        measurements.retain(|observation| volumes.iter().any(|volume| matches_volume(observation, volume)));
        *self = Self {
            complete_for_generation: Some(assignment.generation),
            observed: measurements.clone(),
            observed_while_stopped: measurements,
            ..Self::default()
        };
    }

    /// Returns the volumes of a stopped VM that have not yet been measured at their assigned size.
    pub(crate) fn possibly_too_small<'a>(&self, assignment: &'a Assignment) -> Vec<&'a Volume> {
        let mut volumes = assigned_volumes(assignment);
        volumes.retain(|volume| {
            let has_size = |observation: &VolumeSeen| {
                matches_volume(observation, volume) && observation.size_bytes >= volume.size_bytes
            };
            !self.observed_while_stopped.iter().any(has_size)
        });
        volumes
    }

    /// Records the size of a stopped VM's volume, or the error that prevented growing it.
    pub(crate) fn record_stopped(&mut self, volume: &Volume, size_bytes: Result<u64, VmError>) {
        let error = size_bytes.as_ref().err().map(|error| chain(error));
        self.observed_while_stopped
            .retain(|observation| observation.volume_id != volume.volume_id);
        self.observed_while_stopped.push(VolumeSeen {
            // Report the volume as attached, because the guest gets it at its next start.
            plugged: true,
            ..volume_observation(volume, size_bytes.unwrap_or(0), error)
        });
        self.observed.clone_from(&self.observed_while_stopped);
    }

    /// Starts to copy a volume. Returns `false` if the guest does not have it open.
    pub(crate) async fn begin_copy(
        &mut self,
        machine: &mut dyn Machine,
        source: &DiskId,
        to: &Path,
    ) -> Result<bool, String> {
        let open_disks = machine.disks().await.map_err(|error| chain(&error))?;
        if open_disks.iter().all(|disk| disk.id != *source) {
            return Ok(false);
        }
        machine
            .start_copy(source, to)
            .await
            .map_err(|error| chain(&error))?;
        Ok(true)
    }

    /// Registers the reply channel of a copy.
    pub(crate) fn register_copy(&mut self, source: DiskId, done: oneshot::Sender<Result<bool, String>>) {
        self.pending_copies.push(PendingCopy { source, done });
    }

    /// Sends the replies for the copies that have finished.
    async fn poll_copies(&mut self, machine: &mut dyn Machine) {
        let mut still_running = Vec::new();
        for copy in std::mem::take(&mut self.pending_copies) {
            let result = machine.poll_copy(&copy.source).await;
            let is_running = matches!(result, Ok(false));
            if is_running {
                still_running.push(copy);
            } else {
                // The requester may no longer be waiting.
                let _ = copy.done.send(result.map_err(|error| chain(&error)));
            }
        }
        self.pending_copies = still_running;
    }

    /// Marks the observed state as stale until the next reconciliation.
    pub(crate) fn invalidate(&mut self) {
        self.complete_for_generation = None;
    }

    /// Records why a volume prevents the guest from starting.
    pub(crate) fn record_failure(&mut self, volume: &Volume, error: &VmError) {
        self.invalidate();
        self.observed
            .retain(|observation| observation.volume_id != volume.volume_id);
        let unknown_size = 0;
        self.observed
            .push(volume_observation(volume, unknown_size, Some(chain(error))));
    }

    pub(crate) fn has_observed(&self, volume: &Volume) -> bool {
        self.observed
            .iter()
            .any(|observation| matches_volume(observation, volume))
    }

    /// Returns the volume states to report, and whether they are complete for this assignment.
    pub(crate) fn report(&self, assignment: &Assignment) -> (Vec<VolumeSeen>, bool) {
        let is_complete = self.complete_for_generation == Some(assignment.generation);
        (self.observed.clone(), is_complete)
    }

    /// Attaches, grows and detaches volumes as assigned. Returns the polling interval while work is in
    /// progress.
    pub(crate) async fn reconcile(
        &mut self,
        node: &Node,
        machine: &mut dyn Machine,
        assignment: &Assignment,
    ) -> Result<Option<Duration>, VmError> {
        self.observed_while_stopped.clear();
        self.poll_copies(machine).await;
        let volumes = assigned_volumes(assignment);
        let mut open_disks = machine.disks().await?;
        if open_disks.is_empty() && volumes.is_empty() {
            self.clear(assignment);
            return Ok(None);
        }

        let errors = self.attach_or_grow(node, machine, &volumes, &open_disks).await;

        let to_unplug: Vec<DiskId> = open_disks
            .iter()
            .filter(|disk| is_unassigned(disk, &volumes))
            .map(|disk| disk.id.clone())
            .collect();
        self.unplugging.retain(|id, _| to_unplug.contains(id));
        for id in &to_unplug {
            self.request_unplug(node, machine, id, assignment.paused).await?;
        }

        // Read the disks again to record the result.
        open_disks = machine.disks().await?;
        self.observed = self.observe(node, &volumes, &open_disks, &errors);
        self.complete_for_generation = Some(assignment.generation);
        let is_unplug_pending = open_disks.iter().any(|disk| {
            self.unplugging
                .get(&disk.id)
                .is_some_and(|unplugging| Instant::now() < unplugging.deadline)
        });
        let is_in_progress = is_unplug_pending || !self.pending_copies.is_empty();
        Ok(is_in_progress.then_some(POLL_INTERVAL))
    }

    /// Gives the guest each of `volumes` at its assigned size. Returns the errors of those that failed.
    async fn attach_or_grow(
        &mut self,
        node: &Node,
        machine: &mut dyn Machine,
        volumes: &[&Volume],
        open_disks: &[PluggedDisk],
    ) -> BTreeMap<DiskId, String> {
        let mut errors = BTreeMap::new();
        for volume in volumes {
            let Ok(id) = DiskId::try_from(volume.volume_id.clone()) else {
                continue;
            };
            self.unplugging.remove(&id);
            let plugged = open_disks.iter().find(|disk| disk.id == id && disk.in_guest);
            let result = match plugged {
                None => {
                    let is_already_open = open_disks.iter().any(|disk| disk.id == id);
                    plug(node, machine, volume, is_already_open).await
                }
                Some(disk) if disk.size_bytes < volume.size_bytes => {
                    let grow_result = machine.grow(&id, volume.size_bytes).await.map_err(VmError::from);
                    node.fail_points.reach("agent.volume.grown.live").await;
                    grow_result
                }
                Some(_) => Ok(()),
            };
            if let Err(error) = result {
                tracing::warn!(volume = volume.volume_id, why = %chain(&error), "cannot attach or grow the volume");
                errors.insert(id, chain(&error));
            }
        }

        errors
    }

    /// Returns whether the guest has RBD volumes and was last observed with exactly the volumes of this
    /// assignment. The caller then skips polling the disks: listing them makes QEMU read from Ceph in its
    /// main loop, which would freeze the guest during a Ceph outage.
    pub(crate) fn is_settled_on_rbd(&self, assignment: &Assignment) -> bool {
        let volumes = assigned_volumes(assignment);
        // `observe` lists the assigned volumes in order, so the two lists can be compared pairwise.
        let is_attached = |(observation, volume): (&VolumeSeen, &&Volume)| {
            observation.plugged && observation.trouble.is_empty() && observation.epoch == volume.epoch
        };
        self.complete_for_generation == Some(assignment.generation)
            && volumes.iter().any(|volume| volume.class == ceph::CLASS)
            && self.pending_copies.is_empty()
            && self.observed.len() == volumes.len()
            && self.observed.iter().zip(&volumes).all(is_attached)
    }

    /// Asks the guest to release a disk, or closes a disk that it has released. The first call starts the
    /// timeout.
    async fn request_unplug(
        &mut self,
        node: &Node,
        machine: &mut dyn Machine,
        id: &DiskId,
        is_paused: bool,
    ) -> Result<(), VmError> {
        let now = Instant::now();
        let unplugging = self.unplugging.entry(id.clone()).or_insert(PendingUnplug {
            deadline: now + UNPLUG_TIMEOUT,
            retry_at: now,
        });
        let in_guest = machine
            .disks()
            .await?
            .iter()
            .any(|disk| disk.id == *id && disk.in_guest);
        // Never send an unplug request to a paused guest. The request cannot be withdrawn, so the guest would
        // drop the disk on resuming, long after the detach has failed.
        let is_request_due = now >= unplugging.retry_at && now < unplugging.deadline;
        let should_ask_guest = is_request_due && !is_paused;
        // `unplug` also closes the file of a disk that the guest has released, which is always safe.
        let is_released = !in_guest;
        if is_released || should_ask_guest {
            unplugging.retry_at = now + UNPLUG_RETRY_INTERVAL;
            machine.unplug(id).await?;
            node.fail_points.reach("agent.volume.unplugging").await;
        }
        Ok(())
    }

    /// Describes the assigned `volumes`, followed by the disks that are still attached although unassigned.
    fn observe(
        &self,
        node: &Node,
        volumes: &[&Volume],
        open_disks: &[PluggedDisk],
        errors: &BTreeMap<DiskId, String>,
    ) -> Vec<VolumeSeen> {
        let mut observations = Vec::new();
        for volume in volumes {
            let disk = open_disks
                .iter()
                .find(|disk| disk.id.as_str() == volume.volume_id && disk.in_guest);
            let size_bytes = disk.map_or(0, |disk| disk.size_bytes);
            let error = errors
                .iter()
                .find(|(id, _)| id.as_str() == volume.volume_id)
                .map(|(_, message)| message.clone());
            observations.push(VolumeSeen {
                plugged: disk.is_some(),
                ..volume_observation(volume, size_bytes, error)
            });
        }
        for disk in open_disks.iter().filter(|disk| is_unassigned(disk, volumes)) {
            let is_timed_out = self
                .unplugging
                .get(&disk.id)
                .is_some_and(|unplugging| Instant::now() >= unplugging.deadline);
            let timeout_s = UNPLUG_TIMEOUT.as_secs();
            observations.push(VolumeSeen {
                volume_id: disk.id.to_string(),
                epoch: node.volumes.recorded_epoch(&disk.id),
                plugged: disk.in_guest,
                kept: is_timed_out && disk.in_guest,
                size_bytes: disk.size_bytes,
                trouble: if is_timed_out {
                    format!(
                        "the guest did not release the volume within {timeout_s} s; unmount it and try again"
                    )
                } else {
                    String::new()
                },
            });
        }
        observations
    }
}

fn volume_observation(volume: &Volume, size_bytes: u64, error: Option<String>) -> VolumeSeen {
    VolumeSeen {
        volume_id: volume.volume_id.clone(),
        epoch: volume.epoch,
        size_bytes,
        trouble: error.unwrap_or_default(),
        ..Default::default()
    }
}

/// Claims a volume and attaches it to the guest. `is_already_open` says that QEMU has the volume's file open.
async fn plug(
    node: &Node,
    machine: &mut dyn Machine,
    volume: &Volume,
    is_already_open: bool,
) -> Result<(), VmError> {
    if is_already_open {
        // An earlier attempt opened the file but did not attach it; start over.
        let id = DiskId::try_from(volume.volume_id.clone())?;
        machine.unplug(&id).await?;
        if machine.disks().await?.iter().any(|disk| disk.id == id) {
            return Err(VmError::Spec(
                "the volume is still open from an earlier attachment".into(),
            ));
        }
    }
    // `ready` holds the volume's lock until the guest has opened the volume.
    let ready = disks::prepare_volume(node, volume).await?;
    if let Some(ceph) = node.volumes.ceph_for(&volume.class)? {
        // Check that this node still owns the image after QEMU has opened it, and before the guest can write.
        machine.open_volume(&ready.disk).await?;
        ceph.confirm(volume).await.map_err(VolumeError::from)?;
    }
    machine.plug(&ready.disk).await?;
    node.fail_points.reach("agent.volume.plugged").await;
    tracing::info!(volume = volume.volume_id, epoch = volume.epoch, "volume attached");
    Ok(())
}

#[cfg(test)]
mod tests {
    use plasmavmc_client::agent::VmSpec;

    use super::*;

    /// Returns an assignment with one RBD volume of 2 bytes.
    fn with_volume(epoch: u64) -> Assignment {
        let volume = Volume {
            volume_id: "a".to_owned(),
            class: ceph::CLASS.to_owned(),
            epoch,
            size_bytes: 2,
            ..Volume::default()
        };
        Assignment {
            spec: Some(VmSpec {
                volumes: vec![volume],
                ..VmSpec::default()
            }),
            ..Assignment::default()
        }
    }

    #[test]
    fn an_observation_counts_only_for_its_epoch_and_generation() {
        let assignment = with_volume(1);
        let volume = assigned_volumes(&assignment)[0];
        let mut hotplug = Hotplug::default();
        let is_complete = |hotplug: &Hotplug, assignment: &Assignment| hotplug.report(assignment).1;

        // A volume that was measured at 1 byte is too small. Its measurement at full size survives `clear`.
        hotplug.record_stopped(volume, Ok(1));
        assert_eq!(hotplug.possibly_too_small(&assignment).len(), 1);
        hotplug.record_stopped(volume, Ok(2));
        hotplug.clear(&assignment);
        assert!(hotplug.possibly_too_small(&assignment).is_empty());
        assert!(hotplug.has_observed(volume));
        assert!(is_complete(&hotplug, &assignment));
        assert!(hotplug.is_settled_on_rbd(&assignment));

        // The observation says nothing about the same volume in a later epoch.
        let reattached = with_volume(2);
        assert_eq!(hotplug.possibly_too_small(&reattached).len(), 1);
        assert!(!hotplug.has_observed(assigned_volumes(&reattached)[0]));
        assert!(!hotplug.is_settled_on_rbd(&reattached));

        // The report is not complete for a later generation of the assignment.
        let mut later = assignment.clone();
        later.generation += 1;
        assert!(!is_complete(&hotplug, &later));
        assert!(!hotplug.is_settled_on_rbd(&later));

        hotplug.invalidate();
        assert!(!is_complete(&hotplug, &assignment));
        // `clear` forgets a measurement from an earlier epoch.
        hotplug.clear(&reattached);
        assert!(!hotplug.has_observed(volume));
    }
}
