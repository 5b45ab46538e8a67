//! Volume hotplug: attaches the assigned volumes to a running guest and detaches all others.
//!
//! ```text
//!   assigned, not attached:  claim, create, blockdev-add, device_add  ──> attached
//!   attached, not assigned:  device_del ──guest releases it──> blockdev-del ──> no longer reported
//!                               └──not within UNPLUG_TIMEOUT──> reported as `kept`, no more requests
//! ```
//!
//! The attached disks are read from the hypervisor every time. Only the unplug deadlines are kept in memory.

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
const UNPLUG_LIMIT: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 30 });
/// Interval between unplug requests.
const UNPLUG_RETRY: Duration = Duration::from_secs(3);
/// Polling interval while an unplug or a copy is in progress.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A disk that the guest was asked to release.
#[derive(Debug, Clone, Copy)]
struct PendingUnplug {
    until: Instant,
    again_at: Instant,
}

/// The hotplug state of a guest's volumes.
#[derive(Debug, Default)]
pub(crate) struct Hotplug {
    unplugging: BTreeMap<DiskId, PendingUnplug>,
    /// The volume states last observed.
    seen: Vec<VolumeSeen>,
    /// The volume states that were measured while the VM was stopped.
    stopped: Vec<VolumeSeen>,
    /// The assignment generation that `seen` corresponds to.
    generation: Option<u64>,
    /// Copies in progress, with their reply channels.
    copies: Vec<(DiskId, oneshot::Sender<Result<bool, String>>)>,
}

fn wanted_volumes(wanted: &Assignment) -> Vec<&Volume> {
    let spec = wanted.spec.iter();
    spec.flat_map(|spec| spec.volumes.iter().chain(&spec.boot_volume))
        .collect()
}

/// Returns whether `observation` is of this volume in its current epoch.
fn is_about(seen: &VolumeSeen, volume: &Volume) -> bool {
    seen.volume_id == volume.volume_id && seen.epoch == volume.epoch
}

impl Hotplug {
    /// Resets the state when no guest runs.
    pub(crate) fn clear(&mut self, wanted: &Assignment) {
        let volumes = wanted_volumes(wanted);
        let mut stopped = std::mem::take(&mut self.stopped);
        stopped.retain(|seen| volumes.iter().any(|volume| is_about(seen, volume)));
        *self = Self {
            generation: Some(wanted.generation),
            seen: stopped.clone(),
            stopped,
            ..Self::default()
        };
    }

