//! Arguments of `hearth vm`.

pub(crate) mod disk;
pub(crate) mod guest;
pub(crate) mod hardware;
pub(crate) mod nic;
pub(crate) mod settings;
pub(crate) mod snapshot;
pub(crate) mod transfer;
pub(crate) mod update;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use hearth_types::Name;
use plasmavmc_client::types::RestartPolicy;

use self::settings::SettingsArgs;
use self::update::{VmRebuildArgs, VmUpdateArgs};
use super::backup::Restore;
use super::labels::NewLabels;
use super::listing::Projects;
use super::selector::Selector;
use super::storage::{Destination, Replication};
use super::values::{self, key_value_pair, restart_policy, size};
use super::wait::Wait;

#[derive(Subcommand)]
pub(crate) enum Vm {
    /// Create and start a VM
    Create(Box<VmCreate>),
    /// Import a whole VM from Proxmox, libvirt, VMware or an OVA. It is stopped afterwards, except after a cutover
    Import(Box<transfer::VmImport>),
    /// Write a running or stopped VM with its volumes to an OVA file
    Export(transfer::VmExport),
    /// List the project's VMs
    List(Projects),
    /// Show a VM
    Show { name: String },
    /// Change a VM. What a running guest cannot take at once is pending until its next reboot
    Update(Box<VmUpdateArgs>),
    /// Replace a VM's root disk, which goes to the trash. The VM keeps its ID, addresses and volumes
    Rebuild(Box<VmRebuildArgs>),
    /// Show the project's resource usage by month
    Usage {
        /// Only this month, such as 2026-12
        #[arg(long)]
        month: Option<String>,
    },
    /// Start a VM
    Start {
        #[command(flatten)]
        vms: Vms,
        #[command(flatten)]
        wait: Wait,
        #[command(flatten)]
        boot: guest::BootWait,
    },
    /// Shut down a VM
    Stop {
        #[command(flatten)]
        vms: Vms,
        /// Power off without asking the guest
        #[arg(long)]
        force: bool,
        /// Time to wait for the guest before powering off, 1s to 1h (default: the VM's shutdown timeout)
        #[arg(long, value_name = "DURATION", value_parser = values::duration::<u32>)]
        grace: Option<u32>,
        #[command(flatten)]
        wait: Wait,
    },
    /// Shut down a VM and start it again, with its pending changes
    #[command(alias = "restart")]
    Reboot {
        #[command(flatten)]
        vms: Vms,
        /// Time to wait for the guest before powering off, 1s to 1h (default: the VM's shutdown timeout)
        #[arg(long, value_name = "DURATION", value_parser = values::duration::<u32>)]
        grace: Option<u32>,
        #[command(flatten)]
        wait: Wait,
    },
    /// Hard-reset a VM
    Reset {
        #[command(flatten)]
        vms: Vms,
        #[command(flatten)]
        wait: Wait,
    },
    /// Move a VM to another node, live if it is running. Its local disks and snapshots are copied
    Migrate {
        #[command(flatten)]
        vms: Vms,
        /// Target node (default: the node of the VM's replica, or else one that the scheduler chooses)
        #[arg(long)]
        to: Option<String>,
        /// Send at most this much per second, such as 100MiB (at least 16MiB)
        #[arg(long, value_name = "SIZE", value_parser = size)]
        bandwidth: Option<u64>,
        #[command(flatten)]
        wait: Wait,
    },
    /// Move a VM's root disk to another pool or class, live if it is running
    MoveDisk {
        name: String,
        #[command(flatten)]
        to: Destination,
        #[command(flatten)]
        wait: Wait,
    },
    /// Replicate a VM's local disks to another node, for HA without shared storage
    #[command(subcommand)]
    Replication(Replication),
    /// Pause a VM
    Pause {
        #[command(flatten)]
        vms: Vms,
        #[command(flatten)]
        wait: Wait,
    },
    /// Resume a paused VM
    Resume {
        #[command(flatten)]
        vms: Vms,
        #[command(flatten)]
        wait: Wait,
    },
    /// Create, list, roll back to and delete snapshots of a VM
    #[command(subcommand)]
    Snapshot(snapshot::VmSnapshot),
    /// Create a linked clone of a VM or of one of its snapshots
    Clone(snapshot::VmClone),
    /// Reboot a VM from a rescue image. Its root disk is attached last, with the serial number `rescued`
    Rescue {
        name: String,
        /// Rescue image
        #[arg(long, default_value = "tiny")]
        image: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Leave rescue mode and reboot from the root disk
    Unrescue {
        name: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Delete a VM; it stays in the trash with its root disk, by default for a day
    Delete {
        #[command(flatten)]
        vms: Vms,
        /// Destroy the data at once instead of moving it to the trash
        #[arg(long)]
        purge: bool,
        #[command(flatten)]
        wait: Wait,
    },
    /// Manage network interfaces (NICs)
    #[command(subcommand)]
    Nic(nic::Nic),
    /// List a VM's disks, or change their buses, boot order and limits
    #[command(subcommand)]
    Disk(disk::VmDisk),
    /// Insert or eject a CD
    #[command(subcommand)]
    Cdrom(hardware::Cdrom),
    #[command(flatten)]
    Guest(guest::VmGuest),
    /// Open the serial console (exit with Ctrl-])
    Console { name: String },
    /// Print what a running VM has written to its serial console, up to 64 KiB, or a container's output, up to 4 MiB
    Logs {
        name: String,
        /// Print only this many lines, from the end
        #[arg(short = 'n', long, alias = "tail")]
        lines: Option<usize>,
    },
    /// Accept one local VNC connection to the VM's screen
    Vnc {
        name: String,
        /// Port on 127.0.0.1 for the viewer; 0 picks a free one
        #[arg(long, default_value_t = 5900)]
        port: u16,
    },
    /// Download a running VM's disk to a local directory, incrementally after the first time (see also `hearth backup`)
    Backup {
        name: String,
        folder: PathBuf,
        /// Back up this volume (default: the boot disk)
        #[arg(long)]
        volume: Option<Name>,
        /// Take a full backup, which needs no earlier files
        #[arg(long)]
        full: bool,
    },
    /// Restore a VM from a backup, as a new VM or in place
    Restore(Box<Restore>),
    /// Explain, node by node, where the scheduler could place a VM
    Explain { name: String },
    /// Set a VM's security groups (default: the project's default group)
    Secure {
        name: String,
        /// Names of the security groups
        groups: Vec<String>,
    },
}

#[derive(Args)]
pub(crate) struct Vms {
    /// One or more VMs
    #[arg(
        value_name = "NAME",
        required_unless_present = "selector",
        conflicts_with = "selector"
    )]
    pub(crate) names: Vec<String>,
    #[command(flatten)]
    pub(crate) selector: Selector,
}

