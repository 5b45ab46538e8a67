//! Lists, restores and purges deleted projects, and frees their names.
//!
//! A deleted project leaves a *tombstone*, from which it can be restored. Resources that it still owns in
//! other services are called *stranded*. *Purging* destroys the tombstone and the data that was kept for a
//! restore.
//!
//! Stranded resources can also belong to a project without a tombstone. That project's name is unknown, so it
//! gets a placeholder name, which is derived from its ID.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, OrganisationId, ProjectId};
use iam_authz::{Binding, Change, Project, ResourceRef, RoleRef, Subject, World};
use iam_client::projects::service::{Call, FormerName, Inventory};
use iam_client::projects::wire::{DeletedProject, ResourceQuota, UndeleteOptions};
use iam_client::projects::{ResourceKind, closed_key, is_placeholder, placeholder_name, quota_key};
use iam_client::records::{BindingRecord, project_key};
use iam_client::wire::ProjectView;
use iam_client::{OpContext, Snapshot};
use uuid::Uuid;

use super::admin::project_view;
use crate::aegis::Aegis;
use crate::audit_log::actor::AuditActor;
use crate::errors::{already_exists, invalid, no_such};
use crate::labels::project_labels_key;
use crate::mutate::{Plan, WithRevision};
use crate::policy::checks::{authorize_change, refuse_escalation};
use crate::policy::paths::find_organisation;
use crate::policy::writes::MAX_BINDINGS_PER_TXN;
use crate::store::records::VERSION;
use crate::store::user_records::{DELETED_PROJECTS, DeletedProjectRecord};
use crate::store::{ABSENT_REVISION, Commit, StoreError};

/// The deletion time of a project that has no stored tombstone.
const UNKNOWN_DELETION_MS: u64 = 0;

/// The record of a deleted project.
pub(crate) struct Tombstone {
    name: Name,
    record: DeletedProjectRecord,
    /// The record's revision, or [`ABSENT_REVISION`] if it is not stored.
    revision: i64,
}

pub(crate) fn tombstone_key(name: &Name, id: ProjectId) -> String {
    format!("{DELETED_PROJECTS}{name}/{id}")
}

impl Tombstone {
    /// Creates a tombstone that is not stored, for a project that has stranded resources but no tombstone.
    /// This happens when the cluster's store is restored from a backup that has a purged project's resources.
    fn unrecorded(id: ProjectId) -> Self {
        let unknown_organisation = OrganisationId::from_uuid(Uuid::nil());
        let record = DeletedProjectRecord {
            v: VERSION,
            id,
            organisation: unknown_organisation,
            folder: None,
            deleted_ms: UNKNOWN_DELETION_MS,
            bindings: Vec::new(),
            purging: false,
        };
        Self {
            name: placeholder_name(id),
            record,
            revision: ABSENT_REVISION,
        }
    }

    pub(crate) fn former_name(&self) -> FormerName {
        FormerName {
            id: self.record.id,
            name: self.name.clone(),
            deleted_ms: self.record.deleted_ms,
        }
    }

    fn key(&self) -> String {
        tombstone_key(&self.name, self.record.id)
    }

    /// Starts a commit that succeeds only if the tombstone is unchanged and the project has not been
    /// restored. This keeps a restore and a purge from both succeeding.
    fn guarded_commit(&self) -> Commit {
        Commit::default()
            .guard(self.key(), self.revision)
            .guard_absent(project_key(self.record.id))
    }
}

pub(crate) fn check_not_reserved(name: &Name) -> Result<(), ApiError> {
    if is_placeholder(name) {
        return Err(
            invalid(format!("`{name}` is reserved for a deleted project")).hint("choose another name")
        );
    }
    Ok(())
}

fn not_found(project: &str) -> ApiError {
    no_such("deleted project", project).hint("`hearth project list --deleted` shows them")
}

/// Returns whether the subject and the role of a saved binding still exist.
fn has_subject_and_role(world: &World, binding: &BindingRecord) -> bool {
    let has_subject = match binding.subject {
        Subject::User(id) | Subject::ServiceAccount(id) => world.principal(id).is_some(),
        Subject::Group(id) => world.group(id).is_some(),
        Subject::Workload(_) => true,
    };
    let has_role = match binding.role {
        RoleRef::BuiltIn(_) => true,
        RoleRef::Custom(id) => world.role(id).is_some(),
    };
    has_subject && has_role
}

