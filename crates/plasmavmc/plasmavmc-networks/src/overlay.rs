//! Reads and updates the settings of the overlay network, and reports its state on each node. The overlay is
//! the set of tunnels that carry guest traffic between nodes.

use hearth_service::error::{ApiError, ErrorKind};
use iam_client::OpContext;
use plasmavmc_client::overlay::{Overlay, OverlayNode, OverlayUpdate};
use plasmavmc_store::network::overlay::{OVERLAY, OverlayRecord};
use plasmavmc_store::node::NodeSnapshot;
use plasmavmc_store::{encode, unchanged};
use plasmavmc_vms::App;
use plasmavmc_vms::app::idempotency::{IdempotencyKey, IdempotentRequest};

fn node_view(settings: OverlayRecord, node: &NodeSnapshot) -> OverlayNode {
    let mut view = OverlayNode::default();
    view.node = node.name.to_string();
    let Some(network) = &node.info.value.network else {
        // An older agent sends no network report.
        view.transport = "multicast".to_owned();
        view.cannot_encrypt = Some("its agent is too old".to_owned());
        return view;
    };
    let cannot_use_wireguard = network.public_key.is_none() || network.overlay_error.is_some();
    let transport = if network.encrypted {
        "wireguard"
    } else if settings.encrypted && cannot_use_wireguard {
        "blocked"
    } else {
        "unicast"
    };
    view.transport = transport.to_owned();
    view.address = network
        .address
        .map(|(address, prefix)| format!("{address}/{prefix}"));
    view.public_key.clone_from(&network.public_key);
    view.cannot_encrypt.clone_from(&network.wireguard_missing);
    view.error.clone_from(&network.overlay_error);
    view
}

fn overlay_view(settings: OverlayRecord, nodes: &[NodeSnapshot]) -> Overlay {
    let nodes = nodes.iter().filter(|node| node.info.value.is_routed());
    let mut view = Overlay::default();
    view.encrypted = settings.encrypted;
    view.always_tunnel = settings.always_tunnel;
    let network_reports = nodes.clone().map(|node| node.info.value.network.as_ref());
    view.shared_network_tunneled = settings.tunnels_shared(network_reports);
    view.nodes = nodes.map(|node| node_view(settings, node)).collect();
    view
}

fn check_all_can_encrypt(nodes: &[OverlayNode]) -> Result<(), ApiError> {
    for view in nodes {
        if let Some(reason) = &view.cannot_encrypt {
            let message = format!("node {} cannot encrypt: {reason}", view.node);
            return Err(ApiError::new(ErrorKind::FailedPrecondition, message)
                .hint("nothing was changed; `hearth overlay show` lists what each node lacks"));
        }
    }
    Ok(())
}

#[hearth_service::boxed]
pub async fn get(app: &App, ctx: &OpContext) -> Result<Overlay, ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.overlay.get")?;
    Ok(overlay_view(store.overlay().await?.value, &store.nodes().await?))
}

#[hearth_service::boxed]
pub async fn update(
    app: &App,
    ctx: &OpContext,
    update: &OverlayUpdate,
    key: &IdempotencyKey,
) -> Result<Overlay, ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.overlay.set")?;
    let idempotent_request = IdempotentRequest::new(store, None, key, "update_overlay", update)?;
    idempotent_request
        .run(|| async {
            let before = store.overlay().await?;
            let after = OverlayRecord {
                encrypted: update.encrypted.unwrap_or(before.value.encrypted),
                always_tunnel: update.always_tunnel.unwrap_or(before.value.always_tunnel),
                ..before.value
            };
            let response = overlay_view(after, &store.nodes().await?);
            let enables_encryption = after.encrypted && !before.value.encrypted;
            if enables_encryption {
                check_all_can_encrypt(&response.nodes)?;
            }

            let mut change = idempotent_request.write_set(&response)?;
            change.guards.push(unchanged(OVERLAY, before.revision));
            change.writes.push(encode(OVERLAY, &after)?);
            let committed = store.commit("updating the overlay", change).await?;
            // After a conflict, `None` makes `run` call this closure again.
            Ok(committed.then_some(response))
        })
        .await
}
