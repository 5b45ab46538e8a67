//! The frame that every Hearth server stands in: configuration files, logging, supervised tasks and ordered shutdown,
//! TLS identities, the HTTP and gRPC listener, channels to other servers, the client under our REST interfaces' typed ones, and the one place
//! that turns errors into statuses.
//!
//! What it does not know: any service's API, storage, or rights. It carries who the peer is ([`tls::PeerIdentity`]);
//! what that peer may do is the service's business.
//!
//! Entry points: [`config::load`], [`telemetry::init`], [`tasks::Tasks`], [`tls::Identity`], [`server::serve`],
//! [`client::channel`], [`rest::RestClient`], [`error::ApiError`], [`health::router`], [`pki::Authority`],
//! [`format::Format`].
//!
//! Invariants: no task runs without a name and a kind; no connection is accepted beyond a named limit; a request that
//! came over TLS with a client certificate carries its verified `PeerIdentity` and [`machines::PeerNames`], one that came
//! in plain text carries [`tls::Plaintext`], and nothing but this crate puts them there; nobody is served whose machine
//! was removed; no connection joins two [`incarnation`]s of a cluster.
//! A server outside Hearth's PKI ([`external_tls`]) gets [`server::ExternalClient`] instead.

pub mod client;
pub mod clock;
pub mod config;
pub mod error;
pub mod external_tls;
pub mod fail_points;
pub mod format;
pub mod grants;
pub mod health;
pub mod incarnation;
pub mod machines;
pub mod os;
pub mod pki;
mod preface;
pub mod rest;
pub mod server;
pub mod socket;
mod sync_arc;
pub mod tasks;
pub mod telemetry;
pub mod tls;
pub mod volatile;

pub use hearth_macros::boxed;
pub use sync_arc::SyncArc;

/// The version of the crates and of the OpenAPI documents. Users see [`version`].
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

static PRODUCT_VERSION: std::sync::OnceLock<&str> = std::sync::OnceLock::new();

/// Sets [`version`] at a program's start. Only the programs have it compiled in, so a new commit rebuilds no library.
pub fn set_version(version: &'static str) {
    PRODUCT_VERSION.get_or_init(|| version);
}

/// The version and commit of the running program.
#[must_use]
pub fn version() -> &'static str {
    PRODUCT_VERSION.get().unwrap_or(&VERSION)
}
