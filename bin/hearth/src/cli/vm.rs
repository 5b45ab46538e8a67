//! Arguments of `hearth vm` and `hearth op`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use hearth_types::Name;
use plasmavmc_client::types::RestartPolicy;

use super::values::{pair, restart_policy, size};

#[derive(Subcommand)]
pub(crate) enum Vm {
    /// Creates a VM and starts it
    Create(Box<VmCreate>),
    /// Lists the project's VMs
    List,
    /// Shows a VM
    Show { name: String },
    /// Lists what the project's VMs have taken, month by month, for a bill
    Usage {
        /// Only this month, such as 2026-12
        #[arg(long)]
        month: Option<String>,
    },
    /// Starts a VM
    Start {
        name: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Stops a VM: asks the guest first
    Stop {
        name: String,
        /// Cut the power
        #[arg(long)]
        force: bool,
        /// Seconds that the guest gets before its power is cut, 1 to 3600
        #[arg(long)]
        grace: Option<u32>,
        #[command(flatten)]
        wait: Wait,
    },
    /// Resets a VM, as its reset button would
    Reset {
        name: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Lets a running VM go on on another node; its own disk goes along, volumes must be shared ones
    Migrate {
        name: String,
        /// Node that it is to go to; the best one when absent
        #[arg(long)]
        to: Option<String>,
        #[command(flatten)]
        wait: Wait,
    },
    /// Lets a running VM stand still; its memory stays
    Pause {
        name: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Lets a paused VM go on
    Resume {
        name: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Shuts a VM down and starts it from another image; its own disk is then its last one, with the serial number `rescued`
    Rescue {
        name: String,
        /// What it boots from meanwhile
        #[arg(long, default_value = "tiny")]
        image: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Ends a rescue: shuts the VM down and starts it from its own disk
    Unrescue {
        name: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Deletes a VM and its disk
    Delete {
        name: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Opens the serial console; Ctrl-] leaves it
    Console { name: String },
    /// Lets a VNC viewer on this computer see the screen, once
    Vnc {
        name: String,
        /// Where on 127.0.0.1 the viewer connects; 0: any free port
        #[arg(long, default_value_t = 5900)]
        port: u16,
    },
    /// Backs a disk of a running VM up into a folder; after the first time only what has changed
    Backup {
        name: String,
        folder: PathBuf,
        /// One of its volumes; the disk that it boots from when absent
        #[arg(long)]
        volume: Option<Name>,
        /// Everything, so that the earlier files are not needed for it
        #[arg(long)]
        full: bool,
    },
    /// Says of every node what speaks for and against it for this VM
    Explain { name: String },
    /// Puts a VM into other security groups, running or not; none: the project's default one
    Secure {
        name: String,
        /// Names of the security groups
        groups: Vec<String>,
    },
}

#[derive(Subcommand)]
pub(crate) enum Op {
    /// Lists the operations that are remembered, the latest last
    List {
        /// Only those of this VM
        #[arg(long)]
        vm: Option<String>,
    },
    /// Shows an operation and its steps
    Show { id: String },
    /// Waits until an operation has ended
    Wait {
        id: String,
        /// Longest wait, in seconds
        #[arg(long, default_value_t = 300)]
        timeout: u64,
    },
}

#[derive(Args)]
pub(crate) struct Wait {
    /// Wait until it is so
    #[arg(long)]
    pub(crate) wait: bool,
    /// Longest wait, in seconds
    #[arg(long, default_value_t = 300)]
    pub(crate) timeout: u64,
}

#[derive(Args)]
pub(crate) struct VmCreate {
    pub(crate) name: String,
    /// Image to boot
    #[arg(long, required_unless_present = "boot_volume")]
    pub(crate) image: Option<String>,
    /// Volume to boot from, in the place of a disk of its own; it stays when the VM is deleted
    #[arg(long, conflicts_with_all = ["image", "disk", "volume_class"])]
    pub(crate) boot_volume: Option<String>,
    /// `shared`: its disk is a shared volume, which goes along when --ha restarts it on another node
    #[arg(long)]
    pub(crate) volume_class: Option<String>,
    /// Virtual CPUs
    #[arg(long, default_value_t = 1)]
    pub(crate) cpus: u32,
    /// Memory, such as 256MiB, 1.5GiB or 2GB (GB means GiB)
    #[arg(long, default_value = "256MiB", value_parser = size)]
    pub(crate) memory: u64,
    /// Size of the disk; the image's own when absent
    #[arg(long, value_parser = size)]
    pub(crate) disk: Option<u64>,
    /// File with public SSH keys, in authorized_keys or RFC 4716 format (may be given more than once)
    #[arg(long)]
    pub(crate) ssh_key: Vec<PathBuf>,
    /// File with cloud-init user data, plain or compressed with gzip
    #[arg(long)]
    pub(crate) user_data: Option<PathBuf>,
    /// Label of the VM (may be given more than once)
    #[arg(long, value_name = "KEY=VALUE", value_parser = pair)]
    pub(crate) label: Vec<(String, String)>,
    /// Group that it becomes a member of (may be given more than once)
    #[arg(long)]
    pub(crate) group: Vec<String>,
    /// Network of the project that it is in, instead of the one that all projects share
    #[arg(long)]
    pub(crate) network: Option<String>,
    /// Security group that it is in, instead of the project's default one (may be given more than once)
    #[arg(long)]
    pub(crate) security_group: Vec<String>,
    /// Only nodes with this label (may be given more than once)
    #[arg(long, value_name = "KEY=VALUE", value_parser = pair)]
    pub(crate) node_label: Vec<(String, String)>,
    /// Only nodes of this architecture, such as x86_64
    #[arg(long)]
    pub(crate) architecture: Option<String>,
    /// Only nodes that can do this, such as kvm (may be given more than once)
    #[arg(long)]
    pub(crate) feature: Vec<String>,
    /// Only where CPUs and memory come from one NUMA cell
    #[arg(long)]
    pub(crate) one_numa_cell: bool,
    /// When its node is lost, restart it on another one, from the image: what was on its disk is lost then
    #[arg(long)]
    pub(crate) ha: bool,
    /// When its node starts it again: on-failure (as absent), always (also after it has switched itself off), never
    #[arg(long, value_name = "POLICY", value_parser = restart_policy)]
    pub(crate) restart: Option<RestartPolicy>,
    /// What runs it: kvm (as absent), or another that `hearth node show` lists, such as microvm or firecracker
    #[arg(long)]
    pub(crate) hypervisor: Option<String>,
    /// Create nothing: say of every node whether the VM could go there, and why not
    #[arg(long, conflicts_with = "wait")]
    pub(crate) explain: bool,
    #[command(flatten)]
    pub(crate) wait: Wait,
}
