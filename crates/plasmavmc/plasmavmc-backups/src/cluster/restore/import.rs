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
use plasmavmc_hub::transfer::{Import, Item as TransferItem};
use plasmavmc_store::background::{BackgroundTask, Next, PassResult};
use plasmavmc_store::jobs::{CLUSTER, JobRecord, Task};
use plasmavmc_store::records::{ImageRecord, VmRecord, VolumeRecord};
use plasmavmc_store::vm::VmView;
use plasmavmc_store::vm::power::DesiredState;
use plasmavmc_store::{Store, WriteSet, encode, keys, unchanged};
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
        let (Some(stored_item), Some(restore)) = (item, restore) else {
            return Err(ApiError::new(
                ErrorKind::DataLoss,
                "a later cluster restore has replaced this one",
            ));
        };
        let item = stored_item.value;
        let Some(pending) = item.pending.clone() else {
            return job_result(item);
        };
        // A record at or below this revision came out of a Chainfire snapshot, so it may be out of date.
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
            importer.store_error(Some(describe_error(&error))).await?;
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

/// How an import ended, if it is not to be retried.
enum ImportOutcome {
    Restored,
    /// The data was given up, for the reason in this message.
    NotRestored(String),
}

impl ImportOutcome {
    fn failure_message(&self) -> Option<String> {
        match self {
            Self::Restored => None,
            Self::NotRestored(message) => Some(message.clone()),
        }
    }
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
    fn item_write(&self, item: &ItemRecord) -> Result<WriteSet, ApiError> {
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

    /// Stores why the last attempt failed.
    async fn store_error(&mut self, error: Option<String>) -> Result<(), ApiError> {
        if self.item.error == error {
            return Ok(());
        }
        self.item.error = error;
        self.commit(self.item_write(&self.item)?).await
    }

    async fn clear_error(&mut self) -> Result<(), ApiError> {
        self.store_error(None).await
    }

    async fn finish_as_deleted(&self) -> Result<(), ApiError> {
        let item = self.item_as_finished(Some(format!("{} was deleted", self.item.name)));
        self.commit(self.item_write(&item)?).await
    }

    /// Returns the item, marked as finished with `error`.
    fn item_as_finished(&self, error: Option<String>) -> ItemRecord {
        ItemRecord {
            pending: None,
            error,
            data_missing: Some(self.item.is_data_missing()),
            ..self.item.clone()
        }
    }

    /// Returns the write that finishes the item of a VM or volume.
    fn finished_disks_write(&self, outcome: ImportOutcome) -> Result<WriteSet, ApiError> {
        let mut item = self.item_as_finished(outcome.failure_message());
        if let ImportOutcome::NotRestored(message) = outcome {
            item.report_missing_data(message);
        }
        self.item_write(&item)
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
        self.clear_error().await?;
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
            if let ImportOutcome::NotRestored(message) =
                self.import_image(&repository, &backup, &image).await?
            {
                not_restored.push(message);
            }
        }

        // A lost image does not set the item's `data_missing`, which covers only VMs, volumes and databases.
        let mut item = self.item_as_finished(not_restored.first().cloned());
        item.not_restored.extend(not_restored);
        self.commit(self.item_write(&item)?).await
    }

