//! Arguments of the `hearth metal` commands that use a machine's BMC.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use kindling_client::metal::Mac;

#[derive(Subcommand)]
pub(crate) enum BmcCommand {
    /// Manage the BMCs (Redfish) that control machines' power
    #[command(subcommand)]
    Bmc(Bmc),
    /// Show or change a machine's power state
    #[command(subcommand)]
    Power(Power),
    /// Set the device of a machine's next boot, without restarting it
    Boot {
        /// Its MAC address
        machine: Mac,
        /// The network (PXE), its disk, or `none` to clear the override
        device: BootDevice,
    },
}

#[derive(Subcommand)]
pub(crate) enum Bmc {
    /// Register a machine's BMC
    Add {
        /// MAC address that the machine boots from the network with
        machine: Mac,
        /// The BMC's HOST or HOST:PORT
        #[arg(long)]
        address: String,
        /// User name on the BMC
        #[arg(long)]
        username: String,
        #[command(flatten)]
        options: BmcOptions,
    },
    /// List the registered BMCs
    List,
    /// Show a machine's BMC
    Show {
        /// The machine's MAC address
        machine: Mac,
    },
    /// Change a machine's BMC; a new address, CA or fingerprint needs the password again
    Update {
        /// The machine's MAC address
        machine: Mac,
        /// The BMC's HOST or HOST:PORT
        #[arg(long)]
        address: Option<String>,
        /// User name on the BMC
        #[arg(long)]
        username: Option<String>,
        #[command(flatten)]
        options: BmcOptions,
    },
    /// Delete a machine's BMC record and its password
    Delete {
        /// The machine's MAC address
        machine: Mac,
    },
}

#[derive(Args)]
pub(crate) struct BmcOptions {
    /// Read the password from standard input
    #[arg(long)]
    pub(crate) password_stdin: bool,
    /// Verify the BMC's certificate with this CA (PEM)
    #[arg(long, value_name = "FILE", conflicts_with = "fingerprint")]
    pub(crate) ca_file: Option<PathBuf>,
    /// Accept only the certificate with this SHA-256 fingerprint
    #[arg(long, value_name = "SHA256")]
    pub(crate) fingerprint: Option<String>,
    /// Id of the Redfish system, if the BMC manages several
    #[arg(long, value_name = "ID")]
    pub(crate) system: Option<String>,
    /// Log in with a Redfish `session`, HTTP `basic`, or `auto` for whichever works (initially `auto`)
    #[arg(long, value_name = "METHOD")]
    pub(crate) auth: Option<AuthMethod>,
}

#[derive(Subcommand)]
pub(crate) enum Power {
    /// Show a machine's power state and boot override
    Status {
        /// Its MAC address
        machine: Mac,
    },
    /// Power a machine on
    On(PowerArgs),
    /// Cut a machine's power; its VMs are not migrated or shut down
    Off {
        #[command(flatten)]
        args: PowerArgs,
        /// Ask its operating system to shut down instead
        #[arg(long)]
        graceful: bool,
    },
    /// Hard-reset a machine, or power it on if it is off
    Cycle(PowerArgs),
}

#[derive(Args)]
pub(crate) struct PowerArgs {
    /// Its MAC address
    pub(crate) machine: Mac,
    /// Wait up to 10 minutes until the BMC reports the new power state
    #[arg(long)]
    pub(crate) wait: bool,
}

#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum AuthMethod {
    Auto,
    Session,
    Basic,
}

#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum BootDevice {
    Pxe,
    Disk,
    None,
}
