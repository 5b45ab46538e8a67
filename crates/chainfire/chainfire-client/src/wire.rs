//! The etcd v3 messages and gRPC stubs (client and server), generated from `proto/etcd`.
//!
//! Server stubs live here too so that `chainfire-server` does not compile the same files again.

#![allow(
    clippy::all,
    clippy::pedantic,
    clippy::allow_attributes_without_reason,
    unused_qualifications,
    reason = "generated from proto/etcd, which carries the documentation"
)]

/// All messages and services, as an encoded `FileDescriptorSet`.
pub const DESCRIPTORS: &[u8] = include_bytes!("../generated/etcd.bin");

/// `mvccpb`: stored pairs and events.
pub mod mvccpb {
    include!("../generated/mvccpb.rs");
}

/// `etcdserverpb`: requests, responses, services.
pub mod etcdserverpb {
    include!("../generated/etcdserverpb.rs");
}

/// `authpb`: users, roles, permissions.
pub mod authpb {
    include!("../generated/authpb.rs");
}

/// `v3electionpb`: leader election as a service.
pub mod v3electionpb {
    include!("../generated/v3electionpb.rs");
}

/// `v3lockpb`: locks as a service.
pub mod v3lockpb {
    include!("../generated/v3lockpb.rs");
}
