//! Bridged ports: guests on a LAN of the host, behind the same anti-spoofing rules and security groups as
//! routed ones.
//!
//! A port is the host's side of one NIC, and is identified by the name of its tap. An uplink is an interface
//! of the host that the agent has moved into a bridge.
//!
//! Most setters of [`Bridged`] change only its memory. [`Bridged::apply`] then stores the ports and writes
//! their nftables rules.

mod access;
mod addressing;
mod devices;
mod dhcp;
mod networks;
mod probe;
mod rules;
mod sharing;
mod uplink;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use hearth_service::clock::now_s;
use hearth_service::format::Format;
use hearth_service::tasks::{Kind, Tasks};
use plasmavmc_client::agent::{BridgeStatus, BridgedLease, HostNetworks};
use plasmavmc_core::nic::MacAddress;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::error::NetError;
use super::groups::Groups;
use super::guest::Guest;
use super::kernel::Fact;
use super::table::{self, Drops};
use super::{ip, stored};
use access::Access;
use devices::Devices;
use networks::Networks;
pub(super) use networks::Setup;
pub(super) use rules::Lease;
use rules::{Context, Port};
pub(super) use sharing::Lock as UplinkLock;
pub(super) use uplink::Uplinks;

const FILE: &str = "bridged-ports.json";
const FORMAT: Format = Format::new("the record of bridged ports", 1);
/// Capacity of the queue of snooped DHCP leases that have not been applied to the rules yet.
const LEASE_QUEUE_CAPACITY: usize = 64;

/// Receives the DHCP leases snooped on ports, with the name of the tap. The owner must pass every lease to
/// [`Bridged::record_lease`].
pub(super) type Leases = mpsc::Receiver<(String, Lease)>;

/// The contents of [`FILE`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    /// The ports, by tap.
    ports: BTreeMap<String, Port>,
}

/// A port that this agent process has connected. Dropping it stops the port's DHCP task.
#[derive(Debug)]
struct ConnectedPort {
    guest: Guest,
    dhcp: Option<dhcp::Settings>,
    _stop: DropGuard,
}

/// The node's bridged ports.
#[derive(Debug)]
pub(super) struct Bridged {
    node: String,
    path: PathBuf,
    record: Record,
    record_on_disk: Record,
    connected_ports: BTreeMap<String, ConnectedPort>,
    networks: Networks,
    /// Number and generation of each network for which the host has been prepared.
    ready_generations: BTreeSet<(u32, u64)>,
    /// The taps whose rules are in the kernel.
    filtered_taps: BTreeSet<String>,
    /// The inputs that the rules of all ports share.
    rule_context: Context,
    /// The rule script as last written, with zeroed counters. `None` if the rules in the kernel are unknown.
    applied_script: Option<String>,
    /// The last counts of dropped packets, with which rewritten rules start their counters.
    last_drop_counts: Drops,
    lease_sender: mpsc::Sender<(String, Lease)>,
    tasks: Tasks,
}

fn parse_mac(octets: [u8; 6]) -> Result<MacAddress, NetError> {
    let text = octets.map(|byte| format!("{byte:02x}")).join(":");
    text.parse()
        .map_err(|_| NetError::Invalid(format!("MAC address `{text}`")))
}

/// Returns the device through which a port's frames leave, or `None` if the port is not bridged.
pub(super) fn veth(tap: &str, guest: &Guest) -> Option<String> {
    guest.bridged.then(|| Devices::of(tap).inner)
}

impl Bridged {
    /// Loads the ports stored by a previous agent process, without changing the host.
    pub(super) fn open(
        node: &str,
        data_dir: &Path,
        resolver_ports: BTreeSet<u16>,
        tasks: &Tasks,
    ) -> Result<(Self, Leases), NetError> {
        let path = data_dir.join(FILE);
        let record: Record = stored::read(&path, FORMAT)?.unwrap_or_default();
        let (lease_sender, lease_receiver) = mpsc::channel(LEASE_QUEUE_CAPACITY);
        let applied_script = if record.ports.is_empty() {
            // Without ports there is no table, just as if the removal script had run.
            Some(rules::removal_script(&rules::table_name(node)))
        } else {
            None
        };
        let bridged = Self {
            node: node.to_owned(),
            path,
            applied_script,
            record_on_disk: record.clone(),
            filtered_taps: record.ports.keys().cloned().collect(),
            ready_generations: BTreeSet::new(),
            record,
            connected_ports: BTreeMap::new(),
            networks: Networks::new(),
            rule_context: Context {
                resolver_ports,
                ..Context::default()
            },
            last_drop_counts: Drops::new(),
            lease_sender,
            tasks: tasks.clone(),
        };
        Ok((bridged, lease_receiver))
    }

