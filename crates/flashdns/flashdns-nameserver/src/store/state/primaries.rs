//! Loads and unloads the state's primary zones as their heads (the zones' metadata records) change.

use std::sync::Arc;

use flashdns_core::DnsName;
use hearth_service::tasks::chain;

use super::State;
use crate::catalog_zone;
use crate::store::{
    dnssec::signature_files::SignatureFiles,
    entries::Entry,
    primary::{self, Head, PrimaryZones, zone::ZoneBuilder},
};

impl State {
    /// Returns the primary zones if they have changed since the last call.
    pub(crate) fn take_primaries(&mut self) -> Option<PrimaryZones> {
        if !std::mem::take(&mut self.primaries_changed) {
            return None;
        }
        self.primaries.cluster = self.cluster_id;
        self.update_unsignable_metric();
        Some(self.primaries.clone())
    }

    /// Gives the zones of a restored state their saved signatures.
    pub fn restore_signatures(&self, files: &SignatureFiles) {
        files.restore_at_start(&self.primaries);
    }

    /// Takes over the signatures of `served`. A replay leaves none to a zone whose signing began within it.
    pub(super) fn inherit_signatures(&self, served: &Self) {
        for zone in self.primaries.iter() {
            if let Some(previous) = served.primaries.by_id.get(&zone.id) {
                zone.tree().inherit_signatures(previous.tree());
            }
        }
        let any_serial = 0;
        let built_in = self.catalog.snapshot(any_serial);
        built_in.inherit_signatures(&served.catalog.snapshot(any_serial));
    }

    pub(super) fn remove_primary(&mut self, id: &str) {
        self.primaries_changed = true;
        if let Some(name) = self.unload_primary(id) {
            self.update_cluster_catalog(&name);
        }
    }

    /// Removes a zone, readable or not, and returns its name if that is known.
    fn unload_primary(&mut self, id: &str) -> Option<DnsName> {
        let name_if_unreadable = self.primaries.unreadable.remove(id).flatten();
        match self.primaries.remove(id) {
            Some(zone) => Some(zone.head.name.clone()),
            None => name_if_unreadable,
        }
    }

    /// Adds a zone to the cluster's catalog zone (RFC 9432) or removes it, according to whether the cluster's
    /// secondaries should have it. The catalog zone's records are in `self.catalog`, which despite its name
    /// is the name tree of all built-in zones.
    fn update_cluster_catalog(&mut self, name: &DnsName) {
        // The configuration decides whether the catalog zone lists primary zones at all.
        if !self.zones.includes_primaries {
            return;
        }
        let Some(catalog_apex) = &self.zones.catalog else {
            return;
        };
        let Ok((node, member)) = catalog_zone::member(catalog_apex, name) else {
            return;
        };
        // A built-in zone of the same name has the same catalog entry, which must stay.
        let is_listed = self.zones.has_apex(name)
            || self
                .primaries
                .public(name)
                .is_some_and(|zone| zone.is_for_cluster_secondaries());
        let sets = if is_listed { vec![member] } else { Vec::new() };
        if self.catalog.stored(&node) != sets {
            self.catalog.set_records(&node, sets);
        }
    }

    /// Loads every primary zone in the entries, reusing any version that is already loaded.
    pub(super) fn load_primaries(&mut self) {
        let heads: Vec<Entry> = self
            .entries
            .with_prefix(primary::HEADS_PREFIX.as_bytes())
            .collect();
        // These heads come from a full read, so versions in between may have been missed.
        let is_in_order = false;
        for head in &heads {
            self.load_primary(head, is_in_order);
        }
    }

    /// Loads a zone if the entry is its head. `is_in_order` states that this head directly follows the one
    /// that was last loaded.
    pub(super) fn load_primary(&mut self, entry: &Entry, is_in_order: bool) {
        let Some(id) = primary::parse_head_key(&entry.key) else {
            return;
        };
        let builder = ZoneBuilder {
            entries: &self.entries,
            domain: &self.zones.domain,
            sealer: self.sealer.as_deref(),
            signatures: &self.signatures,
            is_in_order,
        };
        let old = self.primaries.by_id.get(id).cloned();
        let build_result = Head::parse(&entry.value)
            .and_then(|head| builder.build(id, head, entry.mod_revision, old.as_deref()));
        self.primaries_changed = true;
        let outcome = match build_result {
            Ok(zone) => {
                if let Some(error) = &zone.unsignable {
                    tracing::error!(zone = zone.reference(), error = %chain(error), "cannot sign the zone; queries with DO set get SERVFAIL");
                }
                let name = zone.head.name.clone();
                self.primaries.insert(Arc::new(zone));
                self.update_cluster_catalog(&name);
                Ok(())
            }
            Err(error) => {
                // Stop serving the zone, but leave it in the catalog zone, so that secondaries keep their copies.
                let name = self.unload_primary(id);
                self.primaries.unreadable.insert(id.to_owned(), name);
                Err(error.into())
            }
        };
        self.record_outcome(&entry.key, outcome);
    }
}
