//! Arguments of `hearth node` and `hearth vm placement-group`.

use clap::{Args, Subcommand};
use hearth_types::Name;

use super::labels::{LabelChanges, NewLabels};
use super::listing::Projects;
use super::values::{label_change, seconds};
use super::vm::guest::UsageQuery;
use super::wait::Wait;

#[derive(Subcommand)]
pub(crate) enum Node {
    /// List the nodes
    List,
    /// Show a node
    Show { name: Name },
    /// Show a node's CPU, memory, disk and network usage
    Metrics(UsageQuery),
    /// List storage pools with their allocation and real use
    Pools {
        /// The node (default: all)
        name: Option<Name>,
    },
    /// Stop placing new VMs on a node
    Cordon { name: Name },
    /// Allow new VMs on a node again, and stop draining it
    Uncordon { name: Name },
    /// Manage join tokens
    #[command(subcommand)]
    Token(NodeToken),
    /// List the cluster's machines and their roles, including those that have not joined yet
    Machines,
    /// Remove a machine permanently: move its database replicas away and revoke its certificates
    Remove {
        name: Name,
        /// Remove it even if it has VMs or local volumes; they are lost
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        options: RemovalOptions,
        /// Only list what the node has, and from where its VMs could be brought back
        #[arg(long)]
        dry_run: bool,
    },
    /// Migrate a node's VMs to other nodes, and report those that cannot move
    Drain {
        name: Name,
        #[command(flatten)]
        wait: Wait,
    },
    /// Drain a node for a reboot or repair, and return its VMs afterwards
    #[command(subcommand)]
    Maintenance(NodeMaintenance),
    /// Change a node's labels, overriding those of its agent
    Update {
        name: Name,
        #[command(flatten)]
        labels: LabelChanges,
    },
    /// Set a node's labels, overriding those of its agent
    Label {
        name: Name,
        /// KEY=VALUE sets a label, KEY- removes one
        #[arg(required = true, value_parser = label_change)]
        labels: Vec<(String, Option<String>)>,
    },
}

#[derive(Subcommand)]
pub(crate) enum NodeMaintenance {
    /// Cordon the node and migrate its VMs away
    Enable {
        name: Name,
        #[command(flatten)]
        wait: Wait,
    },
    /// Uncordon the node and migrate its VMs back
    Disable {
        name: Name,
        #[command(flatten)]
        wait: Wait,
    },
    /// Show whether a node is in maintenance
    Show { name: Name },
}

#[derive(Subcommand)]
pub(crate) enum NodeToken {
    /// Create a one-time token for `hearth join ADDRESS --token TOKEN`
    Create {
        /// Name of the new node (default: the next free number)
        #[arg(long)]
        name: Option<Name>,
        /// Lifetime, such as 30m, 1h or 2d
        #[arg(long, default_value = "1h", value_parser = seconds)]
        ttl: u64,
        #[command(flatten)]
        roles: JoinRoles,
    },
}

#[derive(Args)]
pub(crate) struct JoinRoles {
    /// Roles of the new node; a `compute` node runs VMs and holds no cluster secrets, and a `witness` is the third vote beside two machines (default: control-plane,compute)
    #[arg(long, alias = "role", value_delimiter = ',', value_parser = ["control-plane", "compute", "witness"])]
    pub(crate) roles: Vec<String>,
}

#[derive(Subcommand)]
pub(crate) enum Group {
    /// List the project's placement groups
    List(Projects),
    /// Show a placement group and where its VMs run
    Show { name: Name },
    /// Create a placement group, for `hearth vm create --group NAME`
    Create {
        name: String,
        /// Anti-affinity: place its VMs on different nodes
        #[arg(
            long,
            alias = "anti-affinity",
            conflicts_with = "together",
            required_unless_present = "together"
        )]
        apart: bool,
        /// Affinity: place its VMs on one node
        #[arg(long, alias = "affinity")]
        together: bool,
        /// Refuse a VM rather than break the rule
        #[arg(long)]
        strict: bool,
        #[command(flatten)]
        labels: NewLabels,
    },
    /// Change a placement group's rule or labels
    Update {
        name: Name,
        /// Anti-affinity: place its VMs on different nodes
        #[arg(long, alias = "anti-affinity", conflicts_with = "together")]
        apart: bool,
        /// Affinity: place its VMs on one node
        #[arg(long, alias = "affinity")]
        together: bool,
        /// Refuse a VM rather than break the rule
        #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        strict: Option<bool>,
        #[command(flatten)]
        labels: LabelChanges,
    },
    /// Delete an empty placement group
    Delete { name: Name },
}

/// What follows the removal of a lost machine.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct RemovalOptions {
    /// Bring a lost node's VMs back on other nodes, from their replicas or newest backups, and give up the rest of its data. Switch the machine off first
    #[arg(long)]
    pub(crate) restore_vms: bool,
    /// Rotate the cluster's keys afterwards, if a removed machine had them
    #[arg(long)]
    pub(crate) rotate_keys: bool,
}
