//! The audit log. Every action writes exactly one record, in the same transaction as the action itself.
//!
//! ```text
//!  writes + record ── add number and previous hash, sign the tree ──> one transaction, guarded by the head
//!        ^                                                                         │
//!        └──────────── another server appended first: read the new head ───────────┘
//! ```
//!
//! There is therefore no action without a record and no record without its action, even after a crash, and
//! the signed head always covers every record. The guard on the head serializes appends between servers.
//! Within a server, a mutex serializes them, so the head can be cached and an append normally needs no read.
//!
//! Terms:
//! - The *head* holds the Merkle tree of all records and its signed checkpoint.
//! - The *start* holds the tree of the expired records. Records expire in *blocks* of 256.
//! - A *tenant* is a user, or a project with all its service accounts. Its *share* is its daily allowance of
//!   records. While the log is far over its size limit, a tenant that has used its share is *throttled*.
//! - A *guard* is a condition of a transaction: a key must still have the revision at which it was read.

pub(crate) mod actor;
pub(crate) mod archive;
mod diff;
mod shares;
mod size_limit;

use std::time::Duration;

use chainfire_client::Retry;
use hearth_service::clock::now_ms;
use iam_authn::trail::{Hash, SigningKey, Tree};
use tokio::sync::Mutex;

use self::actor::AuditActor;
use self::archive::Archive;
use self::diff::policy_changes;
use self::shares::TenantShares;
use crate::errors::SetupError;
use crate::metrics::Metrics;
use crate::seal::{Sealed, Sealer};
use crate::store::records::{
    AUDIT_HEAD_KEY, AUDIT_RECORDS, AUDIT_SIGNING_KEY, AUDIT_START_KEY, AuditHeadRecord, AuditKeyRecord,
    AuditRecord, AuditStartRecord, LEGACY_AUDIT_RECORDS, RequestFields, VERSION, audit_record_key,
};
use crate::store::{ABSENT_REVISION, Commit, Store, StoreError, StoredEntry};

pub use self::size_limit::AuditLimits;

/// The purpose under which the signing key is encrypted in the store.
const KEY_PURPOSE: &str = "audit trail key";
/// Maximum number of attempts under contention. An attempt fails only because another server's write
/// succeeded.
const MAX_ATTEMPTS: u32 = 64;
/// Maximum time to wait for this server's earlier appends.
const HEAD_LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const RECORDS_PER_BLOCK: u64 = archive::RECORDS_PER_BLOCK as u64;
/// Maximum number of blocks that one sweep expires. The next sweep continues with the rest.
const MAX_EXPIRED_BLOCKS_PER_SWEEP: usize = 16;
/// Number of legacy records, from before the signed log, that one transaction imports.
const LEGACY_IMPORT_BATCH_SIZE: usize = 50;
/// Maximum number of records and deletions in one transaction. Chainfire accepts 128 operations.
pub(crate) const MAX_BATCH_OPS: usize = 120;
/// How long a block that expired by age stays in FlareDB, because a Chainfire backup may still point to it.
const AGE_EXPIRY_GRACE_S: u64 = 30 * 24 * 3600;
/// How long a block stays in FlareDB if it expired because the log is full.
const SIZE_EXPIRY_GRACE_S: u64 = 3600;

/// Why a block expires.
#[derive(Clone, Copy)]
enum Expiry {
    /// All of the block's records are older than `before_ms` (Unix time).
    Age { before_ms: u64 },
    /// The log has more than `max_records` records.
    Size { max_records: u64 },
}

/// Writes together with the audit records that describe them. Only an [`AuditLog`] can commit them.
#[derive(Clone, Debug)]
pub struct Audited {
    commit: Commit,
    records: Vec<AuditRecord>,
}

/// The signed head of the log, as stored in Chainfire.
#[derive(Clone, Debug, Default)]
struct Head {
    record: AuditHeadRecord,
    /// The revision at which the head was written, or 0 if the log has no head yet.
    revision: i64,
}

/// Appends records to the audit log, and expires old ones.
#[derive(Debug)]
pub(crate) struct AuditLog {
    store: Store,
    key: SigningKey,
    metrics: Metrics,
    /// The cached head, or `None` if it must be read again. The lock is held for the whole of an append.
    head: Mutex<Option<Head>>,
    pub(crate) shares: TenantShares,
    /// Held while this server moves the events that other services have queued into the log.
    pub(crate) collecting: Mutex<()>,
}

