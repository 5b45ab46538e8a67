//! Guest networking. Guests are routed over tap devices if the agent has the privileges for that, and use
//! QEMU's user-mode network otherwise.
//!
//! A port is the host's side of one NIC. It is on the shared network that all projects use, on a project's
//! private network, or bridged to a LAN. A seed is the NoCloud data from which cloud-init configures a guest.

mod allowed;
mod api_relay;
mod async_socket;
mod bridged;
mod connections;
mod dhcp;
mod dns;
mod dump;
mod edge;
mod error;
mod events;
mod gate;
mod gateway;
mod groups;
mod guest;
mod host;
mod host_firewall;
#[cfg(test)]
mod host_tests;
mod identity;
mod ip;
mod ipv6;
#[cfg(test)]
mod isolation_tests;
mod kernel;
mod lan;
mod layout;
mod metadata;
mod netlink;
mod overlay;
mod port;
mod port_state;
#[cfg(test)]
mod port_tests;
mod ports;
mod private_network;
mod reachability;
mod resolvers;
mod restore;
mod routed;
mod rules;
mod seed;
mod shaping;
mod static_config;
mod stored;
mod sysctl;
mod table;
#[cfg(test)]
mod tests;
mod tunnel;
mod user;
mod wireguard;

use std::collections::BTreeMap;

use hearth_service::tasks::{Tasks, chain};
use hearth_service::tls::Identity;
use plasmavmc_client::agent::{Firewall, HostNetworkStatus, HostNetworks};
use plasmavmc_hypervisor::MachineId;
use tokio::sync::watch;

use self::layout::SHARED_NETWORK;
use crate::config::{AgentConfig, NetworkPreference};
pub(crate) use edge::Edge;
pub(crate) use error::NetError;
pub(crate) use guest::{Attachment, Guest};
pub(crate) use host_firewall::HostFinding;
pub(crate) use port::port_id;
pub(crate) use port_state::TrafficCounters;
pub(crate) use ports::Port;
use resolvers::Resolvers;
pub(crate) use restore::restore_host;
use routed::Routed;
use user::UserNetwork;

/// The node's network mode.
#[derive(Debug)]
pub(crate) enum Network {
    Routed(Box<Routed>),
    User(UserNetwork),
}

impl Network {
    /// Sets the control-plane connection from which the metadata service fetches identity tokens for guests.
    pub(crate) fn with_hub(mut self, hub: crate::hub_client::CurrentHub) -> Self {
        if let Self::Routed(routed) = &mut self {
            routed.hub = Some(hub);
        }
        self
    }

    /// Opens the network in the configured mode. `Auto` tries routed mode and falls back to user mode if the host
    /// refuses it; an explicitly configured mode never falls back.
    pub(crate) async fn open(
        agent: &AgentConfig,
        data_dir: &std::path::Path,
        identity: Option<&Identity>,
        tasks: &Tasks,
    ) -> Result<Self, NetError> {
        let open_user_mode = || {
            let mut network = UserNetwork::new(data_dir, &agent.forward_ports, agent.user_outbound);
            // A drill is a trial restore of the cluster, which must change nothing outside its own hosts.
            network.is_drill = identity.is_some_and(Identity::is_drill);
            Self::User(network)
        };
        let resolvers = Resolvers::new(&agent.all_resolvers(), &agent.hubs, identity)?;
        let open_routed = async || {
            let mut routed = Routed::open(agent.node.as_str(), data_dir, resolvers.clone(), tasks).await?;
            routed.api_address = agent.api_address;
            if let Some(lan) = &agent.lan {
                routed.join(lan).await?;
            }
            let lan_address = agent.lan.as_ref().map(|lan| lan.address);
            routed.edge.start(lan_address, &agent.hubs).await;
            Ok::<_, NetError>(Box::new(routed))
        };
        match agent.network {
            NetworkPreference::User => Ok(open_user_mode()),
            NetworkPreference::Routed => Ok(Self::Routed(open_routed().await?)),
            NetworkPreference::Auto => match open_routed().await {
                Ok(routed) => Ok(Self::Routed(routed)),
                // The agent exits and is started again. That also ends the tasks of the failed attempt.
                Err(error) if error.is_timeout() => Err(error),
                Err(error) => {
                    tracing::warn!(reason = %chain(&error), "routing is unavailable; using user-mode networking");
                    Ok(open_user_mode())
                }
            },
        }
    }

