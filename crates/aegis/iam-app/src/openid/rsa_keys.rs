//! RSA keys for clients that expect RS256.
//!
//! The cluster's own *signing keys* use ES256. Each RSA key is paired with a signing key, and is stored under
//! that key's ID (`kid`). An RSA key is published, used and withdrawn exactly when its signing key is, so
//! rotation and restore need no extra steps. A cluster has no RSA keys until its first RS256 client is
//! created.
//!
//! Each realm has RSA keys of its own, paired in the same way. Many of Keycloak's applications check only a
//! token's signature, so a realm's key set must verify nobody else's tokens.

use std::sync::Arc;
use std::time::Duration;

use hearth_service::error::ApiError;
use iam_authn::openid::{RsaKey, Signer};
use iam_authn::redirect::encode;
use iam_authn::token::{PublicKey, TokenError};
use iam_client::wire::IdTokenAlgorithm;
use rcgen::{KeyPair, PKCS_RSA_SHA256, RsaKeySize};
use uuid::Uuid;

use super::clients::Client;
use crate::aegis::Aegis;
use crate::seal::{SealError, Sealed};
use crate::state::clients::Realm;
use crate::store::openid_records::{RSA_KEYS, RsaKeyRecord};
use crate::store::records::VERSION;
use crate::store::{Commit, StoreError};

/// The label with which the private keys are sealed (encrypted) in the store.
const RSA_KEY_PURPOSE: &str = "RSA signing key";
/// If the store does not respond within this time, the key set is served with only the cached keys.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

impl Aegis {
    /// Returns the public keys that verify tokens, as a JWKS document.
    pub async fn jwks(&self) -> serde_json::Value {
        let snapshot = self.authorizer().snapshot();
        let mut keys: Vec<_> = snapshot.keys().iter().map(PublicKey::to_jwk).collect();
        keys.extend(self.rsa_keys().await.iter().map(|key| key.jwk().clone()));
        serde_json::json!({ "keys": keys })
    }

    /// Returns the key set of a realm. The key that signs comes first, because some libraries take the first.
    pub(crate) async fn realm_jwks(&self, realm: &Realm) -> Result<serde_json::Value, ApiError> {
        let mut keys = realm.keys.clone();
        let signing_kid = self.signing_kid()?;
        let mut kids = self.published_kids();
        kids.sort_by_key(|kid| *kid != signing_kid);
        for kid in kids {
            keys.push(self.find_or_create_rsa_key(&realm_key_name(realm, &kid)).await?);
        }
        let keys = Vec::from_iter(keys.iter().map(|key| key.jwk()));
        Ok(serde_json::json!({ "keys": keys }))
    }

    /// Returns the RSA keys that may have signed a token of `client` with this issuer.
    pub(super) async fn rsa_keys_for(
        &self,
        client: &Client,
        issuer: &str,
    ) -> Result<Vec<Arc<RsaKey>>, ApiError> {
        let Some(realm) = client.realm_of_issuer(issuer) else {
            return Ok(self.rsa_keys().await);
        };
        let mut keys = Vec::from_iter(imported_key(realm, issuer).cloned());
        for kid in self.published_kids() {
            keys.extend(self.find_rsa_key(&realm_key_name(realm, &kid)).await?);
        }
        Ok(keys)
    }

    fn published_kids(&self) -> Vec<String> {
        let snapshot = self.authorizer().snapshot();
        snapshot.keys().iter().map(|key| key.kid.clone()).collect()
    }

    /// Returns the RSA keys that are paired with the published signing keys. A key is left out if its lookup
    /// fails or times out.
    pub(super) async fn rsa_keys(&self) -> Vec<Arc<RsaKey>> {
        let mut keys = Vec::new();
        for kid in self.published_kids() {
            if let Ok(Ok(Some(key))) = tokio::time::timeout(LOOKUP_TIMEOUT, self.find_rsa_key(&kid)).await {
                keys.push(key);
            }
        }
        keys
    }

    /// `name` is the ID of a signing key, or a [`realm_key_name`].
    async fn find_rsa_key(&self, name: &str) -> Result<Option<Arc<RsaKey>>, ApiError> {
        let cache = &self.inner.openid.rsa_keys;
        if let Some(key) = cache.lock().get(name) {
            return Ok(Some(Arc::clone(key)));
        }
        let Some(stored) = self.store().get(&format!("{RSA_KEYS}{name}")).await? else {
            return Ok(None);
        };
        let record: RsaKeyRecord = stored.read()?;
        let pem = record.key.open(&self.inner.sealer, RSA_KEY_PURPOSE).ok();
        let key = pem.and_then(|pem| RsaKey::from_pem(&record.kid, &pem));
        let key = Arc::new(key.ok_or(StoreError::Sealed(stored.key))?);
        cache.lock().insert(name.to_owned(), Arc::clone(&key));
        Ok(Some(key))
    }

