//! Opens the repositories of targets, and seals (encrypts) their secrets with the cluster's seal key.
//!
//! A target is a named place for backups: a directory or an S3 bucket that holds one repository. A restore
//! drill is a copy of a cluster that was restored as a test. It sees the original cluster's targets, and must
//! not write to them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;

use hearth_backup::{BackupError, Keyring, Location, Repository, S3Location, Sealer};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::incarnation::Incarnation;
use hearth_service::volatile::Volatility;
use hearth_types::Name;
use plasmavmc_client::backups::cluster::format::NAMESPACE_PREFIX;
use plasmavmc_client::backups::{BackupS3Credentials, BackupSecret};
use plasmavmc_store::backups::{TargetLocation, TargetRecord};
use plasmavmc_vms::error::precondition;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest, Sha256};
use tokio::sync::watch;

use crate::download_limiter::DownloadLimiter;
use crate::integrity::reports::DamageReports;
use crate::remote::{self, Servers};

const DRILL_READ_ONLY_MESSAGE: &str =
    "this cluster is a restore drill, which writes to no backup repository; use the original cluster";
/// How long a request waits for a repository; clients give up after 30 seconds.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(25);
/// The region of an S3 target that names none.
const DEFAULT_S3_REGION: &str = "us-east-1";

/// The health checks in progress, by target. Each receiver yields its check's result as JSON. Concurrent
/// health reports wait for the same check, so that a hung file system blocks only one thread.
pub(super) type RunningChecks = Mutex<BTreeMap<Name, watch::Receiver<Value>>>;

/// The secrets of a target. They are stored sealed in its record.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Secrets {
    pub(super) passphrase: BackupSecret,
    pub(super) s3: Option<BackupS3Credentials>,
}

/// A server's access to backup repositories.
#[derive(Debug)]
pub struct Repositories {
    seal_key_file: Option<PathBuf>,
    pub(super) data_dir: PathBuf,
    /// Identifies the restore that produced this cluster. `None` if the cluster was never restored.
    incarnation: Option<Incarnation>,
    pub(super) checks: RunningChecks,
    pub(super) downloads: DownloadLimiter,
    pub(super) damage_reports: DamageReports,
    /// The way to the other servers. This server's own address names it in repository locks.
    servers: OnceLock<Servers>,
    /// Cache of open repositories, because opening one runs the key derivation. An entry is replaced when its
    /// target's repository id, location or secrets change.
    cache: Mutex<BTreeMap<Name, (TargetRecord, Repository)>>,
}

impl Repositories {
    pub fn new(seal_key_file: Option<PathBuf>, data_dir: &Path, incarnation: Option<Incarnation>) -> Self {
        Self {
            seal_key_file,
            data_dir: data_dir.to_owned(),
            incarnation,
            checks: Default::default(),
            downloads: Default::default(),
            damage_reports: Default::default(),
            servers: OnceLock::new(),
            cache: Mutex::new(BTreeMap::new()),
        }
    }

    /// Whether this cluster was restored as a test, and so must not write to the original's repositories.
    pub(super) fn is_drill(&self) -> bool {
        self.incarnation.as_ref().is_some_and(Incarnation::is_drill)
    }

    /// Fails if this cluster is a restore drill. A drill opens repositories read-only, so a write would fail
    /// later anyway.
    pub(super) fn check_not_drill(&self) -> Result<(), ApiError> {
        if self.is_drill() {
            Err(precondition(DRILL_READ_ONLY_MESSAGE))
        } else {
            Ok(())
        }
    }

    /// Returns why a location is only temporary storage, or `None` if backups are safe there. The host's
    /// `/var/tmp` counts as safe, because repositories there are exempted from its cleanup.
    pub(super) async fn volatility(
        &self,
        target_location: &TargetLocation,
    ) -> Result<Option<Volatility>, ApiError> {
        let TargetLocation::Directory(directory) = target_location.clone() else {
            return Ok(None);
        };
        let data_dir = self.data_dir.clone();
        let volatility = run_blocking(move || Volatility::relative_to(&directory, &data_dir)).await?;
        Ok(volatility.filter(|volatility| *volatility != Volatility::VarTmp))
    }

    /// Only the first call has an effect.
    pub(super) fn set_servers(&self, servers: Servers) {
        self.servers.get_or_init(|| servers);
    }

    pub(super) fn servers(&self) -> Option<&Servers> {
        self.servers.get()
    }

    /// Returns where this server finds a target's repository. A directory that this machine lacks is used
    /// through a machine that has it. If none has it, the local path is returned, whose errors say so.
    pub(super) async fn locate(
        &self,
        target: &TargetRecord,
        secrets: &Secrets,
    ) -> Result<Location, ApiError> {
        let remote_location = self.remote_location(target).await?;
        Ok(remote_location.unwrap_or_else(|| repository_location(&target.location, secrets)))
    }

