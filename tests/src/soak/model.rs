//! A model of what a project must contain after each action of the soak test. It is derived from the user
//! guides and does no I/O.
//!
//! A test script gives each action a number, its `choice`. The number selects one of the VM's snapshots,
//! backups or volumes, counting back from the newest. For an action that sets a disk's size, it also selects
//! how much the disk grows.

use clap::ValueEnum;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use super::action::Action;
use super::disk::{Disk, MIB};

/// The `choice` that makes a request use the newest snapshot, backup or volume.
pub(super) const NEWEST: u32 = 0;
/// With this `choice`, a disk grows by a whole backup chunk. With any other, it grows by 1 MiB.
const LARGE_GROWTH_CHOICE: u32 = 3;
const BACKUP_CHUNK_BYTES: usize = 4 * MIB;
/// The name that a request uses if there is no snapshot, backup or volume to choose. No resource has it.
const NONEXISTENT_NAME: &str = "none";

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(super) enum Power {
    Running,
    Paused,
    #[default]
    Stopped,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub(super) enum Storage {
    /// A local root disk created from the image, and volumes on shared storage
    #[default]
    Mixed,
    /// Only shared disks
    Shared,
    /// Only local disks
    Local,
}

/// Whether the next check must find that the guest has restarted since the last check.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum ExpectedRestart {
    Yes,
    No,
    #[default]
    Unknown,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Volume {
    pub(super) name: String,
    /// The name under which the volume was first created. When a restore recreates the volume under another
    /// name, `origin` stays the same, as the volume's serial number does in the product.
    origin: String,
    pub(super) disk: Disk,
    pub(super) is_attached: bool,
}

/// The disks captured by a snapshot or a backup.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct RestorePoint {
    pub(super) name: String,
    pub(super) root: Disk,
    pub(super) volumes: Vec<Volume>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Vm {
    pub(super) name: String,
    pub(super) power: Power,
    pub(super) is_deleted: bool,
    pub(super) is_rescue: bool,
    pub(super) has_second_nic: bool,
    pub(super) is_replicated: bool,
    /// Whether the VM's security group allows the guest's service port.
    pub(super) is_port_open: bool,
    pub(super) expected_restart: ExpectedRestart,
    pub(super) root: Disk,
    /// Set from a rebuild until the guest has run, because a node creates a root disk when it is first used.
    pub(super) may_lack_root_disk: bool,
    /// All of the VM's volumes, including detached ones.
    pub(super) volumes: Vec<Volume>,
    volumes_attached_at_deletion: Vec<String>,
    /// The volumes that were changed while the VM was in the trash. The VM's snapshots may no longer include
    /// them.
    pub(super) changed_in_trash: Vec<String>,
    /// The volume that was deleted last, which `UndeleteVolume` restores.
    pub(super) deleted_volume: Option<Volume>,
    pub(super) snapshots: Vec<RestorePoint>,
    /// The names of the snapshots that a rebuild has lost, until a check has seen and deleted them.
    pub(super) lost_snapshots: Vec<String>,
    pub(super) backups: Vec<RestorePoint>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Model {
    pub(super) storage: Storage,
    /// The contents of a new root disk.
    image: Disk,
    /// The VM that actions apply to.
    pub(super) vm: Vm,
    /// Clones and restored VMs.
    pub(super) copies: Vec<Vm>,
    pub(super) volume_copies: Vec<Volume>,
    /// Whether a disk may have been moved away from the storage class that `storage` implies.
    pub(super) may_have_moved_disk: bool,
}

/// An action with its arguments.
#[derive(Debug, Clone)]
pub(super) struct Request {
    pub(super) action: Action,
    pub(super) vm: String,
    /// Whether the VM is deleted or being deleted.
    pub(super) is_vm_deleted: bool,
    pub(super) volume: String,
    pub(super) snapshot: String,
    pub(super) backup: String,
    /// The name of any resource that the request creates.
    pub(super) new_name: String,
    /// The size in bytes of a new or enlarged disk.
    pub(super) size: usize,
    /// Whether a `Secure` request opens the guest's service port rather than closing it.
    pub(super) opens_port: bool,
    /// The contents that an `Upload` request sends.
    pub(super) upload: Disk,
}

impl Request {
    /// Like [`Action::may_abort`], but deleting an unfinished snapshot also cancels its creation.
    pub(super) fn may_abort(&self, earlier: &Request) -> bool {
        self.action.may_abort(earlier.action)
            || (self.action == Action::DeleteSnapshot && self.snapshot == earlier.new_name)
    }
}

impl Vm {
    pub(super) fn attached(&self) -> impl Iterator<Item = &Volume> {
        self.volumes.iter().filter(|volume| volume.is_attached)
    }

    pub(super) fn has_attached(&self, name: &str) -> bool {
        self.attached().any(|volume| volume.name == name)
    }

    pub(super) fn volume(&self, name: &str) -> Option<&Volume> {
        self.volumes.iter().find(|volume| volume.name == name)
    }

    pub(super) fn is_in_snapshot(&self, volume: &Volume) -> bool {
        self.snapshots
            .iter()
            .flat_map(|saved| &saved.volumes)
            .any(|saved| saved.name == volume.name)
    }

    fn restore_point(&self, name: &str) -> RestorePoint {
        RestorePoint {
            name: name.to_owned(),
            root: self.root.clone(),
            volumes: self.attached().cloned().collect(),
        }
    }

    /// Returns a snapshot's contents as a clone gets them: each disk is grown to its current size. Returns
    /// `None` if the snapshot or one of its volumes no longer exists.
    fn snapshot_at_current_sizes(&self, name: &str) -> Option<RestorePoint> {
        let mut snapshot = find_restore_point(&self.snapshots, name)?;
        snapshot.root.grow_to(self.root.size());
        for saved_volume in &mut snapshot.volumes {
            let current_volume = self.volume(&saved_volume.name)?;
            saved_volume.disk.grow_to(current_volume.disk.size());
        }
        Some(snapshot)
    }

    fn power_off(&mut self) {
        self.power = Power::Stopped;
        // The next check of the guest happens only after it has booted again, so it must find a restart.
        self.expected_restart = ExpectedRestart::Yes;
    }

    fn move_to_trash(&mut self) {
        self.power_off();
        self.is_deleted = true;
        self.is_rescue = false;
        self.is_replicated = false;
        self.volumes_attached_at_deletion = self.attached().map(|volume| volume.name.clone()).collect();
        for volume in &mut self.volumes {
            volume.is_attached = false;
        }
    }

    fn boot(&mut self) {
        self.power = Power::Running;
        self.expected_restart = ExpectedRestart::Yes;
    }

    pub(super) fn restart_if_on(&mut self) {
        if self.power != Power::Stopped {
            self.boot();
        }
    }
}

fn find_restore_point(points: &[RestorePoint], name: &str) -> Option<RestorePoint> {
    points.iter().find(|saved| saved.name == name).cloned()
}

/// Returns the item that is `choice` places before the last one, wrapping around.
fn choose<T>(items: &[T], choice: u32) -> Option<&T> {
    if items.is_empty() {
        return None;
    }
    items.iter().rev().nth(choice as usize % items.len())
}

fn name_or_nonexistent(name: Option<&String>) -> String {
    name.map_or(NONEXISTENT_NAME, String::as_str).to_owned()
}

/// Returns the contents for an upload: half a MiB with random writes.
fn random_upload(seed: u32) -> Disk {
    let mut upload = Disk::default();
    upload.grow_to(MIB / 2);
    for write in upload.random_writes(&mut ChaCha8Rng::seed_from_u64(seed.into())) {
        upload.apply(&write);
    }
    upload
}

impl Model {
    /// Returns the model of a project with one VM that was just created from `image`.
    pub(super) fn new(storage: Storage, image: &Disk) -> Model {
        let mut vm = Vm {
            name: "vm".to_owned(),
            root: image.clone(),
            ..Vm::default()
        };
        vm.boot();
        Model {
            storage,
            image: image.clone(),
            vm,
            ..Model::default()
        }
    }

    /// Returns the state of a new project, whose VM has one attached volume. It serves to plan steps without
    /// running them.
    pub(super) fn for_planning(storage: Storage) -> Model {
        let mut model = Model::new(storage, &Disk::zeros(MIB));
        let sequence = 0;
        for action in [Action::CreateVolume, Action::Attach] {
            model.apply(&model.request(action, NEWEST, sequence));
        }
        model
    }

    /// Returns the VMs that are not in the trash.
    pub(super) fn vms(&self) -> impl Iterator<Item = &Vm> {
        self.copies.iter().chain([&self.vm]).filter(|vm| !vm.is_deleted)
    }

    /// Returns all VMs, including those in the trash.
    pub(super) fn all_vms_mut(&mut self) -> impl Iterator<Item = &mut Vm> {
        self.copies.iter_mut().chain([&mut self.vm])
    }

    pub(super) fn volumes(&self) -> impl Iterator<Item = &Volume> {
        self.copies
            .iter()
            .chain([&self.vm])
            .flat_map(|vm| &vm.volumes)
            .chain(&self.volume_copies)
    }

    /// Builds the request for an action. `sequence` numbers the request: it names a new resource and seeds
    /// the contents of an upload.
    pub(super) fn request(&self, action: Action, choice: u32, sequence: u32) -> Request {
        let vm = &self.vm;
        let snapshot = choose(&vm.snapshots, choice);
        let backup = choose(&vm.backups, choice);
        let volume = match action {
            Action::UndeleteVolume => vm.deleted_volume.as_ref(),
            _ => choose(&vm.volumes, choice),
        };

        let current_size = match action {
            Action::Grow => vm.root.size(),
            Action::Resize => volume.map_or(0, |volume| volume.disk.size()),
            // A new volume grows from nothing. The other actions ignore the size.
            _ => 0,
        };
        let growth = if choice == LARGE_GROWTH_CHOICE {
            BACKUP_CHUNK_BYTES
        } else {
            MIB
        };

        let upload = if action == Action::Upload {
            random_upload(sequence)
        } else {
            Disk::default()
        };
        Request {
            action,
            vm: vm.name.clone(),
            is_vm_deleted: vm.is_deleted,
            volume: name_or_nonexistent(volume.map(|volume| &volume.name)),
            snapshot: name_or_nonexistent(snapshot.map(|snapshot| &snapshot.name)),
            backup: name_or_nonexistent(backup.map(|backup| &backup.name)),
            new_name: format!("n{sequence}"),
            size: current_size + growth,
            opens_port: !vm.is_port_open,
            upload,
        }
    }

    /// Whether the request must succeed when nothing else is running. Any other request may be refused, fail
    /// or succeed.
    pub(super) fn allows(&self, request: &Request) -> bool {
        use Action::*;
        let vm = &self.vm;
        let volume = vm.volume(&request.volume);
        let is_detached = volume.is_some_and(|volume| !volume.is_attached);
        let has_backup = vm.backups.iter().any(|saved| saved.name == request.backup);
        match request.action {
            // A cancellation is never sure to succeed, because the operation may finish before it arrives.
            Cancel => false,
            // These actions are possible even while the VM is in the trash.
            CreateVolume => true,
            VerifyBackup | DeleteBackup | Restore => has_backup,
            Resize | Download | CopyVolume | MoveVolume => volume.is_some(),
            Upload => is_detached || (volume.is_some() && vm.power == Power::Stopped),
            DeleteVolume => is_detached,
            UndeleteVolume => {
                let is_name_free = self.volumes().all(|volume| volume.name != request.volume);
                vm.deleted_volume.is_some() && is_name_free
            }
            Undelete => vm.is_deleted,

            // The remaining actions need the VM to exist under the requested name.
            _ if vm.is_deleted || vm.name != request.vm => false,
            Start => vm.power == Power::Stopped,
            Stop | ForceStop | Reboot | Reset => vm.power != Power::Stopped,
            Pause => vm.power == Power::Running,
            Resume => vm.power == Power::Paused,
            Rescue => !vm.is_rescue,
            Unrescue => vm.is_rescue,
            Migrate => !vm.is_rescue,
            RunReplication | Unreplicate => vm.is_replicated,
            DeleteSnapshot | Rollback | CloneSnapshot => {
                vm.snapshots.iter().any(|saved| saved.name == request.snapshot)
            }
            Overwrite => has_backup,
            AddNic => !vm.has_second_nic,
            RemoveNic => vm.has_second_nic && vm.power != Power::Paused,
            Attach => is_detached,
            Detach => {
                vm.power != Power::Paused
                    && volume.is_some_and(|volume| volume.is_attached && !vm.is_in_snapshot(volume))
            }
            Snapshot | Clone | Backup | Rebuild | Image | Export | Grow | Rename | Secure | Delete
            | MoveRoot | Replicate => true,
        }
    }

    /// Returns the model after an action, or `None` if the action is not guaranteed to succeed.
    pub(super) fn after(&self, action: Action, choice: u32, sequence: u32) -> Option<Model> {
        let request = self.request(action, choice, sequence);
        if !self.allows(&request) {
            return None;
        }
        let mut next = self.clone();
        next.apply(&request)?;
        Some(next)
    }

    /// Applies a request that was reported as done. Returns `None` if the request cannot have succeeded in
    /// this state, such as when it names a volume, snapshot or backup that does not exist.
    pub(super) fn apply(&mut self, request: &Request) -> Option<()> {
        use Action::*;
        self.may_have_moved_disk |= matches!(request.action, MoveVolume | MoveRoot);
        let vm = &mut self.vm;
        let new_name = &request.new_name;
        let volume_index = vm.volumes.iter().position(|volume| volume.name == request.volume);
        let new_volume = |disk| Volume {
            name: new_name.clone(),
            origin: new_name.clone(),
            disk,
            is_attached: false,
        };
        let changes_volume = matches!(
            request.action,
            Detach | Resize | Upload | DeleteVolume | MoveVolume
        );
        if vm.is_deleted && changes_volume {
            vm.changed_in_trash.push(request.volume.clone());
        }

        match request.action {
            // These actions are possible even while the VM is in the trash.
            Cancel | VerifyBackup | Download | Image | Export | MoveVolume => {}
            CreateVolume => vm.volumes.push(new_volume(Disk::zeros(request.size))),
            CopyVolume => {
                let disk = vm.volumes[volume_index?].disk.clone();
                self.volume_copies.push(new_volume(disk));
            }
            Detach => {
                vm.volumes[volume_index?].is_attached = false;
                vm.volumes_attached_at_deletion
                    .retain(|name| *name != request.volume);
            }
            Resize => vm.volumes[volume_index?].disk.grow_to(request.size),
            Upload => vm.volumes[volume_index?].disk.replace(&request.upload),
            DeleteVolume => vm.deleted_volume = Some(vm.volumes.remove(volume_index?)),
            UndeleteVolume => vm.volumes.push(vm.deleted_volume.take()?),
            DeleteBackup => vm.backups.retain(|saved| saved.name != request.backup),
            Restore => {
                let backup = find_restore_point(&vm.backups, &request.backup)?;
                self.add_copy(new_name, backup);
            }
            // A VM in the trash is already in the state that these ask for.
            Delete | Stop | ForceStop | Unrescue if vm.is_deleted => {}
            // Resuming does not start a stopped VM.
            Resume if vm.power == Power::Stopped => {}
            Undelete => {
                vm.is_deleted = false;
                for volume in &mut vm.volumes {
                    volume.is_attached = vm.volumes_attached_at_deletion.contains(&volume.name);
                }
            }

            // The remaining actions are impossible on a VM in the trash.
            _ if vm.is_deleted => return None,
            Delete => vm.move_to_trash(),
            Start | Resume => vm.power = Power::Running,
            Stop | ForceStop => vm.power_off(),
            Pause => vm.power = Power::Paused,
            Reboot => vm.boot(),
            Reset => vm.expected_restart = ExpectedRestart::Yes,
            Rescue | Unrescue => {
                let wants_rescue = request.action == Rescue;
                // A VM that is already in the requested mode does not reboot.
                if vm.is_rescue != wants_rescue {
                    vm.is_rescue = wants_rescue;
                    vm.boot();
                }
            }
            Migrate | MoveRoot | RunReplication => {}
            Replicate | Unreplicate => vm.is_replicated = request.action == Replicate,
            Snapshot => vm.snapshots.push(vm.restore_point(new_name)),
            Backup => vm.backups.push(vm.restore_point(new_name)),
            DeleteSnapshot => vm.snapshots.retain(|saved| saved.name != request.snapshot),
            Rollback => {
                let snapshot = find_restore_point(&vm.snapshots, &request.snapshot)?;
                self.revert(snapshot);
            }
            Overwrite => {
                let backup = find_restore_point(&vm.backups, &request.backup)?;
                self.revert(backup);
            }
            Rebuild => {
                vm.restart_if_on();
                vm.is_rescue = false;
                vm.root.replace(&self.image);
                vm.may_lack_root_disk = true;
                let lost = vm.snapshots.drain(..).map(|snapshot| snapshot.name);
                vm.lost_snapshots.extend(lost);
            }
            Clone => self.add_copy(new_name, self.vm.restore_point(new_name)),
            CloneSnapshot => {
                let snapshot = vm.snapshot_at_current_sizes(&request.snapshot)?;
                self.add_copy(new_name, snapshot);
            }
            Grow => vm.root.grow_to(request.size),
            Rename => vm.name.clone_from(new_name),
            AddNic | RemoveNic => vm.has_second_nic = request.action == AddNic,
            Secure => vm.is_port_open = request.opens_port,
            Attach => vm.volumes[volume_index?].is_attached = true,
        }
        Some(())
    }

    /// Restores the disks in place. Each saved volume is matched to an attached one by name or else by
    /// origin, and is recreated if there is none.
    fn revert(&mut self, saved: RestorePoint) {
        self.vm.restart_if_on();
        self.vm.root.replace(&saved.root);
        for saved_volume in saved.volumes {
            let volumes = &self.vm.volumes;
            let by_name = volumes
                .iter()
                .position(|current| current.is_attached && current.name == saved_volume.name);
            let by_origin = volumes
                .iter()
                .position(|current| current.is_attached && current.origin == saved_volume.origin);
            match by_name.or(by_origin) {
                Some(index) => self.vm.volumes[index].disk.replace(&saved_volume.disk),
                None => self
                    .vm
                    .volumes
                    .push(self.with_unused_name(&self.vm.name, saved_volume)),
            }
        }
    }

    fn add_copy(&mut self, name: &str, saved: RestorePoint) {
        self.copies.push(Vm {
            name: name.to_owned(),
            root: saved.root,
            volumes: saved
                .volumes
                .into_iter()
                .map(|volume| self.with_unused_name(name, volume))
                .collect(),
            expected_restart: ExpectedRestart::Yes,
            ..Vm::default()
        });
    }

    /// Names a volume that is recreated for a VM. If the volume's name is taken, the VM's name is prepended.
    fn with_unused_name(&self, vm_name: &str, mut volume: Volume) -> Volume {
        if self.volumes().any(|other| other.name == volume.name) {
            volume.name = format!("{vm_name}-{}", volume.name);
        }
        volume
    }
}
