//! Imports the pending images and disks of a cluster restore, with one job per item. A failed import is
//! retried until its VM or volume is deleted; damaged data is reported as not restored.

use std::time::Duration;

use futures::StreamExt;
use hearth_backup::{Manifest, Repository};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::chain;
use hearth_types::{ProjectId, VmId, VolumeId};
use plasmavmc_core::Desired;
use plasmavmc_hub::transfer::{Import, Item};
use plasmavmc_store::background::{BackgroundTask, Next, PassResult};
use plasmavmc_store::jobs::{CLUSTER, Task};
use plasmavmc_store::power::DesiredState;
use plasmavmc_store::records::{VmRecord, VolumeRecord};
use plasmavmc_store::requests::WriteSet;
use plasmavmc_store::vm::VmView;
use plasmavmc_store::{Store, Stored, encode, keys, unchanged};
use plasmavmc_vms::jobs::{Job, cluster, new_job};
use plasmavmc_vms::volume_contents::Opener;
use uuid::Uuid;

use super::{ITEMS, ItemRecord, KEY, OPERATOR, RestoreRecord, Work, item_key, items};
use crate::cluster::disks::{item_file, open_volume, state_prefix, volume_file};
use crate::cluster::take::image_file;
use crate::repositories::api_error;
use crate::{Backups, contended, describe, precondition, targets};

const PACE: Duration = Duration::from_millis(500);

/// Returns the task that queues a job for each pending item.
pub fn task(app: &Backups) -> BackgroundTask {
    BackgroundTask::new("cluster restore", app.store().clone(), |store| {
        Box::pin(queue_jobs(store))
    })
    .on_keys(&[ITEMS])
    .at_most_every(PACE)
}

async fn queue_jobs(store: &Store) -> PassResult {
    let jobs = store.jobs(Some(CLUSTER)).await?;
    let cluster = cluster();
    for item in items(store).await? {
        let task = Task::ClusterRestore { item: item.id };
        if item.pending.is_some()
            && !jobs
                .records()
                .any(|job| job.task == task && job.outcome.is_none())
        {
            let subject = item.name.rsplit('/').next().and_then(|name| name.parse().ok());
            let change =
                new_job(&cluster, OPERATOR, task).queue(subject.as_ref().unwrap_or(&cluster.name))?;
            store.commit("queueing a restore", change).await?;
        }
        // The images come first, because a VM may need one to start.
        if item.pending == Some(Work::Images) && item.error.is_none() {
            break;
        }
    }
    Ok(Next::Idle)
}

/// Runs the job that restores item `id`.
#[hearth_service::boxed]
pub async fn run(app: &Backups, job: &Job, id: Uuid) -> Result<String, ApiError> {
    let store = app.store();
    loop {
        let item = store.get::<ItemRecord>(&item_key(id)).await?;
        let restore = store.get::<RestoreRecord>(KEY).await?;
        let Some((Stored { value: item, .. }, restore)) = item.zip(restore) else {
            return Err(ApiError::new(
                ErrorKind::DataLoss,
                "a later cluster restore has replaced this one",
            ));
        };
        let Some(work) = item.pending.clone() else {
            return match item.error {
                Some(lost) => Err(ApiError::new(
                    ErrorKind::DataLoss,
                    format!("not restored: {lost}"),
                )),
                None => Ok([vec![format!("restored {}", item.name)], item.not_restored]
                    .concat()
                    .join("; except ")),
            };
        };
        let mut importer = Importer {
            app,
            job,
            source: (restore.value.target.as_str(), &restore.value.backup),
            is_stale: restore.revision <= store.cluster(None).await?.restored_revision,
            item,
        };
        let result = match work {
            Work::Images => importer.images().await,
            Work::Vm {
                project,
                vm,
                start,
                files,
            } => Box::pin(importer.vm(project, vm, start, &files)).await,
            Work::Volume {
                project,
                volume,
                read_only,
            } => Box::pin(importer.volume(project, volume, read_only)).await,
        };
        if let Err(error) = result {
            importer.report(Some(describe(&error))).await?;
            return Err(ApiError::new(ErrorKind::Unavailable, error.message));
        }
    }
}

struct Importer<'a> {
    app: &'a Backups,
    job: &'a Job,
    /// The name of the target and the id of the backup.
    source: (&'a str, &'a str),
    /// Whether Chainfire was restored again after this cluster restore began. A disk that is recorded as
    /// pending may then already have been imported and used, so it must not be overwritten.
    is_stale: bool,
    item: ItemRecord,
}

