//! The API proxy (`hearthd api`). It serves all REST APIs and the sign-in pages on one HTTPS port by
//! forwarding requests to the services on the same node. It also serves the web console's files.
//!
//! This crate knows nothing about users or permissions. It learns each service's endpoints from its OpenAPI
//! document.
//!
//! Entry points: [`Config`], [`run`], [`run_with_console`].
//!
//! Invariants:
//! - a forwarded request has only the caller's own credentials: services treat `service/api` as anonymous;
//! - a session cookie authenticates only requests from the cluster's own origin, and its token never reaches the browser;
//! - the client address that a service sees is the connection's, or one reported by a trusted proxy;
//! - gRPC and the services' metrics are never forwarded;
//! - bodies are streamed, and a request that reached a service is never sent again;
//! - at most one node has the cluster's floating address;
//! - it stores nothing but the key of that address's holder.

mod backend;
mod catalog;
mod certificate;
mod client_address;
mod cluster;
mod config;
mod console;
mod downloads;
mod floating;
mod forward;
mod merge;
mod routes;
mod server;
mod session;
mod tls;

pub use config::{Api, BackendConfig, Config, TrustedProxy};
pub use console::Asset;
pub use server::{ServerError, run, run_with_console};
