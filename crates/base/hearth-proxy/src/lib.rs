//! The API proxy (`hearthd api`): all REST APIs and the sign-in pages on one HTTPS port, forwarded to the services of
//! the same node.
//!
//! What it does not know: any service's endpoints (it reads their OpenAPI documents), users, tokens or permissions.
//!
//! Entry points: [`Config`], [`run`].
//!
//! Invariants:
//! - a forwarded request has only the caller's own credentials: services treat `service/api` as anonymous;
//! - the client address that a service sees is the connection's, or one reported by a trusted proxy;
//! - gRPC and the services' metrics are never forwarded;
//! - bodies are streamed, and a request that reached a service is never sent again;
//! - it stores nothing.

mod backend;
mod catalog;
mod certificate;
mod client_address;
mod cluster;
mod config;
mod forward;
mod merge;
mod routes;
mod server;
mod tls;

pub use config::{Api, BackendConfig, Config, TrustedProxy};
pub use server::{ServerError, run};
