//! The command tree. The arguments of each resource are defined in a separate module. [`spellings`] says under which
//! names users see the commands that have been renamed.
//!
//! Two services appear by name: Chainfire is the etcd-compatible store of the cluster's state, and FlareDB is
//! the TiKV-compatible database.

pub(crate) mod backup;
pub(crate) mod chainfire;
pub(crate) mod cluster;
pub(crate) mod config;
pub(crate) mod context;
pub(crate) mod db;
pub(crate) mod device;
pub(crate) mod dns;
#[cfg(test)]
mod grammar_tests;
mod help;
#[cfg(test)]
mod help_tests;
pub(crate) mod iam;
pub(crate) mod image;
pub(crate) mod inventory;
pub(crate) mod labels;
mod line;
pub(crate) mod listing;
pub(crate) mod metal;
pub(crate) mod monitoring;
pub(crate) mod network;
pub(crate) mod node;
pub(crate) mod notification;
pub(crate) mod op;
pub(crate) mod orphan;
mod paths;
pub(crate) mod quota;
mod references;
pub(crate) mod run;
mod sections;
mod selector;
mod spellings;
pub(crate) mod storage;
pub(crate) mod top;
pub(crate) mod trash;
mod tree;
mod values;
pub(crate) mod vm;
pub(crate) mod volume;
pub(crate) mod wait;

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use hearth_types::Name;

use self::chainfire::Chainfire;
use self::cluster::{Cluster, ClusterOptions, Down, Join, Login, Up};
use self::db::Db;
use self::dns::Dns;
use self::iam::{Audit, Iam, Project};
use self::image::Image;
pub(crate) use self::line::Line;
use self::metal::Metal;
use self::monitoring::Metrics;
use self::network::{Network, SecurityGroup};
use self::node::{Group, Node};
use self::op::Op;
pub(crate) use self::paths::find;
use self::quota::Quota;
pub(crate) use self::tree::{Invocation, command, parse};
use self::vm::Vm;
use self::volume::Volume;
use crate::output::Format;

/// Help heading for the options that every command accepts.
const GLOBAL_OPTIONS_HEADING: &str = "Global options";

#[derive(Parser)]
#[command(
    name = "hearth",
    version = env!("HEARTH_VERSION"),
    about = "A private cloud: virtual machines, DNS, databases and identity",
    after_help = "Start with `hearth up`. Commands read `hearth NOUN [SUBNOUN] VERB [NAME]`, and each has --help."
)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: Global,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Args, Clone)]
pub(crate) struct Global {
    /// Output format; JSON and YAML are for programs
    #[arg(short, long, global = true, help_heading = GLOBAL_OPTIONS_HEADING, value_enum, default_value = "table")]
    pub(crate) output: Format,
    /// Context (cluster) to use
    #[arg(long, global = true, help_heading = GLOBAL_OPTIONS_HEADING, env = "HEARTH_CONTEXT")]
    pub(crate) context: Option<String>,
    /// Project to use, by name or ID (default: the context's)
    #[arg(long, global = true, help_heading = GLOBAL_OPTIONS_HEADING, env = "HEARTH_PROJECT")]
    pub(crate) project: Option<Name>,
    /// Idempotency key: a REST request that is repeated with the same key runs once
    #[arg(long, global = true, help_heading = GLOBAL_OPTIONS_HEADING, value_name = "KEY")]
    pub(crate) idempotency_key: Option<String>,
    /// Data directory of the cluster on this machine
    #[arg(long, global = true, help_heading = GLOBAL_OPTIONS_HEADING, env = "HEARTH_DATA_DIR")]
    pub(crate) data_dir: Option<PathBuf>,
}