    /// Returns the location of a directory target that this machine lacks and another one has.
    async fn remote_location(&self, target: &TargetRecord) -> Result<Option<Location>, ApiError> {
        let (TargetLocation::Directory(directory), Some(servers)) = (&target.location, self.servers()) else {
            return Ok(None);
        };
        let is_local = remote::holds_repository(directory, &target.repository).await;
        if is_local.unwrap_or(false) || servers.find_owner(&target.repository, directory).await?.is_none() {
            return Ok(None);
        }
        Ok(Some(servers.location(&target.repository, directory)))
    }

    pub(super) async fn seal_key(&self) -> Result<Keyring, ApiError> {
        let hint = "set `plasmavmc.seal_key_file` to a file of 32 random bytes that all control-plane machines share";
        let Some(path) = &self.seal_key_file else {
            return Err(
                precondition("this server has no seal key for the secrets of backup targets").hint(hint),
            );
        };
        let reason = match tokio::fs::read(path).await {
            Ok(bytes) => match Keyring::parse(&bytes) {
                Some(keyring) => return Ok(keyring),
                None => format!("it has {} bytes", bytes.len()),
            },
            Err(error) => error.to_string(),
        };
        Err(precondition(format!("cannot use the seal key `{}`: {reason}", path.display())).hint(hint))
    }

    /// Returns the name of this server in repository locks, which is stable across restarts. It includes a
    /// hash that identifies the cluster, because servers of different clusters can have the same address.
    async fn lock_holder(&self) -> Result<String, ApiError> {
        let keyring = self.seal_key().await?;
        let incarnation = self
            .incarnation
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default();
        let cluster_hash = Sha256::new_with_prefix("backup lock holder")
            .chain_update(keyring.first())
            .chain_update(incarnation)
            .finalize();
        let address = self.servers().map(|servers| servers.own_address.to_string());
        let address = address.unwrap_or_default();
        Ok(format!("{address} of cluster {:.8}", hex::encode(cluster_hash)))
    }

    /// Returns the repository namespace that holds the backups of this cluster as a whole. It is derived from
    /// the first seal key, which survives restores and key rotations and differs between clusters.
    pub(super) async fn cluster_namespace(&self) -> Result<String, ApiError> {
        let hasher = Sha256::new_with_prefix("cluster backups").chain_update(self.seal_key().await?.first());
        Ok(format!(
            "{NAMESPACE_PREFIX}{:.16}",
            hex::encode(hasher.finalize())
        ))
    }

    pub(super) async fn seal(&self, target: &Name, secrets: &Secrets) -> Result<String, ApiError> {
        let json =
            serde_json::to_vec(secrets).map_err(|error| ApiError::internal("sealing secrets", error))?;
        Sealer::new(self.seal_key().await?)
            .seal(target.as_str(), &json)
            .map_err(api_error)
    }

    pub(super) async fn unseal(&self, target: &TargetRecord) -> Result<Secrets, ApiError> {
        let name = &target.name;
        let sealer = Sealer::new(self.seal_key().await?);
        if let Some(json) = sealer.open(name.as_str(), &target.secrets)
            && let Ok(secrets) = serde_json::from_slice(&json)
        {
            return Ok(secrets);
        }
        let message = format!("the secrets of backup target `{name}` were sealed with another seal key");
        Err(precondition(message)
            .hint("put the cluster's seal key back, or delete the target and add it again"))
    }

    /// Opens the repository at a location, or creates one.
    pub(super) async fn open_or_create(
        &self,
        target_location: &TargetLocation,
        secrets: &Secrets,
    ) -> Result<Repository, ApiError> {
        let location = repository_location(target_location, secrets);
        let holder = self.lock_holder().await?;
        self.check_not_drill()?;
        let repository = Repository::open_or_create(&location, secrets.passphrase.expose(), &holder)
            .await
            .map_err(api_error)?;
        location.exempt_from_cleaning().await.map_err(api_error)?;
        Ok(repository)
    }

    /// Opens a target's repository with the given secrets, bypassing the cache. The repository is read-only
    /// in a restore drill, and if its directory is temporary. Fails if the location now holds a different
    /// repository.
    pub(super) async fn open_with_secrets(
        &self,
        target: &TargetRecord,
        secrets: &Secrets,
    ) -> Result<Repository, ApiError> {
        let location = self.locate(target, secrets).await?;
        let holder = self.lock_holder().await?;
        // The machine that has a remote directory checks it.
        let volatility = match location {
            Location::Remote(_) => None,
            _ => self.volatility(&target.location).await?,
        };
        let volatile_message = volatility.map(|reason| {
            format!("no backup is written to {location}, because it is {reason}; see `hearth status`")
        });
        let passphrase = secrets.passphrase.expose();
        let read_only_reason = if self.is_drill() {
            Some(DRILL_READ_ONLY_MESSAGE.to_owned())
        } else {
            volatile_message
        };
        let repository = match read_only_reason {
            Some(reason) => Repository::open_read_only(&location, passphrase, reason).await,
            None => Repository::open(&location, passphrase, &holder).await,
        };
        let repository = repository.map_err(api_error)?;
        if repository.id() != target.repository {
            let message = format!(
                "{location} holds another repository than that of backup target `{}`",
                target.name
            );
            return Err(precondition(message)
                .hint("mount the right file system, or delete the target and add it again"));
        }
        Ok(repository)
    }

