//! Arguments of `hearth operation`.

use clap::Subcommand;

use super::values;
use super::wait::Wait;

#[derive(Subcommand)]
pub(crate) enum Op {
    /// List recent operations, oldest first
    List {
        /// Only those of this VM
        #[arg(long)]
        vm: Option<String>,
        /// List those of the cluster: drains, uploads of public images, cluster backups and restores
        #[arg(long, conflicts_with = "vm")]
        cluster: bool,
    },
    /// Cancel a queued request, migration, backup, restore, image job, transfer or drain
    Cancel {
        id: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Show an operation and its steps
    Show { id: String },
    /// Wait for an operation to finish
    Wait {
        id: String,
        /// Timeout, in seconds or such as 5m
        #[arg(long, default_value_t = 300, value_name = "DURATION", value_parser = values::duration::<u64>)]
        timeout: u64,
    },
}