    async fn find_or_create_rsa_key(&self, name: &str) -> Result<Arc<RsaKey>, ApiError> {
        if let Some(key) = self.find_rsa_key(name).await? {
            return Ok(key);
        }
        let creation_error = || ApiError::internal("creating the RSA key", SealError::Seal(RSA_KEY_PURPOSE));
        let generation = tokio::task::spawn_blocking(|| {
            let pair = KeyPair::generate_rsa_for(&PKCS_RSA_SHA256, RsaKeySize::_2048).ok()?;
            Some(pair.serialize_pem())
        });
        let Ok(Some(pem)) = generation.await else {
            return Err(creation_error());
        };
        let record = RsaKeyRecord {
            v: VERSION,
            kid: Uuid::now_v7().to_string(),
            key: Sealed::new(&self.inner.sealer, RSA_KEY_PURPOSE, pem.as_bytes())
                .map_err(|_| creation_error())?,
        };
        let store_key = format!("{RSA_KEYS}{name}");
        let commit = Commit::default()
            .guard_absent(&store_key)
            .put(&store_key, &record);
        match self.store().commit(commit).await {
            // A conflict means that another server created the key first. Use whichever key is stored.
            Ok(_) | Err(StoreError::Conflict) => self.find_rsa_key(name).await?.ok_or_else(creation_error),
            Err(other) => Err(other.into()),
        }
    }

    /// Creates an RSA key for every published signing key, so that clients can fetch it before it is used.
    pub(super) async fn publish_rsa_keys(&self) -> Result<(), ApiError> {
        for kid in self.published_kids() {
            self.find_or_create_rsa_key(&kid).await?;
        }
        Ok(())
    }

    /// Follows signing key rotation: creates RSA keys for the current and next signing keys, and deletes all
    /// others.
    pub(crate) async fn reconcile_rsa_keys(&self) -> Result<(), ApiError> {
        let stored = self.store().list(RSA_KEYS).await?;
        if stored.is_empty() {
            // No client has needed an RSA key so far.
            return Ok(());
        }
        // The root record names the current and the next signing key. Read it after the list. Otherwise an
        // RSA key for a signing key added in between would look obsolete and be deleted.
        let (_, root) = self.root_record().await?;
        let mut live_kids: Vec<String> = Vec::new();
        if let Some(next) = root.next {
            live_kids.push(next.kid);
        }
        live_kids.push(root.signing_kid);
        for kid in &live_kids {
            self.find_or_create_rsa_key(kid).await?;
        }

        let is_live = |name: &str| live_kids.iter().any(|kid| name.ends_with(kid));
        // Drop the other keys from the cache, and then from the store.
        self.inner.openid.rsa_keys.lock().retain(|name, _| is_live(name));
        for entry in stored {
            if !is_live(&entry.key) {
                self.store().commit(Commit::default().delete(entry.key)).await?;
            }
        }
        Ok(())
    }

    /// Returns the ID of the signing key that is in use now.
    fn signing_kid(&self) -> Result<String, ApiError> {
        // `sign_token` passes the current signing key to the closure, which here only reads the key's ID.
        self.sign_token(|key| Ok(key.kid().to_owned()))
    }

    /// Returns the key that signs the tokens of `realm` with this issuer.
    pub(crate) async fn realm_signing_key(
        &self,
        realm: &Realm,
        issuer: &str,
    ) -> Result<Arc<RsaKey>, ApiError> {
        match imported_key(realm, issuer) {
            Some(key) => Ok(Arc::clone(key)),
            None => {
                self.find_or_create_rsa_key(&realm_key_name(realm, &self.signing_kid()?))
                    .await
            }
        }
    }

    /// Signs a token of `issuer`: with the realm's key if that is a realm's, and otherwise with the client's
    /// algorithm.
    pub(super) async fn sign_for_client(
        &self,
        client: &Client,
        issuer: &str,
        sign: impl FnOnce(Signer<'_>) -> Result<String, TokenError> + Send,
    ) -> Result<String, ApiError> {
        let key = match client.realm_of_issuer(issuer) {
            Some(realm) => self.realm_signing_key(realm, issuer).await?,
            None if client.options.algorithm == IdTokenAlgorithm::Es256 => {
                return self.sign_token(|key| sign(Signer::Es256(key)));
            }
            None => self.find_or_create_rsa_key(&self.signing_kid()?).await?,
        };
        sign(Signer::Rs256(&key)).map_err(|error| ApiError::internal("signing the token", error))
    }
}

/// Returns the name of a realm's RSA key that is paired with the signing key `kid`. It has the realm's
/// creation time, so that a later realm of the same name gets another key.
fn realm_key_name(realm: &Realm, kid: &str) -> String {
    let record = &realm.record;
    format!("realms/{}/{}/{kid}", encode(&record.name), record.created_ms)
}

/// Returns Keycloak's signing key, if `issuer` is the one that the realm has kept. Whoever has the export has
/// this key, so it is trusted for nothing else.
fn imported_key<'a>(realm: &'a Realm, issuer: &str) -> Option<&'a Arc<RsaKey>> {
    realm
        .signing_key()
        .filter(|_| realm.record.issuer.as_deref() == Some(issuer))
}

impl Client {
    /// Returns the client's realm if `issuer` is a realm's. The cluster's issuers have no path.
    fn realm_of_issuer(&self, issuer: &str) -> Option<&Realm> {
        self.realm.as_deref().filter(|_| issuer.contains("/realms/"))
    }
}
