//! A guest's validated network settings and metadata.
//!
//! A port is the host's side of one NIC. A seed is the NoCloud data from which cloud-init configures a guest.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::str::FromStr;

use plasmavmc_client::agent::{Nic, VmSpec};
use plasmavmc_hypervisor::{MachineId, NicSpec};

use super::error::NetError;
use super::layout;
use super::port::{NicSummary, PortOptions, port_id};

/// Maximum size of user data (EC2 allows 16 KiB; cloud-init reads more).
const MAX_USER_DATA_BYTES: usize = 2 * plasmavmc_core::MAX_USER_DATA_LIMIT;

/// The syntax of the `meta-data` file on a seed drive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Syntax {
    /// Block-style YAML. Some minimal images that users have already imported cannot parse JSON.
    Yaml,
    /// JSON, which is YAML too, and the only form that CirrOS reads.
    Json,
}

/// A guest as one of its ports sees it: the settings of that NIC, and the VM's metadata. A VM with several
/// NICs has one `Guest` for each.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Guest {
    /// The port's id: the VM's id, with a suffix for a secondary NIC.
    pub(crate) id: MachineId,
    pub(crate) vm_id: MachineId,
    /// Set for a restored guest. It replaces the VM's id in cloud-init's instance id.
    pub(crate) restored_uuid: Option<String>,
    /// The number of times that the guest's SSH keys or user data have changed.
    pub(crate) revision: u32,
    /// The guest is still migrating here, so no traffic is routed to it.
    pub(crate) standby: bool,
    /// The MAC address to give to the tap, which is the guest's gateway. With `None`, the tap keeps the MAC
    /// address that the host has chosen.
    pub(crate) gateway_mac: Option<[u8; 6]>,
    pub(crate) hostname: String,
    pub(crate) project: String,
    pub(crate) ssh_keys: Vec<String>,
    pub(crate) user_data: String,
    pub(crate) seed_syntax: Syntax,
    /// A container reads no seed, so it gets no seed drive.
    pub(crate) is_container: bool,
    pub(crate) mac: [u8; 6],
    pub(crate) address: Ipv4Addr,
    pub(crate) prefix: u8,
    pub(crate) gateway: Ipv4Addr,
    pub(crate) search_domain: String,
    /// The number of the NIC's private network; 0 for the network that all projects share.
    pub(crate) network: u16,
    /// Whether the network is bridged. The guest's address is then unspecified until the LAN's DHCP server
    /// assigns one.
    pub(crate) bridged: bool,
    /// Whether the tap has several queues. Only QEMU's q35 guests can use them.
    pub(crate) multiqueue: bool,
    pub(crate) ipv6: Option<Ipv6Addr>,
    pub(crate) options: PortOptions,
    /// The NICs that the guest's network configuration lists: all of them if the VM has several. A single NIC
    /// is listed only if it has a static address or IPv6.
    pub(crate) nics: Vec<NicSummary>,
}

impl Guest {
    /// The port of NIC 0.
    pub(crate) fn from_spec(vm_id: &MachineId, spec: &VmSpec) -> Result<Self, NetError> {
        let nic = spec
            .nic
            .as_ref()
            .ok_or_else(|| NetError::Invalid("it has no network interface".to_owned()))?;
        Self::from_nic(vm_id, spec, nic)
    }

