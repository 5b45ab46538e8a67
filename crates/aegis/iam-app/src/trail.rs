//! The audit trail: every act leaves exactly one record, written in the transaction of the act.
//!
//! ```text
//!  writes + record ── number, hash of the one before, tree, signature ──> one transaction, guarded by the head
//!        ^                                                                         │
//!        └──────────── another server was faster: its head is read ────────────────┘
//! ```
//!
//! So there is no act without a record and no record without its act, and the signed head covers all of them at every
//! moment. Servers take turns by the guard on the head. Within a server, acts wait for one another: it knows the head
//! then, and an act costs no read for it.

mod shares;
mod size_limit;

use std::collections::BTreeSet;
use std::time::Duration;

use chainfire_client::Retry;
use iam_authn::trail::{Hash, SigningKey, Tree};
use iam_client::records::{POLICY_KEY, PUBLIC_PREFIX};
use serde_json::Value;
use tokio::sync::Mutex;

use self::shares::Shares;
pub use self::size_limit::AuditLimits;
use crate::app::{Acting, Metrics, SetupError, now_ms};
use crate::archive::{self, Archive};
use crate::seal::{Sealed, Sealer};
use crate::store::records::{
    AuditRecord, ChangeRecord, LOOSE_RECORDS, RequestFields, TRAIL, TRAIL_HEAD, TRAIL_KEY, TRAIL_START,
    TrailHeadRecord, TrailKeyRecord, TrailStartRecord, VERSION, trail_record_key,
};
use crate::store::{Commit, Store, StoreError, Stored};

const KEY_PURPOSE: &str = "audit trail key";
/// Tries against other servers. Each try that fails is one that another server has won.
const MAX_TRIES: u32 = 64;
/// Longest wait for the acts before.
const TURN: Duration = Duration::from_secs(10);
const BLOCK: u64 = archive::BLOCK as u64;
/// Most blocks that are forgotten at a time; the next sweep goes on.
const MAX_BLOCKS: usize = 16;
/// Records from before there was a trail that are taken into it in one transaction.
const ADOPTED: usize = 50;
/// Records and deletions in one transaction; Chainfire takes 128 operations.
pub(crate) const MAX_BATCH_OPS: usize = 120;
pub(crate) const DAY_MS: u64 = 24 * 3600 * 1000;
/// How long an expired block stays in FlareDB, because a backup of Chainfire still points at it.
const GRACE_S: u64 = 30 * 24 * 3600;
/// The same when the log is full.
const SHORT_GRACE_S: u64 = 3600;

/// Why a block expires.
#[derive(Clone, Copy)]
enum Expiry {
    /// All its records are older than this time.
    Age(u64),
    /// The log has more records than this.
    Size(u64),
}

/// Writes with the records that tell of them. Only a [`Trail`] takes them.
#[derive(Clone, Debug)]
pub struct Audited {
    commit: Commit,
    records: Vec<AuditRecord>,
}

/// What the trail is, and the revision at which it became so.
#[derive(Clone, Debug, Default)]
struct Head {
    record: TrailHeadRecord,
    at: i64,
}

/// Appends to the trail.
#[derive(Debug)]
pub(crate) struct Trail {
    store: Store,
    key: SigningKey,
    metrics: Metrics,
    /// The head as this server knows it; `None` when it does not.
    head: Mutex<Option<Head>>,
    pub(crate) shares: Shares,
    /// Held while this server empties the outboxes.
    pub(crate) collecting: Mutex<()>,
}

impl Audited {
    pub(crate) const fn new(commit: Commit, records: Vec<AuditRecord>) -> Self {
        Self { commit, records }
    }

