//! Prevents a restore from backup from reviving revoked permissions and credentials (decision 0063).
//!
//! Each server keeps a *revocation snapshot* outside Chainfire, the cluster's store: an encrypted file with
//! the latest identity and policy records. A restore gives Chainfire a new cluster ID. Aegis records the ID
//! in the store, and detects a restore when the actual ID differs from the recorded ID.
//!
//! The *repair* then brings the restored records up to date:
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

use crate::aegis::Aegis;
use crate::audit_log::actor::AuditActor;
use crate::errors::SetupError;
use crate::mutate::CATCH_UP_TIMEOUT;
use crate::seal::SealError;
use crate::state::signing_keys::new_key;
use crate::store::openid_records::{
    BROWSERS, CHAINS, CLIENT_DEVICES, CLIENT_OPTIONS, CLIENTS, CODES, ClientRecord, PENDING_MFA_BROWSERS,
};
use crate::store::realm_records::{CLIENT_SCOPES, REALMS, RealmRecord};
use crate::store::records::{
    ACCOUNT_KEYS, ACCOUNT_SECRETS, AUDIT_HEAD_KEY, BOOTSTRAP_KEY, BootstrapRecord, DEVICES, FACTORS,
    PASSKEYS, PASSWORDS, ROOT_KEY, RootRecord, SESSIONS, USER_CODES, VERSION,
};
use crate::store::trust_records::{
    AUTHORITIES_KEY, AuthoritiesRecord, CLUSTER_ID_KEY, ClusterIdRecord, LINKS, PROVIDERS,
};
use crate::store::user_records::{
    DELETED_PROJECTS, DIRECTORIES, LOGO_KEY, SMTP_KEY, SSH_KEYS, USER_DATA, USER_LINKS,
};
use crate::store::{ABSENT_REVISION, Commit, FORMAT, StoreError};
use crate::trust::authorities::seal_authority;
use crate::trust::certificate_grants::GRANTS;

/// Key prefixes of the records that define identities and permissions, which the revocation snapshot
/// contains. Any new prefix for such records must be added here.
const SNAPSHOT_PREFIXES: [&str; 22] = [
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
    CLIENT_SCOPES,
    REALMS,
    PROVIDERS,
    LINKS,
];
/// Key prefixes of sign-in state. It is deleted after a restore, because users can simply sign in again.
const SIGN_IN_PREFIXES: [&str; 9] = [
    USER_LINKS,
    SESSIONS,
    BROWSERS,
    PENDING_MFA_BROWSERS,
    CODES,
    CHAINS,
    DEVICES,
    CLIENT_DEVICES,
    USER_CODES,
];
/// The purpose label with which the file is sealed (encrypted). "Witness" is the revocation snapshot's name
/// in stored data: in this label, in the file's name and in the audit log.
const SEAL_PURPOSE: &str = "witness";
/// Number of records changed per transaction. A group record can take 60 KiB, and a request is limited to 1.5
/// MiB.
const RECORDS_PER_TXN: usize = 20;

/// Marker file that `hearth cluster restore` leaves next to the snapshot if the operator trusts the backup's
/// credentials. A recovery from a surviving member leaves it too.
const KEEP_CREDENTIALS_FILE: &str = "keep-credentials";

/// Limit on the average write rate. Every sign-in outdates the file, which is always rewritten in full, so
/// this bounds the work for any number of users.
const MAX_WRITE_BYTES_PER_SECOND: u64 = 512 << 10;

type Records = BTreeMap<String, Value>;

/// A server's revocation snapshot file, and the state that paces its rewrites.
#[derive(Debug)]
pub struct RevocationSnapshotFile {
    file: PathBuf,
    /// The CA in the node's own files. A repair without a usable snapshot makes it the cluster's only CA.
    authority: Option<Authority>,
    /// Revision of the audit log's head when the file was last written. Every change is audited, so the file
    /// is up to date while the head has this revision.
    written_revision: i64,
    /// The file is not rewritten before this instant.
    paused_until: Option<Instant>,
}

/// The plaintext contents of the file.
#[derive(Deserialize)]
struct RevocationSnapshot {
    cluster_id: u64,
    /// The policy generation (the number of policy changes so far) at which the snapshot was taken.
    generation: u64,
    records: Records,
}

