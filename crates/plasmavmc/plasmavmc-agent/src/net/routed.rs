//! Routed mode: each guest has a tap device, a /32 route to it, and DHCP, DNS and metadata services that are
//! bound to that tap.
//!
//! Taps share no resources, so several agents can run in one network namespace: devices are named after VM
//! ids, sockets are bound to their device, and each node has its own nftables table.
//!
//! A *port* is the host's side of one NIC. It is on the network that all projects share, on a private
//! network, or bridged to a LAN. A guest is on *standby* while it is still migrating to this node. Taps and
//! rules are *inherited* if an earlier agent process set them up and this one has not attached their guest
//! yet.

mod counters;
mod findings;
mod host_networks;
mod reconcile;
mod services;
mod tap_setup;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::{Arc, Mutex as StdMutex};
use std::time::Duration;

use futures::TryStreamExt;
use hearth_service::tasks::{Kind, Tasks};
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::InterfaceFlags;
use plasmavmc_client::agent::{Firewall, HostNetworkStatus};
use plasmavmc_hypervisor::{MachineId, NetBackend, NicSpec, tap};
use rtnetlink::Handle;
use sha2::{Digest, Sha256};
use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;

use super::bridged::{Bridged, Setup, Uplinks};
use super::edge::Edge;
use super::error::NetError;
use super::events::Events;
use super::gate::Gate;
use super::groups::{self, Groups};
use super::guest::{Attachment, Guest};
use super::host::{Host, forwarding_setting};
use super::ipv6::Ipv6;
use super::layout::SHARED_NETWORK;
use super::port_state::{PortState, TrafficCounters};
use super::resolvers::Resolvers;
use super::rules::GuestRules;
use super::sysctl::write_sysctl;
use super::table::{self, Drops, Part, Table};
use super::tunnel::{self, Tunnels};
use super::{dhcp, lan, layout, metadata, private_network, seed};
use host_networks::HostState;

/// How long to wait for a deleted device to disappear.
const DEVICE_DELETE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which the drop counters are read, and at which the host is checked even without an event.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// A routed port with its rules and running services. Dropping it stops the services.
#[derive(Debug)]
struct AttachedPort {
    guest: Guest,
    rules: GuestRules,
    /// The ids of the port's security groups. If empty, all traffic is allowed.
    groups: Vec<String>,
    stop: CancellationToken,
    mtu: u16,
    /// False while its guest is still migrating here.
    is_routed: bool,
}

impl Drop for AttachedPort {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

/// The attached ports, and the kernel and nftables state that is derived from them.
#[derive(Debug)]
struct State {
    /// The routed ports. Bridged ports are in `bridged`.
    attached: BTreeMap<MachineId, AttachedPort>,
    /// The routing rules of private networks.
    routing: private_network::RoutingRules,
    /// The tunnels to guests on other hosts. `None` until the node has joined a cluster LAN.
    tunnels: Option<Tunnels>,
    groups: Groups,
    table: Table,
    host: Host,
    bridged: Bridged,
    host_networks: HostState,
    ipv6: Ipv6,
    netlink: Handle,
    /// Serves floating IPs, port forwards and load balancers.
    edge: Edge,
    /// Drops guest traffic while the firewall is missing or outdated.
    gate: Gate,
    events: Arc<Events>,
    repairs: reconcile::Repairs,
    /// The nodes that replied to the last probe of each network.
    last_responders: BTreeMap<u16, BTreeSet<String>>,
    /// The last update of the tables failed or was interrupted, and must be retried.
    is_out_of_sync: bool,
    /// Suspends updates of the tables.
    #[cfg(test)]
    paused: bool,
    /// Disables periodic checks, so that only events start a repair.
    #[cfg(test)]
    is_polling_disabled: bool,
}

impl State {
    /// Returns the rule text of the attached ports and of their security groups.
    fn port_rules(&self) -> BTreeMap<Part, String> {
        let used_groups = self.attached.values().flat_map(|attached| &attached.groups);
        let mut desired = self.groups.parts(used_groups);
        for attached in self.attached.values() {
            let names: Vec<String> = attached.groups.iter().map(|id| groups::name_of(id)).collect();
            // A port without groups gets `None`, which allows all traffic.
            let names = if names.is_empty() {
                None
            } else {
                Some(names.as_slice())
            };
            let text = table::guest_text(
                self.table.name(),
                &attached.rules,
                names,
                self.groups.shared_ranges(),
            );
            desired.insert(Part::Guest(attached.rules.tap.clone()), text);
        }
        desired
    }

