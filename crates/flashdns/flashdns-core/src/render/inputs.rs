//! The inputs of a rendered zone (the zone as it is sent to secondaries) other than its records and keys.

use std::{collections::BTreeMap, net::IpAddr};

use crate::{dnssec::RESIGN_PERIOD_S, name::DnsName};

/// Maximum number of external ALIAS targets that are resolved for one tree.
pub const MAX_TARGETS: usize = 256;
/// Maximum number of addresses per family that an ALIAS expands to in a transfer.
pub const MAX_ADDRESSES: usize = 16;

/// The signing time and the resolved ALIAS targets. They are stored with the zone, so that a change
/// increments the serial and every server renders the same records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RenderInputs {
    /// The Unix time, in seconds, from which signature validity is derived.
    pub time_s: u64,
    /// The addresses of ALIAS targets outside the tree.
    pub targets: BTreeMap<DnsName, Vec<IpAddr>>,
}

/// Returns the start of the signing period that contains `time_s`, for a zone whose keys were created at
/// `created_s`.
#[must_use]
pub fn period_start_s(created_s: u64, time_s: u64) -> u64 {
    created_s + time_s.saturating_sub(created_s) / RESIGN_PERIOD_S * RESIGN_PERIOD_S
}
