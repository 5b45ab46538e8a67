//! Prepares the TSIG keys of a migrated zone, so that the zone's transaction creates them.

use std::sync::Arc;

use arc_swap::ArcSwap;
use flashdns_client::{keys::CreateKey, migration::MigrateZone};
use flashdns_nameserver::store::keys::Keyring;
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::OpContext;

use crate::api::{
    app::{App, ExtraWrites, invalid, store_error},
    keys::{SealedKey, decode_or_generate_secret, parse_algorithm, parse_key_name},
};

/// A key takes three of the 128 operations that Chainfire allows in a transaction.
const MAX_KEYS_PER_TXN: usize = 32;

/// The keys that a migration creates.
pub(super) struct StagedKeys {
    /// A copy of the server whose keyring has the new keys, so that the zone's options may name them.
    pub(super) app: App,
    pub(super) writes: ExtraWrites,
    pub(super) names: Vec<String>,
}

fn writes_of(keys: impl IntoIterator<Item = SealedKey>) -> ExtraWrites {
    let mut writes = ExtraWrites::default();
    for key in keys {
        writes.when.push(key.is_absent);
        writes.then.extend(key.writes);
    }
    writes
}

impl App {
    /// Returns whether a key exists with this name, algorithm and secret.
    fn has_key(&self, request: &CreateKey) -> bool {
        let keyring = self.keys.load();
        let existing = parse_key_name(&request.name)
            .ok()
            .and_then(|name| keyring.get(&name));
        existing.is_some_and(|key| {
            parse_algorithm(&request.algorithm).is_ok_and(|algorithm| algorithm == key.algorithm)
                && request
                    .secret
                    .as_ref()
                    .is_some_and(|secret| key.matches_secret(secret))
        })
    }

    pub(super) fn has_keys(&self, keys: &[CreateKey]) -> bool {
        keys.iter().all(|key| self.has_key(key))
    }

    pub(super) fn needs_several_transactions(&self, keys: &[CreateKey]) -> bool {
        keys.iter().filter(|key| !self.has_key(key)).count() > MAX_KEYS_PER_TXN
    }

    /// Checks the keys of a migration, and seals those that do not exist yet.
    ///
    /// Keys that do not fit into the zone's transaction are written at once. A crash may leave them behind,
    /// but they grant nothing until a zone lists them, and the next attempt uses them.
    pub(super) async fn stage_keys(
        &self,
        ctx: &OpContext,
        migration: &MigrateZone,
    ) -> Result<StagedKeys, ApiError> {
        let mut keyring = self.keys.load_full();
        let earlier_count = migration.earlier_usage.unwrap_or_default().tsig_keys as usize;
        let mut new_keys = Vec::new();
        let mut names = Vec::new();
        for request in &migration.tsig_keys {
            let sealed = self
                .seal_if_new(ctx, request, &keyring, earlier_count)
                .map_err(|mut error| {
                    error.message =
                        format!("cannot import the TSIG key `{}`: {}", request.name, error.message);
                    error
                })?;
            let Some(sealed) = sealed else { continue };
            let name = sealed.key.key.name();
            names.push(name.to_string());
            Arc::make_mut(&mut keyring).insert(name.clone(), sealed.key.clone());
            new_keys.push(sealed);
        }

        while new_keys.len() > MAX_KEYS_PER_TXN {
            let txn = writes_of(new_keys.drain(..MAX_KEYS_PER_TXN)).into_txn();
            if !self.store.txn(txn).await.map_err(store_error)?.succeeded {
                let message = "another request has created one of the TSIG keys";
                return Err(ApiError::new(ErrorKind::Conflict, message).hint("try again"));
            }
        }
        Ok(StagedKeys {
            app: Self {
                keys: Arc::new(ArcSwap::new(keyring)),
                ..self.clone()
            },
            writes: writes_of(new_keys),
            names,
        })
    }

    /// Returns `None` if `keyring` has the key already, and fails if it has another key of that name.
    fn seal_if_new(
        &self,
        ctx: &OpContext,
        request: &CreateKey,
        keyring: &Keyring,
        earlier_count: usize,
    ) -> Result<Option<SealedKey>, ApiError> {
        let Some(encoded_secret) = request.secret.as_deref().filter(|_| request.listed_only) else {
            return Err(invalid("a migrated key needs `secret` and `listed_only`"));
        };
        let name = parse_key_name(&request.name)?;
        let scope = self.build_scope(ctx, request)?;
        let algorithm = parse_algorithm(&request.algorithm)?;
        if let Some(existing) = keyring.get(&name) {
            self.confirm_existing_key(ctx, &name, existing, &scope, algorithm, encoded_secret)?;
            return Ok(None);
        }
        let secret = decode_or_generate_secret(algorithm, Some(encoded_secret)).map_err(|error| {
            error.hint("replace the key on the old server, for example with `tsig-keygen`")
        })?;
        let parent_key = None;
        self.check_creator(ctx, parent_key)?;
        Self::check_key_count(ctx, keyring, &scope, earlier_count)?;
        self.seal_key(ctx, request, &secret, scope, parent_key).map(Some)
    }
}
