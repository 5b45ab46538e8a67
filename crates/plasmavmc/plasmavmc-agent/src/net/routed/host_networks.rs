//! Applies the control plane's bridged networks and overlay to this node, and reports their state. The
//! overlay is the set of tunnels to the other nodes, which run over the *cluster link*: the node's LAN
//! interface.
//!
//! The last message is stored, so that an agent that starts without a control plane applies the same
//! configuration.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hearth_service::clock::next_tick;
use hearth_service::format::Format;
use hearth_service::tasks::{Kind, chain};
use plasmavmc_client::agent::{HostNetworkStatus, HostNetworks};
use plasmavmc_hypervisor::{NetBackend, NicSpec};
use prost::Message;
use rtnetlink::Handle;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, Notify, watch};

use super::{POLL_INTERVAL, Routed, State, tap_name};
use crate::config::LanConfig;
use crate::net::bridged::{self, Leases, Setup};
use crate::net::error::NetError;
use crate::net::guest::{Attachment, Guest};
use crate::net::kernel::Fact;
use crate::net::overlay::Endpoint;
use crate::net::tunnel::Tunnels;
use crate::net::{lan, stored};

const FILE: &str = "host-networks.json";
const FORMAT: Format = Format::new("the record of bridged networks and the overlay", 1);

#[derive(Serialize, Deserialize)]
struct Record {
    /// The `HostNetworks` message as hex-encoded protobuf.
    message: String,
}

/// The desired host networks from the control plane, and the node's overlay endpoint.
#[derive(Debug)]
pub(super) struct HostState {
    path: PathBuf,
    netlink: Handle,
    pub(super) desired: HostNetworks,
    /// `None` on a node that has not joined a cluster LAN.
    lan: Option<LanConfig>,
    pub(super) endpoint: Endpoint,
    /// Whether the last attempt to set up the overlay failed, or has not finished.
    pub(super) needs_retry: bool,
    pub(super) status: watch::Sender<HostNetworkStatus>,
    pub(super) link: watch::Sender<Option<lan::ClusterLink>>,
    /// Wakes the task that sets up the bridges.
    pub(super) changed: Arc<Notify>,
}

impl HostState {
    pub(super) fn open(node: &str, data_dir: &Path, netlink: Handle) -> Result<Self, NetError> {
        let path = data_dir.join(FILE);
        // An unreadable record is an error. It may have turned encryption on, and continuing with the default
        // would send guests' traffic unencrypted.
        let desired = match stored::read::<Record>(&path, FORMAT)? {
            Some(record) => {
                let corrupt = || NetError::Host(format!("`{}` is corrupt; delete it", path.display()));
                let bytes = hex::decode(record.message).map_err(|_| corrupt())?;
                HostNetworks::decode(bytes.as_slice()).map_err(|_| corrupt())?
            }
            None => HostNetworks::default(),
        };
        let endpoint = Endpoint::new(node, data_dir);
        let mut status = HostNetworkStatus::default();
        endpoint.report(&mut status);
        Ok(Self {
            desired,
            path,
            netlink,
            lan: None,
            endpoint,
            needs_retry: false,
            status: watch::Sender::new(status),
            link: watch::Sender::new(None),
            changed: Arc::default(),
        })
    }

    /// Updates the status, and notifies subscribers if it has changed.
    pub(super) fn report(&self, change: impl FnOnce(&mut HostNetworkStatus)) {
        self.status.send_if_modified(|status| {
            let before = status.clone();
            change(status);
            *status != before
        });
    }

    /// Returns the cluster addresses of the other nodes.
    pub(super) fn peers(&self) -> Vec<IpAddr> {
        let Some(overlay) = &self.desired.overlay else {
            return Vec::new();
        };
        let own_address = self.lan.as_ref().map(|lan| lan.address);
        overlay
            .peers
            .iter()
            .filter_map(|peer| peer.address.parse::<IpAddr>().ok())
            .filter(|address| Some(*address) != own_address)
            .collect()
    }
}

impl State {
    /// Finds the cluster link and sets up the tunnels over it. Fails only if there is no link; other errors
    /// are published in the status.
    pub(super) async fn join(&mut self) -> Result<(), NetError> {
        let networks = &mut self.host_networks;
        let Some(lan) = networks.lan else {
            return Ok(());
        };
        // The flag stays set if this call fails early or is cancelled.
        networks.needs_retry = true;
        networks.endpoint.find_key().await;
        let overlay = networks.desired.overlay.as_ref();
        let link = lan::join(&networks.netlink, &mut self.host, &lan, overlay).await?;
        let (transport, overlay_result) = networks
            .endpoint
            .apply(&link, (lan.guests, lan.guests_prefix), overlay)
            .await;
        let address = format!("{}/{}", link.address, link.prefix);
        networks.link.send_replace(Some(link.clone()));
        self.tunnels = Some(Tunnels::new(networks.netlink.clone(), link, transport));
        let sync_result = self.sync().await;

        // Publish the first error. It is logged only when it changes.
        let error = overlay_result.and(sync_result).err().map(|error| chain(&error));
        let networks = &mut self.host_networks;
        networks.needs_retry = error.is_some();
        if let Some(error) = &error
            && *error != networks.status.borrow().overlay_error
        {
            tracing::warn!(error, "cannot set up the tunnels to other nodes; retrying");
        }
        networks.report(|status| {
            status.address = address;
            status.overlay_error = error.unwrap_or_default();
            networks.endpoint.report(status);
        });
        Ok(())
    }

