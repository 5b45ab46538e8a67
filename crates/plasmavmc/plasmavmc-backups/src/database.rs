//! Backups of a project's FlareDB databases. The server reads them with its node's operator certificate.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;

use flaredb_client::backup::{BackupError, KeyspaceHandle, save};
use flaredb_client::wire::own::{Database, DatabaseState};
use flaredb_client::{KeyspaceId, Pd};
use hearth_backup::{BackupWriter, CHUNK_BYTES, scratch_file};
use hearth_node::Layout;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::chain;
use hearth_service::tls::Identity;
use hearth_types::{Name, ProjectId};
use iam_client::{Attributes, OpContext, ResourceRef};
use plasmavmc_client::backups::{BackupCreate, BackupJob};
use plasmavmc_store::backups::TargetRecord;
use plasmavmc_store::jobs::backup::{BackupTask, SavedDatabase};
use plasmavmc_store::jobs::{JobRecord, Task};
use plasmavmc_vms::Scope;
use plasmavmc_vms::app::idempotency::IdempotentRequest;
use plasmavmc_vms::error::{invalid, precondition};

use crate::jobs::context::Job;
use crate::metadata::{DATABASE_PREFIX, Metadata};
use crate::repositories::api_error;
use crate::{Backups, cluster, jobs, target_lookup};

/// The databases of one project, and the FlareDB connection with which to read them.
pub(crate) struct Databases {
    layout: Layout,
    identity: Identity,
    /// The client of FlareDB's placement driver.
    pd: Pd,
    databases: Vec<Database>,
}

fn unavailable(error: &flaredb_client::Error) -> ApiError {
    ApiError::new(
        ErrorKind::Unavailable,
        format!("cannot read FlareDB: {}", chain(error)),
    )
    .hint("see `hearth db status`")
}

impl Databases {
    /// Connects to FlareDB and lists the project's databases, except those that are being deleted.
    #[hearth_service::boxed]
    pub(crate) async fn load(app: &Backups, project: ProjectId) -> Result<Self, ApiError> {
        let layout = cluster::node::layout(app)?;
        let identity = cluster::node::load_identity(&layout, layout.database_operator())?;
        let pd = Pd::connect(&layout.placement_drivers(), Some(identity.clone()))
            .map_err(|error| unavailable(&error))?;
        let mut databases = pd.databases().await.map_err(|error| unavailable(&error))?;
        let project = project.to_string();
        databases.retain(|database| {
            database.state() != DatabaseState::Deleting
                && database.project.as_ref().is_some_and(|owner| owner.id == project)
        });
        Ok(Self {
            layout,
            identity,
            pd,
            databases,
        })
    }

    pub(crate) fn find(&self, name: &str) -> Result<SavedDatabase, ApiError> {
        let matching_database = self
            .databases
            .iter()
            .find(|database| database.name == name)
            .ok_or_else(|| {
                ApiError::new(
                    ErrorKind::NotFound,
                    format!("database `{name:.70}` not found in this project"),
                )
                .hint("list databases with `hearth db list`")
            })?;
        Ok(SavedDatabase {
            name: matching_database.name.clone(),
            keyspace: matching_database.keyspace,
        })
    }
}

/// Checks that the caller may read the database's keys, which is required to back it up or to download its
/// backup.
pub(crate) fn authorize(
    ctx: &OpContext,
    project: ProjectId,
    database: &SavedDatabase,
) -> Result<(), ApiError> {
    let resource = ResourceRef::Child {
        project,
        kind: "database",
        id: database.keyspace.to_string(),
    };
    ctx.check_with(
        "db.key.read",
        &resource,
        Attributes {
            name: Some(&database.name),
            tags: None,
        },
    )?;
    Ok(())
}

/// Returns the name under which operations list a database backup. Falls back to the project's name, because
/// a database name need not be a valid resource name.
pub(crate) fn operation_subject(database: &str, project: &Name) -> Name {
    database.parse().unwrap_or_else(|_| project.clone())
}

/// Returns a job that takes a new backup and belongs to no VM.
pub(crate) fn new_job(scope: &Scope<'_>, target: &TargetRecord, task: BackupTask) -> JobRecord {
    jobs::new_job(scope, target, None, None, Task::Backup(task))
}

