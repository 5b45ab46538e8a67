//! Handles etcd's own directory, `DATA-DIR/member`, when a standalone member starts.
//!
//! - The data of a stopped etcd is imported at the first start and left unchanged. This is the *migration*.
//! - At later starts, that data is ignored.
//! - A *fresh restore* is a directory that `etcdutl snapshot restore` has written and etcd has never run on.
//!   It is renamed to `member.restored`, imported, and then renamed to `member.restored.before-import`.
//! - In any other case the member refuses to start.
//!
//! The first rename durably records the decision to import. An interrupted import is therefore repeated, and
//! a finished one never is.
//!
//! The *fingerprint* is a hash of etcd's database that changes whenever etcd writes. Every start records it,
//! so that the next start can tell whether etcd has run in between.

use std::{
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
    time::SystemTime,
};

use chainfire_member::{
    config::{Config, Member},
    incarnation,
    members::urls,
    peer::dialer::Dialer,
};
use hearth_disk::durable;
use sha2::{Digest, Sha256};

use super::{StandaloneError, data_dir::ETCD_MEMBER_DIR, error::io_error, settings::Settings};
use crate::offline::{self, Checksum, OfflineError, RestoredCluster};

const PENDING_IMPORT_DIR: &str = "member.restored";
const DATABASE: &str = "snap/db";
/// File in Chainfire's directory that holds the fingerprint of etcd's database at the last start. Earlier
/// releases did not write it.
const LAST_FINGERPRINT_FILE: &str = "etcd-member";
/// A copy of the fingerprint outside Chainfire's directory. If that directory is lost, this file prevents
/// etcd's outdated data from being imported again.
const FINGERPRINT_COPY_FILE: &str = "member.migrated";
/// What is recorded in place of a fingerprint if etcd has no database.
const NO_DATABASE_FINGERPRINT: &str = "";
/// Covers bbolt's two meta pages, which every transaction changes.
const FINGERPRINT_BYTES: u64 = 128 << 10;

/// The state of etcd's directory, which determines what startup does with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EtcdData {
    Absent,
    /// Chainfire's data is newer, so etcd's is ignored.
    Superseded,
    /// A fresh restore, which will be imported.
    FreshRestore,
    /// etcd has run on the directory and Chainfire has no data yet. It will be imported if it is complete.
    AwaitingMigration,
}

/// Returns the WAL's directory. One inside `directory` takes precedence over `--wal-dir`.
fn wal_dir(settings: &Settings, directory: &Path) -> PathBuf {
    let default_dir = directory.join("wal");
    match &settings.wal_dir {
        Some(configured) if !default_dir.exists() => configured.clone(),
        _ => default_dir,
    }
}

/// Returns the cluster if `directory` is a fresh restore: written by `etcdutl`, and never run by etcd.
fn restored_cluster(
    settings: &Settings,
    directory: &Path,
) -> Result<Option<RestoredCluster>, StandaloneError> {
    if !directory.join(DATABASE).exists() {
        return Ok(None);
    }
    let wal = wal_dir(settings, directory);
    offline::restored_cluster(&wal).map_err(io_error(format!("read the WAL in `{}`", wal.display())))
}

/// Hashes the start of etcd's database. Returns `None` if there is no database.
fn fingerprint(etcd_dir: &Path) -> Result<Option<String>, StandaloneError> {
    let path = etcd_dir.join(DATABASE);
    let mut digest = Sha256::new();
    let hashed = File::open(&path).and_then(|file| io::copy(&mut file.take(FINGERPRINT_BYTES), &mut digest));
    match hashed {
        Ok(_) => Ok(Some(hex::encode(digest.finalize()))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io_error(format!("read `{}`", path.display()))(error)),
    }
}

/// Whether the file at `path` is readable and holds exactly `expected`.
fn file_holds(path: &Path, expected: &str) -> bool {
    fs::read_to_string(path).is_ok_and(|contents| contents == expected)
}

/// Whether etcd's database was last written before the migration. Copying files changes their times, so a
/// negative answer may stop the start, but must never cause an import.
fn database_predates_migration(etcd_dir: &Path, chainfire_dir: &Path) -> bool {
    let database_written_at = modified(&etcd_dir.join(DATABASE));
    // The incarnation file, which identifies the cluster, is written when Chainfire's data is created.
    let migrated_at = modified(&chainfire_dir.join(incarnation::FILE));
    // An unknown time counts as older than any other.
    database_written_at <= migrated_at
}

