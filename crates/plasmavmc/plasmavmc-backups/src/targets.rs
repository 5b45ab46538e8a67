//! API handlers for backup targets: the directories and S3 buckets that hold repositories. Cluster
//! administrators manage them; a project sees only the names of those that are offered to it. A repository is
//! divided into namespaces, each with its own backups and its own garbage collection.
//!
//! A target's secrets are stored sealed, that is, encrypted with the cluster's seal key. The handlers that
//! write run inside `IdempotentRequest::run`. An attempt returns `Ok(None)` if its transaction lost a race,
//! and is then repeated.

use std::collections::BTreeSet;

use chainfire_client::{Compare, Op, Txn};
use hearth_backup::{Repository, Sealer};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, ProjectId};
use iam_client::OpContext;
use plasmavmc_client::backups::{
    BackupGarbageCollection, BackupSecret, BackupTarget, BackupTargetCheck, BackupTargetCreate,
    BackupTargetUpdate,
};
use plasmavmc_store::backup_integrity::integrity_prefix;
use plasmavmc_store::backups::{
    self, CollectionRecord, TargetLocation, TargetRecord, collection_key, garbage_key, target_key,
};
use plasmavmc_store::db::codec::VERSION;
use plasmavmc_store::time::{now_ms, rfc3339};
use plasmavmc_store::{Store, Stored, encode, unchanged, while_doing};
use plasmavmc_vms::app::idempotency::{IdempotencyKey, IdempotentRequest};
use plasmavmc_vms::error::{invalid, precondition};
use uuid::Uuid;

use crate::name::parse_name;
use crate::repositories::{Secrets, api_error, with_target_timeout};
use crate::target_lookup::{MANAGE_PERMISSION, find};
use crate::{Backups, location, probe};

const MAX_TARGETS: usize = 32;
const MAX_PROJECTS: usize = 1000;
const MAX_SECRET_BYTES: usize = 1024;
/// Minimum bandwidth limit. At a lower rate, concurrent jobs would wait so long for a chunk that their
/// transfers time out.
const MIN_BYTES_PER_S: u64 = 1 << 20;
const NO_BANDWIDTH_LIMIT: u64 = 0;
/// Maximum size of a serialized location, most of which is a CA certificate.
const MAX_LOCATION_BYTES: usize = 64 << 10;
/// The project of an idempotency key. Targets belong to no project, so their keys are cluster-wide.
const NO_PROJECT: Option<ProjectId> = None;

/// Returns the fields of a target that a project may see.
fn project_view(target: &TargetRecord) -> BackupTarget {
    let mut view = BackupTarget::default();
    view.name = target.name.to_string();
    let kind = match target.location {
        TargetLocation::Directory(_) => "directory",
        TargetLocation::S3(_) => "s3",
    };
    view.kind = kind.to_owned();
    view.all_projects = target.projects.is_none();
    view.created_at = rfc3339(target.created_at_ms);
    view
}

/// Returns all details of a target, for cluster administrators.
async fn admin_view(app: &Backups, store: &Store, target: &TargetRecord) -> Result<BackupTarget, ApiError> {
    let mut view = project_view(target);
    view.location = Some(location::display_location(&target.location));
    view.upload_limit = limit_view(target.upload_limit);
    view.download_limit = limit_view(target.download_limit);
    if let Some(ids) = &target.projects {
        let existing_projects = ids.iter().filter_map(|id| app.authorizer().project_by_id(*id));
        view.projects = existing_projects
            .map(|project| project.name.to_string())
            .collect();
    }

    let garbage_marks = store
        .client()
        .list(garbage_marks_prefix(&target.name))
        .await
        .map_err(while_doing("reading a backup target"))?;
    view.gc_pending = !garbage_marks.kvs.is_empty();
    let last_collection = store
        .get::<CollectionRecord>(&collection_key(&target.name))
        .await?;
    view.last_gc = last_collection.map(|Stored { value, .. }| {
        let mut gc = BackupGarbageCollection::default();
        gc.ended_at = rfc3339(value.ended_at_ms);
        gc.freed_bytes = value.freed_bytes;
        gc.error = value.error;
        gc
    });
    Ok(view)
}

