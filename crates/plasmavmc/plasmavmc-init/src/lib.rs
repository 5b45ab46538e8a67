//! `hearth-init`, the first process of a VM that runs a container image, and what it shares with its host.
//!
//! The program is in `guest/`. It is linked statically and embedded in `plasmavmc-hypervisor`, so a guest always
//! starts with the init of its node's release. This crate knows nothing of hypervisors or the control plane.
//!
//! Entry points: [`InitConfig`] says what to run; [`exchange`] carries it to the guest, and the output back.
//!
//! A guest has these disks, in this order:
//!
//! | disk | contents |
//! |---|---|
//! | [`LAYER_DISK`] | the VM's root disk: ext4 with the changes to the image |
//! | [`IMAGE_DISK`] | the image, a read-only SquashFS that all of its VMs share |
//! | [`EXCHANGE_DISK`] | see [`exchange`] |
//! | further disks | the VM's volumes |
//!
//! Invariants: a disk is formatted only if it is blank. The host trusts nothing that it reads from a guest.

pub mod accounts;
pub mod exchange;

use std::net::{Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};

pub const LAYER_DISK: &str = "/dev/vda";
pub const IMAGE_DISK: &str = "/dev/vdb";
pub const EXCHANGE_DISK: &str = "/dev/vdc";
/// The vsock port of the guest agent, under hypervisors that have no virtio serial port.
pub const AGENT_VSOCK_PORT: u32 = 1024;

/// What the init runs, and how it sets up the guest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitConfig {
    pub hostname: String,
    pub command: Vec<String>,
    /// `NAME=VALUE` entries.
    pub env: Vec<String>,
    /// `USER[:GROUP]`, by name or number. Empty means root.
    pub user: String,
    pub working_dir: String,
    /// The name or number of the signal that the power button sends to the command. Empty means `SIGTERM`.
    pub stop_signal: String,
    /// Whether the command blocks, instead of overwriting output that no reader has acknowledged.
    pub waits_for_reader: bool,
    pub network: Option<InitNetwork>,
    pub mounts: Vec<InitMount>,
}

/// The settings of `eth0`. They are static, because DHCP would delay the command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitNetwork {
    pub address: Ipv4Addr,
    pub prefix_length: u8,
    pub gateway: Ipv4Addr,
    pub resolver: Ipv4Addr,
    pub search_domain: String,
    pub mtu: u16,
    /// Routes for IPv6 come from router advertisements.
    pub ipv6_address: Option<Ipv6Addr>,
}

/// Where a volume's file system is mounted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitMount {
    /// The volume's position among the VM's volumes.
    pub volume: u8,
    pub path: String,
    pub read_only: bool,
}

impl InitMount {
    #[must_use]
    pub fn device(&self) -> String {
        format!("/dev/vd{}", char::from(b'd'.saturating_add(self.volume)))
    }
}
