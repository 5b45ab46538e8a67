//! The FlashDNS server: authoritative DNS for Hearth's internal zone, its reverse zones, and projects' primary zones.
//!
//! This crate starts the process and changes zones: the REST and PowerDNS APIs, and dynamic updates. It does not answer
//! queries; `flashdns-nameserver` does.
//!
//! Entry points: [`Config`], [`run`]; [`Server`] to bind the ports first; [`openapi_json`].
//!
//! Invariants: every change is authorized for its caller. No DNS query passes through this crate, because the
//! `release` profile does not optimise it.

mod api;
pub mod server;
mod updates;

pub use api::openapi_json;
pub use api::pdns::names::{from_id as from_powerdns_id, to_id as to_powerdns_id};
pub use flashdns_nameserver::{
    clock::Clock,
    config::{self, Config},
};
pub use server::{Server, StartError, run};
