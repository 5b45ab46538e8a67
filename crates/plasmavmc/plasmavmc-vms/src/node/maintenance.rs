//! Node maintenance mode. Enabling it drains the node and records its VMs. Disabling it marks that record as
//! `returning`, and the task in [`drain`] then migrates the VMs back.

use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::maintenance::{Maintenance, MaintenanceState};
use plasmavmc_store::db::codec::VERSION;
use plasmavmc_store::node::maintenance::{MaintenanceRecord, maintenance_write};
use plasmavmc_store::{keys, revision_of};

use super::drain;
use crate::App;
use crate::app::idempotency::{IdempotencyKey, IdempotentRequest};
use crate::lookup::find_node;

fn maintenance_response(record: Option<&MaintenanceRecord>) -> Maintenance {
    let Some(record) = record else {
        return Maintenance::default();
    };
    let state = if record.returning {
        MaintenanceState::Returning
    } else {
        MaintenanceState::On
    };
    Maintenance::new(state, record.vms.len())
}

pub async fn get(app: &App, ctx: &OpContext, node: &str) -> Result<Maintenance, ApiError> {
    let store = app.authorize_maintenance(ctx, "vmc.node.list")?;
    let name = find_node(store, node).await?.name;
    let stored = store.get(&keys::maintenance(&name)).await?;
    Ok(maintenance_response(stored.as_ref().map(|stored| &stored.value)))
}

pub async fn set(
    app: &App,
    ctx: &OpContext,
    node: &str,
    enabled: bool,
    key: &IdempotencyKey,
) -> Result<Maintenance, ApiError> {
    let store = app.authorize_maintenance(ctx, "vmc.node.update")?;
    let idempotent = IdempotentRequest::new(store, None, key, "set_node_maintenance", &(node, enabled))?;
    idempotent
        .run(|| async {
            let snapshot = find_node(store, node).await?;
            let before = store
                .get::<MaintenanceRecord>(&keys::maintenance(&snapshot.name))
                .await?;
            let revision = revision_of(before.as_ref());
            let mut info = snapshot.info.value.clone();

            // If maintenance mode is already off, disabling it changes nothing. In particular, a node that
            // was made unschedulable for another reason stays so.
            // So does one that is being removed, because an uncordon would abandon the removal.
            let removal = store.removal(&snapshot.name).await?;
            let is_being_removed = removal.is_some_and(|removal| !removal.value.has_ended());
            let is_already_off = !enabled && (before.is_none() || is_being_removed);
            let record = if is_already_off {
                None
            } else {
                let mut vms = before.map(|before| before.value.vms).unwrap_or_default();
                if enabled {
                    let node_vms = store.vms_on(&snapshot.name).await?;
                    vms.extend(
                        node_vms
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
            };

            let response = maintenance_response(record.as_ref());
            let mut write_set = idempotent.write_set(&response)?;
            write_set = write_set.and(maintenance_write(&snapshot.name, revision, record.as_ref())?);
            if enabled {
                write_set = write_set.and(drain::begin(store, &snapshot.name, ctx.actor().name()).await?);
            }
            if !store.change_node(&snapshot, &info, write_set).await? {
                // A record changed concurrently. `None` makes `run` start over.
                return Ok(None);
            }
            tracing::info!(%node, enabled, "maintenance mode changed");
            Ok(Some(response))
        })
        .await
}
