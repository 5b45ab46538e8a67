//! A machine's disk and network layout, and its validation against the machine's hardware.

use std::collections::BTreeSet;
use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use serde::de::IntoDeserializer;
use serde::de::value::Error as ParseError;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Devices, Disk, HardwareInventory, Mac};

/// Minimum size of a disk that an installation uses.
pub const MIN_DISK_BYTES: u64 = 4 << 30;
const MAX_DATA_DISKS: usize = 32;
const MAX_BOND_PORTS: usize = 7;
/// The C library's resolver uses at most three servers.
const MAX_DNS_SERVERS: usize = 3;
const MAX_NTP_SERVERS: usize = 8;
const MAX_HOST_NAME_BYTES: usize = 253;

/// Disk and network layout. The default is one disk, and the boot interface with the address that DHCP assigned.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = MetalLayout)]
#[non_exhaustive]
pub struct Layout {
    /// Second boot disk, which mirrors the first (RAID 1): its serial number, WWID or path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mirror: Option<String>,
    /// Disks for the data directory. By default, the data directory is on the boot disk.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 32)]
    pub data_disks: Vec<String>,
    /// RAID level of several data disks. Default: `raid1` for two, `raid10` for more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_raid: Option<RaidLevel>,
    /// Interfaces to bond with the boot interface, by MAC address or name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 7)]
    pub bond: Vec<String>,
    /// Bonding mode. Default: `802.3ad`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bond_mode: Option<BondMode>,
    /// VLAN ID of the node's address. Requires `address`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, maximum = 4094)]
    pub vlan: Option<u16>,
    /// Static IPv4 address with its prefix length, such as `10.0.0.7/24`. Default: from DHCP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// Default gateway. Default: from DHCP, or none on a VLAN.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = "ipv4")]
    pub gateway: Option<Ipv4Addr>,
    /// DNS servers. Default: from DHCP.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>, max_items = 3)]
    pub dns: Vec<Ipv4Addr>,
    /// NTP servers. Default: from the kernel arguments or DHCP, else Debian's pool.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 8)]
    pub ntp: Vec<String>,
    /// Console of the installed system, such as `ttyS1,115200`. Default: the installer's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub console: Option<String>,
}

/// RAID level of the data disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RaidLevel {
    /// Striped, without redundancy.
    Raid0,
    /// Mirrored on every disk.
    Raid1,
    /// Striped, with two copies of each block.
    Raid10,
}

/// Linux bonding mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum BondMode {
    /// LACP. The switch must also be configured for it.
    #[default]
    #[serde(rename = "802.3ad")]
    Lacp,
    /// One port at a time. Works with any switch.
    ActiveBackup,
    /// Static link aggregation.
    BalanceXor,
}

// `Display` and `FromStr` of the two enums go through serde, so that their names are defined only once. The
// names are also those that the kernel uses.

impl fmt::Display for RaidLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl FromStr for RaidLevel {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        Self::deserialize(text.into_deserializer())
    }
}

impl fmt::Display for BondMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl FromStr for BondMode {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        Self::deserialize(text.into_deserializer())
    }
}

/// Why a layout is invalid, or does not fit a machine.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct LayoutError(String);

fn require(condition: bool, message: impl Into<String>) -> Result<(), LayoutError> {
    if condition {
        Ok(())
    } else {
        Err(LayoutError(message.into()))
    }
}

/// Parses `IP/PREFIX` into an address and its netmask. Returns `None` unless the address is a unicast host
/// address. In a /31 network, both addresses are host addresses.
fn parse_address(text: &str) -> Option<(Ipv4Addr, u32)> {
    let (address, length) = text.split_once('/')?;
    let address: Ipv4Addr = address.parse().ok()?;
    // Comparing the text rejects spellings that `parse` would accept, such as `+8` and `08`.
    let length = (1..=31_u32).find(|candidate| candidate.to_string() == length)?;
    let mask = u32::MAX << (32 - length);
    let host = address.to_bits() & !mask;
    let is_network_or_broadcast = host == 0 || host == !mask;
    let is_host = length == 31 || !is_network_or_broadcast;
    // This excludes 0.0.0.0/8, loopback, multicast and the reserved range above it.
    let is_unicast = matches!(address.octets()[0], 1..=126 | 128..=223);
    (is_host && is_unicast).then_some((address, mask))
}

