//! `hearth db recover`: gives up lost stores, so that their regions serve again.

use std::collections::BTreeMap;

use anyhow::Result;
use flaredb_client::Pd;
use flaredb_client::wire::own::{RecoverRegionsReply, RecoverRegionsRequest};
use hearth_types::ErrorKind;
use serde::Serialize;

use crate::cluster::database;
use crate::cluster::layout::Layout;
use crate::failure::fail;
use crate::output::{Output, Row, note};

/// What becomes of the regions of one database.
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
        *if region.survivor == 0 {
            &mut outcome.emptied
        } else {
            &mut outcome.from_replica
        } += 1;
    }
    all.into_values().collect()
}

pub(super) async fn run(layout: &Layout, out: Output, stores: Vec<String>, yes: bool) -> Result<()> {
    let pd: Pd = database::patient_placement_driver(layout)?;
    let reply = pd
        .recover_regions(&RecoverRegionsRequest {
            stores,
            dry_run: !yes,
        })
        .await?;
    let (outcomes, lost) = (
        outcomes(&reply),
        Vec::from_iter(reply.stores.iter().map(u64::to_string)).join(", "),
    );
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