#[derive(Args)]
pub(crate) struct VmCreate {
    pub(crate) name: String,
    /// Image to boot. Without one, the root disk begins empty and needs --disk
    #[arg(long, required_unless_present_any = ["boot_volume", "disk", "cdrom"])]
    pub(crate) image: Option<String>,
    /// ISO image to insert; a second one goes into the second drive
    #[arg(long, value_name = "IMAGE")]
    pub(crate) cdrom: Vec<String>,
    /// Boot from this volume instead of a root disk; it is kept when the VM is deleted
    #[arg(long, conflicts_with_all = ["image", "disk", "volume_class"])]
    pub(crate) boot_volume: Option<String>,
    /// Kernel image, for microvm and firecracker (default: the image's, else the node's)
    #[arg(long, value_name = "IMAGE")]
    pub(crate) kernel: Option<String>,
    /// Delete the VM after this time
    #[arg(long, value_name = "DURATION", value_parser = values::duration::<u32>)]
    pub(crate) ttl: Option<u32>,
    /// Storage class of the root disk: shared or rbd (Ceph). Either survives an HA restart on another node
    #[arg(long)]
    pub(crate) volume_class: Option<String>,
    /// Storage pool of its local disks (default: the node's data directory)
    #[arg(long, conflicts_with_all = ["boot_volume", "volume_class"])]
    pub(crate) pool: Option<String>,
    /// Virtual CPUs (default: what the image asks for, else 1)
    #[arg(long)]
    pub(crate) cpus: Option<u32>,
    /// Memory, such as 256MiB, 1.5GiB or 2GB (GB means GiB; default: what the image asks for, 2GiB with a CD, else 256MiB)
    #[arg(long, value_parser = size)]
    pub(crate) memory: Option<u64>,
    /// Root disk size (default: the image's size)
    #[arg(long, value_parser = size)]
    pub(crate) disk: Option<u64>,
    /// Add an empty data disk of this size, which is deleted with the VM (repeatable; default: those of the image)
    #[arg(long, value_name = "SIZE", value_parser = size)]
    pub(crate) data_disk: Vec<u64>,
    /// Leave the VM stopped
    #[arg(long, conflicts_with = "wait_for")]
    pub(crate) no_start: bool,
    /// File with public SSH keys, in authorized_keys or RFC 4716 format (repeatable; default: the keys of `hearth iam ssh-key list`)
    #[arg(long)]
    pub(crate) ssh_key: Vec<PathBuf>,
    /// Do not install the SSH keys of your profile
    #[arg(long, conflicts_with = "ssh_key")]
    pub(crate) no_ssh_keys: bool,
    /// File with user data for cloud-init, Ignition or Talos, plain or compressed with gzip; - is standard input
    #[arg(long)]
    pub(crate) user_data: Option<PathBuf>,
    /// Notes about the VM
    #[arg(long)]
    pub(crate) description: Option<String>,
    #[command(flatten)]
    pub(crate) labels: NewLabels,
    /// Placement group (repeatable)
    #[arg(long)]
    pub(crate) group: Vec<String>,
    /// Private network (default: the network that all projects share)
    #[arg(long)]
    pub(crate) network: Option<String>,
    /// Security group (repeatable; default: the project's default group)
    #[arg(long)]
    pub(crate) security_group: Vec<String>,
    #[command(flatten)]
    pub(crate) nics: nic::CreateNics,
    /// Require a node label (repeatable)
    #[arg(long, alias = "node-selector", value_name = "KEY=VALUE", value_parser = key_value_pair)]
    pub(crate) node_label: Vec<(String, String)>,
    /// Require a CPU architecture, such as x86_64
    #[arg(long)]
    pub(crate) architecture: Option<String>,
    /// Require a node feature, such as kvm (repeatable)
    #[arg(long)]
    pub(crate) feature: Vec<String>,
    /// Require CPUs and memory from one NUMA node
    #[arg(long)]
    pub(crate) one_numa_cell: bool,
    /// High availability: restart on another node if this one fails. A local root disk is recreated from the image,
    /// unless the VM has snapshots or deletion protection; the old disk is kept in the trash
    #[arg(long)]
    pub(crate) ha: bool,
    /// Restart policy: on-failure (default), always (also after a guest shutdown) or never
    #[arg(long, value_name = "POLICY", value_parser = restart_policy)]
    pub(crate) restart: Option<RestartPolicy>,
    /// Hypervisor: kvm (default), or another that `hearth node show` lists, such as microvm or firecracker
    #[arg(long)]
    pub(crate) hypervisor: Option<String>,
    #[command(flatten)]
    pub(crate) settings: SettingsArgs,
    /// Dry run: explain, node by node, where the VM could be placed
    #[arg(long, conflicts_with_all = ["wait", "wait_for"])]
    pub(crate) explain: bool,
    #[command(flatten)]
    pub(crate) boot: guest::BootWait,
    #[command(flatten)]
    pub(crate) wait: Wait,
}
