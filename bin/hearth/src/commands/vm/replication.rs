//! `hearth vm replication`: periodic replication of a VM's disks to another node, and failover to the
//! replica. A *run* is one transfer that brings the replica up to date.

use std::time::{Duration, Instant};

use anyhow::Result;
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::integrity::IntegrityState;
use plasmavmc_client::replication::{Replication, ReplicationSettings};
use plasmavmc_client::settings::VmDetails;
use serde::Serialize;

use super::wait::wait_and_show;
use crate::cli::storage::Replication as Command;
use crate::cli::wait::Wait;
use crate::commands::env::Env;
use crate::commands::{integrity, op};
use crate::failure::fail;
use crate::output::time::age;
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
        let is_damaged = replication
            .integrity
            .as_ref()
            .is_some_and(|integrity| integrity.state == IntegrityState::Damaged);
        let state = if is_damaged {
            "damaged"
        } else if replication.lagging {
            "lagging"
        } else if replication.ready {
            "ready"
        } else {
            "copying"
        };
        let (last_run_at, transferred, duration) = match &replication.last_run {
            Some(run) => (
                age(&run.taken_at),
                bytes(run.transferred_bytes),
                format!("{} ms", run.duration_ms),
            ),
            None => (String::new(), String::new(), String::new()),
        };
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
    match command {
        Command::List => list(env, client, project).await,
        Command::Failover { name, wait } => {
            let vm = client.fail_over(project, &name).await?;
            wait_and_show(env, client, vm, &wait).await
        }
        Command::Delete { name } => delete(client, project, &name).await,
        Command::Show { name } => {
            let replication = client.get_replication(project, &name).await?;
            show(env, replication, name)
        }
        Command::Run { name, wait } => {
            let details = client.run_replication(project, &name).await?;
            show_after_run(env, client, project, details, &wait).await
        }
        Command::Set {
            name,
            to,
            every,
            wait,
        } => {
            let mut settings = ReplicationSettings::default();
            settings.node = to;
            settings.interval_s = every.map(|seconds| seconds.try_into().unwrap_or(u32::MAX));
            let details = client.set_replication(project, &name, &settings).await?;
            show_after_run(env, client, project, details, &wait).await
        }
    }
}

async fn list(env: &Env, client: &PlasmaClient, project: &Name) -> Result<()> {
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
    env.out.list(&rows)
}

/// Stops replicating a VM, and tells the user if that has turned off its high availability (HA).
async fn delete(client: &PlasmaClient, project: &Name, name: &Name) -> Result<()> {
    let had_ha = client.get_vm_details(project, name).await?.ha;
    let updated = client.delete_replication(project, name).await?;
    let ha_suffix = if had_ha && !updated.ha {
        ", and HA is off"
    } else {
        ""
    };
    note(format!("`{name}` is no longer replicated{ha_suffix}"));
    Ok(())
}

/// Waits for the run that was just requested if `--wait` is in effect, then prints the replication.
async fn show_after_run(
    env: &Env,
    client: &PlasmaClient,
    project: &Name,
    mut details: VmDetails,
    wait: &Wait,
) -> Result<()> {
    if wait.wait {
        if let Some(id) = &details.operation {
            let limit = Duration::from_secs(wait.timeout);
            op::wait(client, project, id, limit, &mut Progress::new()).await?;
        }
        wait_for_run(client, project, &details.name, wait).await?;
        details = client.get_vm_details(project, &details.name).await?;
    }
    details.warnings.into_iter().for_each(note);
    show(env, details.replication.unwrap_or_default(), details.vm.name)
}

/// Polls until the replica has all disks and no requested run is outstanding.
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
    fields.push((
        "integrity",
        integrity::describe(row.replication.integrity.as_ref()),
    ));
    fields.push(("last failover", failover.unwrap_or_default()));
    if let Some(sent_bytes) = row.replication.migration_transferred_bytes {
        fields.push(("sent by the migration", hearth_text::format::size(sent_bytes)));
    }
    env.out.show(&row, &fields)
}
