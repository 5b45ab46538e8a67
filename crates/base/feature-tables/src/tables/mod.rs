//! One table for each service. docs/guides/formats.md says how to add a row.

use crate::Feature;

pub mod aegis;
pub mod flashdns;
pub mod monitor;
pub mod plasmavmc;

/// Each service's name and table.
pub const SERVICES: &[(&str, &[Feature])] = &[
    ("Aegis", aegis::TABLE),
    ("Chainfire", &[]),
    ("FlareDB", &[]),
    ("FlashDNS", flashdns::TABLE),
    ("Kindling", &[]),
    ("monitor", monitor::TABLE),
    ("PlasmaVMC", plasmavmc::TABLE),
];
