//! Lists, looks up and deletes backups, and decides which of them a caller may see.
//!
//! A target is a directory or S3 bucket that holds a repository, in which each project has a namespace.
//!
//! A project sees its own namespace on the targets that are offered to it. A cluster administrator can access
//! every backup by id. An administrator's lists also include foreign backups: those whose project does not
//! exist in this cluster.
//!
//! A schedule's copy has the id of its original, so one id may be on several targets.

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use hearth_api::Pagination;
use hearth_backup::{BackupError, Manifest, Repository};
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::{OpContext, ResourceRef};
use plasmavmc_client::backups::cluster::format::NAMESPACE_PREFIX;
use plasmavmc_client::backups::{
    Backup, BackupDisk, BackupFilter, BackupList, BackupLocator, BackupVerification,
};
use plasmavmc_client::integrity::Integrity;
use plasmavmc_store::Stored;
use plasmavmc_store::backup_integrity::IntegrityRecord;
use plasmavmc_store::backups::TargetRecord;
use plasmavmc_store::time::rfc3339;
use plasmavmc_vms::Scope;
use plasmavmc_vms::app::idempotency::IdempotencyKey;
use plasmavmc_vms::error::{describe_error, precondition};
use uuid::Uuid;

use crate::metadata::{Metadata, ROOT_FILE};
use crate::repositories::{api_error, with_target_timeout};
use crate::{Backups, cluster, integrity, target_lookup};

/// The backups that a caller can access from a project.
pub(super) struct Catalog<'a> {
    app: &'a Backups,
    scope: &'a Scope<'a>,
    is_admin: bool,
    ctx: &'a OpContext,
}

/// A backup's location, and its manifest or the error from reading a damaged one.
pub(super) struct LocatedBackup {
    pub(super) target: Stored<TargetRecord>,
    pub(super) repository: Repository,
    /// The `PROJECT/NAME` of the selected VM, if this is a cluster backup.
    pub(super) from_vm: Option<String>,
    namespace: String,
    manifest: Result<Manifest, BackupError>,
    is_copy: bool,
}

/// Which backup a request means if it names no target, and several have the id.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Preference {
    Original,
    /// The original, unless it is known to be corrupt and a copy is not.
    Intact,
}

impl LocatedBackup {
    pub(super) fn manifest_and_metadata(&self) -> Result<(&Manifest, Metadata), ApiError> {
        let manifest = self
            .manifest
            .as_ref()
            .map_err(|error| precondition(error.to_string()))?;
        Ok((manifest, Metadata::from_manifest(manifest)?))
    }
}

impl<'a> Catalog<'a> {
    pub(super) fn new(app: &'a Backups, ctx: &'a OpContext, scope: &'a Scope<'a>) -> Self {
        let is_admin = ctx
            .check(target_lookup::MANAGE_PERMISSION, &ResourceRef::Root)
            .is_ok();
        Self {
            app,
            scope,
            is_admin,
            ctx,
        }
    }

    /// Returns the targets that the caller may use or, if `name` is given, only that target.
    async fn targets(&self, name: Option<&str>) -> Result<Vec<Stored<TargetRecord>>, ApiError> {
        let mut targets = self.scope.store.backup_targets().await?;
        targets.retain(|Stored { value: target, .. }| {
            (self.is_admin || target.is_offered_to(self.scope.project.id))
                && name.is_none_or(|name| target.name.as_str() == name)
        });
        match name {
            Some(name) if targets.is_empty() => Err(target_lookup::target_not_found(name)),
            _ => Ok(targets),
        }
    }

    /// Returns the namespaces that the caller may search, starting with the project's own. Those of cluster
    /// backups are excluded.
    async fn namespaces(&self, repository: &Repository) -> Result<Vec<String>, ApiError> {
        let own_namespace = self.scope.project.id.to_string();
        let mut namespaces = vec![own_namespace.clone()];
        if self.is_admin {
            for other in repository.namespaces().await.map_err(api_error)? {
                if other != own_namespace && !other.starts_with(NAMESPACE_PREFIX) {
                    namespaces.push(other);
                }
            }
        }
        Ok(namespaces)
    }

    /// Returns whether a namespace belongs to no project of this cluster.
    fn is_foreign(&self, namespace: &str) -> bool {
        let Ok(project_id) = namespace.parse() else {
            return true;
        };
        self.app.authorizer().project_by_id(project_id).is_none()
    }

