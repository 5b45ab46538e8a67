//! Prepares a standalone member's data directory.
//!
//! Chainfire keeps its files in `DATA-DIR/chainfire`, beside etcd's `DATA-DIR/member`.
//!
//! The *incarnation* is a suffix of the cluster's name that tells apart clusters of the same name. The
//! cluster ID is derived from it. A founding member computes the incarnation by hashing the `--initial-*`
//! flags, and a joining member gets it from the cluster. As in etcd, those flags no longer matter once the
//! member has data.

use std::{path::Path, sync::Arc};

use chainfire_member::{
    config::{Config, InitialState},
    data_dir::LOG_DIR,
    incarnation,
    members::{adopt, identity::MemberFile},
    node::GROUP,
    peer::dialer::Dialer,
};
use hearth_disk::durable;
use hearth_node::stored::StoreKind;
use hearth_service::format::Format;
use raft_host::{DefaultFileSystem, LogConfig};

use super::{
    StandaloneError,
    error::io_error,
    etcd_data::{self, EtcdData},
    options::Options,
    settings::Settings,
    short_digest,
};
use crate::offline::{self, DEFAULT_BUMP, OfflineError, RecoverOptions};

/// etcd's directory in `--data-dir`.
pub(super) const ETCD_MEMBER_DIR: &str = "member";
/// A member of a Hearth cluster keeps a file in its data directory where etcd has its directory.
const HEARTH_MEMBER_FILE: &str = "member";
/// Part of the name of a directory in which an import, rejoin or recovery has kept the previous data.
const SET_ASIDE_INFIX: &str = ".before-";

/// Creates a directory that only its owner can read, if it is missing.
pub(super) fn create(path: &Path) -> Result<(), StandaloneError> {
    let created = durable::create_dir_all(path, durable::PRIVATE_DIR_MODE);
    created.map_err(io_error(format!(
        "create the data directory `{}`",
        path.display()
    )))
}

/// Rejects a data directory that belongs to a member of a Hearth cluster or was written by a newer build.
pub(super) fn check_owner(settings: &Settings, format: Format) -> Result<(), StandaloneError> {
    if settings.data_dir.join(HEARTH_MEMBER_FILE).is_file() {
        return Err(StandaloneError::HearthData(settings.data_dir.clone()));
    }
    Ok(format.check_directory(&settings.config.service.data_dir)?)
}

/// Whether Chainfire has initialized a member in this directory.
fn has_chainfire_data(config: &Config) -> Result<bool, StandaloneError> {
    Ok(MemberFile::read(&config.service.data_dir)?.is_some())
}

/// Whether the member has had data at some time, as a directory with data that was set aside proves.
fn once_had_data(settings: &Settings) -> bool {
    let Ok(entries) = std::fs::read_dir(&settings.data_dir) else {
        return false;
    };
    entries
        .filter_map(Result::ok)
        .any(|entry| entry.file_name().to_string_lossy().contains(SET_ASIDE_INFIX))
}

/// Returns the settings for a start. As in etcd, an error in the flags that list or discover the first members
/// does not stop a member whose data has the members.
pub(super) fn start_settings(options: &Options) -> Result<Settings, StandaloneError> {
    let error = match Settings::new(options) {
        Ok(settings) => return Ok(settings),
        Err(error) => error,
    };
    let mut settings = Settings::without_bootstrap_flags(options)?;
    if !has_stored_members(&settings)? {
        return Err(error);
    }
    settings
        .warnings
        .push(format!("{error} (ignored, because this member has data)"));
    Ok(settings)
}

/// Whether the cluster's members come from Chainfire's or etcd's data, and not from the flags.
fn has_stored_members(settings: &Settings) -> Result<bool, StandaloneError> {
    let has_own_data = has_chainfire_data(&settings.config)?;
    // A first start that was interrupted before it wrote the log takes the members from the flags again.
    if has_own_data && log_has_members(&settings.config.service.data_dir.join(LOG_DIR)) {
        return Ok(true);
    }
    let etcd = etcd_data::inspect(settings, has_own_data)?;
    Ok(matches!(
        etcd,
        EtcdData::FreshRestore | EtcdData::AwaitingMigration
    ))
}

/// Whether the Raft log in `dir` can be opened and lists the cluster's members.
fn log_has_members(dir: &Path) -> bool {
    let config = LogConfig {
        prefill_bytes: 0,
        ..LogConfig::default()
    };
    let summary = raft_host::offline::inspect(dir, &config, Arc::new(DefaultFileSystem), GROUP);
    matches!(summary, Ok(Some(summary)) if !summary.membership.members.is_empty())
}

/// Returns the configuration to start with, adjusted to the contents of the data directory.
///
/// Fails if the member once had data that is now missing, so that it does not silently start empty or from
/// etcd's outdated data.
pub(super) fn member_config(settings: &Settings, format: Format) -> Result<Config, StandaloneError> {
    check_owner(settings, format)?;
    let mut config = settings.config.clone();
    let has_own_data = has_chainfire_data(&config)?;
    let etcd = etcd_data::inspect(settings, has_own_data)?;
    let will_import_restore = etcd == EtcdData::FreshRestore;
    let will_migrate_from_etcd = etcd == EtcdData::AwaitingMigration;

    // A fresh restore replaces Chainfire's data, so it may proceed even if part of that data is lost.
    if !will_import_restore
        && let Some(path) = StoreKind::Chainfire.proven_missing_part(&config.service.data_dir)
    {
        return Err(StandaloneError::Missing(path));
    }
    // Only etcd's data is left, although Chainfire has run here. Importing it would lose the later writes.
    if will_migrate_from_etcd && once_had_data(settings) {
        return Err(StandaloneError::Missing(config.service.data_dir));
    }

    let starts_with_data = has_own_data || will_import_restore || will_migrate_from_etcd;
    if starts_with_data {
        // `Existing` would make the member join a cluster to get its data. `New` makes it start from the data
        // that it has, so it overrides the flag.
        config.chainfire.initial_cluster_state = InitialState::New;
    } else {
        check_start_without_data(settings, &config)?;
    }
    config.chainfire.check()?;
    Ok(config)
}

