//! Imports the pending images and disks of a cluster restore, with one job per item. A failed import is
//! retried until its VM or volume is deleted; damaged data is reported as not restored.
//!
//! An item is one VM, one detached volume, or all images. Until its import ends, a VM has a hold that keeps
//! it from starting, and a volume is read-only (`frozen`).

use std::time::Duration;

use futures::StreamExt;
use hearth_backup::{Manifest, Repository};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::chain;
use hearth_types::{ProjectId, VmId, VolumeId};
use plasmavmc_core::Desired;
use plasmavmc_hub::transfer::{Import, Item};
use plasmavmc_store::background::{BackgroundTask, Next, PassResult};
use plasmavmc_store::jobs::{CLUSTER, JobRecord, Task};
use plasmavmc_store::records::{VmRecord, VolumeRecord};
use plasmavmc_store::vm::VmView;
use plasmavmc_store::vm::power::DesiredState;
use plasmavmc_store::{Store, Stored, WriteSet, encode, keys, unchanged};
use plasmavmc_vms::error::{contended, describe_error, precondition};
use plasmavmc_vms::jobs::{Job, cluster_project, new_job};
use plasmavmc_vms::volume::contents::Opener;
use uuid::Uuid;

use super::{
    ITEMS_PREFIX, ItemRecord, PendingImport, RESTORE_KEY, ROOT_OPERATOR, RestoreRecord, item_key, load_items,
};
use crate::cluster::disks::open_volume;
use crate::cluster::manifest::{image_file, item_file, state_prefix, volume_file};
use crate::repositories::api_error;
use crate::{Backups, target_lookup};

const MIN_PASS_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the task that queues a job for each pending item.
pub fn task(app: &Backups) -> BackgroundTask {
    BackgroundTask::new("cluster restore", app.store().clone(), |store| {
        Box::pin(queue_jobs(store))
    })
    .on_keys(&[ITEMS_PREFIX])
    .at_most_every(MIN_PASS_INTERVAL)
}

async fn queue_jobs(store: &Store) -> PassResult {
    let jobs = store.jobs(Some(CLUSTER)).await?;
    let cluster = cluster_project();
    for item in load_items(store).await? {
        let task = Task::ClusterRestore { item: item.id };
        let is_running = |job: &JobRecord| job.task == task && job.outcome.is_none();
        if item.pending.is_some() && !jobs.records().any(is_running) {
            // Operations list the job under the name of its VM or volume: `web` for the item `VM shop/web`.
            let subject = item.name.rsplit('/').next().and_then(|name| name.parse().ok());
            let job = new_job(&cluster, ROOT_OPERATOR, task);
            let change = job.queue(subject.as_ref().unwrap_or(&cluster.name))?;
            store.commit("queueing a restore", change).await?;
        }

        // A VM may need an image to start, so the other items wait for the images, which are listed first.
        // They stop waiting once an attempt to import the images has failed.
        if item.pending == Some(PendingImport::Images) && item.error.is_none() {
            break;
        }
    }
    Ok(Next::Idle)
}

/// Runs the job that restores item `id`.
#[hearth_service::boxed]
pub async fn run(app: &Backups, job: &Job, id: Uuid) -> Result<String, ApiError> {
    let store = app.store();

    // This loop normally runs twice: the first iteration imports the item and stores the result, and the
    // second finds nothing pending and reports that result.
    loop {
        let item = store.get::<ItemRecord>(&item_key(id)).await?;
        let restore = store.get::<RestoreRecord>(RESTORE_KEY).await?;
        let Some((Stored { value: item, .. }, restore)) = item.zip(restore) else {
            return Err(ApiError::new(
                ErrorKind::DataLoss,
                "a later cluster restore has replaced this one",
            ));
        };
        let Some(pending) = item.pending.clone() else {
            return job_result(item);
        };
        // Records up to this revision were brought back by the latest restore of Chainfire.
        let last_restore_revision = store.cluster_record().await?.restored_revision;
        let mut importer = Importer {
            app,
            job,
            target: restore.value.target.as_str(),
            backup_id: &restore.value.backup,
            may_have_been_imported: restore.revision <= last_restore_revision,
            item,
        };
        let result = match pending {
            PendingImport::Images => importer.restore_images().await,
            PendingImport::Vm {
                project,
                vm,
                start,
                files,
            } => Box::pin(importer.restore_vm(project, vm, start, &files)).await,
            PendingImport::Volume {
                project,
                volume,
                read_only,
            } => Box::pin(importer.restore_volume(project, volume, read_only)).await,
        };
        if let Err(error) = result {
            importer.record_error(Some(describe_error(&error))).await?;
            // `Unavailable` makes the job runner try again.
            return Err(ApiError::new(ErrorKind::Unavailable, error.message));
        }
    }
}