fn limit_view(bytes_per_s: u64) -> Option<u64> {
    if bytes_per_s == NO_BANDWIDTH_LIMIT {
        None
    } else {
        Some(bytes_per_s)
    }
}

/// Each namespace of the target's repository that awaits garbage collection has a key below this prefix.
fn garbage_marks_prefix(target: &Name) -> String {
    let any_namespace = "";
    garbage_key(target, any_namespace)
}

fn project_ids(app: &Backups, names: &[String]) -> Result<BTreeSet<ProjectId>, ApiError> {
    if names.len() > MAX_PROJECTS {
        return Err(invalid(format!(
            "a backup target can name at most {MAX_PROJECTS} projects"
        ))
        .hint("offer it to all projects"));
    }
    let mut ids = BTreeSet::new();
    for name in names {
        let project = name.parse().ok().and_then(|name| app.authorizer().project(&name));
        let Some(project) = project else {
            return Err(invalid(format!("project `{name}` not found"))
                .hint("list projects with `hearth project list`"));
        };
        ids.insert(project.id);
    }
    Ok(ids)
}

/// Returns the `requested` limit, or else the `current` one, in bytes per second.
fn validate_bandwidth_limit(requested: Option<u64>, current: u64) -> Result<u64, ApiError> {
    let limit = requested.unwrap_or(current);
    if limit != NO_BANDWIDTH_LIMIT && limit < MIN_BYTES_PER_S {
        return Err(invalid(format!(
            "a bandwidth limit of {limit} bytes per second is too low"
        ))
        .hint("use at least 1MiB, or 0 for no limit"));
    }
    Ok(limit)
}

fn check_secrets(location: &TargetLocation, secrets: &Secrets) -> Result<(), ApiError> {
    let needs_credentials = matches!(location, TargetLocation::S3(_));
    if needs_credentials != secrets.s3.is_some() {
        return Err(invalid(
            "an S3 target needs credentials, and a directory target takes none",
        ));
    }
    let mut fields = vec![("passphrase", secrets.passphrase.expose())];
    if let Some(s3) = &secrets.s3 {
        fields.extend([
            ("S3 access key", s3.access_key.as_str()),
            ("S3 secret key", s3.secret_key.expose()),
        ]);
    }
    for (field, text) in fields {
        if text.is_empty() || text.len() > MAX_SECRET_BYTES {
            return Err(invalid(format!(
                "the {field} must have 1 to {MAX_SECRET_BYTES} bytes"
            )));
        }
    }
    Ok(())
}

fn requested_location(request: &BackupTargetCreate) -> Result<TargetLocation, ApiError> {
    let location = match (&request.directory, &request.s3) {
        (Some(directory), None) => TargetLocation::Directory(directory.into()),
        (None, Some(bucket)) => TargetLocation::S3(bucket.clone()),
        _ => {
            return Err(invalid(
                "a backup target needs either a directory or an S3 bucket",
            ));
        }
    };
    let is_within_limit = serde_json::to_vec(&location).is_ok_and(|json| json.len() <= MAX_LOCATION_BYTES);
    if !is_within_limit {
        return Err(invalid(
            "the location of a backup target, with its CA certificate, is limited to 64 KiB",
        ));
    }
    Ok(location)
}

/// Checks that the repository is writable and, for a directory, that no server has a separate copy.
async fn test_repository(
    app: &Backups,
    repository: &Repository,
    location: &TargetLocation,
) -> Result<probe::Sharing, ApiError> {
    // Begin a backup in the namespace `check`, and abort it. That writes, lists and deletes a lock.
    repository
        .begin("check", &Uuid::now_v7().to_string())
        .await
        .map_err(api_error)?
        .abort()
        .await;
    match (location, app.repositories.servers()) {
        (TargetLocation::Directory(directory), Some(servers)) => {
            probe::check_shared(servers, directory, repository.id()).await
        }
        _ => Ok(probe::Sharing::default()),
    }
}

