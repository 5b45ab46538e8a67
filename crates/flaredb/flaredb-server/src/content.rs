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
use crate::store::{Reading, Refusal, Store};
use crate::tables::{StorageError, borders, borrow};

/// A page is complete once its keys and values reach this size.
const PAGE_BYTES: usize = 1 << 20;
/// Maximum number of keys scanned for one page, including keys without a visible value.
const PAGE_KEYS: usize = 8_192;
/// Maximum number of blocking locks reported in one response.
const MAX_OBSTACLES: usize = 256;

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
            Err(Refusal::Full(why)) => Err(Status::resource_exhausted(why)),
            Err(Refusal::Status(status)) => Err(status),
        }
    }
}

async fn read(store: &Store, access: &Access, request: ReadRequest) -> Result<ReadReply, Refusal> {
    let bad = |e: keys::KeyError| Status::invalid_argument(e.to_string());
    let (mode, keyspace) = keys::keyspace_of(&request.start).map_err(bad)?;
    let context = kv::Context {
        region_id: request.region,
        region_epoch: Some(metapb::RegionEpoch {
            version: request.version,
            ..Default::default()
        }),
        ..Default::default()
    };
    let reading = store.reading(Some(&context), access, mode).await?;
    store.check(&reading.region, [&request.start])?;
    let (_, last) = keys::bounds(mode, keyspace);
    let last = Some(request.end.clone())
        .filter(|end| !end.is_empty() && *end < last)
        .unwrap_or(last);
    let (start, end) = reading.region.clip(&request.start, &last);
    if start >= end {
        return Ok(ReadReply::default());
    }
    let store = store.clone();
    let page = move || match mode {
        Mode::Raw => raw_page(&store, &reading, &start, &end),
        Mode::Txn => {
            let mvcc = Mvcc::new(&store.tables, &reading.picture);
            versions(&mvcc, &reading.region, &start, &end, &request)
        }
    };
    tokio::task::spawn_blocking(page)
        .await
        .map_err(|_| Status::internal("the read ended early"))?
}

/// A response that is being built.
#[derive(Default)]
struct Page {
    reply: ReadReply,
    bytes: usize,
    looked: usize,
}

impl Page {
    /// Counts `key` as scanned and returns whether the page is already full. If so, the next page starts at
    /// `key`.
    fn ends_at(&mut self, key: &Bytes) -> bool {
        let full = self.bytes >= PAGE_BYTES || self.looked >= PAGE_KEYS;
        if full {
            self.reply.next = key.clone();
        }
        self.looked += 1;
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

fn raw_page(store: &Store, reading: &Reading, start: &Bytes, end: &Bytes) -> Result<ReadReply, Refusal> {
    let mut page = Page::default();
    let now = now_s();
    let range = borders(start, end);
    for pair in reading.picture.range(&store.tables.raw, borrow(&range))? {
        let (key, stored) = pair?;
        if page.ends_at(&key) {
            break;
        }
        let found = RawValue::decode(stored).ok_or(StorageError::Damaged("raw value"))?;
        if found.is_alive(now) {
            page.add(key, found.value, found.ends_at_s);
        }
    }
    Ok(page.reply)
}

/// Reads one page of transactional data as of `request.ts`. The page ends early at a lock that blocks the
/// read; the response then lists the blocking locks, which the caller must resolve.
fn versions(
    mvcc: &Mvcc<'_>,
    region: &Region,
    start: &Bytes,
    end: &Bytes,
    request: &ReadRequest,
) -> Result<ReadReply, Refusal> {
    let ts = request.ts;
    let collected = region.collected;
    if ts < collected {
        let why = format!("the timestamp {ts} is too old: versions up to {collected} were garbage-collected");
        return Err(Status::out_of_range(why).into());
    }
    let mut page = Page::default();
    let mut found = mvcc.keys(start, end, false)?;
    while let Some(key) = found.next()? {
        if page.ends_at(&key) {
            break;
        }
        match txn::get(mvcc, &key, ts, &request.passed)? {
            Ok(None) => {}
            Ok(Some(value)) => page.add(key, value, 0),
            Err(KeyError::Locked(..)) => {
                page.reply.obstacles = obstacles(mvcc, &key, end, request)?;
                page.reply.next = key;
                break;
            }
            Err(error) => return Err(Status::internal(format!("a key cannot be read: {error:?}")).into()),
        }
    }
    Ok(page.reply)
}

/// Returns the locks in `from..end` that block the read.
fn obstacles(
    mvcc: &Mvcc<'_>,
    from: &Bytes,
    end: &Bytes,
    request: &ReadRequest,
) -> Result<Vec<Obstacle>, StorageError> {
    let mut found = Vec::new();
    mvcc.locks(from, end, |key, lock| {
        if txn::blocks(&lock, &key, request.ts, &request.passed) {
            found.push(Obstacle {
                key,
                primary: lock.primary,
                start_ts: lock.start_ts,
                ttl_ms: lock.ttl_ms,
            });
        }
        found.len() < MAX_OBSTACLES
    })?;
    Ok(found)
}

#[cfg(test)]
mod tests {
    use flaredb_core::txn::{Change, Lock, Write};
    use kv_engine::{Batch, Engine, MemoryDisk};

    use super::*;
    use crate::mvcc::stage;
    use crate::tables::Tables;

    /// A page ends after a large value and at a blocking lock. A read below the garbage-collected timestamp
    /// is rejected.
    #[test]
    fn pages_end_where_they_must() {
        let tables = Tables::open(Engine::memory(&MemoryDisk::new())).unwrap();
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
        let mut batch = Batch::new();
        let changes = vec![
            put("a", 3, PAGE_BYTES),
            put("b", 3, 1),
            put("c", 9, 1),
            put("d", 3, 1),
            Change::PutLock("d".into(), lock(5)),
            Change::PutLock("e".into(), lock(6)),
            Change::PutLock("f".into(), lock(8)),
        ];
        stage(&tables, &mut batch, changes);
        tables.engine.write(batch).unwrap();
        let picture = tables.engine.snapshot().unwrap();
        let mvcc = Mvcc::new(&tables, &picture);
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
            let page = versions(&mvcc, &region, &from.to_owned().into(), &Bytes::new(), &request).unwrap();
            let keys: Vec<Bytes> = page.entries.into_iter().map(|entry| entry.key).collect();
            let locked: Vec<u64> = page.obstacles.into_iter().map(|lock| lock.start_ts).collect();
            (keys, page.next, locked)
        };
        assert_eq!(read("", &[]), (vec!["a".into()], "b".into(), vec![]));
        assert_eq!(read("b", &[]), (vec!["b".into()], "d".into(), vec![5, 6]));
        let rest = read("d", &[5, 6]);
        assert_eq!(rest, (vec!["d".into()], Bytes::new(), vec![]));
        let old = ReadRequest {
            ts: 3,
            ..ReadRequest::default()
        };
        let region = Region {
            collected: 4,
            ..Region::default()
        };
        let refused = versions(&mvcc, &region, &Bytes::new(), &Bytes::new(), &old);
        assert!(matches!(refused, Err(Refusal::Status(why)) if why.message().contains("too old")));
    }
}
