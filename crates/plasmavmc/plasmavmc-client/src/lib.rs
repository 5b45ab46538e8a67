//! What others need to talk to PlasmaVMC: the REST wire types, a typed client for them, the node agent's
//! protocol and the published names of running VMs.
//!
//! It does not know how the server stores anything, how it places a VM, or how an agent makes one run.
//!
//! Entry points: [`PlasmaClient`] for people's tools, [`agent`] for the node agent and the server,
//! [`names`] for whoever serves the names of running VMs, [`relay`] for whoever answers guests' questions about names,
//! [`events`] for whoever follows a project.
//!
//! Invariants: wire types only ever gain optional fields; [`names::PublishedName::key`] and
//! [`names::parse`] agree with each other.

/// The node agent's protocol (`proto/hearth/agent/v1/agent.proto`): messages, client and server stubs.
#[allow(
    missing_docs,
    missing_debug_implementations,
    unreachable_pub,
    unused_qualifications,
    clippy::all,
    clippy::allow_attributes_without_reason,
    reason = "generated code"
)]
pub mod agent {
    include!("../generated/hearth.agent.v1.rs");
}

pub mod backups;
pub mod bridges;
pub mod checksum;
mod console;
pub mod contents;
pub mod devices;
pub mod edge;
pub mod events;
pub mod guard;
pub mod guest;
pub mod hardware;
pub mod host;
pub mod image_catalog;
pub mod images;
pub mod maintenance;
pub mod metrics;
mod network_types;
pub mod networks;
pub mod nics;
mod orphan_types;
pub mod overlay;
pub mod replication;
mod rest;
mod rest_networks;
mod rest_operations;
mod rest_orphans;
mod rest_placement;
mod rest_security;
mod rest_volumes;
mod security_types;
pub mod settings;
pub mod snapshots;
pub mod sparse;
pub mod startup;
pub mod storage;
mod tolerance;
pub mod trace;
pub mod trash;
pub mod types;
pub mod update;
mod usage_types;
pub mod vm_transfer;
mod volume_types;

pub use console::Console;
pub use plasmavmc_dns::{names, relay};
pub use rest::{
    ClientError, ImageUpload, KEY_HEADER, PlasmaClient, StaticToken, TokenProvider, digest_of, tls_from_ca,
};
pub use tolerance::TOLERANCE;
