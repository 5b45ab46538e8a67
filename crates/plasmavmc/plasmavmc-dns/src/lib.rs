//! What PlasmaVMC and FlashDNS exchange: the names published in Chainfire, and the header of a guest's relayed query.
//! `plasmavmc-client` re-exports it. It is a crate of its own so that a change to PlasmaVMC's API does not rebuild FlashDNS.
//!
//! It does not know how VMs run or how queries are answered.
//!
//! Entry points: [`names`] of VMs, external [`addresses`], [`relay`].
//!
//! Invariants: published values only gain optional fields; [`names::PublishedName::key`] and [`names::parse`] agree.

pub mod addresses;
pub mod names;
pub mod relay;
