//! Arguments of `hearth image`.

use std::path::PathBuf;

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
    /// Import a disk, container or kernel image into the project
    ///
    /// Takes qcow2, raw, vmdk, vhd, vhdx, vdi, qed, ova and iso, also packed with xz, gzip, zstd, bzip2, zip or tar. The format
    /// is detected from the content. A container image is an OCI or Docker archive, or comes from a registry. A kernel is a
    /// bzImage or an ELF file.
    Import(Box<ImageImportArgs>),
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
    /// Change an image's labels or kernel
    Update {
        name: ImageName,
        /// The public image, even if the project has one of the same name
        #[arg(long)]
        public: bool,
        /// Kernel image for new VMs under microvm and firecracker; empty for none
        #[arg(long, value_name = "IMAGE")]
        kernel: Option<String>,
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
    /// File, URL, oci://REGISTRY/REPOSITORY:TAG, or a name from `hearth image catalog` such as debian-13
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
    /// Kernel image with which this image boots under microvm and firecracker
    #[arg(long, value_name = "IMAGE")]
    pub(crate) kernel: Option<String>,
    #[command(flatten)]
    pub(crate) registry: RegistryArgs,
    /// The initrd of the kernel that is imported
    #[arg(long, value_name = "FILE")]
    pub(crate) initrd: Option<PathBuf>,
    /// The arguments of the kernel that is imported
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    pub(crate) boot_args: Option<String>,
}

#[derive(Args, Default, PartialEq, Eq)]
pub(crate) struct RegistryArgs {
    /// User of the registry; the password is prompted for, or read from standard input (default: as saved by `docker login`)
    #[arg(long)]
    pub(crate) username: Option<String>,
    /// Reach the registry without TLS
    #[arg(long)]
    pub(crate) plain_http: bool,
}
