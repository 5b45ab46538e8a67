//! Keeps an in-memory index of several prefixes current.

use chainfire_client::{Client, ListWatch, ListWatchUpdate, Listing, WatchEvent};
use futures::future::select_all;

use super::{BackgroundTask, Next, PassResult};
use crate::{StoreError, while_doing};

/// After an error, the cache is loaded again.
pub trait Cache: Send {
    fn prefixes(&self) -> &'static [&'static str];

    /// Replaces the contents. There is one listing for each prefix, in their order.
    fn load(&mut self, listings: &[Listing]) -> Result<(), StoreError>;

    fn apply(&mut self, events: &[WatchEvent]) -> Result<(), StoreError>;
}

impl BackgroundTask {
    pub fn cache(name: &'static str, client: &Client, cache: Box<dyn Cache>) -> Self {
        Self::new(name, (client.clone(), cache), |(client, cache)| {
            Box::pin(follow(client, &mut **cache))
        })
    }
}

async fn follow(client: &Client, cache: &mut dyn Cache) -> PassResult {
    let mut watches = Vec::new();
    let mut listings = Vec::new();
    for prefix in cache.prefixes() {
        let mut watch = client.list_watch(prefix);
        if let ListWatchUpdate::Snapshot(listing) =
            watch.next().await.map_err(while_doing("loading a cache"))?
        {
            listings.push(listing);
        }
        watches.push(watch);
    }
    cache.load(&listings)?;
    drop(listings);
    loop {
        // The first one is preferred, and a busy prefix must not starve the others.
        watches.rotate_left(1);
        let next = select_all(watches.iter_mut().map(ListWatch::next));
        match next.await.0.map_err(while_doing("updating a cache"))? {
            ListWatchUpdate::Events { events, .. } if events.is_empty() => {}
            ListWatchUpdate::Events { events, .. } => cache.apply(&events)?,
            // The history was compacted.
            ListWatchUpdate::Snapshot(_) => return Ok(Next::Again),
        }
    }
}