impl Audited {
    pub(crate) const fn new(commit: Commit, records: Vec<AuditRecord>) -> Self {
        Self { commit, records }
    }

    /// Adds each project's name. Also replaces a user's DNS-safe name with the display form, such as
    /// `Jane.Doe@example.org`.
    fn with_full_names(mut self, snapshot: &iam_client::Snapshot) -> Self {
        for record in &mut self.records {
            let project = record.project_id().and_then(|id| snapshot.world().project(id));
            if let (Some(request), Some(project)) = (&mut record.request, project) {
                request.project = project.name.to_string();
            }
            let user = record.actor.strip_prefix("user/").and_then(|id| id.parse().ok());
            if let Some(name) = user.and_then(|id| snapshot.name_of(id)) {
                name.clone_into(&mut record.actor_name);
            }
        }
        self
    }
}

impl Commit {
    /// Attaches an audit record to these writes, with the actor, the action, its target and a human-readable
    /// detail.
    pub fn audit(self, actor: &AuditActor, action: &str, target: &str, detail: &str) -> Audited {
        let record = AuditRecord {
            v: VERSION,
            time_ms: now_ms(),
            actor: actor.actor.clone(),
            actor_name: actor.name.clone(),
            credential: actor.credential.clone(),
            address: actor.address.clone(),
            action: action.to_owned(),
            target: target.to_owned(),
            request_id: actor.request_id.clone(),
            detail: detail.to_owned(),
            allowed_by: actor.allowed_by.clone(),
            policy_revision: actor.policy_revision,
            changes: policy_changes(&self),
            ..AuditRecord::default()
        };
        Audited {
            commit: self,
            records: vec![record],
        }
    }
}

impl Head {
    /// Builds the transaction that appends the records of `audited` after this head, and returns it with the
    /// new head.
    fn append(&self, audited: &Audited, key: &SigningKey) -> (AuditHeadRecord, Commit) {
        let mut tree = self.record.tree.clone();
        let mut last_hash = self.record.last;
        let mut commit = audited.commit.clone();
        for draft in &audited.records {
            let record = AuditRecord {
                n: tree.size(),
                prev: last_hash,
                ..draft.clone()
            };
            // A plain struct with text keys: writing it as JSON cannot fail.
            let bytes = serde_json::to_vec(&record).unwrap_or_default();
            last_hash = Hash::of_record(&bytes);
            tree.push(last_hash);
            // The key must not exist. A record beyond the head was not written by Aegis, and must be neither
            // overwritten nor signed.
            let record_key = audit_record_key(record.n);
            commit = commit.guard_absent(&record_key);
            commit.puts.push((record_key, bytes));
        }
        let next_head = AuditHeadRecord {
            v: VERSION,
            checkpoint: key.sign(&tree),
            tree,
            last: last_hash,
        };
        if self.revision == ABSENT_REVISION {
            // Without a head, this append begins a new log. An existing start record would show that there
            // was a log whose head has been removed, so the transaction must fail in that case.
            commit = commit.guard_absent(AUDIT_START_KEY);
        }
        let commit = commit
            .guard(AUDIT_HEAD_KEY, self.revision)
            .put(AUDIT_HEAD_KEY, &next_head);
        (next_head, commit)
    }
}

impl AuditLog {
    /// Opens the audit log, and creates its signing key on the first start. `name` identifies the log in that
    /// key.
    pub(crate) async fn open(
        store: Store,
        sealer: &Sealer,
        name: &str,
        metrics: Metrics,
    ) -> Result<Self, SetupError> {
        let seed = Self::load_or_create_key_seed(&store, sealer).await?;
        let key = SigningKey::from_seed(name, &seed).map_err(|_| SetupError::AuditLogKey)?;
        tracing::info!(key = %key.public(), "the audit log is signed with this key");
        Ok(Self {
            store,
            key,
            metrics,
            head: Mutex::new(None),
            shares: TenantShares::default(),
            collecting: Mutex::new(()),
        })
    }

