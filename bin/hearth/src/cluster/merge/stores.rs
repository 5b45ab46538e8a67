//! Reduces FlareDB and Chainfire to the first store and the first member of this machine.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use chainfire_client::{Client, ClientConfig};
use flaredb_client::wire::own::RetireRequest;
use hearth_service::tls::Identity;

use super::{POLL_INTERVAL, STEP_TIMEOUT, retry};
use crate::cluster::database;
use crate::cluster::layout::Layout;
use crate::output::Progress;

/// Drains and removes every store but the first. FlareDB refuses whatever could lose an acknowledged write.
pub(super) async fn retire_databases(layout: &Layout) -> Result<()> {
    for process in layout.processes_of("flaredb-server").into_iter().skip(1) {
        let pd = database::placement_driver(layout)?;
        let description = format!("retiring the FlareDB store {}", process.name);
        let listed_store = async || {
            let stores = retry(&description, async || Ok(pd.status().await?.stores)).await?;
            anyhow::Ok(
                stores
                    .into_iter()
                    .find(|store| store.name == process.cluster_wide_name),
            )
        };
        let mut fewest_regions = u32::MAX;
        let mut last_progress_at = Instant::now();
        let mut progress = Progress::new();
        while let Some(store) = listed_store().await? {
            let request = RetireRequest {
                node: String::new(),
                address: store.address,
                remove: true,
            };
            let regions = retry(&description, async || Ok(pd.retire(&request).await?)).await?;
            if regions < fewest_regions {
                fewest_regions = regions;
                last_progress_at = Instant::now();
            }
            ensure!(
                last_progress_at.elapsed() < STEP_TIMEOUT,
                "{description} makes no progress; see `hearth db status`, then run `hearth up` to continue"
            );
            progress.show(format!("{description}: {regions} regions left"));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Removes every member but the first. Each removal is committed by a majority that includes the first member.
pub(super) async fn remove_members(layout: &Layout) -> Result<()> {
    let members = layout.processes_of("chainfire");
    let Some((first, others)) = members.split_first() else {
        return Ok(());
    };
    let endpoint = first.main_address().context("a Chainfire member has no port")?;
    let identity = Identity::load(&layout.tls(&layout.operator()))?;
    let client = Client::connect(&ClientConfig::new([endpoint.to_string()]), Some(identity))?;
    for process in others.iter().rev() {
        retry(
            &format!("removing the Chainfire member {}", process.name),
            async || {
                let members = client.member_list().await?;
                if let Some(member) = members.iter().find(|member| member.name == process.name) {
                    client.member_remove(member.id).await?;
                }
                Ok(())
            },
        )
        .await?;
    }
    // The first member must know of the last removal before the others stop for good.
    retry("waiting for Chainfire's last member", async || {
        let members = client.member_list().await?;
        ensure!(
            members.len() == 1,
            "Chainfire has other members; see `hearth chainfire member list`"
        );
        Ok(())
    })
    .await
}
