//! Arguments of `hearth volume`.

use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand};

use super::listing::Projects;
use super::storage::Destination;
use super::values::size;
use super::wait::Wait;
use crate::cli::labels::{LabelChanges, NewLabels};

#[derive(Subcommand)]
pub(crate) enum Volume {
    /// List the project's volumes
    List(Projects),
    /// Show a volume
    Show { name: String },
    /// Create a volume: empty, or from an image, a volume or a snapshot
    Create(VolumeCreate),
    /// Rename a volume, or change its labels or protection
    #[command(group(ArgGroup::new("change").args(["new_name", "deletion_protection", "label", "remove_label"]).required(true).multiple(true)))]
    Update {
        name: String,
        /// New name
        #[arg(long = "name", value_name = "NEW")]
        new_name: Option<String>,
        /// Refuse to delete or overwrite the volume until this is turned off
        #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
        deletion_protection: Option<bool>,
        #[command(flatten)]
        labels: LabelChanges,
    },
    /// Snapshot a volume, attached or not
    Snapshot {
        name: String,
        /// The snapshot's name
        #[arg(long = "as")]
        snapshot: String,
        #[command(flatten)]
        wait: Wait,
        #[command(flatten)]
        labels: NewLabels,
    },
    /// Attach a volume to a VM (hot-plug if it is running); a local volume moves to the VM's node
    Attach {
        name: String,
        /// The VM
        vm: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Detach a volume; a running guest must release it
    Detach {
        name: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Grow a volume, attached or not
    Resize {
        name: String,
        /// The new size, such as 20GiB
        #[arg(value_parser = size)]
        size: u64,
        #[command(flatten)]
        wait: Wait,
    },
    /// Move a volume to another pool or class, attached or not, or a detached one to another node
    Move {
        name: String,
        #[command(flatten)]
        to: Destination,
        /// Node of a detached local volume (default: its present one)
        #[arg(long)]
        node: Option<String>,
        #[command(flatten)]
        wait: Wait,
    },
    /// Replace a volume's contents by a file
    ///
    /// The volume must be detached, or its VM stopped. Disk images and packed files are converted as by `hearth image
    /// import`. The rest of the volume becomes zero. If the upload fails, the volume is unchanged.
    Upload(VolumeUpload),
    /// Save a volume, attached or not, as a sparse raw file
    Download(VolumeDownload),
    /// Delete a detached volume; it stays in the trash, by default for a day
    Delete {
        name: String,
        /// Destroy the data at once instead of moving it to the trash
        #[arg(long)]
        purge: bool,
        #[command(flatten)]
        wait: Wait,
    },
}

#[derive(Args)]
pub(crate) struct VolumeCreate {
    pub(crate) name: String,
    /// Size, such as 10GiB; optional with --image or --from
    #[arg(long, value_parser = size, required_unless_present_any = ["image", "from"])]
    pub(crate) size: Option<u64>,
    /// Storage class: local (one node), shared (all nodes) or rbd (Ceph). Default: local, or the class of --from
    #[arg(long)]
    pub(crate) class: Option<String>,
    /// Volume or snapshot to copy
    #[arg(long, conflicts_with = "image")]
    pub(crate) from: Option<String>,
    /// Node of a local volume (default: the one with the most free space)
    #[arg(long)]
    pub(crate) node: Option<String>,
    /// Storage pool of a local volume (default: that of --from, or the node's data directory)
    #[arg(long)]
    pub(crate) pool: Option<String>,
    /// Refuse to delete or overwrite the volume until this is turned off
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    pub(crate) deletion_protection: Option<bool>,
    /// Image to copy
    #[arg(long)]
    pub(crate) image: Option<String>,
    #[command(flatten)]
    pub(crate) labels: NewLabels,
    #[command(flatten)]
    pub(crate) wait: Wait,
}

#[derive(Args)]
pub(crate) struct VolumeUpload {
    pub(crate) name: String,
    /// File or block device
    pub(crate) file: PathBuf,
    /// Write the file's bytes as they are, whatever its format
    #[arg(long)]
    pub(crate) raw: bool,
    /// SHA-256 or SHA-512 of the file: the digest, a line of a checksum file, or that file's path or URL
    #[arg(long, alias = "sha256", allow_hyphen_values = true)]
    pub(crate) checksum: Option<String>,
}

#[derive(Args)]
pub(crate) struct VolumeDownload {
    pub(crate) name: String,
    /// The file to create
    pub(crate) file: PathBuf,
    /// Replace the file if it exists
    #[arg(long)]
    pub(crate) force: bool,
}