    async fn load_or_create_key_seed(store: &Store, sealer: &Sealer) -> Result<[u8; 32], SetupError> {
        let seed = loop {
            if let Some(stored) = store.get(AUDIT_SIGNING_KEY).await? {
                break stored.read::<AuditKeyRecord>()?.seed.open(sealer, KEY_PURPOSE)?;
            }
            let mut seed = [0_u8; 32];
            getrandom::fill(&mut seed).map_err(|_| SetupError::AuditLogKey)?;
            let record = AuditKeyRecord {
                v: VERSION,
                seed: Sealed::new(sealer, KEY_PURPOSE, &seed)?,
            };
            let commit = Commit::default()
                .guard_absent(AUDIT_SIGNING_KEY)
                .put(AUDIT_SIGNING_KEY, &record);
            match store.commit(commit).await {
                // Read the key back. Another server may have created it first, or the response to this commit
                // may have been lost.
                Ok(_) | Err(StoreError::Conflict | StoreError::Unknown(_)) => {}
                Err(other) => return Err(other.into()),
            }
        };
        seed.try_into().map_err(|_| SetupError::AuditLogKey)
    }

    async fn read_head(&self) -> Result<Head, StoreError> {
        let Some(stored) = self.store.get(AUDIT_HEAD_KEY).await? else {
            return Ok(Head::default());
        };
        Ok(Head {
            record: stored.read()?,
            revision: stored.mod_revision,
        })
    }

    /// Reads the head, and verifies that Aegis signed it. Appending to an unverified head would make the next
    /// signature cover whatever another writer had put there.
    async fn read_verified_head(&self) -> Result<Head, StoreError> {
        let head = self.read_head().await?;
        let size = head.record.tree.size();
        let root = head.record.tree.root();
        let signed = self.key.public().verify_checkpoint(&head.record.checkpoint);
        let is_authentic = signed.is_ok_and(|signed| signed.size == size && signed.root == root);
        if head.revision == ABSENT_REVISION || is_authentic {
            return Ok(head);
        }
        tracing::error!("the head of the audit log was not signed by Aegis");
        Err(StoreError::AuditLogTampered(AUDIT_HEAD_KEY.to_owned()))
    }

    /// Like [`Self::commit`], for actions of users. Adds the details of the current API request to the
    /// records, and counts the records against their tenants' shares.
    #[hearth_service::boxed]
    pub(crate) async fn commit_for_user(
        &self,
        mut audited: Audited,
        snapshot: &iam_client::Snapshot,
    ) -> Result<i64, StoreError> {
        let current_call = hearth_api::audit::current();
        if let Some(call) = &current_call {
            // The API request has not ended, so it has no status yet.
            let status = None;
            let event = call.event(status);
            let access = call.access();

            // A tenant that is throttled can still revoke access, and administrators are never throttled.
            let revokes_access = call.is_deletion() || event.operation == "change_password";
            let is_throttled = access
                .tenant()
                .is_some_and(|tenant| self.shares.is_throttled(&tenant));
            if is_throttled && !revokes_access && !access.is_administrator() {
                return Err(StoreError::AuditFull);
            }

            let request = RequestFields {
                operation: event.operation,
                resource: event.target,
                project_id: event.project_id,
                ..RequestFields::default()
            };
            for record in &mut audited.records {
                if record.request.is_none() {
                    record.request = Some(request.clone());
                }
            }
        }

        let counts_by_tenant = self.shares.mark_excess(snapshot, &mut audited.records);
        let revision = self.commit(audited.with_full_names(snapshot)).await?;
        self.shares.record_appended(counts_by_tenant);
        if let Some(call) = current_call {
            call.mark_recorded();
        }
        Ok(revision)
    }

    /// Commits an action and its record atomically, and returns the revision of the commit.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] if one of the action's own guards fails, or [`StoreError::AuditLogTampered`]
    /// if something other than Aegis has written to the log.
    pub(crate) async fn commit(&self, audited: Audited) -> Result<i64, StoreError> {
        let lock_result = tokio::time::timeout(HEAD_LOCK_TIMEOUT, self.head.lock()).await;
        let mut cached_head = lock_result.map_err(|_| StoreError::Busy)?;
        let mut retry = Retry::with_limit(MAX_ATTEMPTS);
        while retry.attempt().await.is_ok() {
            // Take the head out of the cache. If this future is cancelled or the outcome is unknown, the
            // cache stays empty, and the next append reads the head again.
            let head = match cached_head.take() {
                Some(head) => head,
                None => self.read_verified_head().await?,
            };
            let (next_head, commit) = head.append(&audited, &self.key);
            match self.store.commit(commit).await {
                Ok(revision) => {
                    self.metrics.set_audit_records(next_head.tree.size());
                    *cached_head = Some(Head {
                        record: next_head,
                        revision,
                    });
                    return Ok(revision);
                }
                Err(StoreError::Conflict) => {
                    let current_head = self.read_verified_head().await?;
                    let old_size = head.record.tree.size();
                    let new_size = current_head.record.tree.size();
                    if new_size < old_size {
                        tracing::error!(
                            had = old_size,
                            has = new_size,
                            "the audit log was rolled back to an earlier state"
                        );
                    }
                    // If the head has moved, another server appended first, and the loop retries. Otherwise,
                    // either a guard of the action failed, or an unsigned record is in the way.
                    let head_unchanged = current_head.revision == head.revision;
                    let next_key = audit_record_key(new_size);
                    *cached_head = Some(current_head);
                    if head_unchanged {
                        self.check_no_unsigned_record(&next_key, head.revision).await?;
                        return Err(StoreError::Conflict);
                    }
                }
                Err(other) => return Err(other),
            }
        }
        Err(StoreError::Busy)
    }

