//! Features, used as the documentation describes them.

pub(crate) mod address;
pub(crate) mod bad_input;
pub(crate) mod baseline;
pub(crate) mod ceph;
pub(crate) mod chainfire;
pub(crate) mod cloud_image;
pub(crate) mod etcd_tools;
pub(crate) mod first_start;
pub(crate) mod guest_agent;
mod images;
mod install;
pub(crate) mod machines;
pub(crate) mod main_job;
pub(crate) mod metal;
pub(crate) mod nixos;
pub(crate) mod old_data;
pub(crate) mod openapi;
pub(crate) mod package;
pub(crate) mod rack;
pub(crate) mod rescue;
pub(crate) mod restore;
pub(crate) mod single_service;
pub(crate) mod snapshots;
pub(crate) mod tunnels;
pub(crate) mod upgrade;
pub(crate) mod vm_update;
pub(crate) mod volumes;
