//! Arguments of `hearth vm update` and `hearth vm rebuild`.

use std::path::PathBuf;

use clap::{ArgGroup, Args};
use plasmavmc_client::types::RestartPolicy;

use super::settings::SettingsArgs;
use crate::cli::labels::LabelChanges;
use crate::cli::values::{key_value_pair, restart_policy, size};
use crate::cli::wait::Wait;

#[derive(Args)]
pub(crate) struct VmUpdateArgs {
    #[arg(value_name = "NAME")]
    pub(crate) vm: String,
    /// New name; the DNS record and the host name follow it
    #[arg(long, value_name = "NEW")]
    pub(crate) name: Option<String>,
    /// Notes about the VM; an empty text removes them
    #[arg(long)]
    pub(crate) description: Option<String>,
    /// Virtual CPUs
    #[arg(long)]
    pub(crate) cpus: Option<u32>,
    /// Memory, such as 2GiB; a running guest takes an increase by a multiple of 128MiB at once
    #[arg(long, value_parser = size)]
    pub(crate) memory: Option<u64>,
    /// Total size of the root disk, which cannot shrink
    #[arg(long, value_parser = size)]
    pub(crate) disk: Option<u64>,
    /// Sizes of all data disks, in order (repeatable). A size grows its disk, and a further one adds a disk. A disk that gets
    /// no size is detached, and stays as a volume
    #[arg(long, value_name = "SIZE", value_parser = size)]
    pub(crate) data_disk: Vec<u64>,
    /// Detach all data disks; they stay as volumes
    #[arg(long, conflicts_with = "data_disk")]
    pub(crate) clear_data_disks: bool,
    /// Replace the placement groups (repeatable); the VM migrates if its node breaks a rule
    #[arg(long)]
    pub(crate) group: Vec<String>,
    /// Leave all placement groups
    #[arg(long, conflicts_with = "group")]
    pub(crate) clear_groups: bool,
    /// Replace the labels that its node must have (repeatable); the VM migrates if its node lacks one
    #[arg(long, alias = "node-selector", value_name = "KEY=VALUE", value_parser = key_value_pair)]
    pub(crate) node_label: Vec<(String, String)>,
    /// Require no node label
    #[arg(long, conflicts_with = "node_label")]
    pub(crate) clear_node_labels: bool,
    #[command(flatten)]
    pub(crate) labels: LabelChanges,
    /// File with public SSH keys that replace the VM's (repeatable). cloud-init runs again at the next boot
    #[arg(long)]
    pub(crate) ssh_key: Vec<PathBuf>,
    /// Remove all SSH keys from the VM's metadata
    #[arg(long, conflicts_with = "ssh_key")]
    pub(crate) clear_ssh_keys: bool,
    /// File with cloud-init user data that replaces the VM's. cloud-init runs again at the next boot
    #[arg(long)]
    pub(crate) user_data: Option<PathBuf>,
    /// Remove the user data
    #[arg(long, conflicts_with = "user_data")]
    pub(crate) clear_user_data: bool,
    /// Restart policy: on-failure, always or never
    #[arg(long, value_name = "POLICY", value_parser = restart_policy)]
    pub(crate) restart: Option<RestartPolicy>,
    /// High availability: restart on another node if this one fails. A local root disk is recreated from the image,
    /// unless the VM has snapshots or deletion protection; the old disk is kept in the trash
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    pub(crate) ha: Option<bool>,
    /// Give the guest a new VM generation ID at its next start, which tells it that its disks were replaced
    #[arg(long)]
    pub(crate) new_generation_id: bool,
    #[command(flatten)]
    pub(crate) settings: SettingsArgs,
    #[command(flatten)]
    pub(crate) wait: Wait,
}

#[derive(Args)]
#[command(group(ArgGroup::new("source").args(["image", "boot_volume", "clone"]).required(true)))]
pub(crate) struct VmRebuildArgs {
    pub(crate) name: String,
    /// Image for the new root disk
    #[arg(long)]
    pub(crate) image: Option<String>,
    /// Boot from this detached volume instead of a root disk
    #[arg(long, value_name = "VOLUME", conflicts_with = "disk")]
    pub(crate) boot_volume: Option<String>,
    /// Clone the root disk of this VM, which must be on the same node
    #[arg(long, value_name = "VM")]
    pub(crate) clone: Option<String>,
    /// Clone this snapshot of that VM instead of its present state
    #[arg(long, requires = "clone")]
    pub(crate) snapshot: Option<String>,
    /// Size of the new root disk (default: that of the old one, or of the source if it is larger)
    #[arg(long, value_parser = size)]
    pub(crate) disk: Option<u64>,
    /// File with cloud-init user data that replaces the VM's
    #[arg(long, value_name = "FILE")]
    pub(crate) user_data: Option<PathBuf>,
    /// Whether the VM runs afterwards (default: as before)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) start: Option<bool>,
    #[command(flatten)]
    pub(crate) wait: Wait,
}
