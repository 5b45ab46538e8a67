//! Arguments of `hearth volume`.

use clap::{Args, Subcommand};

use super::Wait;
use super::values::size;

#[derive(Subcommand)]
pub(crate) enum Volume {
    /// Lists the project's volumes
    List,
    /// Shows a volume
    Show { name: String },
    /// Creates a volume: empty, or a copy of an image
    Create(VolumeCreate),
    /// Makes a snapshot of a volume, attached or not; `create --from` makes a volume from it
    Snapshot {
        name: String,
        /// The snapshot's name
        #[arg(long = "as")]
        snapshot: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Attaches a volume to a VM, running or not
    Attach {
        name: String,
        /// The VM
        vm: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Detaches a volume from its VM; a running guest is asked to let go of it
    Detach {
        name: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Makes a volume larger, attached or not
    Resize {
        name: String,
        /// The new size, such as 20GiB
        #[arg(value_parser = size)]
        size: u64,
        #[command(flatten)]
        wait: Wait,
    },
    /// Deletes a volume that is attached to no VM, with everything on it
    Delete {
        name: String,
        #[command(flatten)]
        wait: Wait,
    },
}

#[derive(Args)]
pub(crate) struct VolumeCreate {
    pub(crate) name: String,
    /// Size such as 10GiB; may be left out with --image and --from
    #[arg(long, value_parser = size, required_unless_present_any = ["image", "from"])]
    pub(crate) size: Option<u64>,
    /// Storage class: local (on one node) or shared (every node can have it); without it local, or that of --from
    #[arg(long)]
    pub(crate) class: Option<String>,
    /// Volume or snapshot that it is a copy of, as that one is now
    #[arg(long, conflicts_with = "image")]
    pub(crate) from: Option<String>,
    /// Node of a local volume; without it the one with the most room
    #[arg(long)]
    pub(crate) node: Option<String>,
    /// Image that it is a copy of
    #[arg(long)]
    pub(crate) image: Option<String>,
    #[command(flatten)]
    pub(crate) wait: Wait,
}
