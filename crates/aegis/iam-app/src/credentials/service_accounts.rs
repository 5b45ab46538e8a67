//! Service accounts, which are a project's principals for programs, and their secrets.

use hearth_service::clock::now_ms;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PrincipalId;
use iam_authn::{Secret, SecretKind};
use iam_authz::{Change, Node, Principal, PrincipalKind, Subject};
use iam_client::labels::{Labeled, LabelsUpdate};
use iam_client::projects::ResourceKind;
use iam_client::wire::{NewSecret, NewServiceAccount, ServiceAccountView};
use iam_client::{OpContext, ProjectRef, Snapshot};
use uuid::Uuid;

use crate::aegis::Aegis;
use crate::crypto::random_bytes;
use crate::errors::{already_exists, no_such};
use crate::labels::{account_labels_key, account_labels_prefix};
use crate::mutate::{Plan, WithRevision};
use crate::policy::checks::refuse_acting_as;
use crate::policy::paths::find_account;
use crate::policy::writes::delete_subject_bindings;
use crate::projects::quotas::check_quota;
use crate::store::Commit;
use crate::store::records::{AccountSecretRecord, VERSION, account_keys_key, account_secrets_prefix};

/// Maximum number of secrets per service account, so that old ones do not pile up.
const MAX_SECRETS: usize = 10;

/// Returns the ID of the project's service account `name`, or a 404 error.
pub(super) fn find_account_id(
    snapshot: &Snapshot,
    project: &str,
    name: &str,
) -> Result<PrincipalId, ApiError> {
    let (id, _) = find_account(snapshot, project, name).ok_or_else(|| no_such("service account", name))?;
    Ok(id)
}

fn account_view(project: &ProjectRef, id: PrincipalId, account: &Principal) -> ServiceAccountView {
    ServiceAccountView {
        id,
        name: account.name.clone(),
        project: project.name.to_string(),
        disabled: account.disabled,
    }
}

fn find_view(snapshot: &Snapshot, project: &ProjectRef, name: &str) -> Result<ServiceAccountView, ApiError> {
    let found = find_account(snapshot, project.name.as_str(), name);
    let (id, account) = found.ok_or_else(|| no_such("service account", name))?;
    Ok(account_view(project, id, account))
}

impl Aegis {
    /// Lists the service accounts of a project.
    pub async fn service_accounts(
        &self,
        context: &OpContext,
        project: &str,
    ) -> Result<Vec<Labeled<ServiceAccountView>>, ApiError> {
        let (project, _) = self.authorize_project(context, "iam.serviceaccount.list", project)?;
        let mut labels = self.labels_under(&account_labels_prefix(project.id)).await?;
        let snapshot = self.authorizer().snapshot();
        let accounts = snapshot
            .world()
            .principals()
            .filter(|(_, principal)| principal.project == Some(project.id));
        let view = |(id, account)| {
            let labels = labels.remove(&account_labels_key(project.id, id));
            Labeled::new(account_view(&project, id, account), labels.unwrap_or_default())
        };
        Ok(accounts.map(view).collect())
    }

    pub async fn service_account(
        &self,
        context: &OpContext,
        project: &str,
        name: &str,
    ) -> Result<Labeled<ServiceAccountView>, ApiError> {
        let (project, _) = self.authorize_project(context, "iam.serviceaccount.get", project)?;
        let view = find_view(&self.authorizer().snapshot(), &project, name)?;
        let (labels, _) = self.labels_at(&account_labels_key(project.id, view.id)).await?;
        Ok(Labeled::new(view, labels))
    }

    pub async fn update_service_account(
        &self,
        context: &OpContext,
        project: &str,
        name: &str,
        update: &LabelsUpdate,
    ) -> Result<Labeled<ServiceAccountView>, ApiError> {
        self.catch_up().await?;
        let (project, _) = self.authorize_project(context, "iam.serviceaccount.update", project)?;
        let view = find_view(&self.authorizer().snapshot(), &project, name)?;
        let labels = self
            .patch_labels(&account_labels_key(project.id, view.id), &update.labels)
            .await?;
        Ok(Labeled::new(view, labels))
    }

