//! Node maintenance mode. Enabling it drains the node and records its VMs, so that `drain` can migrate them
//! back when it is disabled.

use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::maintenance::{Maintenance, MaintenanceState};
use plasmavmc_store::keys;
use plasmavmc_store::maintenance::{MaintenanceRecord, replacing};
use plasmavmc_store::records::VERSION;

use crate::App;
use crate::idempotency::{IdempotencyKey, Once};
use crate::node::find;

fn shown(record: Option<&MaintenanceRecord>) -> Maintenance {
    record.map_or_else(Maintenance::default, |record| {
        let state = if record.returning {
            MaintenanceState::Returning
        } else {
            MaintenanceState::On
        };
        Maintenance::new(state, record.vms.len())
    })
}

pub async fn get(app: &App, ctx: &OpContext, node: &str) -> Result<Maintenance, ApiError> {
    let store = app.in_cluster(ctx, "vmc.node.list")?;
    let found = store
        .get(&keys::maintenance(&find(store, node).await?.name))
        .await?;
    Ok(shown(found.as_ref().map(|found| &found.value)))
}

pub async fn set(
    app: &App,
    ctx: &OpContext,
    node: &str,
    enabled: bool,
    key: &IdempotencyKey,
) -> Result<Maintenance, ApiError> {
    let store = app.in_cluster(ctx, "vmc.node.update")?;
    let once = Once::new(store, None, key, "set_node_maintenance", &(node, enabled))?;
    once.run(|| async {
        let found = find(store, node).await?;
        let before = store
            .get::<MaintenanceRecord>(&keys::maintenance(&found.name))
            .await?;
        let revision = before.as_ref().map_or(0, |before| before.revision);
        let mut info = found.info.value.clone();
        // If maintenance mode is already off, disabling it must not uncordon a node that was cordoned for
        // another reason.
        let record = if enabled || before.is_some() {
            let mut vms = before.map(|before| before.value.vms).unwrap_or_default();
            if enabled {
                let present = store.vms_on(&found.name).await?;
                vms.extend(
                    present
                        .iter()
                        .map(|view| (view.record.value.id, view.record.value.project_id)),
                );
            }
            info.draining = enabled;
            info.schedulable = !enabled;
            Some(MaintenanceRecord {
                version: VERSION,
                returning: !enabled,
                vms,
            })
        } else {
            None
        };
        let answer = shown(record.as_ref());
        let mut write_set = once
            .write_set(&answer)?
            .and(replacing(&found.name, revision, record.as_ref())?);
        if enabled {
            write_set = write_set.and(crate::drain::begin(store, &found.name, ctx.actor().name()).await?);
        }
        if store.change_node(&found, &info, write_set).await? {
            tracing::info!(%node, enabled, "maintenance mode changed");
            return Ok(Some(answer));
        }
        Ok(None)
    })
    .await
}
