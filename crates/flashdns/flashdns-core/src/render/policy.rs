//! When the signatures of a rendered zone begin and end.
//!
//! A secondary's signatures are deleted byte for byte in an IXFR, perhaps by another release. Changing these rules costs every
//! secondary a full transfer.

use super::period_start_s;
use crate::{
    dnssec::{BEHIND_S, Denial, LEFT_S, PERIOD_S, Terms, denial::negative_ttl, nsec3, stable_hash},
    rr::Rtype,
    serial,
    tree::Snapshot,
    wire::u32_at,
};

/// A name is signed again after this many periods. In each period, one such share of the names is.
const CYCLE: u64 = 14;
/// The longest SOA expire time that signatures outlast.
const MAX_EXPIRE_S: u64 = 365 * 86_400;

/// What all signatures of a zone depend on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Policy {
    pub(super) fingerprint: u64,
    pub(super) nsec3: Option<nsec3::Params>,
    pub(super) denial_ttl_s: u32,
    made_s: u64,
    expire_s: u64,
}

impl Policy {
    /// `None`: the zone is not signed.
    pub(super) fn of(tree: &Snapshot, apex: &[u8]) -> Option<Self> {
        let zone = tree.signing.get(apex)?;
        let soa = tree.node(apex)?.set(Rtype::SOA)?;
        let data = soa.rdatas().next()?;
        Some(Self {
            fingerprint: zone.fingerprint,
            nsec3: match zone.denial() {
                Denial::Nsec3(params) => Some(params.clone()),
                Denial::Compact | Denial::Nsec => None,
            },
            denial_ttl_s: negative_ttl(soa.ttl_s, data),
            made_s: zone.made_s,
            expire_s: u64::from(u32_at(data, data.len().checked_sub(8)?)?).clamp(LEFT_S, MAX_EXPIRE_S),
        })
    }

    /// The start of the period that a version of the zone is signed for.
    pub(super) fn period_s(&self, tree: &Snapshot) -> u64 {
        period_start_s(self.made_s, tree.inputs().map_or(0, |inputs| inputs.time_s))
    }

    /// Whether all signatures of that version are valid now, and for two more periods.
    pub(super) fn is_valid(&self, tree: &Snapshot, now_s: u64) -> bool {
        let period_s = self.period_s(tree);
        (period_s.saturating_sub(BEHIND_S)..period_s.saturating_add(self.expire_s)).contains(&now_s)
    }

    /// When a signature is replaced, it is still valid for the SOA's expire time and one period.
    pub(super) fn terms(&self, tree: &Snapshot, name: &[u8]) -> Terms {
        let period_s = self.period_s(tree);
        let age = (period_s / PERIOD_S + stable_hash(name.iter()) % CYCLE) % CYCLE;
        let start_s = period_s.saturating_sub(age * PERIOD_S);
        Terms {
            inception: serial::from_revision(start_s.saturating_sub(BEHIND_S)),
            expiration: serial::from_revision(start_s.saturating_add((CYCLE + 1) * PERIOD_S + self.expire_s)),
            is_deterministic: true,
        }
    }
}
