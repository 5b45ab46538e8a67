//! RSA keys for clients that expect RS256.
//!
//! The cluster's own *signing keys* use ES256. Each RSA key is paired with a signing key, and is stored under
//! that key's ID (`kid`). An RSA key is published, used and withdrawn exactly when its signing key is, so
//! rotation and restore need no extra steps. A cluster has no RSA keys until its first RS256 client is
//! created.

use std::sync::Arc;
use std::time::Duration;

use hearth_service::error::ApiError;
use iam_authn::openid::{RsaKey, Signer};
use iam_authn::token::{PublicKey, TokenError};
use iam_client::wire::IdTokenAlgorithm;
use rcgen::{KeyPair, PKCS_RSA_SHA256, RsaKeySize};
use uuid::Uuid;

use super::clients::Client;
use crate::aegis::Aegis;
use crate::seal::{SealError, Sealed};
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

    async fn find_rsa_key(&self, signing_kid: &str) -> Result<Option<Arc<RsaKey>>, ApiError> {
        let cache = &self.inner.openid.rsa_keys;
        if let Some(key) = cache.lock().get(signing_kid) {
            return Ok(Some(Arc::clone(key)));
        }
        let Some(stored) = self.store().get(&format!("{RSA_KEYS}{signing_kid}")).await? else {
            return Ok(None);
        };
        let record: RsaKeyRecord = stored.read()?;
        let pem = record.key.open(&self.inner.sealer, RSA_KEY_PURPOSE).ok();
        let key = pem.and_then(|pem| RsaKey::from_pem(&record.kid, &pem));
        let key = Arc::new(key.ok_or(StoreError::Sealed(stored.key))?);
        cache.lock().insert(signing_kid.to_owned(), Arc::clone(&key));
        Ok(Some(key))
    }

    async fn find_or_create_rsa_key(&self, signing_kid: &str) -> Result<Arc<RsaKey>, ApiError> {
        if let Some(key) = self.find_rsa_key(signing_kid).await? {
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
        let store_key = format!("{RSA_KEYS}{signing_kid}");
        let commit = Commit::default()
            .guard_absent(&store_key)
            .put(&store_key, &record);
        match self.store().commit(commit).await {
            // A conflict means that another server created the key first. Use whichever key is stored.
            Ok(_) | Err(StoreError::Conflict) => {
                self.find_rsa_key(signing_kid).await?.ok_or_else(creation_error)
            }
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

        // Drop the other keys from the cache, and then from the store.
        self.inner
            .openid
            .rsa_keys
            .lock()
            .retain(|kid, _| live_kids.contains(kid));
        for entry in stored {
            if !live_kids.iter().any(|kid| entry.key.ends_with(kid)) {
                self.store().commit(Commit::default().delete(entry.key)).await?;
            }
        }
        Ok(())
    }

    /// Signs a token with the client's algorithm.
    pub(super) async fn sign_for_client(
        &self,
        client: &Client,
        sign: impl FnOnce(Signer<'_>) -> Result<String, TokenError> + Send,
    ) -> Result<String, ApiError> {
        if client.options.algorithm == IdTokenAlgorithm::Es256 {
            return self.sign_token(|key| sign(Signer::Es256(key)));
        }
        // `sign_token` passes the current signing key to the closure, which here only reads the key's ID.
        let kid = self.sign_token(|key| Ok(key.kid().to_owned()))?;
        let key = self.find_or_create_rsa_key(&kid).await?;
        sign(Signer::Rs256(&key)).map_err(|error| ApiError::internal("signing the token", error))
    }
}
