//! `hearth cluster repair`: makes this node a working cluster again after the loss of the quorum.
//!
//! 1. Stop the services, but not the guests.
//! 2. Build a one-member Chainfire from this node's data, as `hearth chainfire recover` does.
//! 3. Start the services.
//! 4. Give up the lost FlareDB stores, as `hearth db recover` does.
//! 5. Remove the lost nodes, as `hearth node remove --force` does.
//!
//! The first steps need no quorum, so they run here and not in a server. Each step finds out by itself whether it is
//! still needed, so an interrupted repair is completed by running it again.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use chainfire_client::{Client, ClientConfig};
use flaredb_client::wire::own::RecoverRegionsRequest;
use futures::future::join_all;
use hearth_node::roles;
use hearth_service::tls::Identity;
use hearth_types::{ErrorKind, Name};
use kindling_client::reachability::closed_ports;
use monitor_probe::Probe;

use crate::cli::node::RemovalOptions;
use crate::cluster::layout::Layout;
use crate::cluster::{database, operator, services, sign_in, supervisor};
use crate::commands::chainfire;
use crate::commands::env::{Env, data_dir};
use crate::commands::input::prompt::{confirm, has_terminal};
use crate::commands::node::remove::{Remover, RotationNotice};
use crate::failure::fail;
use crate::output::{Progress, note};

/// How long Chainfire may take to elect a leader before its quorum counts as lost.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(15);
/// How long FlareDB may take to hear from this node's store.
const DATABASE_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A machine on which one of these is open still runs, even if its Chainfire member does not.
const SERVICE_PORTS: [u16; 3] = [
    roles::CHAINFIRE_PEER.standard,
    roles::MONITOR.standard,
    roles::AEGIS.standard,
];

/// Another control-plane node or witness.
struct Peer {
    name: Name,
    address: IpAddr,
    /// Whether any of [`SERVICE_PORTS`] accepts connections.
    is_running: bool,
}

fn names(peers: &[Peer]) -> String {
    Vec::from_iter(peers.iter().map(|peer| peer.name.as_str())).join(", ")
}

pub(crate) async fn run(env: &Env, options: RemovalOptions, is_confirmed: bool) -> Result<()> {
    let layout = Layout::load(&data_dir(&env.global))?;
    check_can_repair(&layout)?;
    supervisor::start(&layout)?;
    let member_addresses = member_addresses(&layout).await?;
    if member_addresses.is_none() {
        let peers = peers(&layout).await?;
        check_all_down(&peers)?;
        confirm_plan(&layout, &peers, is_confirmed)?;
        services::stop(&layout).await?;
        chainfire::recover_from_local_member(&layout.data).await?;
        note("rebuilt Chainfire from this node's data");
        supervisor::start(&layout)?;
    }
    supervisor::wait_ready(&layout).await?;

    // A machine whose member is gone is left from step 2, of this run or of an earlier one.
    let mut lost = peers(&layout).await?;
    let is_member = |peer: &Peer| {
        member_addresses
            .iter()
            .flatten()
            .any(|address| *address == peer.address)
    };
    lost.retain(|peer| !is_member(peer));
    if member_addresses.is_some() {
        if lost.is_empty() {
            note(
                "the cluster has a quorum, so nothing was changed; `hearth status` shows lost machines and unfinished removals",
            );
            return Ok(());
        }
        check_all_down(&lost)?;
        confirm_plan(&layout, &lost, is_confirmed)?;
    }
    recover_database(&layout, &lost).await?;
    let removal_result = remove_nodes(&layout, &lost, options).await;

    let is_signed_in =
        sign_in::credentials_file(&layout).exists() && sign_in::run(&layout, &env.context).await?;
    if !is_signed_in {
        note("all sessions have ended; sign in again with `hearth login`");
    }
    removal_result?;
    note("the cluster works again; join machines until it has three control-plane nodes");
    Ok(())
}

fn check_can_repair(layout: &Layout) -> Result<()> {
    if layout.spec.address.is_none() {
        return Err(fail(
            ErrorKind::FailedPrecondition,
            "this cluster has only one machine, so it has lost none",
            "`hearth status` names what is wrong; for lost disks, see docs/runbooks/missing-data.md",
        ));
    }
    if !layout.spec.runs("chainfire") {
        return Err(fail(
            ErrorKind::FailedPrecondition,
            "this is a compute-only node, which has no copy of the cluster's data",
            "run this on a remaining control-plane node or witness; without one, follow docs/runbooks/lost-cluster.md",
        ));
    }
    Ok(())
}

