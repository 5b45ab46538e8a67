//! Arguments of the commands that access a guest (`exec`, `cp`, `ssh`), show its metrics or wait for it to
//! boot.

use std::ffi::OsString;

use clap::{Args, Subcommand, ValueEnum};
use hearth_types::Name;

use crate::cli::values::{self, key_value_pair, seconds};

#[derive(Subcommand)]
pub(crate) enum VmGuest {
    /// Run a command in a VM through its guest agent, and exit with its exit code
    Exec(VmExec),
    /// Copy a file to or from a VM through its guest agent
    Cp {
        /// A local file, VM:/PATH, or - for standard input
        source: String,
        /// The same, with - for standard output. A path that ends with / is a directory
        destination: String,
    },
    /// Connect to a VM with ssh
    Ssh {
        /// The VM. The default user is that of the guest's distribution, or else root
        #[arg(value_name = "[USER@]NAME")]
        target: String,
        /// Options for ssh, and a command to run
        #[arg(last = true)]
        args: Vec<OsString>,
    },
    /// Show a VM's CPU, memory, disk and network usage
    Metrics(UsageQuery),
}

#[derive(Args)]
pub(crate) struct VmExec {
    pub(crate) name: Name,
    /// Kill the command after this time
    #[arg(long, default_value_t = 300, value_name = "DURATION", value_parser = values::duration::<u32>)]
    pub(crate) timeout: u32,
    /// Pass standard input to the command, up to 512 KiB
    #[arg(long, short = 'i')]
    pub(crate) stdin: bool,
    /// Environment variable (repeatable). Together they replace the guest agent's environment
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_value_pair)]
    pub(crate) env: Vec<(String, String)>,
    /// The program and its arguments; no shell is involved
    #[arg(last = true, required = true)]
    pub(crate) command: Vec<String>,
}

#[derive(Args)]
pub(crate) struct UsageQuery {
    pub(crate) name: Name,
    /// How far back, such as 15m or 2d; at most 30d
    #[arg(long, default_value = "1h", value_parser = seconds)]
    pub(crate) since: u64,
}

#[derive(Args)]
pub(crate) struct BootWait {
    /// Wait until the hypervisor has started the VM (running), the firmware has started a boot loader (boot), or the guest
    /// agent responds (guest); implies --wait
    #[arg(long, value_enum, value_name = "WHAT")]
    pub(crate) wait_for: Option<WaitFor>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum WaitFor {
    Running,
    Boot,
    Guest,
}