    /// The port of one NIC of a VM. Validates everything that came over the network.
    pub(crate) fn from_nic(vm_id: &MachineId, spec: &VmSpec, nic: &Nic) -> Result<Self, NetError> {
        let options = PortOptions::from_nic(nic)?;
        let address = parse_field("address", &nic.address)?;
        // With QEMU's user-mode network, the control plane assigns no gateway.
        let gateway = if nic.gateway.is_empty() {
            Ipv4Addr::UNSPECIFIED
        } else {
            parse_field("gateway", &nic.gateway)?
        };
        check_metadata(spec, nic)?;
        let mac = parse_mac(&nic.mac).ok_or_else(|| invalid("MAC address", &nic.mac))?;
        let Ok(prefix @ 0..=32) = u8::try_from(nic.prefix_length) else {
            return Err(invalid("prefix length", &nic.prefix_length.to_string()));
        };
        let network = u16::try_from(nic.network).map_err(|_| invalid("network", &nic.network.to_string()))?;
        let ipv6 = if nic.ipv6_address.is_empty() {
            None
        } else {
            Some(parse_field("IPv6 address", &nic.ipv6_address)?)
        };

        // `kvm` is QEMU's q35 machine. It is the default, which an empty name selects.
        let is_q35 = matches!(spec.hypervisor.as_str(), "" | "kvm");
        let bridged = !nic.bridged_network.is_empty();
        let is_primary_nic = options.index == 0;
        // The images that cannot parse JSON look for their seed only on a virtio disk. A seed that is not on
        // a CD-ROM is on such a disk, and must therefore be YAML.
        let is_seed_on_cdrom = is_q35 && !bridged;
        let seed_syntax = if is_seed_on_cdrom {
            Syntax::Json
        } else {
            Syntax::Yaml
        };
        // A gateway's MAC address must survive a migration. For the primary NIC, the migration sends it
        // along, and the receiver sets this field. A secondary NIC's gateway has the same MAC address on
        // every node.
        let gateway_mac = if is_primary_nic {
            None
        } else {
            Some([0xfe, 0x54, 0, 0, 0, options.index])
        };
        Ok(Self {
            id: port_id(vm_id, options.index),
            vm_id: vm_id.clone(),
            restored_uuid: spec.guest_uuid.clone(),
            multiqueue: is_primary_nic && spec.vcpus > 1 && is_q35,
            revision: spec.guest_data_revision,
            standby: false,
            gateway_mac,
            hostname: spec.hostname.clone(),
            project: spec.project.clone(),
            ssh_keys: spec.ssh_keys.clone(),
            user_data: spec.user_data.clone(),
            seed_syntax,
            is_container: spec.container_image.is_some(),
            mac,
            address,
            prefix,
            gateway,
            search_domain: nic.search_domain.clone(),
            network,
            bridged,
            ipv6,
            options,
            nics: nic_summaries(spec),
        })
    }

    /// Returns cloud-init's `instance-id`. cloud-init applies keys and user data only once per id, so the id
    /// changes with them.
    pub(super) fn instance_id(&self) -> String {
        let uuid = self
            .restored_uuid
            .as_deref()
            .unwrap_or_else(|| self.vm_id.as_str());
        match self.revision {
            0 => uuid.to_owned(),
            revision => format!("{uuid}-{revision}"),
        }
    }

    /// Returns the guest's subnet as network address and prefix length.
    pub(super) fn subnet(&self) -> (Ipv4Addr, u8) {
        (layout::network(self.address, self.prefix), self.prefix)
    }

    pub(crate) fn mac_text(&self) -> String {
        self.mac.map(|b| format!("{b:02x}")).join(":")
    }
}

fn invalid(field: &str, value: &str) -> NetError {
    NetError::Invalid(format!("{field} `{value}`"))
}

fn parse_field<T: FromStr>(field: &str, text: &str) -> Result<T, NetError> {
    text.parse().map_err(|_| invalid(field, text))
}

/// Checks the host name, the search domain and the size of the user data.
fn check_metadata(spec: &VmSpec, nic: &Nic) -> Result<(), NetError> {
    let is_valid_name = |text: &str| {
        text.len() <= 253
            && text
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'.')
    };
    if !is_valid_name(&spec.hostname) || spec.hostname.is_empty() {
        return Err(invalid("host name", &spec.hostname));
    }
    if !is_valid_name(&nic.search_domain) {
        return Err(invalid("search domain", &nic.search_domain));
    }
    if spec.user_data.len() > MAX_USER_DATA_BYTES {
        return Err(NetError::Invalid(format!(
            "user data is longer than {MAX_USER_DATA_BYTES} bytes"
        )));
    }
    Ok(())
}

