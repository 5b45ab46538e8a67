//! `hearth db recover`: permanently abandons lost stores, so that their regions become available again.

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

const POLL: Duration = Duration::from_millis(200);
const HEARTBEAT_LIMIT: Duration = Duration::from_secs(60);

/// The effect of the recovery on the regions of one database.
#[derive(Default, Serialize)]
struct Outcome {
    database: String,
    /// Regions that continue from a remaining replica.
    from_replica: u32,
    /// Regions whose data is lost.
    emptied: u32,
}

impl Row for Outcome {
    const HEADER: &'static [&'static str] = &["database", "regions kept from a replica", "regions emptied"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.database.clone(),
            self.from_replica.to_string(),
            self.emptied.to_string(),
        ]
    }
}

fn outcomes(reply: &RecoverRegionsReply) -> Vec<Outcome> {
    let mut all: BTreeMap<&str, Outcome> = BTreeMap::new();
    for region in reply.regions.iter().filter(|region| !region.database.is_empty()) {
        let outcome = all.entry(&region.database).or_default();
        outcome.database.clone_from(&region.database);
        if region.survivor == 0 {
            outcome.emptied += 1;
        } else {
            outcome.from_replica += 1;
        }
    }
    all.into_values().collect()
}

/// Starts empty stores in place of this node's stores whose data is missing. If `named` is not empty, only
/// the stores that it lists by name or id are replaced.
async fn replace_missing_stores(layout: &Layout, pd: &Pd, named: &[String]) -> Result<()> {
    let mut waiting = layout.processes_of("flaredb-server");
    waiting.retain(|process| layout.missing_store(process).is_some());
    if waiting.is_empty() {
        return Ok(());
    }
    let before = pd.status().await?.stores;
    waiting.retain(|process| {
        let mut ids = before.iter().filter(|store| store.name == process.cluster_name);
        named.is_empty()
            || named.contains(&process.cluster_name)
            || ids.any(|store| named.contains(&store.store.to_string()))
    });
    for process in &waiting {
        layout.accept_loss(process)?;
    }
    crate::cluster::supervisor::wait_for(layout, &waiting).await?;
    // Wait for each new store's first heartbeat. Until then, the recovery would count it as lost too.
    let is_unheard =
        |store: &StoreStatus| store.silent_s.is_none() && before.iter().all(|old| old.store != store.store);
    let heard = async {
        while pd.status().await?.stores.iter().any(is_unheard) {
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    };
    tokio::time::timeout(HEARTBEAT_LIMIT, heard)
        .await
        .context("the new store sends no heartbeats; see its log")?
}

pub(super) async fn run(layout: &Layout, out: Output, stores: Vec<String>, yes: bool) -> Result<()> {
    let pd: Pd = database::patient_placement_driver(layout)?;
    if yes {
        replace_missing_stores(layout, &pd, &stores).await?;
    }
    let reply = pd
        .recover_regions(&RecoverRegionsRequest {
            stores,
            dry_run: !yes,
        })
        .await?;
    let outcomes = outcomes(&reply);
    let lost = Vec::from_iter(reply.stores.iter().map(u64::to_string)).join(", ");
    out.list(&outcomes)?;
    if reply.stores.is_empty() {
        note("all stores are responding; there is nothing to recover");
        return Ok(());
    }
    if !yes {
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
