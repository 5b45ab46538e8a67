//! Folders, and moves of folders and projects.
//!
//! Organisations, folders and projects are the nodes of one tree, and the API calls a node a *scope*. A scope
//! that the caller cannot see is reported as missing, so that its existence is not revealed.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{FolderId, Name};
use iam_authz::{Change, Folder, Node, Project, is_scope_visible};
use iam_client::wire::{FolderMove, FolderView, NewFolder, ProjectMove, ProjectView};
use iam_client::{Denied, OpContext, Snapshot};
use uuid::Uuid;

use super::admin::project_view;
use crate::aegis::Aegis;
use crate::errors::{already_exists, graph_error, no_such};
use crate::mutate::{Plan, WithRevision};
use crate::policy::checks::authorize_change;
use crate::policy::paths::{find_folder, find_organisation, scope_path_of};
use crate::store::Commit;

fn folder_view(snapshot: &Snapshot, id: FolderId, folder: &Folder) -> FolderView {
    FolderView {
        id,
        name: folder.name.clone(),
        parent: scope_path_of(snapshot, &folder.parent),
        path: scope_path_of(snapshot, &Node::Folder(id)),
    }
}

/// Maps a denial to an error, reporting a scope that the caller cannot see as missing.
fn invisible_as_missing(missing: impl Fn() -> ApiError) -> impl Fn(Denied) -> ApiError {
    move |denied| match denied {
        Denied::Invisible => missing(),
        other => other.into(),
    }
}

impl Aegis {
    fn is_visible(&self, context: &OpContext, snapshot: &Snapshot, node: Node) -> bool {
        let actor = context.actor();
        is_scope_visible(
            snapshot.world(),
            actor.subject(),
            &node.as_resource(),
            actor.context(),
        )
    }

    /// Lists the folders of an organisation that the caller may see.
    pub fn folders(&self, context: &OpContext, organisation: &str) -> Result<Vec<FolderView>, ApiError> {
        let snapshot = self.authorizer().snapshot();
        let missing = || no_such("organisation", organisation);
        let id = find_organisation(&snapshot, organisation).ok_or_else(missing)?;
        let node = Node::Organisation(id);
        if !self.is_visible(context, &snapshot, node) {
            return Err(missing());
        }
        let mut views = Vec::new();
        for (folder_id, folder) in snapshot.world().folders() {
            let path_to_root = snapshot.world().chain(Node::Folder(folder_id));
            let is_in_organisation = path_to_root.is_some_and(|nodes| nodes.contains(&node));
            if is_in_organisation && self.is_visible(context, &snapshot, Node::Folder(folder_id)) {
                views.push(folder_view(&snapshot, folder_id, folder));
            }
        }
        Ok(views)
    }

    /// Gets a folder by name.
    pub fn folder(
        &self,
        context: &OpContext,
        organisation: &str,
        name: &str,
    ) -> Result<FolderView, ApiError> {
        let snapshot = self.authorizer().snapshot();
        let (id, folder) = self.find_visible_folder(context, &snapshot, organisation, name)?;
        Ok(folder_view(&snapshot, id, folder))
    }

    /// Resolves the parent scope for a new or moved folder or project: the named folder, or without one the
    /// organisation itself. The caller must be able to see that scope.
    fn resolve_destination(
        &self,
        context: &OpContext,
        snapshot: &Snapshot,
        organisation: &str,
        folder: Option<&Name>,
    ) -> Result<Node, ApiError> {
        let missing = || match folder {
            Some(folder) => no_such("scope", &format!("folder/{organisation}/{folder}")),
            None => no_such("organisation", organisation),
        };
        let id = find_organisation(snapshot, organisation).ok_or_else(missing)?;
        let node = match folder {
            None => Node::Organisation(id),
            Some(folder) => find_folder(snapshot, id, folder.as_str())
                .map(|(id, _)| Node::Folder(id))
                .ok_or_else(missing)?,
        };
        if self.is_visible(context, snapshot, node) {
            Ok(node)
        } else {
            Err(missing())
        }
    }

    /// Creates a folder.
    ///
    /// # Errors
    /// 412 if folders would be nested too deeply.
    pub async fn create_folder(
        &self,
        context: &OpContext,
        organisation: &str,
        new: &NewFolder,
    ) -> Result<WithRevision<FolderView>, ApiError> {
        let id = FolderId::from_uuid(Uuid::now_v7());
        self.mutate(context, |snapshot| {
            let parent = self.resolve_destination(context, snapshot, organisation, new.parent.as_ref())?;
            let folder = Folder {
                name: new.name.clone(),
                parent,
            };
            let change = Change::PutFolder(id, folder.clone());
            authorize_change(context, snapshot, &change, ApiError::from)?;

            let same_name = find_organisation(snapshot, organisation)
                .and_then(|organisation_id| find_folder(snapshot, organisation_id, new.name.as_str()));
            if same_name.is_some() {
                return Err(already_exists("folder", &new.name));
            }
            snapshot.world().check_folder(id, &folder).map_err(graph_error)?;

            let mut view = folder_view(snapshot, id, &folder);
            // The folder is not in the snapshot yet, so `folder_view` could not resolve its path.
            view.path = format!("folder/{organisation}/{}", new.name);
            Ok(Plan {
                commit: Commit::default().change(snapshot.world(), &change),
                action: "iam.folder.create",
                target: format!("folder/{id}"),
                detail: format!("{} in {}", new.name, view.parent),
                value: view,
            })
        })
        .await
    }