    /// Adds each project's name, and replaces a user's label by the name that people write.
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
    /// Adds who did it, what it is called, to what it was done, and more for people.
    pub fn audit(self, by: &Acting, action: &str, target: &str, detail: &str) -> Audited {
        let record = AuditRecord {
            v: VERSION,
            time_ms: now_ms(),
            actor: by.actor.clone(),
            actor_name: by.name.clone(),
            credential: by.credential.clone(),
            address: by.address.clone(),
            action: action.to_owned(),
            target: target.to_owned(),
            request_id: by.request_id.clone(),
            detail: detail.to_owned(),
            allowed_by: by.allowed_by.clone(),
            policy_revision: by.policy_revision,
            changes: changes(&self),
            ..AuditRecord::default()
        };
        Audited {
            commit: self,
            records: vec![record],
        }
    }
}

/// What the writes change of the policy. Nothing else is shown: secrets and sign-ins lie elsewhere.
fn changes(commit: &Commit) -> Vec<ChangeRecord> {
    let deletes = commit.deletes.iter().map(|key| (key, None));
    let puts = commit
        .puts
        .iter()
        .map(|(key, value)| (key, Some(value.as_slice())));
    let shown = deletes.chain(puts).filter_map(|(key, value)| {
        let what = key.strip_prefix(PUBLIC_PREFIX).filter(|_| key != POLICY_KEY)?;
        let before = commit.before.iter().find(|(one, _)| one == key);
        let after = value.and_then(|value| serde_json::from_slice(value).ok());
        let before = before.map(|(_, old)| old.clone());
        let (before, after) = differing(without_digest(before), without_digest(after));
        Some(ChangeRecord {
            what: what.to_owned(),
            before,
            after,
        })
    });
    shown.collect()
}

/// Nothing of a secret stands in the trail, not even what every service knows.
fn without_digest(mut value: Option<Value>) -> Option<Value> {
    if let Some(Value::Object(members)) = &mut value {
        members.remove("digest");
    }
    value
}

/// Of two objects only the members that differ, and of lists in them only what the other one has not.
fn differing(before: Option<Value>, after: Option<Value>) -> (Option<Value>, Option<Value>) {
    let (mut old, mut new) = match (before, after) {
        (Some(Value::Object(old)), Some(Value::Object(new))) => (old, new),
        other => return other,
    };
    let is_same = |name: &String| old.get(name) == new.get(name);
    let same: Vec<String> = old.keys().filter(|name| is_same(name)).cloned().collect();
    for name in &same {
        old.remove(name);
        new.remove(name);
    }
    for (name, value) in &mut old {
        if let (Value::Array(was), Some(Value::Array(is))) = (value, new.get_mut(name)) {
            let texts = |list: &[Value]| list.iter().map(Value::to_string).collect::<BTreeSet<_>>();
            let in_old = texts(was);
            let in_new = texts(is);
            was.retain(|one| !in_new.contains(&one.to_string()));
            is.retain(|one| !in_old.contains(&one.to_string()));
        }
    }
    (Some(Value::Object(old)), Some(Value::Object(new)))
}

impl Head {
    /// The head after the records, and all that is written.
    fn append(&self, audited: &Audited, key: &SigningKey) -> (TrailHeadRecord, Commit) {
        let mut tree = self.record.tree.clone();
        let mut last = self.record.last;
        let mut commit = audited.commit.clone();
        for draft in &audited.records {
            let record = AuditRecord {
                n: tree.size(),
                prev: last,
                ..draft.clone()
            };
            // A plain struct with text keys: writing it as JSON cannot fail.
            let bytes = serde_json::to_vec(&record).unwrap_or_default();
            last = Hash::of_record(&bytes);
            tree.push(last);
            // Only behind the last record: whatever else is there is not ours, and must not be lost nor signed.
            let place = trail_record_key(record.n);
            commit = commit.guard(&place, 0);
            commit.puts.push((place, bytes));
        }
        let next = TrailHeadRecord {
            v: VERSION,
            checkpoint: key.sign(&tree),
            tree,
            last,
        };
        if self.at == 0 {
            // Nor is a new one begun where there was one.
            commit = commit.guard(TRAIL_START, 0);
        }
        let commit = commit.guard(TRAIL_HEAD, self.at).put(TRAIL_HEAD, &next);
        (next, commit)
    }
}

