//! `hearth vm replication`: periodic replication of a VM's disks to another node, and failover to the
//! replica.

use std::time::{Duration, Instant};

use anyhow::Result;
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::replication::{Replication, ReplicationSettings};
use serde::Serialize;

use super::wait::wait_and_show;
use crate::cli::storage::Replication as Command;
use crate::cli::wait::Wait;
use crate::commands::env::Env;
use crate::commands::op;
use crate::failure::fail;
use crate::output::{Progress, Row, bytes, note};
use crate::vm_wait::VM_POLL_INTERVAL;

/// Maximum number of VMs that a listing examines.
const LIST_LIMIT: usize = 100_000;

#[derive(Serialize)]
struct VmReplication {
    vm: Name,
    #[serde(flatten, serialize_with = "crate::output::unknown::flattened")]
    replication: Replication,
}

impl Row for VmReplication {
    const HEADER: &'static [&'static str] = &[
        "vm",
        "to",
        "interval",
        "state",
        "last run",
        "transferred",
        "duration",
        "error",
    ];

    fn cells(&self) -> Vec<String> {
        let replication = &self.replication;
        let state = match (replication.lagging, replication.ready) {
            (true, _) => "lagging",
            (false, true) => "ready",
            (false, false) => "copying",
        };
        let [last_run_at, transferred, duration] = replication
            .last_run
            .as_ref()
            .map(|run| {
                [
                    run.taken_at.clone(),
                    bytes(run.transferred_bytes),
                    format!("{} ms", run.duration_ms),
                ]
            })
            .unwrap_or_default();
        vec![
            self.vm.to_string(),
            replication.node.clone(),
            format!("{} s", replication.interval_s),
            state.to_owned(),
            last_run_at,
            transferred,
            duration,
            replication.error.clone().unwrap_or_default(),
        ]
    }
}

pub(super) async fn run(env: &Env, client: &PlasmaClient, project: &Name, command: Command) -> Result<()> {
    let (mut vm, wait) = match command {
        Command::List => {
            let vms = client.all_vm_details(project, LIST_LIMIT).await?;
            let mut rows = vec![];
            for details in vms {
                if let Some(replication) = details.replication {
                    rows.push(VmReplication {
                        vm: details.vm.name,
                        replication,
                    });
                }
            }
            return env.out.list(&rows);
        }
        Command::Failover { name, wait } => {
            return wait_and_show(env, client, client.fail_over(project, &name).await?, &wait).await;
        }
        Command::Delete { name } => {
            let had_ha = client.get_vm_details(project, &name).await?.ha;
            let updated = client.delete_replication(project, &name).await?;
            let ha = if had_ha && !updated.ha {
                ", and HA is off"
            } else {
                ""
            };
            note(format!("`{name}` is no longer replicated{ha}"));
            return Ok(());
        }
        Command::Show { name } => return show(env, client.get_replication(project, &name).await?, name),
        Command::Run { name, wait } => (client.run_replication(project, &name).await?, wait),
        Command::Set {
            name,
            to,
            every,
            wait,
        } => {
            let mut settings = ReplicationSettings::default();
            settings.node = to;
            settings.interval_s = every.map(|seconds| seconds.try_into().unwrap_or(u32::MAX));
            (client.set_replication(project, &name, &settings).await?, wait)
        }
    };
    if wait.wait {
        if let Some(id) = &vm.operation {
            op::wait(
                client,
                project,
                id,
                Duration::from_secs(wait.timeout),
                &mut Progress::new(),
            )
            .await?;
        }
        wait_for_run(client, project, &vm.name, &wait).await?;
        vm = client.get_vm_details(project, &vm.name).await?;
    }
    vm.warnings.into_iter().for_each(note);
    show(env, vm.replication.unwrap_or_default(), vm.vm.name)
}

async fn wait_for_run(client: &PlasmaClient, project: &Name, vm: &Name, wait: &Wait) -> Result<()> {
    let started = Instant::now();
    let mut progress = Progress::new();
    let hint = format!("its node keeps trying; `hearth vm replication show {vm}` shows the state");
    while started.elapsed() < Duration::from_secs(wait.timeout) {
        let replication = client.get_replication(project, vm).await?;
        if replication.ready && !replication.pending {
            return Ok(());
        }
        if let Some(error) = replication.error {
            return Err(fail(
                ErrorKind::FailedPrecondition,
                format!("the replication of `{vm}` failed: {error}"),
                hint,
            ));
        }
        progress.show(format!("replicating `{vm}` to {}", replication.node));
        tokio::time::sleep(VM_POLL_INTERVAL).await;
    }
    Err(fail(
        ErrorKind::DeadlineExceeded,
        format!(
            "the replication of `{vm}` did not finish within {} s",
            wait.timeout
        ),
        hint,
    ))
}

fn show(env: &Env, replication: Replication, vm: Name) -> Result<()> {
    let failover = replication.last_failover.as_ref().map(|last| {
        format!(
            "{} from {}, with a replica that was {} s old",
            last.at, last.from, last.replica_age_s
        )
    });
    let row = VmReplication { vm, replication };
    let mut fields: Vec<_> = VmReplication::HEADER.iter().copied().zip(row.cells()).collect();
    fields.push(("last failover", failover.unwrap_or_default()));
    env.out.show(&row, &fields)
}
