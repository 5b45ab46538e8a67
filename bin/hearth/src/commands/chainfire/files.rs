//! Chainfire backups, and the commands that work on the data of stopped members. The file operations run in a
//! child process, `hearthd chainfire-tool`.

use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use hearth_disk::durable;
use hearth_service::os::OpenOptionsExt;
use hearth_types::ErrorKind;
use serde::{Deserialize, Serialize};

use super::{Access, members};
use crate::cli::chainfire::{Recover, Restore};
use crate::failure::fail;
use crate::output::{Output, Progress, Row, note};

/// A backup's metadata, as reported by `chainfire-tool`.
#[derive(Debug, Serialize, Deserialize)]
struct BackupInfo {
    cluster: String,
    cluster_id: u64,
    member: String,
    revision: i64,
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
struct Restored {
    backup: BackupInfo,
    incarnation: String,
    cluster_id: u64,
    revision: i64,
    members: Vec<String>,
    already: Vec<String>,
    missing: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Inspection {
    member: String,
    data_dir: PathBuf,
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
            known(self.last_term),
            known(self.last_index),
            known(self.applied),
            known(u64::try_from(self.revision).unwrap_or(0)),
            self.cluster.clone(),
            self.data_dir.display().to_string(),
        ]
    }
}

/// Formats a number from an inspection, where 0 means that the value could not be read.
fn known(number: u64) -> String {
    match number {
        0 => "-".to_owned(),
        number => number.to_string(),
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct Recovered {
    survivor: Option<String>,
    found: Vec<Inspection>,
    members: Vec<String>,
    missing: Vec<String>,
    incarnation: String,
    cluster_id: u64,
    revision: i64,
    replayed: u64,
    kept: Vec<PathBuf>,
    resumed: bool,
}

#[derive(Deserialize)]
struct Failed {
    error: String,
    kind: String,
}

/// Runs `hearthd chainfire-tool` and parses its JSON output.
async fn tool<T: serde::de::DeserializeOwned>(arguments: Vec<std::ffi::OsString>) -> Result<T> {
    #[cfg(target_os = "linux")]
    let program = crate::cluster::supervisor::hearthd()?;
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
    let Ok(Failed { error, kind }) = serde_json::from_slice(&output.stdout) else {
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

fn with_configs(command: &str, configs: &[PathBuf]) -> Vec<std::ffi::OsString> {
    let mut arguments = vec![command.into()];
    for config in configs {
        arguments.push("--config".into());
        arguments.push(config.into());
    }
    arguments
}

async fn check(file: &Path) -> Result<BackupInfo> {
    tool(vec!["backup-status".into(), file.into()]).await
}

fn show(info: &BackupInfo, file: &Path, out: Output) -> Result<()> {
    out.one(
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
    show(&check(file).await?, file, out)
}

/// Downloads a backup into `FILE.part`, verifies it, and then durably renames it, so that `file` is never an
/// incomplete backup.
pub(super) async fn backup(access: &Access, file: &Path, member: Option<&str>, out: Output) -> Result<()> {
    let endpoint = match member {
        None => None,
        Some(wanted) => Some(endpoint_of(access, wanted).await?),
    };
    let client = match &endpoint {
        None => access.all()?,
        Some(endpoint) => access.one(endpoint)?,
    };
    let part = file.with_added_extension("part");
    let written = download(&client, &part).await;
    let checked = match written {
        Ok(()) => check(&part).await,
        Err(error) => Err(error),
    };
    let committed = checked.and_then(|info| {
        durable::rename(&part, file)?;
        Ok(info)
    });
    let info = match committed {
        Ok(info) => info,
        Err(error) => {
            // Do not leave an incomplete backup behind.
            let _ = std::fs::remove_file(&part);
            return Err(error.context(format!("no backup was written to `{}`", file.display())));
        }
    };
    show(&info, file, out)
}

/// Takes a backup and converts it.
pub(super) async fn export(access: &Access, file: &Path, out: Output) -> Result<()> {
    let backup = file.with_added_extension("part");
    let exported = match download(&access.all()?, &backup).await {
        Ok(()) => convert(&backup, file, out).await,
        Err(error) => Err(error),
    };
    let _ = std::fs::remove_file(&backup);
    exported
}

pub(super) async fn convert(backup: &Path, file: &Path, out: Output) -> Result<()> {
    show(
        &tool(vec!["export".into(), backup.into(), file.into()]).await?,
        file,
        out,
    )
}

async fn download(client: &chainfire_client::Client, part: &Path) -> Result<()> {
    let cannot = || format!("cannot write `{}`", part.display());
    let mut pieces = client.snapshot().await?;
    let mut options = std::fs::File::options();
    // Only the owner may read the file: it contains password hashes and every secret that is stored in
    // Chainfire.
    let file = options
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(part);
    let mut file = file.with_context(cannot)?;
    let mut progress = Progress::new();
    let mut got = 0_u64;
    while let Some((piece, remaining)) = pieces.next().await? {
        file.write_all(&piece).with_context(cannot)?;
        got += piece.len() as u64;
        if got % (32 << 20) < piece.len() as u64 {
            progress.show(format!("{} of {} MiB", got >> 20, (got + remaining) >> 20));
        }
    }
    Ok(())
}

/// Returns the configured endpoint at which the given member responds.
async fn endpoint_of(access: &Access, wanted: &str) -> Result<String> {
    let client = access.all()?;
    let member = members::find(&client, wanted).await?;
    for (endpoint, answer) in client.status().await {
        if answer.is_ok_and(|status| status.id == member.id) {
            return Ok(endpoint);
        }
    }
    Err(fail(
        ErrorKind::Unavailable,
        format!("the member `{wanted}` is not responding"),
        "omit --member to back up any available member",
    ))
}

pub(super) async fn restore(restore: &Restore, configs: &[PathBuf], out: Output) -> Result<()> {
    let mut arguments = with_configs("restore", configs);
    arguments.push((&restore.file).into());
    if let Some(bump) = restore.bump_revision {
        arguments.extend(["--bump-revision".into(), bump.to_string().into()]);
    }
    if restore.skip_hash_check {
        arguments.push("--skip-hash-check".into());
    }
    if let Some(token) = &restore.token {
        arguments.extend(["--token".into(), token.into()]);
    }
    let restored: Restored = tool(arguments).await?;
    out.one(
        &restored,
        &[
            ("restored", restored.members.join(", ")),
            ("already restored", restored.already.join(", ")),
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
        "VMs, volumes and databases newer than the backup are kept; once the cluster runs, `hearth orphan list` shows them",
    );
    Ok(())
}

pub(super) async fn inspect(configs: &[PathBuf], out: Output) -> Result<()> {
    let found: Vec<Inspection> = tool(with_configs("inspect", configs)).await?;
    out.list(&found)?;
    explain(&found);
    Ok(())
}

/// Prints each member's problems, and which intact member is the most up to date.
fn explain(found: &[Inspection]) {
    for one in found {
        if let Some(problem) = &one.problem {
            note(format!("{}: {problem}", one.member));
        }
        if one.interrupted {
            note(format!(
                "{}: an interrupted `recover` or `restore` left data next to its data directory",
                one.member
            ));
        }
    }
    let best = found
        .iter()
        .filter(|one| one.condition == "sound")
        .max_by_key(|one| (one.last_term, one.last_index));
    if let Some(best) = best {
        note(format!("the most up-to-date member is {}", best.member));
    }
}

pub(super) async fn recover(recover: &Recover, configs: &[PathBuf], out: Output) -> Result<()> {
    let found: Vec<Inspection> = tool(with_configs("inspect", configs)).await?;
    if recover.dry_run {
        out.list(&found)?;
        explain(&found);
        return Ok(());
    }
    // Check this before the confirmation prompt: a member that is still running is the usual mistake, and is
    // easy to fix.
    if let Some(running) = found.iter().find(|one| one.condition == "running") {
        let problem = running.problem.clone().unwrap_or_default();
        return Err(fail(ErrorKind::FailedPrecondition, problem, ""));
    }
    explain(&found);
    for one in &found {
        note(format!(
            "  {:<14} {:<8} last term {}, last index {}, applied {}, revision {}",
            one.member,
            one.condition,
            known(one.last_term),
            known(one.last_index),
            known(one.applied),
            known(u64::try_from(one.revision).unwrap_or(0)),
        ));
    }
    if !recover.yes && !confirmed()? {
        return Err(fail(ErrorKind::FailedPrecondition, "nothing was changed", ""));
    }
    let mut arguments = with_configs("recover", configs);
    if let Some(bump) = recover.bump_revision {
        arguments.extend(["--bump-revision".into(), bump.to_string().into()]);
    }
    if let Some(survivor) = &recover.survivor {
        arguments.extend(["--survivor".into(), survivor.into()]);
    }
    if recover.force {
        arguments.push("--force".into());
    }
    let recovered: Recovered = tool(arguments).await?;
    let kept: Vec<String> = recovered
        .kept
        .iter()
        .map(|path| path.display().to_string())
        .collect();
    out.one(
        &recovered,
        &[
            ("source member", recovered.survivor.clone().unwrap_or_default()),
            ("entries replayed", recovered.replayed.to_string()),
            ("members", recovered.members.join(", ")),
            ("cluster id", format!("{:x}", recovered.cluster_id)),
            ("next revision", format!("revision {}", recovered.revision)),
            ("old data in", kept.join(", ")),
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

fn confirmed() -> Result<bool> {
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
