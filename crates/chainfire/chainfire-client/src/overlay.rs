//! A copy-on-write view of the store, for dry runs. Reads see the store at one revision, the *base revision*,
//! with the view's own writes on top. Those writes stay in memory.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use prost::Message;
use tokio::sync::Mutex;
use tonic::Code;

use crate::conn::{CallKind, kv_stub, request};
use crate::wire::etcdserverpb::compare::{CompareResult, TargetUnion};
use crate::wire::etcdserverpb::request_op::Request;
use crate::wire::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, ResponseHeader, TxnRequest,
};
use crate::wire::mvccpb::KeyValue;
use crate::{Client, Error, OpOutcome, Result, TxnOutcome};

/// Maximum total number of bytes that one view may read and write.
const MAX_BYTES: usize = 64 << 20;
/// As the revision of a read, selects the current state.
const LATEST_REVISION: i64 = 0;

/// The [`View`] that the clones of a dry-run client share.
#[derive(Debug)]
pub(crate) struct Overlay(Mutex<View>);

#[derive(Debug)]
struct View {
    store: Client,
    /// The header of the first response from the store. It holds the base revision.
    base_header: Option<ResponseHeader>,
    /// The number of the last transaction that has written to the view. Those transactions count from 1.
    last_commit: i64,
    /// Cached responses, keyed by encoded request.
    read_cache: HashMap<Vec<u8>, RangeResponse>,
    /// The view's own writes. `None` marks a deleted key.
    writes: BTreeMap<Bytes, Option<KeyValue>>,
    /// The written keys that do not exist in the underlying store.
    absent_from_store: BTreeSet<Bytes>,
    /// The keys written or deleted since the last `take_changed`.
    unreported_changes: BTreeSet<Bytes>,
    /// Bytes read and written so far, limited by [`MAX_BYTES`].
    used_bytes: usize,
}

/// The operations that a transaction's comparisons have selected.
struct Branch {
    succeeded: bool,
    steps: Vec<Step>,
}

/// Whether a read needs the values, or only the keys and their revisions.
#[derive(Clone, Copy, PartialEq)]
enum Values {
    Required,
    Optional,
}

/// One operation of a [`Branch`].
enum Step {
    Get(RangeRequest),
    Put(PutRequest),
    Delete(DeleteRangeRequest),
    Txn(Branch),
}

pub(crate) fn unsupported() -> Error {
    Error::Etcd {
        code: Code::Unimplemented,
        message: "a dry run cannot make this call to Chainfire".to_owned(),
    }
}

impl Overlay {
    pub(crate) fn new(store: Client) -> Self {
        Self(Mutex::new(View {
            store,
            base_header: None,
            last_commit: 0,
            read_cache: HashMap::new(),
            writes: BTreeMap::new(),
            absent_from_store: BTreeSet::new(),
            unreported_changes: BTreeSet::new(),
            used_bytes: 0,
        }))
    }

    #[hearth_service::boxed]
    pub(crate) async fn range(&self, range: RangeRequest) -> Result<RangeResponse> {
        self.0.lock().await.range(range).await
    }

    #[hearth_service::boxed]
    pub(crate) async fn txn(&self, txn: TxnRequest) -> Result<TxnOutcome> {
        let mut view = self.0.lock().await;
        let branch = view.choose_branch(txn).await?;
        let commit_number = view.last_commit + 1;
        view.apply(branch, commit_number).await
    }

    pub(crate) async fn take_changed(&self) -> BTreeSet<Bytes> {
        std::mem::take(&mut self.0.lock().await.unreported_changes)
    }
}

/// As in etcd, an empty range end selects a single key, and `\0` leaves the range unbounded.
fn range_contains(range: &RangeRequest, key: &Bytes) -> bool {
    match &range.range_end[..] {
        b"" => *key == range.key,
        b"\0" => *key >= range.key,
        _ => *key >= range.key && *key < range.range_end,
    }
}

fn is_sorted_or_filtered(range: &RangeRequest) -> bool {
    // In all these fields, 0 is the protocol's default: key order, and no bound on the revision.
    let filters = [
        range.min_mod_revision,
        range.max_mod_revision,
        range.min_create_revision,
        range.max_create_revision,
    ];
    let is_sorted = range.sort_order != 0 || range.sort_target != 0;
    is_sorted || filters.iter().any(|revision| *revision != 0)
}

impl View {
    /// Returns the simulated revision: the base revision, plus one for each transaction that wrote.
    fn revision(&self) -> i64 {
        self.base_header.map_or(0, |header| header.revision) + self.last_commit
    }

    /// Counts `bytes` against [`MAX_BYTES`].
    fn count_bytes(&mut self, bytes: usize) -> Result<()> {
        self.used_bytes += bytes;
        if self.used_bytes > MAX_BYTES {
            return Err(Error::Etcd {
                code: Code::ResourceExhausted,
                message: format!("a dry run may read and write at most {} MiB", MAX_BYTES >> 20),
            });
        }
        Ok(())
    }

