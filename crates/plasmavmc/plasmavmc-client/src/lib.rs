//! Client library for PlasmaVMC: the REST wire types, a typed REST client, the node agent's protocol, and the
//! published DNS names of running VMs.
//!
//! This crate does not know how the server stores state or places VMs, or how an agent runs them.
//!
//! Entry points:
//! - [`PlasmaClient`] for user-facing tools
//! - [`agent`] for the node agent and the server
//! - [`names`] for DNS servers that serve the names of running VMs
//! - [`relay`] for resolvers that answer guests' DNS queries
//! - [`events`] for clients that follow a project's events
//!
//! Invariants: wire types change only by gaining optional fields, and [`names::parse`] accepts the keys that
//! [`names::PublishedName::key`] produces.

/// The node agent's protocol (`proto/hearth/agent/v1/agent.proto`): messages, client and server stubs.
#[allow(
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
pub mod container;
pub mod contents;
pub mod current_usage;
mod deprecated;
pub mod devices;
pub mod disks;
pub mod edge;
pub mod events;
pub mod groups;
pub mod guard;
pub mod guest;
pub mod hardware;
pub mod host;
pub mod image_catalog;
pub mod images;
pub mod integrity;
pub mod labels;
pub mod maintenance;
pub mod metrics;
pub mod migration;
mod network_types;
pub mod networks;
pub mod nic_device;
pub mod nics;
mod orphan_types;
pub mod overlay;
pub mod removal;
pub mod replication;
mod rest;
mod rest_images;
mod rest_networks;
mod rest_operations;
mod rest_orphans;
mod rest_placement;
mod rest_security;
mod rest_vms;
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
pub mod warm_import;

pub use console::Console;
pub use plasmavmc_dns::{names, relay};
pub use rest::{ClientError, IDEMPOTENCY_KEY_HEADER, PlasmaClient, StaticToken, TokenProvider, tls_from_ca};
pub use rest_images::{ImageUpload, digest_of};
pub use tolerance::TOLERANCE;

#[expect(deprecated, reason = "former names stay at their paths")]
pub use deprecated::KEY_HEADER;