    /// Brings the nftables tables, routing rules and tunnels in line with the attached ports and their
    /// security groups.
    async fn sync(&mut self) -> Result<(), NetError> {
        #[cfg(test)]
        if self.paused {
            return Ok(());
        }
        let mut desired = self.port_rules();

        // Add the rules of the tunnels to other nodes.
        let guests = self.attached.values().map(|attached| &attached.guest);
        let private_networks: BTreeMap<u16, layout::Subnet> = guests
            .filter(|guest| guest.network != SHARED_NETWORK)
            .map(|guest| (guest.network, guest.subnet()))
            .collect();
        let has_guests = !self.attached.is_empty();
        if let Some(tunnels) = &self.tunnels
            && (!private_networks.is_empty() || (tunnels.link().tunnels_shared && has_guests))
        {
            // The link's part is identified by its device, and has no text of its own.
            desired.insert(Part::Link(tunnels.underlay().to_owned()), String::new());
            for network in private_networks.keys() {
                let device = layout::tunnel_device(*network);
                let text = tunnel::rules_text(self.table.name(), &device, *network);
                desired.insert(Part::Tunnel(device), text);
            }
        }

        // Set the flag first, so that the next check resumes the update if this future is cancelled.
        self.is_out_of_sync = true;
        // Every step runs even if an earlier one has failed.
        let bridged_result = self.bridged.apply(&self.groups).await;
        self.report_leases();
        let routed_result = self.apply_desired(desired, &private_networks).await;
        self.advance_gate().await;
        let result = routed_result.and(bridged_result);
        self.is_out_of_sync = result.is_err();
        result
    }

    async fn apply_desired(
        &mut self,
        desired: BTreeMap<Part, String>,
        private_networks: &BTreeMap<u16, layout::Subnet>,
    ) -> Result<(), NetError> {
        let table_result = self.table.set(desired).await;
        // Inherited guests may still need their routing rules and tunnels, so unlisted ones are kept for
        // them.
        let has_inherited_taps = !self.table.inherited_taps().is_empty();
        let networks = private_networks.keys().copied().collect();
        let routing_result = self.routing.set(&networks, has_inherited_taps).await;
        table_result?;
        routing_result?;
        if let Some(tunnels) = &mut self.tunnels {
            tunnels.set(private_networks, has_inherited_taps).await?;
        }
        self.ipv6
            .apply(&mut self.host, self.tunnels.as_ref(), has_inherited_taps)
            .await
    }

