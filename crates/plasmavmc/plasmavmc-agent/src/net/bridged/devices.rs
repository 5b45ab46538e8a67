//! The devices between a guest's tap and the host's bridge.
//!
//! ```text
//! tap ── filter bridge ── [VLAN device ──] inner veth ══ outer veth ── host bridge
//! ```
//!
//! Only the filter bridge passes its frames to conntrack and the IP rules (br_netfilter), so the host's own
//! bridge is unchanged. Frames cross the host bridge with their VLAN tag, so a VLAN needs no change of the
//! uplink.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::net::error::NetError;
use crate::net::ip;
use crate::net::kernel::Fact;
use crate::net::sysctl::{read_sysctl, write_sysctl};

const ETHERNET_MTU: u16 = 1500;

/// The names of a port's devices. `layout::is_managed` must recognize their format.
#[derive(Debug)]
pub(super) struct Devices {
    pub(super) filter_bridge: String,
    pub(super) inner: String,
    outer: String,
    vlan_device: String,
}

impl Devices {
    pub(super) fn of(tap: &str) -> Self {
        let id = hex::encode(ip::digest::<6>(tap));
        Self {
            filter_bridge: format!("hbf{id}"),
            inner: format!("hbi{id}"),
            outer: format!("hbo{id}"),
            vlan_device: format!("hbv{id}"),
        }
    }

    /// Returns the filter bridge's port towards the LAN.
    pub(super) fn lan_port(&self, vlan: Option<u16>) -> &str {
        if vlan.is_some() {
            &self.vlan_device
        } else {
            &self.inner
        }
    }

    /// Creates the missing devices, connects the tap to the host's `bridge`, and returns that bridge's MTU.
    /// The port's firewall rules must already be in place.
    pub(super) async fn connect(
        &self,
        tap: &str,
        bridge: &str,
        vlan: Option<u16>,
        trunk: &BTreeSet<u16>,
    ) -> Result<u16, NetError> {
        let Self {
            filter_bridge,
            inner,
            outer,
            vlan_device,
        } = self;
        let bridge_link = host_bridge(bridge).await?;
        let mtu = bridge_link["mtu"]
            .as_u64()
            .and_then(|mtu| u16::try_from(mtu).ok());
        let mtu = mtu.unwrap_or(ETHERNET_MTU);

        let mut create = String::new();
        if !ip::exists(filter_bridge) {
            create += &format!(
                "link add name {filter_bridge} type bridge nf_call_iptables 1 nf_call_ip6tables 1 mcast_snooping 0\n"
            );
        }
        if !ip::exists(inner) {
            // A bridge without a fixed MAC address adopts the lowest address among its ports. Give the veth a
            // high address, so that the host's bridge does not adopt it.
            let [a, b, c, d] = ip::digest(tap);
            let mac = format!("fe:ff:{a:02x}:{b:02x}:{c:02x}:{d:02x}");
            create += &format!(
                "link add name {inner} mtu {mtu} type veth peer name {outer} address {mac} mtu {mtu}\n"
            );
        }
        if let Some(vlan) = vlan
            && !ip::exists(vlan_device)
        {
            create += &format!("link add link {inner} name {vlan_device} type vlan id {vlan}\n");
        }
        ip::batch(&create).await?;

        // These devices only pass frames on, so the host must not speak IPv6 on them.
        let lan_port = self.lan_port(vlan);
        for device in [tap, filter_bridge, inner, outer, lan_port] {
            let setting = format!("net/ipv6/conf/{device}/disable_ipv6");
            if read_sysctl(&setting).is_some() {
                write_sysctl(&setting, "1")?;
            }
        }
        // Without `arp off`, the host would answer for its own addresses on these devices too.
        ip::batch(&format!(
            "link set dev {filter_bridge} arp off up type bridge nf_call_iptables 1 nf_call_ip6tables 1\n\
             link set dev {inner} arp off up\n\
             link set dev {lan_port} master {filter_bridge} up\n\
             link set dev {tap} mtu {mtu} master {filter_bridge} up\n\
             link set dev {outer} master {bridge} up\n"
        ))
        .await?;

        // A bridge that filters VLANs must be told which tags the outer veth may carry. Its default VLAN is
        // left out of the trunk, so that it stays untagged. VLANs that the port no longer has are not removed
        // here; the port's rules drop their frames.
        let settings = &bridge_link["linkinfo"]["info_data"];
        if settings["vlan_filtering"] == 1 {
            let default_vlan = &settings["vlan_default_pvid"];
            let tagged_trunk = trunk.iter().filter(|id| *default_vlan != **id);
            let vlan_ids = vlan.iter().chain(tagged_trunk);
            let lines: Vec<String> = vlan_ids
                .map(|id| format!("vlan add dev {outer} vid {id}\n"))
                .collect();
            ip::run("bridge -batch -", &lines.concat()).await?;
        }
        Ok(mtu)
    }

