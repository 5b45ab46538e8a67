//! Backups of Chainfire (the etcd-compatible store), and the commands that work on the data of stopped
//! members. The file operations run in a child process, `hearthd chainfire-tool`, which replies in JSON.
//!
//! `restore` builds a new cluster from a backup. `recover` builds one from the data of a surviving member,
//! after the quorum is lost. Either gives the new cluster an incarnation, which tells it from the old one.

use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use hearth_disk::durable;
use hearth_service::os::OpenOptionsExt;
use hearth_types::ErrorKind;
use serde::{Deserialize, Serialize};

use super::access::ClusterAccess;
use super::members;
use crate::cli::chainfire::{Recover, Restore};
use crate::failure::fail;
use crate::output::{Output, Progress, Row, note};

/// The progress line is updated each time a download passes a multiple of this size.
const PROGRESS_INTERVAL_BYTES: u64 = 32 << 20;

/// A backup's metadata, as reported by `chainfire-tool`.
#[derive(Debug, Serialize, Deserialize)]
struct BackupInfo {
    cluster: String,
    cluster_id: u64,
    member: String,
    revision: i64,
    /// The revision up to which the history is compacted.
    compacted: i64,
    raft_index: u64,
    raft_term: u64,
    members: Vec<String>,
    release: String,
    keys: u64,
    leases: u64,
    records: u64,
    created_s: u64,
    bytes: u64,
    sha256: String,
}

#[derive(Debug, Serialize, Deserialize)]
struct RestoreReport {
    backup: BackupInfo,
    incarnation: String,
    cluster_id: u64,
    revision: i64,
    /// The members whose data directories this run created.
    members: Vec<String>,
    #[serde(rename = "already")]
    already_restored: Vec<String>,
    /// The members that still need a data directory.
    missing: Vec<String>,
}

/// The state of one member's data directory.
#[derive(Debug, Serialize, Deserialize)]
struct Inspection {
    member: String,
    data_dir: PathBuf,
    /// `sound`, `empty`, `damaged` or `running`.
    condition: String,
    problem: Option<String>,
    cluster: String,
    term: u64,
    last_term: u64,
    last_index: u64,
    applied: u64,
    revision: i64,
    compacted: i64,
    members: Vec<String>,
    /// Whether an interrupted `recover` or `restore` has left a staging directory.
    interrupted: bool,
}

impl Row for Inspection {
    const HEADER: &'static [&'static str] = &[
        "member",
        "state",
        "last term",
        "last index",
        "applied",
        "revision",
        "cluster",
        "directory",
    ];

    fn cells(&self) -> Vec<String> {
        vec![
            self.member.clone(),
            self.condition.clone(),
            number_or_dash(self.last_term),
            number_or_dash(self.last_index),
            number_or_dash(self.applied),
            number_or_dash(u64::try_from(self.revision).unwrap_or(0)),
            self.cluster.clone(),
            self.data_dir.display().to_string(),
        ]
    }
}