fn unshared_directory_warning(app: &Backups) -> Option<String> {
    let address = app.repositories.servers()?.own_address.ip();
    Some(format!(
        "the directory is on the machine at {address}, and other nodes use it from there; the backups are lost with that machine"
    ))
}

/// Fails if the name of a new target is taken, or if the cluster has reached its limit of targets.
fn check_can_add(name: &Name, existing_targets: &[Stored<TargetRecord>]) -> Result<(), ApiError> {
    if existing_targets.iter().any(|other| other.value.name == *name) {
        return Err(ApiError::new(
            ErrorKind::AlreadyExists,
            format!("backup target `{name}` already exists"),
        )
        .hint("choose another name, or change it with `hearth backup target update`"));
    }
    if existing_targets.len() >= MAX_TARGETS {
        let message = format!("the cluster has reached its limit of {MAX_TARGETS} backup targets");
        return Err(ApiError::new(ErrorKind::ResourceExhausted, message).hint("delete unused targets"));
    }
    Ok(())
}

#[hearth_service::boxed]
pub async fn create(
    app: &Backups,
    ctx: &OpContext,
    request: &BackupTargetCreate,
    key: &IdempotencyKey,
) -> Result<BackupTarget, ApiError> {
    let store = app.authorize_in_cluster(ctx, MANAGE_PERMISSION)?;
    let name = parse_name(&request.name)?;
    let location = requested_location(request)?;
    let secrets = Secrets {
        passphrase: request.passphrase.clone(),
        s3: request.s3_credentials.clone(),
    };
    check_secrets(&location, &secrets)?;
    let named_projects = project_ids(app, &request.projects)?;
    // In the record, `None` offers the target to all projects.
    let projects = if named_projects.is_empty() {
        None
    } else {
        Some(named_projects)
    };
    let upload_limit = validate_bandwidth_limit(request.upload_limit, NO_BANDWIDTH_LIMIT)?;
    let download_limit = validate_bandwidth_limit(request.download_limit, NO_BANDWIDTH_LIMIT)?;

    // The secrets are left out, because the request's digest is stored and would allow guessing them.
    let idempotent = IdempotentRequest::new(
        store,
        NO_PROJECT,
        key,
        "create_backup_target",
        &(&name, &location, &projects),
    )?;
    idempotent
        .run(|| async {
            let existing_targets = store.backup_targets().await?;
            check_can_add(&name, &existing_targets)?;

            // Open and test the repository before anything is stored.
            let (repository, location, warnings) = with_target_timeout(&name, async {
                let (location, mut warnings) =
                    location::validate_new_location(app, &location, &secrets, &existing_targets).await?;
                let repository = app.repositories.open_or_create(&location, &secrets).await?;
                let sharing = test_repository(app, &repository, &location).await?;
                if !sharing.lacking.is_empty() {
                    warnings.extend(unshared_directory_warning(app));
                }
                Ok((repository, location, warnings))
            })
            .await?;
            if let Some(other) = existing_targets
                .iter()
                .find(|other| other.value.repository == repository.id())
            {
                let message = format!(
                    "backup target `{}` already uses that repository",
                    other.value.name
                );
                return Err(ApiError::new(ErrorKind::AlreadyExists, message)
                    .hint("use that target, or delete it first"));
            }

            let target = TargetRecord {
                version: VERSION,
                name: name.clone(),
                repository: repository.id().to_owned(),
                location,
                secrets: app.repositories.seal(&name, &secrets).await?,
                projects: projects.clone(),
                upload_limit,
                download_limit,
                created_at_ms: now_ms(),
            };
            let mut response = admin_view(app, store, &target).await?;
            response.warnings = warnings;
            let mut change = idempotent.write_set(&response)?;
            change.guards.push(Compare::absent(target_key(&name)));
            change.writes.push(encode(&target_key(&name), &target)?);
            let committed = store.commit("adding a backup target", change).await?;
            Ok(if committed { Some(response) } else { None })
        })
        .await
}

