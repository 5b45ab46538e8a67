//! The per-NIC settings of a port, and the names of a VM's ports. A port is the host's side of one NIC.

use ipnet::Ipv4Net;
use plasmavmc_client::agent::Nic;
use plasmavmc_core::bridged_port::BridgedOptions;
use plasmavmc_core::nic::{AddressRange, MAX_NICS, MTU_RANGE, MacAddress};
use plasmavmc_hypervisor::MachineId;

use super::error::NetError;
use super::guest::parse_mac;
use super::shaping::Rates;

/// The validated settings of a NIC besides its network and addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PortOptions {
    /// The NIC's number. Only NIC 0 gets a default route.
    pub(crate) index: u8,
    /// Distinguishes NICs that have had the same index at different times.
    pub(crate) serial: u64,
    /// Additional allowed source addresses: virtual IPs (/32) and routed ranges.
    pub(crate) allowed: Vec<Ipv4Net>,
    /// Additional allowed source MAC addresses.
    pub(crate) allowed_macs: Vec<[u8; 6]>,
    /// Address ranges that belong to the NIC's private network in addition to its subnet.
    pub(crate) secondary_ranges: Vec<Ipv4Net>,
    /// The NIC's MTU, or its network's MTU if the NIC sets none.
    pub(crate) mtu: Option<u16>,
    /// Limit of the traffic to the guest; 0 for none.
    pub(crate) ingress_bits_per_second: u64,
    /// Limit of the traffic from the guest; 0 for none.
    pub(crate) egress_bits_per_second: u64,
    pub(crate) bridged: BridgedOptions,
}

/// A summary of one NIC. Each port of a VM has the summaries of all the VM's NICs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NicSummary {
    pub(crate) index: u32,
    pub(crate) mac: String,
    /// The number of its private network; 0 for the shared network.
    pub(crate) network: u16,
    pub(crate) address: Ipv4Net,
    pub(crate) has_ipv6: bool,
    /// The static addresses of a bridged NIC, which the guest does not get from DHCP.
    pub(crate) static_addresses: Vec<std::net::IpAddr>,
}

impl NicSummary {
    /// Returns `None` if the NIC is invalid. The NIC's own port reports that error.
    pub(super) fn from_nic(nic: &Nic) -> Option<Self> {
        let mut static_addresses = Vec::new();
        if nic.static_ipv4
            && let Ok(address) = nic.address.parse()
        {
            static_addresses.push(address);
        }
        if let Ok(address) = nic.static_ipv6.parse() {
            static_addresses.push(address);
        }
        let address = nic.address.parse().ok()?;
        let prefix_length = nic.prefix_length.try_into().ok()?;
        Some(Self {
            index: nic.index,
            mac: nic.mac.parse::<MacAddress>().ok()?.to_string(),
            network: nic.network.try_into().ok()?,
            address: Ipv4Net::new(address, prefix_length).ok()?,
            has_ipv6: !nic.ipv6_address.is_empty(),
            static_addresses,
        })
    }
}

impl PortOptions {
    pub(super) const fn rates(&self) -> Rates {
        Rates {
            to_guest: self.ingress_bits_per_second,
            from_guest: self.egress_bits_per_second,
        }
    }

    /// Whether the port needs routes besides those for its own address and subnet.
    pub(super) const fn has_routes(&self) -> bool {
        !(self.allowed.is_empty() && self.secondary_ranges.is_empty())
    }

    pub(super) fn from_nic(nic: &Nic) -> Result<Self, NetError> {
        let invalid = |what: &str, value: &str| NetError::Invalid(format!("{what} `{value}`"));
        let parse_range = |text: &String| {
            let parsed = text.parse().map(AddressRange::net);
            parsed.map_err(|_| invalid("address range", text))
        };

        let mut allowed_macs = Vec::new();
        for entry in nic.allowed_addresses.iter().filter(|entry| !entry.mac.is_empty()) {
            let mac = parse_mac(&entry.mac).ok_or_else(|| invalid("MAC address", &entry.mac))?;
            allowed_macs.push(mac);
        }
        allowed_macs.sort_unstable();
        allowed_macs.dedup();

        let index = match u8::try_from(nic.index) {
            Ok(index) if index < MAX_NICS => index,
            _ => return Err(invalid("NIC index", &nic.index.to_string())),
        };
        let allowed = nic
            .allowed_addresses
            .iter()
            .map(|entry| parse_range(&entry.range))
            .collect::<Result<_, _>>()?;
        let secondary_ranges = nic
            .secondary_ranges
            .iter()
            .map(parse_range)
            .collect::<Result<_, _>>()?;

        // An MTU of 0 means that none is set.
        let requested_mtu = if nic.mtu > 0 { nic.mtu } else { nic.network_mtu };
        let mtu = match u16::try_from(requested_mtu) {
            Ok(0) => None,
            Ok(mtu) if MTU_RANGE.contains(&mtu) => Some(mtu),
            _ => return Err(invalid("MTU", &requested_mtu.to_string())),
        };

        Ok(Self {
            index,
            serial: nic.serial,
            allowed,
            allowed_macs,
            secondary_ranges,
            mtu,
            ingress_bits_per_second: nic.ingress_bits_per_second,
            egress_bits_per_second: nic.egress_bits_per_second,
            bridged: BridgedOptions {
                static_ipv4: nic.static_ipv4,
                static_ipv6: nic.static_ipv6.parse().ok(),
                trunk_vlans: nic
                    .trunk_vlans
                    .iter()
                    .filter_map(|vlan| u16::try_from(*vlan).ok())
                    .collect(),
                unfiltered: nic.unfiltered,
            },
        })
    }
}

/// The name of the port of NIC `index`, given that of NIC 0.
#[expect(
    clippy::expect_used,
    reason = "at most 60 characters of a valid id, a hyphen, a letter and a digit are a valid id"
)]
pub(crate) fn port_id(primary: &MachineId, index: u8) -> MachineId {
    if index == 0 {
        return primary.clone();
    }
    // The base and the index are cut so that the result stays within the 64 characters of an id.
    MachineId::try_from(format!("{:.60}-n{}", primary.as_str(), index % 10)).expect("a valid id")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nic_with_an_invalid_source_address_or_index_gets_no_port() {
        let is_valid = |change: &dyn Fn(&mut Nic)| {
            let mut nic = Nic::default();
            nic.allowed_addresses.push(Default::default());
            nic.allowed_addresses[0].range = "10.77.1.0/24".to_owned();
            nic.allowed_addresses[0].mac = "02:00:00:00:00:09".to_owned();
            change(&mut nic);
            PortOptions::from_nic(&nic).is_ok()
        };
        assert!(is_valid(&|nic| nic.index = u32::from(MAX_NICS) - 1));
        assert!(!is_valid(&|nic| nic.index = u32::from(MAX_NICS)));
        assert!(!is_valid(&|nic| nic.mtu = 1));
        assert!(!is_valid(&|nic| nic.allowed_addresses[0].range = "any".to_owned()));
        assert!(!is_valid(&|nic| nic.allowed_addresses[0].mac = "any".to_owned()));
        assert!(!is_valid(&|nic| nic.secondary_ranges.push("any".to_owned())));
    }
}