    /// Records the networks sent by the control plane; [`Self::apply`] applies them.
    pub(super) fn set_networks(&mut self, host_networks: &HostNetworks) {
        self.networks = networks::validated(&self.node, &host_networks.bridges);
        self.rule_context.vm_macs = self
            .networks
            .iter()
            .map(|(number, network)| (*number, network.macs.clone()))
            .collect();
        self.rule_context.shared_subnet = host_networks.shared_subnet.parse().ok();
    }

    pub(super) const fn networks(&self) -> &Networks {
        &self.networks
    }

    pub(super) fn taps(&self) -> BTreeSet<String> {
        self.record.ports.keys().cloned().collect()
    }

    pub(super) fn filtered_taps(&self) -> BTreeSet<String> {
        self.filtered_taps.clone()
    }

    pub(super) fn guests(&self) -> impl Iterator<Item = &Guest> {
        self.connected_ports.values().map(|port| &port.guest)
    }

    /// Records which networks [`Setup`] has prepared without an error.
    pub(super) fn set_ready(&mut self, states: &[BridgeStatus]) {
        let ready = states.iter().filter(|state| state.error.is_empty());
        self.ready_generations = ready.map(|state| (state.number, state.generation)).collect();
    }

    fn ready_networks(&self) -> impl Iterator<Item = &networks::Network> {
        self.networks
            .iter()
            .filter(|(number, network)| {
                let key = (u32::from(**number), network.generation);
                self.ready_generations.contains(&key)
            })
            .map(|(_, network)| network)
    }

    /// Returns the bridge and the name of each network that is ready.
    pub(super) fn bridges(&self) -> impl Iterator<Item = (&str, &str)> {
        self.ready_networks()
            .map(|network| (network.bridge.as_str(), network.name.as_str()))
    }

    /// Whether any port may carry IPv6.
    pub(super) fn has_ipv6(&self) -> bool {
        self.rule_context
            .access
            .values()
            .any(|access| access.is_unfiltered || access.ipv6.is_some())
    }

    /// Returns the kernel state that [`Setup`] has established, so that the caller can detect outside changes.
    pub(super) fn bridge_facts(&self) -> Vec<Fact> {
        let mut facts = Vec::new();
        for network in self.ready_networks() {
            if let Some(uplink) = &network.uplink {
                facts.push(Fact::Master(uplink.clone(), Some(network.bridge.clone())));
            }
        }
        facts
    }

    /// Returns the kernel state that [`Self::connect`] has established.
    pub(super) fn port_facts(&self, tap: &str) -> Vec<Fact> {
        let Some(port) = self.record.ports.get(tap) else {
            return Vec::new();
        };
        let Some(network) = self.networks.get(&port.network) else {
            return Vec::new();
        };
        Devices::of(tap).facts(tap, &network.bridge, network.vlan)
    }

    pub(super) fn has_port(&self, tap: &str) -> bool {
        self.record.ports.contains_key(tap)
    }

    /// Whether a port is on a network that the control plane does not know.
    pub(super) fn has_unknown_ports(&self) -> bool {
        let mut ports = self.record.ports.values();
        ports.any(|port| !self.networks.contains_key(&port.network))
    }

    /// Sets up the rules, devices and DHCP task of a guest's port. The tap must exist. A repeated call
    /// applies only the differences.
    pub(super) async fn attach(
        &mut self,
        tap: &str,
        guest: &Guest,
        group_ids: &[String],
        groups: &Groups,
    ) -> Result<(), NetError> {
        let Some(network) = self.networks.get(&guest.network) else {
            return Err(NetError::Invalid(
                "this node does not have its bridged network".to_owned(),
            ));
        };
        let mac_address = parse_mac(guest.mac)?;
        let mut allowed_macs = Vec::new();
        for octets in &guest.options.allowed_macs {
            allowed_macs.push(parse_mac(*octets)?);
        }
        // The stored form of a range is another type, which is built from the range's text.
        let range_texts = guest.options.allowed.iter().map(ToString::to_string);
        let allowed = range_texts.filter_map(|text| text.parse().ok()).collect();

        // The tap's earlier port counts only if its network and MAC address are unchanged.
        let previous = self.record.ports.get(tap);
        let previous = previous.filter(|port| port.network == guest.network && port.mac == mac_address);
        let port = Port {
            network: guest.network,
            vlan: network.vlan,
            lan_dhcp: network.dhcp.is_none(),
            mac: mac_address,
            address: guest.address,
            lease: previous.and_then(|port| port.lease),
            allowed,
            allowed_macs,
            groups: group_ids.to_vec(),
            options: Some(guest.options.bridged.clone()),
        };

        // A port without options was created by an older agent, which did not filter IPv6.
        if previous.is_some_and(|port| port.options.is_none()) {
            Devices::of(tap).filter_ipv6().await?;
        }
        // The port is new, or its network or MAC address has changed, so any existing devices are stale.
        if previous.is_none() {
            self.connected_ports.remove(tap);
            Devices::of(tap).delete().await?;
        }
        self.record.ports.insert(tap.to_owned(), port);

        // Write the rules before connecting the devices, so that the port never passes unfiltered frames.
        self.apply(groups).await?;
        let is_up_to_date = self
            .connected_ports
            .get(tap)
            .is_some_and(|connected| connected.guest == *guest);
        if !is_up_to_date {
            self.connect(tap, guest.clone()).await?;
        }
        Ok(())
    }

