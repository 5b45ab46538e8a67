//! Deletion of projects and organisations.
//!
//! ```text
//!   active ──> closed ──empty, or forced──> deleted ──purge──> gone
//!     ^──not empty─┘                           │
//!     └────────────────undelete────────────────┘
//! ```
//! A closed project accepts no new resources. A deleted one leaves a tombstone: a record from which it can be
//! restored. Undelete and purge are in `deleted.rs`.

use hearth_service::clock::now_ms;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{BindingId, ProjectId};
use iam_authz::{Change, Node, ResourceRef, World};
use iam_client::projects::wire::ResourceQuota;
use iam_client::projects::{CLOSED_PROJECTS, closed_key};
use iam_client::records::{BindingRecord, project_key};
use iam_client::{Denied, OpContext, Snapshot};
use serde::{Deserialize, Serialize};

use super::deleted::tombstone_key;
use crate::aegis::Aegis;
use crate::errors::no_such;
use crate::mutate::{Plan, WithRevision};
use crate::policy::checks::authorize_change;
use crate::policy::paths::find_organisation;
use crate::policy::writes::{MAX_BINDINGS_PER_TXN, binding_record};
use crate::store::records::VERSION;
use crate::store::user_records::DeletedProjectRecord;
use crate::store::{Commit, StoreError};

/// A deletion that has not finished within this time is considered interrupted.
const CLOSING_TIMEOUT_MS: u64 = 30_000;

/// Maximum size of the role bindings saved for a deleted project: about 3000 bindings without conditions.
const MAX_SAVED_BYTES: usize = 768 << 10;

/// The marker that closes a project, stored at [`closed_key`].
#[derive(Serialize, Deserialize)]
struct ClosedRecord {
    v: u32,
    closed_ms: u64,
}

fn with_closed_marker(commit: Commit, project: ProjectId) -> Commit {
    commit.put(
        closed_key(project),
        &ClosedRecord {
            v: VERSION,
            closed_ms: now_ms(),
        },
    )
}

/// Returns the removals of as many of a project's role bindings as fit into one transaction.
fn binding_removals(world: &World, project: ProjectId) -> Vec<Change> {
    world
        .bindings()
        .filter(|binding| binding.node == Node::Project(project))
        .take(MAX_BINDINGS_PER_TXN)
        .map(|binding| Change::RemoveBinding(binding.id))
        .collect()
}

/// Returns a project's role bindings for its tombstone, up to [`MAX_SAVED_BYTES`].
fn bindings_to_save(world: &World, project: ProjectId) -> Vec<(BindingId, BindingRecord)> {
    let node = Node::Project(project);
    let mut saved = Vec::new();
    let mut saved_bytes = 0;
    for binding in world.bindings().filter(|binding| binding.node == node) {
        let entry = (binding.id, binding_record(binding));
        saved_bytes += serde_json::json!(entry).to_string().len();
        if saved_bytes > MAX_SAVED_BYTES {
            break;
        }
        saved.push(entry);
    }
    saved
}

fn in_use(message: &str) -> ApiError {
    ApiError::new(ErrorKind::FailedPrecondition, message).hint("delete those first")
}

/// Deletes the role bindings on a scope that is being deleted. Fails if the scope has deny policies: they are
/// administered from a higher scope, so they are never deleted implicitly.
fn delete_scope_bindings(commit: Commit, world: &World, node: Node) -> Result<Commit, ApiError> {
    let bindings: Vec<_> = world.bindings().filter(|binding| binding.node == node).collect();
    if bindings.len() > MAX_BINDINGS_PER_TXN || world.denies().any(|deny| deny.node == node) {
        return Err(in_use("it has deny policies, or more than 100 role bindings"));
    }
    let removals: Vec<Change> = bindings
        .into_iter()
        .map(|binding| Change::RemoveBinding(binding.id))
        .collect();
    Ok(commit.changes(world, &removals))
}

