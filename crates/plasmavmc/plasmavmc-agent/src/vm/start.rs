//! Starts a guest: prepares its disks and network, then launches the hypervisor process.

use std::time::Duration;

use hearth_service::tasks::chain;
use plasmavmc_client::agent::{Assignment, VmState, Volume};
use plasmavmc_hypervisor::{Hardware, Hypervisor, HypervisorError, MachineSpec};
use tokio::time::Instant;

use super::machine_spec::{MachineDisks, machine_spec};
use super::{Next, POLL_INTERVAL, VmTask};
use crate::error::VmError;
use crate::journal::LiveConfig;
use crate::volumes::ReadyVolume;
use crate::{disks, hardware};

impl VmTask {
    pub(super) async fn start(
        &mut self,
        assignment: &Assignment,
        hypervisor: &dyn Hypervisor,
    ) -> Result<Next, VmError> {
        let spec = assignment
            .spec
            .as_ref()
            .ok_or_else(|| VmError::Spec("the assignment has no specification".into()))?;
        self.stop_reclaiming(Duration::ZERO).await?;
        self.node.fail_points.reach("agent.start.journaled").await;
        if let Some(next) = self.wait_for_disks(assignment) {
            return Ok(next);
        }
        if spec.movable {
            self.node.check_fencing_allows_start(&self.id)?;
        }
        if self.must_wait(assignment) {
            return Ok(Next::Queued);
        }

        // Download the images and prepare the root disk.
        self.report(assignment, VmState::Preparing, String::new());
        let ports = self.ports(assignment)?;
        let node = self.node.clone();
        let prepare_disks = async {
            Ok((
                hardware::fetch_media(&node, spec).await?,
                disks::rescue_disk(&node, spec).await?,
                disks::root_disk(&node, spec).await?,
            ))
        };
        let (media, rescue, (disk, boot_volume)) = tokio::select! {
            prepared = prepare_disks => match prepared {
                Ok(prepared) => prepared,
                Err(error) => {
                    if let Some(volume) = &spec.boot_volume {
                        self.hotplug.record_failure(volume, &error);
                    }
                    return Err(error);
                }
            },
            () = self.node.tasks.stopping() => return Ok(Next::Wait(Instant::now() + POLL_INTERVAL)),
            // The download may take minutes; a new assignment interrupts it.
            changed = self.desired.changed() => {
                self.desired.mark_changed();
                return Ok(if changed.is_ok() { Next::Again } else { Next::Wait(Instant::now() + POLL_INTERVAL) });
            }
        };
        self.node.fail_points.reach("agent.start.image").await;
        if spec.movable {
            // Check again: the download may have taken minutes.
            self.node.check_fencing_allows_start(&self.id)?;
        }
        self.inspect_disks(assignment, hypervisor);
        if let Some(next) = self.wait_for_disks(assignment) {
            return Ok(next);
        }

        // Claim the volumes and set up the network.
        let volumes = self.prepare_volumes(&spec.volumes).await?;
        let (attachment, nics) = self.node.network.attach_all(&ports, false).await?;
        self.node.fail_points.reach("agent.start.network").await;

        // Journal the guest's configuration, then launch the hypervisor.
        self.report(assignment, VmState::Starting, String::new());
        let all_disks = MachineDisks {
            root: disk,
            boot_volume: boot_volume.as_ref().map(|ready| ready.disk.clone()),
            volumes: volumes.iter().map(|ready| ready.disk.clone()).collect(),
        };
        let machine_spec = MachineSpec {
            rescue,
            hardware: Hardware {
                nics,
                ..hardware::from_spec(spec, &media)?
            },
            ..machine_spec(
                &self.id,
                assignment,
                spec,
                all_disks,
                attachment,
                hypervisor.accelerator().kind,
            )
        };
        self.hotplug.invalidate();
        self.save_running(LiveConfig::started(spec))?;
        let start_result = hypervisor.start(&machine_spec).await;
        // Release the volume locks, which the guest holds by now.
        drop((boot_volume, volumes));
        match start_result {
            Ok(machine) => {
                self.node.fail_points.reach("agent.start.started").await;
                self.open_console(&*machine).await;
                self.machine = Some(machine);
                Ok(Next::Again)
            }
            Err(error) => {
                // The start may have found a guest left by an earlier task.
                self.is_adopted = false;
                if !matches!(error, HypervisorError::AlreadyRunning(_))
                    && let Err(error) = self.node.network.detach(&self.port()).await
                {
                    tracing::warn!(vm = %self.id, error = %chain(&error), "cannot clean up after a failed start");
                }
                Err(error.into())
            }
        }
    }

    /// Claims the volumes of a guest that is about to start.
    async fn prepare_volumes(&mut self, volumes: &[Volume]) -> Result<Vec<ReadyVolume>, VmError> {
        let mut ready = Vec::with_capacity(volumes.len());
        for volume in volumes {
            match disks::prepare_volume(&self.node, volume).await {
                Ok(prepared) => ready.push(prepared),
                Err(error) => {
                    self.hotplug.record_failure(volume, &error);
                    return Err(error);
                }
            }
        }
        Ok(ready)
    }
}
