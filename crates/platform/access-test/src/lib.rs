//! Table-driven permission tests for every REST API. A service lists in `tests/permissions.txt` what each
//! request requires, and [`PermissionTest`] sends each row to the real server as a series of callers with
//! different permissions.
//!
//! This crate does not know any service's resources: the table creates them through the API.
//!
//! Entry points: [`PermissionTest`]; [`Table`], whose module describes the format; and [`Chainfire`], for
//! servers that need it.
//!
//! Invariants:
//! - A caller with exactly a row's permissions gets the row's response.
//! - A caller who holds one of those permissions only at the wrong scope is refused. Removing any single
//!   permission check from a server therefore fails a row.
//! - A list that returns items to a row's caller also filters and sorts them.
//! - `tests/completeness.rs` fails if an operation or a permission has no row.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "test support: a panic is the report of a failure"
)]

mod caller;
mod openapi;
mod runner;
pub mod table;
mod transport;

pub use caller::Caller;
pub use openapi::Operations;
pub use runner::PermissionTest;
pub use table::Table;
pub use test_cluster::Chainfire;
pub use transport::Transport;

/// The project that a table's requests address.
pub const PROJECT: &str = "default";
/// Another tenant's project in the same organisation.
pub const OTHER_PROJECT: &str = "other";

/// Reads a file, given its path relative to the repository root.
fn read_repo_file(path: &str) -> String {
    let path = format!("{}/../../../{path}", env!("CARGO_MANIFEST_DIR"));
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("cannot read {path}: {error}"))
}

/// A service with a REST API.
#[derive(Clone, Copy, Debug)]
pub struct Service {
    /// The file name of the service's document in `openapi/`, without the extension.
    pub name: &'static str,
    /// The directory of the server crate, which contains the permission table.
    pub server: &'static str,
}

/// Every service with a REST API.
pub const SERVICES: [Service; 6] = [
    Service {
        name: "aegis",
        server: "crates/aegis/iam-server",
    },
    Service {
        name: "flaredb",
        server: "crates/flaredb/flaredb-gateway",
    },
    Service {
        name: "flashdns",
        server: "crates/flashdns/flashdns-server",
    },
    Service {
        name: "kindling",
        server: "crates/kindling/kindling-server",
    },
    Service {
        name: "monitor",
        server: "crates/monitor/monitor-server",
    },
    Service {
        name: "plasmavmc",
        server: "crates/plasmavmc/plasmavmc-server",
    },
];
