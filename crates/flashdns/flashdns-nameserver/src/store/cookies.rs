//! DNS cookie secrets: one rotating set for all servers, stored in Chainfire.
//!
//! ```text
//! /flashdns/v1/cookies   JSON (StoredSecrets): sealed secrets with their creation times, oldest first
//!
//!   created ──> accepted only (5 minutes) ──> issues cookies (a day) ──> accepted only (until 3 newer exist)
//! ```
//!
//! Every server checks hourly and adds a secret if the newest is older than a day. The secrets are *sealed*:
//! encrypted with the seal key that all servers share. Without a seal key, a server uses its own in-memory
//! secret, so its cookies are valid only on that server.

use std::{net::IpAddr, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use aws_lc_rs::rand;
use chainfire_client::{Client, Compare, Op, Txn};
use flashdns_core::cookie::{Cookies, Secret};
use hearth_seal::Sealer;
use hearth_service::clock::now_s;
use hearth_service::format::{Format, VersionError};
use hearth_service::tasks::{TaskError, Tasks, chain};
use serde::{Deserialize, Serialize};

use crate::store::record::{self, RecordError};

/// The Chainfire key of the secrets.
pub(crate) const KEY: &str = "/flashdns/v1/cookies";
const VERSION: u32 = 1;
const FORMAT: Format = Format::new("the DNS cookie secret", VERSION);
const SEAL_PURPOSE: &str = "flashdns cookies";
/// Delay between creating a secret and issuing cookies with it, so that every server has received it.
const PROPAGATION_DELAY_S: u64 = 300;
/// The newest secret is replaced when it is older than this.
const LIFETIME_S: u64 = 86_400;
/// Number of stored secrets: the next, the current and the previous one.
const MAX_SECRETS: usize = 3;
const CHECK_INTERVAL: Duration = Duration::from_secs(3600);
/// Delay before retrying after a failed check.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredSecrets {
    version: u32,
    secrets: Vec<StoredSecret>,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredSecret {
    #[serde(rename = "made_s")]
    created_s: u64,
    /// The sealed secret, hex-encoded.
    secret: String,
}

/// The decrypted secrets with their creation times, oldest first. Never empty.
#[derive(Clone, Debug)]
pub struct Secrets(Vec<(u64, Secret)>);

/// An error while parsing or decrypting the stored secrets.
#[derive(Debug, thiserror::Error)]
pub enum SecretsError {
    #[error("the value does not hold cookie secrets")]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Version(#[from] VersionError),
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error("there is no seal key; set `seal_key_file`")]
    NoSealKey,
    #[error("the cookie secrets are missing or cannot be decrypted")]
    Sealed,
}

impl Secrets {
    /// Generates a secret that only this process knows.
    pub fn process_local() -> Result<Self, std::io::Error> {
        let mut secret = [0; 16];
        rand::fill(&mut secret).map_err(|_| std::io::Error::other("no randomness"))?;
        let created_s = 0;
        Ok(Self(vec![(created_s, secret)]))
    }

    pub fn parse(sealer: Option<&Sealer>, value: &[u8]) -> Result<Self, SecretsError> {
        FORMAT.check_json("", "version", value)?;
        let stored: StoredSecrets = serde_json::from_slice(value)?;
        let sealer = sealer.ok_or(SecretsError::NoSealKey)?;
        let mut secrets = Vec::with_capacity(stored.secrets.len());
        for entry in stored.secrets {
            let sealed = record::unhex(&entry.secret).ok_or(RecordError::Hex)?;
            let plaintext = sealer
                .open(SEAL_PURPOSE.as_bytes(), &sealed)
                .ok_or(SecretsError::Sealed)?;
            let secret: Secret = plaintext.try_into().map_err(|_| SecretsError::Sealed)?;
            secrets.push((entry.created_s, secret));
        }
        if secrets.is_empty() {
            return Err(SecretsError::Sealed);
        }
        Ok(Self(secrets))
    }

    /// Returns the secret that issues cookies at `now_s`, and the other secrets that are still accepted.
    pub fn at(&self, now_s: u64) -> (Secret, Vec<Secret>) {
        let Self(secrets) = self;
        let newest_propagated = secrets
            .iter()
            .rfind(|(created_s, _)| created_s + PROPAGATION_DELAY_S <= now_s);
        // If no secret has propagated yet, the oldest is the one that most servers have.
        let (_, current) = newest_propagated.or(secrets.first()).copied().unwrap_or_default();
        let others = secrets
            .iter()
            .map(|(_, secret)| *secret)
            .filter(|secret| *secret != current);
        (current, others.collect())
    }
}