impl RevocationSnapshotFile {
    /// Refers to the file in a server's data directory. `authority` is the CA in the node's own files, if
    /// they include its key.
    #[must_use]
    pub fn new(data_dir: &Path, authority: Option<Authority>) -> Self {
        Self {
            file: data_dir.join("witness"),
            authority,
            written_revision: 0,
            paused_until: None,
        }
    }

    /// Lifts the limit on the write rate, so that the next sync writes the file if anything has changed.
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
    pub async fn sync_revocation_snapshot(
        &self,
        snapshot_file: &mut RevocationSnapshotFile,
    ) -> Result<(), ApiError> {
        let cluster_id = self.store().cluster_id().await?;
        let stored = self.store().get(CLUSTER_ID_KEY).await?;
        let recorded_id = match &stored {
            Some(stored) => Some(stored.read::<ClusterIdRecord>()?.cluster_id),
            None => None,
        };
        if recorded_id != Some(cluster_id) {
            let record_revision = stored.map_or(ABSENT_REVISION, |stored| stored.mod_revision);
            self.adopt_cluster_id(snapshot_file, cluster_id, recorded_id, record_revision)
                .await?;
        }
        self.write_revocation_snapshot(snapshot_file, cluster_id).await
    }

    /// Records `cluster_id` in the store, on the first start or after a restore. A restored store is
    /// repaired first. `recorded_id` is the ID that the store had at `record_revision`, if it had any.
    async fn adopt_cluster_id(
        &self,
        snapshot_file: &mut RevocationSnapshotFile,
        cluster_id: u64,
        recorded_id: Option<u64>,
        record_revision: i64,
    ) -> Result<(), ApiError> {
        snapshot_file.end_pause();
        let mut saved_snapshot = self.read_revocation_snapshot(&snapshot_file.file)?;

        let snapshot_id = saved_snapshot.as_ref().map(|saved| saved.cluster_id);

        // If the operator trusts the restored records, they serve as the snapshot, unless the file is newer.
        let keep_credentials_marker = snapshot_file.file.with_file_name(KEEP_CREDENTIALS_FILE);
        if keep_credentials_marker.exists() {
            let generation = self.policy_version().await?.generation;
            if saved_snapshot
                .as_ref()
                .is_none_or(|saved| saved.generation <= generation)
            {
                let records = self.read_snapshot_records().await?;
                saved_snapshot = Some(RevocationSnapshot {
                    cluster_id,
                    generation,
                    records,
                });
            }
        }

        // If neither the store nor the file has an ID, this is the first start. The current ID then counts as
        // the previous ID, so the claim below records it and no repair follows.
        let previous_id = recorded_id.or(snapshot_id).unwrap_or(cluster_id);

        // Claim the repair by writing the record, which gives it a new revision. The record still holds the
        // previous ID, so that the restore is detected again if the repair is interrupted.
        let previous_record = ClusterIdRecord {
            v: VERSION,
            cluster_id: previous_id,
        };
        let claim = Commit::default()
            .guard(CLUSTER_ID_KEY, record_revision)
            .put(CLUSTER_ID_KEY, &previous_record);
        let claim_revision = self.store().commit(claim).await?;

        let was_restored = previous_id != cluster_id;
        if was_restored {
            // Every transaction of the repair starts from this empty commit. They all fail once another
            // replica has claimed the repair, so only one replica repairs at a time.
            let guarded_commit = Commit::default().guard(CLUSTER_ID_KEY, claim_revision);
            let authority = snapshot_file.authority.as_ref();
            self.repair_after_restore(guarded_commit, cluster_id, saved_snapshot, authority)
                .await?;
        }
        Ok(())
    }

