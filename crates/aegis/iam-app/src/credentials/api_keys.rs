//! API keys: long-lived secrets that authenticate their holder to every service without a sign-in.
//!
//! A key is stored as a policy record with the digest of its secret. Every service can therefore verify it
//! locally, and a revocation propagates as quickly as the deletion of a role binding.
//!
//! The holder is a user or service account. A *cap* (`limit` in the API) restricts a key or token to one role
//! on one scope. A key records its holder's *epoch*, a counter that is raised to revoke all credentials.

use hearth_service::clock::{now_ms, now_s};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PrincipalId;
use iam_authn::{Secret, SecretKind};
use iam_authz::{ResourceRef, Subject};
use iam_client::records::{ApiKeyRecord, VERSION, api_key_key};
use iam_client::wire::{AccessLimit, ApiKeyView, NewApiKey, NewApiKeySecret};
use iam_client::{OpContext, Snapshot};
use uuid::Uuid;

use crate::aegis::Aegis;
use crate::crypto::random_bytes;
use crate::errors::{invalid, no_such};
use crate::mutate::{Plan, WithRevision};
use crate::policy::checks::{refuse_acting_as, refuse_ordinary_token};
use crate::policy::paths::{parse_subject, scope_path_of, subject_path};
use crate::store::Commit;

/// Maximum number of valid keys per holder.
const MAX_KEYS: usize = 10;
const DEFAULT_LIFETIME_DAYS: u32 = 90;
const MAX_LIFETIME_DAYS: u32 = 365;
const DAY_S: u64 = 24 * 3600;

#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyOperation {
    List,
    Create,
    Revoke,
}

fn permission_denied(message: &str) -> ApiError {
    ApiError::new(ErrorKind::PermissionDenied, message)
}

/// Checks an operation on the caller's own keys. It needs no permission, but a leaked token or key must not
/// be usable to create another key that outlives it.
fn authorize_own_key_operation(context: &OpContext, operation: KeyOperation) -> Result<(), ApiError> {
    if operation == KeyOperation::List {
        return Ok(());
    }
    let actor = context.actor();
    if actor.cap().is_some() {
        return Err(permission_denied(
            "a restricted token or API key cannot create or revoke API keys",
        ));
    }
    if operation == KeyOperation::Create {
        if actor.api_key().is_some() {
            return Err(permission_denied(
                "an API key cannot create another key for its owner; sign in instead",
            ));
        }
        // Creating a key requires the special token that only a recent sign-in yields.
        refuse_ordinary_token(context)?;
    }
    Ok(())
}

/// Checks that the caller may perform the operation on the keys of `holder`. If the caller may not know that
/// the holder exists, returns the error from `missing`.
fn authorize_key_operation(
    context: &OpContext,
    snapshot: &Snapshot,
    holder: &Subject,
    operation: KeyOperation,
    missing: impl Fn() -> ApiError,
) -> Result<(), ApiError> {
    if context.actor().subject() == holder {
        return authorize_own_key_operation(context, operation);
    }
    match holder {
        Subject::ServiceAccount(id) => {
            let account = snapshot.world().principal(*id).ok_or_else(&missing)?;
            let scope = account.project.map_or(ResourceRef::Root, ResourceRef::Project);
            let action = match operation {
                KeyOperation::List => "iam.serviceaccount.get",
                KeyOperation::Create | KeyOperation::Revoke => "iam.serviceaccount.update",
            };
            context.check(action, &scope).map_err(|_| missing())?;
            if operation == KeyOperation::Create {
                // The key acts as the account, so the caller must hold all of the account's permissions.
                refuse_acting_as(context, snapshot, holder)?;
            }
            Ok(())
        }
        Subject::User(_) => {
            let action = match operation {
                KeyOperation::List | KeyOperation::Create => "iam.user.get",
                KeyOperation::Revoke => "iam.user.update",
            };
            context.check(action, &ResourceRef::Root).map_err(|_| missing())?;
            if operation == KeyOperation::Create {
                return Err(permission_denied(
                    "you cannot create an API key for another user; use a service account",
                ));
            }
            Ok(())
        }
        Subject::Group(_) | Subject::Workload(_) => Err(missing()),
    }
}