    /// Finds a backup in order to read its data. A copy stands in for a corrupt or unreachable original.
    pub(super) async fn find(&self, id: &str, locator: &BackupLocator) -> Result<LocatedBackup, ApiError> {
        self.find_preferring(id, locator, Preference::Intact).await
    }

    /// Finds a backup's original, even a corrupt one, or else a copy.
    pub(super) async fn find_original(
        &self,
        id: &str,
        locator: &BackupLocator,
    ) -> Result<LocatedBackup, ApiError> {
        self.find_preferring(id, locator, Preference::Original).await
    }

    async fn is_corrupt(&self, backup: &LocatedBackup) -> Result<bool, ApiError> {
        let Ok((manifest, mut metadata)) = backup.manifest_and_metadata() else {
            return Ok(true);
        };
        let target = &backup.target.value.name;
        let record = self
            .scope
            .store
            .backup_integrity(target, &backup.namespace)
            .await?;
        integrity::apply_to_backup(&record, &manifest.id, &mut metadata);
        Ok(metadata.is_corrupt())
    }

    /// Searches all accessible targets concurrently for a backup. A target's error is reported only if no
    /// other target has the backup.
    async fn find_preferring(
        &self,
        id: &str,
        locator: &BackupLocator,
        preference: Preference,
    ) -> Result<LocatedBackup, ApiError> {
        let not_found = || {
            ApiError::new(
                ErrorKind::NotFound,
                format!("backup `{id}` not found in project `{}`", self.scope.project.name),
            )
            .hint("list backups with `hearth backup list`; a cluster backup needs --from-vm")
        };
        // `from_vm` selects one VM of a cluster backup, which holds the data of all projects.
        if locator.from_vm.is_some() {
            self.app
                .authorize_in_cluster(self.ctx, target_lookup::MANAGE_PERMISSION)?;
            self.app
                .authorize_in_cluster(self.ctx, cluster::permissions::CREATE_PERMISSION)?;
        }
        let id = id.parse::<Uuid>().map_err(|_| not_found())?.to_string();
        let targets = self.targets(locator.target.as_deref()).await?;

        let mut searches: FuturesUnordered<_> = targets
            .iter()
            .map(|target| with_target_timeout(&target.value.name, self.search(target, &id, locator)))
            .collect();
        let mut failure = None;
        let mut second_choices = Vec::new();
        while let Some(result) = searches.next().await {
            match result {
                Ok(Some(backup)) => {
                    let is_avoided = preference == Preference::Intact && self.is_corrupt(&backup).await?;
                    if !is_avoided && !backup.is_copy {
                        return Ok(backup);
                    }
                    second_choices.push((is_avoided, backup));
                }
                Ok(None) => {}
                Err(error) => failure = Some(error),
            }
        }
        let best = second_choices
            .into_iter()
            .min_by_key(|(is_avoided, backup)| (*is_avoided, backup.is_copy));
        if let Some((_, backup)) = best {
            return Ok(backup);
        }

        // A backup is not in its repository until the job that takes it, which has the same id, commits it.
        let jobs = self.scope.store.backup_jobs(Some(self.scope.project.id)).await?;
        let is_being_taken = jobs
            .iter()
            .any(|job| job.id.to_string() == id && job.backup == id);
        if is_being_taken {
            return Err(
                precondition(format!("backup `{id}` is still being taken")).hint(format!(
                    "wait with `hearth op wait {id}`, or stop it with `hearth backup cancel {id}`"
                )),
            );
        }
        Err(failure.unwrap_or_else(not_found))
    }