/// Returns the changes that recreate the tombstone's role bindings. A binding is left out if its subject or
/// role is gone, or if the caller would not be allowed to create it.
/// `restored_snapshot` is the policy with the project already in it.
fn restorable_bindings(
    context: &OpContext,
    restored_snapshot: &Snapshot,
    record: &DeletedProjectRecord,
) -> Vec<Change> {
    let mut changes = Vec::new();
    if context.check("iam.binding.create", &ResourceRef::Root).is_err() {
        return changes;
    }
    for (id, saved) in &record.bindings {
        if !has_subject_and_role(restored_snapshot.world(), saved) {
            continue;
        }
        let change = Change::PutBinding(Binding {
            id: *id,
            subject: saved.subject.clone(),
            role: saved.role,
            node: saved.node,
            condition: saved.condition.clone(),
        });
        if refuse_escalation(context, restored_snapshot, &change).is_ok() {
            changes.push(change);
        }
    }
    changes
}

/// The result of the first transaction of a restore.
struct RestoredProject {
    view: ProjectView,
    /// The role bindings that did not fit into that transaction.
    remaining_bindings: Vec<Change>,
}

/// Plans the first transaction of a restore. It replaces the tombstone with a project called `name`, and
/// restores as many role bindings as fit.
fn plan_restore(
    context: &OpContext,
    snapshot: &Snapshot,
    tombstone: &Tombstone,
    name: &Name,
    options: &UndeleteOptions,
) -> Result<Plan<RestoredProject>, ApiError> {
    let world = snapshot.world();
    let record = &tombstone.record;
    let id = record.id;
    if world.project_by_name(name).is_some() {
        return Err(already_exists("project", name).hint(format!(
            "restore it under another name: `hearth project undelete {id} --name NAME`"
        )));
    }

    let project = restored_project(snapshot, record, name)?;
    let change = Change::PutProject(id, project.clone());
    authorize_change(context, snapshot, &change, ApiError::from)?;
    let view = project_view(snapshot, id, &project);

    let mut restored_snapshot = snapshot.clone();
    restored_snapshot.world_mut().put_project(id, project);
    let bindings = if options.without_bindings {
        Vec::new()
    } else {
        restorable_bindings(context, &restored_snapshot, record)
    };
    let (first_batch, remaining) = bindings.split_at(bindings.len().min(MAX_BINDINGS_PER_TXN));

    // The deletion left a marker at `closed_key`, which stops the project from accepting new resources.
    let commit = tombstone
        .guarded_commit()
        .change(world, &change)
        .delete(tombstone.key())
        .delete(closed_key(id));
    Ok(Plan {
        value: RestoredProject {
            view,
            remaining_bindings: remaining.to_vec(),
        },
        commit: commit.changes(world, first_batch),
        action: "iam.project.create",
        target: format!("project/{id}"),
        detail: format!(
            "{name}, restored with {} of {} role bindings",
            bindings.len(),
            record.bindings.len()
        ),
    })
}

/// Places a restored project where it was. A deleted organisation is replaced by the default one, and a
/// deleted folder is left out.
fn restored_project(
    snapshot: &Snapshot,
    record: &DeletedProjectRecord,
    name: &Name,
) -> Result<Project, ApiError> {
    let world = snapshot.world();
    let organisation = if world.organisation(record.organisation).is_some() {
        record.organisation
    } else {
        find_organisation(snapshot, "default").ok_or_else(|| no_such("organisation", "default"))?
    };
    Ok(Project {
        name: name.clone(),
        organisation,
        folder: record.folder.filter(|id| world.folder(*id).is_some()),
    })
}

impl Aegis {
    /// Returns all tombstones, oldest first.
    pub(crate) async fn tombstones(&self) -> Result<Vec<Tombstone>, StoreError> {
        let mut tombstones = Vec::new();
        for stored in self.store().list(DELETED_PROJECTS).await? {
            // The key ends with `NAME/ID`.
            let name = stored.key.rsplit('/').nth(1).and_then(|name| name.parse().ok());
            let name = name.ok_or_else(|| StoreError::Record(stored.key.clone()))?;
            tombstones.push(Tombstone {
                name,
                record: stored.read()?,
                revision: stored.mod_revision,
            });
        }
        tombstones.sort_by_key(|entry| entry.record.deleted_ms);
        Ok(tombstones)
    }

    /// Finds the deleted project with this ID, or the most recently deleted one with this name.
    async fn find_tombstone(&self, id_or_name: &str) -> Result<Tombstone, ApiError> {
        let id = id_or_name.parse::<ProjectId>().ok();
        let latest = self
            .tombstones()
            .await?
            .into_iter()
            .rfind(|entry| Some(entry.record.id) == id || entry.name.as_str() == id_or_name);
        if let Some(latest) = latest {
            return Ok(latest);
        }
        // A project without a tombstone can still be found by its ID, if it has stranded resources.
        if let Some(id) = id {
            let stranded = self.call_services(Call::Stranded).await?.require_complete()?;
            if stranded.contains_key(&id) {
                return Ok(Tombstone::unrecorded(id));
            }
        }
        Err(not_found(id_or_name))
    }

