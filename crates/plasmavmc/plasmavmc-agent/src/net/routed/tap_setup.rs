//! Configures the settings, addresses and routes of a routed port's tap, and lists the resulting kernel
//! state.

use std::net::Ipv4Addr;

use nix::net::if_::if_nametoindex;
use rtnetlink::packet_route::route::RouteScope;
use rtnetlink::{Handle, LinkUnspec, RouteMessageBuilder};

use super::{AttachedPort, State, missing_tap_error, tap_error};
use crate::net::error::NetError;
use crate::net::guest::Guest;
use crate::net::host::forwarding_setting;
use crate::net::ipv6::Ipv6;
use crate::net::kernel::Fact;
use crate::net::layout::SHARED_NETWORK;
use crate::net::sysctl::write_sysctl;
use crate::net::{gateway, lan, layout};

/// The sysctl that makes the gateway's ping replies use a private network's routing table.
const REFLECT_MARKS: &str = "net/ipv4/fwmark_reflect";

/// Returns the sysctls that are enabled on a tap. The guest's subnet is larger than its link, so the node
/// answers ARP for the other members and routes to them.
fn enabled_settings(tap: &str) -> [String; 2] {
    [format!("net/ipv4/conf/{tap}/proxy_arp"), forwarding_setting(tap)]
}

/// Returns the tap's MTU. Unless the guest has an explicit MTU, the tap accepts full-size frames, because
/// some guests ignore the MTU that DHCP announces.
fn tap_mtu(guest: &Guest, announced: u16) -> u16 {
    if guest.options.mtu.is_some() {
        announced
    } else {
        lan::ETHERNET_MTU
    }
}

/// Routes the guest's address to its tap, in the routing table of its network.
pub(super) async fn route(netlink: &Handle, tap: &str, guest: &Guest) -> Result<(), NetError> {
    let route = RouteMessageBuilder::<Ipv4Addr>::new()
        .destination_prefix(guest.address, 32)
        .output_interface(if_nametoindex(tap).map_err(|_| missing_tap_error(tap))?)
        .pref_source(guest.gateway)
        .scope(RouteScope::Link)
        .table_id(layout::table(guest.network))
        .build();
    netlink
        .route()
        .add(route)
        .replace()
        .execute()
        .await
        .map_err(tap_error("route to", tap))
}

impl State {
    /// Sets up a routed port's tap. Idempotent. `mtu` is the MTU that DHCP announces to the guest.
    pub(super) async fn configure_tap(&mut self, tap: &str, guest: &Guest, mtu: u16) -> Result<(), NetError> {
        let index = if_nametoindex(tap).map_err(|_| missing_tap_error(tap))?;
        if guest.network != SHARED_NETWORK {
            let keep_others = true;
            self.routing.set(&[guest.network].into(), keep_others).await?;
            self.host.set(REFLECT_MARKS, "1")?;
        }
        if let Some(mac) = guest.gateway_mac {
            let request = LinkUnspec::new_with_index(index).address(mac.to_vec()).build();
            let result = self.netlink.link().set(request).execute().await;
            result.map_err(tap_error("set the gateway's MAC address on", tap))?;
        }
        for setting in enabled_settings(tap) {
            write_sysctl(&setting, "1")?;
        }
        let up = LinkUnspec::new_with_index(index)
            .mtu(tap_mtu(guest, mtu).into())
            .nocontroller()
            .up();
        self.netlink
            .link()
            .set(up.build())
            .execute()
            .await
            .map_err(tap_error("bring up", tap))?;
        let assigned = gateway::assign(&self.netlink, index, guest.network, guest.gateway).await;
        assigned.map_err(tap_error("assign the gateway's address to", tap))?;
        // A standby guest is still migrating here. Its route is added when it has arrived.
        if !guest.standby {
            route(&self.netlink, tap, guest).await?;
        }
        self.ipv6.configure(&mut self.host, tap, guest).await
    }

    /// Returns the kernel state that [`Self::configure_tap`] establishes.
    pub(super) fn tap_facts(&self, port: &AttachedPort) -> Vec<Fact> {
        let tap = &port.rules.tap;
        let guest = &port.guest;
        let mut facts = vec![
            Fact::Up(tap.clone()),
            Fact::Master(tap.clone(), None),
            Fact::Mtu(tap.clone(), tap_mtu(guest, port.mtu)),
        ];
        facts.extend(enabled_settings(tap).map(|setting| Fact::Sysctl(setting, "1")));
        facts.extend(gateway::facts(tap, guest.network, guest.gateway.into()));
        if guest.network != SHARED_NETWORK {
            facts.extend([
                self.routing.fact(guest.network),
                Fact::Sysctl(REFLECT_MARKS.to_owned(), "1"),
            ]);
        }
        if port.is_routed {
            facts.push(Fact::GuestRoute(
                layout::table(guest.network),
                guest.address.into(),
            ));
        }
        facts.extend(Ipv6::facts(tap, guest, port.is_routed));
        facts
    }
}
