//! Arguments of `hearth metal`.

pub(crate) mod bmc;
mod layout;
pub(crate) mod os;

use std::net::Ipv4Addr;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use hearth_types::Name;
use kindling_client::metal::Mac;

use self::layout::LayoutArgs;
use super::node::JoinRoles;

pub(crate) const DEFAULT_KERNEL_ARGS: &str = "console=tty0 console=ttyS0,115200";

#[derive(Subcommand)]
pub(crate) enum Metal {
    /// List the machines that have booted from the network
    List,
    /// Show a machine with its disks and network interfaces
    Show {
        /// Its MAC address
        machine: Mac,
    },
    /// Approve a machine for installation as a node
    Approve {
        /// Its MAC address
        machine: Mac,
        /// Name of the new node
        #[arg(long = "as", value_name = "NODE")]
        node: Name,
        /// Serial number, WWID or path of the boot disk, as `hearth metal show` lists it (default: the only disk)
        #[arg(long, value_name = "DISK")]
        disk: Option<String>,
        /// Approve only if the machine's console shows this fingerprint
        #[arg(long)]
        fingerprint: Option<String>,
        /// Overwrite disks that are not empty
        #[arg(long)]
        wipe: bool,
        #[command(flatten)]
        roles: JoinRoles,
        #[command(flatten)]
        layout: Box<LayoutArgs>,
    },
    /// Withdraw an approval; installed disks are erased at the next network boot
    Wipe {
        /// Its MAC address
        machine: Mac,
    },
    /// Remove a machine from the list until its next network boot
    Forget {
        /// Its MAC address
        machine: Mac,
    },
    #[command(flatten)]
    Bmc(bmc::BmcCommand),
    /// Print a machine's installation log
    Log {
        /// Its MAC address
        machine: Mac,
    },
    /// Follow the installation of one or all machines
    Watch {
        /// Its MAC address
        machine: Option<Mac>,
    },
    /// Serve the installer that `./hearth metal image` or `nix build ./nix#netboot` built
    Publish {
        /// Directory with kernel, initrd and system.tar.gz, or with NixOS's netboot.ipxe
        #[arg(value_name = "DIRECTORY")]
        folder: PathBuf,
        /// Extra kernel arguments
        #[arg(long, default_value = DEFAULT_KERNEL_ARGS)]
        kernel_args: String,
    },
    /// Print or run a dnsmasq configuration for DHCP and PXE
    Dhcp(Dhcp),
    /// Show and update the operating system of installed nodes
    #[command(subcommand)]
    Os(os::Os),
}

#[derive(Args)]
pub(crate) struct Dhcp {
    /// Directory with iPXE's `undionly.kpxe` and `snponly.efi` (default: that of the system's package)
    #[arg(long, value_name = "DIRECTORY", value_parser = parse_tftp_root)]
    pub(crate) ipxe_dir: Option<String>,
    /// Network interface to serve
    #[arg(long)]
    pub(crate) interface: String,
    /// First address of the DHCP range
    #[arg(long, required_unless_present = "proxy")]
    pub(crate) first: Option<Ipv4Addr>,
    /// Last address of the DHCP range
    #[arg(long, required_unless_present = "proxy")]
    pub(crate) last: Option<Ipv4Addr>,
    /// Proxy DHCP: leave addresses to an existing DHCP server
    #[arg(long, conflicts_with_all = ["first", "last", "router", "dns"])]
    pub(crate) proxy: bool,
    /// Run dnsmasq as one of this machine's services instead of printing the configuration
    #[arg(long)]
    pub(crate) serve: bool,
    /// Default gateway
    #[arg(long)]
    pub(crate) router: Option<Ipv4Addr>,
    /// DNS server
    #[arg(long)]
    pub(crate) dns: Option<Ipv4Addr>,
}

/// Accepts only plain absolute paths, because the value is written into dnsmasq's configuration.
fn parse_tftp_root(text: &str) -> Result<String, &'static str> {
    let is_plain = text.starts_with('/')
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "/._-+".contains(c));
    if !is_plain {
        return Err("use an absolute path of letters, digits and `/._-+`");
    }
    Ok(text.to_owned())
}
