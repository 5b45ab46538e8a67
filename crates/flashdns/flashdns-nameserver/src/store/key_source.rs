//! The *source* of a TSIG key: the credential that the key was created with. The source limits the key's
//! permissions, and the key stops working when that credential is revoked.
//!
//! ```text
//! /flashdns/v1/keysources/NAME   JSON (KeySource)
//! ```
//!
//! The source is stored separately from the key, so that earlier releases can still read the key.

use flashdns_core::DnsName;
use iam_client::{Actor, AuthnError, Authorizer, Delegation, ResourceRef, Subject};
use serde::{Deserialize, Serialize};

use super::keys::{Keyring, KnownKey};

pub(crate) const PREFIX: &str = "/flashdns/v1/keysources/";

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeySource {
    /// The [`KnownKey::id`] of the key that this source belongs to. An earlier release can replace a key
    /// without touching its source, and the IDs then differ.
    pub key: String,
    /// The limits that the key inherits from the credential.
    pub delegation: Delegation,
    /// The ID of the TSIG key that created this key through the PowerDNS API.
    pub parent: Option<String>,
}

/// Returns the Chainfire key under which the source of the TSIG key `name` is stored.
pub fn key(name: &DnsName) -> String {
    format!("{PREFIX}{name}")
}

/// Returns a copy of the keyring with each key's source applied. `lookup` looks up a Chainfire key.
///
/// A key whose source is unreadable, or whose parent key no longer exists, is marked as orphaned and grants nothing.
pub(crate) fn attach(keyring: &Keyring, lookup: impl Fn(&str) -> Option<bytes::Bytes>) -> Keyring {
    let mut attached = keyring.clone();
    for (name, known_key) in &mut attached {
        // A key that an earlier release created has no source, and inherits no limits.
        let Some(value) = lookup(&key(name)) else {
            continue;
        };
        let source: KeySource = match serde_json::from_slice(&value) {
            Ok(source) => source,
            Err(error) => {
                tracing::error!(%name, %error, "cannot read the source of the TSIG key; the key grants nothing");
                known_key.is_orphaned = true;
                continue;
            }
        };
        // The source was left behind by a previous key of the same name.
        if source.key != known_key.id {
            continue;
        }
        known_key.delegation = Some(source.delegation.into());
        known_key.is_orphaned = source
            .parent
            .is_some_and(|parent_id| !keyring.values().any(|other| other.id == parent_id));
    }
    attached
}

impl KnownKey {
    fn inherited_delegation(&self) -> Result<Delegation, AuthnError> {
        if self.is_orphaned {
            return Err(AuthnError::Key);
        }
        Ok(self.delegation.as_deref().copied().unwrap_or_default())
    }

    /// Returns the actor on whose behalf the key acts.
    pub fn actor(&self, authorizer: &Authorizer) -> Result<Actor, AuthnError> {
        authorizer.delegate(&self.owner, &self.inherited_delegation()?)
    }

    /// Returns whether the key's owner may read the records of `resource`, which is a project or the cluster.
    /// The last known policy decides, so that secondaries keep their zones through an outage of Chainfire.
    pub(crate) fn may_read(&self, authorizer: &Authorizer, resource: &ResourceRef) -> bool {
        // A workload is identified by its certificate and has no account that could be revoked.
        if matches!(self.owner, Subject::Workload(_)) {
            return true;
        }
        let Ok(inherited) = self.inherited_delegation() else {
            return false;
        };
        let Ok(actor) = authorizer.last_known_delegate(&self.owner, &inherited) else {
            return false;
        };
        let explanation = authorizer.explain(&self.owner, "dns.record.list", resource, actor.context());
        explanation.decision.allowed
    }
}
