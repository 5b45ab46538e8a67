//! Handlers for kvproto's raw API, which stores values without versions or transactions.

use bytes::Bytes;
use flaredb_client::wire::kvrpcpb as kv;
use flaredb_core::access::Access;
use flaredb_core::keys::Mode;
use flaredb_core::raw::{RawValue, expiry_time};
use hearth_service::clock::now_s;

use crate::record::{CommandAction, KeyRange, Put, RawCas, RawWrite};
use crate::response_size::{self, ResponseSize};
use crate::store::{ReadView, Refusal, Store, check_write_size};
use crate::tables::{StorageError, as_slices, key_bounds};

/// Maximum number of ranges in one request.
const MAX_RANGES: usize = 1_024;

fn decode_value(stored: Bytes) -> Result<RawValue, Refusal> {
    RawValue::decode(stored).ok_or_else(|| StorageError::Corrupt("raw value").into())
}

/// Returns the value of `key` unless it is absent or has expired.
fn live_value(view: &ReadView, store: &Store, key: &Bytes, now_s: u64) -> Result<Option<RawValue>, Refusal> {
    let Some(stored) = view.snapshot.get(&store.tables.raw, key)? else {
        return Ok(None);
    };
    let value = decode_value(stored)?;
    Ok(value.is_alive(now_s).then_some(value))
}

pub(crate) async fn get(
    store: &Store,
    access: &Access,
    context: Option<&kv::Context>,
    key: &Bytes,
) -> Result<Option<RawValue>, Refusal> {
    let view = store.read_view(context, access, Mode::Raw).await?;
    store.check_keys(&view.region, [key])?;
    live_value(&view, store, key, now_s())
}