    /// Lists the deleted projects, each with its resources from `stranded`.
    async fn deleted_projects_with_resources(
        &self,
        mut stranded: Inventory,
    ) -> Result<Vec<DeletedProject>, ApiError> {
        self.catch_up().await?;
        for resources in stranded.values_mut() {
            // Drop the kinds that are known to be unused. A kind whose count is unknown (`None`) stays.
            resources.retain(|resource| resource.used != Some(0));
        }
        // A service that has not yet heard of a new project reports its resources as stranded. This server
        // has just caught up with the store, so it can drop such projects.
        let is_deleted = |id: ProjectId| self.authorizer().project_by_id(id).is_none();
        stranded.retain(|id, resources| !resources.is_empty() && is_deleted(*id));

        let mut projects = Vec::new();
        for Tombstone { name, record, .. } in self.tombstones().await? {
            projects.push(DeletedProject::new(
                record.id,
                name,
                record.deleted_ms,
                stranded.remove(&record.id).unwrap_or_default(),
            ));
        }
        // The remaining resources belong to projects without a tombstone.
        for (id, resources) in stranded {
            projects.push(DeletedProject::new(
                id,
                placeholder_name(id),
                UNKNOWN_DELETION_MS,
                resources,
            ));
        }
        Ok(projects)
    }

    /// Lists the deleted projects, with the resources that they still own.
    ///
    /// # Errors
    /// 503 if a service does not respond.
    #[hearth_service::boxed]
    pub async fn deleted_projects(&self, context: &OpContext) -> Result<Vec<DeletedProject>, ApiError> {
        context.check("iam.project.list", &ResourceRef::Root)?;
        let stranded = self.call_services(Call::Stranded).await?.require_complete()?;
        self.deleted_projects_with_resources(stranded).await
    }

    /// Lists the deleted projects that still own resources, for the cluster's health monitor. Services that
    /// do not respond are skipped.
    #[hearth_service::boxed]
    pub async fn stranded_projects(&self, context: &OpContext) -> Result<Vec<DeletedProject>, ApiError> {
        if !context.actor().is_service("monitor") {
            context.check("cluster.health.get", &ResourceRef::Root)?;
        }
        // Fail fast if this server's copy of the policy is stale, as it is when the store has no quorum.
        self.authorizer().check_freshness("iam.project.delete")?;
        // Do not call the services if there is no tombstone at all.
        let start_key = DELETED_PROJECTS;
        let limit = 1;
        let first_tombstone = self.store().list_from(DELETED_PROJECTS, start_key, limit).await?;
        if first_tombstone.is_empty() {
            return Ok(Vec::new());
        }
        let stranded = self.call_services(Call::Stranded).await?.inventory;
        let mut projects = self.deleted_projects_with_resources(stranded).await?;
        projects.retain(|project| !project.resources.is_empty());
        Ok(projects)
    }

    /// Makes the other services release `name` if a deleted project had it, so that a new project can take
    /// it. Returns whether a deleted project had the name.
    pub(crate) async fn release_former_name(&self, name: &Name) -> Result<bool, ApiError> {
        let prefix = format!("{DELETED_PROJECTS}{name}/");
        if self.store().list(&prefix).await?.is_empty() {
            return Ok(false);
        }
        self.sync_project_names().await.map_err(|mut error| {
            error.message = format!(
                "a deleted project may still have resources under the name `{name}`: {}",
                error.message
            );
            error
        })?;
        Ok(true)
    }

