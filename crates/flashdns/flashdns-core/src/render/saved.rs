//! Carries a zone's signatures over a restart or a reload.
//!
//! ```text
//!   fingerprint of the keys u64 | the NSEC3 parameters' length u16 | NSEC3 parameters | rows (see `node`)
//! ```
//! A saved signature is used only if its keys, its records and its validity period are those of the current
//! version. Saved bytes of any age are therefore safe to restore.

use std::sync::Arc;

use super::{NewSignatures, RenderedZone, has_usable_keys, newest_complete, policy::SigningPolicy};
use crate::{name::DnsName, node, tree::Snapshot};

impl SigningPolicy {
    /// Encodes what signatures depend on besides their records and validity period.
    fn header(&self) -> Vec<u8> {
        // The parameters determine the owner of each NSEC3 record.
        let nsec3 = self
            .nsec3
            .as_ref()
            .map(|params| params.rdata())
            .unwrap_or_default();
        let nsec3_length = nsec3.len() as u16;
        [
            &self.fingerprint.to_be_bytes()[..],
            &nsec3_length.to_be_bytes(),
            &nsec3,
        ]
        .concat()
    }
}

impl RenderedZone {
    /// Fills the row cache of a new rendering. Names that need a new signature stay pending.
    fn restore(&mut self, rows: &[u8]) {
        for row in node::rows(rows) {
            if self.pending.contains(row.name()) {
                self.cached_rows.put_row(row);
            }
        }
        let names: Vec<DnsName> = std::mem::take(&mut self.pending).into_iter().collect();
        for name in names {
            match self.render_row(&name, NewSignatures::Fail) {
                Ok(sets) => self.cached_rows.put(&name, &sets),
                Err(_) => drop(self.pending.insert(name)),
            }
        }
    }
}

impl Snapshot {
    /// Encodes the signatures of the last completely signed version, if the zone serves its chain.
    #[must_use]
    pub fn save_signatures(&self) -> Option<Vec<u8>> {
        let cached = self.rendered.as_ref()?.load_full();
        let complete = newest_complete(&cached)?;
        let mut bytes = complete.policy.as_ref()?.header();
        let rows = complete.cached_rows.nodes();
        for row in rows.filter(|row| row.sets().next().is_some()) {
            bytes.extend_from_slice(row.row());
        }
        Some(bytes)
    }

    /// Returns whether [`Self::sign_ahead`] or [`Self::restore_signatures`] has filled the render cache.
    #[must_use]
    pub fn has_cached_signatures(&self) -> bool {
        self.rendered
            .as_ref()
            .is_some_and(|cache| !cache.load().is_empty())
    }

    /// Fills an empty render cache from `previous`, which is the same zone before it was loaded again.
    /// Signatures of other keys are left out, because validators may no longer trust those keys.
    pub fn inherit_signatures(&self, previous: &Self) {
        if let Some(cache) = &self.rendered
            && let Some(previous_cache) = &previous.rendered
            && !self.has_cached_signatures()
        {
            let mut renderings = Vec::clone(&previous_cache.load());
            renderings.retain(|rendering| self.signing.values().any(|zone| rendering.has_keys_of(zone)));
            cache.store(Arc::new(renderings));
        }
    }

    /// Fills an empty render cache from the bytes of [`Self::save_signatures`]. Signs nothing.
    pub fn restore_signatures(&self, saved: &[u8]) {
        let Some(cache) = self.rendered.as_ref().filter(|_| !self.has_cached_signatures()) else {
            return;
        };
        for zone in self.signing.values().filter(|zone| has_usable_keys(zone)) {
            let policy = SigningPolicy::for_zone(self, zone.apex().wire());
            if let Some(rows) = policy.and_then(|policy| saved.strip_prefix(&policy.header()[..])) {
                let mut rendering = RenderedZone::for_zone(self, zone.apex());
                rendering.restore(rows);
                cache.store(Arc::new(vec![rendering]));
            }
        }
    }
}
