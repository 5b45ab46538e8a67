//! Inception and expiration times of the signatures in a rendered zone.
//!
//! A rendered zone is the zone as secondaries receive it. Its signatures depend not on the clock, but on the
//! signing time that is stored with the zone, in `Snapshot::inputs`. That time advances in periods of
//! [`RESIGN_PERIOD_S`], counted from the creation of the keys.
//!
//! An IXFR must reproduce a secondary's old signatures byte for byte to delete them, and may be served by a
//! different release than the one that created them. Changing these rules forces a full transfer on every
//! secondary.

use super::period_start_s;
use crate::{
    dnssec::{
        Denial, INCEPTION_OFFSET_S, MIN_REMAINING_VALIDITY_S, RESIGN_PERIOD_S, SignatureMethod,
        SignatureParams, denial::negative_ttl, nsec3, stable_hash,
    },
    rr::Rtype,
    serial,
    tree::Snapshot,
    wire::u32_at,
};

/// Number of periods after which a name is signed again. Each period renews an equal share of the names.
const RENEWAL_CYCLE_PERIODS: u64 = 14;
/// Upper bound on the SOA expire time that is added to a signature's lifetime.
const MAX_EXPIRE_S: u64 = 365 * 86_400;

/// The parameters that all signatures of a zone depend on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SigningPolicy {
    /// A hash of the zone's name and its signing keys.
    pub(super) fingerprint: u64,
    pub(super) nsec3: Option<nsec3::Params>,
    pub(super) denial_ttl_s: u32,
    keys_created_s: u64,
    /// The SOA expire time, within bounds. A secondary may serve the zone this long without a transfer.
    expire_s: u64,
}

impl SigningPolicy {
    /// Returns `None` if the zone is not signed.
    pub(super) fn for_zone(tree: &Snapshot, apex: &[u8]) -> Option<Self> {
        let zone = tree.signing.get(apex)?;
        let soa = tree.node(apex)?.set(Rtype::SOA)?;
        let soa_rdata = soa.rdatas().next()?;
        // SOA RDATA ends with the 32-bit fields EXPIRE and MINIMUM.
        let soa_expire_s = u32_at(soa_rdata, soa_rdata.len().checked_sub(8)?)?;
        Some(Self {
            fingerprint: zone.fingerprint,
            nsec3: match zone.denial() {
                Denial::Nsec3(params) => Some(params.clone()),
                Denial::Compact | Denial::Nsec => None,
            },
            denial_ttl_s: negative_ttl(soa.ttl_s, soa_rdata),
            keys_created_s: zone.keys_created_s,
            expire_s: u64::from(soa_expire_s).clamp(MIN_REMAINING_VALIDITY_S, MAX_EXPIRE_S),
        })
    }

    /// Returns the start of the signing period for this version of the zone.
    pub(super) fn period_s(&self, tree: &Snapshot) -> u64 {
        let signing_time_s = tree.inputs().map_or(0, |inputs| inputs.time_s);
        period_start_s(self.keys_created_s, signing_time_s)
    }

    /// Returns whether all signatures of this version are valid at `now_s` and for two more periods. The
    /// bounds follow from [`Self::signature_terms`], for the newest and the oldest possible signature.
    pub(super) fn is_valid(&self, tree: &Snapshot, now_s: u64) -> bool {
        let period_s = self.period_s(tree);
        let latest_inception_s = period_s.saturating_sub(INCEPTION_OFFSET_S);
        let usable_until_s = period_s.saturating_add(self.expire_s);
        (latest_inception_s..usable_until_s).contains(&now_s)
    }

    /// Returns the validity period for the signatures of `name`. A hash of the name spreads renewals over the
    /// cycle. When a signature is replaced, it is still valid for the SOA expire time plus one period.
    pub(super) fn signature_terms(&self, tree: &Snapshot, name: &[u8]) -> SignatureParams {
        let period_s = self.period_s(tree);
        let period_number = period_s / RESIGN_PERIOD_S;
        let stagger_periods = stable_hash(name.iter()) % RENEWAL_CYCLE_PERIODS;
        let periods_since_renewal = (period_number + stagger_periods) % RENEWAL_CYCLE_PERIODS;
        let renewed_at_s = period_s.saturating_sub(periods_since_renewal * RESIGN_PERIOD_S);
        let lifetime_s = (RENEWAL_CYCLE_PERIODS + 1) * RESIGN_PERIOD_S + self.expire_s;
        // Signature times are truncated to 32 bits, like serial numbers (RFC 4034, 3.1.5).
        SignatureParams {
            inception: serial::from_revision(renewed_at_s.saturating_sub(INCEPTION_OFFSET_S)),
            expiration: serial::from_revision(renewed_at_s.saturating_add(lifetime_s)),
            method: SignatureMethod::Deterministic,
        }
    }
}

impl Snapshot {
    /// Returns whether the signing time is in the future, which means that a wrong clock set it.
    #[must_use]
    pub fn is_signing_time_in_future(&self, now_s: u64) -> bool {
        let Some(inputs) = self.inputs() else {
            return false;
        };
        let mut usable_zones = self.signing.values().filter(|zone| zone.can_sign(now_s));
        usable_zones
            .any(|zone| period_start_s(zone.keys_created_s, inputs.time_s) > now_s + INCEPTION_OFFSET_S)
    }

    /// Returns whether a new signing period has begun since the signing time in the inputs.
    #[must_use]
    pub fn is_resigning_due(&self, now_s: u64) -> bool {
        let Some(inputs) = self.inputs() else {
            return false;
        };
        self.signing.values().any(|zone| {
            let signed_period_s = period_start_s(zone.keys_created_s, inputs.time_s);
            let current_period_s = period_start_s(zone.keys_created_s, now_s);
            signed_period_s < current_period_s
        })
    }
}