pub(crate) async fn batch_get(
    store: &Store,
    access: &Access,
    request: &kv::RawBatchGetRequest,
) -> Result<Vec<kv::KvPair>, Refusal> {
    let view = store
        .read_view(request.context.as_ref(), access, Mode::Raw)
        .await?;
    store.check_keys(&view.region, &request.keys)?;
    let now = now_s();
    let mut pairs = Vec::new();
    let mut size = ResponseSize::default();
    for key in &request.keys {
        if let Some(raw_value) = live_value(&view, store, key, now)? {
            if let Err(refusal) = size.add(key, &raw_value.value) {
                return Err(response_size::split_if_exceeded(store, &view.region, refusal).await);
            }
            pairs.push(pair(key.clone(), raw_value.value));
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

/// Applies deletes and puts atomically in one region. Each put is a key, a value and a TTL in seconds.
pub(crate) async fn write(
    store: &Store,
    access: &Access,
    context: Option<&kv::Context>,
    deletes: Vec<Bytes>,
    puts: Vec<(Bytes, Bytes, u64)>,
) -> Result<(), Refusal> {
    let region = store.admit(context, access, Mode::Raw)?;
    store.check_keys(&region, &deletes)?;
    store.check_keys(&region, puts.iter().map(|(key, ..)| key))?;
    check_write_size(&region, puts.iter().map(|(_, value, _)| value.len()).sum())?;
    // A full database still accepts deletes, which free space.
    if !puts.is_empty() {
        store.rules.check_size_quota(&region, access)?;
    }
    let now = now_s();
    let to_put = |(key, value, ttl_s): (Bytes, Bytes, u64)| {
        let raw_value = RawValue {
            expires_at_s: expiry_time(ttl_s, now),
            value,
        };
        Put {
            key,
            value: raw_value.encode(),
        }
    };
    let write = RawWrite {
        ranges: Vec::new(),
        deletes,
        puts: puts.into_iter().map(to_put).collect(),
    };
    store.write(&region, CommandAction::Raw(write)).await?;
    Ok(())
}

pub(crate) async fn delete_range(
    store: &Store,
    access: &Access,
    request: &kv::RawDeleteRangeRequest,
) -> Result<(), Refusal> {
    let region = store.admit(request.context.as_ref(), access, Mode::Raw)?;
    let (start, end) = region.clip(&request.start_key, &request.end_key);
    // An empty `end` means that the range is unbounded.
    if !end.is_empty() && start >= end {
        return Ok(());
    }
    let write = RawWrite {
        ranges: vec![KeyRange { start, end }],
        ..RawWrite::default()
    };
    store.write(&region, CommandAction::Raw(write)).await?;
    Ok(())
}

/// Returns whether the value was swapped, and the previous value.
pub(crate) async fn compare_and_swap(
    store: &Store,
    access: &Access,
    request: kv::RawCasRequest,
) -> Result<(bool, Option<Bytes>), Refusal> {
    let region = store.admit(request.context.as_ref(), access, Mode::Raw)?;
    store.check_keys(&region, [&request.key])?;
    check_write_size(&region, request.value.len() + request.previous_value.len())?;
    if !request.delete {
        store.rules.check_size_quota(&region, access)?;
    }
    let value = RawValue {
        expires_at_s: expiry_time(request.ttl, now_s()),
        value: request.value,
    };
    let expected = if request.previous_not_exist {
        None
    } else {
        Some(request.previous_value)
    };
    let new_value = if request.delete {
        None
    } else {
        Some(value.encode())
    };
    let cas = RawCas {
        key: request.key,
        expected,
        value: new_value,
    };
    let outcome = store.write(&region, CommandAction::Cas(cas)).await?;
    Ok((outcome.swapped, outcome.previous))
}

/// The parameters of one range scan.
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
    let view = store
        .read_view(request.context.as_ref(), access, Mode::Raw)
        .await?;
    let scan = Scan {
        start: request.start_key,
        end: request.end_key,
        limit: request.limit,
        key_only: request.key_only,
        reverse: request.reverse,
    };
    response_size::limited_scan(store, view, scan.limit, move |store, view, size| {
        scan_range(store, view, &scan, size)
    })
    .await
}

pub(crate) fn check_ranges(ranges: &[kv::KeyRange]) -> Result<(), Refusal> {
    if ranges.len() > MAX_RANGES {
        let message = format!("more than {MAX_RANGES} ranges; scan fewer at once");
        return Err(tonic::Status::invalid_argument(message).into());
    }
    Ok(())
}

pub(crate) async fn batch_scan(
    store: &Store,
    access: &Access,
    request: kv::RawBatchScanRequest,
) -> Result<Vec<kv::KvPair>, Refusal> {
    check_ranges(&request.ranges)?;
    let view = store
        .read_view(request.context.as_ref(), access, Mode::Raw)
        .await?;
    response_size::scan(store, view, move |store, view| {
        let mut pairs = Vec::new();
        let mut size = ResponseSize::default();
        for range in request.ranges {
            let scan = Scan {
                start: range.start_key,
                end: range.end_key,
                limit: request.each_limit,
                key_only: request.key_only,
                reverse: request.reverse,
            };
            pairs.extend(scan_range(store, view, &scan, &mut size)?);
        }
        Ok(pairs)
    })
    .await
}

/// Scans one range within the region. As in kvproto, a reverse scan covers `end..start`.
fn scan_range(
    store: &Store,
    view: &ReadView,
    scan: &Scan,
    size: &mut ResponseSize,
) -> Result<Vec<kv::KvPair>, Refusal> {
    let (low, high) = if scan.reverse {
        (&scan.end, &scan.start)
    } else {
        (&scan.start, &scan.end)
    };
    let mut pairs = Vec::new();
    for entry in live_pairs(store, view, low, high, scan.reverse)?.take(scan.limit as usize) {
        let (key, value) = entry?;
        let value = if scan.key_only { Bytes::new() } else { value };
        size.add(&key, &value)?;
        pairs.push(pair(key, value));
    }
    Ok(pairs)
}

/// Decodes a stored pair. Returns `None` if its value has expired.
fn live_pair(stored: Result<(Bytes, Bytes), Refusal>, now_s: u64) -> Result<Option<(Bytes, Bytes)>, Refusal> {
    let (key, encoded) = stored?;
    let raw_value = decode_value(encoded)?;
    Ok(raw_value.is_alive(now_s).then_some((key, raw_value.value)))
}

type Pairs<'a> = Box<dyn Iterator<Item = Result<(Bytes, Bytes), Refusal>> + 'a>;

/// Returns the unexpired pairs of the region in `low..high`.
pub(crate) fn live_pairs<'a>(
    store: &'a Store,
    view: &'a ReadView,
    low: &[u8],
    high: &[u8],
    reverse: bool,
) -> Result<Pairs<'a>, Refusal> {
    let (low, high) = view.region.clip(low, high);
    if !high.is_empty() && low >= high {
        return Ok(Box::new(std::iter::empty()));
    }
    let range = view
        .snapshot
        .range(&store.tables.raw, as_slices(&key_bounds(&low, &high)))?;
    let now = now_s();
    let live = range.filter_map(move |pair| live_pair(pair.map_err(Refusal::from), now).transpose());
    Ok(if reverse {
        Box::new(live.rev())
    } else {
        Box::new(live)
    })
}
