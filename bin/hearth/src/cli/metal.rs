//! What can be typed after `hearth metal`.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use hearth_types::Name;
use kindling_client::metal::Mac;

#[derive(Subcommand)]
pub(crate) enum Metal {
    /// Lists the machines that have started from the network
    List,
    /// Shows a machine and its disks
    Show {
        /// Its MAC address
        machine: Mac,
    },
    /// Has a machine installed as a node of the cluster
    Approve {
        /// Its MAC address
        machine: Mac,
        /// The node that it becomes
        #[arg(long = "as", value_name = "NODE")]
        node: Name,
        /// Serial number of the disk to install on; its only one when absent
        #[arg(long, value_name = "SERIAL")]
        disk: Option<String>,
        /// Fingerprint on the machine's console: nothing is approved when another machine waits in its place
        #[arg(long)]
        fingerprint: Option<String>,
        /// Install although the disk holds something: all of it is lost then
        #[arg(long)]
        wipe: bool,
    },
    /// Takes an approval back; a disk that was installed on is erased at the machine's next start from the network
    Wipe {
        /// Its MAC address
        machine: Mac,
    },
    /// Forgets a machine, until it starts from the network again
    Forget {
        /// Its MAC address
        machine: Mac,
    },
    /// Prints what a machine has reported of its installation
    Log {
        /// Its MAC address
        machine: Mac,
    },
    /// Follows the installation of a machine, or of all, until they are nodes of the cluster
    Watch {
        /// Its MAC address
        machine: Option<Mac>,
    },
    /// Lets machines start from the network here, and installs them from these files (`./hearth metal image` makes them)
    Publish {
        /// Folder with kernel, initrd and system.tar.gz
        folder: PathBuf,
        /// More of the machines' kernel command lines
        #[arg(long, default_value = "console=tty0 console=ttyS0,115200")]
        kernel_args: String,
    },
    /// Prints a configuration of dnsmasq for the machines' link: addresses, and where they start from
    Dhcp(Dhcp),
}

#[derive(Args)]
pub(crate) struct Dhcp {
    /// Network interface of the link
    #[arg(long)]
    pub(crate) interface: String,
    /// First address for machines
    #[arg(long, required_unless_present = "proxy")]
    pub(crate) first: Option<Ipv4Addr>,
    /// Last address for machines
    #[arg(long, required_unless_present = "proxy")]
    pub(crate) last: Option<Ipv4Addr>,
    /// Another DHCP server gives out the addresses, and is left as it is: only say where to start from
    #[arg(long, conflicts_with_all = ["first", "last", "router", "dns"])]
    pub(crate) proxy: bool,
    /// Do not print it: run dnsmasq with it, as one of this machine's processes from now on
    #[arg(long)]
    pub(crate) serve: bool,
    /// Their way to other networks, if there is one
    #[arg(long)]
    pub(crate) router: Option<Ipv4Addr>,
    /// Name server for them
    #[arg(long)]
    pub(crate) dns: Option<Ipv4Addr>,
}
