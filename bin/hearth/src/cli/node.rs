//! Arguments of `hearth node` and `hearth group`.

use clap::Subcommand;
use hearth_types::Name;

use super::Wait;
use super::values::{label_change, seconds};

#[derive(Subcommand)]
pub(crate) enum Node {
    /// Lists the nodes
    List,
    /// Shows a node
    Show { name: Name },
    /// Places no new VMs on a node; those that it has run on
    Cordon { name: Name },
    /// Places VMs on a node again, and drains it no more
    Uncordon { name: Name },
    /// Tokens that let machines join the cluster
    #[command(subcommand)]
    Token(NodeToken),
    /// Lists the cluster's machines, those that have a token and have not come yet too
    Machines,
    /// Takes a machine out of the cluster, for ever: its certificates are refused from then on
    Remove {
        name: Name,
        /// Also when VMs are placed there: they are lost to the cluster
        #[arg(long)]
        force: bool,
    },
    /// Lets the running VMs of a node go to other nodes, and says why the rest stays
    Drain {
        name: Name,
        #[command(flatten)]
        wait: Wait,
    },
    /// Sets labels of a node, over those that its agent says
    Label {
        name: Name,
        /// KEY=VALUE sets a label, KEY- takes one away
        #[arg(required = true, value_parser = label_change)]
        labels: Vec<(String, Option<String>)>,
    },
}

#[derive(Subcommand)]
pub(crate) enum NodeToken {
    /// Makes a token for one machine and prints it; there: `hearth join ADDRESS --token TOKEN`
    Create {
        /// The node that the machine becomes; the next free number when absent
        #[arg(long)]
        name: Option<Name>,
        /// How long it is good, such as 30m, 1h or 2d
        #[arg(long, default_value = "1h", value_parser = seconds)]
        ttl: u64,
    },
}

#[derive(Subcommand)]
pub(crate) enum Group {
    /// Lists the project's groups
    List,
    /// Shows a group and where its VMs are
    Show { name: Name },
    /// Creates a group; `hearth vm create --group NAME` puts VMs into it
    Create {
        name: String,
        /// Its VMs go to different nodes
        #[arg(long, conflicts_with = "together", required_unless_present = "together")]
        apart: bool,
        /// Its VMs go to one node
        #[arg(long)]
        together: bool,
        /// Refuse a VM rather than break the rule
        #[arg(long)]
        strict: bool,
    },
    /// Deletes a group that no VM is in
    Delete { name: Name },
}