    async fn set_security_groups(&mut self, id: &MachineId, groups: &[String]) -> Result<(), NetError> {
        if self.bridged.has_port(&tap_name(id)) {
            self.bridged.set_groups(&tap_name(id), groups);
            return self.sync().await;
        }
        let Some(attached) = self.attached.get_mut(id) else {
            return Ok(());
        };
        if attached.groups == groups {
            return Ok(());
        }
        attached.groups = groups.to_vec();
        self.sync().await
    }
}

/// The routed-mode network of this node.
#[derive(Debug)]
pub(crate) struct Routed {
    /// The connection to the control plane, from which guests get their identity tokens.
    pub(super) hub: Option<crate::hub_client::CurrentHub>,
    /// The API proxy on this machine, to which guests' connections are relayed.
    pub(super) api_address: Option<std::net::SocketAddr>,
    pub(super) ports: PortState,
    pub(super) netlink: Handle,
    pub(super) edge: Edge,
    pub(super) host_status: watch::Receiver<HostNetworkStatus>,
    /// The link to the other nodes. It changes with the overlay, and when an uplink moves into a bridge.
    pub(super) cluster_link: watch::Receiver<Option<lan::ClusterLink>>,
    resolvers: Resolvers,
    /// Directory of the guests' cloud-init seed drives.
    pub(super) seeds: std::path::PathBuf,
    tasks: Tasks,
    /// Held for the whole of any operation on a tap, because the tables are generated from all taps.
    state: Arc<Mutex<State>>,
    /// The counts of dropped packets as of the last poll.
    drops: Arc<StdMutex<Drops>>,
}

/// Name of a VM's tap: at most 15 bytes, the same at every start, different for different VMs.
pub(super) fn tap_name(id: &MachineId) -> String {
    let digest = hex::encode(Sha256::digest(id.as_str()));
    format!("hv{}", digest.get(..12).unwrap_or(&digest))
}

fn tap_error(action: &'static str, tap: &str) -> impl FnOnce(rtnetlink::Error) -> NetError {
    let tap = tap.to_owned();
    move |error| NetError::Tap {
        action,
        tap,
        reason: error.to_string(),
    }
}

fn missing_tap_error(tap: &str) -> NetError {
    NetError::Tap {
        action: "find",
        tap: tap.to_owned(),
        reason: "it is gone".to_owned(),
    }
}

/// Looks up a device in this network namespace. `/sys/class/net` is unsuitable, because it shows the
/// namespace of the process that mounted it.
fn link(name: &str) -> nix::Result<Option<InterfaceAddress>> {
    let is_link = |entry: &InterfaceAddress| {
        entry
            .address
            .is_some_and(|address| address.as_link_addr().is_some())
    };
    Ok(getifaddrs()?.find(|entry| entry.interface_name == name && is_link(entry)))
}

/// The MAC address of a guest's tap.
pub(super) fn gateway_mac(id: &MachineId) -> Option<[u8; 6]> {
    let Ok(Some(entry)) = link(&tap_name(id)) else {
        return None;
    };
    entry.address?.as_link_addr()?.addr()
}

/// Returns the bytes that a guest has received and sent, which are those that its tap has sent and received
/// (`proc_pid_net(5)`).
pub(super) fn traffic(id: &MachineId) -> TrafficCounters {
    const RX_BYTES_COLUMN: usize = 0;
    const TX_BYTES_COLUMN: usize = 8;
    let table = std::fs::read_to_string("/proc/thread-self/net/dev").unwrap_or_default();
    let label = format!("{}:", tap_name(id));
    let counters = table
        .lines()
        .find_map(|line| line.trim_start().strip_prefix(&label));
    let count = |column| counters?.split_whitespace().nth(column)?.parse().ok();
    TrafficCounters {
        received_bytes: count(TX_BYTES_COLUMN).unwrap_or(0),
        sent_bytes: count(RX_BYTES_COLUMN).unwrap_or(0),
    }
}

/// Whether a process has the tap open, which means that a guest is using it.
fn is_in_use(tap: &str) -> Result<bool, NetError> {
    if nix::net::if_::if_nametoindex(tap).is_err() {
        return Ok(false);
    }
    let link = link(tap).map_err(|errno| NetError::Io {
        action: "list the network devices",
        source: errno.into(),
    })?;
    Ok(link.is_some_and(|link| link.flags.contains(InterfaceFlags::IFF_LOWER_UP)))
}

impl Routed {
    /// Opens the routed network. Fails unless every operation that guests need later works on a temporary
    /// tap.
    pub(super) async fn open(
        node: &str,
        data_dir: &Path,
        resolvers: Resolvers,
        tasks: &Tasks,
    ) -> Result<Self, NetError> {
        let (connection, netlink, _) = rtnetlink::new_connection().map_err(NetError::io("open netlink"))?;
        let node_tasks = tasks.clone();
        tasks.spawn("netlink", Kind::Background, async move {
            tokio::select! {
                () = connection => {}
                () = node_tasks.stopping() => {}
            }
            Ok(())
        });

        // Take over what an earlier agent process left in the kernel and the data directory.
        let events = Arc::new(Events::subscribe(node).map_err(NetError::io("watch the host's network"))?);
        let mut table = Table::open(table::name_of(node)).await?;
        let (gate, is_firewall_current) = Gate::resume(node).await?;
        let is_firewall_lost = !is_firewall_current;
        let edge = Edge::new(node, data_dir, netlink.clone(), tasks);
        for tap in table.inherited_taps() {
            if nix::net::if_::if_nametoindex(tap.as_str()).is_err() {
                table.mark_removed(&tap);
            }
        }
        let uplinks = Uplinks::open(node, data_dir).await?;
        let bridge_setup = Setup::new(node, uplinks);
        let host_networks = HostState::open(node, data_dir, netlink.clone())?;
        let host_status = host_networks.status.subscribe();
        let cluster_link = host_networks.link.subscribe();
        let (mut bridged, leases) = Bridged::open(node, data_dir, resolvers.ports(), tasks)?;
        bridged.set_networks(&host_networks.desired);

        let state = State {
            attached: BTreeMap::new(),
            routing: private_network::RoutingRules::new(netlink.clone(), node),
            tunnels: None,
            groups: Groups::open(data_dir),
            table,
            host: Host::open(node, data_dir)?,
            bridged,
            host_networks,
            ipv6: Ipv6::new(netlink.clone(), node),
            netlink: netlink.clone(),
            edge: edge.clone(),
            gate,
            events,
            repairs: reconcile::Repairs::new(is_firewall_lost),
            is_out_of_sync: false,
            last_responders: BTreeMap::new(),
            #[cfg(test)]
            paused: false,
            #[cfg(test)]
            is_polling_disabled: false,
        };
        let routed = Self {
            hub: None,
            api_address: None,
            edge,
            host_status,
            cluster_link,
            ports: Default::default(),
            netlink,
            resolvers,
            seeds: seed::directory(data_dir),
            tasks: tasks.clone(),
            state: Arc::new(Mutex::new(state)),
            drops: Arc::default(),
        };

        routed.self_test(node).await?;
        routed.state.lock().await.host.forward_for_guests().await?;
        routed.state.lock().await.remove_unused_tables().await?;
        routed.start_counter_poller();
        routed.start_reconciler();
        routed.follow_host_networks(bridge_setup, leases);
        Ok(routed)
    }

