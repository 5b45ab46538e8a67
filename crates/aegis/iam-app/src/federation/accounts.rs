//! Maps an identity at an external OpenID provider to a local user, and keeps that user's profile and groups
//! in sync with the provider's claims.
//!
//! The identity is named by its `sub` claim. A *link* is the stored mapping from a `sub` to a user.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PrincipalId;
use iam_authn::names::{self, NameKind};
use iam_authz::Subject;
use iam_client::{IndexKey, Snapshot};
use uuid::Uuid;

use super::claims::Claims;
use crate::aegis::Aegis;
use crate::audit_log::actor::AuditActor;
use crate::caller::Caller;
use crate::mutate::Plan;
use crate::policy::paths::{candidate_users, find_by_email};
use crate::policy::provision::ExternalUser;
use crate::store::Commit;
use crate::store::records::VERSION;
use crate::store::trust_records::{LinkRecord, ProviderRecord, link_key};

fn unlinked_error(provider: &ProviderRecord, sub: &str, reason: &str) -> ApiError {
    sign_in_error(format!(
        "{reason}; ask an administrator to link an account to `{sub}` of `{}`",
        provider.name
    ))
}

/// Returns the store key of the link from `sub` to a user, as opposed to a service account.
fn user_link_key(provider: &ProviderRecord, sub: &str) -> String {
    let service_account = None;
    link_key(provider.id, sub, service_account)
}

/// Builds the commit that links `sub` to a user. The guard makes it fail if `sub` is already linked, for
/// example by a concurrent sign-in.
fn link_commit(provider: &ProviderRecord, sub: &str, principal: PrincipalId) -> Commit {
    let record = LinkRecord {
        v: VERSION,
        provider: provider.name.to_string(),
        sub: sub.to_owned(),
        principal,
    };
    let key = user_link_key(provider, sub);
    Commit::default().guard_absent(&key).put(&key, &record)
}

/// The user with this `externalId`, if there is exactly one.
fn find_by_external_id(snapshot: &Snapshot, value: &str) -> Option<PrincipalId> {
    let has_external_id = |id: &PrincipalId| {
        snapshot
            .profile(*id)
            .is_some_and(|profile| profile.external_id.as_deref() == Some(value))
    };
    let mut users = candidate_users(snapshot, IndexKey::ExternalId(value))
        .map(|(id, _)| id)
        .filter(has_external_id);
    match (users.next(), users.next()) {
        (Some(only), None) => Some(only),
        _ => None,
    }
}

/// Finds the existing user that the provider's settings let a new identity link to. Also returns what
/// matched, for messages.
fn find_matching_user(
    snapshot: &Snapshot,
    provider: &ProviderRecord,
    claims: &Claims,
    user: &ExternalUser,
) -> Option<(PrincipalId, &'static str)> {
    if let Some(claim) = &provider.rules.external_id_claim
        && let Some(external_id) = claims.text(claim)
        && let Some(id) = find_by_external_id(snapshot, external_id)
    {
        return Some((id, "external ID"));
    }
    if provider.rules.link_by_email && user.email_verified {
        let (id, _) = find_by_email(snapshot, user.email.as_deref()?)?;
        return Some((id, "email address"));
    }
    None
}

/// Builds the commit that applies the provider's claims to the user. Profile fields that the provider does
/// not send are left unchanged.
fn user_sync_commit(
    snapshot: &Snapshot,
    provider: &ProviderRecord,
    id: PrincipalId,
    claims: &Claims,
) -> Result<Commit, ApiError> {
    let mut commit = Commit::default();
    // Only a provider that creates users also maintains their profiles.
    if provider.creates_users() {
        let mut user = claims.user(&provider.rules);
        let old = snapshot.profile(id).cloned().unwrap_or_default();
        user.display_name = user.display_name.or(old.display_name);
        user.given_name = user.given_name.or(old.given_name);
        user.family_name = user.family_name.or(old.family_name);

        // Keep the stored address if the provider sends none. Also keep it if the provider sends the same
        // address, so that a verified address does not become unverified.
        let is_already_verified = user.email == old.email && old.email_verified;
        if user.email.is_none() || is_already_verified {
            user.email = old.email;
            user.email_verified = old.email_verified;
        }
        commit = commit.update_external_user(snapshot, id, &user);
    }
    commit.set_memberships(snapshot, id, &claims.memberships(&provider.rules))
}

impl ProviderRecord {
    pub(super) fn creates_users(&self) -> bool {
        self.client.as_ref().is_some_and(|client| client.creates_users)
    }
}

