//! Prevents a restore from backup from reviving revoked permissions and credentials (decision 0063).
//!
//! Each server keeps a *revocation snapshot* outside Chainfire: a sealed file with the latest identity and
//! policy records. A restore is detected by a changed Chainfire cluster ID.
//!
//! ```text
//!  new cluster ID ──> all sessions end ─┬─ usable snapshot ──> permissions and credentials are reset to it
//!                                       └─ none ─────────────> keys, secrets and the signing key are revoked
//! ```

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use hearth_service::error::ApiError;
use hearth_service::pki::{Authority, write_private};
use iam_client::records::{
    API_KEYS, POLICY_KEY, PUBLIC_PREFIX, PolicyRecord, SigningKeyRecord, signing_key_key,
};
use serde::Deserialize;
use serde_json::{Value, json};

use super::authorities::sealed;
use super::grants::GRANTS;
use super::mutate::CATCH_UP;
use super::signing::new_key;
use super::{Acting, Aegis, SetupError};
use crate::seal::SealError;
use crate::store::openid_records::{
    BROWSERS, CHAINS, CLIENT_DEVICES, CLIENT_OPTIONS, CLIENTS, CODES, ClientRecord, HALF_BROWSERS,
};
use crate::store::records::{
    ACCOUNT_KEYS, ACCOUNT_SECRETS, BOOTSTRAP_KEY, BootstrapRecord, DEVICES, FACTORS, PASSKEYS, PASSWORDS,
    ROOT_KEY, RootRecord, SESSIONS, TRAIL_HEAD, USER_CODES, VERSION,
};
use crate::store::trust_records::{
    AUTHORITIES_KEY, AuthoritiesRecord, HOME_KEY, HomeRecord, LINKS, PROVIDERS,
};
use crate::store::user_records::{
    DELETED_PROJECTS, DIRECTORIES, LOGO_KEY, SMTP_KEY, SSH_KEYS, USER_DATA, USER_LINKS,
};
use crate::store::{Commit, FORMAT, StoreError};

/// Key prefixes of the records that define identities and permissions, which the revocation snapshot
/// contains. Any new prefix for such records must be added here.
const LASTING: [&str; 20] = [
    USER_DATA,
    PUBLIC_PREFIX,
    GRANTS,
    DELETED_PROJECTS,
    DIRECTORIES,
    LOGO_KEY,
    SMTP_KEY,
    SSH_KEYS,
    ROOT_KEY,
    AUTHORITIES_KEY,
    BOOTSTRAP_KEY,
    PASSWORDS,
    FACTORS,
    PASSKEYS,
    ACCOUNT_SECRETS,
    ACCOUNT_KEYS,
    CLIENTS,
    CLIENT_OPTIONS,
    PROVIDERS,
    LINKS,
];
/// Key prefixes of sign-in state. It is deleted after a restore, because users can simply sign in again.
const SIGN_INS: [&str; 9] = [
    USER_LINKS,
    SESSIONS,
    BROWSERS,
    HALF_BROWSERS,
    CODES,
    CHAINS,
    DEVICES,
    CLIENT_DEVICES,
    USER_CODES,
];
/// The purpose label with which the file is sealed.
const SEALED_FOR: &str = "witness";
/// Number of records changed per transaction. A group record can take 60 KiB, and a request is limited to 1.5
/// MiB.
const TOGETHER: usize = 20;

/// Marker file that `hearth cluster restore` leaves next to the snapshot if the operator trusts the backup's
/// credentials.
const KEEP_CREDENTIALS: &str = "keep-credentials";

/// Limit on the average write rate. Every sign-in outdates the file, which is always rewritten in full, so
/// this bounds the work for any number of users.
const BYTES_PER_SECOND: u64 = 512 << 10;

type Records = BTreeMap<String, Value>;

/// A server's revocation snapshot file, and the state that paces its rewrites.
#[derive(Debug)]
pub struct Witness {
    file: PathBuf,
    authority: Option<Authority>,
    /// Revision of the audit log's head when the file was last written.
    written_at: i64,
    /// The file is not rewritten before this instant.
    paused_until: Option<Instant>,
}

/// The plaintext contents of the file.
#[derive(Deserialize)]
struct Testimony {
    cluster_id: u64,
    /// The policy generation at which the snapshot was taken.
    generation: u64,
    records: Records,
}

impl Witness {
    /// Refers to the file in a server's data directory. `authority` is the CA in the node's own files, if
    /// they include its key.
    #[must_use]
    pub fn new(data_dir: &Path, authority: Option<Authority>) -> Self {
        Self {
            file: data_dir.join("witness"),
            authority,
            written_at: 0,
            paused_until: None,
        }
    }