impl Importer<'_> {
    /// Returns the write that stores `item`, guarded by the leader's term.
    fn change_to(&self, item: &ItemRecord) -> Result<WriteSet, ApiError> {
        Ok(WriteSet {
            guards: vec![self.job.leader.clone()],
            writes: vec![encode(&item_key(item.id), item)?],
        })
    }

    async fn commit(&self, change: WriteSet) -> Result<(), ApiError> {
        self.app
            .store()
            .commit("recording a restore's progress", change)
            .await?
            .then_some(())
            .ok_or_else(contended)
    }

    async fn report(&mut self, error: Option<String>) -> Result<(), ApiError> {
        if self.item.error == error {
            return Ok(());
        }
        self.item.error = error;
        self.commit(self.change_to(&self.item)?).await
    }

    async fn end_as_deleted(&self) -> Result<(), ApiError> {
        let item = ItemRecord {
            pending: None,
            error: Some(format!("{} was deleted", self.item.name)),
            ..self.item.clone()
        };
        self.commit(self.change_to(&item)?).await
    }

    /// Returns the write that marks the item as finished. The first entry of `not_restored` becomes its
    /// error.
    fn done(&self, not_restored: impl IntoIterator<Item = String>) -> Result<WriteSet, ApiError> {
        let not_restored = Vec::from_iter(not_restored);
        let mut item = ItemRecord {
            pending: None,
            error: not_restored.first().cloned(),
            ..self.item.clone()
        };
        item.not_restored.extend(not_restored);
        self.change_to(&item)
    }

    async fn open(&self) -> Result<(Repository, Manifest), ApiError> {
        let repositories = &self.app.repositories;
        let repository = repositories
            .open(&targets::find(self.app.store(), self.source.0).await?.value)
            .await?;
        let backup = repository
            .manifest(&repositories.cluster_namespace().await?, self.source.1)
            .await;
        Ok((repository, backup.map_err(api_error)?))
    }

    async fn images(&mut self) -> Result<(), ApiError> {
        let (repository, backup) = self.open().await?;
        self.report(None).await?;
        let files = self.app.images();
        let mut lost = Vec::new();
        for image in self
            .app
            .store()
            .images()
            .await?
            .into_iter()
            .map(|stored| stored.value)
        {
            let file = image_file(&image.sha256);
            if image.deleting || files.path(&image.sha256).exists() {
                continue;
            }
            if backup.file(&file).is_none() {
                lost.push(format!(
                    "image {}: it is not in the backup; import it again",
                    image.name
                ));
                continue;
            }
            self.job
                .step("restoring", Some(format!("image {}", image.name)))
                .await?;
            let mut is_damaged = false;
            let received = match repository.read_all(&backup, &file).await {
                Ok(contents) => {
                    let contents = contents.inspect(|chunk| {
                        is_damaged |= chunk.as_ref().is_err_and(|error| !error.is_transient())
                    });
                    files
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
                Ok(received) => files
                    .keep(received)
                    .await
                    .map_err(|error| precondition(error.to_string()))?,
                Err(why) if is_damaged => lost.push(format!("image {}: {why}", image.name)),
                Err(why) => return Err(precondition(format!("image {}: {why}", image.name))),
            }
        }
        self.commit(self.done(lost)?).await
    }

    /// Streams `files` into `import` and commits it. Returns a `not_restored` message if the backup is
    /// damaged.
    async fn send(
        &mut self,
        mut import: Import,
        source: &(Repository, Manifest),
        files: &[String],
    ) -> Result<Option<String>, ApiError> {
        self.report(None).await?;
        let sent = async {
            for (index, file) in files.iter().enumerate() {
                let size_bytes = source.1.file(file).map_or(0, |file| file.size_bytes);
                let mut chunks = source.0.read(&source.1, file).await.map_err(api_error)?;
                while let Some(chunk) = chunks.next().await {
                    let (offset, data) = chunk.map_err(api_error)?;
                    import.write(index, offset, data).await?;
                    self.job.progress("restoring", offset, size_bytes).await;
                }
            }
            import.commit().await
        };
        match sent.await {
            Err(error) if error.kind == ErrorKind::DataLoss => {
                Ok(Some(format!("the data of {}: {}", self.item.name, error.message)))
            }
            sent => sent.map(|()| None),
        }
    }

    fn skipped(&self) -> String {
        format!(
            "the data of {}: Chainfire was restored before its import was recorded, so it is kept as it is; check it, and restore it again if it is empty",
            self.item.name
        )
    }

    /// Imports the VM's disks. Returns a message if they were not restored.
    async fn import_vm(&mut self, view: &VmView, files: &[String]) -> Result<Option<String>, ApiError> {
        if self.is_stale {
            return Ok(Some(self.skipped()));
        }
        let vm = &view.record.value;
        if !view.node_alive {
            return Err(precondition(format!("waiting for node {}", vm.placed.node)));
        }
        let source = self.open().await?;
        let items = files
            .iter()
            .map(|file| Some((item_of(vm, file)?, source.1.file(file)?.size_bytes)));
        let items: Vec<_> = items
            .collect::<Option<_>>()
            .ok_or_else(|| precondition("the VM's volumes have changed"))?;
        let import = self.app.hub().import_vm(vm, &items).await?;
        self.send(import, &source, files).await
    }

    /// Imports a detached volume. Returns a message if its data was not restored.
    async fn import_volume(&mut self, record: &VolumeRecord) -> Result<Option<String>, ApiError> {
        if self.is_stale {
            return Ok(Some(self.skipped()));
        }
        if let Some(node) = &record.volume.node
            && !self
                .app
                .store()
                .nodes()
                .await?
                .iter()
                .any(|known| known.alive && known.name.as_str() == node)
        {
            return Err(precondition(format!("waiting for node {node}")));
        }
        let source = self.open().await?;
        let (volume, Opener::Node(node)) = open_volume(self.app, record).await? else {
            return Err(precondition("the volume is attached; detach it"));
        };
        let import = self.app.hub().import_volume(&volume, &node).await?;
        self.send(import, &source, &[volume_file(record.id)]).await
    }

    /// Imports a VM's disks. Then releases its hold and finishes the item in one transaction, so that a disk
    /// is never imported again after the VM could have run.
    async fn vm(
        &mut self,
        project: ProjectId,
        id: VmId,
        start: bool,
        files: &[String],
    ) -> Result<(), ApiError> {
        let store = self.app.store();
        let view = store.vm(project, id).await?;
        let Some(view) = view.filter(|view| view.record.value.desired != Desired::Deleted) else {
            return self.end_as_deleted().await;
        };
        let lost = self.import_vm(&view, files).await?;
        let now = store
            .get::<VmRecord>(&keys::vm(project, id))
            .await?
            .ok_or_else(contended)?;
        let starts = start
            && lost.is_none()
            && now.value.desired == Desired::Stopped
            && !now.value.is_start_cancelled();
        let mut released = if starts {
            DesiredState::power(&now.value, Desired::Running, false).of(&now.value)
        } else if self.is_stale {
            // Keep the generation, so that the record can still catch up with the newer state on its node.
            now.value.clone()
        } else {
            DesiredState::now(&now.value).of(&now.value)
        };
        released.hold = None;
        store
            .change_desired(&now, &released, self.done(lost)?)
            .await?
            .then_some(())
            .ok_or_else(contended)
    }

    async fn volume(&mut self, project: ProjectId, id: VolumeId, read_only: bool) -> Result<(), ApiError> {
        let store = self.app.store();
        let Some(stored) = store
            .volume(project, id)
            .await?
            .filter(|stored| !stored.value.volume.deleting)
        else {
            return self.end_as_deleted().await;
        };
        let lost = self.import_volume(&stored.value).await?;
        let mut now = store.volume(project, id).await?.ok_or_else(contended)?;
        now.value.volume.frozen = read_only;
        now.value.volume.trouble = lost.clone();
        let key = keys::volume(project, id);
        let mut change = self.done(lost)?;
        change.guards.push(unchanged(&key, now.revision));
        change.writes.push(encode(&key, &now.value)?);
        self.commit(change).await
    }
}

/// The inverse of [`item_file`].
fn item_of(vm: &VmRecord, file: &str) -> Option<Item> {
    if let Some(name) = file.strip_prefix(&state_prefix(vm.id)) {
        return Some(Item::State(name.to_owned()));
    }
    let volumes = vm.volumes.iter().map(|volume| Item::Volume(volume.id));
    std::iter::once(Item::Root)
        .chain(volumes)
        .find(|item| item_file(vm, item) == file)
}