/// Returns the NICs for [`Guest::nics`].
fn nic_summaries(spec: &VmSpec) -> Vec<NicSummary> {
    let has_several_nics = !spec.secondary_nics.is_empty();
    let is_static_or_ipv6 =
        |nic: &Nic| !nic.ipv6_address.is_empty() || nic.static_ipv4 || !nic.static_ipv6.is_empty();
    spec.nic
        .iter()
        .chain(&spec.secondary_nics)
        .filter(|nic| has_several_nics || is_static_or_ipv6(nic))
        .filter_map(NicSummary::from_nic)
        .collect()
}

pub(super) fn parse_mac(text: &str) -> Option<[u8; 6]> {
    let mut octets = Vec::new();
    for pair in text.split(':') {
        if pair.len() != 2 {
            return None;
        }
        octets.push(u8::from_str_radix(pair, 16).ok()?);
    }
    octets.try_into().ok()
}

/// The network device and seed that a guest is started with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Attachment {
    pub(crate) nic: NicSpec,
    pub(crate) seed: Option<PathBuf>,
    pub(crate) seed_url: Option<String>,
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn guest(id: &str) -> Guest {
        Guest {
            multiqueue: false,
            project: "default".into(),
            id: MachineId::try_from(id.to_owned()).unwrap(),
            vm_id: MachineId::try_from(id.to_owned()).unwrap(),
            restored_uuid: None,
            revision: 0,
            standby: false,
            gateway_mac: None,
            hostname: "web".to_owned(),
            ssh_keys: Vec::new(),
            user_data: String::new(),
            seed_syntax: Syntax::Json,
            is_container: false,
            mac: [2, 0, 0, 0, 0, 9],
            address: Ipv4Addr::new(10, 77, 0, 9),
            prefix: 16,
            gateway: Ipv4Addr::new(10, 77, 0, 1),
            search_domain: "default.hearth.internal".to_owned(),
            network: 0,
            bridged: false,
            ipv6: None,
            options: PortOptions::default(),
            nics: Vec::new(),
        }
    }

    #[test]
    fn settings_from_the_network_are_checked() {
        let id = MachineId::try_from("vm".to_owned()).unwrap();
        let nic = Nic {
            mac: "02:00:00:00:00:09".to_owned(),
            address: "10.77.0.9".to_owned(),
            prefix_length: 16,
            gateway: "10.77.0.1".to_owned(),
            ..Default::default()
        };
        let spec = VmSpec {
            hostname: "web".to_owned(),
            nic: Some(nic.clone()),
            ..Default::default()
        };
        let good = Guest::from_spec(&id, &spec).unwrap();
        assert_eq!(good.mac_text().as_str(), "02:00:00:00:00:09");
        assert_eq!(good.prefix, 16);
        let bad = [
            VmSpec {
                hostname: "we\nb".to_owned(),
                ..spec.clone()
            },
            VmSpec {
                hostname: String::new(),
                ..spec.clone()
            },
            VmSpec {
                nic: None,
                ..spec.clone()
            },
            VmSpec {
                nic: Some(Nic {
                    prefix_length: 33,
                    ..nic.clone()
                }),
                ..spec.clone()
            },
            VmSpec {
                nic: Some(Nic {
                    mac: "02:00; drop".to_owned(),
                    ..nic.clone()
                }),
                ..spec.clone()
            },
            VmSpec {
                nic: Some(Nic {
                    address: "web".to_owned(),
                    ..nic.clone()
                }),
                ..spec.clone()
            },
            VmSpec {
                nic: Some(Nic {
                    search_domain: "a b".to_owned(),
                    ..nic.clone()
                }),
                ..spec.clone()
            },
            VmSpec {
                user_data: "x".repeat(MAX_USER_DATA_BYTES + 1),
                ..spec.clone()
            },
        ];
        for spec in bad {
            assert!(Guest::from_spec(&id, &spec).is_err(), "{spec:?}");
        }
    }
}