    /// Looks for a backup on one target. With `from_vm`, only the namespaces of cluster backups are searched.
    async fn search(
        &self,
        target: &Stored<TargetRecord>,
        id: &str,
        locator: &BackupLocator,
    ) -> Result<Option<LocatedBackup>, ApiError> {
        let repository = self.app.repositories.open(&target.value).await?;
        let namespaces = if locator.from_vm.is_some() {
            let all_namespaces = repository.namespaces().await.map_err(api_error)?.into_iter();
            all_namespaces
                .filter(|namespace| namespace.starts_with(NAMESPACE_PREFIX))
                .collect()
        } else {
            self.namespaces(&repository).await?
        };
        for namespace in namespaces {
            let manifest = match repository.manifest(&namespace, id).await {
                Ok(manifest) => match &locator.from_vm {
                    Some(vm) => Ok(cluster::single_vm::select_vm(&repository, manifest, vm).await?),
                    None => Ok(manifest),
                },
                // A backup with a damaged manifest counts as found, so that it can be deleted.
                Err(damage) if damage.is_bad_object() => Err(damage),
                Err(BackupError::NotFound(_)) => continue,
                Err(error) => return Err(api_error(error)),
            };
            let metadata = manifest.as_ref().ok().map(Metadata::from_manifest);
            let is_copy = matches!(metadata, Some(Ok(metadata)) if metadata.copied_at_ms.is_some());
            return Ok(Some(LocatedBackup {
                is_copy,
                target: target.clone(),
                from_vm: locator.from_vm.clone(),
                repository,
                namespace,
                manifest,
            }));
        }
        Ok(None)
    }

    /// Lists the backups on one target. The namespaces of this cluster's other projects are included only
    /// with `all_projects`.
    async fn list(&self, target: &TargetRecord, all_projects: bool) -> Result<BackupList, ApiError> {
        let repository = self.app.repositories.open(target).await?;
        let mut list = BackupList::default();
        let own_namespace = self.scope.project.id.to_string();
        for namespace in &self.namespaces(&repository).await? {
            let is_own = *namespace == own_namespace;
            if !is_own && !all_projects && !self.is_foreign(namespace) {
                continue;
            }
            let listing = repository.list(namespace).await.map_err(api_error)?;
            let record = self.scope.store.backup_integrity(&target.name, namespace).await?;
            let unreadable = listing.unreadable.iter();
            list.warnings
                .extend(unreadable.map(|(id, error)| format!("cannot read backup {id}: {error}")));
            for manifest in &listing.backups {
                match Metadata::from_manifest(manifest) {
                    Ok(metadata) => list.items.push(self.backup_response(&record, manifest, metadata)),
                    Err(error) => list.warnings.push(describe_error(&error)),
                }
            }
        }
        Ok(list)
    }

    fn backup_response(
        &self,
        record: &IntegrityRecord,
        manifest: &Manifest,
        mut metadata: Metadata,
    ) -> Backup {
        integrity::apply_to_backup(record, &manifest.id, &mut metadata);
        let mut backup = Backup::default();
        backup.id = manifest.id.clone();
        backup.target = record.target.to_string();
        backup.project = metadata.project.to_string();
        let is_in_cluster_backup = manifest.namespace.starts_with(NAMESPACE_PREFIX);
        backup.foreign = self.is_foreign(&manifest.namespace) && !is_in_cluster_backup;
        match metadata.database {
            Some(database) => backup.database = Some(database.name),
            None => {
                backup.vm = metadata.vm.to_string();
                backup.vm_id = metadata.vm_id.to_string();
            }
        }
        backup.omitted = metadata.omitted;
        backup.schedule = metadata.schedule.map(|name| name.to_string());
        backup.description = metadata.description;
        backup.consistency = metadata.consistency;
        backup.incremental = metadata.incremental;
        backup.read_bytes = metadata.read_bytes;
        backup.vcpus = metadata.config["vcpus"]
            .as_u64()
            .and_then(|vcpus| vcpus.try_into().ok())
            .unwrap_or_default();
        backup.memory_bytes = metadata.config["memory_bytes"].as_u64().unwrap_or_default();
        backup.stored_bytes = manifest.files.iter().map(|file| file.stored_bytes).sum();
        backup.added_bytes = manifest.added_bytes;
        backup.created_at = rfc3339(metadata.created_at_ms);
        backup.disks.extend(manifest.files.iter().map(|file| {
            // Files are named `KIND/NAME`, except for the root disk.
            let (kind, name) = file.name.split_once('/').unwrap_or((ROOT_FILE, &file.name));
            let mut disk = BackupDisk::default();
            disk.kind = kind.to_owned();
            disk.name = name.to_owned();
            disk.size_bytes = file.size_bytes;
            disk
        }));
        let integrity = metadata
            .verification
            .as_ref()
            .map(|last| Integrity::checked(last.intact, rfc3339(last.at_ms), last.detail.clone()));
        backup.integrity = Some(integrity.unwrap_or_default());
        backup.verification = metadata.verification.map(|last| {
            let mut verification = BackupVerification::default();
            verification.intact = last.intact;
            verification.booted = last.booted;
            verification.detail = last.detail;
            verification.verified_at = rfc3339(last.at_ms);
            verification
        });
        backup
    }
}

