//! Reads and updates the settings of the overlay network, and reports its state on each node.

use hearth_service::error::{ApiError, ErrorKind};
use iam_client::OpContext;
use plasmavmc_client::overlay::{Overlay, OverlayNode, OverlayUpdate};
use plasmavmc_store::node::NodeSnapshot;
use plasmavmc_store::overlay::{OVERLAY, OverlayRecord};
use plasmavmc_store::{encode, unchanged};
use plasmavmc_vms::App;
use plasmavmc_vms::idempotency::{IdempotencyKey, Once};

fn on_node(settings: OverlayRecord, node: &NodeSnapshot) -> OverlayNode {
    let mut shown = OverlayNode::default();
    shown.node = node.name.to_string();
    let Some(network) = &node.info.value.network else {
        shown.transport = "multicast".to_owned();
        shown.cannot_encrypt = Some("its agent is too old".to_owned());
        return shown;
    };
    let transport = match (network.encrypted, settings.encrypted) {
        (true, _) => "wireguard",
        (false, true) if network.public_key.is_none() || network.overlay_error.is_some() => "blocked",
        (false, _) => "unicast",
    };
    shown.transport = transport.to_owned();
    shown.address = network
        .address
        .map(|(address, prefix)| format!("{address}/{prefix}"));
    shown.public_key.clone_from(&network.public_key);
    shown.cannot_encrypt.clone_from(&network.wireguard_missing);
    shown.error.clone_from(&network.overlay_error);
    shown
}

fn overlay(settings: OverlayRecord, nodes: &[NodeSnapshot]) -> Overlay {
    let nodes = nodes.iter().filter(|node| node.info.value.is_routed());
    let mut shown = Overlay::default();
    shown.encrypted = settings.encrypted;
    shown.always_tunnel = settings.always_tunnel;
    shown.shared_network_tunneled =
        settings.tunnels_shared(nodes.clone().map(|node| node.info.value.network.as_ref()));
    shown.nodes = nodes.map(|node| on_node(settings, node)).collect();
    shown
}

#[hearth_service::boxed]
pub async fn get(app: &App, ctx: &OpContext) -> Result<Overlay, ApiError> {
    let store = app.in_cluster(ctx, "vmc.overlay.get")?;
    Ok(overlay(store.overlay().await?.value, &store.nodes().await?))
}

#[hearth_service::boxed]
pub async fn update(
    app: &App,
    ctx: &OpContext,
    update: &OverlayUpdate,
    key: &IdempotencyKey,
) -> Result<Overlay, ApiError> {
    let store = app.in_cluster(ctx, "vmc.overlay.set")?;
    let once = Once::new(store, None, key, "update_overlay", update)?;
    once.run(|| async {
        let before = store.overlay().await?;
        let after = OverlayRecord {
            encrypted: update.encrypted.unwrap_or(before.value.encrypted),
            always_tunnel: update.always_tunnel.unwrap_or(before.value.always_tunnel),
            ..before.value
        };
        let answer = overlay(after, &store.nodes().await?);
        let unable = answer
            .nodes
            .iter()
            .find_map(|node| Some((&node.node, node.cannot_encrypt.as_ref()?)));
        if let Some((node, reason)) = unable.filter(|_| after.encrypted && !before.value.encrypted) {
            let message = format!("node {node} cannot encrypt: {reason}");
            return Err(ApiError::new(ErrorKind::FailedPrecondition, message)
                .hint("nothing was changed; `hearth overlay show` lists what each node lacks"));
        }
        let mut change = once.write_set(&answer)?;
        change.guards.push(unchanged(OVERLAY, before.revision));
        change.writes.push(encode(OVERLAY, &after)?);
        Ok(store
            .commit("updating the overlay", change)
            .await?
            .then_some(answer))
    })
    .await
}
