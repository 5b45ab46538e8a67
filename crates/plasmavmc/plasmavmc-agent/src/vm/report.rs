//! Builds the observations of a VM that the control plane receives, including the usage counters (the meter).

use plasmavmc_client::agent::{Assignment, Meter, Observed, StateCause, VmState};
use plasmavmc_hypervisor::{MachineId, MachineInfo, cpu_time_ms};
use tokio::time::Instant;

use super::VmTask;
use crate::node::Node;

/// One reading of a guest's usage counters.
#[derive(Debug, Clone, Copy)]
pub(super) struct MeterReading {
    meter: Meter,
    /// The guest's epoch. In a later epoch the VM has run elsewhere, and these counters would be counted again.
    epoch: u64,
    pub(super) read_at: Instant,
}

impl VmTask {
    /// Reports the state of a VM that is not paused. `reason` is the status text, and may be empty.
    pub(super) fn report(&self, assignment: &Assignment, state: VmState, reason: String) {
        let paused = false;
        self.report_guest(assignment, state, paused, reason);
    }

    /// Like [`Self::report`], with a machine-readable cause of the state.
    pub(super) fn report_cause(
        &self,
        assignment: &Assignment,
        state: VmState,
        cause: StateCause,
        reason: String,
    ) {
        let paused = false;
        let mut observation = self.build_observation(assignment, state, paused, reason);
        observation.set_cause(cause);
        self.node.observations.put(&self.id, observation);
    }

    pub(super) fn report_guest(&self, assignment: &Assignment, state: VmState, paused: bool, reason: String) {
        let observation = self.build_observation(assignment, state, paused, reason);
        self.node.observations.put(&self.id, observation);
    }

    pub(super) fn build_observation(
        &self,
        assignment: &Assignment,
        state: VmState,
        paused: bool,
        mut reason: String,
    ) -> Observed {
        let info = self.machine.as_ref().map(|machine| machine.info());
        let mut observed_generation = assignment.generation;
        if let Some(delay) = &self.cdrom_delay
            && state == VmState::Running
            && reason.is_empty()
        {
            // Report the previous generation, so that operations wait until the CD has been changed.
            observed_generation = observed_generation.saturating_sub(1);
            reason = delay.reason();
        }
        let (volumes, volumes_known) = self.hotplug.report(assignment);
        Observed {
            vm_id: self.id.to_string(),
            epoch: assignment.epoch,
            observed_generation,
            // The sequence number is assigned when the observation is stored.
            seq: 0,
            state: state.into(),
            reason: self.guest_link.reason(state, reason),
            cause: StateCause::Other.into(),
            pid: info.map_or(0, |info| info.pid),
            started_at_unix_ms: info.map_or(0, |info| info.started_at_unix_ms),
            accelerator: info.map_or_else(String::new, |info| info.accelerator.clone()),
            paused,
            resets: self.progress.resets,
            volumes,
            volumes_known,
            passage: self.migration_progress(assignment),
            platform: self.machine.as_deref().and_then(crate::host::running_platform),
            snapshots: self.snapshots.report(assignment),
            disks: self.presence.report(assignment),
            running: self.running_config(),
            meter: self
                .meter
                .filter(|reading| reading.epoch == assignment.epoch)
                .map(|reading| reading.meter),
        }
    }

    /// Reads the usage counters. If that fails, the previous reading is kept.
    pub(super) fn update_meter(&mut self) {
        if let Some(machine) = &self.machine {
            self.meter = read_meter(&self.node, &self.port(), machine.info()).or(self.meter);
        }
    }
}

/// Reads the usage counters of a running guest.
pub(super) fn read_meter(node: &Node, port: &MachineId, info: &MachineInfo) -> Option<MeterReading> {
    let traffic = node.network.traffic(port);
    let meter = Meter {
        // The start time identifies the process to which the counters belong.
        run: info.started_at_unix_ms,
        cpu_ms: cpu_time_ms(info.pid)?,
        received_bytes: traffic.received_bytes,
        sent_bytes: traffic.sent_bytes,
    };
    Some(MeterReading {
        meter,
        epoch: info.epoch,
        read_at: Instant::now(),
    })
}