/// Checks that a member without data may found a cluster (`New`) or join one (`Existing`).
fn check_start_without_data(settings: &Settings, config: &Config) -> Result<(), StandaloneError> {
    let founds_cluster = config.chainfire.initial_cluster_state == InitialState::New;
    let joins_cluster = config.chainfire.initial_cluster_state == InitialState::Existing;
    // A member that has lost its data must not found an empty cluster. It may join, because it then gets the
    // data from the cluster.
    if founds_cluster && once_had_data(settings) {
        return Err(StandaloneError::Missing(config.service.data_dir.clone()));
    }
    let lists_only_itself = config.chainfire.members.len() == 1;
    if joins_cluster && lists_only_itself {
        let message = "--initial-cluster-state=existing needs the running members in --initial-cluster";
        return Err(StandaloneError::Invalid(message.to_owned()));
    }
    Ok(())
}

/// Prepares the data directory for this start. Depending on its contents and the flags, this migrates from
/// etcd, imports a restore, rejoins, applies `--force-new-cluster` or initializes a new member.
pub(super) async fn prepare(
    settings: &Settings,
    config: &mut Config,
    dialer: &Dialer,
) -> Result<(), StandaloneError> {
    let directory = &settings.config.service.data_dir;
    // If the disk is full, free some of the member's reserved space, so that it can open its data.
    chainfire_member::reserve::release_for_start(directory);

    match etcd_data::inspect(settings, has_chainfire_data(config)?)? {
        EtcdData::FreshRestore => etcd_data::import_restore(settings, config)?,
        EtcdData::AwaitingMigration => etcd_data::migrate(settings, config, dialer).await?,
        EtcdData::Superseded => {
            let path = settings.data_dir.join(ETCD_MEMBER_DIR);
            tracing::warn!(path = %path.display(), "etcd's old data is not used or updated; remove it once you will not roll back");
        }
        EtcdData::Absent => rejoin_if_added_again(settings, config, dialer).await?,
    }

    if !has_chainfire_data(config)? {
        initialize(settings, config)?;
    } else if settings.force_new_cluster {
        force_new_cluster(config)?;
    }
    etcd_data::record_fingerprint(settings)
}

/// Sets the member's data aside and makes it join, if it was removed from its cluster and then added again.
///
/// To re-add a member, etcd's procedure has the operator delete the `member` directory. That leaves
/// Chainfire's own directory in place, so only the cluster can tell whether its data is obsolete.
async fn rejoin_if_added_again(
    settings: &Settings,
    config: &mut Config,
    dialer: &Dialer,
) -> Result<(), StandaloneError> {
    if !settings.force_new_cluster && adopt::is_added_again(&settings.config, dialer).await? {
        let directory = &settings.config.service.data_dir;
        let previous = offline::set_aside(directory, "rejoin").map_err(OfflineError::from)?;
        tracing::warn!(
            ?previous,
            "this member was added again; joining without its previous data"
        );
        config.chainfire.initial_cluster_state = InitialState::Existing;
    }
    Ok(())
}

/// Creates the data directory and, for a member of a new cluster, writes its incarnation.
fn initialize(settings: &Settings, config: &Config) -> Result<(), StandaloneError> {
    let directory = &config.service.data_dir;
    create(directory)?;
    let path = directory.join(incarnation::FILE);
    if config.chainfire.initial_cluster_state == InitialState::Existing {
        // A joining member gets its incarnation from the cluster. Remove any that a failed start has left.
        return durable::remove_file(&path).map_err(io_error(format!("remove `{}`", path.display())));
    }
    let members = config.chainfire.members.iter();
    let members: Vec<_> = members
        .map(|member| format!("{}={}", member.name, member.peer))
        .collect();
    let incarnation_name = short_digest(&format!("{} {}", settings.cluster_token, members.join(" ")));
    durable::write(&path, incarnation_name.as_bytes(), 0o600)
        .map_err(io_error(format!("write `{}`", path.display())))
}

/// Turns this member into a single-member cluster, keeping everything in its log. This runs before anything
/// is served, so it may block.
fn force_new_cluster(config: &Config) -> Result<(), StandaloneError> {
    let inspection = offline::inspect(config);
    let is_already_alone = inspection.members.len() == 1;
    // An interrupted recovery must be finished even then.
    if is_already_alone && !inspection.interrupted {
        tracing::warn!(
            "--force-new-cluster changes nothing in a cluster of one member; remove it before adding members"
        );
        return Ok(());
    }
    let options = RecoverOptions {
        // The amount by which the recovery raises the revision.
        bump: DEFAULT_BUMP,
        survivor: None,
        force: true,
        incarnation: format!("{:016x}", rand::random::<u64>()),
        stamp: "force-new-cluster".to_owned(),
    };
    let recovered = offline::recover(std::slice::from_ref(config), &options)?;
    tracing::warn!(revision = recovered.revision, old_data = ?recovered.old_data_dirs, "this member is now a new cluster; remove --force-new-cluster");
    Ok(())
}
