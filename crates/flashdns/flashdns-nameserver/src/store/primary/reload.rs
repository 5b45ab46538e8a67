//! Reloads single zones from Chainfire. A dry run of an API request uses this to update its private copy of
//! the zones, which no watch keeps up to date.
//!
//! A zone's head is its metadata record, which lists the runs (immutable batches) that hold its records.

use std::sync::Arc;

use chainfire_client::Client;
use flashdns_core::DnsName;
use hearth_seal::Sealer;

use super::{Head, PrimaryError, PrimaryZones, parse_head_key, run_prefix, zone::ZoneBuilder};
use crate::store::{
    dnssec::Cache,
    entries::{Entries, Entry},
};

impl PrimaryZones {
    /// Reloads a zone from Chainfire if `key` is its head. `is_in_order` states that this head directly
    /// follows the one that was last loaded.
    #[hearth_service::boxed]
    pub async fn reload(
        &mut self,
        client: &Client,
        key: &[u8],
        is_in_order: bool,
        domain: &DnsName,
        sealer: Option<&Sealer>,
    ) -> Result<(), PrimaryError> {
        let Some(id) = parse_head_key(key) else {
            return Ok(());
        };
        let Some(stored) = client.get(key).await? else {
            self.remove(id);
            return Ok(());
        };
        let head = Head::parse(&stored.value)?;
        let old = self.by_id.get(id).cloned();
        // Fetch only the runs that the builder will apply on top of the old version.
        let mut entries = Entries::default();
        for run in &head.runs {
            let is_already_applied =
                is_in_order && old.as_ref().is_some_and(|old| old.head.runs.contains(run));
            if !is_already_applied {
                for part in client.list(run_prefix(id, &run.id)).await?.kvs {
                    entries.insert(Entry::from(part));
                }
            }
        }
        let builder = ZoneBuilder {
            entries: &entries,
            domain,
            sealer,
            signatures: &Cache::new(Default::default()),
            is_in_order,
        };
        let zone = builder.build(id, head, stored.mod_revision, old.as_deref())?;
        self.insert(Arc::new(zone));
        Ok(())
    }
}
