//! The caches of the OpenID Connect provider.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use iam_authn::openid::RsaKey;

use super::clients::{Client, PolicyCache, Realm};
use crate::store::realm_records::ClientScopeRecord;

/// The OpenID Connect provider's in-memory state on one server.
#[derive(Default)]
pub(crate) struct OpenIdState {
    /// By ID and by name.
    pub(crate) clients: PolicyCache<Client>,
    pub(crate) realms: PolicyCache<Arc<Realm>>,
    /// The scopes that the clients of each realm can have; the empty name stands for no realm.
    pub(crate) available_scopes: PolicyCache<Arc<[ClientScopeRecord]>>,
    pub(crate) rsa_keys: RsaKeyCache,
    pub(crate) origins: tokio::sync::Mutex<Option<CachedOrigins>>,
    /// Wakes the task that sends logout tokens.
    pub(crate) session_ended: tokio::sync::Notify,
}

/// Decrypted RSA keys for ID tokens. Each accompanies a token signing key, and is indexed by that key's ID.
#[derive(Default)]
pub(crate) struct RsaKeyCache(Mutex<HashMap<String, Arc<RsaKey>>>);

impl RsaKeyCache {
    pub(crate) fn lock(&self) -> MutexGuard<'_, HashMap<String, Arc<RsaKey>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The origins that OAuth clients are allowed for CORS, with the policy revision at which they were read.
/// Every change to a client advances that revision, which invalidates the cache.
#[derive(Default)]
pub(crate) struct CachedOrigins {
    pub(crate) revision: i64,
    pub(crate) origins: HashMap<String, OriginAccess>,
}

/// Which cross-origin requests to the OAuth endpoints an origin may make, from least to most.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum OriginAccess {
    #[default]
    Denied,
    WithoutCredentials,
    WithCredentials,
}