impl Aegis {
    pub(super) async fn linked_user(
        &self,
        provider: &ProviderRecord,
        sub: &str,
    ) -> Result<Option<PrincipalId>, ApiError> {
        let Some(stored) = self.store().get(&user_link_key(provider, sub)).await? else {
            return Ok(None);
        };
        let link: LinkRecord = stored.read()?;
        Ok(Some(link.principal))
    }

    /// Links an identity at its first sign-in, if the provider's settings allow it: to the user with a
    /// matching external ID or verified email address, or else to a newly created user.
    pub(super) async fn link_identity(
        &self,
        provider: &ProviderRecord,
        sub: &str,
        claims: &Claims,
        caller: &Caller,
    ) -> Result<PrincipalId, ApiError> {
        let user = claims.user(&provider.rules);
        let snapshot = self.authorizer().snapshot();
        if let Some((id, matched_by)) = find_matching_user(&snapshot, provider, claims, &user) {
            // Email addresses get reassigned, so the identity that was linked first keeps the account.
            let links = self.links_of(id).await?;
            let is_already_linked = links
                .iter()
                .any(|(_, link)| link.provider == provider.name.as_str());
            if is_already_linked {
                return Err(unlinked_error(
                    provider,
                    sub,
                    &format!("the account with your {matched_by} is linked to another identity"),
                ));
            }

            let actor = AuditActor::principal(
                &Subject::User(id),
                snapshot.name_of(id).unwrap_or_default(),
                caller,
            );
            let detail = format!("{sub} of {}, by {matched_by}", provider.name);
            let audited =
                link_commit(provider, sub, id).audit(&actor, "link.create", &format!("user/{id}"), &detail);
            self.commit(audited).await?;
            return Ok(id);
        }

        // No existing user matches, so create one.
        if !provider.creates_users() {
            return Err(unlinked_error(provider, sub, "you have no account here"));
        }
        let valid_name = claims
            .usernames()
            .find(|name| names::validate(name, NameKind::User).is_ok());
        let Some(name) = valid_name else {
            let reason = "the provider sent nothing that is a valid username";
            return Err(unlinked_error(provider, sub, reason));
        };
        let principal = PrincipalId::from_uuid(Uuid::now_v7());
        let user = ExternalUser {
            name: name.to_owned(),
            ..user
        };
        let actor = AuditActor::principal(&Subject::User(principal), name, caller);
        let creation = self.mutate_as(&actor, |snapshot| {
            let commit = link_commit(provider, sub, principal)
                .create_external_user(snapshot, principal, &user)?
                .join_default_groups(snapshot, principal)?;
            Ok(Plan {
                value: principal,
                commit,
                action: "iam.user.create",
                target: format!("user/{principal}"),
                detail: format!("{name}, who is {sub} of {}", provider.name),
            })
        });
        match creation.await {
            Ok(created) => Ok(created.value),
            Err(error) if matches!(error.kind, ErrorKind::AlreadyExists | ErrorKind::InvalidArgument) => {
                let reason = format!("your account cannot be created: {}", error.message);
                Err(unlinked_error(provider, sub, &reason))
            }
            Err(error) => Err(error),
        }
    }

    /// Brings the user's profile and mapped groups up to date.
    pub(super) async fn sync_user(
        &self,
        provider: &ProviderRecord,
        id: PrincipalId,
        claims: &Claims,
        caller: &Caller,
    ) -> Result<(), ApiError> {
        let snapshot = self.authorizer().snapshot();
        // Skip the transaction and its audit record if nothing has changed.
        if user_sync_commit(&snapshot, provider, id, claims)?.is_empty() {
            return Ok(());
        }
        let actor = AuditActor::principal(
            &Subject::User(id),
            snapshot.name_of(id).unwrap_or_default(),
            caller,
        );
        let mutation = self.mutate_as(&actor, |snapshot| {
            if snapshot.world().principal(id).is_none() {
                return Err(sign_in_error("this account was deleted"));
            }
            Ok(Plan {
                value: (),
                commit: user_sync_commit(snapshot, provider, id, claims)?,
                action: "provider.sync-user",
                target: format!("user/{id}"),
                detail: format!("from {}", provider.name),
            })
        });
        mutation.await.map(drop)
    }
}

pub(super) fn sign_in_error(message: impl Into<String>) -> ApiError {
    ApiError::new(ErrorKind::Unauthenticated, message)
}
