//! Lists and creates organisations and projects, and checks permissions on a project that a request names.

use hearth_api::labels::LabelPatch;
use hearth_service::error::ApiError;
use hearth_service::rest::Labeled;
use hearth_types::{Name, OrganisationId, PrincipalId, ProjectId};
use iam_authz::{Change, Organisation, Project, ResourceRef, Subject, is_scope_visible};
use iam_client::wire::{NewOrganisation, NewProject, OrganisationView, ProjectView};
use iam_client::{OpContext, ProjectRef, Snapshot};
use uuid::Uuid;

use super::deleted::check_not_reserved;
use crate::aegis::Aegis;
use crate::errors::{already_exists, invalid, no_such};
use crate::labels::{PROJECT_LABELS, project_labels_key};
use crate::mutate::{Plan, WithRevision};
use crate::policy::checks::authorize_change;
use crate::policy::paths::{find_account, find_folder, find_organisation, find_user};
use crate::store::Commit;

/// The permissions to read a user and a service account, as [`Aegis::authorize_principal`] takes them.
pub(crate) const READ_PRINCIPAL_ACTIONS: [&str; 2] = ["iam.user.get", "iam.serviceaccount.get"];

pub(crate) fn project_view(snapshot: &Snapshot, id: ProjectId, project: &Project) -> ProjectView {
    let world = snapshot.world();
    let folder = project.folder.and_then(|id| world.folder(id));
    ProjectView {
        id,
        name: project.name.clone(),
        organisation: world
            .organisation(project.organisation)
            .map_or_else(String::new, |organisation| organisation.name.to_string()),
        folder: folder.map(|folder| folder.name.to_string()),
    }
}

impl Aegis {
    /// Lists the organisations that the caller may see.
    #[must_use]
    pub fn organisations(&self, context: &OpContext) -> Vec<OrganisationView> {
        let snapshot = self.authorizer().snapshot();
        let may_see = |id: &OrganisationId| {
            let resource = ResourceRef::Organisation(*id);
            let actor = context.actor();
            is_scope_visible(snapshot.world(), actor.subject(), &resource, actor.context())
        };
        snapshot
            .world()
            .organisations()
            .filter(|(id, _)| may_see(id))
            .map(|(id, organisation)| OrganisationView {
                id,
                name: organisation.name.clone(),
            })
            .collect()
    }

    /// Creates an organisation.
    pub async fn create_organisation(
        &self,
        context: &OpContext,
        new: &NewOrganisation,
    ) -> Result<WithRevision<OrganisationView>, ApiError> {
        let id = OrganisationId::from_uuid(Uuid::now_v7());
        self.mutate(context, |snapshot| {
            context.check("iam.organisation.create", &ResourceRef::Root)?;
            if snapshot
                .world()
                .organisations()
                .any(|(_, other)| other.name == new.name)
            {
                return Err(already_exists("organisation", &new.name));
            }
            let name = new.name.clone();
            let change = Change::PutOrganisation(id, Organisation { name });
            Ok(Plan {
                value: OrganisationView {
                    id,
                    name: new.name.clone(),
                },
                commit: Commit::default().change(snapshot.world(), &change),
                action: "iam.organisation.create",
                target: format!("organisation/{id}"),
                detail: new.name.to_string(),
            })
        })
        .await
    }

    fn project_ref_view(snapshot: &Snapshot, project: &ProjectRef) -> Option<ProjectView> {
        let stored = snapshot.world().project(project.id)?;
        Some(project_view(snapshot, project.id, stored))
    }

    /// Lists the projects that the caller may see.
    pub async fn projects(&self, context: &OpContext) -> Result<Vec<Labeled<ProjectView>>, ApiError> {
        let mut labels = self.labels_under(PROJECT_LABELS).await?;
        let snapshot = self.authorizer().snapshot();
        let visible = self.authorizer().projects_visible_to(context.actor());
        let views = visible.iter().filter_map(|project| {
            let labels = labels.remove(&project_labels_key(project.id)).unwrap_or_default();
            Some(Labeled::new(Self::project_ref_view(&snapshot, project)?, labels))
        });
        Ok(views.collect())
    }

    /// Gets a project by name.
    pub async fn project(&self, context: &OpContext, name: &str) -> Result<Labeled<ProjectView>, ApiError> {
        let (project, _) = self.authorize_project(context, "iam.project.get", name)?;
        let view = Self::project_ref_view(&self.authorizer().snapshot(), &project);
        self.with_project_labels(view.ok_or_else(|| no_such("project", name))?)
            .await
    }

    pub async fn with_project_labels(&self, view: ProjectView) -> Result<Labeled<ProjectView>, ApiError> {
        let (labels, _) = self.labels_at(&project_labels_key(view.id)).await?;
        Ok(Labeled::new(view, labels))
    }

