//! Raw calls: values without versions.

use bytes::Bytes;
use flaredb_client::wire::kvrpcpb as kv;
use flaredb_core::access::Access;
use flaredb_core::keys::Mode;
use flaredb_core::raw::{RawValue, end_of};
use hearth_service::clock::now_s;

use crate::record::{Act, KeyRange, Put, RawCas, RawWrite};
use crate::store::{Reading, Refusal, Store};
use crate::tables::{StorageError, borders, borrow};

/// Pairs of one scan, at most (what clients allow themselves, too).
const MAX_SCAN_PAIRS: u32 = 10_240;
/// Bytes of one answer's pairs, at most.
const MAX_ANSWER_BYTES: usize = 64 << 20;
/// Ranges of one batch of scans, at most.
const MAX_RANGES: usize = 1_024;

fn value(stored: Bytes) -> Result<RawValue, Refusal> {
    RawValue::decode(stored).ok_or_else(|| StorageError::Damaged("raw value").into())
}

/// A value that is still alive.
fn live(reading: &Reading, store: &Store, key: &Bytes, now_s: u64) -> Result<Option<RawValue>, Refusal> {
    let Some(stored) = reading.picture.get(&store.tables.raw, key)? else {
        return Ok(None);
    };
    Ok(Some(value(stored)?).filter(|value| value.is_alive(now_s)))
}

pub(crate) async fn get(
    store: &Store,
    access: &Access,
    context: Option<&kv::Context>,
    key: &Bytes,
) -> Result<Option<RawValue>, Refusal> {
    let reading = store.reading(context, access, Mode::Raw).await?;
    store.check(&reading.region, [key])?;
    live(&reading, store, key, now_s())
}

pub(crate) async fn batch_get(
    store: &Store,
    access: &Access,
    request: &kv::RawBatchGetRequest,
) -> Result<Vec<kv::KvPair>, Refusal> {
    let reading = store.reading(request.context.as_ref(), access, Mode::Raw).await?;
    store.check(&reading.region, &request.keys)?;
    let now = now_s();
    let mut pairs = Vec::new();
    let mut bytes = 0;
    for key in &request.keys {
        if let Some(found) = live(&reading, store, key, now)? {
            bytes += key.len() + found.value.len();
            check_size(bytes)?;
            pairs.push(pair(key.clone(), found.value));
        }
    }
    Ok(pairs)
}

fn pair(key: Bytes, value: Bytes) -> kv::KvPair {
    kv::KvPair {
        key,
        value,
        ..Default::default()
    }
}

fn check_size(bytes: usize) -> Result<(), Refusal> {
    if bytes > MAX_ANSWER_BYTES {
        return Err(tonic::Status::resource_exhausted(format!(
            "the response would exceed {MAX_ANSWER_BYTES} bytes; request less at once"
        ))
        .into());
    }
    Ok(())
}

/// One write of raw keys, with the region that it is for.
pub(crate) async fn write(
    store: &Store,
    access: &Access,
    context: Option<&kv::Context>,
    deletes: Vec<Bytes>,
    puts: Vec<(Bytes, Bytes, u64)>,
) -> Result<(), Refusal> {
    let region = store.admit(context, access, Mode::Raw)?;
    store.check(&region, &deletes)?;
    store.check(&region, puts.iter().map(|(key, ..)| key))?;
    if !puts.is_empty() {
        store.rules.check_room(&region, access)?;
    }
    let now = now_s();
    let stored = |(key, value, ttl_s): (Bytes, Bytes, u64)| {
        let ends_at_s = end_of(ttl_s, now);
        let value = RawValue { ends_at_s, value }.encode();
        Put { key, value }
    };
    let write = RawWrite {
        ranges: Vec::new(),
        deletes,
        puts: puts.into_iter().map(stored).collect(),
    };
    store.write(&region, Act::Raw(write)).await?;
    Ok(())
}

pub(crate) async fn delete_range(
    store: &Store,
    access: &Access,
    request: &kv::RawDeleteRangeRequest,
) -> Result<(), Refusal> {
    let region = store.admit(request.context.as_ref(), access, Mode::Raw)?;
    let (start, end) = region.clip(&request.start_key, &request.end_key);
    if !end.is_empty() && start >= end {
        return Ok(());
    }
    let write = RawWrite {
        ranges: vec![KeyRange { start, end }],
        ..RawWrite::default()
    };
    store.write(&region, Act::Raw(write)).await?;
    Ok(())
}