    /// Connects a port to its bridge, and restarts its DHCP task.
    pub(super) async fn connect(&mut self, tap: &str, guest: Guest) -> Result<(), NetError> {
        let Some(network) = self.networks.get(&guest.network) else {
            return Ok(());
        };
        let bridge_mtu = Devices::of(tap)
            .connect(
                tap,
                &network.bridge,
                network.vlan,
                &guest.options.bridged.trunk_vlans,
            )
            .await?;

        // If the LAN has its own DHCP server, the agent reads that server's replies. Otherwise the agent
        // answers the guest's requests.
        let lan_has_dhcp_server = network.dhcp.is_none();
        let direction = if lan_has_dhcp_server {
            dhcp::Direction::ToGuest
        } else {
            dhcp::Direction::FromGuest
        };
        let socket =
            dhcp::socket(tap, direction).map_err(NetError::io("listen for DHCP on a bridged port"))?;
        let mtu = guest.options.mtu.unwrap_or(bridge_mtu).min(bridge_mtu);
        let settings = network.dhcp.clone();
        let dhcp_guest = guest.clone();
        let tap_name = tap.to_owned();
        let leases = self.lease_sender.clone();
        let dhcp_service = async move {
            match settings {
                Some(settings) => dhcp::serve(socket, dhcp_guest, settings, mtu).await,
                None => dhcp::snoop(socket, tap_name, dhcp_guest.mac, leases).await,
            }
        };
        // Run the service until the `ConnectedPort` is dropped.
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let tasks = self.tasks.clone();
        self.tasks.spawn("DHCP (bridged)", Kind::Background, async move {
            tokio::select! {
                () = dhcp_service => {}
                () = stopped.cancelled() => {}
                () = tasks.stopping() => {}
            }
            Ok(())
        });
        let port = ConnectedPort {
            guest,
            dhcp: network.dhcp.clone(),
            _stop: stop.drop_guard(),
        };
        self.connected_ports.insert(tap.to_owned(), port);
        Ok(())
    }

    /// Changes a port's security groups, if the port is bridged; [`Self::apply`] applies them.
    pub(super) fn set_groups(&mut self, tap: &str, group_ids: &[String]) {
        if let Some(port) = self.record.ports.get_mut(tap) {
            port.groups = group_ids.to_vec();
        }
    }

    /// Lets a port use a leased address; [`Self::apply`] applies it.
    pub(super) fn record_lease(&mut self, tap: &str, lease: Lease) {
        if let Some(port) = self.record.ports.get_mut(tap)
            && port.lan_dhcp
        {
            port.lease = Some(lease);
        }
    }

    pub(super) fn leases(&self) -> Vec<BridgedLease> {
        let mut leases = Vec::new();
        for port in self.record.ports.values() {
            if let Some(lease) = port.lease {
                leases.push(BridgedLease {
                    network: port.network.into(),
                    mac: port.mac.to_string(),
                    address: lease.address.to_string(),
                });
            }
        }
        leases
    }

    /// Announces the guest's MAC address on the LAN, so that switches learn that it is now on this node.
    pub(super) fn announce(&self, tap: &str) {
        if let Some(port) = self.record.ports.get(tap)
            && let Err(error) = dhcp::announce(Devices::of(tap).lan_port(port.vlan), port.mac.octets())
        {
            tracing::warn!(%error, tap, "cannot announce the guest's new location");
        }
    }

    /// Deletes a port's devices, if the port is bridged; [`Self::apply`] removes its rules.
    pub(super) async fn detach(&mut self, tap: &str) -> Result<(), NetError> {
        if self.has_port(tap) {
            Devices::of(tap).delete().await?;
            self.record.ports.remove(tap);
            self.connected_ports.remove(tap);
        }
        Ok(())
    }

    /// Writes the record to disk if it has changed. Without ports, the file is removed.
    fn store_record(&mut self) -> Result<(), NetError> {
        if self.record_on_disk == self.record {
            return Ok(());
        }
        let record = if self.record.ports.is_empty() {
            None
        } else {
            Some(&self.record)
        };
        stored::write(&self.path, record)?;
        self.record_on_disk = self.record.clone();
        Ok(())
    }