    /// Returns `None` if the file is missing, or cannot be decrypted or parsed. A file in a newer format is
    /// an error.
    fn read_revocation_snapshot(&self, file: &Path) -> Result<Option<RevocationSnapshot>, ApiError> {
        let bytes = match std::fs::read(file) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(ApiError::internal("reading the revocation snapshot", error)),
        };
        let plaintext = self.inner.sealer.open(SEAL_PURPOSE.as_bytes(), &bytes);
        if let Some(plaintext) = &plaintext {
            let version_field = "v";
            FORMAT
                .check_json(file.display(), version_field, plaintext)
                .map_err(StoreError::from)?;
        }
        let saved_snapshot = plaintext.and_then(|plaintext| serde_json::from_slice(&plaintext).ok());
        if saved_snapshot.is_none() {
            tracing::warn!(file = %file.display(), "the revocation snapshot cannot be read and is ignored");
        }
        Ok(saved_snapshot)
    }

    /// Rewrites the file if the audit log has advanced and the write rate allows it.
    async fn write_revocation_snapshot(
        &self,
        snapshot_file: &mut RevocationSnapshotFile,
        cluster_id: u64,
    ) -> Result<(), ApiError> {
        let head_revision = self
            .store()
            .get(AUDIT_HEAD_KEY)
            .await?
            .map_or(ABSENT_REVISION, |head| head.mod_revision);
        let is_up_to_date = head_revision == snapshot_file.written_revision;
        let is_paused = snapshot_file.paused_until.is_some_and(|end| Instant::now() < end);
        if is_up_to_date || is_paused {
            return Ok(());
        }

        let text = self.serialize_revocation_snapshot(cluster_id).await?;
        let bytes = self.inner.sealer.seal(SEAL_PURPOSE.as_bytes(), &text);
        let bytes = bytes.ok_or_else(|| {
            ApiError::internal(
                "encrypting the revocation snapshot",
                SealError::Seal(SEAL_PURPOSE),
            )
        })?;
        write_private(&snapshot_file.file, &bytes)
            .map_err(|error| ApiError::internal("writing the revocation snapshot", error))?;
        snapshot_file.written_revision = head_revision;
        let pause = Duration::from_secs(bytes.len() as u64 / MAX_WRITE_BYTES_PER_SECOND);
        snapshot_file.paused_until = Some(Instant::now() + pause);
        // The marker applies only while there is no snapshot, so a failure to remove it is harmless.
        let _ = std::fs::remove_file(snapshot_file.file.with_file_name(KEEP_CREDENTIALS_FILE));
        Ok(())
    }

    async fn serialize_revocation_snapshot(&self, cluster_id: u64) -> Result<Vec<u8>, ApiError> {
        let generation = self.policy_version().await?.generation;
        // Build the JSON of a `RevocationSnapshot` by concatenating the stored values. Parsing the records of
        // many users would take ten times the memory. The result is:
        // {"v":N,"cluster_id":N,"generation":N,"records":{"KEY":VALUE,"KEY":VALUE}}
        let head = format!(r#"{{"v":{VERSION},"cluster_id":{cluster_id},"generation":{generation}"#);
        let mut json_bytes = head.into_bytes();
        json_bytes.extend(br#","records":{"#);
        let mut separator = "";
        for prefix in SNAPSHOT_PREFIXES {
            for stored in self.store().list(prefix).await? {
                // Validate the value first, because one damaged record would make the whole file unreadable.
                stored.read::<serde::de::IgnoredAny>()?;
                // The policy record holds only the generation, which is already in the head.
                if stored.key != POLICY_KEY {
                    let quoted_key = Value::from(stored.key);
                    json_bytes.extend(format!("{separator}{quoted_key}:").bytes());
                    json_bytes.extend(stored.value);
                    separator = ",";
                }
                // Yield now and then, because there can be many records.
                tokio::task::coop::consume_budget().await;
            }
        }
        json_bytes.extend(b"}}");
        Ok(json_bytes)
    }

    async fn read_snapshot_records(&self) -> Result<Records, StoreError> {
        let mut records = Records::new();
        for prefix in SNAPSHOT_PREFIXES {
            for stored in self.store().list(prefix).await? {
                records.insert(stored.key.clone(), stored.read()?);
            }
        }
        // This record holds the policy's generation, which the repair advances itself.
        records.remove(POLICY_KEY);
        Ok(records)
    }

    /// Resets the restored records to the saved snapshot, or revokes all keys and secrets if there is no
    /// snapshot at least as recent as the backup. The last transaction deletes all sign-in state and records
    /// the new cluster ID.
    async fn repair_after_restore(
        &self,
        guarded_commit: Commit,
        cluster_id: u64,
        saved_snapshot: Option<RevocationSnapshot>,
        authority: Option<&Authority>,
    ) -> Result<(), ApiError> {
        let restored_generation = self.policy_version().await?.generation;
        let restored = self.read_snapshot_records().await?;
        let usable_snapshot = saved_snapshot.filter(|saved| saved.generation >= restored_generation);
        let (generation, desired, summary) = match usable_snapshot {
            Some(saved) => (
                saved.generation,
                saved.records,
                "rights and credentials are as last seen",
            ),
            None => {
                let remaining = self.revoke_all_credentials(restored.clone(), authority).await;
                let remaining =
                    remaining.map_err(|error| ApiError::internal("revoking credentials", error))?;
                (
                    restored_generation,
                    remaining,
                    "no witness: keys and secrets are void; users and rights are the backup's",
                )
            }
        };

        let changed_count = self
            .write_record_differences(&guarded_commit, &restored, &desired)
            .await?;

        // Finish in one transaction: end all sign-ins, record the new ID and announce the policy change.
        let cluster_id_record = ClusterIdRecord {
            v: VERSION,
            cluster_id,
        };
        let policy_record = PolicyRecord {
            v: VERSION,
            generation: generation + 1,
        };
        let end_sign_ins = Commit {
            delete_prefixes: SIGN_IN_PREFIXES.map(str::to_owned).into(),
            ..guarded_commit
        };
        let final_commit = end_sign_ins
            .put(CLUSTER_ID_KEY, &cluster_id_record)
            .put(POLICY_KEY, &policy_record);
        let detail = format!("{summary} ({changed_count} records changed)");
        let revision = self
            .commit(final_commit.audit(&AuditActor::system(), "cluster.restored", "root", &detail))
            .await?;
        tracing::warn!(detail, "Chainfire was restored; all users must sign in again");
        self.authorizer()
            .wait_for_revision(revision, CATCH_UP_TIMEOUT)
            .await?;
        self.sync_signing_keys().await
    }

    /// Turns the `present` records into the `desired` ones, in batches. Returns the number that changed.
    async fn write_record_differences(
        &self,
        guarded_commit: &Commit,
        present: &Records,
        desired: &Records,
    ) -> Result<usize, StoreError> {
        let removed = present.keys().filter(|key| !desired.contains_key(*key));
        let modified = desired
            .keys()
            .filter(|key| present.get(*key) != desired.get(*key));
        let changed: Vec<&String> = removed.chain(modified).collect();
        for batch in changed.chunks(RECORDS_PER_TXN) {
            let mut commit = guarded_commit.clone();
            for &key in batch {
                commit = match desired.get(key) {
                    Some(record) => commit.put(key.clone(), record),
                    None => commit.delete(key.clone()),
                };
            }
            self.store().commit(commit).await?;
        }
        Ok(changed.len())
    }

    /// Returns `records` with all API keys, client and account credentials and the bootstrap token revoked,
    /// and with a new signing key. This is the fallback when it is unknown which credentials were revoked
    /// after the backup.
    async fn revoke_all_credentials(
        &self,
        mut records: Records,
        authority: Option<&Authority>,
    ) -> Result<Records, SetupError> {
        // Drop the records that are credentials, and clear the credentials inside other records.
        let signing_keys_prefix = signing_key_key("");
        let revoked_prefixes = [API_KEYS, ACCOUNT_SECRETS, ACCOUNT_KEYS, &signing_keys_prefix];
        records.retain(|key, _| !revoked_prefixes.iter().any(|prefix| key.starts_with(prefix)));
        for stored in self.store().list(CLIENTS).await? {
            let client = ClientRecord {
                secrets: Vec::new(),
                keys: Vec::new(),
                ..stored.read()?
            };
            records.insert(stored.key, json!(client));
        }
        for stored in self.store().list(REALMS).await? {
            let realm = RealmRecord {
                keys: Vec::new(),
                keys_deleted: true,
                ..stored.read()?
            };
            records.insert(stored.key, json!(realm));
        }
        if let Some(stored) = self.store().get(BOOTSTRAP_KEY).await? {
            let used = BootstrapRecord {
                used: true,
                ..stored.read()?
            };
            records.insert(stored.key, json!(used));
        }

        // Replace the key that signs tokens: its public half in a record of its own, its private half in the
        // root record.
        let signing = new_key(&self.inner.sealer).ok_or(SetupError::SigningKey)?;
        let public = SigningKeyRecord {
            v: VERSION,
            key: signing.public,
        };
        records.insert(signing_key_key(&signing.kid), json!(public));
        let (_, old_root) = self.root_record().await?;
        let root = RootRecord {
            signing_kid: signing.kid,
            signing_key: signing.key,
            next: None,
            ..old_root
        };
        records.insert(ROOT_KEY.to_owned(), json!(root));

        // The backup may list CAs that were retired since. Trust only the CA in this node's own files.
        if let Some(authority) = authority {
            let authorities = AuthoritiesRecord::only(seal_authority(&self.inner.sealer, authority)?);
            records.insert(AUTHORITIES_KEY.to_owned(), json!(authorities));
        }
        Ok(records)
    }
}
