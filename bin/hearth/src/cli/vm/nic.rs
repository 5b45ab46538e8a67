//! Arguments of `hearth vm nic`, and the NIC options of `hearth vm create`.

use std::net::{Ipv4Addr, Ipv6Addr};

use clap::{Args, Subcommand};
use plasmavmc_client::hardware::NicModel;
use plasmavmc_client::nics::{AllowedAddress, NicCreate};

use super::hardware::nic_model;
use crate::cli::wait::Wait;

const PRIMARY_INDEX: u8 = 0;
/// Units with their bits per second, largest first.
const RATE_UNITS: [(&str, u64); 4] = [
    ("Gbit", 1_000_000_000),
    ("Mbit", 1_000_000),
    ("kbit", 1000),
    ("bit", 1),
];

#[derive(Subcommand)]
pub(crate) enum Nic {
    /// List a VM's NICs
    List { vm: String },
    /// Show a NIC
    Show { vm: String, index: u8 },
    /// Add a NIC; a running guest gets it by hot-plug
    Add {
        vm: String,
        /// Network (default: the network that all projects share)
        #[arg(long)]
        network: Option<String>,
        /// Number of the NIC, 1 to 7 (default: the lowest free one)
        #[arg(long, value_name = "N")]
        index: Option<u8>,
        /// IPv4 address (default: a free one)
        #[arg(long, value_name = "IP")]
        address: Option<Ipv4Addr>,
        /// IPv6 address from a static range of a bridged network
        #[arg(long, value_name = "IP")]
        ipv6_address: Option<Ipv6Addr>,
        /// MAC address (default: a generated one)
        #[arg(long)]
        mac: Option<String>,
        #[command(flatten)]
        options: NicOptions,
        #[command(flatten)]
        wait: Wait,
    },
    /// Change a NIC; a list that is given replaces the present one
    Update {
        vm: String,
        index: u8,
        #[command(flatten)]
        addressing: NicAddressing,
        #[command(flatten)]
        options: NicOptions,
        /// Remove all allowed addresses
        #[arg(long, conflicts_with = "allow_address")]
        clear_allowed_addresses: bool,
        /// Remove all VLANs of its trunk
        #[arg(long, conflicts_with = "trunk_vlan")]
        clear_trunk_vlans: bool,
        #[command(flatten)]
        wait: Wait,
    },
    /// Remove a secondary NIC; a running guest loses it by hot-unplug
    Remove {
        vm: String,
        index: u8,
        #[command(flatten)]
        wait: Wait,
    },
}

#[derive(Args)]
pub(crate) struct NicAddressing {
    /// Move the NIC to this network; '' is the one that all projects share. Without --address, it gets a free address
    #[arg(long)]
    pub(crate) network: Option<String>,
    /// New IPv4 address
    #[arg(long, value_name = "IP")]
    pub(crate) address: Option<Ipv4Addr>,
    /// New IPv6 address from a static range of a bridged network
    #[arg(long, value_name = "IP")]
    pub(crate) ipv6_address: Option<Ipv6Addr>,
    /// New MAC address; '' selects a generated one
    #[arg(long)]
    pub(crate) mac: Option<String>,
}

#[derive(Args)]
pub(crate) struct NicOptions {
    /// Security group (repeatable)
    #[arg(long)]
    pub(crate) security_group: Vec<String>,
    /// Also allow this virtual IP or routed range, optionally with a virtual MAC address (repeatable)
    #[arg(long, value_name = "IP|CIDR[@MAC]", value_parser = parse_allowed_address)]
    pub(crate) allow_address: Vec<AllowedAddress>,
    /// MTU that DHCP announces, 1280 to 9000; 0 for that of the network
    #[arg(long)]
    pub(crate) mtu: Option<u16>,
    /// Limit the traffic to the guest, such as 100Mbit; `none` for no limit
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    pub(crate) ingress_limit: Option<u64>,
    /// Limit the traffic from the guest
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    pub(crate) egress_limit: Option<u64>,
    /// On a bridged network, pass tagged frames of these VLANs unfiltered, such as 10,20
    #[arg(long, value_name = "IDS", value_delimiter = ',')]
    pub(crate) trunk_vlan: Vec<u16>,
    /// On a bridged network, turn anti-spoofing and security groups off
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) unfiltered: Option<bool>,
    /// Model of the card (default: the VM's --nic-model)
    #[arg(long, ignore_case = true, value_parser = nic_model())]
    pub(crate) model: Option<NicModel>,
    /// PCI address, after which Linux names the interface, such as 00:12.0; '' lets the node choose
    #[arg(long, value_name = "BUS:SLOT.0")]
    pub(crate) pci_address: Option<String>,
    /// Boot from the network, at this place among the boot indexes of the disks, 1 to 255; 0 turns that off
    #[arg(long, value_name = "N")]
    pub(crate) boot_index: Option<u8>,
}

