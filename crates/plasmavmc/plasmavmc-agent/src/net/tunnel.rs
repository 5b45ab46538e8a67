//! Tunnels that extend guest networks across nodes, with one VXLAN (RFC 7348) for each network.
//!
//! On a tunnel, each node answers ARP requests for its own guests (proxy ARP). It does the same on the
//! cluster link (the interface with the node's cluster address) for the shared network, which all projects
//! use, while that network is not tunneled.
//!
//! VXLAN has no authentication. Unless the tunnels are encrypted, any host that can forge a node's address
//! can impersonate any guest.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use nix::net::if_::if_nametoindex;
use rtnetlink::packet_route::link::LinkAttribute;
use rtnetlink::packet_route::route::RouteScope;
use rtnetlink::{Handle, LinkUnspec, RouteMessageBuilder};

use super::dump::dump;
use super::error::NetError;
use super::ipv6::rules::TUNNEL_INPUT_RULES;
use super::kernel::Fact;
use super::lan::{self, ClusterLink};
use super::layout::{self, SHARED_NETWORK, Subnet, TUNNEL_PREFIX, mark, tunnel_device};
use super::overlay::Transport;
use super::sysctl::write_sysctl;

/// The existing tunnels by network number. A tunnel has its subnet once this process has fully configured it,
/// and `None` if it is half configured or was left by a previous agent process.
type ExistingTunnels = BTreeMap<u16, Option<Subnet>>;

/// The tunnel devices of this node.
#[derive(Debug)]
pub(super) struct Tunnels {
    netlink: Handle,
    link: ClusterLink,
    transport: Transport,
    /// `None` until the devices left by a previous agent process have been listed.
    existing: Option<ExistingTunnels>,
}

fn netlink_error(action: &'static str) -> impl FnOnce(rtnetlink::Error) -> NetError {
    move |error| NetError::Io {
        action,
        source: std::io::Error::other(error.to_string()),
    }
}

fn tunnel_sysctls(network: u16) -> Vec<(String, &'static str)> {
    let name = tunnel_device(network);
    let mut settings = lan::settings(&name);
    // Validate the source address in this network's routing table, because another network may use the same
    // address.
    settings.push((format!("net/ipv4/conf/{name}/src_valid_mark"), "1"));
    if network == SHARED_NETWORK {
        // Hosts and floating IPs reach guests through this tunnel, but the replies take another route. The
        // reverse-path filter must therefore be loose.
        settings.push((format!("net/ipv4/conf/{name}/rp_filter"), "2"));
    }
    settings
}

impl Tunnels {
    pub(super) fn new(netlink: Handle, link: ClusterLink, transport: Transport) -> Self {
        Self {
            netlink,
            link,
            transport,
            existing: None,
        }
    }

    pub(super) fn link(&self) -> &ClusterLink {
        &self.link
    }

    /// The device through which the tunnels' packets arrive.
    pub(super) fn underlay(&self) -> &str {
        &self.transport.device
    }

    /// The device through which a network reaches the other nodes.
    pub(super) fn device(&self, network: u16) -> String {
        self.link.device(network)
    }

    /// Returns the kernel state that [`Self::set`] has established.
    pub(super) fn facts(&self) -> Vec<Fact> {
        let mut facts = Vec::new();
        for (&network, subnet) in self.existing.iter().flatten() {
            let Some((base_address, prefix)) = *subnet else {
                continue;
            };
            let name = tunnel_device(network);
            facts.push(Fact::Up(name.clone()));
            facts.extend(
                tunnel_sysctls(network)
                    .into_iter()
                    .map(|(path, value)| Fact::Sysctl(path, value)),
            );
            if self.link.address.is_ipv4() {
                facts.push(Fact::Address(name.clone(), self.link.address));
            }
            if let Ok(to) = ipnet::IpNet::new(base_address.into(), prefix) {
                facts.push(Fact::Route(layout::table(network), to, name));
            }
            facts.extend(self.transport.facts(network));
        }
        facts
    }

    /// Creates or updates the tunnels of the given networks, and deletes all others unless `keep_unlisted` is
    /// set. The caller sets it while guests of a previous agent process may still need their tunnels.
    pub(super) async fn set(
        &mut self,
        desired: &BTreeMap<u16, Subnet>,
        keep_unlisted: bool,
    ) -> Result<(), NetError> {
        let mut existing = match self.existing.take() {
            Some(existing) => existing,
            None => Self::list_existing().await?,
        };
        let mut desired = desired.clone();
        if let Some(subnet) = self.transport.shared {
            desired.insert(SHARED_NETWORK, subnet);
        }
        let result = self.reconcile(&mut existing, &desired, keep_unlisted).await;
        self.existing = Some(existing);
        result
    }