impl Trail {
    /// Opens the trail; its key is made at the first start. `name` says whose trail it is.
    pub(crate) async fn open(
        store: Store,
        sealer: &Sealer,
        name: &str,
        metrics: Metrics,
    ) -> Result<Self, SetupError> {
        let seed = loop {
            if let Some(stored) = store.get(TRAIL_KEY).await? {
                break stored.read::<TrailKeyRecord>()?.seed.open(sealer, KEY_PURPOSE)?;
            }
            let mut seed = [0_u8; 32];
            getrandom::fill(&mut seed).map_err(|_| SetupError::TrailKey)?;
            let record = TrailKeyRecord {
                v: VERSION,
                seed: Sealed::new(sealer, KEY_PURPOSE, &seed)?,
            };
            let commit = Commit::default().guard(TRAIL_KEY, 0).put(TRAIL_KEY, &record);
            match store.commit(commit).await {
                // Another server did it, or our answer was lost: look again.
                Ok(_) | Err(StoreError::Conflict | StoreError::Unknown(_)) => {}
                Err(other) => return Err(other.into()),
            }
        };
        let seed: [u8; 32] = seed.try_into().map_err(|_| SetupError::TrailKey)?;
        let key = SigningKey::from_seed(name, &seed).map_err(|_| SetupError::TrailKey)?;
        tracing::info!(key = %key.public(), "the audit log is signed with this key");
        Ok(Self {
            store,
            key,
            metrics,
            head: Mutex::new(None),
            shares: Shares::default(),
            collecting: Mutex::new(()),
        })
    }

    async fn read_head(&self) -> Result<Head, StoreError> {
        let Some(stored) = self.store.get(TRAIL_HEAD).await? else {
            return Ok(Head::default());
        };
        Ok(Head {
            record: stored.read()?,
            at: stored.mod_revision,
        })
    }

    /// The head, if it is one that Aegis signed. Nothing is added behind any other: the next signature would cover whatever
    /// somebody has put there.
    async fn signed_head(&self) -> Result<Head, StoreError> {
        let head = self.read_head().await?;
        let size = head.record.tree.size();
        let root = head.record.tree.root();
        let signed = self.key.public().open(&head.record.checkpoint);
        let is_ours = signed.is_ok_and(|signed| (signed.size, signed.root) == (size, root));
        if head.at == 0 || is_ours {
            return Ok(head);
        }
        tracing::error!("the head of the audit log was not signed by Aegis");
        Err(StoreError::Trail(TRAIL_HEAD.to_owned()))
    }

    /// [`Self::commit`] on behalf of users: it completes the records from the current request, and counts them.
    #[hearth_service::boxed]
    pub(crate) async fn commit_for(
        &self,
        mut audited: Audited,
        snapshot: &iam_client::Snapshot,
    ) -> Result<i64, StoreError> {
        let call = hearth_api::audit::current();
        if let Some(call) = &call {
            let event = call.event(None);
            let access = call.access();
            let revokes = call.deletes() || event.operation == "change_password";
            if access
                .tenant()
                .is_some_and(|tenant| self.shares.must_wait(&tenant))
                && !(revokes || access.is_administrator())
            {
                return Err(StoreError::AuditFull);
            }
            let request = RequestFields {
                operation: event.operation,
                resource: event.target,
                project_id: event.project_id,
                ..RequestFields::default()
            };
            for record in &mut audited.records {
                record.request.get_or_insert_with(|| request.clone());
            }
        }
        let added = self.shares.mark(snapshot, &mut audited.records);
        let revision = self.commit(audited.with_full_names(snapshot)).await?;
        self.shares.count(added);
        if let Some(call) = call {
            call.mark_recorded();
        }
        Ok(revision)
    }

