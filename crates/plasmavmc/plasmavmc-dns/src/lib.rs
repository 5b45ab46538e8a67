//! Formats shared by PlasmaVMC and FlashDNS: the names published in Chainfire, and the header of a guest's
//! relayed query.
//!
//! `plasmavmc-client` re-exports this crate. It is separate so that a change to PlasmaVMC's API does not
//! rebuild FlashDNS. It does not know how VMs run or how queries are resolved.
//!
//! Entry points: [`names`] for VMs, [`addresses`] for external addresses, and [`relay`] for relayed queries.
//!
//! Invariants: published values only gain optional fields, and [`names::parse`] accepts every key that
//! [`names::PublishedName::key`] produces.

pub mod addresses;
pub mod names;
pub mod relay;
