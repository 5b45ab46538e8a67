//! `hearth backup schedule`: manages scheduled backups and snapshots, and their retention.

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::Result;
use hearth_types::{ErrorKind, Labels, Name};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::backups::{
    BackupRetention, BackupSchedule, BackupScheduleCreate, BackupScheduleRun, BackupScheduleUpdate,
    BackupSelection,
};

use super::progress::sleep_or_time_out;
use crate::cli::backup::{RetentionOptions, Schedule as Command, ScheduleOptions};
use crate::cli::labels::{label_patch, parse_labels};
use crate::cli::wait::Wait;
use crate::commands::env::Env;
use crate::commands::listing;
use crate::failure::fail;
use crate::output::format_labels;
use crate::output::time::{age, date_and_age};
use crate::output::{Row, note};

impl Row for BackupSchedule {
    const HEADER: &'static [&'static str] = &[
        "name", "target", "schedule", "vms", "last run", "result", "next run",
    ];

    fn cells(&self) -> Vec<String> {
        let last = self.last_run.as_ref();
        vec![
            self.name.clone(),
            format_target(self),
            self.schedule.clone(),
            format_selection(&self.selection),
            age(last.map_or("-", |run| &run.started_at)),
            last.map_or("-", |run| &run.state).to_owned(),
            format_next_run(self),
        ]
    }
}

fn format_target(schedule: &BackupSchedule) -> String {
    if schedule.snapshot {
        "(snapshots)".to_owned()
    } else {
        schedule.target.clone()
    }
}

fn format_next_run(schedule: &BackupSchedule) -> String {
    age(schedule.next_run_at.as_deref().unwrap_or("disabled"))
}

fn format_selection(selection: &BackupSelection) -> String {
    if selection.all {
        return "(all)".to_owned();
    }
    let labels = selection
        .labels
        .iter()
        .map(|(key, value)| format!("{key}={value}"));
    let databases = selection.databases.iter().map(|name| format!("database/{name}"));
    Vec::from_iter(labels.chain(selection.vms.iter().cloned()).chain(databases)).join(",")
}

pub(super) async fn run(env: &Env, client: &PlasmaClient, project: &Name, command: Command) -> Result<()> {
    let schedule = match command {
        Command::Create {
            name,
            snapshot,
            options,
        } => {
            let mut request = BackupScheduleCreate::default();
            request.selection = parse_selection(&options)?.unwrap_or_default();
            request.retention = retention(&options.keep);
            request.name = name;
            request.target = options.target;
            request.copy_target = options.copy_target;
            request.schedule = options.schedule.unwrap_or_default();
            request.snapshot = snapshot;
            request.labels = parse_labels(options.schedule_label)?;
            request.exclude_volumes = options.exclude_volume;
            request.verify = options.verify.unwrap_or(false);
            client.create_backup_schedule(project, &request).await?
        }
        Command::List(projects) => {
            return listing::print_in_projects(env, client, projects, async |client, project| {
                Ok(client.list_backup_schedules(project).await?.items)
            })
            .await;
        }
        Command::Show { name } => client.get_backup_schedule(project, &name).await?,
        Command::Update {
            name,
            options,
            all_volumes,
            no_copy_target,
            enabled,
            remove_schedule_label,
        } => {
            let mut update = BackupScheduleUpdate::default();
            update.selection = parse_selection(&options)?;
            update.retention = retention(&options.keep);
            update.target = options.target;
            // An empty name ends the copying.
            update.copy_target = options.copy_target.or(no_copy_target.then(String::new));
            update.schedule = options.schedule;
            // `--all-volumes` sends an empty list, which clears the exclusions.
            if all_volumes || !options.exclude_volume.is_empty() {
                update.exclude_volumes = Some(options.exclude_volume);
            }
            update.verify = options.verify;
            update.enabled = enabled;
            update.labels = label_patch(&options.schedule_label, &remove_schedule_label)?;
            let env = &env
                .comparing(async |env| show(env, &client.get_backup_schedule(project, &name).await?))
                .await;
            return show(
                env,
                &client.update_backup_schedule(project, &name, &update).await?,
            );
        }
        Command::Run { name, wait } => run_now(client, project, &name, &wait).await?,
        Command::Delete { name } => {
            client.delete_backup_schedule(project, &name).await?;
            note(format!(
                "deleted the backup schedule `{name}`; its backups and snapshots were kept"
            ));
            return Ok(());
        }
    };
    show(env, &schedule)
}

