//! Credentials that another service issues on behalf of a principal, such as TSIG keys. Like API keys, they
//! never have more permissions than the credential that created them, and are revoked with it.
//!
//! The service stores a [`Delegation`] with each such credential. When the credential is used, the service
//! verifies the secret itself and calls [`Authorizer::delegate`] to get the caller.

use std::net::IpAddr;

use hearth_service::clock::now_s;
use iam_authz::{AuthenticatedBy, Cap, Context, ResourceRef, Subject};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{Actor, AuthnError, Authorizer, Credential, Denied, MAX_STALE_READ, TokenSource};

/// What a credential inherits from its creator. The default sets no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delegation {
    /// The owner's epoch at the time of creation. Revoking the owner's credentials raises the owner's epoch,
    /// which invalidates this credential. With `None`, the credential survives such a revocation.
    pub epoch: Option<u64>,
    /// The API key that created the credential.
    pub api_key: Option<Uuid>,
    /// The role and scope to which the creating token or API key was limited.
    pub cap: Option<Cap>,
}

/// The creator of a one-time credential, such as a join token or an invitation. The credential is valid only
/// while its creator would still be allowed to create it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Creator {
    subject: Subject,
    delegation: Delegation,
    /// Network and MFA conditions are evaluated with the values from the time of creation.
    address: Option<IpAddr>,
    mfa_age_s: Option<u64>,
}

impl Creator {
    /// The principal.
    #[must_use]
    pub const fn subject(&self) -> &Subject {
        &self.subject
    }

    /// Returns the context for evaluating the creator's permissions.
    #[must_use]
    pub fn context(&self) -> Context {
        Context {
            authenticated_by: AuthenticatedBy::Token,
            time_s: Some(now_s()),
            source: self.address,
            mfa_age_s: self.mfa_age_s,
            cap: self.delegation.cap,
        }
    }
}

impl Authorizer {
    /// Captures the caller as a creator. Returns `None` for a workload, that is, a caller with a certificate,
    /// because the policy cannot revoke certificates.
    #[must_use]
    pub fn creator_of(&self, actor: &Actor) -> Option<Creator> {
        if actor.workload.is_some() {
            return None;
        }
        Some(Creator {
            subject: actor.subject.clone(),
            delegation: self.delegation_of(actor),
            address: actor.source_address,
            mfa_age_s: actor.context().mfa_age_s,
        })
    }

    /// Returns whether the creator's credential is still valid and allows `action` on the whole cluster.
    ///
    /// # Errors
    /// [`Denied::Stale`] if the snapshot is too old.
    pub fn creator_may(&self, creator: &Creator, action: &str) -> Result<bool, Denied> {
        self.check_freshness(action)?;
        let decision = self
            .explain(&creator.subject, action, &ResourceRef::Root, creator.context())
            .decision;
        if !decision.allowed {
            return Ok(false);
        }
        let is_credential_valid = self
            .last_known_delegate(&creator.subject, &creator.delegation)
            .is_ok();
        Ok(is_credential_valid)
    }

    /// What a credential inherits if this caller creates it now.
    #[must_use]
    pub fn delegation_of(&self, actor: &Actor) -> Delegation {
        let credential = actor.credential;
        // A certificate has no principal, and therefore no epoch.
        let has_epoch = credential.principal.is_some();
        Delegation {
            epoch: if has_epoch { Some(credential.epoch) } else { None },
            api_key: match credential.source {
                Some(TokenSource::ApiKey(id)) => Some(id),
                Some(TokenSource::Session(_)) | None => None,
            },
            cap: actor.cap,
        }
    }

    /// Like [`Self::delegate`], for a credential that has no [`Delegation`]. The actor has all permissions of
    /// `subject`. The calling server must have verified the credential's secret.
    ///
    /// # Errors
    /// [`AuthnError`] if the principal is deleted or disabled, or the snapshot is too old.
    pub fn actor_for(&self, subject: &Subject) -> Result<Actor, AuthnError> {
        self.delegate(subject, &Delegation::default())
    }

    /// Returns the actor for a delegated credential. The calling server must have verified its secret.
    ///
    /// # Errors
    /// [`AuthnError`] if the credential is revoked or the snapshot is too old.
    pub fn delegate(&self, owner: &Subject, delegation: &Delegation) -> Result<Actor, AuthnError> {
        if self.staleness().is_none_or(|age| age > MAX_STALE_READ) {
            return Err(AuthnError::Stale);
        }
        self.last_known_delegate(owner, delegation)
    }

    /// Like [`Self::delegate`], but accepts a snapshot of any age, for reads that must work during a
    /// Chainfire outage.
    ///
    /// # Errors
    /// [`AuthnError`] if the credential is revoked or no snapshot has been loaded.
    pub fn last_known_delegate(&self, owner: &Subject, delegation: &Delegation) -> Result<Actor, AuthnError> {
        let is_loaded = self.staleness().is_some();
        if !is_loaded {
            return Err(AuthnError::Stale);
        }
        let snapshot = self.snapshot();
        // Only users and service accounts can own a credential.
        let (Subject::User(id) | Subject::ServiceAccount(id)) = owner else {
            return Err(AuthnError::Peer);
        };
        let current_epoch = snapshot.world().principal(*id).ok_or(AuthnError::Revoked)?.epoch;
        let credential = Credential {
            principal: Some(*id),
            epoch: delegation.epoch.unwrap_or(current_epoch),
            source: delegation.api_key.map(TokenSource::ApiKey),
            // The issue time matters only for tokens that come from a session.
            issued_s: 0,
        };
        // This fails if the owner is disabled, its epoch has been raised, or the API key is no longer valid.
        let principal = credential.owner(&snapshot, now_s())?;
        Ok(Actor {
            subject: owner.clone(),
            name: principal.name.as_str().into(),
            authenticated_by: AuthenticatedBy::Token,
            workload: None,
            cap: delegation.cap,
            api_key: delegation.api_key,
            has_credentials_audience: false,
            mfa_at: None,
            expires_s: None,
            credential,
            source_address: None,
        })
    }
}