#[derive(Args)]
pub(crate) struct CreateNics {
    /// IPv4 address of the primary NIC (default: a free one)
    #[arg(long, value_name = "IP")]
    address: Option<Ipv4Addr>,
    /// MAC address of the primary NIC (default: a generated one)
    #[arg(long)]
    mac: Option<String>,
    /// A further NIC, with the options of `hearth vm nic add`: network=back,address=10.0.0.5 (repeatable; index=0 configures
    /// the primary NIC)
    #[arg(long, value_name = "KEY=VALUE,...", value_parser = parse_nic)]
    nic: Vec<NicCreate>,
}

impl CreateNics {
    /// Returns the `nics` of the create request. `--address` and `--mac` are merged into a `--nic index=0`
    /// entry that sets neither. If that entry sets one, the primary NIC is sent twice and the server rejects
    /// the request.
    pub(crate) fn into_requests(mut self) -> Vec<NicCreate> {
        if self.address.is_none() && self.mac.is_none() {
            return self.nic;
        }
        let is_mergeable_primary =
            |nic: &NicCreate| nic.index == Some(PRIMARY_INDEX) && nic.address.is_none() && nic.mac.is_none();
        let primary_position = self.nic.iter().position(is_mergeable_primary);
        let mut primary = match primary_position {
            Some(position) => self.nic.remove(position),
            None => NicCreate::default(),
        };
        primary.index = Some(PRIMARY_INDEX);
        primary.address = self.address;
        primary.mac = self.mac;
        self.nic.insert(0, primary);
        self.nic
    }
}

fn parse_allowed_address(text: &str) -> Result<AllowedAddress, String> {
    match text.split_once('@') {
        None => Ok(AllowedAddress::new(text.to_owned(), None)),
        Some((_, "")) => Err("the MAC address after `@` is missing".to_owned()),
        Some((address, mac)) => Ok(AllowedAddress::new(address.to_owned(), Some(mac.to_owned()))),
    }
}

/// Parses a rate into bits per second; 0 means no limit. The unit is required, because other tools count in
/// bytes.
fn parse_rate(text: &str) -> Result<u64, String> {
    if matches!(text, "none" | "0") {
        return Ok(0);
    }
    let lowercase = text.to_ascii_lowercase();
    let rate = lowercase.strip_suffix("/s").unwrap_or(&lowercase);
    for (unit, factor) in RATE_UNITS {
        if let Some(digits) = rate.strip_suffix(&unit.to_ascii_lowercase())
            && let Ok(number) = digits.parse::<u64>()
            && let Some(bits_per_second) = number.checked_mul(factor)
        {
            return Ok(bits_per_second);
        }
    }
    Err("write a whole number with kbit, Mbit or Gbit, such as 100Mbit, or `none`".to_owned())
}

/// Formats a rate in the largest unit that divides it evenly.
pub(crate) fn format_rate(bits_per_second: u64) -> String {
    let mut units = RATE_UNITS.into_iter();
    let (unit, factor) = units
        .find(|(_, factor)| bits_per_second.is_multiple_of(*factor))
        .unwrap_or(("bit", 1));
    format!("{}{unit}", bits_per_second / factor)
}