/// Updates a target after a restore of the cluster, with the location and secrets that the administrator gave
/// to that restore. `sealed_request` holds them as the JSON of a `BackupTargetCreate`. It can be opened only
/// with the `seal_label` with which it was sealed.
pub(super) async fn relocate(
    store: &Store,
    repositories: &crate::Repositories,
    seal_label: &str,
    sealed_request: &str,
) -> Result<Name, ApiError> {
    let plaintext = Sealer::new(repositories.seal_key().await?).open(seal_label, sealed_request);
    let request: BackupTargetCreate = plaintext
        .and_then(|json| serde_json::from_slice(&json).ok())
        .ok_or_else(|| precondition("the restore was sealed with another seal key"))?;
    let mut target = find(store, &request.name).await?.value;
    target.location = requested_location(&request)?;
    let secrets = Secrets {
        passphrase: request.passphrase,
        s3: request.s3_credentials,
    };
    target.secrets = repositories.seal(&target.name, &secrets).await?;
    let put = Txn::new().then([encode(&target_key(&target.name), &target)?]);
    store.txn("relocating a backup target", put).await?;
    Ok(target.name)
}

#[hearth_service::boxed]
pub async fn list(app: &Backups, ctx: &OpContext) -> Result<Vec<BackupTarget>, ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.backuptarget.list")?;
    let mut views = Vec::new();
    for target in store.backup_targets().await? {
        views.push(admin_view(app, store, &target.value).await?);
    }
    Ok(views)
}

#[hearth_service::boxed]
pub async fn list_in_project(
    app: &Backups,
    ctx: &OpContext,
    project: &str,
) -> Result<Vec<BackupTarget>, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.backuptarget.list", project)?;
    let targets = scope.store.backup_targets().await?;
    let offered = targets
        .iter()
        .filter(|target| target.value.is_offered_to(scope.project.id));
    let views = offered.map(|target| {
        let mut view = project_view(&target.value);
        if !view.all_projects {
            view.projects.push(scope.project.name.to_string());
        }
        view
    });
    Ok(views.collect())
}

#[hearth_service::boxed]
pub async fn get(app: &Backups, ctx: &OpContext, name: &str) -> Result<BackupTarget, ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.backuptarget.list")?;
    admin_view(app, store, &find(store, name).await?.value).await
}

#[hearth_service::boxed]
pub async fn update(
    app: &Backups,
    ctx: &OpContext,
    name: &str,
    update: &BackupTargetUpdate,
    key: &IdempotencyKey,
) -> Result<BackupTarget, ApiError> {
    let store = app.authorize_in_cluster(ctx, MANAGE_PERMISSION)?;
    // The secrets are left out, because the request's digest is stored and would allow guessing them.
    let access_key = update.s3_credentials.as_ref().map(|s3| &s3.access_key);
    let non_secret_fields = (
        name,
        update.all_projects,
        &update.projects,
        access_key,
        update.passphrase.is_some(),
        &update.directory,
        (update.upload_limit, update.download_limit),
    );
    let idempotent =
        IdempotentRequest::new(store, NO_PROJECT, key, "update_backup_target", &non_secret_fields)?;
    idempotent
        .run(|| async {
            let Stored {
                value: mut target,
                revision,
            } = find(store, name).await?;

            update_offered_projects(app, &mut target, update)?;
            target.upload_limit = validate_bandwidth_limit(update.upload_limit, target.upload_limit)?;
            target.download_limit = validate_bandwidth_limit(update.download_limit, target.download_limit)?;
            if let Some(directory) = &update.directory {
                change_directory(app, store, &mut target, directory.into()).await?;
            }
            // `update_secrets` opens the repository, so it also tests a new directory.
            if update.directory.is_some() || update.s3_credentials.is_some() || update.passphrase.is_some() {
                target.secrets =
                    with_target_timeout(&target.name, update_secrets(app, &target, update)).await?;
            }

            let response = admin_view(app, store, &target).await?;
            let mut change = idempotent.write_set(&response)?;
            change.guards.push(unchanged(&target_key(&target.name), revision));
            change.writes.push(encode(&target_key(&target.name), &target)?);
            let committed = store.commit("changing a backup target", change).await?;
            Ok(if committed { Some(response) } else { None })
        })
        .await
}

