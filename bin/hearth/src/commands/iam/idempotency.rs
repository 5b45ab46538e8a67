//! Derives idempotency keys for commands that send several requests.

use iam_client::AegisClient;

use crate::commands::env::Env;

/// Returns a client for one step of a command that sends several requests. Each step needs its own
/// idempotency key.
pub(super) fn client_for_step(env: &Env, aegis: &AegisClient, name: &str) -> AegisClient {
    match &env.global.idempotency_key {
        Some(key) => aegis.with_idempotency_key(&format!("{key}-{name}")),
        None => aegis.clone(),
    }
}
