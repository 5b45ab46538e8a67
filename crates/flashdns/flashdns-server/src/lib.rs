//! The FlashDNS server: authoritative DNS for Hearth's internal zone, its reverse zones, and projects' primary zones.
//!
//! It watches Chainfire for records and for the names of running VMs (`store`). Every batch of changes becomes a new
//! immutable snapshot that all listeners answer from (`listener`). The state is also saved to disk, so a server that starts
//! without Chainfire still answers. Zone transfers and secondary zones are in `transfer`; queries for other names are
//! forwarded for configured clients (`forward`).
//!
//! It does not know how VMs are run (it sees `plasmavmc_dns::names` only), who has which permissions (it asks
//! `iam-client`), or how a response is built (`flashdns-core`).
//!
//! Entry points: [`Config`], [`run`]; [`Server`] to bind the ports first; [`openapi_json`].
//!
//! Invariants:
//! - Answering depends only on the published snapshot: not on Chainfire, Aegis or the disk.
//! - One task (`store::state_task`) owns the state; the watch and the API reach it over one bounded queue.
//! - What is served, including the serial, is a function of Chainfire's contents, so all servers agree.
//! - Secrets are stored in Chainfire only in encrypted form.
//! - Until the state is loaded every query is refused, so no resolver caches a wrong NXDOMAIN.

mod api;
mod client;
mod clock;
pub mod config;
mod context;
mod dnstap;
mod forward;
mod listener;
mod metrics;
mod model;
mod network;
pub mod server;
mod store;
mod transfer;
mod tsig;
mod update_limits;
mod updates;
mod zones;

pub use api::openapi_json;
pub use clock::Clock;
pub use config::Config;
pub use listener::certificate::CertificateError;
pub use network::NetworkTextError;
pub use server::{Server, StartError, run};
pub use zones::ZoneError;
