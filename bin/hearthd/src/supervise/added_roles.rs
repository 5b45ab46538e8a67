//! Runs the roles that a supervisor of release 0.1.0 does not know.
//!
//! `hearth cluster upgrade` does not replace the supervisor, and the supervisor of 0.1.0 never reloads its
//! plan (the list of the node's processes). In that case the process of Kindling, the service that carries
//! out upgrades, supervises the added roles. They stop when Kindling stops, so a rollback removes them.

use std::path::Path;
use std::time::Instant;

use anyhow::Result;
use hearth_node::plan::{Plan, supervisor_follows_spec};
use hearth_service::tasks::{Kind, Tasks};

use super::process::{Process, TICK, stop_all};

pub(crate) fn spawn_added_roles(data_dir: &Path, tasks: &Tasks) {
    // A supervisor that follows the node spec is newer than 0.1.0, and runs all roles itself.
    if supervisor_follows_spec(data_dir) {
        return;
    }
    let mut processes = match added_processes(data_dir) {
        Ok(processes) => processes,
        Err(error) => {
            tracing::error!(
                error = format!("{error:#}"),
                "cannot start the roles that this release adds"
            );
            return;
        }
    };
    let data_dir = data_dir.to_owned();
    let group = tasks.clone();
    tasks.spawn("added-roles", Kind::Background, async move {
        // Once a newer supervisor runs, it adopts the processes and this task can exit.
        while !supervisor_follows_spec(&data_dir) {
            for process in &mut processes {
                process.tick(Instant::now());
            }
            let is_stopping = tokio::time::timeout(5 * TICK, group.stopping()).await.is_ok();
            if is_stopping {
                stop_all(&mut processes).await;
                break;
            }
        }
        Ok(())
    });
}

/// Returns the processes that are in this build's plan but not in the plan file that the supervisor read.
fn added_processes(data_dir: &Path) -> Result<Vec<Process>> {
    let mut entries = Plan::prepare(data_dir)?.process;
    let supervisor_plan = Plan::read(data_dir)?;
    entries.retain(|entry| supervisor_plan.entry(&entry.name).is_none());
    let program = std::env::current_exe()?;
    Ok(entries
        .into_iter()
        .map(|entry| Process::new(entry, data_dir, program.clone()))
        .collect())
}