    async fn reconcile(
        &self,
        existing: &mut ExistingTunnels,
        desired: &BTreeMap<u16, Subnet>,
        keep_unlisted: bool,
    ) -> Result<(), NetError> {
        for (network, subnet) in desired {
            let is_configured = existing.get(network) == Some(&Some(*subnet));
            if !is_configured {
                // Record the tunnel first, so that it can still be deleted if `create` fails halfway.
                existing.insert(*network, None);
                self.create(*network, *subnet).await?;
                existing.insert(*network, Some(*subnet));
            }
        }
        if !keep_unlisted {
            let obsolete: Vec<u16> = existing
                .keys()
                .filter(|n| !desired.contains_key(n))
                .copied()
                .collect();
            for network in obsolete {
                if let Ok(index) = if_nametoindex(tunnel_device(network).as_str()) {
                    let deleted = self.netlink.link().del(index).execute().await;
                    deleted.map_err(netlink_error("delete the tunnel of a network"))?;
                }
                existing.remove(&network);
            }
        }
        Ok(())
    }

    /// Lists the networks that have a tunnel device in the kernel.
    async fn list_existing() -> Result<ExistingTunnels, NetError> {
        let links = dump(|netlink| netlink.link().get().execute())
            .await
            .map_err(netlink_error("list the devices"))?;
        let attributes = links.iter().flat_map(|link| &link.attributes);
        let networks = attributes.filter_map(|attribute| match attribute {
            LinkAttribute::IfName(name) => name.strip_prefix(TUNNEL_PREFIX)?.parse().ok(),
            _ => None,
        });
        Ok(networks.map(|network| (network, None)).collect())
    }

    async fn create(&self, network: u16, subnet: Subnet) -> Result<(), NetError> {
        let (base_address, prefix) = subnet;
        let name = tunnel_device(network);
        self.transport.connect(network).await?;
        let index = if_nametoindex(name.as_str()).map_err(|error| NetError::Io {
            action: "find the tunnel of a network",
            source: error.into(),
        })?;
        for (path, value) in tunnel_sysctls(network) {
            write_sysctl(&path, value)?;
        }
        let link_up = LinkUnspec::new_with_index(index).up().build();
        let brought_up = self.netlink.link().set(link_up).execute().await;
        brought_up.map_err(netlink_error("bring up the tunnel of a network"))?;
        if self.link.address.is_ipv4() {
            // ARP requests need a source address that the other nodes do not have themselves.
            let address = self.netlink.address().add(index, self.link.address, 32).replace();
            let added = address.execute().await;
            added.map_err(netlink_error("assign an address to the tunnel of a network"))?;
        }
        let route = RouteMessageBuilder::<Ipv4Addr>::new()
            .destination_prefix(base_address, prefix)
            .output_interface(index)
            .scope(RouteScope::Link)
            .table_id(layout::table(network))
            .build();
        let routed = self.netlink.route().add(route).replace().execute().await;
        routed.map_err(netlink_error("route to a network's guests on other machines"))?;
        if network == SHARED_NETWORK {
            self.transport.route_guests_to_nodes(subnet).await?;
        }
        Ok(())
    }
}

/// Returns the nftables rules of a tunnel. They assign its packets to the network's mark and conntrack zone,
/// and keep them from reaching this node's own services. The chain `speaks` sees the packets from the tunnel,
/// `answers` the host's packets into it, and `calls` the packets from the tunnel to the host.
pub(super) fn rules_text(table: &str, device: &str, network: u16) -> String {
    let mark = mark(network);
    format!(
        "table inet {table} {{\n\
         chain {device}_speaks {{\nmeta mark set {mark}\nct zone set {network}\n}}\n\
         chain {device}_answers {{\nct zone set {network}\n}}\n\
         chain {device}_calls {{\n{TUNNEL_INPUT_RULES}drop\n}}\n}}\n\
         table arp {table} {{\nchain {device}_speaks {{\nmeta mark set {mark}\n}}\n}}\n\
         add element inet {table} speaks {{ \"{device}\" : jump {device}_speaks }}\n\
         add element inet {table} answers {{ \"{device}\" : jump {device}_answers }}\n\
         add element inet {table} calls {{ \"{device}\" : jump {device}_calls }}\n\
         add element arp {table} speaks {{ \"{device}\" : jump {device}_speaks }}\n"
    )
}