impl Aegis {
    /// Deletes a project with its role bindings. With `force`, other services are not asked whether it still
    /// has resources.
    ///
    /// # Errors
    /// 412 unless the project is empty; 503 if a service does not respond.
    #[hearth_service::boxed]
    pub async fn delete_project(
        &self,
        context: &OpContext,
        name: &str,
        force: bool,
    ) -> Result<WithRevision<()>, ApiError> {
        self.catch_up().await?;
        let id = self.authorize_project_deletion(context, &self.authorizer().snapshot(), name)?;
        let result = if force {
            let no_guards = Commit::default();
            self.remove_project(context, name, id, no_guards).await
        } else {
            // Check first, so that a project in use is not closed needlessly.
            self.check_empty(name, id).await?;
            let closed_revision = self
                .store()
                .commit(with_closed_marker(Commit::default(), id))
                .await?;
            let result = self
                .remove_closed_project(context, name, id, closed_revision)
                .await;
            if result.is_err() {
                self.reopen(id, closed_revision).await?;
            }
            result
        };
        // A commit can take effect although it reports an error, so also clean up if the project is gone.
        let is_gone = self.authorizer().project_by_id(id).is_none();
        if is_gone || result.is_ok() {
            self.announce_project_change().await;
            self.remove_dangling_bindings(context, id).await?;
        }
        result
    }

    /// Removes a project that was closed at `closed_revision`, unless it has been reopened since.
    async fn remove_closed_project(
        &self,
        context: &OpContext,
        name: &str,
        id: ProjectId,
        closed_revision: i64,
    ) -> Result<WithRevision<()>, ApiError> {
        // A resource may have been created between the first check and the closing.
        self.check_empty(name, id).await?;
        let still_closed = Commit::default().guard(closed_key(id), closed_revision);
        self.remove_project(context, name, id, still_closed).await
    }

    /// Removes the role bindings of a deleted project that did not fit into the deletion's transaction. They
    /// grant nothing while their project is deleted.
    #[hearth_service::boxed]
    pub(crate) async fn remove_dangling_bindings(
        &self,
        context: &OpContext,
        id: ProjectId,
    ) -> Result<(), ApiError> {
        // Returns the next batch of removals. It is empty if the project exists, for example after a restore.
        let dangling = |world: &World| match world.project(id) {
            None => binding_removals(world, id),
            Some(_) => Vec::new(),
        };
        self.catch_up().await?;
        while !dangling(self.authorizer().snapshot().world()).is_empty() {
            self.mutate(context, |snapshot| {
                let world = snapshot.world();
                Ok(Plan {
                    value: (),
                    commit: Commit::default().changes(world, &dangling(world)),
                    action: "iam.binding.delete",
                    target: format!("project/{id}"),
                    detail: "bindings of a deleted project".to_owned(),
                })
            })
            .await?;
        }
        Ok(())
    }

    fn authorize_project_deletion(
        &self,
        context: &OpContext,
        snapshot: &Snapshot,
        name: &str,
    ) -> Result<ProjectId, ApiError> {
        let (project, _) = self.authorize_project(context, "iam.project.delete", name)?;
        // Also require the permission on the parent, so that a project's own administrator cannot hide
        // running VMs from higher-level administrators.
        let parent = snapshot
            .world()
            .parent(Node::Project(project.id))
            .unwrap_or(Node::Root);
        context
            .check("iam.project.delete", &parent.as_resource())
            .map_err(|denied| match denied {
                Denied::Stale => denied.into(),
                _ => ApiError::new(
                    ErrorKind::PermissionDenied,
                    "deleting a project requires `iam.project.delete` on its folder or organisation",
                ),
            })?;
        Ok(project.id)
    }

    async fn check_empty(&self, name: &str, id: ProjectId) -> Result<(), ApiError> {
        let remaining = self.blocking_resources(id).await.map_err(|mut error| {
            error.message = format!("cannot check that project `{name}` is empty: {}", error.message);
            error
        })?;
        if remaining.is_empty() {
            return Ok(());
        }
        let message = format!(
            "project `{name}` still has {}",
            ResourceQuota::summary(&remaining)
        );
        Err(in_use(&message)
            .hint("delete those first, or pass --force, which keeps them until the project is restored"))
    }

