//! Restores the FlareDB databases before the other services start.
//!
//! The placement driver's records come from the backup, so they place the regions (key ranges) on the stores
//! of the lost cluster. Those stores are abandoned first, which recreates the regions empty on this machine's
//! stores. Then each database's keys are loaded from the backup.

use std::io::BufReader;
use std::time::{Duration, Instant};

use anyhow::Result;
use flaredb_client::backup::{Backup, BackupError, KeyspaceHandle};
use flaredb_client::wire::own::RecoverRegionsRequest;
use flaredb_client::{KeyspaceId, METRICS, Pd};
use hearth_backup::scratch_file;
use hearth_node::plan::RESTORE_ROLES;
use hearth_service::tasks::chain;
use hearth_service::tls::Identity;
use hearth_types::ErrorKind;
use plasmavmc_client::backups::cluster::format::database_file;

use super::source::{RestoreSource, repository_failure};
use crate::cluster::layout::Layout;
use crate::cluster::{database, supervisor};
use crate::failure::fail;
use crate::output::Progress;

const STORES_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Restores every database except the metrics. Returns descriptions of the data that could not be restored.
pub(super) async fn restore(layout: &Layout, source: &RestoreSource) -> Result<Vec<String>> {
    let mut processes = layout.processes();
    processes.retain(|process| RESTORE_ROLES.contains(&process.role.name));
    supervisor::start(layout)?;
    supervisor::wait_for(layout, &processes).await?;

    let pd = database::placement_driver_with_long_timeout(layout)?;
    let started = Instant::now();
    let mut progress = Progress::new();
    let local_stores = layout.processes_of("flaredb-server").len();
    while let Err(error) = abandon_lost_stores(&pd, local_stores).await {
        if started.elapsed() > STORES_TIMEOUT {
            return Err(fail(
                ErrorKind::Unavailable,
                format!("cannot recover FlareDB: {error:#}"),
                "run the command again to continue",
            ));
        }
        progress.show("waiting for FlareDB's new stores");
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    let identity = Identity::load(&layout.tls(layout.database_operator()))?;
    let mut lost_data = Vec::new();
    let keyspaces = pd.status().await?.keyspaces;
    for keyspace in keyspaces.into_iter().filter(|keyspace| keyspace.id != METRICS.0) {
        progress.show(format!("restoring database {}", keyspace.name));
        let handle = KeyspaceHandle {
            pd: pd.clone(),
            identity: Some(identity.clone()),
            keyspace: KeyspaceId(keyspace.id),
        };
        if let Outcome::Lost { reason } = restore_database(layout, source, &handle).await? {
            lost_data.push(format!("the keys of database {}: {reason}", keyspace.name));
        }
    }
    Ok(lost_data)
}

/// Abandons the stores of the lost cluster, which are those that have never sent a heartbeat. A store of this
/// machine looks the same until its first heartbeat, so this fails until `expected_stores` have sent one.
async fn abandon_lost_stores(pd: &Pd, expected_stores: usize) -> Result<()> {
    let all_stores = pd.status().await?.stores;
    // `silent_s` is the time since a store's last heartbeat.
    let (live, lost): (Vec<_>, Vec<_>) = all_stores.into_iter().partition(|store| store.silent_s.is_some());
    anyhow::ensure!(
        live.len() >= expected_stores,
        "{} of {expected_stores} stores have reported",
        live.len()
    );
    if !lost.is_empty() {
        let stores = lost.iter().map(|store| store.store.to_string()).collect();
        pd.recover_regions(&RecoverRegionsRequest {
            stores,
            dry_run: false,
        })
        .await?;
    }
    Ok(())
}

enum Outcome {
    Restored,
    /// The database's keys cannot be restored. The restore continues with the other databases.
    Lost {
        reason: String,
    },
}

/// Restores the keys of one database. An error aborts the whole restore, which can then be run again.
async fn restore_database(
    layout: &Layout,
    source: &RestoreSource,
    handle: &KeyspaceHandle,
) -> Result<Outcome> {
    let name = database_file(handle.keyspace.0);
    if source.manifest.file(&name).is_none() {
        let reason = "they are not in the backup".to_owned();
        return Ok(Outcome::Lost { reason });
    }
    let mut file = scratch_file(&layout.data).map_err(repository_failure)?;
    match source.extract(&name, &mut file).await {
        Err(error @ hearth_backup::BackupError::Damaged { .. }) => {
            let reason = error.to_string();
            return Ok(Outcome::Lost { reason });
        }
        result => result.map_err(repository_failure)?,
    }

    let load_keys = async {
        let mut backup = Backup::open(BufReader::new(file))?;
        backup.restore(handle, |_progress| {}).await
    };
    match load_keys.await {
        Ok(_) => Ok(Outcome::Restored),
        Err(BackupError::Database(error @ flaredb_client::Error::Unavailable(_))) => Err(error.into()),
        Err(error) => Ok(Outcome::Lost {
            reason: chain(&error),
        }),
    }
}
