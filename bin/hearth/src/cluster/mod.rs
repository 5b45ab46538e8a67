//! The node on this machine: creating, configuring, starting and stopping it.

mod address;
mod boot_image;
pub(crate) mod config;
pub(crate) mod control;
pub(crate) mod database;
pub(crate) mod doctor;
pub(crate) mod down;
pub(crate) mod first_vm;
pub(crate) mod guest_network;
pub(crate) mod health;
pub(crate) mod init;
pub(crate) mod join;
pub(crate) mod layout;
pub(crate) mod metal;
mod missing_data;
pub(crate) mod orphans;
mod quorum_hold;
pub(crate) mod reset;
pub(crate) mod services;
pub(crate) mod sign_in;
pub(crate) mod status;
mod stop_guests;
pub(crate) mod supervisor;
mod systemd;
pub(crate) mod tiny_image;
pub(crate) mod unit_files;
pub(crate) mod up;