fn modified(path: &Path) -> Option<SystemTime> {
    path.metadata().ok()?.modified().ok()
}

/// Classifies etcd's directory without changing anything.
pub(super) fn inspect(settings: &Settings, has_chainfire_data: bool) -> Result<EtcdData, StandaloneError> {
    let etcd_dir = settings.data_dir.join(ETCD_MEMBER_DIR);
    let chainfire_dir = &settings.config.service.data_dir;
    let current_fingerprint = fingerprint(&etcd_dir)?;
    let has_etcd_database = current_fingerprint.is_some();
    let current_fingerprint = current_fingerprint.as_deref().unwrap_or(NO_DATABASE_FINGERPRINT);
    let is_fresh_restore = restored_cluster(settings, &etcd_dir)?.is_some();
    let predates_migration = database_predates_migration(&etcd_dir, chainfire_dir);
    let was_migrated = file_holds(
        &settings.data_dir.join(FINGERPRINT_COPY_FILE),
        current_fingerprint,
    );
    let fingerprint_at_last_start = fs::read_to_string(chainfire_dir.join(LAST_FINGERPRINT_FILE)).ok();

    if !has_etcd_database {
        let was_import_interrupted = settings.data_dir.join(PENDING_IMPORT_DIR).exists();
        if was_import_interrupted {
            return Ok(EtcdData::FreshRestore);
        }
        if has_chainfire_data || !etcd_dir.exists() {
            return Ok(EtcdData::Absent);
        }
        // etcd's directory exists but has lost its database. It still counts as etcd's data below, so that
        // the migration fails instead of the member starting empty.
    }

    // Only etcd has data.
    if !has_chainfire_data {
        if is_fresh_restore {
            return Ok(EtcdData::FreshRestore);
        }
        // This database was imported before, so Chainfire's newer data has been lost.
        if was_migrated {
            return Err(StandaloneError::Missing(chainfire_dir.clone()));
        }
        return Ok(EtcdData::AwaitingMigration);
    }

    // Both have data, so find out whose is newer.
    let Some(fingerprint_at_last_start) = fingerprint_at_last_start else {
        // An earlier release ran here last and recorded no fingerprint. Then etcd's data counts as newer only
        // if it is a restore made after the migration.
        if is_fresh_restore && !predates_migration {
            return Err(StandaloneError::NewerEtcdData(settings.data_dir.clone()));
        }
        return Ok(EtcdData::Superseded);
    };
    // The last start moved away any fresh restore that it found. So this restore was made after that start.
    if is_fresh_restore {
        return Ok(EtcdData::FreshRestore);
    }
    if current_fingerprint != fingerprint_at_last_start {
        return Err(StandaloneError::NewerEtcdData(settings.data_dir.clone()));
    }
    Ok(EtcdData::Superseded)
}

/// Records the fingerprint of etcd's database, so that the next start can detect a new or changed `member`
/// directory.
pub(super) fn record_fingerprint(settings: &Settings) -> Result<(), StandaloneError> {
    let etcd_dir = settings.data_dir.join(ETCD_MEMBER_DIR);
    // A fresh restore that is still here was not imported, because it predates the migration. Move it away,
    // or the next start would take it for a new restore.
    if restored_cluster(settings, &etcd_dir)?.is_some() {
        let moved_to = offline::set_aside(&etcd_dir, "migration").map_err(OfflineError::from)?;
        tracing::warn!(
            "kept" = ?moved_to,
            "moved aside a restore from before the migration; to import it, rename it to `member` and restart"
        );
    }

    let fingerprint_path = settings.config.service.data_dir.join(LAST_FINGERPRINT_FILE);
    let Some(current) = fingerprint(&etcd_dir)? else {
        return write_if_changed(&fingerprint_path, NO_DATABASE_FINGERPRINT);
    };
    write_if_changed(&settings.data_dir.join(FINGERPRINT_COPY_FILE), &current)?;
    write_if_changed(&fingerprint_path, &current)
}

fn write_if_changed(path: &Path, text: &str) -> Result<(), StandaloneError> {
    if file_holds(path, text) {
        return Ok(());
    }
    durable::write(path, text.as_bytes(), 0o600).map_err(io_error(format!("write `{}`", path.display())))
}

