//! Undoes a stopped agent's changes to the host's network, using the record ([`Changes`]) that it has kept.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::Path;

use nix::net::if_::if_nametoindex;
use rtnetlink::packet_route::route::RouteScope;
use rtnetlink::{Handle, RouteMessageBuilder};

use super::error::NetError;
use super::host::{self, Changes};
use super::sysctl::{read_sysctl, write_sysctl};
use super::table::{self, Table};
use super::{bridged, gate, layout, overlay, private_network};

/// Removes the agent's devices, routes and rules, and resets the kernel settings that it changed. Safe to
/// repeat. The agent's guests must have stopped.
pub(crate) async fn restore_host(data_dir: &Path) -> Result<(), NetError> {
    if let Some(changes) = Changes::read(data_dir)? {
        let (connection, netlink, _) = rtnetlink::new_connection().map_err(NetError::io("open netlink"))?;
        // Requests make progress only while `connection` is polled. It ends only if the socket breaks.
        tokio::select! {
            result = undo(&netlink, &changes) => result?,
            () = connection => {
                return Err(NetError::Io {
                    action: "use netlink",
                    source: std::io::ErrorKind::BrokenPipe.into(),
                });
            }
        }
        // The route to other hosts' guests is recorded when the node joins a cluster LAN.
        let had_peers = changes.route.is_some();
        if had_peers {
            overlay::restore_host(&changes.node).await?;
        }
        // The recorded settings may belong to a bridge that the agent created, so bridges are restored later.
        bridged::restore_host(&changes.node, data_dir).await?;

        // The gate, which drops guests' traffic while the firewall is missing, is removed last.
        let gate_table = format!("{}.{}", table::name_of(&changes.node), gate::TABLE_SUFFIX);
        for (family, table_name) in table::list().await? {
            if table_name == gate_table {
                table::apply(&format!("delete table {family} {gate_table}\n")).await?;
            }
        }
        gate::release()?;
    }
    match std::fs::remove_file(Changes::path(data_dir)) {
        Err(source) if source.kind() != std::io::ErrorKind::NotFound => Err(NetError::Io {
            action: "remove the record of host network changes",
            source,
        }),
        _ => Ok(()),
    }
}

/// Resets a kernel setting, unless it has disappeared with its interface.
fn restore_sysctl(setting: &str, original: &str) -> Result<(), NetError> {
    if read_sysctl(setting).is_some() {
        write_sysctl(setting, original)?;
    }
    Ok(())
}

async fn undo(netlink: &Handle, changes: &Changes) -> Result<(), NetError> {
    // The edge is the node's external addresses: floating IPs, port forwards and load balancers.
    super::edge::restore_host(netlink, &changes.node).await?;
    super::ipv6::restore(netlink, changes).await?;
    // Disable forwarding before removing the rule that restricts it, so that the host never forwards
    // unrestricted.
    if !host::is_router() {
        for name in &changes.forwarding {
            restore_sysctl(&host::forwarding_setting(name), "0")?;
        }
    }
    for (setting, original) in &changes.settings {
        restore_sysctl(setting, original)?;
    }
    let table_name = table::name_of(&changes.node);

    // Delete the taps, their rate-limiting devices, the tunnels and the route to other nodes. A tap may be
    // known from the firewall table or from the gate.
    let mut devices = Table::open(table_name.clone()).await?.inherited_taps();
    devices.extend(gate::taps_of(&changes.node)?);
    let rate_limiters: Vec<String> = devices
        .iter()
        .map(|tap| super::shaping::ifb_name(tap))
        .filter(|name| name.len() < nix::libc::IFNAMSIZ)
        .collect();
    devices.extend(rate_limiters);
    if let Some(route) = &changes.route {
        devices.extend(
            host::interfaces()
                .into_iter()
                .filter(|name| layout::is_tunnel(name)),
        );
        if let Ok(index) = if_nametoindex(route.interface.as_str()) {
            let route = RouteMessageBuilder::<Ipv4Addr>::new()
                .destination_prefix(route.network, route.prefix)
                .output_interface(index)
                .scope(RouteScope::Link);
            // The route may be gone already: the kernel removes it when the interface goes down.
            if let Err(error) = netlink.route().del(route.build()).execute().await {
                tracing::debug!(%error, "the route to other machines' guests is already gone");
            }
        }
    }
    for device in devices {
        if let Ok(index) = if_nametoindex(device.as_str()) {
            let deleted = netlink.link().del(index).execute().await;
            deleted.map_err(|error| NetError::Tap {
                action: "delete",
                tap: device,
                reason: error.to_string(),
            })?;
        }
    }

    // Delete the routing rules of all private networks, and the nftables tables.
    let keep_others = false;
    private_network::RoutingRules::new(netlink.clone(), &changes.node)
        .set(&BTreeSet::new(), keep_others)
        .await?;
    // Without interfaces, `host::rules` returns the script that removes its table.
    let host_table_removal = host::rules(&changes.node, &BTreeSet::new(), None);
    table::apply(&(table::removal_script(&table_name) + &host_table_removal)).await
}
