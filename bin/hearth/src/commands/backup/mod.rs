//! `hearth backup` and `hearth backup restore`: backups that the cluster takes and stores.

mod download;
#[cfg(target_os = "linux")]
mod guestfish;
mod locator;
#[cfg(target_os = "linux")]
mod nbd;
pub(super) mod progress;
pub(super) mod schedule;
pub(super) mod target;

use std::time::Duration;

use anyhow::Result;
use hearth_types::Name;
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::backups::{
    Backup, BackupCreate, BackupFilter, BackupJob, BackupLocator, BackupRestore, BackupVerification,
    BackupVerify,
};

use self::download::BackupSource;
use self::locator::locator_for;
use self::progress::print_warnings;
use super::env::Env;
use super::op;
use crate::cli::backup::{Backup as Command, Restore};
use crate::commands::integrity;
use crate::commands::listing;
use crate::output::time::{age, date_and_age};
use crate::output::{Progress, Row, bytes, note};

impl Row for Backup {
    const HEADER: &'static [&'static str] = &[
        "id", "project", "vm", "target", "created", "size", "schedule", "verified",
    ];

    fn cells(&self) -> Vec<String> {
        // A backup holds either a VM or a database.
        let subject = match &self.database {
            Some(database) => format!("database/{database}"),
            None => self.vm.clone(),
        };
        vec![
            self.id.clone(),
            project_of(self),
            subject,
            self.target.clone(),
            age(&self.created_at),
            bytes(self.disks.iter().map(|disk| disk.size_bytes).sum()),
            self.schedule.clone().unwrap_or_else(|| "-".to_owned()),
            self.verification
                .as_ref()
                .map_or("-", verification_label)
                .to_owned(),
        ]
    }
}

/// Formats the backup's project. A project is "foreign" if it was deleted or is in another cluster.
fn project_of(backup: &Backup) -> String {
    let suffix = if backup.foreign { " (foreign)" } else { "" };
    format!("{}{suffix}", backup.project)
}

const fn verification_label(verification: &BackupVerification) -> &'static str {
    if !verification.intact {
        return "corrupt";
    }
    match verification.booted {
        // No boot test was run.
        None => "ok",
        Some(true) => "ok, booted",
        Some(false) => "did not boot",
    }
}

pub(super) async fn run(env: &Env, command: Command) -> Result<()> {
    let client = &env.plasmavmc().await?;
    let project = &env.project()?;
    match command {
        Command::Create {
            vm,
            database,
            exclude_volume,
            target,
            description,
            full,
            wait,
        } => {
            let mut request = BackupCreate::default();
            request.vm = vm.unwrap_or_default();
            request.target = target;
            request.database = database;
            request.exclude_volumes = exclude_volume;
            request.description = description.unwrap_or_default();
            request.full = full;
            let job = client.create_backup(project, &request).await?;
            if !wait.wait {
                return show_started_job(env, &job);
            }
            wait_for_job(client, project, &job, wait.timeout).await?;
            let locator = locator_for_job(&job);
            show(env, &client.get_backup(project, &job.id, &locator).await?)
        }
        Command::List {
            target,
            vm,
            all_projects,
        } => {
            let mut filter = BackupFilter::default();
            filter.target = target;
            filter.vm = vm;
            filter.all_projects = all_projects;
            let list = listing::fetch(client, env.out.selection, async |client| {
                client.list_backups(project, &filter).await
            })
            .await?;
            print_warnings(&list.warnings);
            env.out.list(&list.items)
        }
        Command::Show(backup) => {
            let found = client
                .get_backup(project, &backup.id, &locator_for(&backup))
                .await?;
            show(env, &found)
        }
        Command::Files {
            backup,
            path,
            filesystem,
        } => {
            BackupSource::find(env, project, &backup)
                .await?
                .list(path.as_deref(), filesystem.as_deref())
                .await
        }
        Command::Download(args) => {
            BackupSource::find(env, project, &args.backup)
                .await?
                .download(&args)
                .await
        }
        Command::Delete(backup) => {
            client
                .delete_backup(project, &backup.id, &locator_for(&backup))
                .await?;
            note(format!("deleted the backup {}", backup.id));
            Ok(())
        }
        Command::Verify {
            backup,
            boot,
            boot_timeout,
            no_wait,
            wait,
            timeout,
        } => {
            let mut options = BackupVerify::default();
            options.boot = boot;
            options.boot_timeout_s = boot_timeout;
            let job = client
                .verify_backup(project, &backup.id, &locator_for(&backup), &options)
                .await?;
            // Unlike the other commands, `verify` waits by default.
            if no_wait && !wait {
                return show_started_job(env, &job);
            }
            wait_for_job(client, project, &job, timeout).await?;
            let mut locator = locator_for_job(&job);
            locator.from_vm = backup.from_vm;
            show(env, &client.get_backup(project, &job.id, &locator).await?)
        }
        Command::Cancel { operation } => {
            let operation = client.cancel_backup_job(project, &operation).await?;
            note(format!("cancelling the operation {}", operation.id));
            Ok(())
        }
        Command::Target(command) => target::run(env, client, project, command).await,
        Command::Schedule(command) => schedule::run(env, client, project, command).await,
    }
}

