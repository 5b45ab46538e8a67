//! Restores the VMs of a removed node from their newest backups, on other nodes.
//!
//! Such a VM keeps its record, and with it its id, name and addresses. Only the disks that were on the node are
//! restored. Volumes on shared storage are newer than any backup, and stay as they are.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use feature_tables::tables::plasmavmc::LOST_DISK_RESTORES;
use futures::future::join_all;
use hearth_backup::{Manifest, Repository};
use hearth_service::error::ApiError;
use hearth_types::{Name, VmId, VolumeId};
use plasmavmc_core::Desired;
use plasmavmc_store::backups::{TargetLocation, TargetRecord};
use plasmavmc_store::jobs::Task;
use plasmavmc_store::jobs::backup::{Purpose, RestoreTask, RestoredVolume, Stage};
use plasmavmc_store::records::{StartHold, VmRecord};
use plasmavmc_store::time::rfc3339;
use plasmavmc_store::vm::power::DesiredState;
use plasmavmc_store::{Stored, WriteSet};
use plasmavmc_vms::Scope;
use plasmavmc_vms::error::{describe_error, precondition};
use plasmavmc_vms::node::lost;
use uuid::Uuid;

use crate::cluster::manifest::parse_metadata;
use crate::cluster::single_vm::{select_vm, vm_names};
use crate::metadata::{Metadata, ROOT_FILE, STATE_PREFIX, VOLUME_PREFIX};
use crate::remote::Possession;
use crate::repositories::{api_error, with_target_timeout};
use crate::{Backups, integrity, jobs};

/// A backup of one VM that is not known to be damaged.
pub struct VmBackup {
    target: TargetRecord,
    manifest: Manifest,
    metadata: Metadata,
    created_at_ms: i64,
    /// `PROJECT/NAME` of the VM, if this is a cluster backup.
    from_vm: Option<String>,
}

impl VmBackup {
    /// Describes the backup, and the VM's local volumes that it lacks.
    pub fn describe(&self, vm: &VmRecord) -> String {
        let mut text = format!(
            "from the backup {} of {} on the target {}",
            self.manifest.id,
            rfc3339(self.created_at_ms),
            self.target.name
        );
        let restored = RestoredFiles::select(vm, self).volume_ids;
        for volume in vm.local_volumes().filter(|volume| !restored.contains(&volume.id)) {
            text += &format!(
                "; it lacks the volume `{}`, which is detached and lost",
                volume.name
            );
        }
        text
    }
}

/// The newest backup of each VM, on all targets.
#[derive(Default)]
pub struct NewestBackups {
    pub by_vm: BTreeMap<VmId, VmBackup>,
    /// The targets that could not be searched, and the backups that could not be read.
    pub warnings: Vec<String>,
}

impl NewestBackups {
    /// Searches all targets at once. A target that takes longer than `timeout` is left out, with a warning.
    #[hearth_service::boxed]
    pub async fn find(app: &Backups, vms: &[&VmRecord], timeout: Duration) -> Result<Self, ApiError> {
        let mut newest = Self::default();
        if vms.is_empty() {
            return Ok(newest);
        }
        let targets = app.store().backup_targets().await?;
        let searches = targets.iter().map(async |target| {
            let search = tokio::time::timeout(timeout, Self::on_target(app, &target.value, vms)).await;
            search.unwrap_or_else(|_| Err(precondition(format!("it took more than {} s", timeout.as_secs()))))
        });
        for (target, result) in targets.iter().zip(join_all(searches).await) {
            match result {
                Ok(found) => {
                    newest.warnings.extend(found.warnings);
                    for (vm, backup) in found.by_vm {
                        newest.offer(vm, backup);
                    }
                }
                Err(error) => newest.warnings.push(format!(
                    "cannot search the backup target `{}`: {}",
                    target.value.name,
                    describe_error(&error)
                )),
            }
        }
        Ok(newest)
    }

    fn has_newer(&self, vm: VmId, created_at_ms: i64) -> bool {
        self.by_vm
            .get(&vm)
            .is_some_and(|best| best.created_at_ms >= created_at_ms)
    }

    fn offer(&mut self, vm: VmId, backup: VmBackup) {
        if backup.manifest.file(ROOT_FILE).is_some() && !self.has_newer(vm, backup.created_at_ms) {
            self.by_vm.insert(vm, backup);
        }
    }

    async fn on_target(app: &Backups, target: &TargetRecord, vms: &[&VmRecord]) -> Result<Self, ApiError> {
        let repository = with_target_timeout(&target.name, app.repositories.open(target)).await?;
        let mut search = TargetSearch {
            app,
            target,
            repository,
            newest: Self::default(),
            unreadable: BTreeSet::new(),
        };
        search.add_vm_backups(vms).await?;
        search.add_cluster_backups(vms).await?;
        let TargetSearch {
            mut newest,
            unreadable,
            ..
        } = search;
        if !unreadable.is_empty() {
            let max_listed = 3;
            newest.warnings.push(format!(
                "these backups on the target `{}` cannot be read, and may be newer: {}",
                target.name,
                hearth_text::format::list(unreadable, max_listed)
            ));
        }
        Ok(newest)
    }
}