    /// Reads from Chainfire at the view's base revision, without the view's writes.
    async fn read_store(&mut self, mut range: RangeRequest) -> Result<RangeResponse> {
        // The cache key leaves out the revision, which is unknown until the first read returns.
        range.revision = LATEST_REVISION;
        let cache_key = range.encode_to_vec();
        if let Some(cached) = self.read_cache.get(&cache_key) {
            return Ok(cached.clone());
        }

        // The first read gets the latest revision, which then becomes the base revision.
        range.revision = self.base_header.map_or(LATEST_REVISION, |header| header.revision);
        let read = self.store.call(CallKind::Idempotent, |channel| {
            let message = request(range.clone());
            async move { Ok(kv_stub(channel).range(message).await?.into_inner()) }
        });
        let response = read.await?;
        self.count_bytes(cache_key.len() + response.encoded_len())?;
        if self.base_header.is_none() {
            self.base_header = response.header;
        }
        self.read_cache.insert(cache_key, response.clone());
        Ok(response)
    }

    /// Reads a range with the view's writes applied. The view has no history, so the request's revision is
    /// ignored.
    async fn range(&mut self, range: RangeRequest) -> Result<RangeResponse> {
        let written: Vec<_> = self
            .writes
            .range(range.key.clone()..)
            .take_while(|(key, _)| range_contains(&range, key))
            .map(|(key, kv)| (key.clone(), kv.clone()))
            .collect();
        let mut response = if written.is_empty() {
            self.read_store(range).await?
        } else {
            self.read_merged(range, written).await?
        };
        response.header = self.base_header.map(|header| ResponseHeader {
            revision: self.revision(),
            ..header
        });
        Ok(response)
    }

    /// Reads `range` from the underlying store and applies `written`, the view's writes within that range.
    /// Sorting and revision filters are not supported.
    async fn read_merged(
        &mut self,
        range: RangeRequest,
        written: Vec<(Bytes, Option<KeyValue>)>,
    ) -> Result<RangeResponse> {
        if is_sorted_or_filtered(&range) {
            return Err(unsupported());
        }
        let has_limit = range.limit > 0;

        // Raise the limit by one per deleted key, so that the page is still full after the merge.
        let mut store_request = range.clone();
        for (_, kv) in &written {
            let is_deleted = kv.is_none();
            if has_limit && is_deleted {
                store_request.limit += 1;
            }
        }
        let stored = self.read_store(store_request).await?;
        let count = stored.count + self.key_count_change(&written);

        // The view's writes replace the stored pairs. Deleted keys are `None`, so `flatten` drops them.
        let mut merged: BTreeMap<_, _> = stored
            .kvs
            .into_iter()
            .map(|kv| (kv.key.clone(), Some(kv)))
            .collect();
        merged.extend(written);
        let mut kvs: Vec<KeyValue> = merged.into_values().flatten().collect();

        // Apply the request's options to the merged result.
        let more = !range.count_only && has_limit && range.limit < count;
        if range.count_only {
            kvs.clear();
        } else if more {
            kvs.truncate(usize::try_from(range.limit).unwrap_or(usize::MAX));
        }
        if range.keys_only {
            for kv in &mut kvs {
                kv.value.clear();
            }
        }
        Ok(RangeResponse {
            // `Self::range` sets the header.
            header: None,
            kvs,
            more,
            count,
        })
    }

    /// Returns the number of keys that `written` adds to the store, less the number that it deletes from it.
    fn key_count_change(&self, written: &[(Bytes, Option<KeyValue>)]) -> i64 {
        let mut change = 0;
        for (key, kv) in written {
            let is_in_store = !self.absent_from_store.contains(key);
            let is_deleted = kv.is_none();
            if is_in_store && is_deleted {
                change -= 1;
            } else if !is_in_store && !is_deleted {
                change += 1;
            }
        }
        change
    }

    /// Returns the pairs that the view has in a range. An empty `range_end` selects only `key`.
    async fn read_pairs(&mut self, key: Bytes, range_end: Bytes, values: Values) -> Result<Vec<KeyValue>> {
        // A single key is always read with its value, because that response is usually cached already.
        let is_single_key = range_end.is_empty();
        let keys_only = values == Values::Optional && !is_single_key;
        let range = RangeRequest {
            key,
            range_end,
            keys_only,
            ..RangeRequest::default()
        };
        Ok(self.range(range).await?.kvs)
    }

