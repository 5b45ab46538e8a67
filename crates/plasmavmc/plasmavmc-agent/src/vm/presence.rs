//! Checks that the disks and firmware state files that a VM once had still exist. Missing ones are reported
//! and never silently recreated.
//!
//! The control plane stores the list of expected files, because this node's journal may be lost together with
//! the disks. The list arrives in the *assignment*, the control plane's desired state of the VM.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use hearth_disk::durable;
use hearth_service::tasks::chain;
use plasmavmc_client::agent::{Assignment, DiskReport, MissingDisks, VmSpec, VmState};
use plasmavmc_client::integrity::CopyId;
use plasmavmc_client::trash::ROOT_FILE;
use plasmavmc_hypervisor::Hypervisor;
use plasmavmc_hypervisor::kvm::layers::LayerDamage;
use plasmavmc_hypervisor::kvm::state_files;
use tokio::time::Instant;

use super::{Next, VmTask};
use crate::error::VmError;
use crate::firmware_state::{STATE_RESET_MARKER, check_state};
use crate::integrity::ledger::Damage;
use crate::transfer::volumes_of;
use crate::volumes::marks::Mark;
use crate::volumes::{DISK_FILE, VolumeError, check_layers};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The result of the last inspection of the VM's disks.
#[derive(Debug, Default)]
pub(super) struct DiskPresence {
    /// The epoch of the inspected assignment. It rises when the VM changes node, which voids the report.
    epoch: u64,
    report: DiskReport,
    /// A disk is absent, and the assignment says that it has yet to be created. But that assignment may be
    /// outdated, and the disk lost, so nothing is created until the control plane has sent a current one.
    unconfirmed: bool,
    /// The message about each disk that QEMU would read wrong data from, even through a file that it has open.
    /// The key is a volume's id, or [`ROOT_FILE`].
    damaged_disks: BTreeMap<String, String>,
}

impl DiskPresence {
    pub(super) fn report(&self, assignment: &Assignment) -> Option<DiskReport> {
        (self.epoch == assignment.epoch).then(|| self.report.clone())
    }

    pub(super) const fn is_disk_creation_unconfirmed(&self) -> bool {
        self.unconfirmed
    }

    /// Returns the message about the first missing disk, if there is one.
    pub(super) fn missing(&self) -> Option<&String> {
        self.report.missing.first()
    }

    /// Succeeds if a running guest's volume, or its root disk for `None`, may be copied.
    pub(super) fn check_undamaged(&self, volume_id: Option<&str>) -> Result<(), VmError> {
        match self.damaged_disks.get(volume_id.unwrap_or(ROOT_FILE)) {
            Some(message) => Err(VmError::Spec(message.clone())),
            None => Ok(()),
        }
    }

    /// Succeeds if the existing disks may be used and the absent ones may be created.
    pub(super) fn check(&self) -> Result<(), VmError> {
        match self.missing() {
            Some(missing) => Err(VmError::Spec(missing.clone())),
            None if self.unconfirmed => Err(VmError::Spec(
                "waiting for the control plane before creating a disk".to_owned(),
            )),
            None => Ok(()),
        }
    }
}

/// Makes sure that `message` names the volume. An older control plane ignores `MissingDisks::volume_ids`, and
/// searches the message for the id instead.
fn missing_volume_message(id: &str, message: String) -> String {
    if message.contains(id) {
        message
    } else {
        format!("volume {id}: {message}")
    }
}

/// Whether a file has lost data, and not only its name or its header, which a running QEMU no longer needs.
fn has_lost_data(error: &VolumeError) -> bool {
    /// A file that is no longer than this has no room for data behind its header.
    const HEADER_CLUSTER_BYTES: u64 = 64 << 10;
    match error {
        VolumeError::DamagedLayer(_) | VolumeError::Marked(..) => true,
        VolumeError::Damaged(path) => path
            .metadata()
            .is_ok_and(|file| file.len() <= HEADER_CLUSTER_BYTES),
        _ => false,
    }
}

