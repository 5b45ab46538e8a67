//! Starts a guest: prepares its disks and network, then launches the hypervisor process.

use hearth_service::tasks::chain;
use plasmavmc_client::agent::{Assignment, VmState, Volume};
use plasmavmc_hypervisor::{Hypervisor, HypervisorError, MachineSpec};
use tokio::time::Instant;

use super::machine_spec::{MachineDisks, machine_spec};
use super::{Next, POLL_INTERVAL, VmTask};
use crate::error::VmError;
use crate::journal::LiveConfig;
use crate::volumes::ReadyVolume;
use crate::{container, disks, hardware};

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
        // Cancel any background merge of snapshot layers, because the guest is about to open them.
        self.cancel_merge().await?;
        self.node.fail_points.reach("agent.start.journaled").await;
        if let Some(next) = self.wait_for_disks(assignment) {
            return Ok(next);
        }
        // A movable VM is one that HA may restart elsewhere, so it may run only where it can be fenced.
        if spec.movable {
            self.node.check_fencing_allows_start(&self.id)?;
        }
        // Wait for the VM's turn in the node's start order.
        if self.must_wait(assignment) {
            return Ok(Next::Queued);
        }

        // Download the images and prepare the root disk.
        self.report(assignment, VmState::Preparing, String::new());
        let ports = self.ports(assignment)?;
        let node = self.node.clone();
        let prepare_disks = async {
            let media = hardware::fetch_media(&node, spec).await?;
            let rescue = disks::rescue_disk(&node, spec).await?;
            let (root, boot_volume) = disks::root_disk(&node, spec).await?;
            let microvm = container::microvm_spec(&node, spec).await?;
            Ok::<_, VmError>((media, rescue, root, boot_volume, microvm))
        };
        let wait_for_next_poll = || Next::Wait(Instant::now() + POLL_INTERVAL);
        let (media, rescue, root, boot_volume, mut microvm) = tokio::select! {
            prepared = prepare_disks => match prepared {
                Ok(prepared) => prepared,
                Err(error) => {
                    if let Some(volume) = &spec.boot_volume {
                        self.hotplug.record_failure(volume, &error);
                    }
                    return Err(error);
                }
            },
            () = self.node.tasks.stopping() => return Ok(wait_for_next_poll()),
            // The download may take minutes, so a new assignment interrupts it. The assignment is marked as
            // unread again for the task's main loop. An error means that the channel is closed.
            changed = self.desired.changed() => {
                self.desired.mark_changed();
                return Ok(if changed.is_ok() { Next::Again } else { wait_for_next_poll() });
            }
        };
        self.node.fail_points.reach("agent.start.image").await;
        // Repeat the checks from above, because the download may have taken minutes.
        if spec.movable {
            self.node.check_fencing_allows_start(&self.id)?;
        }
        self.inspect_disks(assignment, hypervisor);
        if let Some(next) = self.wait_for_disks(assignment) {
            return Ok(next);
        }

        // Claim the volumes and set up the network.
        let volumes = self.prepare_volumes(&spec.volumes).await?;
        let is_guest_running = false;
        // Both steps mostly wait for other programs, so a new root disk is created meanwhile.
        let root_files = hypervisor.root_disk(&self.id).filter(|_| boot_volume.is_none());
        let create_root_disk = async {
            if let Some(files) = &root_files {
                // The hypervisor tries again, and reports a failure.
                let _ = files.create_root(&root).await;
            }
        };
        let (attached, ()) = tokio::join!(
            self.node.network.attach_all(&ports, is_guest_running),
            create_root_disk
        );
        let (attachment, nics) = attached?;
        if let (Some(container), Some(port)) = (&mut microvm.container, ports.first()) {
            container.config.network = Some(self.node.network.static_config(&port.guest).await?);
        }
        self.node.fail_points.reach("agent.start.network").await;

        // Journal the guest's configuration, then launch the hypervisor.
        self.report(assignment, VmState::Starting, String::new());
        let all_disks = MachineDisks {
            root,
            boot_volume: boot_volume.as_ref().map(|ready| ready.disk.clone()),
            volumes: volumes.iter().map(|ready| ready.disk.clone()).collect(),
        };
        let hardware = hardware::from_spec(spec, &media, nics)?;
        let accelerator = hypervisor.accelerator().kind;
        let machine_spec = MachineSpec {
            rescue,
            hardware,
            microvm,
            ..machine_spec(&self.id, assignment, spec, all_disks, attachment, accelerator)
        };
        self.hotplug.invalidate();
        self.save_running(LiveConfig::started(spec))?;
        let start_result = hypervisor.start(&machine_spec).await;
        // Release the agent's locks on the volumes. If the guest has started, it now holds its own.
        drop((boot_volume, volumes));
        match start_result {
            Ok(machine) => {
                self.node.fail_points.reach("agent.start.started").await;
                self.open_console(&*machine).await;
                self.machine = Some(machine);
                Ok(Next::Again)
            }
            Err(error) => {
                // The start may have failed because a guest of an earlier task still runs. Make the next step
                // look for such a guest, and leave it its network ports.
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