    /// The range of the shared network, if this node knows it.
    pub(super) async fn shared_subnet(&self) -> Option<layout::Subnet> {
        let state = self.state.lock().await;
        let mut guests = state.attached.values().map(|attached| &attached.guest);
        let shared = guests
            .find(|guest| guest.network == SHARED_NETWORK)
            .map(Guest::subnet);
        shared.or(state.host.guests())
    }

    /// Applies a security group update from the control plane. The tables are updated even if storing the
    /// groups fails.
    pub(super) async fn update_firewall(&self, update: Firewall) -> Result<(), NetError> {
        let mut state = self.state.lock().await;
        let store_result = state.groups.apply_update(update);
        state.sync().await.and(store_result)
    }

    /// Checks on a temporary tap that this process can serve DHCP, enable forwarding and load nftables rules.
    async fn self_test(&self, node: &str) -> Result<(), NetError> {
        let digest = hex::encode(Sha256::digest(node));
        let test_tap = format!("hvt{}", digest.get(..11).unwrap_or(&digest));
        let multiqueue = false;
        self.create_tap(&test_tap, multiqueue).await?;
        let checks = async {
            dhcp::socket(&test_tap).map_err(NetError::io("serve DHCP on a tap"))?;
            write_sysctl(&forwarding_setting(&test_tap), "1")?;
            self.state
                .lock()
                .await
                .gate
                .probe_filter_support(&test_tap)
                .await?;
            // The values are arbitrary. They only have to yield the rules of a private network's guest.
            let test_rules = GuestRules {
                tap: test_tap.clone(),
                macs: vec![[2, 0, 0, 0, 0, 1]],
                allowed: Vec::new(),
                secondary_ranges: Vec::new(),
                ipv6: None,
                address: Ipv4Addr::new(192, 0, 2, 2),
                prefix: 24,
                gateway: Ipv4Addr::new(192, 0, 2, 1),
                network: 1,
                metadata_port: 1,
                dns_udp_port: 1,
                dns_tcp_port: 1,
                resolver_ports: [1].into(),
                api: None,
            };
            let mut table = Table::open(format!("hearth_try_{}", node.replace('-', "_"))).await?;
            let no_groups: &[String] = &[];
            let text = table::guest_text(table.name(), &test_rules, Some(no_groups), &[]);
            table
                .set(BTreeMap::from([(Part::Guest(test_tap.clone()), text)]))
                .await?;
            // Without parts, the table is removed again.
            table.set(BTreeMap::new()).await
        };
        let result = checks.await;
        self.delete_tap(&test_tap).await?;
        result
    }