/// Imports the directory of a stopped etcd without changing it.
pub(super) async fn migrate(
    settings: &Settings,
    config: &Config,
    dialer: &Dialer,
) -> Result<(), StandaloneError> {
    let etcd_dir = settings.data_dir.join(ETCD_MEMBER_DIR);
    let database = etcd_dir.join(DATABASE);
    // The lock keeps etcd from starting on this directory during the import.
    let (cluster, _lock) = offline::stopped_cluster(&database, &wal_dir(settings, &etcd_dir))
        .map_err(|error| StandaloneError::EtcdData(etcd_dir.clone(), error.to_string()))?;
    let config = with_members(config, &cluster)?;
    // Members cannot be replaced one by one, because Chainfire and etcd do not form a cluster. Refuse such an
    // attempt at the first member, while etcd still has its quorum.
    for other in &config.chainfire.members {
        if other.name != config.chainfire.member && dialer.finds_other_server(&other.peer).await {
            let reason = format!(
                "the member `{}` still runs etcd, and all must stop before the first is replaced",
                other.name
            );
            return Err(StandaloneError::EtcdData(etcd_dir, reason));
        }
    }
    offline::replace_with_etcd_database(&database, &config, cluster.id)?;
    tracing::warn!(
        path = %etcd_dir.display(),
        members = cluster.members.len(),
        "imported etcd's data, which is no longer updated; only members that stopped with the same data form a cluster, so if none forms, restore one snapshot on all"
    );
    Ok(())
}

/// Replaces Chainfire's data with the restored directory. The previous data and the restored directory are
/// both kept.
pub(super) fn import_restore(settings: &Settings, config: &Config) -> Result<(), StandaloneError> {
    let etcd_dir = settings.data_dir.join(ETCD_MEMBER_DIR);
    let pending = settings.data_dir.join(PENDING_IMPORT_DIR);
    let set_pending_aside = || offline::set_aside(&pending, "import").map_err(OfflineError::from);

    // First rename: to `pending`. If an earlier start was interrupted after this step, `etcd_dir` is gone and
    // the step is skipped.
    if let Some(cluster) = restored_cluster(settings, &etcd_dir)? {
        // Validate before the rename, so that a directory that cannot be imported stays where the user put
        // it.
        check_importable(&etcd_dir, config, &cluster)?;
        if pending.exists() {
            set_pending_aside()?;
        }
        durable::rename(&etcd_dir, &pending).map_err(io_error(format!("rename `{}`", etcd_dir.display())))?;
    }

    // Import the pending directory, then rename it a second time to mark the import as finished.
    let cluster = restored_cluster(settings, &pending)?
        .ok_or_else(|| StandaloneError::EtcdData(pending.clone(), "it is not a fresh restore".to_owned()))?;
    let config = with_members(config, &cluster)?;
    let previous = offline::replace_with_etcd_database(&pending.join(DATABASE), &config, cluster.id)?;
    let restored_dir = set_pending_aside()?;
    tracing::warn!(
        source = ?restored_dir,
        ?previous,
        "imported the snapshot that etcd's tools restored; delete these directories when you no longer need them"
    );
    Ok(())
}

/// Checks that the member list and the database of a fresh restore are usable.
fn check_importable(
    etcd_dir: &Path,
    config: &Config,
    cluster: &RestoredCluster,
) -> Result<(), StandaloneError> {
    with_members(config, cluster)?;
    offline::check_with(&etcd_dir.join(DATABASE), Checksum::Skip).map_err(OfflineError::from)?;
    Ok(())
}

/// Returns `config` with the members of `cluster`. As in etcd, the members that etcd's data lists take
/// precedence over the startup flags.
///
/// A cluster of one member is the exception. It is often restored without any flags, so that member takes its
/// name and URL from the startup flags.
fn with_members(config: &Config, cluster: &RestoredCluster) -> Result<Config, StandaloneError> {
    let mut config = config.clone();
    let chainfire = &mut config.chainfire;
    if cluster.members.len() == 1 {
        chainfire.members.retain(|member| member.name == chainfire.member);
        return Ok(config);
    }
    chainfire.members.clear();
    for member in &cluster.members {
        let name = member.name.clone();
        let peer = urls::address(&member.peer_urls).map_err(|_| {
            StandaloneError::Invalid(format!(
                "the restored member `{name}` needs http:// or https:// peer URLs; restore again with another --initial-cluster"
            ))
        })?;
        if member.id == cluster.own_id {
            chainfire.member.clone_from(&name);
        }
        chainfire.members.push(Member {
            name,
            // etcd's restore does not record client URLs.
            client: String::new(),
            peer,
        });
    }
    chainfire.members.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(config)
}
