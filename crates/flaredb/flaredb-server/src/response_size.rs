//! Limits the size of responses to multi-key reads without truncating them.
//!
//! kvproto cannot signal that more results follow: a client that receives fewer pairs than its limit assumes
//! that it reached the end of the region. Clients do page by region, however. So a region that is too large
//! for one response is split, and the client is told to look it up again.

use flaredb_core::region::Region;
use tonic::{Code, Status};

use crate::convert;
use crate::split;
use crate::store::{ReadView, Refusal, Store};

const MAX_BYTES: u64 = 64 << 20;
const MAX_PAIRS: u64 = 65_536;

/// Limits of a scan that runs on the request's own task. It may block that thread for about a millisecond.
const MAX_INLINE_KEYS: u64 = 512;
const MAX_INLINE_BYTES: u64 = 1 << 20;

/// The size of a response that is being built.
#[derive(Default)]
pub(crate) struct ResponseSize {
    bytes: u64,
    pairs: u64,
    /// Number of keys that were read but are not in the response.
    skipped_keys: u64,
    is_inline: bool,
}

impl ResponseSize {
    fn exceeds_inline_limits(&self) -> bool {
        self.is_inline && (self.bytes > MAX_INLINE_BYTES || self.pairs + self.skipped_keys > MAX_INLINE_KEYS)
    }

    fn check_inline_limits(&self) -> Result<(), Refusal> {
        if self.exceeds_inline_limits() {
            return Err(Status::internal("the scan needs a thread that may block").into());
        }
        Ok(())
    }

    /// Counts a key that adds no value to the response.
    pub(crate) fn skip(&mut self) -> Result<(), Refusal> {
        self.skipped_keys += 1;
        self.check_inline_limits()
    }

    /// Counts a pair, and fails if it does not fit.
    pub(crate) fn add(&mut self, key: &[u8], value: &[u8]) -> Result<(), Refusal> {
        self.bytes += (key.len() + value.len()) as u64;
        self.pairs += 1;
        self.check_inline_limits()?;
        if self.bytes > MAX_BYTES || self.pairs > MAX_PAIRS {
            let message = format!(
                "the response would exceed {MAX_BYTES} bytes or {MAX_PAIRS} pairs; request less at once"
            );
            return Err(Status::resource_exhausted(message).into());
        }
        Ok(())
    }
}

/// Runs a scan for at most `limit` pairs. A short one runs on the caller's task, because the hop to another
/// thread would cost more than the scan. If it turns out to be long, it starts again as in [`scan`].
pub(crate) async fn limited_scan<T: Send + 'static>(
    store: &Store,
    view: ReadView,
    limit: u32,
    read: impl Fn(&Store, &ReadView, &mut ResponseSize) -> Result<T, Refusal> + Send + 'static,
) -> Result<T, Refusal> {
    if u64::from(limit) <= MAX_INLINE_KEYS {
        let mut size = ResponseSize {
            is_inline: true,
            ..ResponseSize::default()
        };
        let result = read(store, &view, &mut size);
        if !size.exceeds_inline_limits() {
            return result;
        }
    }
    scan(store, view, move |store, view| {
        read(store, view, &mut ResponseSize::default())
    })
    .await
}

/// Runs a read that counts its pairs with [`ResponseSize`], on a thread that may block.
pub(crate) async fn scan<T: Send + 'static>(
    store: &Store,
    view: ReadView,
    read: impl FnOnce(&Store, &ReadView) -> Result<T, Refusal> + Send + 'static,
) -> Result<T, Refusal> {
    let task_store = store.clone();
    let region = view.region.clone();
    let result = tokio::task::spawn_blocking(move || read(&task_store, &view)).await;
    match result.map_err(|_| Status::internal("the read ended early"))? {
        Ok(response) => Ok(response),
        Err(refusal) => Err(split_if_exceeded(store, &region, refusal).await),
    }
}

/// Splits the region if `refusal` came from [`ResponseSize::add`], and returns the error for the client.
/// Other refusals are returned unchanged.
pub(crate) async fn split_if_exceeded(store: &Store, region: &Region, refusal: Refusal) -> Refusal {
    let message = match refusal {
        Refusal::Status(status) if status.code() == Code::ResourceExhausted => status.message().to_owned(),
        other => return other,
    };
    let attempted_split = match split::split_if_larger(store, region, MAX_BYTES, MAX_PAIRS).await {
        Ok(attempted) => attempted,
        Err(error) => return error.into(),
    };
    if !attempted_split {
        // The region is small enough, so the request must name the same keys many times.
        return Refusal::LimitReached(message);
    }
    match store.registry.get(region.id) {
        // The split has not taken effect yet. The client backs off and retries.
        Some(current) if current.epoch.version == region.epoch.version => {
            convert::busy("the region is being split").into()
        }
        _ => store.stale_epoch_error(region),
    }
}