    /// Creates the guest's tap, routes, services and rules. A repeated call applies only the differences.
    pub(super) async fn attach(&self, guest: &Guest, groups: &[String]) -> Result<Attachment, NetError> {
        if guest.bridged {
            return self.attach_bridged(guest, groups).await;
        }
        if guest.gateway.is_unspecified() {
            return Err(NetError::Invalid(
                "it has no gateway, but this node uses routed networking".to_owned(),
            ));
        }
        let tap = tap_name(&guest.id);
        if !guest.standby {
            self.edge.activate(&tap, guest).await;
        }
        let attachment = Attachment {
            nic: NicSpec {
                mac: guest.mac_text(),
                backend: NetBackend::Tap { ifname: tap.clone() },
            },
            seed: None,
            seed_url: Some(metadata::SEED_URL.to_owned()),
        };
        let mut state = self.state.lock().await;
        let is_unchanged = state
            .attached
            .get(&guest.id)
            .is_some_and(|attached| attached.guest == *guest);
        if is_unchanged && super::ip::exists(&tap) {
            state.set_security_groups(&guest.id, groups).await?;
            return Ok(attachment);
        }

        // Dropping the old port stops its services.
        state.attached.remove(&guest.id);
        self.create_tap(&tap, guest.multiqueue).await?;
        let setup = async {
            state.host.forward_for_guests().await?;
            let link = state.tunnels.as_ref().map(Tunnels::link);
            let mtu = lan::guest_mtu(link, guest.network, guest.options.mtu);
            state.configure_tap(&tap, guest, mtu).await?;
            let mut attached = self.start_services(&tap, guest, mtu)?;
            attached.groups = groups.to_vec();
            state.attached.insert(guest.id.clone(), attached);
            // The rules are in place before the guest starts. A guest that is already running keeps its old
            // rules until this point.
            state.sync().await?;
            let bridge_veth = None;
            state.gate.attach(&tap, bridge_veth).await
        };
        if let Err(error) = setup.await {
            state.attached.remove(&guest.id);
            state.ipv6.remove_port(&tap);
            return Err(error);
        }
        Ok(attachment)
    }

    pub(super) async fn guest_mtu(&self, guest: &Guest) -> u16 {
        let state = self.state.lock().await;
        lan::guest_mtu(
            state.tunnels.as_ref().map(Tunnels::link),
            guest.network,
            guest.options.mtu,
        )
    }

    /// Sets the security groups of an attached guest.
    pub(super) async fn set_security_groups(
        &self,
        id: &MachineId,
        groups: &[String],
    ) -> Result<(), NetError> {
        self.state.lock().await.set_security_groups(id, groups).await
    }

    /// Routes the guest's address to its tap, replacing any earlier route, and announces the move to the
    /// other hosts.
    pub(super) async fn route(&self, guest: &Guest) -> Result<(), NetError> {
        let tap = tap_name(&guest.id);
        if guest.bridged {
            self.state.lock().await.bridged.announce(&tap);
            return Ok(());
        }
        tap_setup::route(&self.netlink, &tap, guest).await?;
        self.edge.activate(&tap, guest).await;
        let mut state = self.state.lock().await;
        if let Some(attached) = state.attached.get_mut(&guest.id) {
            attached.is_routed = true;
        }
        if guest.ipv6.is_some() {
            state.ipv6.route(&tap).await?;
            state.sync().await?;
        }
        if let Some(tunnels) = &state.tunnels {
            state.ipv6.announce(&tap, tunnels);
            let device = tunnels.device(guest.network);
            // A host that misses the announcement sends to the guest's previous host, which forwards the
            // packets.
            if let Err(error) = hearth_lan::announce(&device, guest.address.into()) {
                tracing::warn!(%error, device, address = %guest.address, "cannot announce the guest's new location");
            }
        }
        Ok(())
    }