pub(super) async fn restore(env: &Env, client: &PlasmaClient, project: &Name, args: Restore) -> Result<()> {
    let mut options = BackupRestore::default();
    options.name = args.name;
    options.overwrite = args.overwrite;
    options.new_identity = args.new_identity;
    // With neither flag, the server decides whether the VM starts.
    if args.start || args.no_start {
        options.start = Some(args.start);
    }
    options.network = args.network;
    options.shared_network = args.shared_network;
    if !args.security_group.is_empty() {
        options.security_groups = Some(args.security_group);
    }
    options.pool = args.pool;
    options.volume_class = args.volume_class;
    options.any_node = args.any_node;
    options.skip_damaged = args.skip_damaged;
    let job = client
        .restore_backup(project, &args.backup.id, &locator_for(&args.backup), &options)
        .await?;
    print_warnings(&job.warnings);
    if args.wait.wait {
        wait_for_job(client, project, &job, args.wait.timeout).await?;
    }
    show_job(env, &job)
}

fn show_started_job(env: &Env, job: &BackupJob) -> Result<()> {
    note(format!(
        "started; wait for it with `hearth operation wait {}`",
        job.operation
    ));
    show_job(env, job)
}

/// Returns where to look for the backup that `job` works on. `job.id` is that backup's id.
fn locator_for_job(job: &BackupJob) -> BackupLocator {
    let mut locator = BackupLocator::default();
    locator.target = Some(job.target.clone());
    locator
}

async fn wait_for_job(client: &PlasmaClient, project: &Name, job: &BackupJob, timeout_s: u64) -> Result<()> {
    let mut progress = Progress::new();
    let operation = op::wait(
        client,
        project,
        &job.operation,
        Duration::from_secs(timeout_s),
        &mut progress,
    )
    .await?;
    progress.done(operation.detail.unwrap_or_default());
    Ok(())
}

fn show_job(env: &Env, job: &BackupJob) -> Result<()> {
    let rows = [
        ("backup", job.id.clone()),
        ("target", job.target.clone()),
        ("vm", job.vm.clone()),
        ("operation", job.operation.clone()),
    ];
    env.out.show(job, &rows)
}

fn show(env: &Env, backup: &Backup) -> Result<()> {
    let mut rows = vec![
        ("id", backup.id.clone()),
        ("target", backup.target.clone()),
        ("project", project_of(backup)),
        ("vm", format!("{} ({})", backup.vm, backup.vm_id)),
        ("created", date_and_age(&backup.created_at)),
        ("schedule", backup.schedule.clone().unwrap_or_default()),
        ("description", backup.description.clone()),
        ("consistency", backup.consistency.clone()),
        ("cpus", backup.vcpus.to_string()),
        ("memory", bytes(backup.memory_bytes)),
    ];
    if backup.database.is_some() {
        rows.retain(|(name, _)| !["vm", "cpus", "memory"].contains(name));
    }

    rows.extend(backup.disks.iter().map(|disk| match disk.kind.as_str() {
        "root" => ("root disk", bytes(disk.size_bytes)),
        kind => (kind, format!("{}, {}", disk.name, bytes(disk.size_bytes))),
    }));
    rows.extend(backup.omitted.iter().map(|item| ("omitted", item.clone())));
    let mode = if backup.incremental { "incremental" } else { "full" };
    rows.push(("read", format!("{} ({mode})", bytes(backup.read_bytes))));
    rows.push((
        "stored",
        format!(
            "{}, of which {} were new",
            bytes(backup.stored_bytes),
            bytes(backup.added_bytes)
        ),
    ));
    if let Some(last) = &backup.verification {
        let result = verification_label(last);
        rows.push((
            "verified",
            format!("{result} at {}: {}", last.verified_at, last.detail),
        ));
    }
    rows.push(("integrity", integrity::describe(backup.integrity.as_ref())));
    env.out.show(backup, &rows)
}
