//! etcd's own directory, `DATA-DIR/member`, at the start of a standalone member.
//!
//! ```text
//!   left from before the migration ──> ignored
//!   written by a restore ──> renamed to `member.restored` ──> imported ──> renamed to `member.restored.before-import`
//!   anything else ──> the member refuses to start
//! ```
//! The first rename records the decision, so an interrupted import is repeated and a finished one never is.

use std::{fs, os::unix::fs::MetadataExt, path::Path};

use hearth_service::fs::{rename_durably, write_atomic};

use super::{StandaloneError, data_dir::MEMBER, error::failed, settings::Settings};
use crate::{
    config::{Config, Member},
    incarnation,
    members::{begin::LOG_DIR, urls},
    offline::{self, OfflineError, RestoredCluster},
};

const PENDING: &str = "member.restored";
const DATABASE: &str = "snap/db";
/// In Chainfire's directory: what `member` was at the last start. One of the next three words.
const LAST_SEEN: &str = "etcd-member";
const ABSENT: &str = "absent";
const RESTORED: &str = "restored";
const USED: &str = "used";

/// What a start does about etcd's directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EtcdData {
    Absent,
    /// Chainfire's data has superseded it.
    Superseded,
    /// It is to be imported.
    Restored,
}

fn restored_cluster(directory: &Path) -> Result<Option<RestoredCluster>, StandaloneError> {
    offline::restored_cluster(directory).map_err(failed(format!("read the WAL in `{}`", directory.display())))
}

fn kind(member: &Path) -> Result<&'static str, StandaloneError> {
    if !member.join(DATABASE).exists() && !member.join("wal").exists() {
        return Ok(ABSENT);
    }
    Ok(restored_cluster(member)?.map_or(USED, |_| RESTORED))
}

fn modified(path: &Path) -> Option<(i64, i64)> {
    path.metadata().ok().map(|file| (file.mtime(), file.mtime_nsec()))
}

/// Decides without changing anything. `has_data`: Chainfire has data of its own.
pub(super) fn inspect(settings: &Settings, has_data: bool) -> Result<EtcdData, StandaloneError> {
    let (member, own) = (settings.data_dir.join(MEMBER), &settings.config.service.data_dir);
    let last_seen = fs::read_to_string(own.join(LAST_SEEN)).unwrap_or_default();
    // Where the last start does not tell, the files' times do.
    let migrated = modified(&own.join(incarnation::FILE));
    let last_write = modified(&own.join(LOG_DIR).join("MARK"));
    let written = modified(&member.join(DATABASE));
    let moved_in = member
        .metadata()
        .ok()
        .map(|file| (file.ctime(), file.ctime_nsec()));
    match (kind(&member)?, last_seen.as_str()) {
        (ABSENT, _) if settings.data_dir.join(PENDING).exists() => Ok(EtcdData::Restored),
        (ABSENT, _) if has_data || !member.exists() => Ok(EtcdData::Absent),
        (RESTORED, _) if !has_data => Ok(EtcdData::Restored),
        _ if !has_data => Err(StandaloneError::EtcdData(settings.data_dir.clone())),
        (RESTORED, ABSENT | USED) => Ok(EtcdData::Restored),
        (RESTORED, _) if written.max(moved_in) <= migrated => Ok(EtcdData::Superseded),
        (RESTORED, _) if written > migrated && written.max(moved_in) > last_write => Ok(EtcdData::Restored),
        (USED, seen) if seen != ABSENT && written <= migrated => Ok(EtcdData::Superseded),
        _ => Err(StandaloneError::NewerEtcdData(settings.data_dir.clone())),
    }
}

/// Records what `member` is now, so that the next start recognizes a new one.
pub(super) fn remember(settings: &Settings) -> Result<(), StandaloneError> {
    let kind = kind(&settings.data_dir.join(MEMBER))?;
    let path = settings.config.service.data_dir.join(LAST_SEEN);
    if fs::read_to_string(&path).is_ok_and(|seen| seen == kind) {
        return Ok(());
    }
    write_atomic(&path, kind.as_bytes(), 0o600).map_err(failed(format!("write `{}`", path.display())))
}

/// Replaces Chainfire's data with the restored directory. Both are kept.
pub(super) fn import(settings: &Settings, config: &Config) -> Result<(), StandaloneError> {
    let (member, pending) = (settings.data_dir.join(MEMBER), settings.data_dir.join(PENDING));
    let retire = || offline::set_aside(&pending, "import").map_err(OfflineError::from);
    if kind(&member)? == RESTORED {
        if pending.exists() {
            retire()?;
        }
        rename_durably(&member, &pending).map_err(failed(format!("rename `{}`", member.display())))?;
    }
    let cluster = restored_cluster(&pending)?.ok_or_else(|| StandaloneError::EtcdData(pending.clone()))?;
    let config = with_members(config, &cluster)?;
    let previous = offline::replace_with_etcd_database(&pending.join(DATABASE), &config, cluster.id)?;
    let source = retire()?;
    tracing::warn!(
        ?source,
        ?previous,
        "imported the snapshot that etcd's tools restored; delete these directories when you no longer need them"
    );
    Ok(())
}

/// As in etcd, the restore's flags decide who the members are. An only member takes its name and URL from the start's flags,
/// because it is often restored without any.
fn with_members(config: &Config, cluster: &RestoredCluster) -> Result<Config, StandaloneError> {
    let mut config = config.clone();
    let own = &mut config.chainfire;
    if cluster.members.len() == 1 {
        own.members.retain(|member| member.name == own.member);
        return Ok(config);
    }
    own.members.clear();
    for member in &cluster.members {
        let name = member.name.clone();
        let peer = urls::address(&member.peer_urls).map_err(|_| {
            StandaloneError::Invalid(format!(
                "the restored member `{name}` needs http:// or https:// peer URLs; restore again with another --initial-cluster"
            ))
        })?;
        if member.id == cluster.own_id {
            own.member.clone_from(&name);
        }
        own.members.push(Member {
            name,
            client: String::new(),
            peer,
        });
    }
    own.members.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(config)
}