/// Parses the `KEY=VALUE` items of `--nic`. An item without `=` names the network.
fn parse_nic(text: &str) -> Result<NicCreate, String> {
    let mut nic = NicCreate::default();
    let mut unfiltered = None;
    // An empty `text` has no items, which leaves the default: a NIC in the network that all projects share.
    for item in text.split_terminator(',') {
        let (key, value) = item.split_once('=').unwrap_or(("network", item));
        set_nic_option(&mut nic, &mut unfiltered, key, value)
            .map_err(|reason| format!("`{key}`: {reason}"))?;
    }
    nic.unfiltered = unfiltered.unwrap_or(false);
    Ok(nic)
}

/// Applies one item of `--nic`. `nic.unfiltered` is a plain `bool`, which cannot show that its key was
/// already given, so that value is collected in `unfiltered` instead.
fn set_nic_option(
    nic: &mut NicCreate,
    unfiltered: &mut Option<bool>,
    key: &str,
    value: &str,
) -> Result<(), String> {
    match key {
        "network" => set_once(&mut nic.network, value.parse::<String>())?,
        "index" => set_once(&mut nic.index, value.parse::<u8>())?,
        "address" => set_once(&mut nic.address, value.parse::<Ipv4Addr>())?,
        "ipv6-address" => set_once(&mut nic.ipv6_address, value.parse::<Ipv6Addr>())?,
        "unfiltered" => set_once(unfiltered, value.parse::<bool>())?,
        "trunk-vlan" => {
            let vlan = value.parse::<u16>().map_err(|error| error.to_string())?;
            nic.trunk_vlans.push(vlan);
        }
        "mac" => set_once(&mut nic.mac, value.parse::<String>())?,
        "mtu" => set_once(&mut nic.mtu, value.parse::<u16>())?,
        "ingress-limit" => set_once(&mut nic.ingress_bits_per_second, parse_rate(value))?,
        "egress-limit" => set_once(&mut nic.egress_bits_per_second, parse_rate(value))?,
        "model" => set_once(
            &mut nic.model,
            serde_json::from_value(value.to_lowercase().into()),
        )?,
        "pci-address" => set_once(&mut nic.pci_address, value.parse::<String>())?,
        "boot-index" => set_once(&mut nic.boot_index, value.parse::<u8>())?,
        "security-group" => nic.security_groups.push(value.to_owned()),
        "allow-address" => nic.allowed_addresses.push(parse_allowed_address(value)?),
        _ => {
            let message = "unknown key; use network, index, address, mac, security-group, allow-address, \
                           mtu, ingress-limit, egress-limit, ipv6-address, trunk-vlan, unfiltered, \
                           model, pci-address or boot-index";
            return Err(message.to_owned());
        }
    }
    Ok(())
}

fn set_once<T>(field: &mut Option<T>, parsed: Result<T, impl ToString>) -> Result<(), String> {
    let value = parsed.map_err(|error| error.to_string())?;
    let previous = field.replace(value);
    if previous.is_some() {
        return Err("it is given twice".to_owned());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_need_a_unit_in_bits() {
        assert_eq!(
            [parse_rate("100Mbit"), parse_rate("1gbit/s"), parse_rate("none")],
            [Ok(100_000_000), Ok(1_000_000_000), Ok(0)]
        );
        for bad in ["", "100", "100MB", "1.5Gbit", "-1Mbit", "99999999999999Gbit"] {
            assert!(parse_rate(bad).is_err(), "{bad}");
        }
        assert_eq!(
            [format_rate(1_500_000_000), format_rate(64_001)],
            ["1500Mbit", "64001bit"]
        );
    }

    #[test]
    fn nic_option_accepts_only_known_keys_and_valid_values() {
        let parsed = parse_nic(
            "back,security-group=a,security-group=b,allow-address=10.0.0.9@00:00:5e:00:01:01,egress-limit=1Mbit",
        );
        assert_eq!(
            serde_json::json!(parsed.unwrap()),
            serde_json::json!({
                "network": "back", "security_groups": ["a", "b"], "egress_bits_per_second": 1_000_000,
                "allowed_addresses": [{"address": "10.0.0.9", "mac": "00:00:5e:00:01:01"}],
            })
        );
        for bad in [
            "ip=10.0.0.5",
            "network=a,network=b",
            "mtu=big",
            "address=10.0.0",
            "a,,b",
        ] {
            assert!(parse_nic(bad).is_err(), "{bad}");
        }
    }
}
