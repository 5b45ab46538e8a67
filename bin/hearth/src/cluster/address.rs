//! `hearth up --address NEW` on an existing node: a machine moves, or a single machine becomes a cluster that others can join.
//!
//! Guests keep running. The services stop, get certificates for the new address, and start again; then Chainfire is told.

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
use super::{init, services};
use crate::failure::fail;
use crate::output::{Progress, note};

const EARLY_LIMIT: Duration = Duration::from_secs(10);
const ANNOUNCE_LIMIT: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(500);

/// Exists until Chainfire knows the new address.
fn marker(layout: &Layout) -> PathBuf {
    layout.data.join("conf/.address-changed")
}

/// Does nothing unless there is a node with another address, or without one.
pub(crate) async fn change(data: &Path, address: IpAddr) -> Result<()> {
    if !Layout::exists(data) {
        return Ok(());
    }
    let Some(layout) = Layout::with_address(data, address)? else {
        return Ok(());
    };
    init::is_own(address)?;
    if layout.spec.runs("chainfire") {
        if !pki::has_ca_key(&layout) {
            return Err(fail(
                ErrorKind::FailedPrecondition,
                "this node has no CA key, so it cannot issue certificates for another address",
                "copy pki/ca.key from another control-plane node's data directory",
            ));
        }
        durable::write(&marker(&layout), b"", 0o666).context("cannot write to conf/")?;
        // Of two members neither can decide alone, so this works only while the old address does.
        let _ = tokio::time::timeout(EARLY_LIMIT, update_member(&layout, address)).await;
    }
    services::stop(&layout).await?;
    layout.save_address()?;
    note(format!("this node's address is now {address}"));
    Ok(())
}

/// Tells Chainfire of a changed address, once this node's member runs.
pub(crate) async fn announce(layout: &Layout) -> Result<()> {
    let Some(address) = layout.spec.address.filter(|_| marker(layout).exists()) else {
        return Ok(());
    };
    let begin = Instant::now();
    let mut progress = Progress::new();
    while let Err(error) = update_member(layout, address).await {
        if begin.elapsed() > ANNOUNCE_LIMIT {
            return Err(fail(
                ErrorKind::Unavailable,
                format!("cannot tell Chainfire the new address: {error:#}"),
                "a majority of the control-plane nodes must run at their known addresses; start them, then run `hearth up` here",
            ));
        }
        progress.show("waiting for Chainfire to accept the new address");
        tokio::time::sleep(POLL).await;
    }
    durable::remove_file(&marker(layout)).context("cannot write to conf/")
}

async fn update_member(layout: &Layout, address: IpAddr) -> Result<()> {
    let identity = Identity::load(&layout.tls(&layout.operator()))?;
    let local = format!("127.0.0.1:{}", layout.port(roles::CHAINFIRE_CLIENT));
    // Not linearizable: the leader cannot reach this member yet.
    let mut cluster = ClusterClient::new(channel(&local, Some(&identity), &ChannelOptions::default())?);
    let listed = cluster
        .member_list(MemberListRequest { linearizable: false })
        .await?
        .into_inner();
    let own_id = listed.header.map_or(0, |header| header.member_id);
    let others = listed.members.iter().filter(|member| member.id != own_id);
    let mut endpoints: Vec<String> = others
        .flat_map(|member| &member.client_ur_ls)
        .map(|url| {
            url.split_once("://")
                .map_or(url.as_str(), |(_, endpoint)| endpoint)
                .to_owned()
        })
        .collect();
    endpoints.push(local);
    let url = format!(
        "https://{}",
        SocketAddr::new(address, layout.port(roles::CHAINFIRE_PEER))
    );
    let client = Client::connect(&ClientConfig::new(endpoints), Some(identity))?;
    // A read first, because only reads fail over from a member that does not respond.
    let members = client.member_list().await?;
    if !members
        .iter()
        .any(|member| member.id == own_id && member.peer_urls.contains(&url))
    {
        client.member_update(own_id, &[url]).await?;
    }
    Ok(())
}
