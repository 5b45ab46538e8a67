//! Handlers for transactional reads, which read an engine snapshot at a timestamp.

use bytes::Bytes;
use flaredb_client::wire::kvrpcpb as kv;
use flaredb_core::access::Access;
use flaredb_core::keys::Mode;
use flaredb_core::txn::{self, Isolation, ReadOptions, Reader};

use super::{admit_keys, view_at};
use crate::mvcc::Mvcc;
use crate::response_size::{self, ResponseSize};
use crate::rows::Rows;
use crate::session::ReadKeys;
use crate::store::{ReadView, Refusal, Store};
use crate::tables::StorageError;
use crate::txn_apply::{error_to_wire, lock_to_wire, too_old};

/// Maximum number of locks that one scan returns. Clients request the rest separately.
const MAX_LOCKS: u32 = 65_536;

/// The result of reading one key: its value and commit timestamp, or `None` if it does not exist. The
/// timestamp is 0 unless the client requested it.
type KeyReadResult = Result<Option<(Bytes, u64)>, kv::KeyError>;

/// Reads keys at one timestamp, with the options of one request.
struct TimestampReader<'a> {
    options: ReadOptions<'a>,
    need_commit_ts: bool,
    view: &'a ReadView,
}

impl<'a> TimestampReader<'a> {
    fn new(view: &'a ReadView, context: Option<&'a kv::Context>, ts: u64, need_commit_ts: bool) -> Self {
        let mut options = ReadOptions {
            ts,
            ..ReadOptions::default()
        };
        if let Some(context) = context {
            options.isolation = match context.isolation_level() {
                kv::IsolationLevel::Si => Isolation::Snapshot,
                kv::IsolationLevel::Rc => Isolation::ReadCommitted,
                kv::IsolationLevel::RcCheckTs => Isolation::CheckTimestamp,
            };
            // The client lists the transactions whose outcome it knows. A read ignores the locks of those in
            // `resolved`, and takes the value from the locks of those in `committed`. But a lock does not
            // record its commit timestamp, so a reader that needs it must wait until the lock is resolved.
            options.resolved = &context.resolved_locks;
            if !need_commit_ts {
                options.committed = &context.committed_locks;
            }
        }
        TimestampReader {
            options,
            need_commit_ts,
            view,
        }
    }

    /// Returns an error if the versions at this timestamp have been garbage-collected.
    fn too_old_error(&self) -> Option<kv::KeyError> {
        let region = &self.view.region;
        let is_collected = self.options.ts < region.collected;
        is_collected.then(|| error_to_wire(&too_old(region, self.options.ts)))
    }

    fn get(&self, source: &impl Reader<Error = StorageError>, key: &Bytes) -> Result<KeyReadResult, Refusal> {
        if let Some(error) = self.too_old_error() {
            return Ok(Err(error));
        }
        let result = match txn::read(source, key, &self.options)? {
            Ok(Some((value, commit_ts))) => {
                let reported_ts = if self.need_commit_ts { commit_ts } else { 0 };
                Ok(Some((value, reported_ts)))
            }
            Ok(None) => Ok(None),
            Err(error) => Err(error_to_wire(&error)),
        };
        Ok(result)
    }
}

pub(crate) async fn get(
    store: &Store,
    access: &Access,
    request: &kv::GetRequest,
) -> Result<KeyReadResult, Refusal> {
    let context = request.context.as_ref();
    let keys = std::slice::from_ref(&request.key);
    let region = admit_keys(store, access, context, keys)?;
    let view = view_at(store, &region, request.version, ReadKeys::Listed(keys)).await?;
    let reader = TimestampReader::new(&view, context, request.version, request.need_commit_ts);
    reader.get(&Mvcc::new(&store.tables, &view.snapshot), &request.key)
}

/// Returns whether `low..high` has no keys. An empty `high` means that there is no upper bound.
fn is_empty_range(low: &[u8], high: &[u8]) -> bool {
    !high.is_empty() && low >= high
}

/// Returns the pair that reports an error in a multi-key response. Only the error for a lock names its key.
fn error_pair(error: kv::KeyError) -> kv::KvPair {
    let locked_key = error.locked.as_ref().map(|lock| lock.key.clone());
    kv::KvPair {
        key: locked_key.unwrap_or_default(),
        error: Some(error),
        ..Default::default()
    }
}