/// Applies `all_projects` and `projects`. In the record, `None` offers the target to all projects.
fn update_offered_projects(
    app: &Backups,
    target: &mut TargetRecord,
    update: &BackupTargetUpdate,
) -> Result<(), ApiError> {
    let was_offered_to_all = target.projects.is_none();
    if update.all_projects == Some(true) {
        if update.projects.is_some() {
            return Err(invalid("give either `all_projects` or `projects`"));
        }
        target.projects = None;
    } else if let Some(projects) = &update.projects {
        target.projects = Some(project_ids(app, projects)?);
    } else if update.all_projects == Some(false) && was_offered_to_all {
        // The offer to all projects is withdrawn, and no project is named instead.
        target.projects = Some(BTreeSet::new());
    }
    Ok(())
}

/// Points a directory target at another directory. Fails if that directory is volatile (temporary storage),
/// or while a job uses the target.
async fn change_directory(
    app: &Backups,
    store: &Store,
    target: &mut TargetRecord,
    directory: std::path::PathBuf,
) -> Result<(), ApiError> {
    if matches!(target.location, TargetLocation::S3(_)) {
        return Err(invalid("an S3 target has no directory").hint("delete it, and create a directory target"));
    }
    target.location = TargetLocation::Directory(directory);
    let volatility = with_target_timeout(&target.name, app.repositories.volatility(&target.location)).await?;
    if let Some(volatility) = volatility {
        return Err(location::volatile_location_error(&target.location, volatility));
    }
    check_no_running_jobs(store, &target.name).await
}

/// Tests the updated secrets and returns them sealed. Changes the repository's passphrase if the new one does
/// not open it.
async fn update_secrets(
    app: &Backups,
    target: &TargetRecord,
    update: &BackupTargetUpdate,
) -> Result<String, ApiError> {
    let repositories = &app.repositories;
    let old_secrets = repositories.unseal(target).await?;
    let secrets_with = |passphrase: &BackupSecret| Secrets {
        passphrase: passphrase.clone(),
        s3: update.s3_credentials.clone().or_else(|| old_secrets.s3.clone()),
    };
    let new_passphrase = update.passphrase.as_ref().unwrap_or(&old_secrets.passphrase);
    let new_secrets = secrets_with(new_passphrase);
    check_secrets(&target.location, &new_secrets)?;

    // The repository may already have the new passphrase, if another cluster changed it or an earlier attempt
    // was interrupted.
    match repositories.open_with_secrets(target, &new_secrets).await {
        // A wrong passphrase is reported as `InvalidArgument`. The repository still has the old one.
        Err(error) if error.kind == ErrorKind::InvalidArgument && update.passphrase.is_some() => {
            let repository = repositories
                .open_with_secrets(target, &secrets_with(&old_secrets.passphrase))
                .await?;
            repository
                .change_passphrase(new_secrets.passphrase.expose())
                .await
                .map_err(api_error)?;
        }
        Err(error) => return Err(error),
        Ok(repository) => {
            test_repository(app, &repository, &target.location).await?;
        }
    }
    repositories.seal(&target.name, &new_secrets).await
}

#[hearth_service::boxed]
pub async fn check(app: &Backups, ctx: &OpContext, name: &str) -> Result<BackupTargetCheck, ApiError> {
    let store = app.authorize_in_cluster(ctx, MANAGE_PERMISSION)?;
    let target = find(store, name).await?.value;
    with_target_timeout(&target.name, async {
        let repositories = &app.repositories;
        let repository = repositories
            .open_with_secrets(&target, &repositories.unseal(&target).await?)
            .await?;
        let mut check = BackupTargetCheck::default();
        let sharing = test_repository(app, &repository, &target.location).await?;
        check.unchecked_servers = sharing.unchecked.iter().map(ToString::to_string).collect();
        for namespace in repository.namespaces().await.map_err(api_error)? {
            check.backups += repository.ids(&namespace).await.map_err(api_error)?.len() as u64;
        }
        Ok(check)
    })
    .await
}

