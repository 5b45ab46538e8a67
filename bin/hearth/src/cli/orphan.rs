//! Arguments of `hearth orphan`.

use clap::Subcommand;
use hearth_types::Name;

#[derive(Subcommand)]
pub(crate) enum Orphan {
    /// Lists VMs, volumes and databases that belong to no project
    List,
    /// Adopts an orphan, with its data, into its former project or the one given with --project
    Adopt {
        /// Its id, or its former name if only one orphan has it
        orphan: String,
        /// Its new name [default: its former name]
        #[arg(long)]
        name: Option<Name>,
    },
    /// Deletes an orphan and its data; the volumes of a VM remain orphans
    #[command(alias = "remove")]
    Delete {
        /// Its id, or its former name if only one orphan has it
        orphan: String,
    },
}
