//! Restores the FlareDB databases before the other services start.
//!
//! The restored placement driver records refer to stores that no longer exist, so those stores' regions are
//! replaced first.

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
    while let Err(error) = replace_stores(&pd, layout.processes_of("flaredb-server").len()).await {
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
    let mut lost = Vec::new();
    for keyspace in pd
        .status()
        .await?
        .keyspaces
        .into_iter()
        .filter(|keyspace| keyspace.id != METRICS.0)
    {
        progress.show(format!("restoring database {}", keyspace.name));
        let subject = KeyspaceHandle {
            pd: pd.clone(),
            identity: Some(identity.clone()),
            keyspace: KeyspaceId(keyspace.id),
        };
        let problem = restore_database(layout, source, &subject).await?;
        if let Some(reason) = problem {
            lost.push(format!("the keys of database {}: {reason}", keyspace.name));
        }
    }
    Ok(lost)
}

/// Abandons the stores of the lost cluster, recognised by never having sent a heartbeat. Fails until `expected_stores`
/// stores have sent one, so that none of this machine's stores is abandoned by mistake.
async fn replace_stores(pd: &Pd, expected_stores: usize) -> Result<()> {
    let (live, lost): (Vec<_>, Vec<_>) = pd
        .status()
        .await?
        .stores
        .into_iter()
        .partition(|store| store.silent_s.is_some());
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

/// Restores the keys of one database. A permanent failure is returned as `Ok(Some(reason))`, so that the
/// restore continues with the other databases.
async fn restore_database(
    layout: &Layout,
    source: &RestoreSource,
    subject: &KeyspaceHandle,
) -> Result<Option<String>> {
    let name = database_file(subject.keyspace.0);
    if source.manifest.file(&name).is_none() {
        return Ok(Some("they are not in the backup".to_owned()));
    }
    let mut file = scratch_file(&layout.data).map_err(repository_failure)?;
    match source.extract(&name, &mut file).await {
        Err(error @ hearth_backup::BackupError::Damaged { .. }) => return Ok(Some(error.to_string())),
        result => result.map_err(repository_failure)?,
    }
    let restored = async { Backup::open(BufReader::new(file))?.restore(subject, |_| {}).await };
    match restored.await {
        Ok(_) => Ok(None),
        Err(BackupError::Database(error @ flaredb_client::Error::Unavailable(_))) => Err(error.into()),
        Err(error) => Ok(Some(chain(&error))),
    }
}
