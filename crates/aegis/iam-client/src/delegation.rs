//! Credentials that another service issues in a principal's name, such as TSIG keys. Like API keys, they are no wider than the
//! credential that created them, and end with it.

use std::net::IpAddr;

use hearth_service::clock::now_s;
use iam_authz::{AuthenticatedBy, Cap, Context, ResourceRef, Subject};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{Actor, AuthnError, Authorizer, Credential, Denied, MAX_STALE_READ, TokenSource};

/// The audience of tokens that create TSIG keys. Aegis does not accept them, so FlashDNS cannot turn one into an API key.
pub const DNS_KEYS_AUDIENCE: &str = "hearth-dns-keys";

/// What a credential inherits from its creator. The default sets no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delegation {
    /// The owner's epoch, which rises when its credentials are revoked.
    pub epoch: Option<u64>,
    /// The API key that created it.
    pub api_key: Option<Uuid>,
    /// The limit of the token or API key that created it.
    pub cap: Option<Cap>,
}

/// The creator of a one-time credential, such as a join token or an invitation, which works only while its creator could
/// still create it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Creator {
    subject: Subject,
    delegation: Delegation,
    /// Conditions on the network and on a second factor are evaluated as at the creation.
    address: Option<IpAddr>,
    mfa_age_s: Option<u64>,
}

impl Creator {
    /// The principal.
    #[must_use]
    pub const fn subject(&self) -> &Subject {
        &self.subject
    }

    /// The context for decisions about it.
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
    /// The caller as a creator; `None` for a workload, which the policy does not revoke.
    #[must_use]
    pub fn creator_of(&self, actor: &Actor) -> Option<Creator> {
        actor.workload.is_none().then(|| Creator {
            subject: actor.subject.clone(),
            delegation: self.delegation_of(actor),
            address: actor.source,
            mfa_age_s: actor.context().mfa_age_s,
        })
    }

    /// Whether the creator's credential is unrevoked and still allows `action` on the root.
    ///
    /// # Errors
    /// [`Denied::Stale`].
    pub fn creator_may(&self, creator: &Creator, action: &str) -> Result<bool, Denied> {
        self.can_decide(action)?;
        let decision = self
            .explain(&creator.subject, action, &ResourceRef::Root, creator.context())
            .decision;
        Ok(decision.allowed
            && self
                .last_known_delegate(&creator.subject, &creator.delegation)
                .is_ok())
    }

    /// What a credential inherits if this caller creates it now.
    #[must_use]
    pub fn delegation_of(&self, actor: &Actor) -> Delegation {
        let credential = actor.credential;
        Delegation {
            epoch: credential.principal.map(|_| credential.epoch),
            api_key: match credential.source {
                Some(TokenSource::ApiKey(id)) => Some(id),
                Some(TokenSource::Session(_)) | None => None,
            },
            cap: actor.cap,
        }
    }

    /// The caller who holds such a credential. The server has checked its secret.
    ///
    /// # Errors
    /// [`AuthnError`]: it has ended, or the snapshot is too old to say.
    pub fn delegate(&self, owner: &Subject, delegation: &Delegation) -> Result<Actor, AuthnError> {
        if self.staleness().is_none_or(|age| age > MAX_STALE_READ) {
            return Err(AuthnError::Stale);
        }
        self.last_known_delegate(owner, delegation)
    }

    /// [`Self::delegate`] on a snapshot of any age, for reads that must outlast an outage of Chainfire.
    ///
    /// # Errors
    /// [`AuthnError`]: it has ended, or there is no snapshot.
    pub fn last_known_delegate(&self, owner: &Subject, delegation: &Delegation) -> Result<Actor, AuthnError> {
        self.staleness().ok_or(AuthnError::Stale)?;
        let snapshot = self.snapshot();
        let (Subject::User(id) | Subject::ServiceAccount(id)) = owner else {
            return Err(AuthnError::Peer);
        };
        let current = snapshot.world().principal(*id).ok_or(AuthnError::Revoked)?;
        let credential = Credential {
            principal: Some(*id),
            epoch: delegation.epoch.unwrap_or(current.epoch),
            source: delegation.api_key.map(TokenSource::ApiKey),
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
