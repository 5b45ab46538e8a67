//! Damages one stored copy, and checks that `hearth status` shows it and that no byte is lost.
//!
//! Each damage gets a VM of its own, with local disks, a replica and a backup. Meanwhile the cluster scrubs all
//! copies every second, also those of the lanes, so the damage is soon read and a false alarm is noticed.

mod cases;
mod files;

use anyhow::{Context, Result};

use self::cases::{Case, POOL, pool_directory};
use super::cluster::Cluster;
use super::polling::{TIMEOUT_S, poll};
use super::runner::Runner;
use super::script::{Damage, Line, name};

impl Runner<'_> {
    /// Does nothing unless the cluster can spare a node, which a failover needs. `next_line` is the script's
    /// line after the damage.
    pub(super) fn run_damage(&mut self, damage: Damage, next_line: Option<&Line>) -> Result<()> {
        let cluster = self.cluster;
        let Some(machine) = cluster.dispensable_member() else {
            return Ok(());
        };
        if !self.is_scrubbing {
            start_scrubs(cluster)?;
            self.is_scrubbing = true;
        }
        let description = format!("in `{} {}`", name(&damage.fault), name(&damage.copy));
        let mut case = Case::prepare(cluster, machine, damage).context(description.clone())?;
        case.run().context(description)?;
        cluster.journal.count("damaged copies");
        self.check_recovered()?;

        if !matches!(next_line, Some(Line::Damage(_))) {
            stop_scrubs(cluster)?;
            self.is_scrubbing = false;
            self.check_recovered()?;
        }
        Ok(())
    }
}

/// Turns on frequent scrubs, and gives the nodes the pool.
fn start_scrubs(cluster: &Cluster<'_>) -> Result<()> {
    let pool = pool_directory(cluster);
    std::fs::create_dir_all(&pool)?;
    std::fs::write(pool.join(".hearth-pool"), "")?;
    let agent_change = format!("set agent.pools.{POOL} {}", pool.display());
    reconfigure(cluster, &agent_change, "set plasmavmc.scrub_interval_s 1")
}

fn stop_scrubs(cluster: &Cluster<'_>) -> Result<()> {
    let agent_change = format!("unset agent.pools.{POOL}");
    reconfigure(cluster, &agent_change, "unset plasmavmc.scrub_interval_s")
}

/// Runs `hearth config` with `agent_change` on every member, and with `server_change` on the control plane.
fn reconfigure(cluster: &Cluster<'_>, agent_change: &str, server_change: &str) -> Result<()> {
    for number in cluster.members() {
        let machine = cluster.machines.get(number)?;
        machine.hearth_ok(&format!("config {agent_change}"))?;
        if cluster.control_plane().contains(&number) {
            machine.hearth_ok(&format!("config {server_change}"))?;
        }
        machine.hearth_ok("config apply")?;
    }
    cluster.wait_for_nodes()?;
    poll(TIMEOUT_S, || cluster.expect_green_status(cluster.server(0)?))
}
