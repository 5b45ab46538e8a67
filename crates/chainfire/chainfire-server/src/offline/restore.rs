//! Creates the data directories of a new cluster from a backup.
//!
//! Each is built in a *staging* directory and then swapped in. A *marker* file in it records that it is
//! complete. The *incarnation* is a suffix of the cluster's name that gives the new cluster new IDs.

use std::path::{Path, PathBuf};

use chainfire_member::{config::Config, incarnation};
use serde::Serialize;
use sha2::{Digest, Sha256};

use crate::offline::{
    backup::{BackupInfo, Checksum, check_with, read_backup},
    build::{self, DataDirBuilder},
    data_dir::{self, Marker},
    error::OfflineError,
    etcd,
};

/// Maximum length of [`RestoreOptions::token`].
const MAX_TOKEN_BYTES: usize = 40;
/// Data that a restore replaces is kept in `DIR.before-STAMP`.
const OLD_DATA_STAMP: &str = "restore";
/// Number of digest bytes in an incarnation.
const INCARNATION_DIGEST_BYTES: usize = 8;

/// Options for [`restore`].
#[derive(Clone, Debug)]
pub struct RestoreOptions {
    /// Amount by which the revision is raised. With 0, the history stays readable.
    pub bump: u32,
    /// Distinguishes the new cluster from one restored earlier from the same file. It must be the same on all
    /// members.
    pub token: Option<String>,
}

/// The result of a restore.
#[derive(Clone, Debug, Serialize)]
pub struct RestoreReport {
    pub backup: BackupInfo,
    /// The new cluster's incarnation.
    pub incarnation: String,
    /// The new cluster's id.
    pub cluster_id: u64,
    /// The new cluster's revision. After a bump, earlier history is compacted.
    pub revision: i64,
    /// The members whose data directories this run created.
    pub members: Vec<String>,
    /// The members that an earlier, identical command restored. They are left unchanged.
    #[serde(rename = "already")]
    pub already_restored: Vec<String>,
    /// The members that still need a data directory. Repeat the same command with their configuration.
    pub missing: Vec<String>,
}

/// Returns the default revision bump for `file`. It is 0 for an etcd snapshot, as in `etcdutl`.
pub fn default_bump(file: &Path) -> u32 {
    if etcd::is_snapshot(file) {
        0
    } else {
        super::DEFAULT_BUMP
    }
}

/// Creates a data directory for each of `configs` from the backup `file`.
///
/// The new cluster consists of all members in the configured member list. To restore those that are not in
/// `configs`, make the same call on their hosts with the same file and options.
pub fn restore(
    file: &Path,
    configs: &[Config],
    options: &RestoreOptions,
) -> Result<RestoreReport, OfflineError> {
    restore_with(file, configs, options, Checksum::Verify)
}

/// Like [`restore`], but can skip the checksum of an etcd snapshot.
pub fn restore_with(
    file: &Path,
    configs: &[Config],
    options: &RestoreOptions,
    checksum: Checksum,
) -> Result<RestoreReport, OfflineError> {
    build::check_configs(configs)?;
    let info = check_with(file, checksum)?;
    // All configurations describe the same cluster, so the first stands for all.
    let cluster = configs.first().map(|config| &config.chainfire);
    let member_names: Vec<String> = match cluster {
        Some(cluster) => cluster.members.iter().map(|member| member.name.clone()).collect(),
        None => Vec::new(),
    };
    let incarnation = incarnation_of(&info, options, configs)?;
    for config in configs {
        check_target(config, &incarnation)?;
    }

    // Build every staging directory before the first one is swapped in.
    let mut restored_now = Vec::new();
    let mut already_restored = Vec::new();
    for config in configs {
        let member = config.chainfire.member.clone();
        if is_already_restored(config, &incarnation) {
            already_restored.push(member);
            continue;
        }
        restored_now.push(member);
        let staging = data_dir::staging_path(&config.service.data_dir);
        // An interrupted run of the same restore may have completed this directory already.
        if data_dir::read_marker(&staging)? != Marker::Complete(incarnation.clone()) {
            build_data_dir(file, config, &member_names, &incarnation, options.bump)?;
        }
    }
    for config in configs {
        data_dir::swap_in(&config.service.data_dir, OLD_DATA_STAMP)?;
    }

    let is_restored = |name: &String| restored_now.contains(name) || already_restored.contains(name);
    Ok(RestoreReport {
        cluster_id: cluster.map_or(0, |cluster| {
            incarnation::apply_to_config(cluster, &incarnation).cluster_id()
        }),
        missing: member_names
            .into_iter()
            .filter(|name| !is_restored(name))
            .collect(),
        revision: info.revision.saturating_add(i64::from(options.bump)),
        backup: info,
        incarnation,
        members: restored_now,
        already_restored,
    })
}

