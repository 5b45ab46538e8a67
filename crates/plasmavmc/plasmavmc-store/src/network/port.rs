//! The ports of a VM: one for each NIC.
//!
//! For compatibility with older builds, the network, address and security groups of NIC 0 are stored directly
//! in the VM record. [`VmRecord::ports`] and [`VmRecord::set_port`] hide that difference.

use std::collections::BTreeSet;

use plasmavmc_client::nics::{self, NicCreate};
use plasmavmc_core::bridged_port::BridgedOptions;

use super::security::SECURITY_GROUPS;
use super::{NETWORKS, bridge};
use crate::records::{Port, VmRecord};

impl Port {
    /// Returns the features that a node needs to provide this port.
    pub fn features(&self) -> BTreeSet<String> {
        let network_options = self.network.as_ref().map(|network| &network.options);
        let has_network_options = network_options
            .is_some_and(|options| options.mtu.is_some() || !options.secondary_ranges.is_empty());

        let mut features = BTreeSet::new();
        if !self.security_groups.is_empty() {
            features.insert(SECURITY_GROUPS.to_owned());
        }
        if let Some(network) = &self.network {
            features.insert(NETWORKS.to_owned());
            if self.bridge().is_some() {
                features.insert(bridge::node_feature(network.name.as_str()));
            }
        }
        if !self.options.bridged.is_default() {
            features.insert(nics::BRIDGED_FEATURE.to_owned());
        }
        if self.options.ipv6.is_some() {
            features.insert("ipv6".to_owned());
        }
        let is_secondary_or_has_options = self.options_request().is_some();
        if has_network_options || is_secondary_or_has_options {
            features.insert(nics::FEATURE.to_owned());
        }
        features
    }
}

impl VmRecord {
    pub fn primary_port(&self) -> Port {
        Port {
            index: 0,
            network: self.network.clone(),
            address: self.placement.address,
            security_groups: self.security_groups.clone(),
            options: self.nics.primary.clone(),
        }
    }

    /// All NICs, ordered by index.
    pub fn ports(&self) -> Vec<Port> {
        let secondary = self.nics.secondary.iter().cloned();
        std::iter::once(self.primary_port()).chain(secondary).collect()
    }

    pub fn port(&self, index: u8) -> Option<Port> {
        self.ports().into_iter().find(|port| port.index == index)
    }

    /// Returns the addresses of the VM's other NICs in the network of `port`.
    pub fn addresses_beside(&self, port: &Port) -> BTreeSet<std::net::Ipv4Addr> {
        let others = self.ports().into_iter().filter(|other| other.index != port.index);
        let in_same_network = others.filter(|other| other.network_number() == port.network_number());
        in_same_network
            .map(|other| other.address)
            .filter(|address| !address.is_unspecified())
            .collect()
    }

    /// Returns the ports that the guest gets at its next boot.
    pub fn desired_ports(&self) -> Vec<Port> {
        let desired = |port: Port| match self
            .nics
            .pending
            .iter()
            .find(|pending| pending.index == port.index)
        {
            // A request for the VM's security groups changes only the port that is in use.
            Some(pending) => Port {
                security_groups: port.security_groups,
                ..pending.clone()
            },
            None => port,
        };
        self.ports().into_iter().map(desired).collect()
    }

    /// Replaces a port of a guest that is off, or is about to boot again.
    pub fn replace_port(&mut self, port: Port) {
        // cloud-init writes the guest's network configuration only once for each instance ID.
        let old = self.port(port.index);
        if old.is_some_and(|old| !old.has_same_guest_config(&port)) {
            self.updates.guest_data_revision += 1;
        }
        self.set_port(port);
    }

    /// Puts the pending ports into use, and retires those that they replace.
    pub fn apply_pending_ports(&mut self) {
        for (old, new) in self.ports().into_iter().zip(self.desired_ports()) {
            if old != new {
                self.nics.retired.push(old);
                self.replace_port(new);
            }
        }
        self.nics.pending.clear();
    }

    /// Whether the VM has an address in the given private network. This includes *retired* ports, which were
    /// changed or removed but keep their address until the node has applied the change.
    pub fn is_in_network(&self, number: u16) -> bool {
        let nics = &self.nics;
        let mut others = nics.secondary.iter().chain(&nics.retired).chain(&nics.pending);
        self.network_number() == Some(number) || others.any(|port| port.network_number() == Some(number))
    }

    /// Returns the `nics` field of a request that would create this VM. NIC 0 is left out if its options are
    /// the defaults.
    pub(crate) fn nic_requests(&self) -> Vec<NicCreate> {
        let secondary = self.nics.secondary.iter().filter_map(|port| {
            let mut request = port.options_request()?;
            request.network = port.network.as_ref().map(|network| network.name.to_string());
            request.security_groups = port.security_groups.iter().map(ToString::to_string).collect();
            Some(request)
        });
        let primary = self.primary_port().options_request();
        primary.into_iter().chain(secondary).collect()
    }

    /// Adds a port, or replaces the one with its index.
    pub fn set_port(&mut self, mut port: Port) {
        // A NIC that is restored from a backup may no longer be in its bridged network, or another VM may
        // have taken its static address. Clear the options that no longer apply.
        if port.bridge().is_none() {
            port.options.bridged = BridgedOptions::default();
        } else if port.address.is_unspecified() {
            port.options.bridged.static_ipv4 = false;
            port.options.fixed_address = false;
        }

        if port.index == 0 {
            self.network = port.network;
            self.placement.address = port.address;
            self.security_groups = port.security_groups;
            self.nics.primary = port.options;
        } else {
            self.nics.secondary.retain(|other| other.index != port.index);
            self.nics.secondary.push(port);
            self.nics.secondary.sort_by_key(|port| port.index);
        }
    }
}
