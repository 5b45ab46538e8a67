//! The command tree. Each resource has its arguments in a module of its own.

pub(crate) mod chainfire;
pub(crate) mod cluster;
pub(crate) mod db;
pub(crate) mod dns;
pub(crate) mod iam;
pub(crate) mod image;
pub(crate) mod metal;
pub(crate) mod network;
pub(crate) mod node;
pub(crate) mod orphan;
pub(crate) mod quota;
pub(crate) mod values;
pub(crate) mod vm;
pub(crate) mod volume;

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use hearth_types::Name;

use self::chainfire::Chainfire;
pub(crate) use self::cluster::*;
pub(crate) use self::db::*;
pub(crate) use self::dns::*;
use self::iam::{Audit, Iam, Project};
pub(crate) use self::image::*;
use self::metal::Metal;
pub(crate) use self::network::*;
pub(crate) use self::node::*;
pub(crate) use self::quota::*;
pub(crate) use self::vm::*;
pub(crate) use self::volume::*;
use crate::output::Format;

#[derive(Parser)]
#[command(
    name = "hearth",
    version,
    about = "A private cloud: virtual machines, their names, and who may touch them",
    after_help = "Start with `hearth up`. Exit codes and the file formats stand in docs/guides/command-line.md."
)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: Global,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Args)]
pub(crate) struct Global {
    /// How data is printed
    #[arg(short, long, global = true, value_enum, default_value = "table")]
    pub(crate) output: Format,
    /// Context of the configuration file to use
    #[arg(long, global = true, env = "HEARTH_CONTEXT")]
    pub(crate) context: Option<String>,
    /// Project to work in; the context's when absent
    #[arg(long, global = true, env = "HEARTH_PROJECT")]
    pub(crate) project: Option<Name>,
    /// Name of this request: the same command with the same key is carried out once (made up when absent)
    #[arg(long, global = true, value_name = "KEY")]
    pub(crate) idempotency_key: Option<String>,
    /// Data folder of the cluster on this machine
    #[arg(long, global = true, env = "HEARTH_DATA_DIR")]
    pub(crate) data_dir: Option<PathBuf>,
}

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Starts the cluster on this machine, making it first when there is none
    Up(Up),
    /// Makes this machine one of a cluster that another one has begun (`hearth up --address`)
    Join(Join),
    /// Stops guests and services of this machine; data stays
    Down {
        /// Seconds that guests get to switch off before they are switched off
        #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..=3600))]
        guest_timeout: u64,
    },
    /// Shows every service of this machine, asked live
    Status,
    /// Looks for what stands in the way, each finding with its cure
    Doctor(ClusterOptions),
    /// The cluster's files, and upgrades of its machines
    #[command(subcommand)]
    Cluster(Cluster),
    /// Signs in
    Login(Login),
    /// Ends the sign-in
    Logout,
    /// Shows who is signed in, and what they may
    Whoami,
    /// Disk images that VMs boot from
    #[command(subcommand)]
    Image(Image),
    /// Virtual machines
    #[command(subcommand)]
    Vm(Vm),
    /// What was asked of VMs, and what became of it
    #[command(subcommand)]
    Op(Op),
    /// Prints what happens to the project's VMs, as it happens
    Events {
        /// Begin after the event with this id
        #[arg(long, value_name = "ID")]
        after: Option<String>,
    },
    /// The machines that guests run on
    #[command(subcommand)]
    Node(Node),
    /// Machines without a system: started from the network, approved, installed
    #[command(subcommand)]
    Metal(Metal),
    /// Volumes: disks that live longer than the VMs they are attached to
    #[command(subcommand)]
    Volume(Volume),
    /// Groups of VMs that are placed apart or together
    #[command(subcommand)]
    Group(Group),
    /// Networks of a project's own, with addresses that others may have, too
    #[command(subcommand)]
    Network(Network),
    /// Security groups: who may begin a conversation with a VM, and with whom a VM may
    #[command(subcommand)]
    SecurityGroup(SecurityGroup),
    /// What a project's VMs may take
    #[command(subcommand)]
    Quota(Quota),
    /// Zones of the name server
    #[command(subcommand)]
    Dns(Dns),
    /// The database
    #[command(subcommand)]
    Db(Db),
    /// What the platform's services have measured; without a name, what there is
    Metrics(Metrics),
    /// Users, projects and rights
    #[command(subcommand)]
    Iam(Iam),
    /// Manage projects (the same as `hearth iam project`)
    #[command(subcommand)]
    Project(Project),
    /// The audit trail: checks that it is whole, exports it
    #[command(subcommand)]
    Audit(Audit),
    /// The store: members, backups, recovery
    Chainfire(Chainfire),
    /// VMs, volumes and databases that are newer than a restored backup (administrators only)
    #[command(subcommand)]
    Orphan(orphan::Orphan),
    /// Prints a completion script: `source <(hearth completion bash)`
    Completion { shell: clap_complete::Shell },
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn the_command_that_hints_name_lists_projects() {
        let cli = Cli::try_parse_from(["hearth", "project", "list"]).unwrap();
        assert!(matches!(cli.command, Command::Project(Project::List)));
    }
}
