//! Applies the control plane's bridged networks and overlay to this node, and reports their state.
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
    lan: Option<LanConfig>,
    pub(super) endpoint: Endpoint,
    /// Whether the last attempt to set up the overlay failed, or has not finished.
    pub(super) needs_retry: bool,
    pub(super) status: watch::Sender<HostNetworkStatus>,
    pub(super) link: watch::Sender<Option<lan::ClusterLink>>,
    pub(super) changed: Arc<Notify>,
}

impl HostState {
    pub(super) fn open(node: &str, data_dir: &Path, netlink: Handle) -> Result<Self, NetError> {
        let path = data_dir.join(FILE);
        // An unreadable record is an error, because it may have required encryption.
        let desired = stored::read::<Record>(&path, FORMAT)?.map(|record| {
            let bytes = hex::decode(record.message).ok();
            let message = bytes.and_then(|bytes| HostNetworks::decode(bytes.as_slice()).ok());
            message.ok_or_else(|| NetError::Host(format!("`{}` is corrupt; delete it", path.display())))
        });
        let endpoint = Endpoint::new(node, data_dir);
        let mut status = HostNetworkStatus::default();
        endpoint.report(&mut status);
        Ok(Self {
            desired: desired.transpose()?.unwrap_or_default(),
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

    pub(super) fn peers(&self) -> Vec<IpAddr> {
        let peers = self.desired.overlay.iter().flat_map(|overlay| &overlay.peers);
        let peers = peers.filter_map(|peer| peer.address.parse().ok());
        peers
            .filter(|peer| self.lan.as_ref().is_none_or(|lan| lan.address != *peer))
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
        networks.needs_retry = true;
        networks.endpoint.find_key().await;
        let overlay = networks.desired.overlay.as_ref();
        let link = lan::join(&networks.netlink, &mut self.host, &lan, overlay).await?;
        let (transport, applied) = networks
            .endpoint
            .apply(&link, (lan.guests, lan.guests_prefix), overlay)
            .await;
        let address = format!("{}/{}", link.address, link.prefix);
        networks.link.send_replace(Some(link.clone()));
        self.tunnels = Some(Tunnels::new(networks.netlink.clone(), link, transport));
        let error = applied.and(self.sync().await).err().map(|error| chain(&error));
        let networks = &mut self.host_networks;
        networks.needs_retry = error.is_some();
        if let Some(error) = error
            .as_ref()
            .filter(|error| **error != networks.status.borrow().overlay_error)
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

/// Keeps the host prepared for the bridged networks. Moving an uplink is slow, so the state lock is released
/// during the setup.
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
        state
            .gate
            .attach(&tap, bridged::veth(&tap, guest).as_deref())
            .await?;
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