/// Resolves the holder that a request names, which defaults to the caller.
fn resolve_holder(
    context: &OpContext,
    snapshot: &Snapshot,
    path: Option<&str>,
) -> Result<(Subject, PrincipalId), ApiError> {
    let subject = match path {
        Some(path) => parse_subject(snapshot, path)?,
        None => context.actor().subject().clone(),
    };
    match subject {
        Subject::User(id) | Subject::ServiceAccount(id) => Ok((subject, id)),
        Subject::Group(_) | Subject::Workload(_) => Err(ApiError::new(
            ErrorKind::FailedPrecondition,
            "only users and service accounts have API keys",
        )),
    }
}

fn view(snapshot: &Snapshot, id: Uuid, key: &ApiKeyRecord, holder: &Subject) -> ApiKeyView {
    ApiKeyView {
        id,
        name: key.name.clone(),
        subject: subject_path(snapshot, holder),
        limit: key.cap.map(|cap| AccessLimit {
            role: cap.role.to_string(),
            on: scope_path_of(snapshot, &cap.node),
        }),
        created_ms: key.created_ms,
        expires_s: key.expires_s,
    }
}

/// Returns whether a key has not expired, was not revoked through the epoch, and has an enabled holder.
fn is_valid_key(snapshot: &Snapshot, key: &ApiKeyRecord, now_s: u64) -> bool {
    snapshot.api_key_owner(key, now_s).is_some()
}

fn keys_of(snapshot: &Snapshot, holder: PrincipalId) -> impl Iterator<Item = (Uuid, &ApiKeyRecord)> {
    snapshot
        .api_keys()
        .filter(move |(_, key)| key.principal == holder)
}

pub(crate) fn valid_key_views(
    snapshot: &Snapshot,
    holder: &Subject,
    holder_id: PrincipalId,
) -> Vec<ApiKeyView> {
    let now_s = now_s();
    keys_of(snapshot, holder_id)
        .filter(|(_, key)| is_valid_key(snapshot, key, now_s))
        .map(|(key_id, key)| view(snapshot, key_id, key, holder))
        .collect()
}

impl Commit {
    /// Deletes the holder's API keys that match the predicate.
    pub(crate) fn delete_api_keys(
        mut self,
        snapshot: &Snapshot,
        holder: PrincipalId,
        should_delete: impl Fn(&ApiKeyRecord) -> bool,
    ) -> Self {
        for (id, key) in keys_of(snapshot, holder).filter(|(_, key)| should_delete(key)) {
            self = self.replace(api_key_key(id), Some(key), None);
        }
        self
    }
}

impl Aegis {
    /// Lists the valid API keys of a user or service account.
    ///
    /// # Errors
    /// 404 for a subject that the caller does not administer, 412 for a subject that cannot have API keys.
    pub fn api_keys(&self, context: &OpContext, subject: Option<&str>) -> Result<Vec<ApiKeyView>, ApiError> {
        let snapshot = self.authorizer().snapshot();
        let (holder, id) = resolve_holder(context, &snapshot, subject)?;
        authorize_key_operation(context, &snapshot, &holder, KeyOperation::List, || {
            no_such("subject", subject.unwrap_or_default())
        })?;
        Ok(valid_key_views(&snapshot, &holder, id))
    }

