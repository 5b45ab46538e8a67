//! `hearthd chainfire-tool`: offline operations on stopped members of Chainfire, the etcd-compatible store.
//! `hearth chainfire` runs this tool as a child process, because the CLI does not link any server.
//!
//! Prints one JSON value to standard output: the result, or `{"error": .., "kind": ..}` with a non-zero exit
//! status.

use std::path::PathBuf;
use std::time::SystemTime;

use anyhow::{Context, Result};
use chainfire_server::Config;
use chainfire_server::offline::{
    self, BackupError, Checksum, DEFAULT_BUMP, OfflineError, RecoverOptions, RestoreOptions,
};
use clap::Subcommand;
use hearth_service::format::VersionError;
use serde::Serialize;

use crate::source::Source;

#[derive(Subcommand)]
pub(crate) enum Tool {
    /// Verify a backup
    BackupStatus { file: PathBuf },
    /// Restore a backup into new data directories
    Restore {
        file: PathBuf,
        /// Configuration file of a member (repeatable)
        #[arg(long, required = true)]
        config: Vec<PathBuf>,
        #[arg(long)]
        bump_revision: Option<u32>,
        #[arg(long)]
        token: Option<String>,
        #[arg(long)]
        skip_hash_check: bool,
    },
    /// Convert a backup into a snapshot that etcd restores
    Export { backup: PathBuf, file: PathBuf },
    /// Inspect data directories
    Inspect {
        #[arg(long, required = true)]
        config: Vec<PathBuf>,
    },
    /// Rebuild the cluster from the most up-to-date data directory
    Recover {
        #[arg(long, required = true)]
        config: Vec<PathBuf>,
        #[arg(long, default_value_t = DEFAULT_BUMP)]
        bump_revision: u32,
        #[arg(long)]
        survivor: Option<String>,
        #[arg(long)]
        force: bool,
    },
}

#[derive(Serialize)]
struct ErrorResponse {
    error: String,
    kind: &'static str,
}

/// Classifies an error, using the CLI's names for error kinds.
fn error_kind(error: &anyhow::Error) -> &'static str {
    match error.downcast_ref::<OfflineError>() {
        Some(OfflineError::Backup(error)) => backup_error_kind(error),
        Some(OfflineError::DataDir(_)) | None => other_error_kind(error),
        Some(OfflineError::State { .. } | OfflineError::Log { .. }) => "data_loss",
        Some(
            OfflineError::Incarnation(_)
            | OfflineError::UnknownMember(_)
            | OfflineError::InconsistentConfigs(_),
        ) => "invalid_argument",
        Some(_) => "failed_precondition",
    }
}

/// Classifies an error by a `BackupError` or `VersionError` that is not wrapped in an `OfflineError`.
fn other_error_kind(error: &anyhow::Error) -> &'static str {
    if let Some(error) = error.downcast_ref::<BackupError>() {
        backup_error_kind(error)
    } else if error.is::<VersionError>() {
        "failed_precondition"
    } else {
        "internal"
    }
}

fn backup_error_kind(error: &BackupError) -> &'static str {
    match error {
        BackupError::Read { .. } => "not_found",
        BackupError::NotABackup { .. } | BackupError::NewerFormat { .. } => "invalid_argument",
        BackupError::Damaged { .. } | BackupError::Content { .. } => "data_loss",
    }
}

/// Runs the tool and prints its JSON response. Returns whether it succeeded.
pub(crate) fn run(tool: Tool) -> Result<bool> {
    let (text, succeeded) = match execute(tool) {
        Ok(value) => (value, true),
        Err(error) => {
            let response = ErrorResponse {
                kind: error_kind(&error),
                error: format!("{error:#}"),
            };
            (serde_json::to_string(&response)?, false)
        }
    };
    println!("{text}");
    Ok(succeeded)
}