#[hearth_service::boxed]
pub async fn collect_garbage(app: &Backups, ctx: &OpContext, name: &str) -> Result<BackupTarget, ApiError> {
    let store = app.authorize_in_cluster(ctx, MANAGE_PERMISSION)?;
    let target = find(store, name).await?.value;
    // A cluster that was restored as a test (a drill) must not write to the original's repositories.
    app.repositories.check_not_drill()?;
    let list_namespaces = async {
        let repository = app.repositories.open(&target).await?;
        repository.namespaces().await.map_err(api_error)
    };
    for namespace in with_target_timeout(&target.name, list_namespaces).await? {
        store.request_garbage_collection(&target.name, &namespace).await?;
    }
    admin_view(app, store, &target).await
}

#[hearth_service::boxed]
pub async fn delete(
    app: &Backups,
    ctx: &OpContext,
    name: &str,
    key: &IdempotencyKey,
) -> Result<(), ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.backuptarget.delete")?;
    let idempotent = IdempotentRequest::new(store, NO_PROJECT, key, "delete_backup_target", &name)?;
    idempotent
        .run(|| async {
            // The listing is needed only for the store's current revision.
            let listing = store.client().list(backups::TARGETS).await;
            let revision_before_checks = listing.map_err(while_doing("reading backup targets"))?.revision;

            let target = find(store, name).await?.value;
            check_unused_by_projects(app, store, &target.name).await?;
            // The schedule and jobs of the cluster's own backups can use the target too.
            crate::cluster::api::check_unused(store, &target.name).await?;

            // The checks hold only if no target or schedule was written, and no job was created, since they
            // began. Targets and schedules are all below `BACKUPS_PREFIX`.
            let first_newer_revision = revision_before_checks + 1;
            let no_target_or_schedule_written = Compare::mod_revision(backups::BACKUPS_PREFIX)
                .with_prefix()
                .less(first_newer_revision);
            let no_job_created = Compare::create_revision(plasmavmc_store::jobs::JOBS)
                .with_prefix()
                .less(first_newer_revision);

            let mut change = idempotent.write_set(&())?;
            change
                .guards
                .extend([no_target_or_schedule_written, no_job_created]);
            change.writes.extend([
                Op::delete(target_key(&target.name)),
                location::record_former_target(&target),
                Op::delete(collection_key(&target.name)),
                Op::delete_prefix(garbage_marks_prefix(&target.name)),
                Op::delete_prefix(integrity_prefix(&target.name)),
            ]);
            let committed = store.commit("deleting a backup target", change).await?;
            Ok(if committed { Some(()) } else { None })
        })
        .await
}

/// Fails if a schedule of an existing project, or a running job, uses the target.
async fn check_unused_by_projects(app: &Backups, store: &Store, target: &Name) -> Result<(), ApiError> {
    for Stored { value: schedule, .. } in store.backup_schedules(None).await? {
        if let Some(project) = app.authorizer().project_by_id(schedule.project_id)
            && schedule.targets().any(|used| used == target)
        {
            let message = format!(
                "backup schedule `{}` of project `{}` uses target `{target}`",
                schedule.name, project.name
            );
            return Err(precondition(message).hint("delete that schedule, or give it another target"));
        }
    }
    check_no_running_jobs(store, target).await
}

async fn check_no_running_jobs(store: &Store, target: &Name) -> Result<(), ApiError> {
    let jobs_of_all_projects = store.backup_jobs(None).await?;
    match jobs_of_all_projects
        .iter()
        .find(|job| job.targets().any(|used| used == target))
    {
        Some(job) => Err(precondition(format!(
            "operation {} of project `{}` uses target `{target}`",
            job.id, job.project
        ))
        .hint("wait for it, or cancel it with `hearth backup cancel`")),
        None => Ok(()),
    }
}