impl VmTask {
    /// Checks the VM's root disk, firmware state and volumes, and stores the result in `self.presence`.
    pub(super) fn inspect_disks(&mut self, assignment: &Assignment, hypervisor: &dyn Hypervisor) {
        let Some(spec) = &assignment.spec else { return };
        // These are the files that the VM once had: its root disk and its state files.
        let mut expected_files: BTreeSet<String> = assignment
            .disks
            .iter()
            .flat_map(|plan| plan.files.clone())
            .collect();

        // Check the files in the VM's directory.
        let mut file_errors = Vec::new();
        let mut damaged_disks = BTreeMap::new();
        let mut has_uncreated_disk = false;
        if let Some(root) = hypervisor.root_file(&self.id) {
            // The control plane's list lags behind, so also expect a root disk that this task has seen.
            let was_reported = self
                .presence
                .report(assignment)
                .is_some_and(|last| last.files.iter().any(|file| file == ROOT_FILE));
            if spec.boot_volume.is_none() {
                if was_reported || root.exists() {
                    expected_files.insert(ROOT_FILE.to_owned());
                }
                if !expected_files.contains(ROOT_FILE) {
                    has_uncreated_disk = true;
                } else if let Err(error) = check_layers(&root) {
                    if has_lost_data(&error) {
                        self.remember_truncation(&error);
                        damaged_disks.insert(ROOT_FILE.to_owned(), chain(&error));
                    }
                    file_errors.push(error);
                }
                if let Some(message) = self.base_image_damage(spec) {
                    damaged_disks.entry(ROOT_FILE.to_owned()).or_insert(message);
                }
            }
            let vm_directory = root.parent().unwrap_or(&root);
            if let Err(error) = self.inspect_state(vm_directory, spec, &mut expected_files) {
                file_errors.push(error);
            }
        }
        let mut missing: Vec<String> = file_errors.iter().map(|error| chain(error)).collect();
        let mut missing_disks = MissingDisks {
            own_files: !missing.is_empty(),
            volume_ids: Vec::new(),
        };

        // Check the volumes.
        for volume in volumes_of(spec) {
            // For a running guest, skip non-local volumes, so that hung shared storage cannot block the VM's
            // task. Also skip a volume that is still in the trash; it is restored when it is hot-plugged.
            let is_in_trash = volume.restore.is_some() && !self.hotplug.has_observed(volume);
            if self.machine.is_some() && (volume.class != "local" || is_in_trash) {
                continue;
            }
            if let Err(error) = self.node.volumes.check_present(volume) {
                if has_lost_data(&error) {
                    self.remember_truncation(&error);
                    damaged_disks.insert(volume.volume_id.clone(), chain(&error));
                }
                missing_disks.volume_ids.push(volume.volume_id.clone());
                missing.push(missing_volume_message(&volume.volume_id, chain(&error)));
            }
            let is_rbd = volume.class == crate::ceph::CLASS;
            if !is_rbd && self.node.volumes.is_new(volume).unwrap_or(false) {
                has_uncreated_disk = true;
            }
        }

        // A snapshot may have been lost or regained together with a disk.
        if missing != self.presence.report.missing {
            self.snapshots.recheck();
            self.node.integrity.survey_requests.notify_one();
        }
        // The assignment is current if the control plane has sent it to this process, and no newer one waits.
        let is_current =
            self.node.vms.assigned_ms(&self.id).is_some() && *self.desired.borrow() == *assignment;
        self.presence = DiskPresence {
            epoch: assignment.epoch,
            report: DiskReport {
                files: expected_files.into_iter().collect(),
                missing,
                missing_disks: Some(missing_disks),
            },
            unconfirmed: has_uncreated_disk && !is_current && self.machine.is_none(),
            damaged_disks,
        };
    }

    fn base_image_damage(&self, spec: &VmSpec) -> Option<String> {
        let sha256 = spec.image.as_ref()?.sha256.to_ascii_lowercase();
        let damage = self.node.integrity.damage(&CopyId::Image(sha256))?;
        Some(format!(
            "the root disk rests on a damaged image: {}",
            damage.detail
        ))
    }

    /// Records the errors that the guest has met on its disks. Ceph reports those of `rbd` volumes itself.
    pub(super) async fn record_disk_faults(&mut self, assignment: &Assignment) {
        let Some((machine, spec)) = self.machine.as_mut().zip(assignment.spec.as_ref()) else {
            return;
        };
        // The next step asks again, and reports a monitor that does not respond.
        for fault in machine.disk_faults().await.unwrap_or_default() {
            let volume = match &fault.volume {
                Some(id) => volumes_of(spec).find(|volume| volume.volume_id == id.as_str()),
                None => spec.boot_volume.as_ref(),
            };
            let copy = match volume {
                Some(volume) if volume.class != crate::ceph::CLASS => {
                    CopyId::Volume(volume.volume_id.clone())
                }
                None if fault.volume.is_none() => CopyId::Root(assignment.vm_id.clone()),
                _ => continue,
            };
            self.node
                .integrity
                .record_damage(&copy, Damage::new(fault.reason));
        }
    }

    /// Marks a truncated file that a running guest writes to, because those writes will hide the cut.
    fn remember_truncation(&self, loss: &VolumeError) {
        if let VolumeError::DamagedLayer(LayerDamage::Truncated(path)) | VolumeError::Damaged(path) = loss
            && self.machine.is_some()
            && path.ends_with(DISK_FILE)
            && let Err(error) = Mark::Truncated.set(path)
        {
            tracing::warn!(vm = %self.id, %error, "cannot mark a truncated disk");
        }
    }

    /// Adds the existing state files to `expected_files`, and fails if a required one is missing. The file of
    /// a disabled device may be missing.
    fn inspect_state(
        &self,
        directory: &Path,
        spec: &VmSpec,
        expected_files: &mut BTreeSet<String>,
    ) -> Result<(), VolumeError> {
        let present: BTreeSet<String> = state_files::list(directory)
            .iter()
            .map(|file| file.name.to_owned())
            .collect();
        let absent: Vec<String> = expected_files
            .difference(&present)
            .filter(|file| *file != ROOT_FILE)
            .cloned()
            .collect();
        expected_files.extend(present);
        let marker = directory.join(STATE_RESET_MARKER);
        // The marker says that the state was reset on purpose, so stop expecting the absent files. It stays
        // until the control plane's list has caught up, and while an import may still be replacing the files.
        if marker.exists() {
            expected_files.retain(|file| !absent.contains(file));
            if absent.is_empty() && !self.disk_lease.is_active() {
                // If this fails, the next inspection retries.
                let _ = durable::remove_file(&marker);
            }
            return Ok(());
        }
        check_state(directory, spec, &absent)
    }

    /// Keeps a guest off while a disk is missing. There is no backoff, so that the guest starts as soon as
    /// the disk is back. Returns `None` if the guest may start.
    pub(super) fn wait_for_disks(&mut self, assignment: &Assignment) -> Option<Next> {
        let Err(error) = self.presence.check() else {
            return None;
        };
        let state = if self.presence.missing().is_some() {
            VmState::Failed
        } else {
            VmState::Preparing
        };
        // Report that no guest has the volumes open, so that a missing one can be detached.
        self.hotplug.clear(assignment);
        self.report(assignment, state, chain(&error));
        Some(Next::Wait(Instant::now() + RETRY_INTERVAL))
    }
}