    /// Writes an act and its record, both or neither, and returns the revision that they made.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] when a guard of the act itself does not hold, [`StoreError::Trail`] when somebody else has
    /// written to the trail.
    pub(crate) async fn commit(&self, audited: Audited) -> Result<i64, StoreError> {
        let turn = tokio::time::timeout(TURN, self.head.lock()).await;
        let mut known = turn.map_err(|_| StoreError::Busy)?;
        let mut retry = Retry::with_limit(MAX_TRIES);
        while retry.attempt().await.is_ok() {
            // Taken out: whoever is cut off in the middle leaves a head that is not known.
            let head = match known.take() {
                Some(head) => head,
                None => self.signed_head().await?,
            };
            let (record, commit) = head.append(&audited, &self.key);
            match self.store.commit(commit).await {
                Ok(at) => {
                    self.metrics.audited(record.tree.size());
                    *known = Some(Head { record, at });
                    return Ok(at);
                }
                Err(StoreError::Conflict) => {
                    let now = self.signed_head().await?;
                    let had = head.record.tree.size();
                    let has = now.record.tree.size();
                    if has < had {
                        tracing::error!(had, has, "the audit log was rolled back to an earlier state");
                    }
                    let was_ours = now.at == head.at;
                    let next = trail_record_key(has);
                    *known = Some(now);
                    if was_ours {
                        return Err(self
                            .foreign(&next, head.at)
                            .await?
                            .unwrap_or(StoreError::Conflict));
                    }
                }
                Err(other) => return Err(other),
            }
        }
        Err(StoreError::Busy)
    }

    /// A record that stands behind the last one that was signed: then the head was put back, or the record planted.
    async fn foreign(&self, next: &str, head_at: i64) -> Result<Option<StoreError>, StoreError> {
        let behind = self.store.list_on(TRAIL, next, 1).await?;
        let Some(found) = behind.into_iter().next() else {
            return Ok(None);
        };
        // Another server has signed it since the head was read.
        if self.read_head().await?.at != head_at {
            return Ok(None);
        }
        tracing::error!(
            key = found.key,
            "a record that Aegis did not sign is in the audit log"
        );
        Ok(Some(StoreError::Trail(found.key)))
    }

    /// The public key, the signed checkpoint, and the tree over what is not kept any more.
    pub(crate) async fn state(&self) -> Result<(String, String, Tree), StoreError> {
        let mut at = self.read_start().await?.1;
        let mut retry = Retry::with_limit(MAX_TRIES);
        while retry.attempt().await.is_ok() {
            let head = self.read_head().await?.record;
            let (start, now) = self.read_start().await?;
            // Both of one moment: the record that tells what was forgotten must be among those that the checkpoint covers.
            if now == at {
                let checkpoint = if head.checkpoint.is_empty() {
                    self.key.sign(&head.tree)
                } else {
                    head.checkpoint
                };
                return Ok((self.key.public().to_string(), checkpoint, start.tree));
            }
            at = now;
        }
        Err(StoreError::Busy)
    }

    async fn read_start(&self) -> Result<(TrailStartRecord, i64), StoreError> {
        match self.store.get(TRAIL_START).await? {
            None => Ok((TrailStartRecord::default(), 0)),
            Some(stored) => Ok((stored.read()?, stored.mod_revision)),
        }
    }

    /// Takes away the oldest records while all of a block are older than `before_ms`. What is left can be checked as
    /// before, and a record tells what went: whoever checks looks for it. Returns how many went.
    pub(crate) async fn forget(&self, records: &Archive, before_ms: u64) -> Result<u64, StoreError> {
        let mut gone = 0;
        for _ in 0..MAX_BLOCKS {
            if !self.forget_block(records, Expiry::Age(before_ms)).await? {
                break;
            }
            gone += BLOCK;
        }
        Ok(gone)
    }