/// Formats a number from an inspection, where 0 means that the value could not be read.
fn number_or_dash(number: u64) -> String {
    match number {
        0 => "-".to_owned(),
        number => number.to_string(),
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct RecoveryReport {
    /// The member whose data was used. `None` if this run only completed an interrupted one.
    survivor: Option<String>,
    #[serde(rename = "found")]
    inspections: Vec<Inspection>,
    members: Vec<String>,
    /// The configured members that are not in the new cluster.
    missing: Vec<String>,
    incarnation: String,
    cluster_id: u64,
    revision: i64,
    /// The number of entries that the survivor had logged but not yet applied.
    replayed: u64,
    #[serde(rename = "kept")]
    old_data_dirs: Vec<PathBuf>,
    resumed: bool,
}

#[derive(Deserialize)]
struct ToolError {
    error: String,
    kind: String,
}

/// Runs `hearthd chainfire-tool` and parses its JSON output.
async fn run_tool<T: serde::de::DeserializeOwned>(arguments: Vec<std::ffi::OsString>) -> Result<T> {
    #[cfg(target_os = "linux")]
    let program = crate::cluster::supervisor::hearthd_path()?;
    #[cfg(not(target_os = "linux"))]
    let program: PathBuf = crate::failure::needs_linux()?;
    let output = tokio::process::Command::new(&program)
        .arg("chainfire-tool")
        .args(arguments)
        .stdin(std::process::Stdio::null())
        .stderr(std::process::Stdio::inherit())
        .output()
        .await
        .with_context(|| format!("cannot run `{}`", program.display()))?;
    if output.status.success() {
        return serde_json::from_slice(&output.stdout).with_context(|| {
            format!(
                "cannot parse the output of `{}`; check that hearth and hearthd are the same release",
                program.display()
            )
        });
    }

    let Ok(ToolError { error, kind }) = serde_json::from_slice(&output.stdout) else {
        anyhow::bail!("`{}` exited with {}", program.display(), output.status);
    };
    let kind = match kind.as_str() {
        "invalid_argument" => ErrorKind::InvalidArgument,
        "not_found" => ErrorKind::NotFound,
        "failed_precondition" => ErrorKind::FailedPrecondition,
        "data_loss" => ErrorKind::DataLoss,
        _ => ErrorKind::Internal,
    };
    Err(fail(kind, error, ""))
}

fn tool_arguments(command: &str, configs: &[PathBuf]) -> Vec<std::ffi::OsString> {
    let mut arguments = vec![command.into()];
    for config in configs {
        arguments.push("--config".into());
        arguments.push(config.into());
    }
    arguments
}

async fn verify_backup(file: &Path) -> Result<BackupInfo> {
    run_tool(vec!["backup-status".into(), file.into()]).await
}

fn show(info: &BackupInfo, file: &Path, out: Output) -> Result<()> {
    out.show(
        info,
        &[
            ("file", file.display().to_string()),
            ("cluster", format!("{} ({:x})", info.cluster, info.cluster_id)),
            ("member", info.member.clone()),
            ("members at backup", info.members.join(", ")),
            ("revision", info.revision.to_string()),
            ("compacted", members::revision_or_none(info.compacted)),
            (
                "raft index, term",
                format!("{}, {}", info.raft_index, info.raft_term),
            ),
            ("keys", info.keys.to_string()),
            ("leases", info.leases.to_string()),
            ("stored records", info.records.to_string()),
            ("release", info.release.clone()),
            ("bytes", info.bytes.to_string()),
            ("sha256", info.sha256.clone()),
        ],
    )
}

pub(super) async fn backup_status(file: &Path, out: Output) -> Result<()> {
    show(&verify_backup(file).await?, file, out)
}

/// Downloads a backup into `FILE.part`, verifies it, and then durably renames it, so that `file` is never an
/// incomplete backup.
pub(super) async fn backup(
    access: &ClusterAccess,
    file: &Path,
    member: Option<&str>,
    out: Output,
) -> Result<()> {
    let client = match member {
        None => access.any_member()?,
        Some(name_or_id) => {
            let endpoint = endpoint_of(access, name_or_id).await?;
            access.single_member(&endpoint)?
        }
    };
    let part_path = file.with_added_extension("part");
    let info = match download_and_commit(&client, &part_path, file).await {
        Ok(info) => info,
        Err(error) => {
            // Do not leave an incomplete backup behind.
            let _ = std::fs::remove_file(&part_path);
            return Err(error.context(format!("no backup was written to `{}`", file.display())));
        }
    };
    show(&info, file, out)
}

async fn download_and_commit(
    client: &chainfire_client::Client,
    part_path: &Path,
    file: &Path,
) -> Result<BackupInfo> {
    download(client, part_path).await?;
    let info = verify_backup(part_path).await?;
    durable::rename(part_path, file)?;
    Ok(info)
}

/// Takes a backup and converts it to a snapshot that etcd can restore.
pub(super) async fn export(access: &ClusterAccess, file: &Path, out: Output) -> Result<()> {
    let temp_backup = file.with_added_extension("part");
    let result = match download(&access.any_member()?, &temp_backup).await {
        Ok(()) => convert(&temp_backup, file, out).await,
        Err(error) => Err(error),
    };
    let _ = std::fs::remove_file(&temp_backup);
    result
}

/// Converts an existing backup to a snapshot that etcd can restore.
pub(super) async fn convert(backup: &Path, file: &Path, out: Output) -> Result<()> {
    let info: BackupInfo = run_tool(vec!["export".into(), backup.into(), file.into()]).await?;
    show(&info, file, out)
}

async fn download(client: &chainfire_client::Client, part_path: &Path) -> Result<()> {
    let write_error = || format!("cannot write `{}`", part_path.display());
    let mut chunks = client.snapshot().await?;
    // Only the owner may read the file: it contains password hashes and every secret that is stored in
    // Chainfire.
    let mut file = std::fs::File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(part_path)
        .with_context(write_error)?;
    let mut progress = Progress::new();
    let mut received_bytes = 0_u64;
    while let Some((chunk, remaining_bytes)) = chunks.next().await? {
        file.write_all(&chunk).with_context(write_error)?;
        let previous_bytes = received_bytes;
        received_bytes += chunk.len() as u64;
        let passed_an_interval =
            received_bytes / PROGRESS_INTERVAL_BYTES > previous_bytes / PROGRESS_INTERVAL_BYTES;
        if passed_an_interval {
            progress.show(format!(
                "{} of {} MiB",
                received_bytes >> 20,
                (received_bytes + remaining_bytes) >> 20
            ));
        }
    }
    Ok(())
}

/// Returns the configured endpoint at which the given member responds.
async fn endpoint_of(access: &ClusterAccess, name_or_id: &str) -> Result<String> {
    let client = access.any_member()?;
    let member = members::find(&client, name_or_id).await?;
    for (endpoint, response) in client.status().await {
        if response.is_ok_and(|status| status.id == member.id) {
            return Ok(endpoint);
        }
    }
    Err(fail(
        ErrorKind::Unavailable,
        format!("the member `{name_or_id}` is not responding"),
        "omit --member to back up any available member",
    ))
}

pub(super) async fn restore(options: &Restore, configs: &[PathBuf], out: Output) -> Result<()> {
    let mut arguments = tool_arguments("restore", configs);
    arguments.push((&options.file).into());
    if let Some(bump) = options.bump_revision {
        arguments.extend(["--bump-revision".into(), bump.to_string().into()]);
    }
    if options.skip_hash_check {
        arguments.push("--skip-hash-check".into());
    }
    if let Some(token) = &options.token {
        arguments.extend(["--token".into(), token.into()]);
    }

    let restored: RestoreReport = run_tool(arguments).await?;
    out.show(
        &restored,
        &[
            ("restored", restored.members.join(", ")),
            ("already restored", restored.already_restored.join(", ")),
            ("cluster id", format!("{:x}", restored.cluster_id)),
            ("from revision", restored.backup.revision.to_string()),
            ("next revision", restored.revision.to_string()),
        ],
    )?;
    if restored.missing.is_empty() {
        note("start the members now");
    } else {
        note(format!(
            "repeat this with the same file and options for: {}; then start all members",
            restored.missing.join(", ")
        ));
    }
    note(
        "VMs, volumes and databases newer than the backup are kept; once the cluster runs, `hearth cluster orphan list` shows them",
    );
    Ok(())
}

pub(super) async fn inspect(configs: &[PathBuf], out: Output) -> Result<()> {
    let inspections: Vec<Inspection> = run_tool(tool_arguments("inspect", configs)).await?;
    out.list(&inspections)?;
    print_findings(&inspections);
    Ok(())
}

/// Prints each member's problems, and which intact member is the most up to date.
fn print_findings(inspections: &[Inspection]) {
    for inspection in inspections {
        if let Some(problem) = &inspection.problem {
            note(format!("{}: {problem}", inspection.member));
        }
        if inspection.interrupted {
            note(format!(
                "{}: an interrupted `recover` or `restore` left data next to its data directory",
                inspection.member
            ));
        }
    }
    let best = inspections
        .iter()
        .filter(|inspection| inspection.condition == "sound")
        .max_by_key(|inspection| (inspection.last_term, inspection.last_index));
    if let Some(best) = best {
        note(format!("the most up-to-date member is {}", best.member));
    }
}

pub(super) async fn recover(options: &Recover, configs: &[PathBuf], out: Output) -> Result<()> {
    let inspections: Vec<Inspection> = run_tool(tool_arguments("inspect", configs)).await?;
    if options.dry_run {
        out.list(&inspections)?;
        print_findings(&inspections);
        return Ok(());
    }

    // Check this before the confirmation prompt: a member that is still running is the usual mistake, and is
    // easy to fix.
    if let Some(running) = inspections
        .iter()
        .find(|inspection| inspection.condition == "running")
    {
        let problem = running.problem.clone().unwrap_or_default();
        return Err(fail(ErrorKind::FailedPrecondition, problem, ""));
    }

    // Show what the new cluster will be made from, and ask for confirmation.
    print_findings(&inspections);
    for inspection in &inspections {
        note(format!(
            "  {:<14} {:<8} last term {}, last index {}, applied {}, revision {}",
            inspection.member,
            inspection.condition,
            number_or_dash(inspection.last_term),
            number_or_dash(inspection.last_index),
            number_or_dash(inspection.applied),
            number_or_dash(u64::try_from(inspection.revision).unwrap_or(0)),
        ));
    }
    if !options.yes && !confirm_recovery()? {
        return Err(fail(ErrorKind::FailedPrecondition, "nothing was changed", ""));
    }

    let mut arguments = tool_arguments("recover", configs);
    if let Some(bump) = options.bump_revision {
        arguments.extend(["--bump-revision".into(), bump.to_string().into()]);
    }
    if let Some(survivor) = &options.survivor {
        arguments.extend(["--survivor".into(), survivor.into()]);
    }
    if options.force {
        arguments.push("--force".into());
    }
    let recovered: RecoveryReport = run_tool(arguments).await?;
    show_recovery(&recovered, out)
}

#[cfg(target_os = "linux")]
pub(super) async fn recover_without_report(configs: &[PathBuf]) -> Result<()> {
    let _: RecoveryReport = run_tool(tool_arguments("recover", configs)).await?;
    Ok(())
}

fn show_recovery(recovered: &RecoveryReport, out: Output) -> Result<()> {
    let old_dirs: Vec<String> = recovered
        .old_data_dirs
        .iter()
        .map(|path| path.display().to_string())
        .collect();
    out.show(
        recovered,
        &[
            ("source member", recovered.survivor.clone().unwrap_or_default()),
            ("entries replayed", recovered.replayed.to_string()),
            ("members", recovered.members.join(", ")),
            ("cluster id", format!("{:x}", recovered.cluster_id)),
            ("next revision", format!("revision {}", recovered.revision)),
            ("old data in", old_dirs.join(", ")),
        ],
    )?;
    if recovered.resumed {
        note("completed an interrupted recovery; no new cluster was created");
    }

    note("start the members now (with `hearth up`, if it created this node)");
    if !recovered.missing.is_empty() {
        note(format!(
            "not in the new cluster: {}; delete their data directories, then add each with `hearth chainfire member add`",
            recovered.missing.join(", ")
        ));
    }
    Ok(())
}

fn confirm_recovery() -> Result<bool> {
    if !std::io::stdin().is_terminal() {
        return Err(fail(
            ErrorKind::InvalidArgument,
            "this creates a new cluster and needs confirmation",
            "add --yes, or run the command in a terminal",
        ));
    }
    to_stderr!(
        "This creates a NEW cluster from the data above. Members that are not listed must never be started again with\ntheir old data. Continue? [y/N] "
    );
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}
