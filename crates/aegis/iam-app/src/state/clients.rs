//! OAuth clients and realms as they are read from the store, and their cache.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use iam_authn::openid::RsaKey;

use crate::store::StoreError;
use crate::store::openid_records::{ClientOptionsRecord, ClientRecord, ClientTokensRecord};
use crate::store::realm_records::{ClientScopeRecord, RealmRecord, realm_key};

/// An OAuth client, assembled from its stored records.
#[derive(Clone, Debug)]
pub struct Client {
    /// The client's name, credentials, redirect URIs and access restrictions.
    pub(crate) record: ClientRecord,
    /// Protocol options, such as PKCE and the signing algorithm.
    pub(crate) options: ClientOptionsRecord,
    /// Which tokens the client gets, and what they contain.
    pub(crate) tokens: ClientTokensRecord,
    /// The realm that `tokens` names.
    pub(crate) realm: Option<Arc<Realm>>,
    /// The client scopes that `tokens` names. Only `load_client` reads them.
    pub(crate) client_scopes: Arc<[ClientScopeRecord]>,
    /// The store revision at which `record` was last written; 0 for a new client.
    pub(crate) revision: i64,
}

/// A realm with its parsed signing keys.
#[derive(Debug)]
pub(crate) struct Realm {
    pub(crate) record: RealmRecord,
    /// In the order of `record.keys`. Empty unless the realm keeps its issuer.
    pub(crate) keys: Vec<Arc<RsaKey>>,
}

impl Realm {
    pub(crate) fn new(record: RealmRecord) -> Result<Self, StoreError> {
        let mut keys = Vec::new();
        for stored in record.keys.iter().filter(|_| record.issuer.is_some()) {
            let der = STANDARD.decode(&stored.key).unwrap_or_default();
            let key = RsaKey::from_der(Some(&stored.kid), &der);
            keys.push(Arc::new(
                key.ok_or_else(|| StoreError::Record(realm_key(&record.name)))?,
            ));
        }
        Ok(Self { record, keys })
    }

    /// Returns the imported key that signs under the realm's own issuer.
    pub(crate) fn signing_key(&self) -> Option<&Arc<RsaKey>> {
        let position = self.record.keys.iter().position(|key| key.active)?;
        self.keys.get(position)
    }
}

/// Values that were read at one revision of the policy.
///
/// Every write to a client, a client scope or a realm is a change of the policy. An entry is therefore
/// current as long as the policy's revision is the one that was read before the entry was. Only what exists
/// is cached, which bounds the size.
pub(crate) struct PolicyCache<T>(Mutex<CachedValues<T>>);

struct CachedValues<T> {
    policy_revision: i64,
    by_key: HashMap<String, T>,
}

impl<T> Default for PolicyCache<T> {
    fn default() -> Self {
        Self(Mutex::new(CachedValues {
            policy_revision: 0,
            by_key: HashMap::new(),
        }))
    }
}

impl<T: Clone> PolicyCache<T> {
    fn lock(&self) -> MutexGuard<'_, CachedValues<T>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn get(&self, policy_revision: i64, key: &str) -> Option<T> {
        let cached = self.lock();
        if cached.policy_revision != policy_revision {
            return None;
        }
        cached.by_key.get(key).cloned()
    }

    /// Stores a value that was read after the policy was seen at `policy_revision`.
    pub(crate) fn insert(&self, policy_revision: i64, key: &str, value: &T) {
        let mut cached = self.lock();
        if cached.policy_revision != policy_revision {
            cached.policy_revision = policy_revision;
            cached.by_key.clear();
        }
        cached.by_key.insert(key.to_owned(), value.clone());
    }
}