    /// Expires the oldest block, and says whether it has.
    async fn forget_block(&self, records: &Archive, expiry: Expiry) -> Result<bool, StoreError> {
        let (start, at) = self.read_start().await?;
        let first = start.tree.size();
        // An unfinished block is kept, and so is one with a gap: it is what somebody looks for.
        let Some(block) = records.block(first).await? else {
            return Ok(false);
        };
        let mut tree = start.tree;
        let mut newest = 0;
        let mut prevs = Vec::new();
        let mut hashes = Vec::new();
        for stored in &block {
            let record: AuditRecord = stored.read()?;
            newest = newest.max(kept_since(&record));
            prevs.push(record.prev);
            hashes.push(Hash::of_record(&stored.value));
        }
        if matches!(expiry, Expiry::Age(before_ms) if newest >= before_ms) {
            return Ok(false);
        }
        if let Some(stored) = records.onwards(first + BLOCK).await?.first() {
            prevs.push(stored.read::<AuditRecord>()?.prev);
        }
        // Each record names the one before. Where one does not, a record was changed: without it, what is left could never
        // be checked again, and nobody could see what was changed.
        let mut links = prevs.iter().skip(1).zip(&hashes);
        if links.any(|(prev, hash)| prev != hash) {
            tracing::error!(first, "the audit log was modified; its old records are kept");
            return Ok(false);
        }
        for hash in hashes {
            tree.push(hash);
        }
        let next = TrailStartRecord { v: VERSION, tree };
        let (reason, grace_s) = match expiry {
            Expiry::Age(_) => ("", GRACE_S),
            Expiry::Size(limit) => {
                self.carry_forward(&block, limit).await?;
                ("the log is full: ", SHORT_GRACE_S)
            }
        };
        let detail = format!("{reason}records {first} to {}", first + BLOCK - 1);
        let commit = records
            .removal(first, &block, grace_s)
            .await?
            .guard(TRAIL_START, at)
            .put(TRAIL_START, &next);
        match self
            .commit(commit.audit(&Acting::itself(), "audit.forget", "audit", &detail))
            .await
        {
            Ok(_) => Ok(true),
            // Another server does it.
            Err(StoreError::Conflict) => Ok(false),
            Err(other) => Err(other),
        }
    }

    /// Takes in the records that servers from before there was a trail have left, and still leave during an upgrade. Returns
    /// how many it took.
    pub(crate) async fn adopt(&self) -> Result<usize, StoreError> {
        let loose = self.store.list(LOOSE_RECORDS).await?;
        let mut taken = 0;
        for some in loose.chunks(ADOPTED) {
            let mut audited = Audited {
                commit: Commit::default(),
                records: Vec::new(),
            };
            for stored in some {
                let Ok(record) = stored.read::<AuditRecord>() else {
                    // It stays where it is, and holds up nothing else.
                    tracing::error!(key = stored.key, "a legacy audit record cannot be read");
                    continue;
                };
                audited.records.push(AuditRecord {
                    adopted_ms: Some(now_ms()),
                    ..record
                });
                let Stored {
                    key, mod_revision, ..
                } = stored;
                audited.commit = audited.commit.guard(key, *mod_revision).delete(key);
            }
            let count = audited.records.len();
            if count == 0 {
                continue;
            }
            match self.commit(audited).await {
                Ok(_) => taken += count,
                Err(StoreError::Conflict) => break,
                Err(other) => return Err(other),
            }
        }
        Ok(taken)
    }
}

/// From when on a record counts its time in the trail.
fn kept_since(record: &AuditRecord) -> u64 {
    record.adopted_ms.unwrap_or(record.time_ms)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_what_differs_is_shown() {
        let old = json!({"name": "ops", "epoch": 1, "members": ["a", "b", "c"]});
        let new = json!({"name": "ops", "epoch": 2, "members": ["c", "a", "d"], "boundary": "x"});
        assert_eq!(
            differing(Some(old.clone()), Some(new)),
            (
                Some(json!({"epoch": 1, "members": ["b"]})),
                Some(json!({"epoch": 2, "members": ["d"], "boundary": "x"}))
            )
        );
        assert_eq!(differing(Some(old.clone()), None), (Some(old), None));
    }
}