    /// Passes the filter bridge's IPv6 traffic to the security groups. Older agent versions created the
    /// bridge without this setting.
    pub(super) async fn filter_ipv6(&self) -> Result<(), NetError> {
        if !ip::exists(&self.filter_bridge) {
            return Ok(());
        }
        ip::batch(&format!(
            "link set dev {} type bridge nf_call_ip6tables 1\n",
            self.filter_bridge
        ))
        .await
    }

    /// Returns the kernel state that [`Self::connect`] establishes.
    pub(super) fn facts(&self, tap: &str, bridge: &str, vlan: Option<u16>) -> Vec<Fact> {
        let filter_bridge = self.filter_bridge.as_str();
        let lan_port = self.lan_port(vlan);
        let up = [tap, filter_bridge, &self.inner, &self.outer, lan_port]
            .map(|device| Fact::Up(device.to_owned()));
        let members = [
            (tap, filter_bridge),
            (lan_port, filter_bridge),
            (&self.outer, bridge),
        ];
        let members =
            members.map(|(device, bridge)| Fact::Master(device.to_owned(), Some(bridge.to_owned())));
        up.into_iter()
            .chain(members)
            .chain([Fact::CallsFirewall(self.filter_bridge.clone())])
            .collect()
    }

    pub(super) async fn delete(&self) -> Result<(), NetError> {
        // Deleting the veth also deletes its peer and the VLAN device.
        ip::delete(&[&self.inner, &self.filter_bridge]).await
    }
}

/// Returns the `ip link` details of a host bridge. Fails if the device is missing or is not a bridge.
pub(super) async fn host_bridge(name: &str) -> Result<Value, NetError> {
    match ip::link(name).await? {
        Some(link) if link["linkinfo"]["info_kind"] == "bridge" => Ok(link),
        Some(_) => Err(NetError::Host(format!(
            "`{name}` is not a Linux bridge; offer it with --uplink"
        ))),
        None => Err(NetError::Host(format!("the node has no bridge `{name}`"))),
    }
}

/// Loads br_netfilter, without which security groups would not see bridged traffic.
pub(super) async fn require_br_netfilter() -> Result<(), NetError> {
    if read_sysctl("net/bridge/bridge-nf-call-iptables").is_some() {
        return Ok(());
    }
    ip::run("modprobe br_netfilter", "").await.map_err(|error| {
        error.explain_refusal(|error| {
            format!("security groups need the kernel module br_netfilter; load it on the node ({error})")
        })
    })?;
    // By default the module passes the frames of all bridges to the host's firewall, whose rules do not
    // expect them.
    for family in ["iptables", "ip6tables", "arptables"] {
        write_sysctl(&format!("net/bridge/bridge-nf-call-{family}"), "0")?;
    }
    Ok(())
}

/// Checks that the kernel has 802.1Q devices.
/// It creates and deletes a test device, whose name is derived from the node's name.
pub(super) async fn require_vlans(node: &str) -> Result<(), NetError> {
    let Devices {
        inner,
        outer,
        vlan_device,
        ..
    } = Devices::of(node);
    ip::delete(&[&inner]).await?;
    ip::batch(&format!("link add name {inner} type veth peer name {outer}\n")).await?;
    let created = ip::batch(&format!(
        "link add link {inner} name {vlan_device} type vlan id 1\n"
    ))
    .await;
    ip::delete(&[&inner]).await?;
    created.map_err(|error| {
        error.explain_refusal(|error| format!("VLANs need the kernel module 8021q: {error}"))
    })
}