    /// Copies one image out of the backup. If the backup is damaged, the image is given up. Any other failure
    /// is an error, which makes the job retry.
    async fn import_image(
        &self,
        repository: &Repository,
        backup: &Manifest,
        image: &ImageRecord,
    ) -> Result<ImportOutcome, ApiError> {
        let image_files = self.app.images();
        let file = image_file(&image.sha256);
        let mut is_damaged = false;
        let received = match repository.read_all(backup, &file).await {
            Ok(contents) => {
                // `receive` turns a read error into text, so look for damage before the chunks reach it.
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
            Ok(upload) => {
                image_files
                    .commit(upload)
                    .await
                    .map_err(|error| precondition(error.to_string()))?;
                Ok(ImportOutcome::Restored)
            }
            Err(reason) if is_damaged => Ok(ImportOutcome::NotRestored(format!(
                "image {}: {reason}",
                image.name
            ))),
            Err(reason) => Err(precondition(format!("image {}: {reason}", image.name))),
        }
    }

    /// Streams `files` into `import` and commits it. If the backup is damaged, a retry cannot help, so the
    /// data is given up.
    async fn send_files(
        &mut self,
        mut import: Import,
        repository: &Repository,
        backup: &Manifest,
        files: &[String],
    ) -> Result<ImportOutcome, ApiError> {
        self.clear_error().await?;
        let transfer = async {
            for (index, file) in files.iter().enumerate() {
                let size_bytes = backup.file(file).map_or(0, |file| file.size_bytes);
                let mut chunks = repository
                    .read_compressed(backup, file)
                    .await
                    .map_err(api_error)?;
                while let Some(chunk) = chunks.next().await {
                    let (offset, compressed) = chunk.map_err(api_error)?;
                    import.write_chunk(index, offset, compressed).await?;
                    self.job.progress("restoring", offset, size_bytes).await;
                }
            }
            import.commit().await
        };
        match transfer.await {
            Ok(()) => Ok(ImportOutcome::Restored),
            Err(error) if error.kind == ErrorKind::DataLoss => {
                let message = format!("the data of {}: {}", self.item.name, error.message);
                Ok(ImportOutcome::NotRestored(message))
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

    async fn import_vm_disks(&mut self, view: &VmView, files: &[String]) -> Result<ImportOutcome, ApiError> {
        if self.may_have_been_imported {
            return Ok(ImportOutcome::NotRestored(self.skipped_message()));
        }
        let vm = &view.record.value;
        if !view.node_alive {
            return Err(precondition(format!("waiting for node {}", vm.placement.node)));
        }
        let (repository, backup) = self.open_backup().await?;
        let mut disks_with_sizes = Vec::new();
        for file in files {
            let (Some(disk), Some(stored_file)) = (destination_of(vm, file), backup.file(file)) else {
                return Err(precondition("the VM's volumes have changed"));
            };
            disks_with_sizes.push((disk, stored_file.size_bytes));
        }
        let import = self.app.hub().import_vm(vm, &disks_with_sizes).await?;
        self.send_files(import, &repository, &backup, files).await
    }

    async fn import_volume_data(&mut self, record: &VolumeRecord) -> Result<ImportOutcome, ApiError> {
        if self.may_have_been_imported {
            return Ok(ImportOutcome::NotRestored(self.skipped_message()));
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
        let outcome = self.import_vm_disks(&view, files).await?;

        // Read the record again, because it may have changed during the import.
        let current = store
            .get::<VmRecord>(&keys::vm(project, id))
            .await?
            .ok_or_else(contended)?;
        let should_start = start
            && matches!(outcome, ImportOutcome::Restored)
            && current.value.desired == Desired::Stopped
            && !current.value.is_start_cancelled();
        let mut released = if should_start {
            let forced = false;
            DesiredState::power_change(&current.value, Desired::Running, forced).apply_to(&current.value)
        } else if self.may_have_been_imported {
            // The node may know a newer generation (version) of the VM than this restored record. Leave the
            // generation as it is, so that the record can still catch up with the node.
            current.value.clone()
        } else {
            // Keep the power state, and only raise the generation.
            DesiredState::current(&current.value).apply_to(&current.value)
        };
        released.hold = None;
        let committed = store
            .change_desired(&current, &released, self.finished_disks_write(outcome)?)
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
        let outcome = self.import_volume_data(&stored.value).await?;

        // Read the record again, because it may have changed during the import.
        let mut current = store.volume(project, id).await?.ok_or_else(contended)?;
        current.value.volume.frozen = read_only;
        current.value.volume.last_error = outcome.failure_message();
        let key = keys::volume(project, id);
        let mut change = self.finished_disks_write(outcome)?;
        change.guards.push(unchanged(&key, current.revision));
        change.writes.push(encode(&key, &current.value)?);
        self.commit(change).await
    }
}

/// Returns the disk or state file of the VM that a file of the backup is restored to. This is the inverse of
/// [`item_file`].
fn destination_of(vm: &VmRecord, file: &str) -> Option<TransferItem> {
    if let Some(name) = file.strip_prefix(&state_prefix(vm.id)) {
        return Some(TransferItem::State(name.to_owned()));
    }
    let volumes = vm.volumes.iter().map(|volume| TransferItem::Volume(volume.id));
    std::iter::once(TransferItem::Root)
        .chain(volumes)
        .find(|item| item_file(vm, item) == file)
}
