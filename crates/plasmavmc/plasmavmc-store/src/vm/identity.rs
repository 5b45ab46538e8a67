//! The identity that a guest sees: its UUID, instance ID, disk serial numbers and NIC addresses.
//!
//! The UUID and serial numbers are derived from the IDs of the VM and its volumes, unless a restored VM has
//! inherited them from the original.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};

use hearth_service::error::ApiError;
use hearth_types::{Name, VmId, VolumeId};
use plasmavmc_client::settings::VmConfig;
use plasmavmc_core::Desired;
use plasmavmc_core::nic::MacAddress;
use serde::{Deserialize, Serialize};

use crate::records::{InheritedIdentity, Port, VmRecord, VmVolume};
use crate::{Store, keys};

/// A disk serial number holds 20 characters, so the first 16 of an ID's 36 characters are dropped.
const SERIAL_SKIPPED_CHARS: usize = 16;

/// Returns a volume's serial number: the inherited one, or else the end of its ID.
pub fn serial(id: VolumeId, inherited: Option<&str>) -> String {
    match inherited {
        Some(serial) => serial.to_owned(),
        None => id.to_string().chars().skip(SERIAL_SKIPPED_CHARS).collect(),
    }
}

/// Returns a VM generation ID. Guests mix it into their random number generators, so it is unpredictable.
pub fn new_generation_id() -> uuid::Uuid {
    uuid::Uuid::from_bytes(rand::random())
}

/// A guest's identity as saved in a backup or snapshot. Every later release must be able to read this format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub uuid: VmId,
    /// How often the SSH keys or the user data have changed. cloud-init's instance ID is `UUID-REVISION`, or
    /// just the UUID when the revision is 0.
    pub revision: u32,
    pub root_serial: Option<String>,
    /// The serial numbers of the other volumes, by name.
    pub serials: BTreeMap<Name, String>,
    pub nics: Vec<SavedNic>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedNic {
    /// NIC 0 is the primary NIC.
    pub index: u8,
    pub network: Option<Name>,
    /// `None` if the LAN's DHCP server assigns the address. The IPv6 address is derived from this one.
    pub address: Option<Ipv4Addr>,
    pub mac: MacAddress,
    /// Whether `address` is written into the guest's network configuration. Older releases did not save this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub static_ipv4: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub static_ipv6: Option<Ipv6Addr>,
}

impl SavedNic {
    /// Whether the guest's saved network configuration is known not to fit `port`.
    fn is_outdated_for(&self, port: &Port) -> bool {
        let present = &port.options.bridged;
        let has_other_ipv4 = (self.static_ipv4 || present.static_ipv4) && self.address != Some(port.address);
        let has_other_ipv6 = self.static_ipv6.is_some() && self.static_ipv6 != present.static_ipv6;
        self.mac != port.mac() || has_other_ipv4 || has_other_ipv6
    }

    pub fn is_in_network_of(&self, port: &Port) -> bool {
        self.network.as_ref() == port.network.as_ref().map(|network| &network.name)
    }

    /// Whether `port` corresponds to this saved NIC. Primary NICs match each other; other NICs match by
    /// network.
    pub fn matches(&self, port: &Port) -> bool {
        match (self.index, port.index) {
            (0, 0) => true,
            (0, _) | (_, 0) => false,
            _ => self.is_in_network_of(port),
        }
    }
}

impl Identity {
    /// Returns an identity of which only the UUID is known.
    pub const fn from_uuid(uuid: VmId) -> Self {
        Self {
            uuid,
            revision: 0,
            root_serial: None,
            serials: BTreeMap::new(),
            nics: Vec::new(),
        }
    }
}

impl VmVolume {
    pub fn guest_serial(&self) -> String {
        serial(self.id, self.serial.as_deref())
    }
}

impl VmRecord {
    pub fn guest_uuid(&self) -> VmId {
        self.inherited.uuid.unwrap_or(self.id)
    }