    pub async fn update_project_labels(
        &self,
        context: &OpContext,
        name: &str,
        patch: &LabelPatch,
    ) -> Result<WithRevision<Labeled<ProjectView>>, ApiError> {
        let (project, _) = self.authorize_project(context, "iam.project.update", name)?;
        let snapshot = self.authorizer().snapshot();
        let view = Self::project_ref_view(&snapshot, &project).ok_or_else(|| no_such("project", name))?;
        let labels = self.patch_labels(&project_labels_key(project.id), patch).await?;
        Ok(WithRevision {
            value: Labeled::new(view, labels),
            revision: snapshot.revision(),
        })
    }

    /// Resolves a project name and checks that the caller may perform `action` on the project.
    pub(crate) fn authorize_project(
        &self,
        context: &OpContext,
        action: &'static str,
        name: &str,
    ) -> Result<(ProjectRef, iam_client::Allowed), ApiError> {
        // An invalid name is reported like a project that does not exist.
        let name: Name = name.parse().map_err(|_| no_such("project", name))?;
        let (project, allowed) = self.authorizer().check_project(context.actor(), action, &name)?;
        // The audit record lists the policies that allowed the request.
        context.record_passed_check(&allowed);
        Ok((project, allowed))
    }

    /// Resolves the user or service account at `path`, and checks that the caller may perform the action
    /// given for that kind of principal.
    pub(crate) fn authorize_principal(
        &self,
        context: &OpContext,
        snapshot: &Snapshot,
        path: &str,
        [user_action, account_action]: [&'static str; 2],
    ) -> Result<(Subject, PrincipalId), ApiError> {
        let segments: Vec<&str> = path.split('/').collect();
        let principal = match segments[..] {
            ["user", name] => {
                context.check(user_action, &ResourceRef::Root)?;
                find_user(snapshot, name).map(|(id, _)| (Subject::User(id), id))
            }
            ["service-account", project, name] => {
                self.authorize_project(context, account_action, project)?;
                find_account(snapshot, project, name).map(|(id, _)| (Subject::ServiceAccount(id), id))
            }
            _ => {
                return Err(invalid(
                    "the subject must be `user/NAME` or `service-account/PROJECT/NAME`",
                ));
            }
        };
        principal.ok_or_else(|| no_such("subject", path))
    }

    /// Creates a project in an organisation.
    pub async fn create_project(
        &self,
        context: &OpContext,
        new: &Labeled<NewProject>,
    ) -> Result<WithRevision<Labeled<ProjectView>>, ApiError> {
        check_not_reserved(&new.name)?;
        let id = ProjectId::from_uuid(Uuid::now_v7());
        let plan = |snapshot: &Snapshot| {
            let organisation_name = new.organisation.as_ref().map_or("default", Name::as_str);
            // The same error is returned whether the parent does not exist or the caller cannot see it.
            let missing = || match &new.folder {
                Some(folder) => no_such("scope", &format!("folder/{organisation_name}/{folder}")),
                None => no_such("organisation", organisation_name),
            };
            let organisation = find_organisation(snapshot, organisation_name).ok_or_else(missing)?;
            let folder = match &new.folder {
                None => None,
                Some(name) => {
                    let (folder_id, _) =
                        find_folder(snapshot, organisation, name.as_str()).ok_or_else(missing)?;
                    Some(folder_id)
                }
            };
            let project = Project {
                name: new.name.clone(),
                organisation,
                folder,
            };
            let change = Change::PutProject(id, project.clone());
            authorize_change(context, snapshot, &change, |denied| match denied {
                iam_client::Denied::Invisible => missing(),
                other => other.into(),
            })?;
            if snapshot.world().project_by_name(&new.name).is_some() {
                return Err(already_exists("project", &new.name));
            }
            Ok(Plan {
                value: Labeled::new(project_view(snapshot, id, &project), new.labels.clone()),
                commit: Commit::default()
                    .change(snapshot.world(), &change)
                    .put_labels(project_labels_key(id), &new.labels),
                action: "iam.project.create",
                target: format!("project/{id}"),
                detail: new.name.to_string(),
            })
        };

        // Run the plan once without committing it, so that only a request that would succeed reaches the
        // other services.
        self.catch_up().await?;
        plan(&self.authorizer().snapshot())?;

        // Other services store data under a project's name. If a deleted project had the same name, they must
        // release the name before the project is created, and learn of its new owner afterwards.
        let is_name_reused = self.release_former_name(&new.name).await?;
        let created = self.mutate(context, plan).await?;
        if is_name_reused {
            self.announce_project_change().await;
        }
        Ok(created)
    }
}
