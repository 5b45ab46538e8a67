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

/// The size of a response that is being built.
#[derive(Default)]
pub(crate) struct ResponseSize {
    bytes: u64,
    pairs: u64,
}

impl ResponseSize {
    /// Counts a pair, and fails if it does not fit.
    pub(crate) fn add(&mut self, key: &[u8], value: &[u8]) -> Result<(), Refusal> {
        self.bytes += (key.len() + value.len()) as u64;
        self.pairs += 1;
        if self.bytes > MAX_BYTES || self.pairs > MAX_PAIRS {
            let message = format!(
                "the response would exceed {MAX_BYTES} bytes or {MAX_PAIRS} pairs; request less at once"
            );
            return Err(Status::resource_exhausted(message).into());
        }
        Ok(())
    }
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