    /// Returns the mode's name in the agent protocol: `routed` or `user`.
    pub(crate) fn mode(&self) -> &'static str {
        match self {
            Self::Routed(_) => "routed",
            Self::User(_) => "user",
        }
    }

    /// Sets up everything that the guest's NIC needs. Idempotent.
    ///
    /// `groups` are security group ids. `running` is true if the guest is already running, as after an agent
    /// restart.
    async fn attach(&self, guest: &Guest, groups: &[String], running: bool) -> Result<Attachment, NetError> {
        match self {
            Self::Routed(routed) => {
                // The addresses of a running guest are not checked, so that it keeps its network.
                let is_private_network = guest.network != SHARED_NETWORK && !guest.bridged;
                if !running && is_private_network {
                    private_network::check_addresses(guest.subnet())?;
                }
                if !running && let Some(address) = guest.ipv6 {
                    ipv6::check_addresses(address)?;
                }
                let mut attachment = routed.attach_port(guest, groups).await?;
                // The seed drive belongs to the whole VM, so it is created only with the first NIC.
                if !running && guest.options.index == 0 && !guest.is_container {
                    // cloud-init can use the metadata service instead, so a missing seed drive does not
                    // prevent the start.
                    let created = seed::create(&routed.seeds, guest, guest.seed_syntax).await;
                    match created.map_err(NetError::from) {
                        Ok(drive) => attachment.seed = Some(drive),
                        // A bridged guest has no metadata service, so it needs the drive.
                        Err(error) if guest.bridged || error.is_timeout() => return Err(error),
                        Err(error) => {
                            tracing::warn!(vm = %guest.vm_id, error = %chain(&error), "cannot create the guest's NoCloud drive");
                        }
                    }
                }
                Ok(attachment)
            }
            Self::User(user) => user.attach(guest, running).await,
        }
    }

    /// Sets the security groups of a running guest. Does nothing if they are unchanged.
    pub(crate) async fn set_security_groups(
        &self,
        id: &MachineId,
        groups: &[String],
    ) -> Result<(), NetError> {
        match self {
            Self::Routed(routed) => routed.set_security_groups(id, groups).await,
            Self::User(_) => Ok(()),
        }
    }

    /// Starts routing traffic to a guest that has finished migrating here.
    pub(crate) async fn route(&self, guest: &Guest) -> Result<(), NetError> {
        match self {
            Self::Routed(routed) => routed.route(guest).await,
            Self::User(_) => Ok(()),
        }
    }

    /// Applies a security group update from the control plane.
    pub(crate) async fn update_firewall(&self, update: Firewall) -> Result<(), NetError> {
        match self {
            Self::Routed(routed) => routed.update_firewall(update).await,
            Self::User(_) => Ok(()),
        }
    }

    /// Applies the control plane's bridged networks and overlay configuration.
    pub(crate) async fn set_host_networks(&self, desired: HostNetworks) -> Result<(), NetError> {
        match self {
            Self::Routed(routed) => routed.set_host_networks(desired).await,
            Self::User(_) => Ok(()),
        }
    }

    /// The state of the node's bridged networks and tunnels. In user mode there is none, and the channel is
    /// closed.
    pub(crate) fn host_status(&self) -> watch::Receiver<HostNetworkStatus> {
        match self {
            Self::Routed(routed) => routed.host_status.clone(),
            Self::User(_) => {
                let (_closed_sender, receiver) = watch::channel(HostNetworkStatus::default());
                receiver
            }
        }
    }

    /// Whether this node enforces security groups. In QEMU's user-mode network, guests see only this host.
    pub(crate) const fn has_firewall(&self) -> bool {
        matches!(self, Self::Routed(_))
    }

    /// Whether the node accepts VMs on dual-stack networks. User mode accepts them, but gives them only IPv4.
    pub(crate) fn has_ipv6(&self) -> bool {
        match self {
            Self::Routed(_) => ipv6::is_available(),
            Self::User(_) => true,
        }
    }

    /// The node's external addresses (the edge): floating IPs, port forwards and load balancers. User-mode
    /// networking has none.
    pub(crate) const fn edge(&self) -> Option<&Edge> {
        match self {
            Self::Routed(routed) => Some(&routed.edge),
            Self::User(_) => None,
        }
    }

    /// Whether a guest can be isolated from other hosts, either by a security group or because no guest has
    /// outbound access.
    pub(crate) const fn can_isolate(&self) -> bool {
        match self {
            Self::Routed(_) => true,
            Self::User(user) => !user.outbound,
        }
    }

    /// Returns the problems in the host's network configuration that affect guests.
    pub(crate) async fn host_findings(&self) -> Vec<HostFinding> {
        match self {
            Self::Routed(routed) => routed.findings().await,
            Self::User(_) => Vec::new(),
        }
    }

    /// Probes which other nodes this node can reach in each network of its guests.
    pub(crate) async fn probe_networks(&self) -> Vec<reachability::NetworkProbe> {
        match self {
            Self::Routed(routed) => routed.probe_networks().await,
            Self::User(_) => Vec::new(),
        }
    }

    /// Returns the number of dropped packets to or from a guest, by reason.
    pub(crate) fn drops(&self, id: &MachineId) -> BTreeMap<&'static str, u64> {
        match self {
            Self::Routed(routed) => routed.total_drops(id),
            Self::User(_) => BTreeMap::new(),
        }
    }

    /// Returns the bytes that a guest has received and sent since its NICs were created. User mode does not
    /// count traffic.
    pub(crate) fn traffic(&self, id: &MachineId) -> TrafficCounters {
        match self {
            Self::Routed(routed) => routed.total_traffic(id),
            Self::User(_) => TrafficCounters::default(),
        }
    }

    /// Returns the MAC address of the gateway, as the guest sees it.
    pub(crate) fn gateway_mac(&self, id: &MachineId) -> Option<[u8; 6]> {
        match self {
            Self::Routed(_) => routed::gateway_mac(id),
            Self::User(_) => None,
        }
    }

    /// Removes all ports of a VM. `id` is the port of NIC 0. Ports that do not exist are ignored.
    pub(crate) async fn detach(&self, id: &MachineId) -> Result<(), NetError> {
        match self {
            Self::Routed(routed) => {
                routed.detach_all(id).await?;
                seed::remove(&routed.seeds, id).map_err(NetError::io("remove the seed drive"))
            }
            Self::User(user) => user.detach(id),
        }
    }
}
