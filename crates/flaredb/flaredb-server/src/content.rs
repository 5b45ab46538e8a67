//! The `Content` service, through which backups read a region page by page. Unlike kvproto's scans, it limits
//! pages by size and returns the expiry time of raw values.

use bytes::Bytes;
use flaredb_client::wire::own::content_server::Content;
use flaredb_client::wire::own::{Entry, Obstacle, ReadReply, ReadRequest};
use flaredb_client::wire::{kvrpcpb as kv, metapb};
use flaredb_core::access::Access;
use flaredb_core::keys::{self, Mode};
use flaredb_core::raw::RawValue;
use flaredb_core::region::Region;
use flaredb_core::txn::{self, KeyError};
use hearth_service::clock::now_s;
use prost::Message;
use tonic::{Request, Response, Status};

use crate::mvcc::Mvcc;
use crate::rows::Rows;
use crate::session::ReadKeys;
use crate::store::{ReadView, Refusal, Store};
use crate::tables::{StorageError, as_slices, key_bounds};
use crate::txn::view_at;

/// A page is complete once its keys and values reach this size.
const MAX_PAGE_BYTES: usize = 1 << 20;
/// Maximum number of keys scanned for one page, including keys without a visible value.
const MAX_PAGE_KEYS: usize = 8_192;
/// Maximum number of blocking locks reported in one response.
const MAX_BLOCKING_LOCKS: usize = 256;

/// Serves any caller that has access to the keyspace being read.
pub(crate) struct ContentService {
    pub(crate) store: Store,
}

#[tonic::async_trait]
impl Content for ContentService {
    async fn read(&self, request: Request<ReadRequest>) -> Result<Response<ReadReply>, Status> {
        let access = self.store.rules.access(request.extensions())?;
        match read(&self.store, &access, request.into_inner()).await {
            Ok(page) => Ok(Response::new(page)),
            Err(Refusal::Region(error)) => Ok(Response::new(ReadReply {
                region_error: error.encode_to_vec().into(),
                ..ReadReply::default()
            })),
            Err(Refusal::LimitReached(message)) => Err(Status::resource_exhausted(message)),
            Err(Refusal::Status(status)) => Err(status),
        }
    }
}

async fn read(store: &Store, access: &Access, request: ReadRequest) -> Result<ReadReply, Refusal> {
    let invalid_key = |e: keys::KeyError| Status::invalid_argument(e.to_string());
    let (mode, keyspace) = keys::keyspace_of(&request.start).map_err(invalid_key)?;
    let context = kv::Context {
        region_id: request.region,
        region_epoch: Some(metapb::RegionEpoch {
            version: request.version,
            ..Default::default()
        }),
        ..Default::default()
    };
    let view = match mode {
        Mode::Raw => store.read_view(Some(&context), access, mode).await?,
        Mode::Txn => {
            let region = store.admit(Some(&context), access, mode)?;
            let keys = ReadKeys::Range {
                start: &request.start,
                end: &request.end,
            };
            view_at(store, &region, request.ts, keys).await?
        }
    };
    store.check_keys(&view.region, [&request.start])?;

    // Read up to the nearest of three ends: the keyspace's, the request's and the region's.
    let (_, keyspace_end) = keys::bounds(mode, keyspace);
    let range_end = if request.end.is_empty() {
        keyspace_end
    } else {
        keyspace_end.min(request.end.clone())
    };
    let (start, end) = view.region.clip(&request.start, &range_end);
    if start >= end {
        return Ok(ReadReply::default());
    }
    let store = store.clone();
    let read_page = move || match mode {
        Mode::Raw => raw_page(&store, &view, &start, &end),
        Mode::Txn => {
            let mvcc = Mvcc::new(&store.tables, &view.snapshot);
            txn_page(&mvcc, &view.region, &start, &end, &request)
        }
    };
    tokio::task::spawn_blocking(read_page)
        .await
        .map_err(|_| Status::internal("the read ended early"))?
}

/// A response that is being built.
#[derive(Default)]
struct Page {
    reply: ReadReply,
    bytes: usize,
    scanned_keys: usize,
}

impl Page {
    /// Counts `key` as scanned and returns whether the page is already full. If so, the next page starts at
    /// `key`.
    fn is_full_at(&mut self, key: &Bytes) -> bool {
        let full = self.bytes >= MAX_PAGE_BYTES || self.scanned_keys >= MAX_PAGE_KEYS;
        if full {
            self.reply.next = key.clone();
        }
        self.scanned_keys += 1;
        full
    }

    fn add(&mut self, key: Bytes, value: Bytes, ends_at_s: u64) {
        self.bytes += key.len() + value.len();
        self.reply.entries.push(Entry {
            key,
            value,
            ends_at_s,
        });
    }
}

fn raw_page(store: &Store, view: &ReadView, start: &Bytes, end: &Bytes) -> Result<ReadReply, Refusal> {
    let mut page = Page::default();
    let now = now_s();
    let range = key_bounds(start, end);
    for pair in view.snapshot.range(&store.tables.raw, as_slices(&range))? {
        let (key, stored) = pair?;
        if page.is_full_at(&key) {
            break;
        }
        let raw_value = RawValue::decode(stored).ok_or(StorageError::Corrupt("raw value"))?;
        if raw_value.is_alive(now) {
            page.add(key, raw_value.value, raw_value.expires_at_s);
        }
    }
    Ok(page.reply)
}

