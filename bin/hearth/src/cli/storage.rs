//! Arguments of `hearth volume move`, `hearth vm move-disk` and `hearth vm replication`.

use clap::{Args, Subcommand};
use hearth_types::Name;
use plasmavmc_client::storage::DiskMove;

use super::values::seconds;
use super::wait::Wait;

#[derive(Args)]
pub(crate) struct Destination {
    /// Storage class: local, shared or rbd (default: local)
    #[arg(long)]
    class: Option<String>,
    /// Storage pool of a local disk (default: its present one)
    #[arg(long)]
    pool: Option<String>,
}

impl Destination {
    pub(crate) fn into_request(self, node: Option<String>) -> DiskMove {
        let mut request = DiskMove::default();
        request.class = self.class;
        request.pool = self.pool;
        request.node = node;
        request
    }
}

#[derive(Subcommand)]
pub(crate) enum Replication {
    /// List the project's replicated VMs
    List,
    /// Show a VM's replication and its last run
    Show { name: Name },
    /// Start replicating a VM, or change its node or interval
    #[command(alias = "create")]
    Set {
        name: Name,
        /// Node that keeps the replica (default: the present one, or chosen by the scheduler)
        #[arg(long)]
        to: Option<String>,
        /// Interval from 1m to 7d (default: the present one, or 15m)
        #[arg(long, value_parser = seconds)]
        every: Option<u64>,
        #[command(flatten)]
        wait: Wait,
    },
    /// Replicate a VM now
    Run {
        name: Name,
        #[command(flatten)]
        wait: Wait,
    },
    /// Move a VM whose node is down to its replica
    ///
    /// Switch the old node off first, or its guest may keep running. What the guest wrote after the last run is only on
    /// the old disks, which go to the trash when that node returns.
    Failover {
        name: Name,
        #[command(flatten)]
        wait: Wait,
    },
    /// Stop replicating a VM, and delete its replica. With local disks this also turns HA off
    Delete { name: Name },
}
