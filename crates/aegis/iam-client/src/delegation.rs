//! Credentials that another service issues on behalf of a principal, such as TSIG keys. Like API keys, they
//! never have more permissions than the credential that created them, and are revoked with it.

use std::net::IpAddr;

use hearth_service::clock::now_s;
use iam_authz::{AuthenticatedBy, Cap, Context, ResourceRef, Subject};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{Actor, AuthnError, Authorizer, Credential, Denied, MAX_STALE_READ, TokenSource};

/// What a credential inherits from its creator. The default sets no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delegation {
    /// The owner's credential epoch, which is incremented when its credentials are revoked.
    pub epoch: Option<u64>,
    /// The API key that created the credential.
    pub api_key: Option<Uuid>,
    /// The restriction of the token or API key that created the credential.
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
    /// Captures the caller as a creator. Returns `None` for a workload, which the policy cannot revoke.
    #[must_use]
    pub fn creator_of(&self, actor: &Actor) -> Option<Creator> {
        if actor.workload.is_some() {
            return None;
        }
        Some(Creator {
            subject: actor.subject.clone(),
            delegation: self.delegation_of(actor),
            address: actor.source,
            mfa_age_s: actor.context().mfa_age_s,
        })
    }

    /// Returns whether the creator's credential is still valid and allows `action` on the root.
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
        let actor = self.last_known_delegate(&creator.subject, &creator.delegation);
        Ok(actor.is_ok())
    }

    /// What a credential inherits if this caller creates it now.
    #[must_use]
    pub fn delegation_of(&self, actor: &Actor) -> Delegation {
        let credential = actor.credential;
        Delegation {
            // A certificate has no principal, and therefore no epoch.
            epoch: credential.principal.map(|_| credential.epoch),
            api_key: match credential.source {
                Some(TokenSource::ApiKey(id)) => Some(id),
                Some(TokenSource::Session(_)) | None => None,
            },
            cap: actor.cap,
        }
    }

    /// Returns an actor for a principal that the calling server has authenticated itself, with a credential
    /// that it stores, such as a TSIG key.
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
        let (Subject::User(id) | Subject::ServiceAccount(id)) = owner else {
            return Err(AuthnError::Peer);
        };
        let current = snapshot.world().principal(*id).ok_or(AuthnError::Revoked)?;
        let credential = Credential {
            principal: Some(*id),
            // A delegation without an epoch survives the revocation of its owner's credentials.
            epoch: delegation.epoch.unwrap_or(current.epoch),
            source: delegation.api_key.map(TokenSource::ApiKey),
            // The issue time matters only for tokens that come from a session.
            issued_s: 0,
        };
        let principal = credential.owner(&snapshot, now_s())?;
        Ok(Actor {
            subject: owner.clone(),
            name: principal.name.as_str().into(),
            authenticated_by: AuthenticatedBy::Token,
            workload: None,
            cap: delegation.cap,
            api_key: delegation.api_key,
            for_credentials: false,
            mfa_at: None,
            expires_s: None,
            credential,
            source: None,
        })
    }
}
