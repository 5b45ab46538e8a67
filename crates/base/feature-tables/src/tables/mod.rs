//! One table for each service. docs/guides/formats.md says how to add a row.

use crate::Feature;

pub mod aegis;
pub mod flaredb;
pub mod flashdns;
pub mod kindling;
pub mod monitor;
pub mod plasmavmc;
pub mod shared;

/// Each service's name and table.
pub const SERVICES: &[(&str, &[Feature])] = &[
    ("all", shared::TABLE),
    ("Aegis", aegis::TABLE),
    ("Chainfire", &[]),
    ("FlareDB", flaredb::TABLE),
    ("FlashDNS", flashdns::TABLE),
    ("Kindling", kindling::TABLE),
    ("monitor", monitor::TABLE),
    ("PlasmaVMC", plasmavmc::TABLE),
];