    /// Removes the guest's tap, services and rules, and waits until the device is gone.
    pub(super) async fn detach(&self, id: &MachineId) -> Result<(), NetError> {
        let tap = tap_name(id);
        self.edge.deactivate(&tap).await;
        let mut state = self.state.lock().await;
        if !state.attached.contains_key(id) && !state.bridged.has_port(&tap) && is_in_use(&tap)? {
            // A guest stops before its tap is detached, so a tap that is still in use belongs to another
            // agent on this host.
            return Ok(());
        }
        self.delete_tap(&tap).await?;
        state.bridged.detach(&tap).await?;
        state.table.mark_removed(&tap);
        state.ipv6.remove_port(&tap);
        state.attached.remove(id);
        // Wake the reconciler, because this may have been the port whose repair kept failing.
        state.events.wake();
        state.sync().await
    }

    /// Runs a periodic repair pass, and returns the packets dropped so far, by tap and reason.
    #[cfg(test)]
    pub(super) async fn count_now(&self) -> Drops {
        let mut state = self.state.lock().await;
        let is_periodic = true;
        state.reconcile(is_periodic).await;
        state.read_drop_counters(None).await.unwrap()
    }

    #[cfg(test)]
    pub(super) async fn disable_polling(&self) {
        self.state.lock().await.is_polling_disabled = true;
    }

    /// Returns a guard that blocks the reconciler until it is dropped.
    pub(super) async fn exclude_reconciler(&self) -> impl Send + use<'_> {
        self.state.lock().await
    }

    /// Attaches many guests, and writes their rules in one transaction.
    #[cfg(test)]
    pub(super) async fn attach_at_once(&self, guests: &[Guest], groups: &[String]) {
        self.state.lock().await.paused = true;
        for guest in guests {
            self.attach(guest, groups).await.unwrap();
        }
        self.state.lock().await.paused = false;
        self.rewrite_rules().await;
    }

    /// Rewrites all rules, undoing any change that a test has made to them.
    #[cfg(test)]
    pub(super) async fn rewrite_rules(&self) {
        let mut state = self.state.lock().await;
        state.bridged.invalidate_rules();
        state.table.invalidate();
        state.sync().await.unwrap();
    }

    async fn index(&self, tap: &str) -> Result<Option<u32>, NetError> {
        // Check for the device first, because netlink reports an unknown name like any other error.
        if nix::net::if_::if_nametoindex(tap).is_err() {
            return Ok(None);
        }
        let link_result = self
            .netlink
            .link()
            .get()
            .match_name(tap.to_owned())
            .execute()
            .try_next()
            .await;
        Ok(link_result
            .map_err(tap_error("find", tap))?
            .map(|link| link.header.index))
    }

    async fn create_tap(&self, tap: &str, multiqueue: bool) -> Result<(), NetError> {
        tap::create(tap, multiqueue).map_err(|error| NetError::Tap {
            action: "make",
            tap: tap.to_owned(),
            reason: error.to_string(),
        })
    }

    pub(super) async fn delete_tap(&self, tap: &str) -> Result<(), NetError> {
        let Some(index) = self.index(tap).await? else {
            return Ok(());
        };
        self.netlink
            .link()
            .del(index)
            .execute()
            .await
            .map_err(tap_error("delete", tap))?;
        let disappeared = async {
            while nix::net::if_::if_nametoindex(tap).is_ok() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(DEVICE_DELETE_TIMEOUT, disappeared)
            .await
            .map_err(|_| NetError::Tap {
                action: "delete",
                tap: tap.to_owned(),
                reason: "it still exists".to_owned(),
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tap_names_fit_and_differ() {
        let ids = [
            "0190a1b2-0000-7000-8000-000000000001",
            "0190a1b2-0000-7000-8000-000000000002",
        ];
        let names = ids.map(|id| tap_name(&MachineId::try_from(id.to_owned()).unwrap()));
        assert!(
            names.iter().all(|n| n.len() <= 15 && n.starts_with("hv")),
            "{names:?}"
        );
        assert_ne!(names[0], names[1]);
    }
}