/// Reads one page of transactional data as of `request.ts`. The page ends early at a lock that blocks the
/// read; the response then lists the blocking locks, which the caller must resolve. `request.passed` lists
/// the transactions that the caller knows to be rolled back or committed after `ts`; their locks are ignored.
fn txn_page(
    mvcc: &Mvcc<'_>,
    region: &Region,
    start: &Bytes,
    end: &Bytes,
    request: &ReadRequest,
) -> Result<ReadReply, Refusal> {
    let ts = request.ts;
    let collected = region.collected;
    if ts < collected {
        let message =
            format!("the timestamp {ts} is too old: versions up to {collected} were garbage-collected");
        return Err(Status::out_of_range(message).into());
    }
    let mut page = Page::default();
    let reverse = false;
    let no_expiry = 0;
    let mut rows = Rows::new(*mvcc, start, end, reverse)?;
    while let Some(key) = rows.next()? {
        if page.is_full_at(&key) {
            break;
        }
        match txn::get(&rows, &key, ts, &request.passed)? {
            Ok(None) => {}
            Ok(Some(value)) => page.add(key, value, no_expiry),
            Err(KeyError::Locked(..)) => {
                page.reply.obstacles = blocking_locks(mvcc, &key, end, request)?;
                page.reply.next = key;
                break;
            }
            Err(error) => return Err(Status::internal(format!("a key cannot be read: {error:?}")).into()),
        }
    }
    Ok(page.reply)
}

/// Returns the locks in `from..end` that block the read.
fn blocking_locks(
    mvcc: &Mvcc<'_>,
    from: &Bytes,
    end: &Bytes,
    request: &ReadRequest,
) -> Result<Vec<Obstacle>, StorageError> {
    let mut locks = Vec::new();
    mvcc.locks(from, end, |key, lock| {
        if txn::blocks_read(&lock, &key, request.ts, &request.passed) {
            locks.push(Obstacle {
                key,
                primary: lock.primary,
                start_ts: lock.start_ts,
                ttl_ms: lock.ttl_ms,
            });
        }
        locks.len() < MAX_BLOCKING_LOCKS
    })?;
    Ok(locks)
}

#[cfg(test)]
mod tests {
    use flaredb_core::txn::{Change, Lock, Write};
    use kv_engine::{Engine, MemoryDisk};

    use super::*;
    use crate::mvcc::write_changes;
    use crate::tables::Tables;

    /// A page ends after a large value and at a blocking lock. A read below the garbage-collected timestamp
    /// is rejected.
    #[test]
    fn pages_end_at_size_limit_and_at_blocking_locks() {
        let tables = Tables::open(Engine::memory(&MemoryDisk::new())).unwrap();
        // Commits a value of `bytes` bytes at `ts`.
        let put = |key: &str, ts, bytes| {
            let write = Write {
                start_ts: ts,
                inline: Some(vec![7; bytes].into()),
                ..Write::default()
            };
            Change::PutWrite(key.to_owned().into(), ts, write)
        };
        let lock = |start_ts| Lock {
            start_ts,
            primary: "p".into(),
            ..Lock::default()
        };
        let changes = vec![
            put("a", 3, MAX_PAGE_BYTES),
            put("b", 3, 1),
            put("c", 9, 1),
            put("d", 3, 1),
            Change::PutLock("d".into(), lock(5)),
            Change::PutLock("e".into(), lock(6)),
            Change::PutLock("f".into(), lock(8)),
        ];
        write_changes(&tables, changes);
        let snapshot = tables.snapshot().unwrap();
        let mvcc = Mvcc::new(&tables, &snapshot);
        // Reads at timestamp 7. Returns the keys, the start of the next page, and the blocking transactions.
        let read = |from: &str, passed: &[u64]| {
            let request = ReadRequest {
                ts: 7,
                passed: passed.to_vec(),
                ..ReadRequest::default()
            };
            let region = Region {
                collected: 4,
                ..Region::default()
            };
            let page = txn_page(&mvcc, &region, &from.to_owned().into(), &Bytes::new(), &request).unwrap();
            let keys: Vec<Bytes> = page.entries.into_iter().map(|entry| entry.key).collect();
            let locked: Vec<u64> = page.obstacles.into_iter().map(|lock| lock.start_ts).collect();
            (keys, page.next, locked)
        };
        // The value of `a` fills the first page.
        assert_eq!(read("", &[]), (vec!["a".into()], "b".into(), vec![]));
        // The locks on `d` and `e` block the read. The value of `c` and the lock on `f` are newer than the
        // read.
        assert_eq!(read("b", &[]), (vec!["b".into()], "d".into(), vec![5, 6]));
        // Once the caller has passed transactions 5 and 6, the read reaches the end.
        let rest = read("d", &[5, 6]);
        assert_eq!(rest, (vec!["d".into()], Bytes::new(), vec![]));

        // Versions up to timestamp 4 are collected, so a read at 3 fails.
        let old = ReadRequest {
            ts: 3,
            ..ReadRequest::default()
        };
        let region = Region {
            collected: 4,
            ..Region::default()
        };
        let result = txn_page(&mvcc, &region, &Bytes::new(), &Bytes::new(), &old);
        assert!(matches!(result, Err(Refusal::Status(why)) if why.message().contains("too old")));
    }
}