    /// Fails with [`StoreError::AuditLogTampered`] if a record exists at or after `next_key`, beyond the
    /// signed head. Such a record means that the head was rolled back or that the record was forged.
    async fn check_no_unsigned_record(&self, next_key: &str, head_revision: i64) -> Result<(), StoreError> {
        let beyond_head = self.store.list_from(AUDIT_RECORDS, next_key, 1).await?;
        let Some(record) = beyond_head.into_iter().next() else {
            return Ok(());
        };
        // If the head has moved since it was read, another server has appended and signed the record.
        if self.read_head().await?.revision != head_revision {
            return Ok(());
        }
        tracing::error!(
            key = record.key,
            "a record that Aegis did not sign is in the audit log"
        );
        Err(StoreError::AuditLogTampered(record.key))
    }

    /// Returns the public key, the signed checkpoint, and the Merkle tree of the expired records.
    pub(crate) async fn state(&self) -> Result<(String, String, Tree), StoreError> {
        let (_, mut previous_revision) = self.read_start().await?;
        let mut retry = Retry::with_limit(MAX_ATTEMPTS);
        while retry.attempt().await.is_ok() {
            let head = self.read_head().await?.record;
            let (start, start_revision) = self.read_start().await?;
            // An expiry changes both the start and the head, and the result must not mix the old value of one
            // with the new value of the other. So retry if the start changed while the head was read.
            if start_revision == previous_revision {
                // A log without records has no stored checkpoint.
                let checkpoint = if head.checkpoint.is_empty() {
                    self.key.sign(&head.tree)
                } else {
                    head.checkpoint
                };
                return Ok((self.key.public().to_string(), checkpoint, start.tree));
            }
            previous_revision = start_revision;
        }
        Err(StoreError::Busy)
    }

    /// Reads the log's start record, which holds the tree of the expired records, and its revision (0 if it
    /// is absent).
    async fn read_start(&self) -> Result<(AuditStartRecord, i64), StoreError> {
        match self.store.get(AUDIT_START_KEY).await? {
            None => Ok((AuditStartRecord::default(), ABSENT_REVISION)),
            Some(stored) => Ok((stored.read()?, stored.mod_revision)),
        }
    }

    /// Deletes the oldest blocks whose records are all older than `before_ms`, and returns the number of
    /// records deleted. The rest of the log stays verifiable. Each deletion appends an `audit.forget` record,
    /// which tells verifiers that the deletion was legitimate.
    pub(crate) async fn expire_before(&self, archive: &Archive, before_ms: u64) -> Result<u64, StoreError> {
        let mut expired = 0;
        for _ in 0..MAX_EXPIRED_BLOCKS_PER_SWEEP {
            let has_expired = self
                .expire_oldest_block(archive, Expiry::Age { before_ms })
                .await?;
            if !has_expired {
                break;
            }
            expired += RECORDS_PER_BLOCK;
        }
        Ok(expired)
    }