/// Replaces a member's data with a database that etcd's tools have restored for the cluster with the ID
/// `etcd_cluster_id`. Returns the directory that keeps the previous data, if there was any.
pub(crate) fn replace_with_etcd_database(
    database: &Path,
    config: &Config,
    etcd_cluster_id: u64,
) -> Result<Option<PathBuf>, OfflineError> {
    let dir = &config.service.data_dir;
    let configs = std::slice::from_ref(config);
    build::check_configs(configs)?;
    let info = BackupInfo {
        // The incarnation is derived from `sha256`, and must be the same on all members. Their files differ
        // even if the content is equal, so the digest of the content is used.
        sha256: etcd::content_digest(database)?,
        ..check_with(database, Checksum::Skip)?
    };
    let options = RestoreOptions {
        bump: 0,
        token: Some(format!("{etcd_cluster_id:x}")),
    };
    // A marker in the data directory means that an earlier run was interrupted right after its swap. The
    // previous data is then still at the staging path, which the build would delete. Finish that swap first.
    if data_dir::read_marker(dir)? != Marker::None {
        data_dir::swap_in(dir, OLD_DATA_STAMP)?;
    }
    let member_names: Vec<String> = config
        .chainfire
        .members
        .iter()
        .map(|member| member.name.clone())
        .collect();
    let incarnation = incarnation_of(&info, &options, configs)?;
    build_data_dir(database, config, &member_names, &incarnation, options.bump)?;
    Ok(data_dir::swap_in(dir, OLD_DATA_STAMP)?)
}

/// Checks that a restore would overwrite neither data nor the result of another, interrupted run.
fn check_target(config: &Config, incarnation: &str) -> Result<(), OfflineError> {
    let dir = &config.service.data_dir;
    let staging = data_dir::staging_path(dir);
    if let Marker::Complete(staged_incarnation) = data_dir::read_marker(&staging)?
        && staged_incarnation != incarnation
    {
        return Err(OfflineError::Interrupted { path: staging });
    }
    if !is_already_restored(config, incarnation) && !data_dir::is_empty(dir)? {
        return Err(OfflineError::NotEmpty {
            member: config.chainfire.member.clone(),
            path: dir.clone(),
        });
    }
    Ok(())
}

fn build_data_dir(
    file: &Path,
    config: &Config,
    member_names: &[String],
    incarnation: &str,
    bump: u32,
) -> Result<(), OfflineError> {
    let build = DataDirBuilder::begin(config)?;
    if etcd::is_snapshot(file) {
        etcd::import(file, &build.tables)?;
    } else {
        read_backup(file, |exported| build.tables.import_pairs(exported))?;
    }
    build.rebase(bump)?;
    build.begin_log(incarnation, member_names)?;
    build.complete(incarnation)
}

/// Whether the member's data directory was created by an earlier run of the same restore.
fn is_already_restored(config: &Config, incarnation: &str) -> bool {
    incarnation::read(&config.service.data_dir).is_ok_and(|stored| stored == incarnation)
}

/// Derives the new incarnation from the backup's digest, the bump and the member list.
///
/// Members restored with different inputs get different cluster IDs and never communicate. A cluster that
/// fails to form is safer than one whose members have different data.
fn incarnation_of(
    info: &BackupInfo,
    options: &RestoreOptions,
    configs: &[Config],
) -> Result<String, OfflineError> {
    let mut digest = Sha256::new();
    digest.update(info.sha256.as_bytes());
    digest.update(options.bump.to_le_bytes());
    // All configurations have the same member list.
    if let Some(first) = configs.first() {
        for member in &first.chainfire.members {
            for part in [&member.name, &member.peer] {
                digest.update((part.len() as u64).to_le_bytes());
                digest.update(part.as_bytes());
            }
        }
    }
    let digest = digest.finalize();
    let fingerprint = hex::encode(&digest[..INCARNATION_DIGEST_BYTES]);
    match &options.token {
        None => Ok(fingerprint),
        Some(token) if token.len() <= MAX_TOKEN_BYTES && incarnation::is_valid(token) => {
            Ok(format!("{token}-{fingerprint}"))
        }
        Some(token) => Err(OfflineError::Incarnation(token.clone())),
    }
}
