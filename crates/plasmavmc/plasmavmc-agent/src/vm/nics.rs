//! Reconciles a running guest's network ports and secondary NICs with its assignment.
//!
//! A *port* is the host's side of one NIC. The network module's `Guest` describes the NIC behind a port.

use std::time::Duration;

use plasmavmc_client::agent::{Assignment, VmSpec};
use plasmavmc_client::settings::VmSettings;
use plasmavmc_hypervisor::{NicId, SecondaryNic};
use tokio::time::Instant;

use super::VmTask;
use crate::error::VmError;
use crate::hardware;
use crate::journal::LiveConfig;
use crate::net::{Guest, Port, port_id};

/// How long a step waits for the guest to release a NIC. After that, the task reports an error and repeats
/// the request at every poll.
const UNPLUG_TIMEOUT: Duration = Duration::from_secs(8);
const UNPLUG_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl VmTask {
    /// Returns the ports of all NICs, starting with NIC 0.
    pub(super) fn ports(&self, assignment: &Assignment) -> Result<Vec<Port>, VmError> {
        let spec = assignment.spec.as_ref();
        let spec = spec.ok_or_else(|| VmError::Spec("the assignment has no specification".into()))?;
        let mut nics = vec![(Guest::from_spec(&self.id, spec)?, &spec.security_groups)];
        for nic in &spec.secondary_nics {
            nics.push((Guest::from_nic(&self.id, spec, nic)?, &nic.security_groups));
        }
        let ports = nics.into_iter().map(|(guest, groups)| Port {
            guest: Guest {
                id: port_id(&self.port(), guest.options.index),
                // The ports of an incoming VM stay on standby until the migration is committed.
                standby: assignment.migrate_in.is_some(),
                ..guest
            },
            groups: groups.clone(),
        });
        Ok(ports.collect())
    }

    /// Unplugs the NICs that are no longer assigned, updates the ports, and plugs in the missing NICs.
    pub(super) async fn reconcile_nics(
        &mut self,
        assignment: &Assignment,
        wait_for_unplug: bool,
        running: &mut LiveConfig,
    ) -> Result<(), VmError> {
        let ports = self.ports(assignment)?;
        let primary_port = self.port();
        let Some(machine) = self.machine.as_mut() else {
            return Ok(());
        };
        let network = &self.node.network;
        let is_stale = |id: &NicId| !ports.iter().any(|port| port.nic_id() == *id);
        let mut present = machine.nics().await?;
        let stale: Vec<NicId> = present.iter().copied().filter(is_stale).collect();
        // Remove the port even if the unplug request fails.
        for id in stale {
            let unplug_result = machine.unplug_nic(id).await;
            network.detach_nic(&primary_port, id.index).await?;
            unplug_result?;
        }
        let mut new_nics = network.update_all(&primary_port, &ports).await?;

        // The guest releases a NIC in its own time.
        let timeout = if wait_for_unplug {
            UNPLUG_TIMEOUT
        } else {
            Duration::ZERO
        };
        let deadline = Instant::now() + timeout;
        while present.iter().any(is_stale) && Instant::now() < deadline {
            tokio::time::sleep(UNPLUG_POLL_INTERVAL).await;
            present = machine.nics().await?;
        }

        // A NIC cannot be plugged while a stale one still occupies its index.
        new_nics.retain(|nic| !present.iter().any(|id| id.index == nic.id.index));
        if let Some(spec) = &assignment.spec {
            record_devices(spec, &present, &mut new_nics, running)?;
        }
        if !new_nics.is_empty() {
            // The target of a migration builds the cards from this record, so it must be durable first.
            self.save_running(running.clone())?;
        }
        for nic in &new_nics {
            if let Some(machine) = self.machine.as_mut() {
                machine.plug_nic(nic).await?;
                tracing::info!(vm = %self.id, index = nic.id.index, "plugged a NIC");
            }
        }
        match present.into_iter().find(is_stale) {
            None => Ok(()),
            Some(id) => Err(VmError::NicNotReleased(id.index)),
        }
    }
}

/// Gives `new_nics` those of their options that hot-plug can apply, and records them in the settings of the
/// running guest. The other options stay pending. `present` are the secondary NICs that the guest has.
fn record_devices(
    spec: &VmSpec,
    present: &[NicId],
    new_nics: &mut [SecondaryNic],
    running: &mut LiveConfig,
) -> Result<(), VmError> {
    let invalid = |error: serde_json::Error| VmError::Spec(error.to_string());
    let desired = spec.settings().map_err(invalid)?;
    let mut settings = VmSettings::from_wire(&running.settings_json).map_err(invalid)?;
    let is_present = |index: u8| index == 0 || present.iter().any(|id| id.index == index);
    settings.nic_devices.retain(|device| is_present(device.index));
    // A rescue image runs on default hardware.
    for nic in new_nics.iter_mut().filter(|_| spec.rescue.is_none()) {
        let mut device = desired.nic_device(nic.id.index);
        device.boot_index = None;
        // A running q35 cannot get another bus. An address for a pending chipset means nothing to this guest.
        if !settings.is_i440fx() || !desired.is_i440fx() {
            device.pci_address = None;
        }
        settings.set_nic_device(device);
        nic.device = hardware::nic_device(&settings, nic.id.index)?;
    }
    running.settings_json = settings.to_wire();
    Ok(())
}
