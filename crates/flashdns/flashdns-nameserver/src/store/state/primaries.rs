//! Keeps the state's primary zones in step with their heads.

use std::sync::Arc;

use hearth_service::tasks::chain;

use super::State;
use crate::store::{
    entries::Entry,
    primary::{self, Head, PrimaryZones, zone::Builder},
};

impl State {
    /// The primary zones, when they changed since the last look. The next snapshot serves them.
    pub(crate) fn take_primaries(&mut self) -> Option<PrimaryZones> {
        if !std::mem::take(&mut self.primaries_changed) {
            return None;
        }
        self.primaries.cluster = self.cluster;
        self.served_primaries = Arc::new(self.primaries.iter().map(|zone| zone.served.clone()).collect());
        self.count_unsignable();
        Some(self.primaries.clone())
    }

    /// Loads every zone among the entries, on top of whatever version the state has of it.
    pub(super) fn load_primaries(&mut self) {
        let heads: Vec<Entry> = self.entries.within(primary::HEADS.as_bytes()).collect();
        for head in &heads {
            self.load_primary(head, false);
        }
    }

    /// Loads a zone if the entry is its head. `is_in_order`: the head follows the one that was loaded before.
    pub(super) fn load_primary(&mut self, entry: &Entry, is_in_order: bool) {
        let Some(id) = primary::parse_head_key(&entry.key) else {
            return;
        };
        let builder = Builder {
            entries: &self.entries,
            domain: &self.zones.domain,
            sealer: self.sealer.as_deref(),
            signatures: &self.signatures,
            is_in_order,
        };
        let old = self.primaries.by_id.remove(id);
        let built = Head::parse(&entry.value)
            .and_then(|head| builder.build(id, head, entry.mod_revision, old.as_deref()));
        self.primaries_changed = true;
        let outcome = built.map(|zone| {
            if let Some(error) = &zone.unsignable {
                tracing::error!(zone = zone.reference(), error = %chain(error), "cannot sign the zone; queries with DO set get SERVFAIL");
            }
            self.primaries.by_id.insert(id.to_owned(), Arc::new(zone));
        });
        self.note_outcome(&entry.key, outcome.map_err(Into::into));
    }
}
