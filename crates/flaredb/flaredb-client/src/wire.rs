//! Generated gRPC messages and stubs: kvproto's from `proto/kvproto`, and FlareDB's own from `proto/flaredb`.
//!
//! The server stubs are here too, so that the server crates do not compile the same files again.

#![allow(
    clippy::all,
    clippy::pedantic,
    clippy::allow_attributes_without_reason,
    unused_qualifications,
    reason = "generated from proto/kvproto and proto/flaredb, which carry the documentation"
)]

/// Stores, regions, peers.
pub mod metapb {
    include!("../generated/metapb.rs");
}

/// Region errors.
pub mod errorpb {
    include!("../generated/errorpb.rs");
}

/// Deadlock detection.
pub mod deadlock {
    include!("../generated/deadlock.rs");
}

/// Requests and responses of stores.
pub mod kvrpcpb {
    include!("../generated/kvrpcpb.rs");
}

/// The stores' service.
pub mod tikvpb {
    include!("../generated/tikvpb.rs");
}

/// The placement driver's service.
pub mod pdpb {
    include!("../generated/pdpb.rs");
}

/// Keyspaces.
pub mod keyspacepb {
    include!("../generated/keyspacepb.rs");
}

/// FlareDB's own protocol between stores, placement drivers and tools.
pub mod own {
    include!("../generated/hearth.flaredb.v1.rs");
}