/// Describes a finished item as the result of its job.
fn job_result(item: ItemRecord) -> Result<String, ApiError> {
    if let Some(reason) = item.error {
        return Err(ApiError::new(
            ErrorKind::DataLoss,
            format!("not restored: {reason}"),
        ));
    }
    let mut clauses = vec![format!("restored {}", item.name)];
    clauses.extend(item.not_restored);
    // For example: "restored VM shop/web; except snapshot a of ...; except snapshot b of ...".
    Ok(clauses.join("; except "))
}

/// One attempt to import an item from the backup.
struct Importer<'a> {
    app: &'a Backups,
    job: &'a Job,
    target: &'a str,
    backup_id: &'a str,
    /// Whether Chainfire was restored again after this cluster restore began. A disk that is recorded as
    /// pending may then already have been imported and used, so it must not be overwritten.
    may_have_been_imported: bool,
    item: ItemRecord,
}

impl Importer<'_> {
    /// Returns the write that stores `item`, guarded by the leader's term.
    fn put_item(&self, item: &ItemRecord) -> Result<WriteSet, ApiError> {
        Ok(WriteSet {
            guards: vec![self.job.leader.clone()],
            writes: vec![encode(&item_key(item.id), item)?],
        })
    }

    async fn commit(&self, change: WriteSet) -> Result<(), ApiError> {
        let committed = self
            .app
            .store()
            .commit("recording a restore's progress", change)
            .await?;
        if committed { Ok(()) } else { Err(contended()) }
    }

    /// Stores why the last attempt failed. `None` clears the error of an earlier attempt.
    async fn record_error(&mut self, error: Option<String>) -> Result<(), ApiError> {
        if self.item.error == error {
            return Ok(());
        }
        self.item.error = error;
        self.commit(self.put_item(&self.item)?).await
    }

    async fn finish_as_deleted(&self) -> Result<(), ApiError> {
        let item = self.finished_item(Some(format!("{} was deleted", self.item.name)));
        self.commit(self.put_item(&item)?).await
    }

    /// Returns the item, marked as finished with `error`.
    fn finished_item(&self, error: Option<String>) -> ItemRecord {
        ItemRecord {
            pending: None,
            error,
            data_missing: Some(self.item.is_data_missing()),
            ..self.item.clone()
        }
    }

    /// Returns the write that finishes the item of a VM or volume. `not_restored` is the reason why its data
    /// was not imported, if it was not.
    fn finish_disks(&self, not_restored: Option<String>) -> Result<WriteSet, ApiError> {
        let mut item = self.finished_item(not_restored.clone());
        if let Some(message) = not_restored {
            item.report_missing_data(message);
        }
        self.put_item(&item)
    }

    async fn open_backup(&self) -> Result<(Repository, Manifest), ApiError> {
        let repositories = &self.app.repositories;
        let target = target_lookup::find(self.app.store(), self.target).await?;
        let repository = repositories.open(&target.value).await?;
        let namespace = repositories.cluster_namespace().await?;
        let backup = repository
            .manifest(&namespace, self.backup_id)
            .await
            .map_err(api_error)?;
        Ok((repository, backup))
    }

    async fn restore_images(&mut self) -> Result<(), ApiError> {
        let (repository, backup) = self.open_backup().await?;
        self.record_error(None).await?;
        let image_files = self.app.images();
        let mut not_restored = Vec::new();
        for stored in self.app.store().images().await? {
            let image = stored.value;
            let file = image_file(&image.sha256);
            if image.deleting || image_files.path(&image.sha256).exists() {
                continue;
            }
            if backup.file(&file).is_none() {
                not_restored.push(format!(
                    "image {}: it is not in the backup; import it again",
                    image.name
                ));
                continue;
            }
            self.job
                .step("restoring", Some(format!("image {}", image.name)))
                .await?;

            // If the backup is damaged, the image is given up. Any other failure makes the job retry.
            // `receive` hides the type of a read error, so each error is classified as it passes through.
            let mut is_damaged = false;
            let received = match repository.read_all(&backup, &file).await {
                Ok(contents) => {
                    let contents = contents.inspect(|chunk| {
                        if chunk.as_ref().is_err_and(|error| !error.is_transient()) {
                            is_damaged = true;
                        }
                    });
                    image_files
                        .receive(contents, &image.sha256)
                        .await
                        .map_err(|error| chain(&error))
                }
                Err(error) => {
                    is_damaged = !error.is_transient();
                    Err(error.to_string())
                }
            };
            match received {
                Ok(received) => image_files
                    .commit(received)
                    .await
                    .map_err(|error| precondition(error.to_string()))?,
                Err(reason) if is_damaged => not_restored.push(format!("image {}: {reason}", image.name)),
                Err(reason) => return Err(precondition(format!("image {}: {reason}", image.name))),
            }
        }

        // Unlike `finish_disks`, this does not set `data_missing`, which covers only VMs, volumes and
        // databases.
        let mut item = self.finished_item(not_restored.first().cloned());
        item.not_restored.extend(not_restored);
        self.commit(self.put_item(&item)?).await
    }

    /// Streams `files` into `import` and commits it. Returns `None` on success. If the backup is damaged, a
    /// retry cannot help, so this returns the message for the item's `not_restored` instead of an error.
    async fn send_files(
        &mut self,
        mut import: Import,
        repository: &Repository,
        backup: &Manifest,
        files: &[String],
    ) -> Result<Option<String>, ApiError> {
        self.record_error(None).await?;
        let transfer = async {
            for (index, file) in files.iter().enumerate() {
                let size_bytes = backup.file(file).map_or(0, |file| file.size_bytes);
                let mut chunks = repository.read(backup, file).await.map_err(api_error)?;
                while let Some(chunk) = chunks.next().await {
                    let (offset, data) = chunk.map_err(api_error)?;
                    import.write(index, offset, data).await?;
                    self.job.progress("restoring", offset, size_bytes).await;
                }
            }
            import.commit().await
        };
        match transfer.await {
            Ok(()) => Ok(None),
            Err(error) if error.kind == ErrorKind::DataLoss => {
                Ok(Some(format!("the data of {}: {}", self.item.name, error.message)))
            }
            Err(error) => Err(error),
        }
    }

    fn skipped_message(&self) -> String {
        format!(
            "the data of {}: Chainfire was restored before its import was recorded, so it is kept as it is; check it, and restore it again if it is empty",
            self.item.name
        )
    }

    /// Imports the VM's disks. Returns a message if they were not restored.
    async fn import_vm(&mut self, view: &VmView, files: &[String]) -> Result<Option<String>, ApiError> {
        if self.may_have_been_imported {
            return Ok(Some(self.skipped_message()));
        }
        let vm = &view.record.value;
        if !view.node_alive {
            return Err(precondition(format!("waiting for node {}", vm.placement.node)));
        }
        let (repository, backup) = self.open_backup().await?;
        let mut items_with_sizes = Vec::new();
        for file in files {
            let (Some(item), Some(stored_file)) = (item_for_file(vm, file), backup.file(file)) else {
                return Err(precondition("the VM's volumes have changed"));
            };
            items_with_sizes.push((item, stored_file.size_bytes));
        }
        let import = self.app.hub().import_vm(vm, &items_with_sizes).await?;
        self.send_files(import, &repository, &backup, files).await
    }

    /// Imports a detached volume. Returns a message if its data was not restored.
    async fn import_volume(&mut self, record: &VolumeRecord) -> Result<Option<String>, ApiError> {
        if self.may_have_been_imported {
            return Ok(Some(self.skipped_message()));
        }
        if let Some(node) = &record.volume.node {
            let nodes = self.app.store().nodes().await?;
            let is_alive = nodes
                .iter()
                .any(|candidate| candidate.alive && candidate.name.as_str() == node);
            if !is_alive {
                return Err(precondition(format!("waiting for node {node}")));
            }
        }
        let (repository, backup) = self.open_backup().await?;
        let (volume, Opener::Node(node)) = open_volume(self.app, record).await? else {
            return Err(precondition("the volume is attached; detach it"));
        };
        let import = self.app.hub().import_volume(&volume, &node).await?;
        self.send_files(import, &repository, &backup, &[volume_file(record.id)])
            .await
    }

    /// Imports a VM's disks. Then releases its hold and finishes the item in one transaction, so that a disk
    /// is never imported again after the VM could have run. `start` says that the VM is to be started then.
    async fn restore_vm(
        &mut self,
        project: ProjectId,
        id: VmId,
        start: bool,
        files: &[String],
    ) -> Result<(), ApiError> {
        let store = self.app.store();
        let view = store.vm(project, id).await?;
        let Some(view) = view.filter(|view| view.record.value.desired != Desired::Deleted) else {
            return self.finish_as_deleted().await;
        };
        let not_restored = self.import_vm(&view, files).await?;

        // Read the record again, because it may have changed during the import.
        let current = store
            .get::<VmRecord>(&keys::vm(project, id))
            .await?
            .ok_or_else(contended)?;
        let should_start = start
            && not_restored.is_none()
            && current.value.desired == Desired::Stopped
            && !current.value.is_start_cancelled();
        let mut released = if should_start {
            let forced = false;
            DesiredState::power_change(&current.value, Desired::Running, forced).apply_to(&current.value)
        } else if self.may_have_been_imported {
            // The node may have a newer generation of the VM than this restored record. The other branches
            // raise the generation; this one keeps it, so that the record can still catch up with the node.
            current.value.clone()
        } else {
            DesiredState::current(&current.value).apply_to(&current.value)
        };
        released.hold = None;
        let committed = store
            .change_desired(&current, &released, self.finish_disks(not_restored)?)
            .await?;
        if committed { Ok(()) } else { Err(contended()) }
    }

    /// Imports a detached volume, then sets it back to its original `read_only` state and finishes the item.
    async fn restore_volume(
        &mut self,
        project: ProjectId,
        id: VolumeId,
        read_only: bool,
    ) -> Result<(), ApiError> {
        let store = self.app.store();
        let stored = store.volume(project, id).await?;
        let Some(stored) = stored.filter(|stored| !stored.value.volume.deleting) else {
            return self.finish_as_deleted().await;
        };
        let not_restored = self.import_volume(&stored.value).await?;

        // Read the record again, because it may have changed during the import.
        let mut current = store.volume(project, id).await?.ok_or_else(contended)?;
        current.value.volume.frozen = read_only;
        current.value.volume.last_error = not_restored.clone();
        let key = keys::volume(project, id);
        let mut change = self.finish_disks(not_restored)?;
        change.guards.push(unchanged(&key, current.revision));
        change.writes.push(encode(&key, &current.value)?);
        self.commit(change).await
    }
}

/// The inverse of [`item_file`].
fn item_for_file(vm: &VmRecord, file: &str) -> Option<Item> {
    if let Some(name) = file.strip_prefix(&state_prefix(vm.id)) {
        return Some(Item::State(name.to_owned()));
    }
    let volumes = vm.volumes.iter().map(|volume| Item::Volume(volume.id));
    std::iter::once(Item::Root)
        .chain(volumes)
        .find(|item| item_file(vm, item) == file)
}
