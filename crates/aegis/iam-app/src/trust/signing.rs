//! The token signing key and its rotation.
//!
//! ```text
//!  rotate ──> next key is published ──3 min──> next key signs ──15 min──> old key is deleted
//! ```
//!
//! No valid token is refused during a rotation. Each server reads the published keys from its *snapshot*, its
//! copy of the stored policy. A server that has not seen the next key after three minutes has a stale
//! snapshot, and accepts no tokens at all. Every token of the old key has expired by the time that key is
//! deleted.

use std::time::Duration;

use hearth_service::clock::now_ms;
use hearth_service::error::{ApiError, ErrorKind};
use iam_authn::token::{MAX_LIFETIME_S, SigningKey, TokenError};
use iam_authz::ResourceRef;
use iam_client::records::{SigningKeyRecord, VERSION as PUBLIC_VERSION, signing_key_key};
use iam_client::{MAX_STALE_READ, OpContext};

use crate::aegis::Aegis;
use crate::audit_log::actor::AuditActor;
use crate::mutate::{Plan, WithRevision};
use crate::seal::SealError;
use crate::state::signing_keys::{SEAL_PURPOSE, new_key, unseal_keys};
use crate::store::records::{NextKeyRecord, ROOT_KEY, RootRecord};
use crate::store::{Commit, StoreError, StoredEntry};
use crate::time::duration_ms;

/// Delay between publishing a key and signing with it. By then every server either has the key or knows that
/// its snapshot is stale.
const PROPAGATION_DELAY: Duration = Duration::from_secs(3 * MAX_STALE_READ.as_secs());
/// How long the old key is accepted after the new one starts signing: the maximum token lifetime, plus half
/// of it for clock skew.
const OLD_KEY_RETENTION: Duration = Duration::from_secs(MAX_LIFETIME_S * 3 / 2);

impl Aegis {
    /// Calls `sign` with the currently active key.
    pub(crate) fn sign_token(
        &self,
        sign: impl FnOnce(&SigningKey) -> Result<String, TokenError>,
    ) -> Result<String, ApiError> {
        let keys = self.inner.signing.get();
        let key = match &keys.next {
            Some((from_ms, next)) if now_ms() >= *from_ms => next,
            _ => &keys.current,
        };
        // An emergency rotation withdraws the old key at once, but this server's cache holds that key until
        // the next reload. A token signed with it would be refused everywhere.
        let is_published = self
            .authorizer()
            .snapshot()
            .keys()
            .iter()
            .any(|published| published.kid == key.kid());
        if !is_published {
            let message = "the token signing key is being rotated";
            return Err(ApiError::new(ErrorKind::Unavailable, message).hint("retry in a moment"));
        }
        sign(key).map_err(|error| ApiError::internal("signing the token", error))
    }

    /// Reads the record that holds the cluster's private keys. The entry has the revision that guards a
    /// write.
    pub(crate) async fn root_record(&self) -> Result<(StoredEntry, RootRecord), StoreError> {
        let stored = self.store().get(ROOT_KEY).await?;
        let stored = stored.ok_or_else(|| StoreError::Record(ROOT_KEY.to_owned()))?;
        let record = stored.read()?;
        Ok((stored, record))
    }

    /// Starts a rotation of the token signing key. No user has to sign in again. With `at_once`, which is
    /// meant for a compromised key, the old key and all access tokens become invalid immediately; refresh
    /// tokens keep working.
    ///
    /// # Errors
    /// 412 if a rotation is already in progress and `at_once` is false.
    pub async fn rotate_signing_key(
        &self,
        context: &OpContext,
        at_once: bool,
    ) -> Result<WithRevision<()>, ApiError> {
        context.check("iam.signingkey.rotate", &ResourceRef::Root)?;
        let (stored, root) = self.root_record().await?;
        if root.next.is_some() && !at_once {
            let message = "the token signing key is already being rotated";
            return Err(ApiError::new(ErrorKind::FailedPrecondition, message).hint("that takes 18 minutes"));
        }
        let (kid, commit) = self.plan_signing_key(stored.mod_revision, root, at_once)?;
        let result = self
            .mutate(context, |_| {
                // Check again, on the snapshot that the change is committed against.
                context.check("iam.signingkey.rotate", &ResourceRef::Root)?;
                Ok(Plan {
                    value: (),
                    commit: commit.clone(),
                    action: "iam.signingkey.rotate",
                    target: format!("signing-key/{kid}"),
                    detail: format!("at once: {at_once}"),
                })
            })
            .await?;
        self.sync_signing_keys().await?;
        Ok(result)
    }