fn is_host_name(text: &str) -> bool {
    text.len() <= MAX_HOST_NAME_BYTES
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || ".-".contains(c))
}

/// Accepts `tty0`, or a serial port as `ttyS<PORT>[,<SPEED>[n8]]`.
fn is_console(text: &str) -> bool {
    if text == "tty0" {
        return true;
    }
    // The speed is optional, so a valid speed stands in for a missing one.
    let (device, speed) = text.split_once(',').unwrap_or((text, "115200"));
    let is_serial = (0..32).any(|port| device == format!("ttyS{port}"));
    let speed = speed.strip_suffix("n8").unwrap_or(speed);
    is_serial && ["9600", "19200", "38400", "57600", "115200"].contains(&speed)
}

impl Layout {
    /// Returns whether no setting differs from the default.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// The static address, without its prefix length.
    #[must_use]
    pub fn ip(&self) -> Option<Ipv4Addr> {
        let (address, _mask) = parse_address(self.address.as_deref()?)?;
        Some(address)
    }

    /// The RAID level of the data disks, if there are several.
    #[must_use]
    pub fn data_level(&self) -> Option<RaidLevel> {
        match self.data_disks.len() {
            0 | 1 => None,
            2 => Some(self.data_raid.unwrap_or(RaidLevel::Raid1)),
            _ => Some(self.data_raid.unwrap_or(RaidLevel::Raid10)),
        }
    }

    /// Every disk that the installation overwrites: `boot_disk`, its mirror, and then the data disks.
    #[must_use]
    pub fn disks(&self, boot_disk: &str) -> Vec<String> {
        let others = self.mirror.iter().chain(&self.data_disks).cloned();
        std::iter::once(boot_disk.to_owned()).chain(others).collect()
    }

    /// Checks the settings that do not depend on the hardware, and reports the first invalid one.
    ///
    /// A layout that passes is safe to write into shell variables and kernel arguments, except for its disks
    /// and bond ports, which [`Layout::resolve`] checks.
    pub fn validate(&self) -> Result<(), LayoutError> {
        for (count, limit, description) in [
            (self.data_disks.len(), MAX_DATA_DISKS, "data disks"),
            (self.bond.len(), MAX_BOND_PORTS, "further bond ports"),
            (self.dns.len(), MAX_DNS_SERVERS, "DNS servers"),
            (self.ntp.len(), MAX_NTP_SERVERS, "NTP servers"),
        ] {
            require(
                count <= limit,
                format!("a machine has at most {limit} {description}"),
            )?;
        }
        require(
            self.data_raid.is_none() || self.data_disks.len() > 1,
            "a RAID level needs at least two data disks",
        )?;
        require(
            self.bond_mode.is_none() || !self.bond.is_empty(),
            "a bond mode needs an interface to bond with",
        )?;
        for server in &self.ntp {
            require(
                is_host_name(server),
                format!("NTP server `{server}` is not a host name or an IPv4 address"),
            )?;
        }
        if let Some(console) = &self.console {
            require(
                is_console(console),
                format!("console `{console}` is neither `tty0` nor a serial port such as `ttyS1,115200`"),
            )?;
        }
        self.validate_address()
    }

    fn validate_address(&self) -> Result<(), LayoutError> {
        require(
            self.vlan.is_none_or(|id| (1..=4094).contains(&id)),
            "a VLAN ID is between 1 and 4094",
        )?;
        let Some(text) = &self.address else {
            require(
                self.vlan.is_none(),
                "a VLAN needs a static address, because the DHCP lease belongs to the untagged network",
            )?;
            return require(self.gateway.is_none(), "a gateway needs a static address");
        };
        let (address, mask) = parse_address(text).ok_or_else(|| {
            LayoutError(format!(
                "`{text}` is not a host address with a prefix length, such as `10.0.0.7/24`"
            ))
        })?;
        let Some(gateway) = self.gateway else {
            return Ok(());
        };
        let is_in_network = gateway.to_bits() & mask == address.to_bits() & mask;
        require(
            gateway != address && is_in_network,
            format!("gateway {gateway} is not another host in the network of {text}"),
        )
    }

