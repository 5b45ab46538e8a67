//! `hearth cluster backup` and `hearth cluster show-restore`. The server takes or verifies a backup in a
//! *run*, which these commands start and poll.

use anyhow::{Context, Result};
use hearth_types::ErrorKind;
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::backups::cluster::{
    ClusterBackup, ClusterBackupCreate, ClusterBackupRun, ClusterBackupSchedule, ClusterBackupStatus,
    ClusterRestore,
};

use crate::cli::cluster::backup::{ClusterBackup as Command, ClusterSchedule};
use crate::commands::backup::progress::{POLL_INTERVAL, print_warnings};
use crate::commands::backup::schedule;
use crate::commands::env::Env;
use crate::commands::integrity;
use crate::failure::{self, fail};
use crate::output::time::{age, date_and_age};
use crate::output::{Output, Progress, Row, bytes, note};

/// Maximum number of consecutive failed polls that are tolerated, for example while a server restarts.
const MAX_FAILED_POLLS: u32 = 60;

impl Row for ClusterBackup {
    const HEADER: &'static [&'static str] =
        &["id", "target", "created", "size", "disks", "state", "description"];

    fn cells(&self) -> Vec<String> {
        let description = if self.scheduled {
            "(scheduled)"
        } else {
            &self.description
        };
        vec![
            self.id.clone(),
            self.target.clone(),
            age(&self.created_at),
            bytes(self.stored_bytes),
            yes_or_no(self.disks),
            self.state.clone(),
            description.to_owned(),
        ]
    }
}

fn yes_or_no(value: bool) -> String {
    if value { "yes" } else { "no" }.to_owned()
}

pub(crate) async fn run(env: &Env, command: Command) -> Result<()> {
    let client = &env.plasmavmc().await?;
    match command {
        Command::Create {
            target,
            disks,
            description,
            wait,
        } => {
            let mut request = ClusterBackupCreate::default();
            request.target = target;
            request.disks = disks;
            request.description = description;
            let run = client.create_cluster_backup(&request).await?;
            if wait {
                return follow_run(env, client, &run).await;
            }
            note("started; follow it with `hearth cluster backup status`");
            env.out.show(
                &run,
                &[("backup", run.backup.clone()), ("target", run.target.clone())],
            )
        }
        Command::List => {
            let list = client.list_cluster_backups().await?;
            print_warnings(&list.warnings);
            env.out.list(&list.items)
        }
        Command::Show { backup } => show(env, &client.get_cluster_backup(&backup).await?),
        Command::Verify { backup } => {
            follow_run(env, client, &client.verify_cluster_backup(&backup).await?).await
        }
        Command::Delete { backup } => {
            client.delete_cluster_backup(&backup).await?;
            note(format!("deleted the cluster backup {backup}"));
            Ok(())
        }
        Command::Status => show_status(env, &client.cluster_backup_status().await?),
        Command::Cancel => {
            client.cancel_cluster_backup().await?;
            note("cancelled");
            Ok(())
        }
        Command::Schedule(ClusterSchedule::Set {
            schedule,
            target,
            disks,
            keep,
        }) => {
            let mut request = ClusterBackupSchedule::default();
            request.schedule = schedule;
            request.target = target;
            request.disks = disks;
            request.retention = schedule::retention(&keep);
            show_status(env, &client.set_cluster_backup_schedule(&request).await?)
        }
        Command::Schedule(ClusterSchedule::Delete) => {
            client.delete_cluster_backup_schedule().await?;
            note("deleted the cluster backup schedule; its backups were kept");
            Ok(())
        }
    }
}

/// Waits until a run has ended, and prints its backup.
async fn follow_run(env: &Env, client: &PlasmaClient, started: &ClusterBackupRun) -> Result<()> {
    let mut progress = Progress::new();
    let mut failed_polls = 0;
    let finished_run = loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let polled = client.cluster_backup_status().await.map_err(anyhow::Error::from);
        if let Err(error) = &polled
            && failure::kind(error) == Some(ErrorKind::Unavailable)
            && failed_polls < MAX_FAILED_POLLS
        {
            failed_polls += 1;
            continue;
        }
        let runs = polled?.runs;
        let run = runs
            .into_iter()
            .find(|run| run.id == started.id)
            .context("the run is no longer listed")?;
        if run.state != "running" {
            break run;
        }
        failed_polls = 0;
        progress.show(run.step);
    };
    drop(progress);

    // A `partial` run has both a backup and an error, which says what the backup omits.
    if finished_run.state != "failed" {
        show(env, &client.get_cluster_backup(&finished_run.backup).await?)?;
    }
    match finished_run.error {
        Some(error) => Err(fail(ErrorKind::FailedPrecondition, error, "")),
        None => Ok(()),
    }
}

fn show(env: &Env, backup: &ClusterBackup) -> Result<()> {
    let mut rows = vec![
        ("id", backup.id.clone()),
        ("target", backup.target.clone()),
        ("created", date_and_age(&backup.created_at)),
        ("description", backup.description.clone()),
        ("scheduled", yes_or_no(backup.scheduled)),
        ("nodes", backup.nodes.join(", ")),
        ("vms", backup.vms.join(", ")),
        ("databases", backup.databases.join(", ")),
        ("disks", yes_or_no(backup.disks)),
        ("size", bytes(backup.stored_bytes)),
        ("state", backup.state.clone()),
        ("verified", backup.verified_at.clone().unwrap_or_default()),
        ("integrity", integrity::describe(backup.integrity.as_ref())),
    ];
    rows.extend(backup.omitted.iter().map(|item| ("omitted", item.clone())));
    env.out.show(backup, &rows)
}

fn show_status(env: &Env, status: &ClusterBackupStatus) -> Result<()> {
    let mut rows = match &status.schedule {
        None => vec![("schedule", "none".to_owned())],
        Some(config) => vec![
            ("schedule", format!("{} (UTC)", config.schedule)),
            ("target", config.target.clone().unwrap_or_default()),
            ("disks", yes_or_no(config.disks)),
            (
                "keep",
                schedule::format_retention(config.retention, status.keep_all_before.as_deref()),
            ),
            ("next run", status.next_run_at.clone().unwrap_or_default()),
            ("overdue", yes_or_no(status.overdue)),
        ],
    };
    let last_backup = status.last_success_at.as_deref().unwrap_or("never");
    rows.push(("last backup", last_backup.to_owned()));
    for run in &status.runs {
        let detail = match &run.error {
            Some(error) => format!(": {error}"),
            None if run.state == "running" => format!(": {}", run.step),
            None => String::new(),
        };
        let summary = format!("{} {} {}{detail}", run.started_at, run.backup, run.state);
        rows.push((run.kind.as_str(), summary));
    }
    env.out.show(status, &rows)
}

pub(crate) fn show_restore(out: Output, restore: &ClusterRestore) -> Result<()> {
    let state = if !restore.pending.is_empty() {
        "incomplete"
    } else if restore.data_missing {
        "finished, but some data is missing"
    } else {
        "complete"
    };
    let mut rows = vec![("backup", restore.backup.clone()), ("state", state.to_owned())];
    for pending in &restore.pending {
        let reason = pending.error.as_deref().unwrap_or("in progress");
        rows.push(("pending", format!("{}: {reason}", pending.name)));
    }
    for item in &restore.not_restored {
        rows.push(("not restored", item.clone()));
    }
    out.show(restore, &rows)
}
