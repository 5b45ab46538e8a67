//! Credentials that another service issues in a principal's name, such as TSIG keys. Like API keys, they are no wider than the
//! credential that created them, and end with it.

use hearth_service::clock::now_s;
use iam_authz::{AuthenticatedBy, Cap, Subject};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{Actor, AuthnError, Authorizer, Credential, MAX_STALE_READ, TokenSource};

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

impl Authorizer {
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
        let credential = Credential {
            principal: Some(*id),
            epoch: delegation.epoch.unwrap_or(u64::MAX),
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
