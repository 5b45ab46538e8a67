//! The stored zones of FlashDNS, and everything that answers DNS messages. This crate is separate from
//! `flashdns-server` so that it can be compiled with more optimisation.
//!
//! It watches Chainfire for records and for the names of running VMs (`store`). Every batch of changes becomes a new
//! immutable snapshot that all listeners answer from (`listener`). The state is also saved to disk, so a server that starts
//! without Chainfire still answers. Zone transfers and secondary zones are in `transfer`; queries for other names are
//! forwarded for configured clients (`forward`).
//!
//! It does not know how VMs are run (it sees `plasmavmc_dns::names` only), who has which permissions (it asks
//! `iam-client`), or how a response is built (`flashdns-core`).
//!
//! Entry points: [`context::ServerContext`]; the tasks of [`listener`], [`store`] and [`transfer`].
//!
//! Invariants:
//! - Answering depends only on the published snapshot: not on Chainfire, Aegis or the disk.
//! - One task (`store::state_task`) owns the state; the watch and the API reach it over one bounded queue.
//! - What is served, including the serial, is a function of Chainfire's contents, so all servers agree.
//! - Secrets are stored in Chainfire only in encrypted form.
//! - Until the state is loaded every query is refused, so no resolver caches a wrong NXDOMAIN.

#![expect(missing_debug_implementations, reason = "public only for flashdns-server")]

pub mod catalog_zone;
pub mod client;
pub mod clock;
pub mod config;
pub mod context;
pub mod dnstap;
pub mod forward;
mod header;
pub mod listener;
pub mod match_list;
pub mod metrics;
pub mod model;
pub mod network;
mod priority;
mod rotation;
pub mod store;
pub mod transfer;
mod tsig;
pub mod update_limits;
pub mod update_queue;
pub mod update_sources;
pub mod zones;
