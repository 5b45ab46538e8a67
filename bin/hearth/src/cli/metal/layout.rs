//! The disk and network flags of `hearth metal approve`.

use std::net::Ipv4Addr;

use clap::Args;
use kindling_client::metal::layout::{BondMode, Layout, RaidLevel};

#[derive(Args)]
pub(crate) struct LayoutArgs {
    /// Second boot disk, which mirrors the first (RAID 1)
    #[arg(long, value_name = "DISK", requires = "disk")]
    mirror: Option<String>,
    /// Disk for the data directory; repeat it for a RAID array
    #[arg(long = "data-disk", value_name = "DISK", requires = "disk")]
    data_disks: Vec<String>,
    /// RAID level of the data disks: raid0, raid1 or raid10 (default: raid1 for two, raid10 for more)
    #[arg(long, value_name = "LEVEL")]
    data_raid: Option<RaidLevel>,
    /// Interfaces to bond with the boot interface, by name or MAC address
    #[arg(long, value_name = "INTERFACE", value_delimiter = ',')]
    bond: Vec<String>,
    /// Bonding mode: 802.3ad (default), active-backup or balance-xor
    #[arg(long, value_name = "MODE")]
    bond_mode: Option<BondMode>,
    /// VLAN of the node's address; requires --address
    #[arg(long, value_name = "ID")]
    vlan: Option<u16>,
    /// Static address, such as 10.0.0.7/24 (default: from DHCP)
    #[arg(long, value_name = "IP/PREFIX")]
    address: Option<String>,
    /// Default gateway (default: from DHCP, or none on a VLAN)
    #[arg(long, value_name = "IP")]
    gateway: Option<Ipv4Addr>,
    /// DNS servers (default: from DHCP)
    #[arg(long, value_name = "IP", value_delimiter = ',')]
    dns: Vec<Ipv4Addr>,
    /// NTP servers (default: from DHCP, else Debian's pool)
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    ntp: Vec<String>,
    /// Console of the installed system, such as ttyS1,115200 (default: the installer's)
    #[arg(long, value_name = "DEVICE")]
    console: Option<String>,
}

impl From<LayoutArgs> for Layout {
    fn from(args: LayoutArgs) -> Self {
        let mut layout = Self::default();
        layout.mirror = args.mirror;
        layout.data_disks = args.data_disks;
        layout.data_raid = args.data_raid;
        layout.bond = args.bond;
        layout.bond_mode = args.bond_mode;
        layout.vlan = args.vlan;
        layout.address = args.address;
        layout.gateway = args.gateway;
        layout.dns = args.dns;
        layout.ntp = args.ntp;
        layout.console = args.console;
        layout
    }
}
