//! kvproto's messages and stubs (client and server), generated from `proto/kvproto`, and our own from `proto/flaredb`.
//!
//! Server stubs live here too so that the servers do not compile the same files again.

#![allow(
    missing_docs,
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

/// Errors of regions.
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

/// Between stores and placement drivers.
pub mod own {
    include!("../generated/hearth.flaredb.v1.rs");
}