    /// Replaces the project with its tombstone, in one transaction. `guards` is a commit without writes,
    /// whose conditions that transaction must meet.
    async fn remove_project(
        &self,
        context: &OpContext,
        name: &str,
        id: ProjectId,
        guards: Commit,
    ) -> Result<WithRevision<()>, ApiError> {
        self.mutate(context, |snapshot| {
            let world = snapshot.world();
            let current_id = self.authorize_project_deletion(context, snapshot, name)?;
            // The name may have passed to a new project since the caller resolved it.
            if current_id != id {
                return Err(no_such("project", name));
            }
            let project = world.project(id).ok_or_else(|| no_such("project", name))?;
            let has_service_accounts = world
                .principals()
                .any(|(_, principal)| principal.project == Some(id));
            let has_deny_policies = world.denies().any(|deny| deny.node == Node::Project(id));
            if has_service_accounts || has_deny_policies {
                return Err(in_use("the project has service accounts or deny policies"));
            }

            let record = DeletedProjectRecord {
                v: VERSION,
                id,
                organisation: project.organisation,
                folder: project.folder,
                deleted_ms: now_ms(),
                bindings: bindings_to_save(world, id),
                purging: false,
            };
            // A deleted project stays closed. A forced deletion has not closed it yet.
            let commit = with_closed_marker(guards.clone(), id)
                .change(world, &Change::RemoveProject(id))
                .put(tombstone_key(&project.name, id), &record);
            Ok(Plan {
                value: (),
                commit: commit.changes(world, &binding_removals(world, id)),
                action: "iam.project.delete",
                target: format!("project/{id}"),
                detail: name.to_owned(),
            })
        })
        .await
    }

    /// Reopens a project that still exists, unless another request has closed it since.
    async fn reopen(&self, id: ProjectId, closed_revision: i64) -> Result<(), StoreError> {
        let Some(project) = self.store().get(&project_key(id)).await? else {
            return Ok(());
        };
        let commit = Commit::default()
            .guard(project.key, project.mod_revision)
            .guard(closed_key(id), closed_revision);
        match self.store().commit(commit.delete(closed_key(id))).await {
            Ok(_) | Err(StoreError::Conflict) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Reopens the projects that exist but have been closed for too long. Either their deletion was
    /// interrupted, or an older release has restored them without removing the marker.
    pub async fn reopen_projects(&self) -> Result<(), StoreError> {
        for stored in self.store().list(CLOSED_PROJECTS).await? {
            let id = stored
                .key
                .strip_prefix(CLOSED_PROJECTS)
                .and_then(|id| id.parse().ok());
            let Some(id) = id else {
                continue;
            };
            let is_deleted = self.authorizer().project_by_id(id).is_none();
            if is_deleted {
                // A deleted project stays closed.
                continue;
            }
            let closed_for_ms = now_ms().abs_diff(stored.read::<ClosedRecord>()?.closed_ms);
            if closed_for_ms > CLOSING_TIMEOUT_MS {
                self.reopen(id, stored.mod_revision).await?;
            }
        }
        Ok(())
    }

    /// Deletes an empty organisation with its role bindings.
    ///
    /// # Errors
    /// 412 for the organisation `default`, or if the organisation is not empty.
    pub async fn delete_organisation(
        &self,
        context: &OpContext,
        name: &str,
    ) -> Result<WithRevision<()>, ApiError> {
        self.mutate(context, |snapshot| {
            context.check("iam.organisation.delete", &ResourceRef::Root)?;
            let id = find_organisation(snapshot, name).ok_or_else(|| no_such("organisation", name))?;
            let world = snapshot.world();
            let node = Node::Organisation(id);
            let change = Change::RemoveOrganisation(id);
            authorize_change(context, snapshot, &change, ApiError::from)?;
            if name == "default" {
                return Err(ApiError::new(
                    ErrorKind::FailedPrecondition,
                    "the organisation `default` cannot be deleted",
                ));
            }
            // The subtree includes the organisation itself.
            if world.subtree(node).len() > 1 || world.roles().any(|(_, role)| role.owner == node) {
                return Err(in_use("the organisation has folders, projects or custom roles"));
            }
            Ok(Plan {
                value: (),
                commit: delete_scope_bindings(Commit::default().change(world, &change), world, node)?,
                action: "iam.organisation.delete",
                target: format!("organisation/{id}"),
                detail: name.to_owned(),
            })
        })
        .await
    }
}