    /// Creates a key. Returns its ID and the policy change that publishes it.
    ///
    /// With `at_once`, the new key replaces the current key and any pending next key. Otherwise it becomes
    /// the next key, which signs after [`PROPAGATION_DELAY`].
    pub(crate) fn plan_signing_key(
        &self,
        root_revision: i64,
        mut root: RootRecord,
        at_once: bool,
    ) -> Result<(String, Commit), ApiError> {
        let new = new_key(&self.inner.sealer)
            .ok_or_else(|| ApiError::internal("creating the key", SealError::Seal(SEAL_PURPOSE)))?;
        let mut revoked_kids = Vec::new();
        if at_once {
            let old_kid = std::mem::replace(&mut root.signing_kid, new.kid.clone());
            revoked_kids.push(old_kid);
            if let Some(pending) = root.next.take() {
                revoked_kids.push(pending.kid);
            }
            root.signing_key = new.key;
        } else {
            root.next = Some(NextKeyRecord {
                kid: new.kid.clone(),
                key: new.key,
                from_ms: now_ms() + duration_ms(PROPAGATION_DELAY),
            });
        }
        let public = SigningKeyRecord {
            v: PUBLIC_VERSION,
            key: new.public,
        };
        let mut commit = Commit::default()
            .guard(ROOT_KEY, root_revision)
            .put(ROOT_KEY, &root)
            .put(signing_key_key(&new.kid), &public);
        for kid in &revoked_kids {
            commit = commit.delete(signing_key_key(kid));
        }
        Ok((new.kid, commit))
    }

    /// Reloads the keys, and deletes the old key once all tokens that it signed have expired. Every replica
    /// calls this.
    pub async fn sync_signing_keys(&self) -> Result<(), ApiError> {
        let (stored, mut root) = self.root_record().await?;
        let old_tokens_have_expired = root
            .next
            .as_ref()
            .is_some_and(|next| now_ms() >= next.from_ms + duration_ms(OLD_KEY_RETENTION));
        if old_tokens_have_expired && let Some(next) = root.next.take() {
            // Complete the rotation: the next key becomes the current key.
            let old_kid = std::mem::replace(&mut root.signing_kid, next.kid);
            root.signing_key = next.key;
            let actor = AuditActor::system();
            let deletion = self.mutate_as(&actor, |_| {
                let commit = Commit::default()
                    .guard(ROOT_KEY, stored.mod_revision)
                    .put(ROOT_KEY, &root)
                    .delete(signing_key_key(&old_kid));
                Ok(Plan {
                    value: (),
                    commit,
                    action: "iam.signingkey.forget",
                    target: format!("signing-key/{old_kid}"),
                    detail: String::new(),
                })
            });
            match deletion.await {
                Ok(_) => {}
                // Another replica has completed the rotation first. The next call loads the keys that it
                // wrote.
                Err(error) if error.kind == ErrorKind::Conflict => return Ok(()),
                Err(other) => return Err(other),
            }
        }

        let keys = unseal_keys(&self.inner.sealer, &root)
            .map_err(|error| ApiError::internal("reading the signing key", error))?;
        self.inner.signing.set(keys);
        // OpenID Connect also uses RSA keys, which rotate together with the signing key.
        self.reconcile_rsa_keys().await
    }
}