/// The search of one target.
struct TargetSearch<'a> {
    app: &'a Backups,
    target: &'a TargetRecord,
    repository: Repository,
    newest: NewestBackups,
    /// The ids of the backups that could not be read.
    unreadable: BTreeSet<String>,
}

impl TargetSearch<'_> {
    async fn list(&mut self, namespace: &str) -> Result<Vec<Manifest>, ApiError> {
        let listing = self.repository.list(namespace).await.map_err(api_error)?;
        self.unreadable
            .extend(listing.unreadable.into_iter().map(|(id, _)| id));
        Ok(listing.backups)
    }

    async fn add_vm_backups(&mut self, vms: &[&VmRecord]) -> Result<(), ApiError> {
        let wanted: BTreeSet<VmId> = vms.iter().map(|vm| vm.id).collect();
        let namespaces: BTreeSet<String> = vms.iter().map(|vm| vm.project_id.to_string()).collect();
        for namespace in &namespaces {
            let known_damage = self
                .app
                .store()
                .backup_integrity(&self.target.name, namespace)
                .await?;
            for manifest in self.list(namespace).await? {
                let Ok(mut metadata) = Metadata::from_manifest(&manifest) else {
                    self.unreadable.insert(manifest.id);
                    continue;
                };
                integrity::apply_to_backup(&known_damage, &manifest.id, &mut metadata);
                if wanted.contains(&metadata.vm_id) && !metadata.is_corrupt() {
                    let backup = VmBackup {
                        target: self.target.clone(),
                        manifest,
                        created_at_ms: metadata.created_at_ms,
                        metadata,
                        from_vm: None,
                    };
                    self.newest.offer(backup.metadata.vm_id, backup);
                }
            }
        }
        Ok(())
    }

    /// Returns the undamaged cluster backups that have disks, with their times, newest first.
    async fn usable_cluster_backups(&mut self) -> Result<Vec<(i64, Manifest)>, ApiError> {
        let namespace = self.app.repositories.cluster_namespace().await?;
        let known_damage = self
            .app
            .store()
            .backup_integrity(&self.target.name, &namespace)
            .await?;
        let mut usable = Vec::new();
        for manifest in self.list(&namespace).await? {
            let Ok(mut metadata) = parse_metadata(&manifest) else {
                self.unreadable.insert(manifest.id);
                continue;
            };
            integrity::apply_to_cluster_backup(&known_damage, &manifest.id, &mut metadata);
            let is_corrupt = matches!(metadata.verification, Some((_, false)));
            if metadata.disks && !is_corrupt {
                usable.push((metadata.created_at_ms, manifest));
            }
        }
        usable.sort_by_key(|(created_at_ms, _)| std::cmp::Reverse(*created_at_ms));
        Ok(usable)
    }

    async fn add_cluster_backups(&mut self, vms: &[&VmRecord]) -> Result<(), ApiError> {
        for (created_at_ms, cluster_backup) in self.usable_cluster_backups().await? {
            let saved_names = BTreeSet::from_iter(vm_names(&cluster_backup));
            for vm in vms {
                let name = format!("{}/{}", vm.project, vm.name);
                if self.newest.has_newer(vm.id, created_at_ms) || !saved_names.contains(&name) {
                    continue;
                }
                let Ok(manifest) = select_vm(&self.repository, cluster_backup.clone(), &name).await else {
                    self.unreadable.insert(cluster_backup.id.clone());
                    continue;
                };
                // An earlier VM may have had the name.
                if let Ok(metadata) = Metadata::from_manifest(&manifest)
                    && metadata.vm_id == vm.id
                {
                    let backup = VmBackup {
                        target: self.target.clone(),
                        manifest,
                        metadata,
                        created_at_ms,
                        from_vm: Some(name),
                    };
                    self.newest.offer(vm.id, backup);
                }
            }
        }
        Ok(())
    }
}

/// Returns the directory targets that the machine at `address` has, and no other running one.
#[hearth_service::boxed]
pub async fn targets_only_on(app: &Backups, address: std::net::IpAddr) -> Result<Vec<Name>, ApiError> {
    let Some(peers) = app.repositories.servers() else {
        return Ok(Vec::new());
    };
    let servers = app.store().servers().await?;
    let targets = app.store().backup_targets().await?;
    let checks = targets.iter().map(async |Stored { value: target, .. }| {
        let TargetLocation::Directory(directory) = &target.location else {
            return None;
        };
        let probes = servers
            .iter()
            .map(|server| peers.possession(*server, &target.repository, directory));
        let possessions = servers.iter().zip(join_all(probes).await);
        let mut owners = possessions
            .filter(|(_, possession)| *possession == Possession::Has)
            .peekable();
        let has_owner = owners.peek().is_some();
        (has_owner && owners.all(|(server, _)| server.ip() == address)).then(|| target.name.clone())
    });
    Ok(join_all(checks).await.into_iter().flatten().collect())
}

