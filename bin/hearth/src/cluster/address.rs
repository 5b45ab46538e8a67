//! Changes the address of an existing node (`hearth up --address NEW`), either because the machine has moved
//! or so that other machines can join a single-machine cluster.
//!
//! A machine that simulates several nodes is first [merged](super::merge) into one. Guests keep running.
//! The services stop, get certificates for the new address and start again. Then the
//! peer URL of the node's member of Chainfire (the cluster's Raft store) is updated. A marker file records
//! that this update is pending, so the next `hearth up` completes it after an interruption.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use chainfire_client::wire::etcdserverpb::MemberListRequest;
use chainfire_client::wire::etcdserverpb::cluster_client::ClusterClient;
use chainfire_client::{Client, ClientConfig};
use hearth_disk::durable;
use hearth_node::{pki, roles};
use hearth_service::client::{ChannelOptions, channel};
use hearth_service::tls::Identity;
use hearth_types::ErrorKind;

use super::layout::Layout;
use super::{init, merge, services, supervisor};
use crate::failure::fail;
use crate::output::{Progress, note};

/// Timeout for the best-effort attempt to update the peer URL before the services stop.
const EARLY_UPDATE_TIMEOUT: Duration = Duration::from_secs(10);
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the path of the marker file, which exists until Chainfire has accepted the new address.
fn marker_path(layout: &Layout) -> PathBuf {
    layout.data.join("conf/.address-changed")
}

/// Stops the services and saves the new address. Does nothing if there is no node yet, or if it already has
/// this address.
pub(crate) async fn change(data: &Path, address: IpAddr) -> Result<()> {
    if !Layout::exists(data) {
        return Ok(());
    }
    let Some(layout) = Layout::with_address(data, address)? else {
        // The node already has this address.
        return Ok(());
    };
    init::check_own_address(address)?;
    let has_member = layout.spec.runs("chainfire");
    if has_member && !pki::has_ca_key(&layout) {
        return Err(fail(
            ErrorKind::FailedPrecondition,
            "this node has no CA key, so it cannot issue certificates for another address",
            "copy pki/ca.key from another control-plane node's data directory",
        ));
    }
    let original = Layout::as_created(data)?;
    let changes_ports = original.spec.base_port.is_some();
    if changes_ports {
        supervisor::check_ports_are_free(&layout)
            .context("a cluster with an address uses the standard ports, whatever its --base-port")?;
    }
    merge::empty_other_nodes(data, address).await?;
    // The merge has changed the spec on the way.
    let layout = Layout::with_address(data, address)?.unwrap_or(layout);

    if has_member {
        durable::write(&marker_path(&layout), b"", 0o666).context("cannot write to conf/")?;
        // Try the update now, while the old address may still work. In a two-member cluster, the other member
        // has no quorum once it cannot reach this node, so a later update could not commit. If this attempt
        // fails, `announce` repeats it.
        if original.spec.address.is_some() {
            let _ = tokio::time::timeout(EARLY_UPDATE_TIMEOUT, update_member(&layout, address)).await;
        }
    }
    services::stop(&layout).await?;
    layout.save_address()?;
    note(format!("this node's address is now {address}"));
    if changes_ports {
        note("it uses the standard ports from now on");
    }
    Ok(())
}

/// Sends a pending address change to Chainfire, retrying until it is accepted. This node's member must be
/// running.
pub(crate) async fn announce(layout: &Layout) -> Result<()> {
    let Some(address) = layout.spec.address else {
        // A single-machine cluster has no address to announce.
        return Ok(());
    };
    let is_change_pending = marker_path(layout).exists();
    if !is_change_pending {
        return Ok(());
    }
    let started = Instant::now();
    let mut progress = Progress::new();
    while let Err(error) = update_member(layout, address).await {
        if started.elapsed() > ANNOUNCE_TIMEOUT {
            return Err(fail(
                ErrorKind::Unavailable,
                format!("cannot tell Chainfire the new address: {error:#}"),
                "a majority of the control-plane nodes must run at their known addresses; start them, then run `hearth up` here",
            ));
        }
        progress.show("waiting for Chainfire to accept the new address");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    durable::remove_file(&marker_path(layout)).context("cannot write to conf/")
}

/// Sets the peer URL of this node's Chainfire member to `address`, unless the member already has that URL.
async fn update_member(layout: &Layout, address: IpAddr) -> Result<()> {
    let identity = Identity::load(&layout.tls(&layout.operator()))?;
    let local = format!("127.0.0.1:{}", layout.port(roles::CHAINFIRE_CLIENT));
    // Ask the local member for its ID and its peers. The read is not linearizable, because the leader may not
    // be able to reach this member yet.
    let mut cluster = ClusterClient::new(channel(&local, Some(&identity), &ChannelOptions::default())?);
    let response = cluster
        .member_list(MemberListRequest { linearizable: false })
        .await?
        .into_inner();
    let own_id = response.header.map_or(0, |header| header.member_id);

    // Send the update through the other members if possible, and through the local one last.
    let others = response.members.iter().filter(|member| member.id != own_id);
    let mut endpoints = vec![];
    for client_url in others.flat_map(|member| &member.client_ur_ls) {
        let host_and_port = match client_url.split_once("://") {
            Some((_scheme, rest)) => rest,
            None => client_url.as_str(),
        };
        endpoints.push(host_and_port.to_owned());
    }
    endpoints.push(local);
    let peer_address = SocketAddr::new(address, layout.port(roles::CHAINFIRE_PEER));
    let peer_url = format!("https://{peer_address}");
    let client = Client::connect(&ClientConfig::new(endpoints), Some(identity))?;

    // The client fails over from an unresponsive member only on reads. This read therefore also finds a
    // responsive member for the update.
    let members = client.member_list().await?;
    let is_up_to_date = members
        .iter()
        .any(|member| member.id == own_id && member.peer_urls.contains(&peer_url));
    if !is_up_to_date {
        client.member_update(own_id, &[peer_url]).await?;
    }
    Ok(())
}
