//! Finds a cluster backup in a repository, without a running cluster.
//!
//! A repository may hold the backups of several clusters, each in its own namespace. A backup has a manifest,
//! which lists its files, and metadata, which describes the cluster.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use hearth_backup::{BackupError, Location, Manifest, Repository, S3Location};
use hearth_types::ErrorKind;
use plasmavmc_client::backups::BackupTargetCreate;
use plasmavmc_client::backups::cluster::ClusterBackup;
use plasmavmc_client::backups::cluster::format::{Metadata, NAMESPACE_PREFIX};

use crate::failure::fail;
use crate::output::note;

/// A backup that is dated further ahead than this may not really be the newest.
const MAX_CLOCK_SKEW_MS: u64 = 3_600_000;
/// The name under which this command holds locks in the repository.
const LOCK_HOLDER: &str = "hearth cluster restore";
const LIST_HINT: &str = "the same command with --list shows the backups";

/// The cluster backup that is being restored.
pub(super) struct RestoreSource {
    pub(super) repository: Repository,
    pub(super) manifest: Manifest,
    pub(super) metadata: Metadata,
}

#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
pub(super) fn repository_failure(error: BackupError) -> anyhow::Error {
    let (kind, hint) = match &error {
        BackupError::Invalid(_) | BackupError::WrongPassphrase(_) => (ErrorKind::InvalidArgument, ""),
        BackupError::NoRepository(_) | BackupError::NotFound(_) => (ErrorKind::NotFound, ""),
        BackupError::Damaged { .. } => (ErrorKind::DataLoss, "restore another backup; --list shows them"),
        error if error.is_transient() => (ErrorKind::Unavailable, "run the command again to continue"),
        _ => (ErrorKind::FailedPrecondition, ""),
    };
    fail(kind, error.to_string(), hint)
}

/// Opens the repository. A relative directory in `target` is made absolute, because `target` is later passed
/// to the servers.
pub(super) async fn open(target: &mut BackupTargetCreate) -> Result<Repository> {
    let location = if let Some(bucket) = target.s3.clone() {
        let credentials = target.s3_credentials.clone().unwrap_or_default();
        Location::S3(S3Location {
            endpoint: bucket.endpoint,
            bucket: bucket.bucket,
            prefix: bucket.prefix,
            region: if bucket.region.is_empty() {
                "us-east-1".to_owned()
            } else {
                bucket.region
            },
            secret_key: credentials.secret_key.expose().to_owned(),
            access_key: credentials.access_key,
            ca_certificate: bucket.ca_certificate,
        })
    } else {
        let configured = target.directory.clone().unwrap_or_default();
        let directory = std::fs::canonicalize(&configured)
            .or_else(|_| std::path::absolute(&configured))
            .context("invalid --directory")?;
        target.directory = Some(directory.display().to_string());
        Location::Directory(directory)
    };
    Repository::open(&location, target.passphrase.expose(), LOCK_HOLDER)
        .await
        .map_err(repository_failure)
}

/// Returns the readable cluster backups, oldest first, and the number of unreadable ones.
async fn load_backups(repository: &Repository) -> Result<(Vec<(Manifest, Metadata)>, usize)> {
    let mut backups = Vec::new();
    let mut problems = Vec::new();
    for namespace in repository.namespaces().await.map_err(repository_failure)? {
        if !namespace.starts_with(NAMESPACE_PREFIX) {
            continue;
        }
        let listing = repository.list(&namespace).await.map_err(repository_failure)?;
        problems.extend(listing.unreadable.iter().map(|(_, error)| error.to_string()));
        for manifest in listing.backups {
            match Metadata::parse(&manifest.id, &manifest.metadata) {
                Ok(metadata) => backups.push((manifest, metadata)),
                Err(error) => problems.push(error.to_string()),
            }
        }
    }
    for problem in &problems {
        note(format!("warning: {problem}"));
    }
    backups.sort_by_key(|(_, metadata)| metadata.created_at_ms);
    Ok((backups, problems.len()))
}

pub(super) async fn list(repository: &Repository) -> Result<Vec<ClusterBackup>> {
    let summary = |(manifest, metadata): &(Manifest, Metadata)| {
        let stored_bytes = manifest.files.iter().map(|file| file.stored_bytes).sum();
        metadata.summary(&manifest.id, stored_bytes)
    };
    let (backups, _) = load_backups(repository).await?;
    Ok(backups.iter().map(summary).collect())
}