/// Which files of a backup replace a VM's lost disks.
struct RestoredFiles {
    volumes: Vec<RestoredVolume>,
    /// The local volumes that get their data back, including a boot volume.
    volume_ids: Vec<VolumeId>,
    /// The files of disks that have survived, or that have left the VM.
    skipped: Vec<String>,
}

impl RestoredFiles {
    fn select(vm: &VmRecord, backup: &VmBackup) -> Self {
        let attached = vm.local_volumes().filter(|volume| !volume.detaching);
        let (boot_volumes, data_volumes): (Vec<_>, Vec<_>) = attached.partition(|volume| volume.boot);
        let mut selection = Self {
            volumes: Vec::new(),
            volume_ids: Vec::new(),
            skipped: Vec::new(),
        };
        for file in backup
            .manifest
            .files
            .iter()
            .filter(|file| !file.name.starts_with(STATE_PREFIX))
        {
            let is_root = file.name == ROOT_FILE;
            if is_root && vm.boot_volume().is_none() {
                continue;
            }
            let destination = if is_root {
                let mut boot_volumes = boot_volumes.iter();
                boot_volumes.find(|volume| volume.size_bytes >= file.size_bytes)
            } else {
                let name = file.name.strip_prefix(VOLUME_PREFIX);
                let index = name.and_then(|name| {
                    backup
                        .metadata
                        .find_counterpart(name, file.size_bytes, &data_volumes)
                });
                index.map(|index| &data_volumes[index])
            };
            let Some(volume) = destination else {
                selection.skipped.push(file.name.clone());
                continue;
            };
            selection.volume_ids.push(volume.id);
            if !is_root {
                selection.volumes.push(RestoredVolume {
                    file: file.name.clone(),
                    id: volume.id,
                    name: volume.name.clone(),
                    class: volume.class,
                    size_bytes: volume.size_bytes,
                    created_by_job: false,
                    pool: volume.pool.clone(),
                    delete_with_vm: volume.is_root_disk,
                });
            }
        }
        selection
    }
}

/// A planned restore of a VM's lost disks.
pub struct PlannedRestore {
    pub operation: Uuid,
    pub node: Name,
    /// They move the VM, keep it from starting, and queue the job.
    pub writes: WriteSet,
}

/// Plans the move of a VM off its removed node, and the restore of `backup` there.
#[hearth_service::boxed]
pub async fn plan(
    app: &Backups,
    vm: &Stored<VmRecord>,
    backup: &VmBackup,
    actor: &str,
) -> Result<PlannedRestore, ApiError> {
    let store = app.store();
    let project = app.authorizer().project_by_id(vm.value.project_id);
    let project = project.ok_or_else(|| precondition("the VM belongs to no project"))?;
    let files = RestoredFiles::select(&vm.value, backup);
    if !files.skipped.is_empty() {
        let level = iam_client::feature_level::read(store.client()).await?;
        LOST_DISK_RESTORES
            .require(level)
            .map_err(|error| precondition(error.to_string()))?;
    }
    let task = RestoreTask {
        identity: None,
        purpose: Purpose::InPlace { was_running: false },
        start: vm.value.desired == Desired::Running,
        volumes: files.volumes,
        stage: Stage::Importing,
        from_vm: backup.from_vm.clone(),
        skip_damaged: false,
        losses: None,
        skipped_files: files.skipped,
        replaces_lost_disks: true,
    };
    let scope = Scope { store, project };
    let job = jobs::new_job(
        &scope,
        &backup.target,
        Some(&backup.manifest),
        Some(vm.value.id),
        Task::Restore(task),
    );

    let forced = true;
    let mut held = Stored {
        value: DesiredState::power_change(&vm.value, Desired::Stopped, forced).apply_to(&vm.value),
        revision: vm.revision,
    };
    held.value.renew_generation_id();
    held.value.hold = Some(StartHold {
        id: job.id,
        reason: format!("being restored from backup {}", job.backup),
        keep_stopped: false,
        warm_import: None,
    });
    let relocation = lost::relocate(app, &held, &files.volume_ids).await?;
    Ok(PlannedRestore {
        operation: job.id,
        node: relocation.vm.placement.node,
        writes: relocation.writes.and(jobs::queue(&job, actor, &vm.value.name)?),
    })
}
