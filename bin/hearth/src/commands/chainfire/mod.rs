//! `hearth chainfire`: membership, backups, maintenance, and recovery after a loss of quorum.

mod access;
mod files;
mod members;
mod status;

use std::path::{Path, PathBuf};

use anyhow::Result;
use hearth_types::ErrorKind;

use self::access::ClusterAccess;
use super::env::{Env, data_dir};
use crate::cli::chainfire::{Alarm, Chainfire, Command, Member};
use crate::cluster::layout::Layout;
use crate::failure::fail;

pub(super) async fn run(env: &Env, chainfire: Chainfire) -> Result<()> {
    let data = data_dir(&env.global);
    let access = || ClusterAccess::new(&data, &chainfire.connection);
    let out = env.out;
    match chainfire.command {
        Command::Status => status::run(&access()?, out).await,
        Command::Member(Member::List) => members::list(&access()?, out).await,
        Command::Member(Member::Add { peer_url, learner }) => {
            members::add(&access()?, out, peer_url, learner).await
        }
        Command::Member(Member::Remove { member }) => members::remove(&access()?, &member).await,
        Command::Member(Member::Promote { member }) => members::promote(&access()?, &member).await,
        Command::Member(Member::Update { member, peer_url }) => {
            members::update(&access()?, &member, peer_url).await
        }
        Command::Backup { file, member } => files::backup(&access()?, &file, member.as_deref(), out).await,
        Command::Export { file, backup: None } => files::export(&access()?, &file, out).await,
        Command::Export {
            file,
            backup: Some(backup),
        } => files::convert(&backup, &file, out).await,
        Command::BackupStatus { file } => files::backup_status(&file, out).await,
        Command::Restore(restore) => {
            let configs = member_configs(&data, &restore.config)?;
            files::restore(&restore, &configs, out).await
        }
        Command::Inspect { config } => files::inspect(&member_configs(&data, &config)?, out).await,
        Command::Recover(recover) => {
            let configs = member_configs(&data, &recover.config)?;
            files::recover(&recover, &configs, out).await?;
            if recover.config.is_empty() && !recover.dry_run {
                keep_credentials(&data)?;
            }
            Ok(())
        }
        Command::MoveLeader { member } => members::move_leader(&access()?, &member).await,
        Command::Alarm(Alarm::List) => members::alarms(&access()?, out).await,
        Command::Alarm(Alarm::Disarm) => members::disarm(&access()?).await,
        Command::Compact { revision } => members::compact(&access()?, revision).await,
        Command::Defrag => members::defragment(&access()?).await,
        Command::Hash => members::hash(&access()?, out).await,
    }
}

/// Returns the given configuration files or, if there are none, those of all Chainfire members in this
/// machine's data directory.
fn member_configs(data: &Path, explicit: &[PathBuf]) -> Result<Vec<PathBuf>> {
    if !explicit.is_empty() {
        return Ok(explicit.to_vec());
    }
    if !Layout::exists(data) {
        return Err(fail(
            ErrorKind::InvalidArgument,
            format!("there is no cluster in the data directory `{}`", data.display()),
            "specify the member's configuration file with --config, or the data directory with --data-dir",
        ));
    }
    let layout = Layout::load(data)?;
    let members = layout.processes_of("chainfire").into_iter();
    Ok(members.map(|process| layout.conf(&process.name)).collect())
}

/// Builds a one-member cluster from the stopped member of the node in `data`.
#[cfg(target_os = "linux")]
pub(super) async fn recover_from_local_member(data: &Path) -> Result<()> {
    files::recover_without_report(&member_configs(data, &[])?).await?;
    keep_credentials(data)
}

/// Tells Aegis that the recovered data is no old backup. Its revocation snapshot lags by some seconds, and it would
/// otherwise revoke all API keys if the policy had changed in those.
fn keep_credentials(data: &Path) -> Result<()> {
    let directory = Layout::load(data)?.state_dir("aegis");
    if directory.is_dir() {
        hearth_service::pki::write_private(&directory.join("keep-credentials"), &[])?;
    }
    Ok(())
}