    /// Restores the deleted project with this ID, or the most recently deleted one with this name.
    ///
    /// # Errors
    /// 403 without `iam.project.create` on the root scope, 409 if the name is in use.
    #[hearth_service::boxed]
    pub async fn restore_project(
        &self,
        context: &OpContext,
        id_or_name: &str,
        options: &UndeleteOptions,
    ) -> Result<WithRevision<ProjectView>, ApiError> {
        context.check("iam.project.create", &ResourceRef::Root)?;
        let tombstone = self.find_tombstone(id_or_name).await?;
        let record = &tombstone.record;
        let name = options.name.as_ref().unwrap_or(&tombstone.name);
        let id = record.id;
        check_not_reserved(name)?;
        if record.purging {
            return Err(
                ApiError::new(ErrorKind::FailedPrecondition, "the project is partly purged")
                    .hint(format!("finish that with `hearth project purge {id}`")),
            );
        }

        // A service may still store data under the project's old name, and only the tombstone links that name
        // to the project's ID. The restore deletes the tombstone, so the services must process it first.
        self.sync_project_names().await?;
        // Remove the role bindings that the deletion left behind. They would otherwise take effect again.
        self.remove_dangling_bindings(context, id).await?;

        let plan = |snapshot: &Snapshot| {
            let is_already_restored = snapshot.world().project(id).is_some();
            if is_already_restored {
                return Err(not_found(id_or_name));
            }
            plan_restore(context, snapshot, &tombstone, name, options)
        };
        let first_transaction = self.mutate(context, plan).await?;
        let mut revision = first_transaction.revision;
        let RestoredProject {
            view,
            remaining_bindings,
        } = first_transaction.value;
        self.announce_project_change().await;

        // Further transactions restore the remaining role bindings.
        for bindings in remaining_bindings.chunks(MAX_BINDINGS_PER_TXN) {
            let plan = |snapshot: &Snapshot| {
                Ok(Plan {
                    value: (),
                    commit: Commit::default().changes(snapshot.world(), bindings),
                    action: "iam.binding.create",
                    target: format!("project/{id}"),
                    detail: "bindings of a restored project".to_owned(),
                })
            };
            revision = self.mutate(context, plan).await?.revision;
        }
        Ok(WithRevision {
            value: view,
            revision,
        })
    }

    /// Fails if a deleted project has resources that block a purge, or backups that cannot be reached.
    async fn check_purgeable(&self, id: ProjectId) -> Result<(), ApiError> {
        let remaining = self.blocking_resources(id).await?;
        if !remaining.is_empty() {
            let message = format!(
                "the deleted project still has {}",
                ResourceQuota::summary(&remaining)
            );
            return Err(
                ApiError::new(ErrorKind::FailedPrecondition, message).hint(format!(
                    "restore it with `hearth project undelete {id}`, and delete those first"
                )),
            );
        }

        // Backups do not block the purge, because the purge deletes them. It can do so only if the targets
        // that store them respond. If a target does not, the number of backups is unknown.
        let backup_usage = self
            .usage(id, &[ResourceKind::Backups])
            .await?
            .require_complete()?;
        let is_count_unknown = backup_usage
            .values()
            .flatten()
            .any(|backups| backups.used.is_none());
        if is_count_unknown {
            return Err(ApiError::new(
                ErrorKind::FailedPrecondition,
                "a backup target of the project is not responding",
            )
            .hint("find it with `hearth backup target check`, then repair or delete it"));
        }
        Ok(())
    }

    /// Destroys everything that was retained for restoring an empty deleted project.
    ///
    /// The tombstone is marked `purging` before any service deletes data, and is removed last. An interrupted
    /// purge can therefore be repeated, and a partly purged project cannot be restored.
    ///
    /// # Errors
    /// 412 if the project still has resources.
    #[hearth_service::boxed]
    pub async fn purge_project(&self, context: &OpContext, id: &str) -> Result<WithRevision<()>, ApiError> {
        context.check("iam.project.delete", &ResourceRef::Root)?;
        context.check("vmc.backup.delete", &ResourceRef::Root)?;
        let id: ProjectId = id.parse().map_err(|_| not_found(id))?;
        let mut tombstone = self.find_tombstone(&id.to_string()).await?;
        self.sync_project_names().await?;
        self.check_purgeable(id).await?;
        self.remove_dangling_bindings(context, id).await?;

        // Mark the tombstone, let the services delete their data, and then remove the tombstone.
        let action = "iam.project.delete";
        let target = format!("project/{id}");
        tombstone.record.purging = true;
        let mark_purging = tombstone.guarded_commit().put(tombstone.key(), &tombstone.record);
        let audited = mark_purging.audit(
            &AuditActor::from_context(context),
            action,
            &target,
            &format!("{}, purge begun", tombstone.name),
        );
        self.commit(audited).await?;
        self.call_services(Call::Purge(id))
            .await?
            .require_complete()
            .map_err(|error| error.hint("the purge is unfinished; repeat it to continue"))?;
        self.mutate(context, |_| {
            let commit = Commit::default()
                .delete(tombstone.key())
                .delete(closed_key(id))
                .delete(project_labels_key(id))
                .delete(quota_key(id));
            Ok(Plan {
                value: (),
                commit,
                action,
                target: target.clone(),
                detail: format!("{}, purged", tombstone.name),
            })
        })
        .await
    }
}
