//! Creates the first administrator, for a caller who presents the token from `hearth cluster init`.

use std::time::Instant;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{BindingId, Name, PrincipalId};
use iam_authz::{Node, PrincipalKind, Role, Subject};
use iam_client::Snapshot;
use iam_client::records::{
    BindingRecord, PrincipalRecord, VERSION as PUBLIC_VERSION, binding_key, principal_key,
};
use iam_client::wire::{BootstrapRequest, UserView};
use uuid::Uuid;

use crate::aegis::Aegis;
use crate::audit_log::actor::AuditActor;
use crate::caller::Caller;
use crate::errors::already_exists;
use crate::limiter::refuse_when_limited;
use crate::mutate::{Plan, WithRevision};
use crate::policy::paths::find_user;
use crate::store::Commit;
use crate::store::records::{BOOTSTRAP_KEY, BootstrapRecord};

pub(crate) fn user_record(name: &Name) -> PrincipalRecord {
    PrincipalRecord {
        v: PUBLIC_VERSION,
        kind: PrincipalKind::User,
        name: name.clone(),
        disabled: false,
        epoch: 1,
        project: None,
        boundary: None,
    }
}

impl Aegis {
    /// Creates the first administrator. This succeeds only once per cluster, even with concurrent requests.
    ///
    /// # Errors
    /// 403 for a wrong token, 412 if the cluster is already bootstrapped.
    pub async fn bootstrap(
        &self,
        request: &BootstrapRequest,
        caller: &Caller,
    ) -> Result<WithRevision<UserView>, ApiError> {
        // The limiter counts failures per address and user name. This key takes the place of the name.
        const LIMITER_KEY: &str = "(bootstrap)";
        let origin = caller.origin;
        let wait = self
            .inner
            .failure_limiter
            .wait_time(origin.address, LIMITER_KEY, Instant::now());
        refuse_when_limited(wait)?;
        let stored = self.store().get(BOOTSTRAP_KEY).await?;
        let stored = stored
            .ok_or_else(|| ApiError::new(ErrorKind::Unavailable, "Aegis is still starting").hint("retry"))?;
        let record: BootstrapRecord = stored.read()?;
        if !record.token.matches_plaintext(request.token.trim()) {
            self.inner
                .failure_limiter
                .record_failure(origin.address, LIMITER_KEY, Instant::now());
            return Err(
                ApiError::new(ErrorKind::PermissionDenied, "invalid bootstrap token")
                    .hint("it is in the file `pki/bootstrap.token` in the first node's data directory"),
            );
        }

        let already_bootstrapped = || {
            ApiError::new(
                ErrorKind::FailedPrecondition,
                "the first administrator already exists",
            )
            .hint("sign in with `hearth login`; an administrator can create more users")
        };
        if record.used {
            return Err(already_bootstrapped());
        }

        let password_hash = self
            .hash_new_password(&request.password, request.username.as_str())
            .await?;
        let id = PrincipalId::from_uuid(Uuid::now_v7());
        let binding_id = BindingId::from_uuid(Uuid::now_v7());
        let actor = AuditActor::principal(&Subject::User(id), request.username.as_str(), caller);
        let used_record = BootstrapRecord { used: true, ..record };
        let admin_binding = BindingRecord {
            v: PUBLIC_VERSION,
            subject: Subject::User(id),
            role: Role::Admin.into(),
            node: Node::Root,
            condition: None,
        };
        // The commit requires the bootstrap record to be unchanged, so only one of several concurrent
        // requests can use the token.
        let commit = Commit::default()
            .guard(BOOTSTRAP_KEY, stored.mod_revision)
            .put(BOOTSTRAP_KEY, &used_record)
            .put(principal_key(id), &user_record(&request.username))
            .put_password(id, &password_hash)
            .put(binding_key(binding_id), &admin_binding);

        let result = self
            .mutate_as(&actor, |snapshot| {
                refuse_duplicate_user(snapshot, &request.username)?;
                Ok(Plan {
                    value: UserView {
                        id,
                        name: request.username.clone(),
                        disabled: false,
                    },
                    commit: commit.clone(),
                    action: "cluster.bootstrap",
                    target: format!("user/{id}"),
                    detail: format!("first administrator {}", request.username),
                })
            })
            .await;
        match result {
            // Every attempt conflicted, because another request has changed the bootstrap record.
            Err(error) if error.kind == ErrorKind::Conflict => Err(already_bootstrapped()),
            other => other,
        }
    }
}

pub(crate) fn refuse_duplicate_user(snapshot: &Snapshot, name: &Name) -> Result<(), ApiError> {
    match find_user(snapshot, name.as_str()) {
        Some(_) => Err(already_exists("user", name)),
        None => Ok(()),
    }
}