    /// Applies a target's bandwidth limits to its cached repository, and thereby to running jobs.
    pub(super) fn apply_limits(&self, target: &TargetRecord) {
        let cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, repository)) = cache.get(&target.name) {
            repository.limit_bandwidth(target.upload_limit, target.download_limit);
        }
    }

    /// Returns the target's repository from the cache, opening it if necessary.
    pub(super) async fn open(&self, target: &TargetRecord) -> Result<Repository, ApiError> {
        let lock_cache = || self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        let mut cached = lock_cache().get(&target.name).cloned();
        // The directory may have moved to another machine, or lost its mount on this one.
        let was_local = cached
            .as_ref()
            .is_some_and(|(_, repository)| repository.is_local_directory());
        if was_local && self.remote_location(target).await?.is_some() {
            lock_cache().remove(&target.name);
            cached = None;
        }
        let is_current = |cached_target: &TargetRecord| {
            cached_target.repository == target.repository
                && cached_target.location == target.location
                && cached_target.secrets == target.secrets
        };
        let repository = match cached.filter(|(cached_target, _)| is_current(cached_target)) {
            Some((_, repository)) => repository,
            None => {
                let repository = self
                    .open_with_secrets(target, &self.unseal(target).await?)
                    .await?;
                self.damage_reports.observe(&target.name, &repository);
                let mut cache = lock_cache();
                // Drop this target's entry if it is outdated.
                cache.retain(|name, (cached_target, _)| *name != target.name || is_current(cached_target));
                // If another job opened the repository concurrently, use its instance, so that both jobs
                // share one bandwidth limit.
                let (_, shared) = cache
                    .entry(target.name.clone())
                    .or_insert_with(|| (target.clone(), repository));
                shared.clone()
            }
        };
        self.apply_limits(target);
        Ok(repository)
    }
}

/// Runs file system calls on a blocking thread, because they can hang on a network file system.
pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| ApiError::internal("examining a backup directory", error))
}

pub(super) fn repository_location(target_location: &TargetLocation, secrets: &Secrets) -> Location {
    match target_location {
        TargetLocation::Directory(path) => Location::Directory(path.clone()),
        TargetLocation::S3(bucket) => {
            let credentials = secrets.s3.clone().unwrap_or_default();
            let region = if bucket.region.is_empty() {
                DEFAULT_S3_REGION.to_owned()
            } else {
                bucket.region.clone()
            };
            Location::S3(S3Location {
                endpoint: bucket.endpoint.clone(),
                bucket: bucket.bucket.clone(),
                prefix: bucket.prefix.clone(),
                region,
                secret_key: credentials.secret_key.expose().to_owned(),
                access_key: credentials.access_key,
                ca_certificate: bucket.ca_certificate.clone(),
            })
        }
    }
}

/// Converts a repository error. Callers rely on two kinds: `Conflict` means that a lock is held and will be
/// released, and `Unavailable` means that a retry may succeed.
#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
pub(super) fn api_error(error: BackupError) -> ApiError {
    let kind = match &error {
        BackupError::Invalid(_) | BackupError::WrongPassphrase(_) => ErrorKind::InvalidArgument,
        BackupError::NotFound(_) => ErrorKind::NotFound,
        BackupError::Locked(_) => ErrorKind::Conflict,
        BackupError::Damaged { .. } => ErrorKind::DataLoss,
        error if error.is_transient() => ErrorKind::Unavailable,
        _ => ErrorKind::FailedPrecondition,
    };
    ApiError::new(kind, error.to_string())
}

/// Limits the time that an API request spends on a target. A timeout becomes a failed precondition that names
/// the target, so that clients do not take it for a failure of the server. So does an `Unavailable` or
/// `DataLoss` error, unless it already carries a hint.
pub(super) async fn with_target_timeout<T>(
    target: &Name,
    work: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    let Ok(result) = tokio::time::timeout(REQUEST_TIMEOUT, work).await else {
        let hint = format!("a cluster administrator can test it with `hearth backup target check {target}`");
        return Err(precondition(format!("backup target `{target}` did not answer in time")).hint(hint));
    };
    result.map_err(|error| {
        let is_target_failure = matches!(error.kind, ErrorKind::Unavailable | ErrorKind::DataLoss);
        if is_target_failure && error.hint.is_none() {
            precondition(format!("backup target `{target}`: {}", error.message))
        } else {
            error
        }
    })
}
