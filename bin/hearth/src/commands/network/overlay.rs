//! `hearth network overlay`: the tunnels between nodes.

use std::time::{Duration, Instant};

use anyhow::Result;
use hearth_types::ErrorKind;
use plasmavmc_client::overlay::{Overlay, OverlayUpdate};

use crate::cli::network::bridge::Overlay as Command;
use crate::commands::env::Env;
use crate::failure::fail;

/// How long nodes may take to turn encryption on.
const ENCRYPTION_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) async fn run(env: &Env, command: Command) -> Result<()> {
    let client = env.plasmavmc().await?;
    let Command::Update {
        encrypted,
        always_tunnel,
    } = command
    else {
        return show(env, &client.get_overlay().await?);
    };
    let mut update = OverlayUpdate::default();
    update.encrypted = encrypted;
    update.always_tunnel = always_tunnel;
    let mut overlay = client.update_overlay(&update).await?;
    let started = Instant::now();
    let is_encryption_pending = |overlay: &Overlay| {
        overlay.encrypted && overlay.nodes.iter().any(|node| node.transport != "wireguard")
    };
    while is_encryption_pending(&overlay) && started.elapsed() < ENCRYPTION_TIMEOUT {
        tokio::time::sleep(POLL_INTERVAL).await;
        overlay = client.get_overlay().await?;
    }

    show(env, &overlay)?;
    if is_encryption_pending(&overlay) {
        return Err(fail(
            ErrorKind::Unavailable,
            "encryption is on, but some nodes do not encrypt yet, and the others drop their guests' traffic",
            "check those nodes with `hearth network overlay show` and `hearth status`",
        ));
    }
    Ok(())
}

fn show(env: &Env, overlay: &Overlay) -> Result<()> {
    let shared = if overlay.shared_network_tunneled {
        "tunneled"
    } else {
        "on the link"
    };
    let mut fields = vec![
        ("encrypted", overlay.encrypted.to_string()),
        ("always tunnel", overlay.always_tunnel.to_string()),
        ("shared network", shared.to_owned()),
    ];
    for node in &overlay.nodes {
        let mut state = node.transport.clone();
        if let Some(address) = &node.address {
            state += &format!(" from {address}");
        }
        if let Some(error) = &node.error {
            state += &format!("; {error}");
        } else if let Some(reason) = &node.cannot_encrypt {
            state += &format!("; cannot encrypt: {reason}");
        }
        fields.push((&node.node, state));
    }
    env.out.show(overlay, &fields)
}
