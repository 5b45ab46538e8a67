//! The framework shared by all Hearth servers: configuration files, logging, supervised tasks with ordered
//! shutdown, TLS identities, the HTTP and gRPC listener, channels to other servers, the base REST client, and
//! the mapping from errors to statuses.
//!
//! This crate knows nothing about any service's API, storage or permissions. It authenticates the peer
//! ([`tls::PeerIdentity`]) and leaves authorization to the service.
//!
//! Entry points: [`config::load`], [`telemetry::init`], [`tasks::Tasks`], [`tls::Identity`],
//! [`server::serve`], [`client::channel`], [`rest::RestClient`], [`error::ApiError`], [`health::router`],
//! [`pki::Authority`], [`format::Format`].
//!
//! Invariants:
//! - every task has a name and a kind;
//! - the number of accepted connections is bounded by a named limit;
//! - a TLS request with a client certificate carries its verified `PeerIdentity` and [`machines::PeerNames`],
//!   a plaintext request carries [`tls::Plaintext`], and only this crate sets these extensions;
//! - on a server outside Hearth's PKI ([`external_tls`]), requests carry [`server::ExternalClient`] instead;
//! - peers on a removed machine are never served;
//! - no connection links two [`incarnation`]s of a cluster.

pub mod client;
pub mod clock;
pub mod config;
pub mod error;
pub mod external_tls;
pub mod fail_points;
pub mod format;
pub mod grants;
pub mod health;
pub mod http_client;
pub mod incarnation;
pub mod machines;
pub mod os;
pub mod pki;
mod preface;
pub mod raw;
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

/// Sets [`version`] at program startup. Only the binaries have the version compiled in, so that a new commit
/// does not rebuild any library.
pub fn set_version(version: &'static str) {
    PRODUCT_VERSION.get_or_init(|| version);
}

/// Returns the version and commit of the running program.
#[must_use]
pub fn version() -> &'static str {
    PRODUCT_VERSION.get().unwrap_or(&VERSION)
}
