//! Arguments of `hearth cluster orphan`.

use clap::Subcommand;
use hearth_types::Name;

#[derive(Subcommand)]
pub(crate) enum Orphan {
    /// List VMs, volumes and databases that belong to no project
    List,
    /// Adopt an orphan, with its data, into its former project or the one given with --project
    Adopt {
        /// Its id, or its former name if only one orphan has it
        orphan: String,
        /// Its new name [default: its former name]
        #[arg(long)]
        name: Option<Name>,
    },
    /// Delete an orphan and its data; the volumes of a VM remain orphans
    #[command(alias = "remove")]
    Delete {
        /// Its id, or its former name if only one orphan has it
        orphan: String,
    },
}
