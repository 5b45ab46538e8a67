//! Organisations, projects and service accounts.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, OrganisationId, PrincipalId, ProjectId};
use iam_authn::{Secret, SecretKind};
use iam_authz::{
    Change, Node, Organisation, Principal, PrincipalKind, Project, ResourceRef, Subject, is_scope_visible,
};
use iam_client::projects::ResourceKind;
use iam_client::wire::{
    NewOrganisation, NewProject, NewSecret, NewServiceAccount, OrganisationView, ProjectView,
    ServiceAccountView,
};
use iam_client::{OpContext, ProjectRef, Snapshot};
use uuid::Uuid;

use super::changes::{authorize_change, refuse_acting_as};
use super::deleted_projects::check_not_reserved;
use super::mutate::Plan;
use super::paths::{find_account, find_folder, find_organisation, no_such};
use super::signin::find_user;
use super::{Aegis, WithRevision, invalid, now_ms, quotas, random_bytes};
use crate::store::Commit;
use crate::store::records::{AccountSecretRecord, VERSION, account_keys_key, account_secrets_prefix};

/// Maximum number of secrets per service account, so that old ones do not pile up.
const MAX_SECRETS: usize = 10;
/// Maximum number of role bindings created or deleted in one transaction, which is limited to 128 operations.
pub(super) const MAX_BINDINGS_PER_TXN: usize = 100;

/// The permissions to read a user and a service account.
pub(super) const READ_PRINCIPAL_ACTIONS: [&str; 2] = ["iam.user.get", "iam.serviceaccount.get"];

pub(super) fn already_exists(kind: &str, name: &Name) -> ApiError {
    ApiError::new(
        ErrorKind::AlreadyExists,
        format!("{kind} `{name}` already exists"),
    )
}

pub(super) fn refuse_duplicate_user(snapshot: &Snapshot, name: &Name) -> Result<(), ApiError> {
    find_user(snapshot, name.as_str()).map_or(Ok(()), |_| Err(already_exists("user", name)))
}