impl Global {
    /// Returns the project only if it was set with `--project`, not with `HEARTH_PROJECT`.
    pub(crate) fn project_flag(&self) -> Option<&Name> {
        // clap fills the field from either source, so look for the flag in the raw arguments.
        let is_flag = |word: &str| word == "--project" || word.starts_with("--project=");
        let has_flag = std::env::args_os().any(|word| word.to_str().is_some_and(is_flag));
        if has_flag { self.project.as_ref() } else { None }
    }
}

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Start the cluster on this machine, creating it if needed
    Up(Up),
    /// Join this machine to a cluster (created with `hearth up --address`)
    Join(Join),
    /// Stop this machine's VMs and services, keeping all data
    Down(Down),
    /// Stop this machine's VMs and services, and delete all of their data
    Reset {
        /// Do not prompt for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// Show the health of the cluster; fails if something is broken
    Status {
        /// Only check that this machine's services are ready
        #[arg(long)]
        local: bool,
    },
    /// Diagnose the cluster and this machine, with a fix for each problem
    Doctor {
        #[command(flatten)]
        options: ClusterOptions,
        /// Check this machine even if it has no node and you are signed in to a cluster
        #[arg(long)]
        local: bool,
    },
    /// Show the busiest VMs or nodes, live
    Top(top::Top),
    /// Show the logs of the cluster's services
    Logs(monitoring::Logs),
    /// Manage notifications by mail and webhook
    #[command(subcommand)]
    Notification(notification::Notification),
    /// Collect health, settings, logs and metrics, without secrets, for a bug report
    SupportBundle {
        /// The file to create (default: `hearth-support-TIME.tar.gz`)
        file: Option<PathBuf>,
    },
    /// Show, change or validate this node's configuration
    #[command(subcommand)]
    Config(config::Config),
    /// Back up, upgrade, monitor and audit the cluster
    #[command(subcommand)]
    Cluster(Cluster),
    /// Sign in
    Login(Login),
    /// Sign out
    Logout,
    /// Show the current user and their roles
    Whoami,
    /// Manage contexts: the clusters that you are signed in to
    #[command(subcommand)]
    Context(context::Context),
    /// Run a container image in a microVM, and exit with its command's exit code
    Run(Box<run::Run>),
    /// Manage disk, container and kernel images
    #[command(subcommand)]
    Image(Image),
    /// Manage virtual machines
    #[command(subcommand)]
    Vm(Vm),
    /// Inspect and cancel operations
    #[command(subcommand)]
    Op(Op),
    /// Stream the project's VM events
    Events {
        /// Resume after the event with this ID
        #[arg(long, value_name = "ID")]
        after: Option<String>,
    },
    /// Print VMs as an Ansible dynamic inventory
    Inventory(inventory::Inventory),
    /// Manage nodes, with their configuration and devices
    #[command(subcommand)]
    Node(Node),
    /// Install bare-metal machines over PXE
    #[command(subcommand)]
    Metal(Metal),
    /// Manage volumes and snapshots
    #[command(subcommand)]
    Volume(Volume),
    /// Back up VMs to a directory or S3, now or on a schedule
    #[command(subcommand)]
    Backup(backup::Backup),
    /// Manage placement groups (affinity and anti-affinity)
    #[command(subcommand, alias = "placement-group")]
    Group(Group),
    /// Manage private networks (VPCs), bridges and address pools
    #[command(subcommand)]
    Network(Network),
    /// Offer PCI, GPU and USB devices of the nodes to VMs
    #[command(subcommand)]
    Device(device::Device),
    /// Manage bridged networks, which put VMs on a LAN of the hosts
    #[command(subcommand)]
    Bridge(network::bridge::Bridge),
    /// Show or encrypt the tunnels between nodes
    #[command(subcommand)]
    Overlay(network::bridge::Overlay),
    /// Manage pools of external addresses
    #[command(subcommand)]
    IpPool(network::edge::IpPool),
    /// Manage floating IPs, external addresses that follow a VM
    #[command(subcommand)]
    FloatingIp(network::edge::FloatingIp),
    /// Forward ports of a floating IP to VMs
    #[command(subcommand)]
    PortForward(network::edge::PortForward),
    /// Manage TCP and UDP load balancers
    #[command(subcommand, alias = "lb")]
    LoadBalancer(network::edge::LoadBalancer),
    /// Manage security groups (ingress and egress rules)
    #[command(subcommand)]
    SecurityGroup(SecurityGroup),
    /// Manage project quotas
    #[command(subcommand)]
    Quota(Quota),
    /// Manage DNS zones
    #[command(subcommand)]
    Dns(Dns),
    /// Manage FlareDB databases and stores
    #[command(subcommand)]
    Db(Db),
    /// Show stored metrics, or list them
    Metrics(Metrics),
    /// Manage users, permissions (RBAC) and single sign-on
    #[command(subcommand)]
    Iam(Iam),
    /// Manage projects, with their quotas and trash
    #[command(subcommand)]
    Project(Project),
    /// Search, verify and export the audit log
    #[command(subcommand)]
    Audit(Audit),
    /// Manage Chainfire, the store of the cluster's state
    Chainfire(Chainfire),
    /// Restore or purge deleted VMs and volumes, and replaced disks
    #[command(subcommand)]
    Trash(trash::Trash),
    /// Adopt or delete VMs, volumes and databases that are newer than a restored backup
    #[command(subcommand)]
    Orphan(orphan::Orphan),
    /// Print a shell completion script: `source <(hearth completion bash)`
    Completion { shell: clap_complete::Shell },
    /// Print this program's version
    Version,
    /// Write man pages for all commands
    #[command(hide = true)]
    Man {
        /// Output directory, such as /usr/local/share/man/man1
        directory: PathBuf,
    },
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
    fn project_list_is_a_top_level_command() {
        let cli = Cli::try_parse_from(["hearth", "project", "list"]).unwrap();
        assert!(matches!(cli.command, Command::Project(Project::List { .. })));
    }
}