    /// Validates the layout for a machine whose boot disk has the serial number `boot_disk` and whose boot
    /// interface is `boot_mac`. The result identifies disks by serial number and interfaces by MAC address.
    ///
    /// # Errors
    /// Fails if a setting is invalid, or a device is missing, too small or listed twice.
    pub fn resolve(
        &self,
        boot_disk: &str,
        boot_mac: &Mac,
        facts: &HardwareInventory,
        devices: &Devices,
    ) -> Result<Self, LayoutError> {
        self.validate()?;

        // Replace each identifier with the device's stable name.
        let stable_disk_name = |id: &str| usable_disk(id, facts, devices).map(|disk| disk.serial.clone());
        let mut resolved = self.clone();
        if let Some(id) = &mut resolved.mirror {
            *id = stable_disk_name(id.as_str())?;
        }
        for id in &mut resolved.data_disks {
            *id = stable_disk_name(id.as_str())?;
        }
        for id in &mut resolved.bond {
            *id = interface(id, devices)?.with_colons();
        }

        // Different identifiers can name the same device, so duplicates show only now.
        let mut used_disks = BTreeSet::new();
        for serial in resolved.disks(boot_disk) {
            let is_first_use = used_disks.insert(serial.clone());
            require(is_first_use, format!("disk `{serial}` is named twice"))?;
        }
        let mut used_ports = BTreeSet::from([boot_mac.with_colons()]);
        for port in &resolved.bond {
            let is_first_use = used_ports.insert(port.clone());
            require(
                is_first_use,
                format!("interface {port} is in the bond twice; the boot interface is always part of it"),
            )?;
        }
        Ok(resolved)
    }
}

/// Returns the disk with this serial number, WWID or path.
///
/// # Errors
/// Fails if there is no such disk of at least [`MIN_DISK_BYTES`]. The message lists the usable disks.
pub fn usable_disk<'a>(
    id: &str,
    facts: &'a HardwareInventory,
    devices: &Devices,
) -> Result<&'a Disk, LayoutError> {
    let is_usable = |disk: &&Disk| !disk.serial.is_empty() && disk.size_bytes >= MIN_DISK_BYTES;
    let usable: Vec<&Disk> = facts.disks.iter().filter(is_usable).collect();
    let serial = devices.serial_of(id, facts);
    if let Some(disk) = usable.iter().copied().find(|disk| disk.serial == serial) {
        return Ok(disk);
    }
    let available: Vec<&str> = usable.iter().map(|disk| disk.serial.as_str()).collect();
    Err(LayoutError(format!(
        "there is no disk `{id}` of {} GiB or more; available disks: {}",
        MIN_DISK_BYTES >> 30,
        available.join(", ")
    )))
}