/// Returns the VMs and databases that the options select, or `None` if no option selects any.
fn parse_selection(options: &ScheduleOptions) -> Result<Option<BackupSelection>> {
    let labels = Labels::try_from(BTreeMap::from_iter(options.label.iter().cloned()));
    let mut selection = BackupSelection::default();
    selection.all = options.all;
    selection.vms = options.vm.clone();
    selection.databases.clone_from(&options.database);
    selection.labels = labels.map_err(|error| fail(ErrorKind::InvalidArgument, error.to_string(), ""))?;
    if selection == BackupSelection::default() {
        return Ok(None);
    }
    Ok(Some(selection))
}

pub(crate) fn retention(options: &RetentionOptions) -> BackupRetention {
    let mut keep = BackupRetention::default();
    keep.keep_last = options.keep_last;
    keep.keep_hourly = options.keep_hourly;
    keep.keep_daily = options.keep_daily;
    keep.keep_weekly = options.keep_weekly;
    keep.keep_monthly = options.keep_monthly;
    keep.keep_yearly = options.keep_yearly;
    keep
}

/// Starts a run of the schedule and, with `--wait`, polls until the run ends.
async fn run_now(client: &PlasmaClient, project: &Name, name: &Name, wait: &Wait) -> Result<BackupSchedule> {
    let start = Instant::now();
    let mut schedule = client.run_backup_schedule(project, name).await?;
    if !wait.wait {
        return Ok(schedule);
    }
    let show_command = format!("hearth backup schedule show {name}");
    while let Some(run) = &schedule.last_run
        && run.state != "succeeded"
    {
        if run.state != "running" {
            let message = format!("the run failed: {}", run.errors.join("; "));
            return Err(fail(
                ErrorKind::FailedPrecondition,
                message,
                format!("see `{show_command}`"),
            ));
        }
        sleep_or_time_out(start, wait.timeout, &show_command).await?;
        schedule = client.get_backup_schedule(project, name).await?;
    }
    Ok(schedule)
}

/// Formats a retention policy. After a cluster restore, the backups from before `restored_at` are exempt from
/// the policy until it is set again.
pub(crate) fn format_retention(keep: BackupRetention, restored_at: Option<&str>) -> String {
    let options = [
        ("last", keep.keep_last),
        ("hourly", keep.keep_hourly),
        ("daily", keep.keep_daily),
        ("weekly", keep.keep_weekly),
        ("monthly", keep.keep_monthly),
        ("yearly", keep.keep_yearly),
    ];
    let mut rules = vec![];
    for (name, count) in options {
        if let Some(count) = count {
            rules.push(format!("{name} {count}"));
        }
    }
    if rules.is_empty() {
        "all".to_owned()
    } else if let Some(time) = restored_at {
        format!(
            "{}; all before the restore at {time}, until a --keep option is set again",
            rules.join(", ")
        )
    } else {
        rules.join(", ")
    }
}

fn format_result(run: &BackupScheduleRun) -> String {
    let BackupScheduleRun {
        state,
        succeeded,
        failed,
        pending,
        ..
    } = run;
    format!("{state} ({succeeded} succeeded, {failed} failed, {pending} pending)")
}

fn show(env: &Env, schedule: &BackupSchedule) -> Result<()> {
    let mut rows = vec![
        ("name", schedule.name.clone()),
        ("target", format_target(schedule)),
        ("copy target", schedule.copy_target.clone().unwrap_or_default()),
        ("schedule", format!("{} (UTC)", schedule.schedule)),
        ("enabled", if schedule.enabled { "yes" } else { "no" }.to_owned()),
        ("selection", format_selection(&schedule.selection)),
        ("excluded volumes", schedule.exclude_volumes.join(",")),
        (
            "keep",
            format_retention(schedule.retention, schedule.keep_all_before.as_deref()),
        ),
        ("verify", if schedule.verify { "yes" } else { "no" }.to_owned()),
        ("next run", format_next_run(schedule)),
    ];
    if let Some(run) = &schedule.last_run {
        rows.extend([
            ("last run", date_and_age(&run.started_at)),
            ("result", format_result(run)),
        ]);
        if run.missed_runs > 0 {
            rows.push(("missed runs", run.missed_runs.to_string()));
        }
        rows.extend(run.errors.iter().map(|error| ("error", error.clone())));
    }
    rows.push(("labels", format_labels(&schedule.labels)));
    rows.push(("created", date_and_age(&schedule.created_at)));
    env.out.show(schedule, &rows)
}