    pub fn identity(&self) -> Identity {
        let data_volumes = self.volumes.iter().filter(|volume| !volume.boot);
        let nics = self.ports().into_iter().map(|port| SavedNic {
            index: port.index,
            address: if port.uses_lan_dhcp() {
                None
            } else {
                Some(port.address)
            },
            mac: port.mac(),
            static_ipv4: port.options.bridged.static_ipv4,
            static_ipv6: port.options.bridged.static_ipv6,
            network: port.network.map(|network| network.name),
        });
        Identity {
            uuid: self.guest_uuid(),
            revision: self.updates.guest_data_revision,
            root_serial: self
                .boot_volume()
                .map(VmVolume::guest_serial)
                .or_else(|| self.inherited.root_serial.clone()),
            serials: data_volumes
                .map(|volume| (volume.name.clone(), volume.guest_serial()))
                .collect(),
            nics: nics.collect(),
        }
    }

    /// Returns the identity that the VM had with `config`. This serves backups and snapshots from older
    /// releases, which saved no identity.
    ///
    /// If the SSH keys or user data have changed since, the revision of that time is unknown, and revision 0
    /// is used. cloud-init remembers every instance ID that it has run for, so it does not set the guest up
    /// again.
    pub fn identity_with(&self, config: &VmConfig) -> Identity {
        let mut identity = self.identity();
        if self.ssh_keys != config.ssh_keys || self.user_data != config.user_data {
            identity.revision = 0;
        }
        identity
    }

    /// Applies the parts of `identity` that are stored in the VM's record alone: the UUID, the revision and
    /// the serial number of a root disk file.
    pub fn inherit(&mut self, identity: &Identity) {
        self.updates.guest_data_revision = identity.revision;
        // The VM's own ID is the default UUID, so it is not stored as inherited.
        let uuid = (identity.uuid != self.id).then_some(identity.uuid);
        let root_serial = match self.boot_volume() {
            // A boot volume has its serial number in its own record.
            Some(_) => None,
            None => identity.root_serial.clone(),
        };
        self.inherited = InheritedIdentity { uuid, root_serial };
    }

    /// Changes the instance ID if the disks that were saved with `identity` expect other MAC or static addresses
    /// than the VM has. cloud-init then writes the guest's network configuration again.
    pub fn renew_instance_id_if_readdressed(&mut self, identity: &Identity) {
        let is_readdressed = |port: &Port| {
            let saved = identity.nics.iter().find(|saved| saved.matches(port));
            saved.is_some_and(|saved| saved.is_outdated_for(port))
        };
        if self.ports().iter().any(is_readdressed) {
            self.updates.guest_data_revision += 1;
        }
    }

    /// Changes the generation ID, if the VM has one. Call this whenever its disks may go back in time.
    pub fn renew_generation_id(&mut self) {
        if self.generation_id.is_some() {
            self.generation_id = Some(new_generation_id());
        }
    }

    /// Whether one of the VM's disks has this serial number.
    pub fn has_serial(&self, serial: &str) -> bool {
        self.inherited.root_serial.as_deref() == Some(serial)
            || self.volumes.iter().any(|volume| volume.guest_serial() == serial)
    }

    /// Whether the VM has an inherited UUID or disk serial number.
    pub fn has_inherited_identity(&self) -> bool {
        !self.inherited.is_empty() || self.volumes.iter().any(|volume| volume.serial.is_some())
    }
}

/// Whether a VM in any project presents this UUID to its guest, either as the original or as an earlier
/// restore of it.
pub async fn is_in_use(store: &Store, uuid: VmId) -> Result<bool, ApiError> {
    let vms = store.list_all::<VmRecord>(keys::VMS).await?;
    Ok(vms
        .iter()
        .map(|vm| &vm.value)
        .any(|vm| vm.guest_uuid() == uuid && vm.desired != Desired::Deleted))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_saved_static_address_does_not_fit_a_port_without_it() {
        let port = Port {
            index: 0,
            network: None,
            address: Ipv4Addr::new(10, 77, 0, 5),
            security_groups: Default::default(),
            options: Default::default(),
        };
        let saved = |static_ipv4: bool, static_ipv6: Option<Ipv6Addr>| SavedNic {
            index: 0,
            network: None,
            address: Some(Ipv4Addr::new(192, 0, 2, 9)),
            mac: port.mac(),
            static_ipv4,
            static_ipv6,
        };
        assert!(!saved(false, None).is_outdated_for(&port));
        assert!(saved(true, None).is_outdated_for(&port));
        assert!(saved(false, "fd00::9".parse().ok()).is_outdated_for(&port));
    }
}
