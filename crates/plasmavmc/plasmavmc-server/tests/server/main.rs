//! Integration tests of the PlasmaVMC server. They run the real router over TLS, with Debian's etcd as the
//! store and simulated agents that speak the real protocol.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests report failures by panicking"
)]

mod agent;
mod agent_disks;
mod agent_guest;
mod backups;
mod boot_volumes;
mod bridges;
mod contents;
mod conventions;
mod crash;
mod data_guards;
mod devices;
mod dns_relay;
mod dry_run;
mod edge;
mod edits;
mod events;
mod fill;
mod guest;
mod guest_data;
mod hardware;
mod harness;
mod idempotency;
mod image_downloads;
mod images;
mod labels;
mod lifecycle;
mod migration;
mod networks;
mod nics;
mod node_access;
mod openapi;
mod operations;
mod permissions;
mod placement;
mod platform;
mod power_actions;
mod project_images;
mod protection;
mod races;
mod references;
mod refusals;
mod rest;
mod restarts;
mod restore;
mod scale;
mod security;
mod snapshots;
mod takeover;
mod trace;
mod trash;
mod update;
mod volume_crash;
mod volumes;