    /// Expires the oldest block if it qualifies, and returns whether it did.
    ///
    /// One transaction deletes the records, advances the start and appends the audit record. It is guarded by
    /// the start's revision, so two servers cannot both expire the same block.
    async fn expire_oldest_block(&self, archive: &Archive, expiry: Expiry) -> Result<bool, StoreError> {
        let (start, start_revision) = self.read_start().await?;
        let first_number = start.tree.size();
        // Keep an incomplete block. Also keep a block with a gap, which is evidence for an investigation.
        let Some(block) = archive.block(first_number).await? else {
            return Ok(false);
        };

        let mut newest_ms = 0;
        // `hashes[i]` is computed from record `i`. `stored_hashes[i]` is the hash that its successor holds.
        let mut hashes = Vec::new();
        let mut stored_hashes = Vec::new();
        for (index, stored) in block.iter().enumerate() {
            let record: AuditRecord = stored.read()?;
            newest_ms = newest_ms.max(retention_start_ms(&record));
            hashes.push(Hash::of_record(&stored.value));
            // The first record's predecessor is not in this block.
            if index > 0 {
                stored_hashes.push(record.prev);
            }
        }
        if let Expiry::Age { before_ms } = expiry
            && newest_ms >= before_ms
        {
            return Ok(false);
        }

        // The successor of the block's last record is the first record of the next block.
        let next_block = archive.records_from(first_number + RECORDS_PER_BLOCK).await?;
        if let Some(successor) = next_block.first() {
            stored_hashes.push(successor.read::<AuditRecord>()?.prev);
        }

        // Deleting a block with a modified record would destroy the evidence, and would make the rest of the
        // log unverifiable for good.
        let was_modified = stored_hashes
            .iter()
            .zip(&hashes)
            .any(|(stored, computed)| stored != computed);
        if was_modified {
            tracing::error!(
                first = first_number,
                "the audit log was modified; its old records are kept"
            );
            return Ok(false);
        }

        // Advance the start past this block.
        let mut tree = start.tree;
        for hash in hashes {
            tree.push(hash);
        }
        let new_start = AuditStartRecord { v: VERSION, tree };

        // Append again the records that a flood from another tenant must not push out of the log.
        if let Expiry::Size { max_records } = expiry {
            self.carry_forward(&block, max_records).await?;
        }

        let last_number = first_number + RECORDS_PER_BLOCK - 1;
        let expired_range = format!("records {first_number} to {last_number}");
        let (detail, grace_s) = match expiry {
            Expiry::Age { .. } => (expired_range, AGE_EXPIRY_GRACE_S),
            Expiry::Size { .. } => (format!("the log is full: {expired_range}"), SIZE_EXPIRY_GRACE_S),
        };
        let commit = archive
            .prepare_removal(first_number, &block, grace_s)
            .await?
            .guard(AUDIT_START_KEY, start_revision)
            .put(AUDIT_START_KEY, &new_start);
        let audited = commit.audit(&AuditActor::system(), "audit.forget", "audit", &detail);
        match self.commit(audited).await {
            Ok(_) => Ok(true),
            // Another server has expired or archived the block first.
            Err(StoreError::Conflict) => Ok(false),
            Err(other) => Err(other),
        }
    }

    /// Imports the *legacy* records: those that releases from before the signed log wrote. Servers of such a
    /// release still write them during an upgrade. Returns the number of records imported.
    pub(crate) async fn import_legacy_records(&self) -> Result<usize, StoreError> {
        let legacy = self.store.list(LEGACY_AUDIT_RECORDS).await?;
        let mut imported = 0;
        for batch in legacy.chunks(LEGACY_IMPORT_BATCH_SIZE) {
            let mut audited = Audited {
                commit: Commit::default(),
                records: Vec::new(),
            };
            for stored in batch {
                let Ok(record) = stored.read::<AuditRecord>() else {
                    // Leave the unreadable record in place, and continue with the others.
                    tracing::error!(key = stored.key, "a legacy audit record cannot be read");
                    continue;
                };
                audited.records.push(AuditRecord {
                    adopted_ms: Some(now_ms()),
                    ..record
                });
                let StoredEntry {
                    key, mod_revision, ..
                } = stored;
                audited.commit = audited.commit.guard(key, *mod_revision).delete(key);
            }
            let count = audited.records.len();
            if count == 0 {
                continue;
            }
            match self.commit(audited).await {
                Ok(_) => imported += count,
                // Another server is importing the same records.
                Err(StoreError::Conflict) => break,
                Err(other) => return Err(other),
            }
        }
        Ok(imported)
    }
}

/// Returns the time from which a record's retention is counted. For a legacy record, this is the time of its
/// import.
fn retention_start_ms(record: &AuditRecord) -> u64 {
    record.adopted_ms.unwrap_or(record.time_ms)
}