pub(super) fn project_view(snapshot: &Snapshot, id: ProjectId, project: &Project) -> ProjectView {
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

/// Adds the deletion of all of the subject's role bindings to `commit`.
pub(super) fn delete_subject_bindings(
    mut commit: Commit,
    snapshot: &Snapshot,
    subject: &Subject,
) -> Result<Commit, ApiError> {
    let bindings: Vec<_> = snapshot
        .world()
        .bindings()
        .filter(|candidate| &candidate.subject == subject)
        .collect();
    if bindings.len() > MAX_BINDINGS_PER_TXN {
        return Err(
            ApiError::new(ErrorKind::FailedPrecondition, "it has more than 100 bindings")
                .hint("delete some of its bindings first"),
        );
    }
    for binding in bindings {
        commit = commit.change(snapshot.world(), &Change::RemoveBinding(binding.id));
    }
    Ok(commit)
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
    #[must_use]
    pub fn projects(&self, context: &OpContext) -> Vec<ProjectView> {
        let snapshot = self.authorizer().snapshot();
        let visible = self.authorizer().projects_visible_to(context.actor());
        visible
            .iter()
            .filter_map(|project| Self::project_ref_view(&snapshot, project))
            .collect()
    }

    /// Gets a project by name.
    pub fn project(&self, context: &OpContext, name: &str) -> Result<ProjectView, ApiError> {
        let (project, _) = self.authorize_project(context, "iam.project.get", name)?;
        Self::project_ref_view(&self.authorizer().snapshot(), &project)
            .ok_or_else(|| no_such("project", name))
    }

    /// Resolves a project name and checks that the caller may perform `action` on the project.
    pub(super) fn authorize_project(
        &self,
        context: &OpContext,
        action: &'static str,
        name: &str,
    ) -> Result<(ProjectRef, iam_client::Allowed), ApiError> {
        // An invalid name is reported like a project that does not exist.
        let name: Name = name.parse().map_err(|_| no_such("project", name))?;
        let (project, allowed) = self.authorizer().check_project(context.actor(), action, &name)?;
        context.note(&allowed);
        Ok((project, allowed))
    }

    /// Resolves the user or service account at `path`, and checks that the caller may perform the action
    /// given for that kind of principal.
    pub(super) fn authorize_principal(
        &self,
        context: &OpContext,
        snapshot: &Snapshot,
        path: &str,
        [user_action, account_action]: [&'static str; 2],
    ) -> Result<(Subject, PrincipalId), ApiError> {
        let principal = match path.split('/').collect::<Vec<_>>()[..] {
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
        new: &NewProject,
    ) -> Result<WithRevision<ProjectView>, ApiError> {
        check_not_reserved(&new.name)?;
        let id = ProjectId::from_uuid(Uuid::now_v7());
        let plan = |snapshot: &Snapshot| {
            let organisation_name = new.organisation.as_ref().map_or("default", Name::as_str);
            let missing = || match &new.folder {
                Some(folder) => no_such("scope", &format!("folder/{organisation_name}/{folder}")),
                None => no_such("organisation", organisation_name),
            };
            let organisation = find_organisation(snapshot, organisation_name).ok_or_else(missing)?;
            let folder = match &new.folder {
                None => None,
                Some(name) => {
                    let entry = find_folder(snapshot, organisation, name.as_str());
                    Some(entry.map(|(id, _)| id).ok_or_else(missing)?)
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
                value: project_view(snapshot, id, &project),
                commit: Commit::default().change(snapshot.world(), &change),
                action: "iam.project.create",
                target: format!("project/{id}"),
                detail: new.name.to_string(),
            })
        };
        // Try the plan first, so that only a request that would succeed reaches the other services.
        self.catch_up().await?;
        plan(&self.authorizer().snapshot())?;
        let is_reused = self.free_name(&new.name).await?;
        let created = self.mutate(context, plan).await?;
        if is_reused {
            self.announce_project_change().await;
        }
        Ok(created)
    }

    /// Lists the service accounts of a project.
    pub fn service_accounts(
        &self,
        context: &OpContext,
        project: &str,
    ) -> Result<Vec<ServiceAccountView>, ApiError> {
        let (project, _) = self.authorize_project(context, "iam.serviceaccount.list", project)?;
        let snapshot = self.authorizer().snapshot();
        let accounts = snapshot
            .world()
            .principals()
            .filter(|(_, principal)| principal.project == Some(project.id));
        let view = |(id, account): (PrincipalId, &Principal)| ServiceAccountView {
            id,
            name: account.name.clone(),
            project: project.name.to_string(),
            disabled: account.disabled,
        };
        Ok(accounts.map(view).collect())
    }

    /// Creates a service account.
    pub async fn create_service_account(
        &self,
        context: &OpContext,
        project: &str,
        new: &NewServiceAccount,
    ) -> Result<WithRevision<ServiceAccountView>, ApiError> {
        let id = PrincipalId::from_uuid(Uuid::now_v7());
        let limits = self.limits_for_scope(&format!("project/{project}")).await?;
        self.mutate(context, |snapshot| {
            let (project, _) = self.authorize_project(context, "iam.serviceaccount.create", project)?;
            if find_account(snapshot, project.name.as_str(), new.name.as_str()).is_some() {
                return Err(already_exists("service account", &new.name));
            }
            quotas::check_quota(
                &limits,
                snapshot.world(),
                Node::Project(project.id),
                ResourceKind::ServiceAccounts,
            )?;
            let account = Principal {
                kind: PrincipalKind::ServiceAccount,
                name: new.name.clone(),
                disabled: false,
                epoch: 1,
                project: Some(project.id),
                boundary: None,
            };
            let change = Change::PutPrincipal(id, account);
            Ok(Plan {
                value: ServiceAccountView {
                    id,
                    name: new.name.clone(),
                    project: project.name.to_string(),
                    disabled: false,
                },
                commit: Commit::default().change(snapshot.world(), &change),
                action: "iam.serviceaccount.create",
                target: format!("service-account/{id}"),
                detail: format!("{} in project {}", new.name, project.name),
            })
        })
        .await
    }

    /// Deletes a service account with its secrets, API keys and bindings.
    pub async fn delete_service_account(
        &self,
        context: &OpContext,
        project: &str,
        name: &str,
    ) -> Result<WithRevision<()>, ApiError> {
        // The secrets are listed outside the transaction. A secret that is created in between is left behind,
        // but it is useless without its account.
        let (project_ref, _) = self.authorize_project(context, "iam.serviceaccount.delete", project)?;
        let id =
            find_account(&self.authorizer().snapshot(), project_ref.name.as_str(), name).map(|(id, _)| id);
        let id = id.ok_or_else(|| no_such("service account", name))?;
        let secrets = self.store().list(&account_secrets_prefix(id)).await?;
        self.mutate(context, |snapshot| {
            self.authorize_project(context, "iam.serviceaccount.delete", project)?;
            let (current_id, _) =
                find_account(snapshot, project, name).ok_or_else(|| no_such("service account", name))?;
            if current_id != id {
                return Err(no_such("service account", name));
            }
            let removal = Change::RemovePrincipal(id);
            let mut commit = Commit::default()
                .change(snapshot.world(), &removal)
                .delete_api_keys(snapshot, id, |_| true)
                .delete(account_keys_key(id));
            for secret in secrets.iter().take(MAX_SECRETS) {
                commit = commit.delete(&secret.key);
            }
            commit = delete_subject_bindings(commit, snapshot, &Subject::ServiceAccount(id))?;
            Ok(Plan {
                value: (),
                commit,
                action: "iam.serviceaccount.delete",
                target: format!("service-account/{id}"),
                detail: name.to_owned(),
            })
        })
        .await
    }

    /// Creates a secret for a service account. Its holder can act as the account, so the caller must hold
    /// every permission that the account holds.
    pub async fn create_secret(
        &self,
        context: &OpContext,
        project: &str,
        account: &str,
    ) -> Result<WithRevision<NewSecret>, ApiError> {
        let handle = Uuid::now_v7().to_string();
        let secret = Secret::new(SecretKind::ServiceAccount, &handle, &random_bytes()?);
        let (project_ref, _) = self.authorize_project(context, "iam.serviceaccount.update", project)?;
        let id =
            find_account(&self.authorizer().snapshot(), project_ref.name.as_str(), account).map(|(id, _)| id);
        let id = id.ok_or_else(|| no_such("service account", account))?;
        if self.store().list(&account_secrets_prefix(id)).await?.len() >= MAX_SECRETS {
            return Err(ApiError::new(
                ErrorKind::ResourceExhausted,
                "the service account has reached the limit of 10 secrets",
            )
            .hint("use an existing secret, or delete and recreate the service account"));
        }
        self.mutate(context, |snapshot| {
            self.authorize_project(context, "iam.serviceaccount.update", project)?;
            let (id, _) = find_account(snapshot, project, account)
                .ok_or_else(|| no_such("service account", account))?;
            refuse_acting_as(context, snapshot, &Subject::ServiceAccount(id))?;
            let record = AccountSecretRecord {
                v: VERSION,
                hash: secret.hash(),
                created_ms: now_ms(),
            };
            Ok(Plan {
                value: NewSecret {
                    id: handle.clone(),
                    client_id: id.to_string(),
                    client_secret: secret.reveal(),
                },
                commit: Commit::default().put(format!("{}{handle}", account_secrets_prefix(id)), &record),
                action: "iam.serviceaccount.update",
                target: format!("service-account/{id}"),
                detail: format!("secret {handle} made"),
            })
        })
        .await
    }
}