    /// Returns the volumes of a stopped VM that have not yet been measured at their assigned size.
    pub(crate) fn possibly_too_small<'a>(&self, wanted: &'a Assignment) -> Vec<&'a Volume> {
        let mut volumes = wanted_volumes(wanted);
        volumes.retain(|volume| {
            let has_size = |seen: &VolumeSeen| is_about(seen, volume) && seen.size_bytes >= volume.size_bytes;
            !self.stopped.iter().any(has_size)
        });
        volumes
    }

    /// Records the size of a stopped VM's volume, or the error that prevented growing it.
    pub(crate) fn record_stopped(&mut self, volume: &Volume, size_bytes: Result<u64, VmError>) {
        let error = size_bytes.as_ref().err().map(|error| chain(error));
        self.stopped.retain(|seen| seen.volume_id != volume.volume_id);
        self.stopped.push(VolumeSeen {
            // Report the volume as attached, because the guest gets it at its next start.
            plugged: true,
            ..seen(volume, size_bytes.unwrap_or(0), error)
        });
        self.seen.clone_from(&self.stopped);
    }

    /// Starts to copy a volume. Returns `false` if the guest does not have it open.
    pub(crate) async fn begin_copy(
        &mut self,
        machine: &mut dyn Machine,
        source: &DiskId,
        to: &Path,
    ) -> Result<bool, String> {
        let attached = machine.disks().await.map_err(|error| chain(&error))?;
        if attached.iter().all(|disk| disk.id != *source) {
            return Ok(false);
        }
        machine.copy(source, to).await.map_err(|error| chain(&error))?;
        Ok(true)
    }

    /// Registers the reply channel of a copy.
    pub(crate) fn note_copy(&mut self, source: DiskId, done: oneshot::Sender<Result<bool, String>>) {
        self.copies.push((source, done));
    }

    /// Sends the replies for the copies that have finished.
    async fn poll_copies(&mut self, machine: &mut dyn Machine) {
        let mut open = Vec::new();
        for (source, done) in std::mem::take(&mut self.copies) {
            match machine.copied(&source).await {
                Ok(false) => open.push((source, done)),
                Ok(true) => drop(done.send(Ok(true))),
                Err(error) => drop(done.send(Err(chain(&error)))),
            }
        }
        self.copies = open;
    }

    /// Marks the observed state as stale until the next reconciliation.
    pub(crate) fn invalidate(&mut self) {
        self.generation = None;
    }

    /// Records why a volume prevents the guest from starting.
    pub(crate) fn record_failure(&mut self, volume: &Volume, why: &VmError) {
        self.generation = None;
        self.seen.retain(|seen| seen.volume_id != volume.volume_id);
        self.seen.push(seen(volume, 0, Some(chain(why))));
    }

    pub(crate) fn has_seen(&self, volume: &Volume) -> bool {
        self.seen.iter().any(|seen| is_about(seen, volume))
    }

    /// Returns the volume states to report, and whether they are complete for this assignment.
    pub(crate) fn report(&self, wanted: &Assignment) -> (Vec<VolumeSeen>, bool) {
        (self.seen.clone(), self.generation == Some(wanted.generation))
    }

    /// Attaches, grows and detaches volumes as assigned. Returns the polling interval while work is in progress.
    pub(crate) async fn reconcile(
        &mut self,
        node: &Node,
        machine: &mut dyn Machine,
        wanted: &Assignment,
    ) -> Result<Option<Duration>, VmError> {
        self.stopped.clear();
        self.poll_copies(machine).await;
        let volumes = wanted_volumes(wanted);
        let mut attached = machine.disks().await?;
        if attached.is_empty() && volumes.is_empty() {
            self.clear(wanted);
            return Ok(None);
        }
        let mut errors = BTreeMap::new();
        for volume in &volumes {
            let Ok(id) = DiskId::try_from(volume.volume_id.clone()) else {
                continue;
            };
            self.unplugging.remove(&id);
            let plugged = attached.iter().find(|disk| disk.id == id && disk.in_guest);
            let done = match plugged {
                None => plug(node, machine, volume, attached.iter().any(|disk| disk.id == id)).await,
                Some(disk) if disk.size_bytes < volume.size_bytes => {
                    let grown = machine.grow(&id, volume.size_bytes).await.map_err(VmError::from);
                    node.fail_points.reach("agent.volume.grown.live").await;
                    grown
                }
                Some(_) => Ok(()),
            };
            if let Err(trouble) = done {
                tracing::warn!(volume = volume.volume_id, why = %chain(&trouble), "cannot attach or grow the volume");
                errors.insert(id, chain(&trouble));
            }
        }
        let surplus = |disk: &PluggedDisk| volumes.iter().all(|volume| volume.volume_id != disk.id.as_str());
        let leaving: Vec<DiskId> = attached
            .iter()
            .filter(|disk| surplus(disk))
            .map(|disk| disk.id.clone())
            .collect();
        self.unplugging.retain(|id, _| leaving.contains(id));
        for id in &leaving {
            self.request_unplug(node, machine, id, wanted.paused).await?;
        }
        attached = machine.disks().await?;
        self.seen = self.observe(node, &volumes, &attached, &errors);
        self.generation = Some(wanted.generation);
        let waits = attached.iter().any(|disk| {
            self.unplugging
                .get(&disk.id)
                .is_some_and(|unplugging| Instant::now() < unplugging.until)
        });
        Ok((waits || !self.copies.is_empty()).then_some(POLL_INTERVAL))
    }

    /// Returns whether the guest has RBD volumes and was last observed with exactly the volumes of this
    /// assignment. The caller then skips polling the disks: listing them makes QEMU read from Ceph in its
    /// main loop, which would freeze the guest during a Ceph outage.
    pub(crate) fn is_settled_on_rbd(&self, wanted: &Assignment) -> bool {
        let volumes = wanted_volumes(wanted);
        let done = |(seen, volume): (&VolumeSeen, &&Volume)| {
            seen.plugged && seen.trouble.is_empty() && seen.epoch == volume.epoch
        };
        self.generation == Some(wanted.generation)
            && volumes.iter().any(|volume| volume.class == ceph::CLASS)
            && self.copies.is_empty()
            && self.seen.len() == volumes.len()
            && self.seen.iter().zip(&volumes).all(done)
    }

    async fn request_unplug(
        &mut self,
        node: &Node,
        machine: &mut dyn Machine,
        id: &DiskId,
        is_paused: bool,
    ) -> Result<(), VmError> {
        let now = Instant::now();
        let unplugging = self.unplugging.entry(id.clone()).or_insert(PendingUnplug {
            until: now + UNPLUG_LIMIT,
            again_at: now,
        });
        let in_guest = machine
            .disks()
            .await?
            .iter()
            .any(|disk| disk.id == *id && disk.in_guest);
        // Once the guest has released a disk, always close its file. Never send an unplug request to a paused
        // guest: the request cannot be withdrawn, so the guest would drop the disk on resuming, long after
        // the detach has failed.
        if !in_guest || (!is_paused && now < unplugging.until && now >= unplugging.again_at) {
            unplugging.again_at = now + UNPLUG_RETRY;
            machine.unplug(id).await?;
            node.fail_points.reach("agent.volume.unplugging").await;
        }
        Ok(())
    }

    fn observe(
        &self,
        node: &Node,
        volumes: &[&Volume],
        attached: &[PluggedDisk],
        errors: &BTreeMap<DiskId, String>,
    ) -> Vec<VolumeSeen> {
        let mut all = Vec::new();
        for volume in volumes {
            let disk = attached
                .iter()
                .find(|disk| disk.id.as_str() == volume.volume_id && disk.in_guest);
            let trouble = errors.iter().find(|(id, _)| id.as_str() == volume.volume_id);
            all.push(VolumeSeen {
                plugged: disk.is_some(),
                ..seen(
                    volume,
                    disk.map_or(0, |disk| disk.size_bytes),
                    trouble.map(|(_, why)| why.clone()),
                )
            });
        }
        for disk in attached
            .iter()
            .filter(|disk| volumes.iter().all(|volume| volume.volume_id != disk.id.as_str()))
        {
            let kept = self
                .unplugging
                .get(&disk.id)
                .is_some_and(|unplugging| Instant::now() >= unplugging.until);
            let limit = UNPLUG_LIMIT.as_secs();
            all.push(VolumeSeen {
                volume_id: disk.id.to_string(),
                epoch: node.volumes.noted_epoch(&disk.id),
                plugged: disk.in_guest,
                kept: kept && disk.in_guest,
                size_bytes: disk.size_bytes,
                trouble: if kept {
                    format!("the guest did not release the volume within {limit} s; unmount it and try again")
                } else {
                    String::new()
                },
            });
        }
        all
    }
}