/// Returns the MAC address of the interface with this name or MAC address.
///
/// # Errors
/// Fails if there is no such interface. The message lists the available ones.
pub fn interface<'a>(id: &str, devices: &'a Devices) -> Result<&'a Mac, LayoutError> {
    let id_as_mac = id.parse::<Mac>().ok();
    for nic in &devices.interfaces {
        if nic.name == id || id_as_mac.as_ref() == Some(&nic.mac) {
            return Ok(&nic.mac);
        }
    }
    let available: Vec<String> = devices
        .interfaces
        .iter()
        .map(|nic| format!("{} ({})", nic.name, nic.mac))
        .collect();
    Err(LayoutError(format!(
        "there is no interface `{id}`; available interfaces: {}",
        available.join(", ")
    )))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Resolves a layout for a machine that boots from disk `A` and `eth0`. Each disk's serial number is its
    /// kernel name in upper case.
    fn resolve(layout: Value) -> Result<Layout, LayoutError> {
        let disk = |name: &str, gib: u64| Disk {
            name: name.into(),
            serial: name.to_uppercase(),
            size_bytes: gib << 30,
            ..Disk::default()
        };
        let facts = HardwareInventory {
            disks: vec![
                disk("a", 8),
                disk("b", 8),
                disk("c", 8),
                disk("d", 8),
                disk("small", 1),
            ],
            ..HardwareInventory::default()
        };
        let devices = json!({
            "disks": [{"name": "b", "wwid": "naa.5b"}, {"name": "c", "path": "pci-0000:00:1f.2-3"}],
            "interfaces": [{"name": "eth0", "mac": "020000000000"}, {"name": "eth1", "mac": "020000000001"}],
        });
        let machine = "020000000000".parse().unwrap();
        let devices = serde_json::from_value(devices).unwrap();
        serde_json::from_value::<Layout>(layout)
            .unwrap()
            .resolve("A", &machine, &facts, &devices)
    }

    #[test]
    fn devices_are_resolved_to_stable_names() {
        let layout = resolve(json!({
            "mirror": "naa.5b", "data_disks": ["pci-0000:00:1f.2-3", "D"], "bond": ["eth1"], "vlan": 7,
            "address": "10.0.0.7/24", "gateway": "10.0.0.1", "ntp": ["ntp.example.com"], "console": "ttyS1,115200n8",
        }))
        .unwrap();
        assert_eq!(layout.disks("A"), ["A", "B", "C", "D"]);
        assert_eq!(layout.bond, ["02:00:00:00:00:01"]);
        assert_eq!(layout.data_level(), Some(RaidLevel::Raid1));
        assert_eq!(layout.ip(), Some(Ipv4Addr::new(10, 0, 0, 7)));
        let three_disks = resolve(json!({"data_disks": ["B", "C", "D"]})).unwrap();
        assert_eq!(three_disks.data_level(), Some(RaidLevel::Raid10));
        assert!(resolve(json!({})).unwrap().is_default());
    }

    #[test]
    fn an_invalid_layout_is_explained() {
        for (layout, expected) in [
            (json!({"mirror": "A"}), "`A` is named twice"),
            (
                json!({"mirror": "B", "data_disks": ["naa.5b"]}),
                "`B` is named twice",
            ),
            (json!({"mirror": "SMALL"}), "available disks: A, B, C, D"),
            (json!({"mirror": ""}), "no disk ``"),
            (json!({"mirror": "b"}), "no disk `b`"),
            (json!({"data_disks": vec!["B"; 33]}), "at most 32"),
            (
                json!({"data_disks": ["B"], "data_raid": "raid0"}),
                "two data disks",
            ),
            (json!({"bond": ["eth0"]}), "in the bond twice"),
            (json!({"bond": ["eth9"]}), "eth1 (02-00-00-00-00-01)"),
            (json!({"bond_mode": "active-backup"}), "to bond with"),
            (json!({"vlan": 7}), "needs a static address"),
            (
                json!({"vlan": 4095, "address": "10.0.0.7/24"}),
                "between 1 and 4094",
            ),
            (json!({"gateway": "10.0.0.1"}), "needs a static address"),
            (
                json!({"address": "10.0.0.7/24", "gateway": "10.0.1.1"}),
                "in the network",
            ),
            (json!({"address": "10.0.0.7"}), "prefix length"),
            (json!({"address": "10.0.0.7/+8"}), "prefix length"),
            (json!({"address": "10.0.0.0/24"}), "host address"),
            (json!({"address": "224.0.0.7/24"}), "host address"),
            (json!({"ntp": ["a'; reboot"]}), "not a host name"),
            (json!({"console": "ttyS1 init=/bin/sh"}), "serial port"),
        ] {
            let error = resolve(layout.clone()).unwrap_err().to_string();
            assert!(error.contains(expected), "{layout}: {error}");
        }
    }

    #[test]
    fn modes_and_levels_have_the_kernels_names() {
        for name in ["802.3ad", "active-backup", "balance-xor"] {
            assert_eq!(name.parse::<BondMode>().unwrap().to_string(), name);
        }
        assert_eq!("raid10".parse::<RaidLevel>().unwrap().to_string(), "raid10");
        let error = "raid5".parse::<RaidLevel>().unwrap_err().to_string();
        assert!(error.contains("`raid0`, `raid1`, `raid10`"), "{error}");
    }
}