/// Returns the addresses of Chainfire's members, or `None` if it has no quorum.
async fn member_addresses(layout: &Layout) -> Result<Option<Vec<IpAddr>>> {
    let identity = Identity::load(&layout.tls(&layout.operator()))?;
    let config = ClientConfig::new(layout.chainfire_endpoints());
    let client = Client::connect(&config, Some(identity))?.with_deadline(QUORUM_TIMEOUT / 3);
    let started = Instant::now();
    let mut progress = Progress::new();
    while started.elapsed() < QUORUM_TIMEOUT {
        if let Ok(members) = client.member_list().await {
            let urls = members.iter().flat_map(|member| &member.peer_urls);
            let addresses = urls.filter_map(|url| url.split_once("://")?.1.parse::<SocketAddr>().ok());
            return Ok(Some(addresses.map(|address| address.ip()).collect()));
        }
        progress.show("checking whether Chainfire has a quorum");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(None)
}

/// Lists the other voters. Without a quorum, the list is the one that this node saw last.
async fn peers(layout: &Layout) -> Result<Vec<Peer>> {
    let mut peers = Vec::new();
    for member in Probe::open(&layout.data)?.members().await {
        if let Some(address) = member
            .address
            .filter(|address| Some(*address) != layout.spec.address)
            && member.has_control_plane()
        {
            let name = member.name.as_str().parse().context("the name of a machine")?;
            peers.push(async move {
                let is_running = closed_ports(address, &SERVICE_PORTS).await.len() < SERVICE_PORTS.len();
                Peer {
                    name,
                    address,
                    is_running,
                }
            });
        }
    }
    Ok(join_all(peers).await)
}

/// A machine that still runs may have newer data and running guests, or may form a second cluster with others.
fn check_all_down(peers: &[Peer]) -> Result<()> {
    let Some(running) = peers.iter().find(|peer| peer.is_running) else {
        return Ok(());
    };
    Err(fail(
        ErrorKind::FailedPrecondition,
        format!("`{}` still runs, so nothing was changed", running.name),
        "if most machines are left, `hearth status` shows what keeps them apart; otherwise see docs/guides/machines.md#several-survivors",
    ))
}

fn confirm_plan(layout: &Layout, lost: &[Peer], is_confirmed: bool) -> Result<()> {
    note(format!(
        "`{}` becomes the only control-plane node. These are removed for good, with their local disks: {}",
        layout.spec.name,
        names(lost)
    ));
    note("Writes that only they had are lost. If they are only off, start them instead.");
    if is_confirmed || (has_terminal() && confirm("Repair the cluster?")?) {
        return Ok(());
    }
    Err(fail(
        ErrorKind::FailedPrecondition,
        "nothing was changed",
        "add --yes to repair the cluster",
    ))
}

/// Gives up the FlareDB stores of the lost nodes. Stops if that would lose a region altogether.
async fn recover_database(layout: &Layout, lost: &[Peer]) -> Result<()> {
    let pd = database::placement_driver_with_long_timeout(layout)?;
    let is_on_lost_node = |store: &str| {
        lost.iter()
            .any(|peer| store == format!("flaredb-1-{}", peer.name))
    };
    let stores = pd
        .status()
        .await?
        .stores
        .into_iter()
        .filter(|store| is_on_lost_node(&store.name));
    let mut request = RecoverRegionsRequest {
        stores: stores.map(|store| store.store.to_string()).collect(),
        dry_run: true,
    };
    // An empty list would mean every store that does not respond.
    if !request.stores.is_empty() {
        let started = Instant::now();
        let plan = loop {
            match pd.recover_regions(&request).await {
                // This node's store may not have sent its first heartbeat yet.
                Err(_) if started.elapsed() < DATABASE_TIMEOUT => tokio::time::sleep(POLL_INTERVAL).await,
                plan => break plan?,
            }
        };
        // `survivor` is the id of the store whose replica is kept.
        let emptied = plan.regions.iter().filter(|region| region.survivor == 0).count();
        if emptied > 0 {
            return Err(fail(
                ErrorKind::FailedPrecondition,
                format!(
                    "Chainfire works again, but {emptied} of FlareDB's regions have no replica on this node"
                ),
                "`hearth db recover` shows their databases, and empties them with --yes; then run this command again",
            ));
        }
        request.dry_run = false;
        let recovered = pd.recover_regions(&request).await?;
        note(format!(
            "recovered {} FlareDB regions from this node's store",
            recovered.regions.len()
        ));
    }
    database::wait_ready(layout).await
}

/// Starts all removals before it waits for any, because a VM's replica may have been on another lost node.
async fn remove_nodes(layout: &Layout, lost: &[Peer], options: RemovalOptions) -> Result<()> {
    if !layout.spec.runs("plasmavmc") {
        return Err(fail(
            ErrorKind::FailedPrecondition,
            format!(
                "the stores work again, but a witness cannot remove {}",
                names(lost)
            ),
            "join a control-plane node, and run this command there",
        ));
    }
    let connect = async || operator::plasmavmc(layout);
    let mut removals = Vec::new();
    for peer in lost {
        let remover = Remover {
            name: &peer.name,
            connect: &connect,
        };
        let force = true;
        removals.push((remover.start(force, options).await?, remover));
    }
    let mut result = Ok(());
    let mut notice = RotationNotice::default();
    for (started, remover) in &removals {
        result = result.and(remover.finish(started, &mut notice).await);
    }
    result
}
