//! `hearth node drain`: migrates a node's VMs away, and reports those that cannot move.

use std::time::{Duration, Instant};

use anyhow::Result;
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::types::{NodeUpdate, NodeVm};

use crate::cli::wait::Wait;
use crate::commands::env::Env;
use crate::failure::fail;
use crate::output::{Progress, Row};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Row for NodeVm {
    const HEADER: &'static [&'static str] = &["project", "vm", "state", "migrating to", "blocked by"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.project.to_string(),
            self.name.to_string(),
            self.state.to_string(),
            self.moving_to.clone().unwrap_or_else(|| "-".to_owned()),
            self.stays.clone().unwrap_or_else(|| "-".to_owned()),
        ]
    }
}

/// Returns whether the server has given a reason why the VM cannot migrate.
fn is_blocked(vm: &NodeVm) -> bool {
    vm.stays.is_some()
}

/// Starts draining a node and lists the VMs that are still on it. With `--wait`, it first waits until only
/// VMs that cannot migrate remain, and fails if there are any.
pub(super) async fn drain(env: &Env, client: &PlasmaClient, name: &Name, wait: &Wait) -> Result<()> {
    let change = NodeUpdate {
        draining: Some(true),
        ..NodeUpdate::default()
    };
    client.update_node(name, &change).await?;
    let started = Instant::now();
    let mut progress = Progress::new();
    let remaining = loop {
        match client.node_vms(name).await {
            Ok(remaining) if !wait.wait || remaining.items.iter().all(is_blocked) => {
                break remaining.items;
            }
            Ok(remaining) => {
                let migratable = remaining.items.iter().filter(|vm| !is_blocked(vm)).count();
                progress.show(format!("{name}: {migratable} VMs left to migrate"));
            }
            Err(error) if error.kind() == Some(ErrorKind::Unavailable) => {
                progress.show(format!("{name}: waiting for PlasmaVMC"));
            }
            Err(error) => return Err(error.into()),
        }
        if started.elapsed().as_secs() >= wait.timeout {
            return Err(fail(
                ErrorKind::DeadlineExceeded,
                format!("node `{name}` was not drained after {} s", wait.timeout),
                "draining continues; run the same command to keep waiting",
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    drop(progress);
    env.out.list(&remaining)?;
    let blocked = remaining.iter().filter(|vm| is_blocked(vm)).count();
    if wait.wait && blocked > 0 {
        return Err(fail(
            ErrorKind::FailedPrecondition,
            format!("{blocked} VMs cannot leave node `{name}`"),
            "stop them or resolve the listed causes; the node stays cordoned until `hearth node uncordon`",
        ));
    }
    Ok(())
}