fn seen(volume: &Volume, size_bytes: u64, trouble: Option<String>) -> VolumeSeen {
    VolumeSeen {
        volume_id: volume.volume_id.clone(),
        epoch: volume.epoch,
        size_bytes,
        trouble: trouble.unwrap_or_default(),
        ..Default::default()
    }
}

async fn plug(
    node: &Node,
    machine: &mut dyn Machine,
    volume: &Volume,
    half_open: bool,
) -> Result<(), VmError> {
    if half_open {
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
    let ready = disks::volume_ready(node, volume).await?;
    if let Some(ceph) = node.volumes.ceph_for(&volume.class)? {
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
        let wanted = with_volume(1);
        let volume = wanted_volumes(&wanted)[0];
        let mut hotplug = Hotplug::default();
        hotplug.record_stopped(volume, Ok(1));
        assert_eq!(hotplug.possibly_too_small(&wanted).len(), 1);
        hotplug.record_stopped(volume, Ok(2));
        hotplug.clear(&wanted);
        assert!(hotplug.possibly_too_small(&wanted).is_empty());
        assert!(hotplug.has_seen(volume));
        assert!(hotplug.report(&wanted).1);
        assert!(hotplug.is_settled_on_rbd(&wanted));

        let reattached = with_volume(2);
        assert_eq!(hotplug.possibly_too_small(&reattached).len(), 1);
        assert!(!hotplug.has_seen(wanted_volumes(&reattached)[0]));
        assert!(!hotplug.is_settled_on_rbd(&reattached));

        let mut later = wanted.clone();
        later.generation += 1;
        assert!(!hotplug.report(&later).1);
        assert!(!hotplug.is_settled_on_rbd(&later));

        hotplug.invalidate();
        assert!(!hotplug.report(&wanted).1);
        hotplug.clear(&reattached);
        assert!(!hotplug.has_seen(volume));
    }
}