pub(crate) async fn compare_and_swap(
    store: &Store,
    access: &Access,
    request: kv::RawCasRequest,
) -> Result<(bool, Option<Bytes>), Refusal> {
    let region = store.admit(request.context.as_ref(), access, Mode::Raw)?;
    store.check(&region, [&request.key])?;
    if !request.delete {
        store.rules.check_room(&region, access)?;
    }
    let value = RawValue {
        ends_at_s: end_of(request.ttl, now_s()),
        value: request.value,
    };
    let cas = RawCas {
        key: request.key,
        expected: (!request.previous_not_exist).then_some(request.previous_value),
        value: (!request.delete).then(|| value.encode()),
    };
    let outcome = store.write(&region, Act::Cas(cas)).await?;
    Ok((outcome.swapped, outcome.previous))
}

/// What a scan goes over.
struct Scan {
    start: Bytes,
    end: Bytes,
    limit: u32,
    key_only: bool,
    reverse: bool,
}

pub(crate) async fn scan(
    store: &Store,
    access: &Access,
    request: kv::RawScanRequest,
) -> Result<Vec<kv::KvPair>, Refusal> {
    let reading = store.reading(request.context.as_ref(), access, Mode::Raw).await?;
    let scan = Scan {
        start: request.start_key,
        end: request.end_key,
        limit: request.limit,
        key_only: request.key_only,
        reverse: request.reverse,
    };
    blocking(store, move |store| scan_one(&store, &reading, &scan, &mut 0)).await
}

pub(crate) async fn batch_scan(
    store: &Store,
    access: &Access,
    request: kv::RawBatchScanRequest,
) -> Result<Vec<kv::KvPair>, Refusal> {
    if request.ranges.len() > MAX_RANGES {
        let why = format!("more than {MAX_RANGES} ranges; scan fewer at once");
        return Err(tonic::Status::invalid_argument(why).into());
    }
    let reading = store.reading(request.context.as_ref(), access, Mode::Raw).await?;
    blocking(store, move |store| {
        let mut pairs = Vec::new();
        let mut bytes = 0;
        for range in request.ranges {
            let scan = Scan {
                start: range.start_key,
                end: range.end_key,
                limit: request.each_limit,
                key_only: request.key_only,
                reverse: request.reverse,
            };
            pairs.extend(scan_one(&store, &reading, &scan, &mut bytes)?);
        }
        Ok(pairs)
    })
    .await
}

/// Runs a long read on a thread that may block.
async fn blocking<T: Send + 'static>(
    store: &Store,
    read: impl FnOnce(Store) -> Result<T, Refusal> + Send + 'static,
) -> Result<T, Refusal> {
    let store = store.clone();
    tokio::task::spawn_blocking(move || read(store))
        .await
        .map_err(|_| tonic::Status::internal("the read ended early"))?
}

/// One range within the region. Going backwards, the range is from `end` to before `start`, as kvproto has it.
fn scan_one(
    store: &Store,
    reading: &Reading,
    scan: &Scan,
    bytes: &mut usize,
) -> Result<Vec<kv::KvPair>, Refusal> {
    if scan.limit > MAX_SCAN_PAIRS {
        let why = format!("more than {MAX_SCAN_PAIRS} pairs; scan fewer at once");
        return Err(tonic::Status::invalid_argument(why).into());
    }
    let (low, high) = if scan.reverse {
        (&scan.end, &scan.start)
    } else {
        (&scan.start, &scan.end)
    };
    let (low, high) = reading.region.clip(low, high);
    if !high.is_empty() && low >= high {
        return Ok(Vec::new());
    }
    let range = reading
        .picture
        .range(&store.tables.raw, borrow(&borders(&low, &high)))?;
    let mut range: Box<dyn Iterator<Item = _>> = if scan.reverse {
        Box::new(range.rev())
    } else {
        Box::new(range)
    };
    let now = now_s();
    let mut pairs = Vec::new();
    while pairs.len() < scan.limit as usize {
        let Some(next) = range.next() else { break };
        let (key, stored) = next?;
        let found = value(stored)?;
        if !found.is_alive(now) {
            continue;
        }
        let value = if scan.key_only { Bytes::new() } else { found.value };
        *bytes += key.len() + value.len();
        check_size(*bytes)?;
        pairs.push(pair(key, value));
    }
    Ok(pairs)
}