/// Runs the subcommand and returns its result as JSON text.
fn execute(tool: Tool) -> Result<String> {
    Ok(match tool {
        Tool::BackupStatus { file } => serde_json::to_string(&offline::check_backup(&file)?)?,
        Tool::Restore {
            file,
            config,
            bump_revision,
            token,
            skip_hash_check,
        } => {
            let options = RestoreOptions {
                bump: bump_revision.unwrap_or_else(|| offline::default_bump(&file)),
                token,
            };
            let checksum = if skip_hash_check {
                Checksum::Skip
            } else {
                Checksum::Verify
            };
            let configs = load_configs(&config)?;
            let report = offline::restore_with(&file, &configs, &options, checksum)?;
            serde_json::to_string(&report)?
        }
        Tool::Export { backup, file } => serde_json::to_string(&offline::export(&backup, &file)?)?,
        Tool::Inspect { config } => {
            let inspections: Vec<_> = load_configs(&config)?.iter().map(offline::inspect).collect();
            serde_json::to_string(&inspections)?
        }
        Tool::Recover {
            config,
            bump_revision,
            survivor,
            force,
        } => {
            let configs = load_configs(&config)?;
            if !force {
                ensure_no_live_cluster(&configs)?;
            }
            let options = RecoverOptions {
                bump: bump_revision,
                survivor,
                force,
                // A random name that distinguishes the recovered cluster from the old one.
                incarnation: format!("{:016x}", rand::random::<u64>()),
                // The suffix of the directories that keep the old data.
                stamp: format!("recovery-{}", utc_timestamp(SystemTime::now())),
            };
            serde_json::to_string(&offline::recover(&configs, &options)?)?
        }
    })
}

fn load_configs(paths: &[PathBuf]) -> Result<Vec<Config>> {
    let role = hearth_node::roles::find("chainfire").context("the role table lacks Chainfire")?;
    paths
        .iter()
        .map(|path| {
            let config: Config = Source::from_config_file(role, path)?.load()?;
            crate::data_format::CHAINFIRE.check_directory(&config.service.data_dir)?;
            Ok(config)
        })
        .collect()
}

/// Fails if another member reports a leader. That cluster still has a quorum, and a recovery would create a
/// second one beside it.
fn ensure_no_live_cluster(configs: &[Config]) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    for config in configs {
        let live_members = runtime
            .block_on(offline::others_with_leader(config))
            .with_context(|| {
                format!(
                    "cannot ask the other members of `{}` whether they live (--force does without asking)",
                    config.chainfire.member
                )
            })?;
        if let Some(live_member) = live_members.first() {
            anyhow::bail!(OfflineError::ClusterAlive {
                member: live_member.clone()
            });
        }
    }
    Ok(())
}

/// Formats a time like `20260131T235959Z`, for use in directory names.
fn utc_timestamp(now: SystemTime) -> String {
    let seconds = now
        .duration_since(SystemTime::UNIX_EPOCH)
        .map_or(0, |since| since.as_secs());
    let days = seconds / 86_400;
    let seconds_of_day = seconds % 86_400;
    let (year, month, day) = civil_from_days(days);
    format!(
        "{year:04}{month:02}{day:02}T{:02}{:02}{:02}Z",
        seconds_of_day / 3600,
        seconds_of_day / 60 % 60,
        seconds_of_day % 60
    )
}

/// Converts days since 1970-01-01 to a Gregorian year, month and day, with Howard Hinnant's algorithm of the
/// same name. The calculation uses years that begin in March, so that the leap day comes last.
fn civil_from_days(days: u64) -> (u64, u64, u64) {
    // Count from 0000-03-01. An era is the 400 years, or 146 097 days, after which the calendar repeats.
    let days = days + 719_468;
    let era = days / 146_097;
    let day_of_era = days % 146_097;
    let year_of_era = (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let months_since_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * months_since_march + 2) / 5 + 1;
    let year = era * 400 + year_of_era;
    if months_since_march < 10 {
        (year, months_since_march + 3, day)
    } else {
        // January and February belong to the next calendar year.
        (year + 1, months_since_march - 9, day)
    }
}

#[cfg(test)]
mod tests {
    use hearth_node::{Layout, NodeSpec};

    use super::*;

    #[test]
    fn days_convert_to_gregorian_dates() {
        for (days, date) in [
            (0, (1970, 1, 1)),
            (11_016, (2000, 2, 29)),
            (19_782, (2024, 2, 29)),
            (19_783, (2024, 3, 1)),
            (20_088, (2024, 12, 31)),
        ] {
            assert_eq!(civil_from_days(days), date, "{days}");
        }
    }

    #[test]
    fn recovery_is_refused_if_other_members_cannot_be_queried() {
        let data = tempfile::tempdir().unwrap();
        // The node has no certificates, so the tool cannot connect to other members.
        let layout = Layout::new(data.path(), NodeSpec::new("node01".parse().unwrap())).unwrap();
        let member = layout.processes_of("chainfire").remove(0);
        let file = data.path().join("member.toml");
        std::fs::write(&file, layout.config_from_spec(&member).to_string()).unwrap();
        let recover = Tool::Recover {
            config: vec![file],
            bump_revision: DEFAULT_BUMP,
            survivor: None,
            force: false,
        };
        let error = execute(recover).unwrap_err();
        assert!(
            error.to_string().contains("cannot ask the other members"),
            "{error:#}"
        );
    }
}