pub(crate) async fn batch_get(
    store: &Store,
    access: &Access,
    request: &kv::BatchGetRequest,
) -> Result<Vec<kv::KvPair>, Refusal> {
    let context = request.context.as_ref();
    let region = admit_keys(store, access, context, &request.keys)?;
    let view = view_at(store, &region, request.version, ReadKeys::Listed(&request.keys)).await?;
    let reader = TimestampReader::new(&view, context, request.version, request.need_commit_ts);
    let mut pairs = Vec::new();
    let mut size = ResponseSize::default();
    let mvcc = Mvcc::new(&store.tables, &view.snapshot);
    for key in &request.keys {
        match reader.get(&mvcc, key)? {
            Ok(None) => {}
            Ok(Some((value, commit_ts))) => {
                if let Err(refusal) = size.add(key, &value) {
                    // kvproto cannot page a response. Splitting the region makes the client ask in parts.
                    return Err(response_size::split_if_exceeded(store, &view.region, refusal).await);
                }
                pairs.push(kv::KvPair {
                    key: key.clone(),
                    value,
                    commit_ts,
                    ..Default::default()
                });
            }
            Err(error) => pairs.push(error_pair(error)),
        }
    }
    Ok(pairs)
}

/// Returns the lower and the upper bound. As in kvproto, a reverse scan covers `end_key..start_key`.
fn scan_bounds(request: &kv::ScanRequest) -> (&[u8], &[u8]) {
    if request.reverse {
        (&request.end_key, &request.start_key)
    } else {
        (&request.start_key, &request.end_key)
    }
}

pub(crate) async fn scan(
    store: &Store,
    access: &Access,
    request: kv::ScanRequest,
) -> Result<Vec<kv::KvPair>, Refusal> {
    let region = store.admit(request.context.as_ref(), access, Mode::Txn)?;
    let (start, end) = scan_bounds(&request);
    let view = view_at(store, &region, request.version, ReadKeys::Range { start, end }).await?;
    response_size::limited_scan(store, view, request.limit, move |store, view, size| {
        scan_range(store, view, &request, size)
    })
    .await
}

fn scan_range(
    store: &Store,
    view: &ReadView,
    request: &kv::ScanRequest,
    size: &mut ResponseSize,
) -> Result<Vec<kv::KvPair>, Refusal> {
    let (low, high) = scan_bounds(request);
    let (low, high) = view.region.clip(low, high);
    if is_empty_range(&low, &high) {
        return Ok(Vec::new());
    }
    let need_commit_ts = false;
    let reader = TimestampReader::new(view, request.context.as_ref(), request.version, need_commit_ts);
    if let Some(error) = reader.too_old_error() {
        return Ok(vec![error_pair(error)]);
    }

    let mvcc = Mvcc::new(&store.tables, &view.snapshot);
    let mut rows = Rows::new(mvcc, &low, &high, request.reverse)?;
    let mut pairs = Vec::new();
    // With a `sample_step` of n, only every n-th value is returned.
    let mut to_skip = 0;
    while pairs.len() < request.limit as usize {
        let Some(key) = rows.next()? else { break };
        match reader.get(&rows, &key)? {
            Ok(None) => size.skip()?,
            Ok(Some(_)) if to_skip > 0 => {
                to_skip -= 1;
                size.skip()?;
            }
            Ok(Some((value, _))) => {
                to_skip = request.sample_step.saturating_sub(1);
                let value = if request.key_only { Bytes::new() } else { value };
                size.add(&key, &value)?;
                pairs.push(kv::KvPair {
                    key,
                    value,
                    ..Default::default()
                });
            }
            Err(error) => pairs.push(error_pair(error)),
        }
    }
    Ok(pairs)
}

pub(crate) async fn scan_lock(
    store: &Store,
    access: &Access,
    request: kv::ScanLockRequest,
) -> Result<Vec<kv::LockInfo>, Refusal> {
    let region = store.admit(request.context.as_ref(), access, Mode::Txn)?;
    let keys = ReadKeys::Range {
        start: &request.start_key,
        end: &request.end_key,
    };
    let view = view_at(store, &region, request.max_version, keys).await?;
    let (low, high) = view.region.clip(&request.start_key, &request.end_key);
    if is_empty_range(&low, &high) {
        return Ok(Vec::new());
    }
    let limit = match request.limit {
        0 => MAX_LOCKS,
        limit => limit.min(MAX_LOCKS),
    };
    let mut locks = Vec::new();
    // The scan continues while the closure returns true.
    Mvcc::new(&store.tables, &view.snapshot).locks(&low, &high, |key, lock| {
        if lock.start_ts <= request.max_version {
            locks.push(lock_to_wire(&key, &lock.view()));
        }
        locks.len() < limit as usize
    })?;
    Ok(locks)
}
