//! Commands that create, configure, start and stop the node on this machine.
//!
//! Nodes run only on Linux. Other platforms compile just the modules that the client commands also use.

#[cfg(target_os = "linux")]
mod address;
#[cfg(target_os = "linux")]
mod boot_image;
#[cfg(target_os = "linux")]
pub(crate) mod config;
pub(crate) mod control;
pub(crate) mod database;
#[cfg(target_os = "linux")]
mod default_images;
#[cfg(target_os = "linux")]
pub(crate) mod doctor;
#[cfg(target_os = "linux")]
pub(crate) mod down;
#[cfg(target_os = "linux")]
pub(crate) mod first_vm;
#[cfg(target_os = "linux")]
pub(crate) mod guest_network;
pub(crate) mod health;
#[cfg(target_os = "linux")]
mod host_programs;
#[cfg(target_os = "linux")]
pub(crate) mod init;
#[cfg(target_os = "linux")]
pub(crate) mod join;
pub(crate) mod layout;
#[cfg(target_os = "linux")]
mod merge;
#[cfg(target_os = "linux")]
pub(crate) mod metal;
#[cfg(target_os = "linux")]
mod missing_data;
#[cfg(target_os = "linux")]
mod nix_cache;
pub(crate) mod operator;
pub(crate) mod orphans;
#[cfg(target_os = "linux")]
mod port_probe;
#[cfg(target_os = "linux")]
pub(crate) mod public_address;
#[cfg(target_os = "linux")]
mod quorum_hold;
#[cfg(target_os = "linux")]
pub(crate) mod reset;
#[cfg(target_os = "linux")]
pub(crate) mod services;
#[cfg(target_os = "linux")]
pub(crate) mod sign_in;
pub(crate) mod status;
#[cfg(target_os = "linux")]
mod stop_guests;
#[cfg(target_os = "linux")]
pub(crate) mod supervisor;
mod systemd;
#[cfg(target_os = "linux")]
pub(crate) mod tiny_image;
#[cfg(target_os = "linux")]
pub(crate) mod unit_files;
#[cfg(target_os = "linux")]
pub(crate) mod up;
