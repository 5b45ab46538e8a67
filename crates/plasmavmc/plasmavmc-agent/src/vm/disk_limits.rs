//! Applies the I/O limits of a running guest's disks.

use std::collections::BTreeMap;

use hearth_service::tasks::chain;
use plasmavmc_client::agent::{Assignment, DiskOptions, VmSpec};
use plasmavmc_hypervisor::{DiskId, DiskLimits, Machine};

use crate::error::VmError;

/// The limits by volume. `None` is a root disk that is not a volume.
type Limits = BTreeMap<Option<DiskId>, DiskLimits>;

/// The limits that a guest is known to have, and the PID of that guest.
#[derive(Debug, Default)]
pub(super) struct AppliedLimits(Option<(u32, Limits)>);

impl AppliedLimits {
    pub(super) const fn is_complete(&self) -> bool {
        self.0.is_some()
    }

    /// Sets the assigned limits, unless the guest has them. That is repeated until it has each limited disk. A
    /// failure is only logged, so that it does not hold up the rest of the VM's step.
    pub(super) async fn reconcile(&mut self, machine: &mut dyn Machine, assignment: &Assignment) {
        if let Err(error) = self.apply(machine, assignment).await {
            tracing::warn!(vm = assignment.vm_id, error = %chain(&error), "cannot limit the guest's disks; retrying");
        }
    }

    async fn apply(&mut self, machine: &mut dyn Machine, assignment: &Assignment) -> Result<(), VmError> {
        let Some(spec) = &assignment.spec else {
            return Ok(());
        };
        let desired = (machine.info().pid, desired_limits(spec)?);
        if self.0.as_ref() == Some(&desired) {
            return Ok(());
        }
        self.0 = None;
        let (_, limits) = &desired;
        let is_complete = machine.limit_disks(limits).await?;
        self.0 = is_complete.then_some(desired);
        Ok(())
    }
}

fn desired_limits(spec: &VmSpec) -> Result<Limits, VmError> {
    let boot_volume = spec.boot_volume.as_ref().map(|volume| &volume.volume_id);
    let root = spec.root_options.iter().map(|options| (boot_volume, options));
    let volumes = spec
        .volume_options
        .iter()
        .map(|(id, options)| (Some(id), options));
    let mut limits = Limits::new();
    for (volume, options) in root.chain(volumes) {
        let DiskOptions {
            max_iops: iops,
            max_bytes_per_second: bytes_per_second,
            ..
        } = *options;
        if iops > 0 || bytes_per_second > 0 {
            let disk = volume.cloned().map(DiskId::try_from).transpose()?;
            limits.insert(
                disk,
                DiskLimits {
                    iops,
                    bytes_per_second,
                },
            );
        }
    }
    Ok(limits)
}
