//! The configuration that a running guest actually has, which may differ from its assignment.

use std::collections::BTreeMap;

use plasmavmc_client::agent::{RunningConfig, VmSpec};
use serde::{Deserialize, Serialize};

/// The configuration of a running guest. It is journaled before the guest starts and after every live change,
/// and passed to the target of a live migration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LiveConfig {
    pub(crate) vcpus: u32,
    pub(crate) memory_bytes: u64,
    pub(crate) disk_bytes: u64,
    pub(crate) settings_json: String,
    pub(crate) name: String,
    /// Number of changes to the SSH keys and user data.
    pub(crate) guest_data_revision: u32,
    /// Whether the VM is highly available, so that it may be restarted on another node.
    pub(crate) movable: bool,
    /// Whether the guest may have spare capacity for hot-plug. Agents of older releases start guests without.
    pub(crate) hotplug: bool,
    /// The boot indexes that the disks had at the start, by volume ID. The first disk has an empty ID.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) boot_indexes: BTreeMap<String, u32>,
}

impl LiveConfig {
    /// Returns the configuration of a guest that an agent of an older release started with `spec`. The
    /// control plane sends no configuration changes to such agents, so `spec` still describes the guest.
    pub(crate) fn inherited(spec: &VmSpec) -> Self {
        Self {
            vcpus: spec.vcpus,
            memory_bytes: spec.memory_bytes,
            disk_bytes: spec.disk_bytes,
            // The startup and shutdown settings are omitted: they do not affect the running guest, and an
            // older agent could not parse them.
            settings_json: match spec.settings() {
                Ok(settings) => settings.with_startup_of(&Default::default()).to_wire(),
                Err(_) => spec.settings_json.clone(),
            },
            name: spec.name.clone(),
            guest_data_revision: spec.guest_data_revision,
            movable: spec.movable,
            hotplug: false,
            boot_indexes: spec.boot_indexes(),
        }
    }

    /// Returns the configuration of a guest that this agent starts with `spec`.
    pub(crate) fn started(spec: &VmSpec) -> Self {
        Self {
            hotplug: true,
            ..Self::inherited(spec)
        }
    }

    /// Converts the configuration for the control plane. `error` says why the last live change failed, and is
    /// empty if none did.
    pub(crate) fn report(&self, error: &str) -> RunningConfig {
        RunningConfig {
            vcpus: self.vcpus,
            memory_bytes: self.memory_bytes,
            disk_bytes: self.disk_bytes,
            settings_json: self.settings_json.clone(),
            name: self.name.clone(),
            guest_data_revision: self.guest_data_revision,
            movable: self.movable,
            hotplug: self.hotplug,
            boot_indexes: self.boot_indexes.clone().into_iter().collect(),
            error: error.to_owned(),
        }
    }
}
