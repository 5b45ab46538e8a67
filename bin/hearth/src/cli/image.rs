//! Arguments of `hearth image`.

use clap::Subcommand;
use hearth_types::Name;

#[derive(Subcommand)]
pub(crate) enum Image {
    /// Lists the images
    List,
    /// Shows an image
    Show { name: Name },
    /// Imports a disk image, such as a distribution's cloud image
    Import {
        /// File, or its address on the web
        #[arg(value_name = "FILE|URL")]
        source: String,
        /// Name it gets
        #[arg(long)]
        name: Name,
        /// SHA-256 that the file must have
        #[arg(long)]
        sha256: Option<String>,
        /// SHA-512 that the file must have
        #[arg(long)]
        sha512: Option<String>,
        /// qcow2 or raw; found out from the file when absent
        #[arg(long)]
        format: Option<String>,
    },
    /// Deletes an image that no VM uses
    Delete { name: Name },
}