    /// Sets up the overlay again if the last attempt failed, if the WireGuard key has just become available,
    /// or if `addresses_moved` says that the cluster link may now be a different device.
    async fn check_overlay(&mut self, addresses_moved: bool) -> Result<(), NetError> {
        let networks = &mut self.host_networks;
        if addresses_moved
            || networks.needs_retry
            || (networks.lan.is_some() && networks.endpoint.find_key().await)
        {
            self.host.forward_for_guests().await?;
            self.join().await?;
        }
        Ok(())
    }

    /// Returns the kernel state that [`Self::join`] has established.
    pub(super) fn cluster_facts(&self) -> Vec<Fact> {
        let (Some(tunnels), Some(config)) = (&self.tunnels, &self.host_networks.lan) else {
            return Vec::new();
        };
        [
            lan::facts(tunnels.link(), config),
            self.host_networks.endpoint.facts(),
            tunnels.facts(),
        ]
        .concat()
    }

    pub(super) fn report_leases(&self) {
        self.host_networks
            .report(|status| status.leases = self.bridged.leases());
    }
}

/// Keeps the host prepared for the bridged networks. Preparing may move an uplink (a host interface) into a
/// bridge, and its addresses with it. That is slow, so the state lock is released during the setup.
async fn follow_networks(state: &Mutex<State>, mut setup: Setup) {
    let changed = state.lock().await.host_networks.changed.clone();
    loop {
        let (networks, peers, has_unknown_ports) = {
            let state = state.lock().await;
            (
                state.bridged.networks().clone(),
                state.host_networks.peers(),
                state.bridged.has_unknown_ports(),
            )
        };
        let (bridges, addresses_moved) = setup.apply(&networks, &peers, has_unknown_ports).await;

        let mut state = state.lock().await;
        if let Err(error) = state.check_overlay(addresses_moved).await {
            tracing::warn!(error = %chain(&error), "cannot set up the link to other nodes; retrying");
        }
        state.bridged.set_ready(&bridges);
        if addresses_moved {
            state.events.wake();
        }
        state.host_networks.report(|status| status.bridges = bridges);
        drop(state);

        tokio::select! {
            () = next_tick(POLL_INTERVAL) => {}
            () = changed.notified() => {}
        }
    }
}

/// Updates the firewall whenever a bridged guest's DHCP lease changes.
async fn follow_leases(state: &Mutex<State>, mut leases: Leases) {
    while let Some((tap, lease)) = leases.recv().await {
        let mut state = state.lock().await;
        state.bridged.record_lease(&tap, lease);
        if let Err(error) = state.sync().await {
            tracing::warn!(error = %chain(&error), tap, "cannot apply a DHCP lease; retrying");
        }
    }
}

impl Routed {
    pub(super) fn follow_host_networks(&self, setup: Setup, leases: Leases) {
        let state = self.state.clone();
        let tasks = self.tasks.clone();
        self.tasks
            .spawn("bridged networks", Kind::Background, async move {
                tokio::select! {
                    () = follow_networks(&state, setup) => {}
                    () = follow_leases(&state, leases) => {}
                    () = tasks.stopping() => {}
                }
                Ok(())
            });
    }

    /// Connects this node's guests with those on other hosts, in both directions.
    pub(in crate::net) async fn join(&self, lan: &LanConfig) -> Result<(), NetError> {
        let mut state = self.state.lock().await;
        state.host_networks.lan = Some(*lan);
        let result = state.join().await;
        if result.is_err() {
            state.host_networks.lan = None;
        }
        result
    }

    /// Stores and applies the control plane's bridged networks and overlay. The overlay is in effect when
    /// this returns.
    pub(in crate::net) async fn set_host_networks(&self, desired: HostNetworks) -> Result<(), NetError> {
        let mut state = self.state.lock().await;
        let networks = &mut state.host_networks;
        if networks.desired == desired {
            return Ok(());
        }
        // The configuration is applied even if it cannot be stored. That error is returned at the end.
        let record = Record {
            message: hex::encode(desired.encode_to_vec()),
        };
        let store_result = stored::write(&networks.path, Some(&record));
        let has_overlay_changed = networks.desired.overlay != desired.overlay;
        networks.desired = desired.clone();
        networks.changed.notify_one();
        state.bridged.set_networks(&desired);
        state.events.wake();
        if has_overlay_changed {
            state.join().await?;
        }
        state.sync().await.and(store_result)
    }

    /// [`Self::attach`] for a port on a bridged network. Such a guest has no metadata service, only its
    /// NoCloud drive.
    pub(super) async fn attach_bridged(
        &self,
        guest: &Guest,
        groups: &[String],
    ) -> Result<Attachment, NetError> {
        let tap = tap_name(&guest.id);
        let state = &mut *self.state.lock().await;
        self.create_tap(&tap, guest.multiqueue).await?;
        state.bridged.attach(&tap, guest, groups, &state.groups).await?;
        state.advance_gate().await;
        let veth = bridged::veth(&tap, guest);
        state.gate.attach(&tap, veth.as_deref()).await?;
        Ok(Attachment {
            nic: NicSpec {
                mac: guest.mac_text(),
                backend: NetBackend::Tap { ifname: tap },
            },
            seed: None,
            seed_url: None,
        })
    }
}