    /// Makes the next pass write the file if anything has changed, however large it is.
    pub const fn end_pause(&mut self) {
        self.paused_until = None;
    }
}

impl Aegis {
    /// Repairs the store if it was restored from a backup, then updates the revocation snapshot. Every
    /// replica calls this before it serves, and then periodically.
    ///
    /// The new cluster ID is recorded only in the repair's last transaction, so an interrupted repair starts
    /// over.
    ///
    /// # Errors
    /// Fails if the store is unavailable or the file cannot be used; 409 while another replica is repairing.
    pub async fn tend_witness(&self, witness: &mut Witness) -> Result<(), ApiError> {
        let cluster_id = self.store().cluster_id().await?;
        let stored = self.store().get(HOME_KEY).await?;
        let home = stored
            .as_ref()
            .map(|stored| stored.read::<HomeRecord>())
            .transpose()?;
        let home = home.map(|home| home.cluster_id);
        if home != Some(cluster_id) {
            witness.end_pause();
            let mut testimony = self.testimony(&witness.file)?;
            if testimony.is_none() && witness.file.with_file_name(KEEP_CREDENTIALS).exists() {
                let generation = self.policy().await?.0;
                let records = self.lasting().await?;
                testimony = Some(Testimony {
                    cluster_id,
                    generation,
                    records,
                });
            }
            let before = home
                .or(testimony.as_ref().map(|said| said.cluster_id))
                .unwrap_or(cluster_id);
            // Claim the repair by rewriting the record with its old value. Every later step is guarded by
            // this write's revision, so only one replica repairs at a time.
            let claim = Commit::default()
                .guard(HOME_KEY, stored.map_or(0, |stored| stored.mod_revision))
                .put(
                    HOME_KEY,
                    &HomeRecord {
                        v: VERSION,
                        cluster_id: before,
                    },
                );
            let claimed = Commit::default().guard(HOME_KEY, self.store().commit(claim).await?);
            if before != cluster_id {
                self.mend(claimed, cluster_id, testimony, witness.authority.as_ref())
                    .await?;
            }
        }
        self.testify(witness, cluster_id).await
    }