    /// Evaluates the comparisons and selects the operations to run. As in Chainfire, nested comparisons are
    /// also evaluated before the first write.
    async fn choose_branch(&mut self, txn: TxnRequest) -> Result<Branch> {
        let mut succeeded = true;
        for compare in &txn.compare {
            if !self.comparison_holds(compare).await? {
                succeeded = false;
                break;
            }
        }

        let mut steps = Vec::new();
        let ops = if succeeded { txn.success } else { txn.failure };
        for op in ops {
            let step = match op.request.ok_or_else(unsupported)? {
                Request::RequestRange(range) => Step::Get(range),
                Request::RequestPut(put) => Step::Put(put),
                Request::RequestDeleteRange(delete) => Step::Delete(delete),
                Request::RequestTxn(nested) => Step::Txn(Box::pin(self.choose_branch(nested)).await?),
            };
            steps.push(step);
        }
        Ok(Branch { succeeded, steps })
    }

    /// Runs the steps of a transaction. Each step that writes sets `last_commit` to `commit_number`. The
    /// revision therefore advances once for a transaction that writes, and not at all for one that only reads.
    async fn apply(&mut self, branch: Branch, commit_number: i64) -> Result<TxnOutcome> {
        let mut responses = Vec::new();
        for step in branch.steps {
            responses.push(match step {
                Step::Get(range) => {
                    let kvs = self.range(range).await?.kvs;
                    OpOutcome::Get {
                        kvs: kvs.into_iter().map(Into::into).collect(),
                    }
                }
                Step::Put(put) => self.put(put, commit_number).await?,
                Step::Delete(delete) => self.delete(delete, commit_number).await?,
                Step::Txn(nested) => OpOutcome::Txn(Box::pin(self.apply(nested, commit_number)).await?),
            });
        }
        Ok(TxnOutcome {
            succeeded: branch.succeeded,
            revision: self.revision(),
            responses,
        })
    }

    /// Whether the comparison holds for every key in its range.
    async fn comparison_holds(&mut self, compare: &Compare) -> Result<bool> {
        let target = compare.target_union.as_ref().ok_or_else(unsupported)?;
        let compares_value = matches!(target, TargetUnion::Value(_));
        let values = if compares_value {
            Values::Required
        } else {
            Values::Optional
        };
        let kvs = self
            .read_pairs(compare.key.clone(), compare.range_end.clone(), values)
            .await?;
        let holds_for = |kv: &KeyValue| {
            let order = match target {
                TargetUnion::Version(version) => kv.version.cmp(version),
                TargetUnion::CreateRevision(revision) => kv.create_revision.cmp(revision),
                TargetUnion::ModRevision(revision) => kv.mod_revision.cmp(revision),
                TargetUnion::Value(value) => kv.value.cmp(value),
                TargetUnion::Lease(lease) => kv.lease.cmp(lease),
            };
            match compare.result() {
                CompareResult::Equal => order == Ordering::Equal,
                CompareResult::NotEqual => order != Ordering::Equal,
                CompareResult::Greater => order == Ordering::Greater,
                CompareResult::Less => order == Ordering::Less,
            }
        };
        if kvs.is_empty() {
            // A missing key fails every comparison of its value. Its other properties count as 0.
            return Ok(!compares_value && holds_for(&KeyValue::default()));
        }
        Ok(kvs.iter().all(holds_for))
    }

    async fn put(&mut self, put: PutRequest, commit_number: i64) -> Result<OpOutcome> {
        let no_range_end = Bytes::new();
        let old = self
            .read_pairs(put.key.clone(), no_range_end, Values::Optional)
            .await?
            .pop();
        self.count_bytes(put.encoded_len())?;
        // A missing key is either absent from the store or deleted by this view. Only a deleted key has an
        // entry in `writes`.
        let was_deleted_by_view = self.writes.contains_key(&put.key);
        if old.is_none() && !was_deleted_by_view {
            self.absent_from_store.insert(put.key.clone());
        }
        self.last_commit = commit_number;
        let revision = self.revision();
        let kv = KeyValue {
            key: put.key.clone(),
            value: put.value,
            create_revision: old.as_ref().map_or(revision, |old| old.create_revision),
            mod_revision: revision,
            version: old.map_or(1, |old| old.version + 1),
            lease: put.lease,
        };
        self.unreported_changes.insert(put.key.clone());
        self.writes.insert(put.key, Some(kv));
        Ok(OpOutcome::Put)
    }

    async fn delete(&mut self, delete: DeleteRangeRequest, commit_number: i64) -> Result<OpOutcome> {
        let mut deleted = 0;
        let kvs = self
            .read_pairs(delete.key, delete.range_end, Values::Optional)
            .await?;
        for kv in kvs {
            self.last_commit = commit_number;
            deleted += 1;
            self.unreported_changes.insert(kv.key.clone());
            self.writes.insert(kv.key, None);
        }
        Ok(OpOutcome::Delete { deleted })
    }
}