/// Fails if the newest backup omits something, or if it has no disks while an older backup does. The user
/// must then name the backup to restore.
fn check_complete(id: &str, newest: &Metadata, older: &[(Manifest, Metadata)]) -> Result<()> {
    // Backups rank first by whether they have disks, and then by whether they omit nothing.
    let completeness = |metadata: &Metadata| (metadata.disks, metadata.omitted.is_empty());
    let better_backup = older
        .iter()
        .filter(|(_, other)| !other.is_corrupt() && completeness(other) > completeness(newest))
        .max_by_key(|(_, other)| completeness(other));

    let message = if !newest.omitted.is_empty() {
        format!(
            "the newest backup is partial: it omits {}",
            newest.omitted.join("; ")
        )
    } else if better_backup.is_some() {
        // The newest backup omits nothing, so another can only rank higher by having disks.
        "the newest backup holds no disks".to_owned()
    } else {
        return Ok(());
    };

    let mut hint = format!("name the backup to restore: {id} for the newest");
    if let Some((manifest, metadata)) = better_backup {
        // Only the summary's time is printed, so its size does not matter.
        let stored_bytes = 0;
        let created_at = metadata.summary(&manifest.id, stored_bytes).created_at;
        hint += &format!(", or {} of {created_at}, which holds more", manifest.id);
    }
    Err(fail(ErrorKind::FailedPrecondition, message, hint))
}

/// Returns a reason why the backup with the latest date may not be the one that the user wants.
fn doubt_about_newest(
    newest: &Metadata,
    cluster_count: usize,
    unreadable_count: usize,
) -> Option<&'static str> {
    let is_dated_in_future = u64::try_from(newest.created_at_ms)
        .is_ok_and(|created_at_ms| created_at_ms > hearth_service::clock::now_ms() + MAX_CLOCK_SKEW_MS);
    if cluster_count > 1 {
        Some("the repository has backups of several clusters")
    } else if unreadable_count > 0 {
        Some("the repository has unreadable backups, which may be newer")
    } else if newest.is_corrupt() {
        Some("the newest backup is corrupt")
    } else if is_dated_in_future {
        Some("the newest backup is dated ahead of this machine's clock")
    } else {
        None
    }
}

impl RestoreSource {
    /// Selects the backup with the given id. Without an id, selects the newest backup, but fails if there is
    /// any reason to doubt that it is the right one.
    pub(super) async fn choose(repository: Repository, backup_id: Option<&str>) -> Result<Self> {
        let (mut backups, unreadable_count) = load_backups(&repository).await?;
        if let Some(backup_id) = backup_id {
            backups.retain(|(manifest, _)| manifest.id == backup_id);
        }
        let cluster_count =
            BTreeSet::from_iter(backups.iter().map(|(manifest, _)| &manifest.namespace)).len();
        // The newest backup is the last.
        let Some((manifest, metadata)) = backups.pop() else {
            let message = match backup_id {
                Some(backup_id) => format!("the repository has no readable cluster backup `{backup_id}`"),
                None => "the repository has no readable cluster backup".to_owned(),
            };
            return Err(fail(ErrorKind::NotFound, message, LIST_HINT));
        };
        if backup_id.is_none() {
            if let Some(doubt) = doubt_about_newest(&metadata, cluster_count, unreadable_count) {
                return Err(fail(
                    ErrorKind::FailedPrecondition,
                    doubt,
                    format!("name the backup to restore; {LIST_HINT}"),
                ));
            }
            check_complete(&manifest.id, &metadata, &backups)?;
        }
        Ok(Self {
            repository,
            manifest,
            metadata,
        })
    }

    pub(super) async fn extract(
        &self,
        name: &str,
        out: &mut (dyn std::io::Write + Send),
    ) -> Result<(), BackupError> {
        self.repository.extract(&self.manifest, name, out).await
    }

    /// Returns the roles of each node of the lost cluster, in the syntax of `hearth node token create
    /// --roles`.
    pub(super) fn nodes(&self) -> BTreeMap<String, &'static str> {
        // The backup has a spec for each control-plane node.
        let control = &self.metadata.specs;
        let compute = &self.metadata.compute_nodes;
        let roles = |node: &String| match (control.contains_key(node), compute.contains(node)) {
            (true, true) => "control-plane,compute",
            (true, false) => "control-plane",
            (false, _) => "compute",
        };
        control
            .keys()
            .chain(compute)
            .map(|node| (node.clone(), roles(node)))
            .collect()
    }
}
