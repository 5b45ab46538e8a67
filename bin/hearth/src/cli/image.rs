//! Arguments of `hearth image`.

use crate::cli::labels::{LabelChanges, NewLabels};
use clap::{Args, Subcommand};
use plasmavmc_client::images::ImageName;

#[derive(Subcommand)]
pub(crate) enum Image {
    /// List the project's images and the public ones
    List,
    /// Show an image
    Show {
        name: ImageName,
        /// The public image, even if the project has one of the same name
        #[arg(long)]
        public: bool,
    },
    /// Import a disk image into the project
    ///
    /// Takes qcow2, raw, vmdk, vhd, vhdx, vdi, qed, ova and iso, also packed with xz, gzip, zstd, bzip2, zip or tar. The format
    /// is detected from the content.
    Import(ImageImportArgs),
    /// Create an image of the project from a VM's root disk
    ///
    /// The VM may be running. The image contains everything on the disk, including keys and passwords.
    Create {
        name: ImageName,
        /// The VM whose root disk is copied
        #[arg(long, value_name = "VM")]
        from_vm: String,
        #[command(flatten)]
        labels: NewLabels,
    },
    /// Change an image's labels
    Update {
        name: ImageName,
        /// The public image, even if the project has one of the same name
        #[arg(long)]
        public: bool,
        #[command(flatten)]
        labels: LabelChanges,
    },
    /// List the well-known names that `image import` downloads from their publishers
    Catalog,
    /// Make an image of the project available to every project
    Publish { name: ImageName },
    /// Make a public image private to the project
    Unpublish { name: ImageName },
    /// Delete an image that no VM uses
    Delete {
        name: ImageName,
        /// The public image, even if the project has one of the same name
        #[arg(long)]
        public: bool,
    },
}

#[derive(Args)]
pub(crate) struct ImageImportArgs {
    /// File, URL, or a name from `hearth image catalog` such as debian-13
    #[arg(value_name = "FILE|URL|NAME")]
    pub(crate) source: String,
    /// Name of the image [default: derived from the source]
    #[arg(long)]
    pub(crate) name: Option<ImageName>,
    /// Make it available to every project (cluster administrators only)
    #[arg(long)]
    pub(crate) public: bool,
    /// SHA-256 or SHA-512 of the file as downloaded: the digest, a line of a checksum file, or that file's path or URL
    #[arg(long, allow_hyphen_values = true)]
    pub(crate) checksum: Option<String>,
    /// Like --checksum, but it must be a SHA-256
    #[arg(long)]
    pub(crate) sha256: Option<String>,
    /// Like --checksum, but it must be a SHA-512
    #[arg(long)]
    pub(crate) sha512: Option<String>,
    /// Download a well-known image from this server, which has the publisher's paths below this URL
    #[arg(long, value_name = "URL")]
    pub(crate) mirror: Option<String>,
    /// `qcow2` rejects any other disk format; `raw` also admits data of no known kind [default: detected]
    #[arg(long)]
    pub(crate) format: Option<String>,
    #[command(flatten)]
    pub(crate) labels: NewLabels,
}
