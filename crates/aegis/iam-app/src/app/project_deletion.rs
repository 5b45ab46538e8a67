//! Deletion of projects and organisations.
//!
//! Aegis does not know other services' resources, so it cannot tell whether a project is empty. It keeps the ID of a deleted
//! project instead: restoring the project makes whatever was left in it accessible again.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use iam_authz::{Change, Node, Project, ResourceRef, World};
use iam_client::wire::ProjectView;
use iam_client::{Denied, OpContext};

use super::changes::judge;
use super::directory::{MAX_BINDINGS_GONE, project_view, taken};
use super::mutate::Plan;
use super::paths::{find_organisation, no_such};
use super::{Aegis, Revised, now_ms};
use crate::store::Commit;
use crate::store::records::VERSION;
use crate::store::user_records::{DELETED_PROJECTS, DeletedProjectRecord};

fn in_use(message: &str) -> ApiError {
    ApiError::new(ErrorKind::FailedPrecondition, message).hint("delete those first")
}

/// Deletes the role bindings on a scope. Deny policies are ruled from above, so they must be gone already.
fn without_policy(commit: Commit, world: &World, node: Node) -> Result<Commit, ApiError> {
    let bindings: Vec<_> = world.bindings().filter(|binding| binding.node == node).collect();
    if bindings.len() > MAX_BINDINGS_GONE || world.denies().any(|deny| deny.node == node) {
        return Err(in_use("it has deny policies, or more than 100 role bindings"));
    }
    let removals = bindings
        .into_iter()
        .map(|binding| Change::RemoveBinding(binding.id));
    Ok(removals.fold(commit, |commit, removal| commit.change(world, &removal)))
}

impl Aegis {
    /// Deletes a project with its role bindings.
    ///
    /// # Errors
    /// As every change; 412 while it has service accounts or deny policies.
    pub async fn delete_project(&self, context: &OpContext, name: &str) -> Result<Revised<()>, ApiError> {
        self.mutate(context, |snapshot| {
            let (found, _) = self.checked_project(context, "iam.project.delete", name)?;
            let (id, world) = (found.id, snapshot.world());
            let project = world.project(id).ok_or_else(|| no_such("project", name))?;
            // A project's own administrator must not hide running VMs from those above.
            let parent = world.parent(Node::Project(id)).unwrap_or(Node::Root);
            context
                .check("iam.project.delete", &parent.as_resource())
                .map_err(|denied| match denied {
                    Denied::Stale => denied.into(),
                    _ => ApiError::new(
                        ErrorKind::PermissionDenied,
                        "deleting a project requires `iam.project.delete` on its folder or organisation",
                    ),
                })?;
            if world.principals().any(|(_, one)| one.project == Some(id)) {
                return Err(in_use("the project has service accounts"));
            }
            let record = DeletedProjectRecord {
                v: VERSION,
                id,
                organisation: project.organisation,
                folder: project.folder,
                deleted_ms: now_ms(),
            };
            let commit = Commit::default().change(world, &Change::RemoveProject(id));
            let commit = commit.put(format!("{DELETED_PROJECTS}{name}/{id}"), &record);
            Ok(Plan {
                value: (),
                commit: without_policy(commit, world, Node::Project(id))?,
                action: "iam.project.delete",
                target: format!("project/{id}"),
                detail: name.to_owned(),
            })
        })
        .await
    }

    /// Restores the project of that name that was deleted last, without its role bindings.
    ///
    /// # Errors
    /// As every change; 403 without `iam.project.create` on the root scope, 404, 409 if the name is in use.
    pub async fn restore_project(
        &self,
        context: &OpContext,
        name: &str,
    ) -> Result<Revised<ProjectView>, ApiError> {
        context.check("iam.project.create", &ResourceRef::Root)?;
        let missing = || no_such("deleted project", name);
        let name: Name = name.parse().map_err(|_| missing())?;
        let mut deleted = Vec::new();
        for stored in self.store().list(&format!("{DELETED_PROJECTS}{name}/")).await? {
            deleted.push((stored.read::<DeletedProjectRecord>()?, stored.key));
        }
        let (record, key) = deleted
            .into_iter()
            .max_by_key(|(record, _)| record.deleted_ms)
            .ok_or_else(missing)?;
        self.mutate(context, |snapshot| {
            let world = snapshot.world();
            if world.project_by_name(&name).is_some() {
                return Err(taken("project", &name));
            }
            let organisation = Some(record.organisation).filter(|id| world.organisation(*id).is_some());
            let organisation = organisation.or_else(|| find_organisation(snapshot, "default"));
            let project = Project {
                name: name.clone(),
                organisation: organisation.ok_or_else(|| no_such("organisation", "default"))?,
                folder: record.folder.filter(|id| world.folder(*id).is_some()),
            };
            let value = project_view(snapshot, record.id, &project);
            let change = Change::PutProject(record.id, project);
            judge(context, snapshot, &change, ApiError::from)?;
            Ok(Plan {
                value,
                commit: Commit::default().change(world, &change).delete(&key),
                action: "iam.project.create",
                target: format!("project/{}", record.id),
                detail: format!("{name}, restored"),
            })
        })
        .await
    }

    /// Deletes an empty organisation with its role bindings.
    ///
    /// # Errors
    /// As every change; 412 for `default` and for one that is not empty.
    pub async fn delete_organisation(
        &self,
        context: &OpContext,
        name: &str,
    ) -> Result<Revised<()>, ApiError> {
        self.mutate(context, |snapshot| {
            context.check("iam.organisation.delete", &ResourceRef::Root)?;
            let id = find_organisation(snapshot, name).ok_or_else(|| no_such("organisation", name))?;
            let (world, node, change) = (
                snapshot.world(),
                Node::Organisation(id),
                Change::RemoveOrganisation(id),
            );
            judge(context, snapshot, &change, ApiError::from)?;
            if name == "default" {
                return Err(ApiError::new(
                    ErrorKind::FailedPrecondition,
                    "the organisation `default` cannot be deleted",
                ));
            }
            if world.beneath(node).len() > 1 || world.roles().any(|(_, role)| role.owner == node) {
                return Err(in_use("the organisation has folders, projects or custom roles"));
            }
            Ok(Plan {
                value: (),
                commit: without_policy(Commit::default().change(world, &change), world, node)?,
                action: "iam.organisation.delete",
                target: format!("organisation/{id}"),
                detail: name.to_owned(),
            })
        })
        .await
    }
}