    /// Moves a folder and its contents within its organisation.
    ///
    /// # Errors
    /// 403 if the move would give any subject a permission that the caller does not hold.
    pub async fn move_folder(
        &self,
        context: &OpContext,
        organisation: &str,
        name: &str,
        request: &FolderMove,
    ) -> Result<WithRevision<FolderView>, ApiError> {
        self.mutate(context, |snapshot| {
            let (id, old) = self.find_visible_folder(context, snapshot, organisation, name)?;
            let parent =
                self.resolve_destination(context, snapshot, organisation, request.parent.as_ref())?;
            let folder = Folder {
                name: old.name.clone(),
                parent,
            };
            let change = Change::PutFolder(id, folder.clone());
            authorize_change(context, snapshot, &change, ApiError::from)?;
            snapshot.world().check_folder(id, &folder).map_err(graph_error)?;
            let view = folder_view(snapshot, id, &folder);
            Ok(Plan {
                commit: Commit::default().change(snapshot.world(), &change),
                action: "iam.folder.update",
                target: format!("folder/{id}"),
                detail: format!(
                    "moved from {} to {}",
                    scope_path_of(snapshot, &old.parent),
                    view.parent
                ),
                value: view,
            })
        })
        .await
    }

    fn find_visible_folder<'a>(
        &self,
        context: &OpContext,
        snapshot: &'a Snapshot,
        organisation: &str,
        name: &str,
    ) -> Result<(FolderId, &'a Folder), ApiError> {
        let missing = || no_such("scope", &format!("folder/{organisation}/{name}"));
        let organisation_id = find_organisation(snapshot, organisation).ok_or_else(missing)?;
        let (id, folder) = find_folder(snapshot, organisation_id, name).ok_or_else(missing)?;
        if self.is_visible(context, snapshot, Node::Folder(id)) {
            Ok((id, folder))
        } else {
            Err(missing())
        }
    }

    /// Deletes an empty folder.
    ///
    /// # Errors
    /// 412 if it contains folders or projects, or has role bindings or deny policies.
    pub async fn delete_folder(
        &self,
        context: &OpContext,
        organisation: &str,
        name: &str,
    ) -> Result<WithRevision<()>, ApiError> {
        self.mutate(context, |snapshot| {
            let (id, _) = self.find_visible_folder(context, snapshot, organisation, name)?;
            let change = Change::RemoveFolder(id);
            authorize_change(context, snapshot, &change, ApiError::from)?;
            let world = snapshot.world();
            let node = Node::Folder(id);
            // The subtree includes the folder itself.
            let is_used = world.subtree(node).len() > 1
                || world.bindings().any(|binding| binding.node == node)
                || world.denies().any(|deny| deny.node == node);
            if is_used {
                return Err(ApiError::new(
                    ErrorKind::FailedPrecondition,
                    "the folder is not empty, or has bindings or deny policies",
                )
                .hint("move its folders and projects, and delete its bindings and deny policies first"));
            }
            Ok(Plan {
                value: (),
                commit: Commit::default().change(world, &change),
                action: "iam.folder.delete",
                target: format!("folder/{id}"),
                detail: name.to_owned(),
            })
        })
        .await
    }

    /// Moves a project to another folder or organisation.
    ///
    /// # Errors
    /// 403 if the move would give any subject a permission that the caller does not hold, or would take the
    /// project out of a deny policy that the caller does not administer.
    pub async fn move_project(
        &self,
        context: &OpContext,
        name: &str,
        request: &ProjectMove,
    ) -> Result<WithRevision<ProjectView>, ApiError> {
        self.mutate(context, |snapshot| {
            let missing = || no_such("project", name);
            let parsed: Name = name.parse().map_err(|_| missing())?;
            let (id, old) = snapshot.world().project_by_name(&parsed).ok_or_else(missing)?;
            if !self.is_visible(context, snapshot, Node::Project(id)) {
                return Err(missing());
            }

            // If the request names no organisation, the project stays in its current one.
            let current_organisation = snapshot.world().organisation(old.organisation);
            let current_name = current_organisation.map_or("", |organisation| organisation.name.as_str());
            let organisation = request.organisation.as_ref().map_or(current_name, Name::as_str);
            let parent =
                self.resolve_destination(context, snapshot, organisation, request.folder.as_ref())?;
            let project = Project {
                name: old.name.clone(),
                organisation: find_organisation(snapshot, organisation).unwrap_or(old.organisation),
                folder: match parent {
                    Node::Folder(id) => Some(id),
                    Node::Root | Node::Organisation(_) | Node::Project(_) => None,
                },
            };

            let change = Change::PutProject(id, project.clone());
            authorize_change(context, snapshot, &change, invisible_as_missing(missing))?;
            Ok(Plan {
                value: project_view(snapshot, id, &project),
                commit: Commit::default().change(snapshot.world(), &change),
                action: "iam.project.update",
                target: format!("project/{id}"),
                detail: format!("moved to {}", scope_path_of(snapshot, &parent)),
            })
        })
        .await
    }
}
