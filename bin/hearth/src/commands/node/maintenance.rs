//! `hearth node maintenance`: moves a node's VMs away for maintenance and returns them afterwards.

use std::time::{Duration, Instant};

use anyhow::Result;
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::maintenance::{Maintenance, MaintenanceState};

use super::drain::drain;
use crate::cli::node::NodeMaintenance;
use crate::cli::wait::Wait;
use crate::commands::env::Env;
use crate::failure::fail;
use crate::output::{Progress, note};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn run(env: &Env, client: &PlasmaClient, command: NodeMaintenance) -> Result<()> {
    match command {
        NodeMaintenance::Enable { name, wait } => {
            client.set_maintenance(&name, true).await?;
            drain(env, client, &name, &wait).await?;
            note(format!(
                "reboot `{name}` once it has no VMs and `hearth status` shows no fault; then run `hearth node maintenance disable {name}`"
            ));
            Ok(())
        }
        NodeMaintenance::Disable { name, wait } => {
            let maintenance = client.set_maintenance(&name, false).await?;
            let latest = wait_for_vms_to_return(client, &name, maintenance, &wait).await?;
            show(env, &latest)
        }
        NodeMaintenance::Show { name } => show(env, &client.get_maintenance(&name).await?),
    }
}

/// If `--wait` is in effect, polls until the node's VMs have migrated back. Returns the latest maintenance
/// status.
async fn wait_for_vms_to_return(
    client: &PlasmaClient,
    name: &Name,
    mut maintenance: Maintenance,
    wait: &Wait,
) -> Result<Maintenance> {
    let started = Instant::now();
    let mut progress = Progress::new();
    while wait.wait && maintenance.state == MaintenanceState::Returning {
        if started.elapsed().as_secs() >= wait.timeout {
            return Err(fail(
                ErrorKind::DeadlineExceeded,
                format!(
                    "{} VMs had not returned to `{name}` after {} s",
                    maintenance.vms_to_return, wait.timeout
                ),
                "they return once the node is ready; check it with `hearth node list`",
            ));
        }
        progress.show(format!(
            "{name}: {} VMs left to return",
            maintenance.vms_to_return
        ));
        tokio::time::sleep(POLL_INTERVAL).await;
        match client.get_maintenance(name).await {
            Err(error) if error.kind() == Some(ErrorKind::Unavailable) => {}
            result => maintenance = result?,
        }
    }
    Ok(maintenance)
}

fn show(env: &Env, maintenance: &Maintenance) -> Result<()> {
    let fields = [
        ("maintenance", format!("{:?}", maintenance.state).to_lowercase()),
        ("vms to return", maintenance.vms_to_return.to_string()),
    ];
    env.out.show(maintenance, &fields)
}