/// Queues a backup of the database `name`. Returns `None` if the transaction lost a race and must be retried.
#[hearth_service::boxed]
pub(crate) async fn queue_backup(
    app: &Backups,
    ctx: &OpContext,
    scope: &Scope<'_>,
    idempotent: &IdempotentRequest<'_>,
    name: &str,
    request: &BackupCreate,
) -> Result<Option<BackupJob>, ApiError> {
    if !request.vm.is_empty() || !request.exclude_volumes.is_empty() {
        return Err(invalid(
            "a backup of a database takes neither a VM nor volumes to exclude",
        ));
    }
    let database = Databases::load(app, scope.project.id).await?.find(name)?;
    authorize(ctx, scope.project.id, &database)?;
    let target = target_lookup::choose(scope, request.target.as_deref())
        .await?
        .value;
    jobs::check_queue_capacity(scope).await?;
    crate::quota::precheck(app, &target, scope.project.id).await?;
    let task = BackupTask {
        description: request.description.clone(),
        database: Some(database),
        ..BackupTask::default()
    };
    let job = new_job(scope, &target, task);
    let subject = operation_subject(name, &scope.project.name);
    let mut response = jobs::accepted_response(&job, &subject);
    // The response names its subject in `vm`, which does not apply to a database.
    response.vm.clear();
    let change = idempotent
        .write_set(&response)?
        .and(jobs::queue(&job, ctx.actor().name(), &subject)?);
    let committed = scope.store.commit("queueing a backup", change).await?;
    Ok(committed.then_some(response))
}

/// Dumps a database and adds the dump to the backup. The name and the keyspace must both match: a database
/// that was recreated under the same name is not the one that the request was authorized for.
#[hearth_service::boxed]
pub(crate) async fn write_backup(
    job: &Job,
    task: &BackupTask,
    requested: &SavedDatabase,
    writer: &mut BackupWriter,
) -> Result<Metadata, ApiError> {
    let Databases {
        layout,
        identity,
        pd,
        databases,
    } = Databases::load(&job.app, job.record.project_id).await?;
    let database = databases
        .iter()
        .find(|database| database.keyspace == requested.keyspace && database.name == requested.name)
        .ok_or_else(|| precondition("the database was deleted, or moved to another project"))?;
    let mut metadata = Metadata::new(
        &job.record.project,
        &operation_subject(&requested.name, &job.record.project),
        task,
    );
    job.step("copying", None).await?;
    let file = dump(&layout, &pd, &identity, database).await?;
    metadata.read_bytes = file.metadata().map_or(0, |file| file.len());
    metadata.consistency = "transaction".to_owned();
    writer
        .add_file(&format!("{DATABASE_PREFIX}{}", requested.name), file)
        .await
        .map_err(api_error)?;
    Ok(metadata)
}

/// Writes a database to a temporary file, in the format of `hearth db backup`.
#[hearth_service::boxed]
pub(crate) async fn dump(
    layout: &Layout,
    pd: &Pd,
    identity: &Identity,
    database: &Database,
) -> Result<File, ApiError> {
    let keyspace = KeyspaceHandle {
        pd: pd.clone(),
        identity: Some(identity.clone()),
        keyspace: KeyspaceId(database.keyspace),
    };
    let directory = layout.state_dir("plasmavmc");
    let file = scratch_file(&directory).map_err(api_error)?;
    let checked_file = SpaceCheckedWriter {
        file: &file,
        directory: &directory,
    };
    let writer = BufWriter::with_capacity(CHUNK_BYTES, checked_file);
    let ignore_progress = |_| {};
    let result = save(&keyspace, database, writer, ignore_progress).await;
    match result {
        Ok(_) => Ok(file),
        Err(BackupError::Database(error)) => Err(unavailable(&error)),
        Err(error) => Err(precondition(chain(&error))
            .hint("the control-plane machine needs free space for a temporary copy of the database")),
    }
}

/// Writes to a file, and fails once the file system of the given directory is down to its free-space reserve.
struct SpaceCheckedWriter<'a> {
    file: &'a File,
    directory: &'a Path,
}

impl Write for SpaceCheckedWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // The first write is not checked, so that small databases are still backed up when the disk is nearly
        // full.
        if self.file.metadata()?.len() > 0 {
            hearth_disk::check_free_space(self.directory)?;
        }
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

#[cfg(test)]
mod tests;