    fn testimony(&self, file: &Path) -> Result<Option<Testimony>, ApiError> {
        let bytes = match std::fs::read(file) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            bytes => bytes.map_err(|error| ApiError::internal("reading the revocation snapshot", error))?,
        };
        let opened = self.inner.sealer.open(SEALED_FOR.as_bytes(), &bytes);
        if let Some(opened) = &opened {
            FORMAT
                .check_json(file.display(), "v", opened)
                .map_err(StoreError::from)?;
        }
        let testimony = opened.and_then(|opened| serde_json::from_slice(&opened).ok());
        if testimony.is_none() {
            tracing::warn!(file = %file.display(), "the revocation snapshot cannot be read and is ignored");
        }
        Ok(testimony)
    }

    /// Rewrites the file if the audit log has advanced and the write rate allows it.
    async fn testify(&self, witness: &mut Witness, cluster_id: u64) -> Result<(), ApiError> {
        let at = self
            .store()
            .get(TRAIL_HEAD)
            .await?
            .map_or(0, |head| head.mod_revision);
        if at == witness.written_at || witness.paused_until.is_some_and(|end| Instant::now() < end) {
            return Ok(());
        }
        let (generation, _) = self.policy().await?;
        // Build the JSON of a `Testimony` by concatenating the stored values. Parsing the records of many
        // users would take ten times the memory.
        let head = format!(r#"{{"v":{VERSION},"cluster_id":{cluster_id},"generation":{generation}"#);
        let mut text = head.into_bytes();
        let mut separator = "";
        text.extend(br#","records":{"#);
        for prefix in LASTING {
            for stored in self.store().list(prefix).await? {
                stored.read::<serde::de::IgnoredAny>()?;
                if stored.key != POLICY_KEY {
                    text.extend(format!("{separator}{}:", Value::from(stored.key)).bytes());
                    text.extend(stored.value);
                    separator = ",";
                }
                tokio::task::coop::consume_budget().await;
            }
        }
        text.extend(b"}}");
        let bytes = self.inner.sealer.seal(SEALED_FOR.as_bytes(), &text);
        let bytes = bytes.ok_or_else(|| {
            ApiError::internal("encrypting the revocation snapshot", SealError::Seal(SEALED_FOR))
        })?;
        write_private(&witness.file, &bytes)
            .map_err(|error| ApiError::internal("writing the revocation snapshot", error))?;
        witness.written_at = at;
        witness.paused_until =
            Some(Instant::now() + Duration::from_secs(bytes.len() as u64 / BYTES_PER_SECOND));
        // The snapshot takes precedence from now on, so a leftover marker is harmless.
        let _ = std::fs::remove_file(witness.file.with_file_name(KEEP_CREDENTIALS));
        Ok(())
    }

    async fn lasting(&self) -> Result<Records, StoreError> {
        let mut records = Records::new();
        for prefix in LASTING {
            for stored in self.store().list(prefix).await? {
                records.insert(stored.key.clone(), stored.read()?);
            }
        }
        records.remove(POLICY_KEY);
        Ok(records)
    }

    /// Resets the restored records to the saved snapshot, or revokes all keys and secrets if there is no
    /// snapshot at least as recent as the backup. The last transaction deletes all sign-in state and records
    /// the new cluster ID.
    async fn mend(
        &self,
        claimed: Commit,
        cluster_id: u64,
        testimony: Option<Testimony>,
        authority: Option<&Authority>,
    ) -> Result<(), ApiError> {
        let (restored, _) = self.policy().await?;
        let present = self.lasting().await?;
        let (generation, wanted, how) = match testimony.filter(|said| said.generation >= restored) {
            Some(said) => (
                said.generation,
                said.records,
                "rights and credentials are as last seen",
            ),
            None => {
                let left = self.voided(present.clone(), authority).await;
                let left = left.map_err(|error| ApiError::internal("revoking credentials", error))?;
                (
                    restored,
                    left,
                    "no witness: keys and secrets are void; users and rights are the backup's",
                )
            }
        };
        let gone = present.keys().filter(|key| !wanted.contains_key(*key));
        let other = wanted.keys().filter(|key| present.get(*key) != wanted.get(*key));
        let changed: Vec<&String> = gone.chain(other).collect();
        for some in changed.chunks(TOGETHER) {
            let change =
                |commit: Commit, key: &&String| commit.replace((*key).clone(), None, wanted.get(*key));
            self.store()
                .commit(some.iter().fold(claimed.clone(), change))
                .await?;
        }
        let last = Commit {
            delete_prefixes: SIGN_INS.map(str::to_owned).into(),
            ..claimed
        }
        .put(
            HOME_KEY,
            &HomeRecord {
                v: VERSION,
                cluster_id,
            },
        )
        .put(
            POLICY_KEY,
            &PolicyRecord {
                v: VERSION,
                generation: generation + 1,
            },
        );
        let detail = format!("{how} ({} records changed)", changed.len());
        let revision = self
            .commit(last.audit(&Acting::itself(), "cluster.restored", "root", &detail))
            .await?;
        tracing::warn!(detail, "Chainfire was restored; all users must sign in again");
        self.authorizer().at_least(revision, CATCH_UP).await?;
        self.tend_signing_key().await
    }

    /// Returns `records` with all API keys, client and account credentials and the bootstrap token revoked,
    /// and with a new signing key. This is the fallback when it is unknown which credentials were revoked
    /// after the backup.
    async fn voided(
        &self,
        mut records: Records,
        authority: Option<&Authority>,
    ) -> Result<Records, SetupError> {
        let void = [API_KEYS, ACCOUNT_SECRETS, ACCOUNT_KEYS, &signing_key_key("")];
        records.retain(|key, _| !void.iter().any(|prefix| key.starts_with(prefix)));
        for stored in self.store().list(CLIENTS).await? {
            let client = ClientRecord {
                secrets: Vec::new(),
                keys: Vec::new(),
                ..stored.read()?
            };
            records.insert(stored.key, json!(client));
        }
        if let Some(stored) = self.store().get(BOOTSTRAP_KEY).await? {
            let used = BootstrapRecord {
                used: true,
                ..stored.read()?
            };
            records.insert(stored.key, json!(used));
        }
        let new = new_key(&self.inner.sealer).ok_or(SetupError::SigningKey)?;
        let public = SigningKeyRecord {
            v: VERSION,
            key: new.public,
        };
        records.insert(signing_key_key(&new.kid), json!(public));
        let root = RootRecord {
            signing_kid: new.kid,
            signing_key: new.key,
            next: None,
            ..self.root_record().await?.1
        };
        records.insert(ROOT_KEY.to_owned(), json!(root));
        if let Some(authority) = authority {
            let only = AuthoritiesRecord::only(sealed(&self.inner.sealer, authority)?);
            records.insert(AUTHORITIES_KEY.to_owned(), json!(only));
        }
        Ok(records)
    }
}
