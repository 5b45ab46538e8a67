//! `hearth db recover`: permanently abandons lost FlareDB stores, so that their regions (replicated key
//! ranges) become available again. Without `--yes`, it only shows what would happen.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use flaredb_client::Pd;
use flaredb_client::wire::own::{RecoverRegionsReply, RecoverRegionsRequest, StoreStatus};
use hearth_types::ErrorKind;
use serde::Serialize;

use crate::cluster::database;
use crate::cluster::layout::Layout;
use crate::failure::fail;
use crate::output::{Output, Row, note};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(60);

/// The effect of the recovery on the regions of one database.
#[derive(Default, Serialize)]
struct DatabaseOutcome {
    database: String,
    /// Regions that continue from a remaining replica.
    from_replica: u32,
    /// Regions whose data is lost.
    emptied: u32,
}

impl Row for DatabaseOutcome {
    const HEADER: &'static [&'static str] = &["database", "regions kept from a replica", "regions emptied"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.database.clone(),
            self.from_replica.to_string(),
            self.emptied.to_string(),
        ]
    }
}

fn outcomes_by_database(reply: &RecoverRegionsReply) -> Vec<DatabaseOutcome> {
    let mut by_database: BTreeMap<&str, DatabaseOutcome> = BTreeMap::new();
    for region in reply.regions.iter().filter(|region| !region.database.is_empty()) {
        let outcome = by_database.entry(&region.database).or_default();
        outcome.database.clone_from(&region.database);
        // `survivor` is the id of the store whose replica is kept.
        let has_no_replica_left = region.survivor == 0;
        if has_no_replica_left {
            outcome.emptied += 1;
        } else {
            outcome.from_replica += 1;
        }
    }
    by_database.into_values().collect()
}

/// Starts empty stores in place of this node's stores whose data is missing. If `selected` is not empty, only
/// the stores that it lists by name or id are replaced.
async fn replace_missing_stores(layout: &Layout, pd: &Pd, selected: &[String]) -> Result<()> {
    let mut missing = layout.processes_of("flaredb-server");
    missing.retain(|process| layout.missing_store(process).is_some());
    if missing.is_empty() {
        return Ok(());
    }
    let old_stores = pd.status().await?.stores;
    // `cluster_wide_name` is the name by which the cluster knows the process.
    missing.retain(|process| {
        let is_selected_by_id = old_stores
            .iter()
            .filter(|store| store.name == process.cluster_wide_name)
            .any(|store| selected.contains(&store.store.to_string()));
        let is_selected_by_name = selected.contains(&process.cluster_wide_name);
        selected.is_empty() || is_selected_by_name || is_selected_by_id
    });
    // The supervisor starts each process, with an empty store, once its loss is accepted.
    for process in &missing {
        layout.accept_loss(process)?;
    }

    crate::cluster::supervisor::wait_for(layout, &missing).await?;
    // Wait for each new store's first heartbeat. Until then, the recovery would count it as lost too.
    let is_awaiting_heartbeat = |store: &StoreStatus| {
        let is_new = old_stores.iter().all(|old| old.store != store.store);
        let has_sent_heartbeat = store.silent_s.is_some();
        is_new && !has_sent_heartbeat
    };
    let first_heartbeats = async {
        while pd.status().await?.stores.iter().any(is_awaiting_heartbeat) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };
    tokio::time::timeout(HEARTBEAT_TIMEOUT, first_heartbeats)
        .await
        .context("the new store sends no heartbeats; see its log")?
}

/// `stores` names the lost stores. If it is empty, all stores that do not respond count as lost.
pub(super) async fn run(layout: &Layout, out: Output, stores: Vec<String>, is_confirmed: bool) -> Result<()> {
    let pd: Pd = database::placement_driver_with_long_timeout(layout)?;
    if is_confirmed {
        replace_missing_stores(layout, &pd, &stores).await?;
    }
    let request = RecoverRegionsRequest {
        stores,
        dry_run: !is_confirmed,
    };
    let reply = pd.recover_regions(&request).await?;
    let outcomes = outcomes_by_database(&reply);
    let lost = Vec::from_iter(reply.stores.iter().map(u64::to_string)).join(", ");
    out.list(&outcomes)?;
    if reply.stores.is_empty() {
        note("all stores are responding; there is nothing to recover");
        return Ok(());
    }
    if !is_confirmed {
        return Err(fail(
            ErrorKind::FailedPrecondition,
            format!(
                "nothing was changed: this gives up the stores {lost} for good, and replaces {} regions",
                reply.regions.len()
            ),
            "start them if their disks still exist; otherwise repeat the command with --yes",
        ));
    }

    database::wait_ready(layout).await?;
    note(format!(
        "gave up the stores {lost}, and replaced {} regions; never start those stores again",
        reply.regions.len()
    ));
    if outcomes.iter().any(|outcome| outcome.emptied > 0) {
        note("warning: the keys of the emptied regions are lost; `hearth db restore` loads a backup");
    }
    Ok(())
}