/// Returns the cookie parameters for answering one client. `secrets` is the result of [`Secrets::at`]. The
/// result is always `Some`; it has the type that the reply writer takes.
pub(crate) fn for_client(secrets: &(Secret, Vec<Secret>), client: IpAddr) -> Option<Cookies<'_>> {
    let (current, others) = secrets;

    Some(Cookies {
        current,
        others,
        // A cookie holds the low 32 bits of the time.
        now_s: now_s() as u32,
        client,
    })
}

/// Rotates the stored secrets periodically, until shutdown.
#[hearth_service::boxed]
pub async fn run_rotation(client: Client, sealer: Arc<Sealer>, tasks: Tasks) -> Result<(), TaskError> {
    loop {
        let delay = match rotate_if_due(&client, &sealer, now_s()).await {
            Ok(()) => CHECK_INTERVAL,
            Err(error) => {
                tracing::debug!(error = %chain(&*error), "the cookie secrets cannot be looked after");
                RETRY_INTERVAL
            }
        };
        tokio::select! {
            () = tasks.stopping() => return Ok(()),
            () = tokio::time::sleep(delay) => {}
        }
    }
}

/// Adds a secret if the newest one has reached its lifetime. Never overwrites a value written in a newer
/// format.
async fn rotate_if_due(client: &Client, sealer: &Sealer, now_s: u64) -> Result<(), TaskError> {
    let existing = client.get(KEY).await?;
    if let Some(kv) = &existing
        && let Err(newer @ VersionError::Newer { .. }) = FORMAT.check_json(KEY, "version", &kv.value)
    {
        return Err(newer.into());
    }
    // Any other unreadable value is replaced. An invalidated cookie costs its client only one extra query.
    let mut secrets = Vec::new();
    if let Some(kv) = &existing
        && Secrets::parse(Some(sealer), &kv.value).is_ok()
        && let Ok(stored) = serde_json::from_slice::<StoredSecrets>(&kv.value)
    {
        secrets = stored.secrets;
    }
    let is_fresh = secrets
        .last()
        .is_some_and(|newest| now_s < newest.created_s + LIFETIME_S);
    if is_fresh {
        return Ok(());
    }

    let mut secret = [0; 16];
    rand::fill(&mut secret).map_err(|_| "no randomness")?;
    let sealed = sealer
        .seal(SEAL_PURPOSE.as_bytes(), &secret)
        .ok_or("no randomness")?;
    // Backdate the first secret so that it is used at once, because there is no older one to use meanwhile.
    let created_s = if secrets.is_empty() {
        now_s.saturating_sub(PROPAGATION_DELAY_S)
    } else {
        now_s
    };
    secrets.push(StoredSecret {
        created_s,
        secret: record::hex(&sealed),
    });
    let excess_count = secrets.len().saturating_sub(MAX_SECRETS);
    secrets.drain(..excess_count);

    let value = serde_json::to_vec(&StoredSecrets {
        version: VERSION,
        secrets,
    })?;
    // Revision 0 means that the key does not exist.
    let unchanged = Compare::mod_revision(KEY).equal(existing.map_or(0, |kv| kv.mod_revision));
    // The comparison lets only one of several racing servers add a secret. The others receive it through the
    // watch.
    client
        .txn(Txn::new().when([unchanged]).then([Op::put(KEY, value)]))
        .await?;
    tracing::info!("rotated the DNS cookie secret");
    Ok(())
}

/// The current secrets, shared with the listeners.
pub type SharedSecrets = Arc<ArcSwap<Secrets>>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_issues_cookies_only_after_the_propagation_delay() {
        // Secret number N consists of the byte N. Each takes over 300 seconds after its creation.
        let secrets = Secrets(vec![(0, [1; 16]), (1000, [2; 16]), (90_000, [3; 16])]);
        for (now_s, expected) in [
            (0, 1),
            (299, 1),
            (300, 1),
            (1299, 1),
            (1300, 2),
            (90_299, 2),
            (90_300, 3),
        ] {
            let (current, _) = secrets.at(now_s);
            assert_eq!(current[0], expected, "at {now_s} s");
        }
        let (_, others) = secrets.at(1300);
        assert_eq!(others, [[1; 16], [3; 16]]);
    }

    #[test]
    fn a_newer_format_is_refused() {
        let error = Secrets::parse(None, br#"{"version":2}"#).err().unwrap();
        assert!(error.to_string().contains("has format version 2"), "{error}");
    }
}
