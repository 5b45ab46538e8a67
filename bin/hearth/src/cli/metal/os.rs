//! Arguments of `hearth metal os`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use hearth_types::Name;
use kindling_client::release::Release;

use crate::cli::values;

#[derive(Subcommand)]
pub(crate) enum Os {
    /// List each node's image, its age and its kernel
    List,
    /// Show a node's image with its package versions
    Show {
        /// Name of the node
        node: Name,
    },
    /// Sign an image that `./hearth metal image` built, on a machine that is not a node
    Sign {
        /// Directory with kernel, initrd and system.tar.gz
        directory: PathBuf,
        /// File with the private key; it is created if it does not exist
        #[arg(long, value_name = "FILE")]
        key: PathBuf,
    },
    /// Drain and reboot one node at a time into a signed image; a node that fails falls back and stops the update
    Update {
        /// Directory with the signed image (default: the one that this node has published)
        directory: Option<PathBuf>,
        /// Make the nodes trust this image's key instead of their present one
        #[arg(long)]
        replace_key: bool,
        #[command(flatten)]
        rollout: Rollout,
    },
    /// Drain and reboot one node at a time into its previous image
    Rollback {
        /// Image to return to (default: the previous one of the node with the newest image)
        #[arg(long, value_name = "IMAGE")]
        to: Option<Release>,
        #[command(flatten)]
        rollout: Rollout,
    },
}

#[derive(Args)]
pub(crate) struct Rollout {
    /// Only these nodes (default: all bare-metal nodes)
    #[arg(long, value_delimiter = ',')]
    pub(crate) node: Vec<Name>,
    /// Restart VMs that cannot migrate with their node, instead of stopping the update
    #[arg(long)]
    pub(crate) restart_vms: bool,
    /// Time after its boot within which a node must be healthy
    #[arg(long, default_value_t = 600, value_name = "DURATION", value_parser = values::duration_in::<u32>(60..=7200))]
    pub(crate) health_timeout: u32,
}
