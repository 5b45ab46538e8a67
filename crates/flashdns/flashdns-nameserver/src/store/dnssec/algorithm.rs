//! The stored form of an algorithm rollover.

use flashdns_core::dnssec::algorithm::{Rollover, Stage};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
#[serde(remote = "Stage", rename_all = "snake_case")]
enum StageFields {
    NewSignatures,
    NewKeys,
    OldSignatures,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Rollover", deny_unknown_fields)]
struct RolloverFields {
    ksk: u16,
    zsk: u16,
    old_signer: u16,
    #[serde(with = "StageFields")]
    stage: Stage,
    since_s: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredRollover(#[serde(with = "RolloverFields")] pub(super) Rollover);