#[hearth_service::boxed]
pub async fn list(
    app: &Backups,
    ctx: &OpContext,
    project: &str,
    filter: &BackupFilter,
    page: &Pagination,
) -> Result<BackupList, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.backup.list", project)?;
    if filter.all_projects {
        app.authorize_in_cluster(ctx, target_lookup::MANAGE_PERMISSION)?;
    }
    let catalog = Catalog::new(app, ctx, &scope);
    let targets = catalog.targets(filter.target.as_deref()).await?;
    let lists = targets.iter().map(|target| {
        with_target_timeout(
            &target.value.name,
            catalog.list(&target.value, filter.all_projects),
        )
    });
    let mut merged = BackupList::default();
    for list in join_all(lists).await {
        match list {
            Ok(list) => {
                merged.items.extend(list.items);
                merged.warnings.extend(list.warnings);
            }
            // A failed target is only a warning, unless there is no other target to show.
            Err(error) if targets.len() == 1 => return Err(error),
            Err(error) => merged.warnings.push(describe_error(&error)),
        }
    }
    merged
        .items
        .retain(|backup| filter.vm.as_ref().is_none_or(|vm| backup.vm == *vm));
    let (items, next_page_token) =
        page.select(merged.items, |backup| format!("{}-{}", backup.id, backup.target));
    merged.items = items;
    merged.next_page_token = next_page_token;
    Ok(merged)
}

#[hearth_service::boxed]
pub async fn get(
    app: &Backups,
    ctx: &OpContext,
    project: &str,
    id: &str,
    locator: &BackupLocator,
) -> Result<Backup, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.backup.list", project)?;
    let catalog = Catalog::new(app, ctx, &scope);
    let located = catalog.find_original(id, locator).await?;
    let (manifest, metadata) = located.manifest_and_metadata()?;
    let target = &located.target.value.name;
    let record = scope.store.backup_integrity(target, &manifest.namespace).await?;
    Ok(catalog.backup_response(&record, manifest, metadata))
}

pub async fn delete(
    app: &Backups,
    ctx: &OpContext,
    project: &str,
    id: &str,
    locator: &BackupLocator,
    key: &IdempotencyKey,
) -> Result<(), ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.backup.delete", project)?;
    cluster::single_vm::reject_single_vm(locator, "delete")?;
    let idempotent = scope.idempotent_request(key, "delete_backup", &(id, locator))?;
    let is_repeated_request = idempotent.stored_response::<()>().await?.is_some();
    if is_repeated_request {
        return Ok(());
    }
    let LocatedBackup {
        target,
        repository,
        namespace,
        is_copy,
        ..
    } = Catalog::new(app, ctx, &scope).find_original(id, locator).await?;
    // The original may be lost or merely unreachable, so the caller may not mean this copy.
    if is_copy && locator.target.is_none() {
        let target = &target.value.name;
        return Err(
            precondition(format!("only the copy of backup `{id}` on `{target}` was found"))
                .hint(format!("delete that copy with `--target {target}`")),
        );
    }
    // Jobs store the id in its canonical form.
    let id = id
        .parse::<Uuid>()
        .map_err(|error| ApiError::internal("deleting a backup", error))?
        .to_string();
    let jobs = scope.store.backup_jobs(None).await?;
    if let Some(job) = jobs.iter().find(|job| job.backup == id) {
        return Err(
            precondition(format!("operation {} is using backup `{id}`", job.id))
                .hint("wait for it, or cancel it with `hearth backup cancel`"),
        );
    }
    let target = &target.value.name;

    // Mark the namespace for garbage collection twice: before the deletion in case this server crashes, and
    // after it in case a collection ran in between and cleared the mark.
    scope.store.request_garbage_collection(target, &namespace).await?;
    with_target_timeout(target, async {
        repository.delete(&namespace, &id).await.map_err(api_error)
    })
    .await?;
    scope.store.request_garbage_collection(target, &namespace).await?;
    idempotent.store_response(&(), Vec::new()).await?;
    Ok(())
}
