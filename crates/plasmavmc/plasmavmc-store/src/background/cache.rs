//! A background task that keeps an in-memory index of several key prefixes up to date.

use chainfire_client::{Client, ListWatch, ListWatchUpdate, Listing, WatchEvent};
use futures::future::select_all;

use super::{BackgroundTask, Next, PassResult};
use crate::{StoreError, while_doing};

/// An in-memory index that is fed by watches. After any error, it is reloaded from scratch.
pub trait Cache: Send {
    fn prefixes(&self) -> &'static [&'static str];

    /// Replaces the contents. `listings` has one entry per prefix, in the order of [`Self::prefixes`].
    fn load(&mut self, listings: &[Listing]) -> Result<(), StoreError>;

    fn apply(&mut self, events: &[WatchEvent]) -> Result<(), StoreError>;
}

impl BackgroundTask {
    /// Returns a task that loads `cache` and then applies every change to it.
    pub fn cache(name: &'static str, client: &Client, cache: Box<dyn Cache>) -> Self {
        Self::new(name, (client.clone(), cache), |(client, cache)| {
            Box::pin(load_and_watch(client, cache.as_mut()))
        })
    }
}

async fn load_and_watch(client: &Client, cache: &mut dyn Cache) -> PassResult {
    let mut watches = Vec::new();
    let mut listings = Vec::new();
    for prefix in cache.prefixes() {
        // A watch's first update is a snapshot of its prefix.
        let mut watch = client.list_watch(prefix);
        let first_update = watch.next().await.map_err(while_doing("loading a cache"))?;
        if let ListWatchUpdate::Snapshot(listing) = first_update {
            listings.push(listing);
        }
        watches.push(watch);
    }
    cache.load(&listings)?;
    drop(listings);

    loop {
        // `select_all` favours the first future. Rotate so that a busy prefix cannot starve the others.
        watches.rotate_left(1);
        let next = select_all(watches.iter_mut().map(ListWatch::next));
        let (update, ..) = next.await;
        match update.map_err(while_doing("updating a cache"))? {
            ListWatchUpdate::Events { events, .. } if events.is_empty() => {}
            ListWatchUpdate::Events { events, .. } => cache.apply(&events)?,
            // The history was compacted, so reload the cache.
            ListWatchUpdate::Snapshot(_) => return Ok(Next::Again),
        }
    }
}
