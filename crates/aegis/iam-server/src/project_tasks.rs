//! Background task that synchronizes project names with the other services, migrates the quotas of older
//! releases, and reopens projects whose deletion was interrupted.

use std::collections::BTreeMap;
use std::time::Duration;

use hearth_service::clock::next_tick;
use hearth_service::error::ApiError;
use hearth_service::tasks::{Kind, Tasks, chain};
use hearth_service::tls::Identity;
use iam_app::Aegis;

const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
const REOPEN_PERIOD: Duration = Duration::from_secs(60);

pub(crate) fn spawn(
    aegis: &Aegis,
    identity: &Identity,
    services: &BTreeMap<String, Vec<String>>,
    tasks: &Tasks,
) {
    aegis.connect_services(identity.clone(), services.clone());
    let aegis = aegis.clone();
    let stop = tasks.clone();
    tasks.spawn("aegis-projects", Kind::Background, async move {
        tokio::select! {
            () = sync_forever(&aegis) => {}
            () = reopen_forever(&aegis) => {}
            () = stop.stopping() => {}
        }
        Ok(())
    });
}

/// Synchronizes the project names and migrates the quotas. The migration runs even if the first step fails.
async fn sync_once(aegis: &Aegis) -> Result<(), ApiError> {
    let names_result = aegis.sync_project_names().await;
    let quotas_result = aegis.migrate_quotas().await;
    names_result.and(quotas_result)
}

async fn sync_forever(aegis: &Aegis) {
    loop {
        let mut backoff = MIN_BACKOFF;
        while let Err(error) = sync_once(aegis).await {
            // The other services start after Aegis, so the first failures are normal. They are logged only
            // once the backoff has grown to its maximum.
            if backoff == MAX_BACKOFF {
                tracing::warn!(error = %chain(&error), "cannot synchronize projects with all services; retrying");
            }
            tokio::time::sleep(backoff).await;
            backoff = MAX_BACKOFF.min(backoff * 5 / 4);
        }
        // The services are up to date. Start again when a service misses a change of a project.
        aegis.project_names_out_of_sync().await;
    }
}

/// A deletion first closes its project to new resources. This loop reopens the projects that an interrupted
/// deletion has left closed.
async fn reopen_forever(aegis: &Aegis) {
    loop {
        if let Err(error) = aegis.reopen_projects().await {
            tracing::warn!(error = %chain(&error), "cannot check for interrupted deletions of projects; retrying later");
        }
        next_tick(REOPEN_PERIOD).await;
    }
}
