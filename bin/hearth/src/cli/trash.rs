//! Arguments of `hearth project trash`.

use clap::Subcommand;
use hearth_types::Name;

#[derive(Subcommand)]
pub(crate) enum Trash {
    /// List the project's trash, oldest first
    List,
    /// Show a trash item
    Show {
        /// Its id, or its name if only one item has it
        item: String,
    },
    /// Restore a VM or volume with its data; a VM comes back stopped
    Restore {
        /// Its id, or its name if only one item has it
        item: String,
        /// Its new name [default: its former name]
        #[arg(long)]
        name: Option<Name>,
        /// Put the disks back into the stopped VM or the volume that they came from; its present disks go to the trash
        #[arg(long, conflicts_with = "name")]
        overwrite: bool,
    },
    /// Destroy trash items and their data
    Purge {
        /// Their ids, or names that only one item has
        #[arg(required_unless_present = "all")]
        items: Vec<String>,
        /// Purge all of the project's items except superseded disks
        #[arg(long, conflicts_with = "items")]
        all: bool,
    },
}