    /// Recomputes what the rules take from the security groups and from the networks' grants.
    fn update_rule_context(&mut self, table: &str, groups: &Groups) {
        let ports = &self.record.ports;
        let used_group_ids = ports.values().flat_map(|port| &port.groups);
        // A part is one nftables chain or set of a security group.
        let group_parts = groups.parts(used_group_ids);
        self.rule_context.groups_script = group_parts
            .iter()
            .map(|(part, text)| part.write_script(table, text))
            .collect();
        let access = |port: &Port| Access::of(port, self.networks.get(&port.network));
        self.rule_context.access = ports
            .iter()
            .map(|(tap, port)| (tap.clone(), access(port)))
            .collect();
        self.rule_context.shared_ipv6 = groups
            .shared_ranges()
            .iter()
            .find(|range| range.addr().is_ipv6())
            .copied();
    }

    /// Stores the ports and writes their rules, if they have changed. The rules are written even if storing
    /// fails.
    pub(super) async fn apply(&mut self, groups: &Groups) -> Result<(), NetError> {
        let store_result = self.store_record();
        let table = rules::table_name(&self.node);
        self.update_rule_context(&table, groups);
        let ports = &self.record.ports;

        // Compare scripts without counter values, so that a dropped packet does not count as a change.
        let desired_script = rules::script(&table, ports, &self.rule_context, &Drops::new());
        if self.applied_script.as_ref() != Some(&desired_script) {
            // If a step below fails, the rules in the kernel are unknown.
            self.applied_script = None;
            // Replacing the rules also replaces their counters, so carry the current counts over.
            self.last_drop_counts.extend(rules::drops(&table).await?);
            self.last_drop_counts.retain(|tap, _| ports.contains_key(tap));
            let script_with_counts = rules::script(&table, ports, &self.rule_context, &self.last_drop_counts);
            table::apply(&script_with_counts).await?;
            self.applied_script = Some(desired_script);
            self.filtered_taps = ports.keys().cloned().collect();
        }
        store_result
    }

    /// Makes the next [`Self::apply`] write all rules.
    pub(super) fn invalidate_rules(&mut self) {
        self.filtered_taps.clear();
        if !self.record.ports.is_empty() {
            self.applied_script = None;
        }
    }

    /// Revokes expired leases, and returns whether there were any; [`Self::apply`] updates the rules.
    pub(super) fn expire_leases(&mut self) -> bool {
        let leases = self
            .record
            .ports
            .values_mut()
            .filter_map(|port| port.lease.as_mut());
        let mut has_expired = false;
        for lease in leases {
            if lease.expires_s < now_s() && !lease.is_revoked() {
                // Revoke the lease instead of removing it. A port with no lease could use its assigned
                // address again.
                lease.revoke();
                has_expired = true;
            }
        }
        has_expired
    }

    /// Returns the counts of dropped packets, or `None` if some counters are missing from the kernel.
    pub(super) async fn drops(&mut self) -> Result<Option<Drops>, NetError> {
        if self.filtered_taps.is_empty() {
            return Ok(Some(Drops::new()));
        }
        let drops = rules::drops(&rules::table_name(&self.node)).await?;
        let counters_per_tap = rules::BRIDGE_DROP_REASONS.len() + rules::INET_DROP_REASONS.len();
        let found_counters: usize = drops.values().map(BTreeMap::len).sum();
        let is_complete = found_counters == counters_per_tap * self.filtered_taps.len();
        self.last_drop_counts.extend(drops);
        if !is_complete {
            return Ok(None);
        }
        Ok(Some(self.last_drop_counts.clone()))
    }

    /// Reconnects the ports whose DHCP settings have changed.
    pub(super) async fn reconnect_changed(&mut self) -> Result<(), NetError> {
        let mut stale = Vec::new();
        for (tap, port) in &self.connected_ports {
            if let Some(network) = self.networks.get(&port.guest.network)
                && network.dhcp != port.dhcp
            {
                stale.push((tap.clone(), port.guest.clone()));
            }
        }
        for (tap, guest) in stale {
            self.connect(&tap, guest).await?;
        }
        Ok(())
    }
}

/// Removes the ports of a stopped agent, and gives the uplinks their addresses back.
pub(super) async fn restore_host(node: &str, data_dir: &Path) -> Result<(), NetError> {
    let path = data_dir.join(FILE);
    if let Some(record) = stored::read::<Record>(&path, FORMAT)? {
        for tap in record.ports.keys() {
            Devices::of(tap).delete().await?;
            ip::delete(&[tap]).await?;
        }
        table::apply(&rules::removal_script(&rules::table_name(node))).await?;
        // Writing `None` removes the file.
        stored::write::<Record>(&path, None)?;
    }
    let mut uplinks = Uplinks::open(node, data_dir).await?;
    for interface in uplinks.interfaces() {
        uplinks.release(&interface).await?;
    }
    Ok(())
}
