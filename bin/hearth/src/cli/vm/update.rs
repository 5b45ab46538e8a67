//! Arguments of `hearth vm update`.

use std::path::PathBuf;

use clap::Args;
use plasmavmc_client::types::RestartPolicy;

use super::settings::SettingsArgs;
use crate::cli::labels::LabelChanges;
use crate::cli::values::{restart_policy, size};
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
    #[command(flatten)]
    pub(crate) settings: SettingsArgs,
    #[command(flatten)]
    pub(crate) wait: Wait,
}