    /// Creates a service account.
    pub async fn create_service_account(
        &self,
        context: &OpContext,
        project: &str,
        new: &Labeled<NewServiceAccount>,
    ) -> Result<WithRevision<Labeled<ServiceAccountView>>, ApiError> {
        let id = PrincipalId::from_uuid(Uuid::now_v7());
        let limits = self.limits_for_scope(&format!("project/{project}")).await?;
        self.mutate(context, |snapshot| {
            let (project, _) = self.authorize_project(context, "iam.serviceaccount.create", project)?;
            if find_account(snapshot, project.name.as_str(), new.name.as_str()).is_some() {
                return Err(already_exists("service account", &new.name));
            }
            check_quota(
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
            let view = account_view(&project, id, &account);
            let change = Change::PutPrincipal(id, account);
            Ok(Plan {
                value: Labeled::new(view, new.labels.clone()),
                commit: Commit::default()
                    .change(snapshot.world(), &change)
                    .put_labels(account_labels_key(project.id, id), &new.labels),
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
        let (project_ref, _) = self.authorize_project(context, "iam.serviceaccount.delete", project)?;
        let id = find_account_id(&self.authorizer().snapshot(), project_ref.name.as_str(), name)?;
        // The secrets are listed outside the transaction. A secret that is created in between is left behind,
        // but it is useless without its account.
        let secrets = self.store().list(&account_secrets_prefix(id)).await?;
        self.mutate(context, |snapshot| {
            // Check again, because the policy may have changed, or the account may have been recreated.
            self.authorize_project(context, "iam.serviceaccount.delete", project)?;
            let current_id = find_account_id(snapshot, project, name)?;
            if current_id != id {
                return Err(no_such("service account", name));
            }

            let removal = Change::RemovePrincipal(id);
            let mut commit = Commit::default()
                .change(snapshot.world(), &removal)
                .delete_api_keys(snapshot, id, |_| true)
                .delete(account_labels_key(project_ref.id, id))
                .delete(account_keys_key(id));
            // Concurrent creations can exceed `MAX_SECRETS`. Deleting no more keeps the transaction bounded.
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

    /// Creates a secret for a service account. Whoever has the secret can act as the account, so the caller
    /// must hold every permission that the account holds.
    pub async fn create_secret(
        &self,
        context: &OpContext,
        project: &str,
        account: &str,
    ) -> Result<WithRevision<NewSecret>, ApiError> {
        let secret_id = Uuid::now_v7().to_string();
        let secret = Secret::new(SecretKind::ServiceAccount, &secret_id, &random_bytes()?);
        let (project_ref, _) = self.authorize_project(context, "iam.serviceaccount.update", project)?;
        let id = find_account_id(&self.authorizer().snapshot(), project_ref.name.as_str(), account)?;
        if self.store().list(&account_secrets_prefix(id)).await?.len() >= MAX_SECRETS {
            return Err(ApiError::new(
                ErrorKind::ResourceExhausted,
                "the service account has reached the limit of 10 secrets",
            )
            .hint("use an existing secret, or delete and recreate the service account"));
        }

        self.mutate(context, |snapshot| {
            self.authorize_project(context, "iam.serviceaccount.update", project)?;
            let id = find_account_id(snapshot, project, account)?;
            refuse_acting_as(context, snapshot, &Subject::ServiceAccount(id))?;
            let record = AccountSecretRecord {
                v: VERSION,
                hash: secret.hash(),
                created_ms: now_ms(),
            };
            Ok(Plan {
                value: NewSecret {
                    id: secret_id.clone(),
                    client_id: id.to_string(),
                    client_secret: secret.reveal(),
                },
                commit: Commit::default().put(format!("{}{secret_id}", account_secrets_prefix(id)), &record),
                action: "iam.serviceaccount.update",
                target: format!("service-account/{id}"),
                detail: format!("secret {secret_id} made"),
            })
        })
        .await
    }
}
