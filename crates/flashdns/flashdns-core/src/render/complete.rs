//! Chooses the version of a zone that answers DNSSEC queries.
//!
//! A zone that serves its chain signs nothing for a query. After a change, it therefore answers from its last
//! completely signed version until the signer has caught up. Only a primary zone serves its chain, and it is the only
//! zone of its tree.

use super::{RenderedZone, newest_complete};
use crate::tree::Snapshot;

impl Snapshot {
    /// Returns whether the tree's zone proves nonexistence with its precomputed chain.
    #[must_use]
    pub fn serves_chain(&self) -> bool {
        self.signing.values().any(|zone| zone.serves_chain)
    }

    /// Returns the version of this tree that answers a DNSSEC query at `now_s`, and its renderings. `cached` is the
    /// content of the render cache.
    pub(crate) fn signed_version<'a>(
        &'a self,
        cached: &'a [RenderedZone],
        now_s: u64,
    ) -> (&'a Self, &'a [RenderedZone]) {
        match newest_complete(cached) {
            Some(complete)
                if !complete.matches_version(self) && self.serves_chain() && complete.is_valid(now_s) =>
            {
                (&complete.source, std::slice::from_ref(complete))
            }
            _ => (self, cached),
        }
    }

    /// Returns the serial of the version that answers DNSSEC queries at `now_s`.
    #[must_use]
    pub fn signed_serial(&self, now_s: u64) -> u32 {
        let Some(cache) = &self.rendered else {
            return self.serial;
        };
        let cached = cache.load();
        let (version, _) = self.signed_version(&cached, now_s);
        version.serial
    }
}