    /// Creates an API key for the caller, or for a service account whose permissions the caller holds.
    ///
    /// # Errors
    /// 401 for an ordinary access token, 403 for an API key or restricted token of the same holder, 409 if
    /// the name is in use, 429 for more than ten keys.
    pub async fn create_api_key(
        &self,
        context: &OpContext,
        new: &NewApiKey,
    ) -> Result<WithRevision<NewApiKeySecret>, ApiError> {
        let days = new.days.unwrap_or(DEFAULT_LIFETIME_DAYS);
        if !(1..=MAX_LIFETIME_DAYS).contains(&days) {
            return Err(invalid(format!(
                "an API key's lifetime must be 1 to {MAX_LIFETIME_DAYS} days, not {days}"
            )));
        }
        let requested_holder = resolve_holder(context, &self.authorizer().snapshot(), new.subject.as_deref());
        let is_own = requested_holder.is_ok_and(|(subject, _)| &subject == context.actor().subject());
        // Any user may create and revoke their own keys, and each operation leaves audit records for a year.
        // Without a rate limit, any user could fill the store.
        if let Some(address) = context.actor().source()
            && is_own
        {
            self.inner.self_service_limiter.admit_request(address)?;
        }

        let id = Uuid::now_v7();
        let secret = Secret::new(SecretKind::ApiKey, &id.to_string(), &random_bytes()?);
        let created_ms = now_ms();
        let now_s = created_ms / 1000;
        self.mutate(context, |snapshot| {
            let path = new.subject.as_deref();
            let missing = || no_such("subject", path.unwrap_or_default());
            let (holder, holder_id) = resolve_holder(context, snapshot, path)?;
            authorize_key_operation(context, snapshot, &holder, KeyOperation::Create, missing)?;

            // Only valid keys reserve their name and count towards the limit.
            let is_valid = |key: &ApiKeyRecord| is_valid_key(snapshot, key, now_s);
            let valid_keys: Vec<_> = keys_of(snapshot, holder_id)
                .filter(|(_, key)| is_valid(key))
                .collect();
            if valid_keys.iter().any(|(_, key)| key.name == new.name) {
                let message = format!("API key `{}` already exists", new.name);
                return Err(ApiError::new(ErrorKind::AlreadyExists, message));
            }
            if valid_keys.len() >= MAX_KEYS {
                let message = format!("the limit of {MAX_KEYS} API keys is reached");
                return Err(ApiError::new(ErrorKind::ResourceExhausted, message)
                    .hint("revoke one with `hearth iam key revoke`"));
            }

            let epoch = snapshot.world().principal(holder_id).ok_or_else(missing)?.epoch;
            let cap = match &new.limit {
                Some(limit) => Some(self.validate_cap(context, snapshot, limit)?),
                None => None,
            };
            let record = ApiKeyRecord {
                v: VERSION,
                name: new.name.clone(),
                principal: holder_id,
                epoch,
                digest: secret.hash(),
                created_ms,
                expires_s: now_s + u64::from(days) * DAY_S,
                cap,
            };
            let view = view(snapshot, id, &record, &holder);
            let limit_note = view.limit.as_ref().map_or_else(String::new, |limit| {
                format!(", at most {} on {}", limit.role, limit.on)
            });
            // Also clean up the holder's expired and revoked keys.
            let commit =
                Commit::default()
                    .put(api_key_key(id), &record)
                    .delete_api_keys(snapshot, holder_id, |key| !is_valid(key));
            Ok(Plan {
                commit,
                action: "key.create",
                target: holder.to_string(),
                detail: format!("key {id} ({}) for {days} days{limit_note}", new.name),
                value: NewApiKeySecret {
                    key: view,
                    secret: secret.reveal(),
                },
            })
        })
        .await
    }

    /// Revokes an API key in all services.
    ///
    /// # Errors
    /// 404 for a key that the caller may not revoke.
    pub async fn revoke_api_key(&self, context: &OpContext, id: &str) -> Result<WithRevision<()>, ApiError> {
        let missing = || no_such("API key", id);
        let key_id: Uuid = id.parse().map_err(|_| missing())?;
        self.mutate(context, |snapshot| {
            let key = snapshot.api_key(key_id).ok_or_else(missing)?;
            let principal = snapshot.world().principal(key.principal).ok_or_else(missing)?;
            let holder = match principal.kind {
                iam_authz::PrincipalKind::User => Subject::User(key.principal),
                iam_authz::PrincipalKind::ServiceAccount => Subject::ServiceAccount(key.principal),
            };
            authorize_key_operation(context, snapshot, &holder, KeyOperation::Revoke, missing)?;
            Ok(Plan {
                value: (),
                commit: Commit::default().replace(api_key_key(key_id), Some(key), None),
                action: "key.revoke",
                target: holder.to_string(),
                detail: format!("key {key_id} ({})", key.name),
            })
        })
        .await
    }
}
