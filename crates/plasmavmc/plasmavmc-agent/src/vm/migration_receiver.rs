//! Receives a migrating VM's disks and memory on the target node. The guest stays paused; `migration`
//! journals its arrival and resumes it.
//!
//! The source first sends a `Handshake` that describes the VM, and then the disk files. In a live migration,
//! QEMU then *mirrors* the layers that the guest writes to, while it sends the memory.

use hearth_service::tasks::chain;
use plasmavmc_client::agent::{Assignment, MigrateIn};
use plasmavmc_client::trash::ROOT_FILE;
use plasmavmc_hypervisor::kvm::layers::LayeredDisk;
use plasmavmc_hypervisor::{
    DiskSpec, Hypervisor, ImageFormat, Machine, MachineId, MachineSpec, SecondaryNic,
};

use super::machine_spec::{MachineDisks, machine_spec};
use super::transfer::{self, Handshake, SourceConnection};
use crate::copy::files::Manifest;
use crate::copy::listener::Listener;
use crate::error::{MigrationError, VmError};
use crate::journal::LiveConfig;
use crate::net::{Attachment, Port};
use crate::node::Node;
use crate::storage::copies;
use crate::storage::replica_link::WantedDisk;

/// The receiving side of a migration.
pub(super) struct MigrationReceiver<'a> {
    pub(super) node: &'a Node,
    pub(super) id: &'a MachineId,
    pub(super) assignment: &'a Assignment,
    pub(super) hypervisor: &'a dyn Hypervisor,
    /// The root disk to fill, or `None` if the guest boots from a volume.
    pub(super) root_disk: Option<DiskSpec>,
    /// The medium in each CD-ROM drive.
    pub(super) media: Vec<Option<plasmavmc_hypervisor::Medium>>,
}

/// A received guest, still paused, and the source that awaits the acknowledgement.
pub(super) struct ReceivedGuest {
    /// `None` for a stopped VM.
    pub(super) machine: Option<Box<dyn Machine>>,
    pub(super) source: SourceConnection,
    pub(super) handshake: Handshake,
}

impl MigrationReceiver<'_> {
    pub(super) async fn receive(
        &self,
        mut listener: Listener,
        migrate_in: &MigrateIn,
        ports: Vec<Port>,
    ) -> Result<ReceivedGuest, VmError> {
        let (stream, handshake) = listener.accept().await?;
        let mut source = SourceConnection(stream);
        let loading = Box::pin(self.load(listener, migrate_in, &mut source, &handshake, ports));
        match copies::within_reserve(self.node, &migrate_in.volumes, loading).await {
            Ok(machine) => Ok(ReceivedGuest {
                machine,
                source,
                handshake,
            }),
            Err(error) => {
                // The source reports the error to the user. If this fails, it sees the connection close.
                let _ = source.respond(Some(chain(&error))).await;
                Err(error)
            }
        }
    }

    fn check_handshake(&self, handshake: &Handshake) -> Result<(), VmError> {
        if handshake.vm_id != self.id.as_str() || handshake.epoch != self.assignment.epoch {
            return Err(VmError::Spec(format!(
                "unexpected migration of VM {} in epoch {}",
                handshake.vm_id, handshake.epoch
            )));
        }
        Ok(())
    }

    /// Receives the disk files and, in a live migration, the guest's state. Returns `None` for a stopped VM.
    async fn load(
        &self,
        mut listener: Listener,
        migrate_in: &MigrateIn,
        source: &mut SourceConnection,
        handshake: &Handshake,
        mut ports: Vec<Port>,
    ) -> Result<Option<Box<dyn Machine>>, VmError> {
        self.check_handshake(handshake)?;
        self.node.history.import(self.id, &handshake.usage_history);

        // Receive the files in the VM's own directory.
        if let Some(files) = &handshake.files {
            let root = self.hypervisor.root_disk(self.id);
            let root = root.ok_or_else(|| VmError::Spec("this hypervisor's disks cannot be moved".into()))?;
            source
                .receive_files(files, &root, self.root_disk.as_ref())
                .await?;
            let default_pool = "";
            self.link_replica(files, ROOT_FILE, default_pool, &root).await?;
        }

        // Receive the files of the local volumes.
        let offered_volumes = handshake.volumes.iter().map(|(id, _)| id.as_str());
        let expected_volumes = migrate_in.volumes.iter().map(|copy| copy.volume_id.as_str());
        if !offered_volumes.eq(expected_volumes) {
            return Err(VmError::Spec(
                "the nodes disagree about the volumes to copy; upgrade all nodes first".into(),
            ));
        }
        // The new copies stay claimed until this function returns.
        let mut claims = Vec::new();
        for ((_, files), copy) in handshake.volumes.iter().zip(&migrate_in.volumes) {
            let target = copies::begin(self.node, copy).await?;
            let disk = copies::layered(&target.disk);
            source.receive_files(files, &disk, None).await?;
            self.link_replica(files, &copy.volume_id, &copy.pool, &disk)
                .await?;
            claims.push(target);
        }

        // Only a live migration has a `migration_spec`. Start a machine that waits for the guest's state.
        let Some(migration_spec) = &handshake.migration_spec else {
            return Ok(None);
        };
        // The guest has cached its gateway's MAC address, so the address must not change.
        if let Some(primary) = ports.first_mut() {
            primary.guest.gateway_mac = handshake.gateway_mac;
        }
        let is_guest_running = false;
        let (attachment, nics) = self.node.network.attach_all(&ports, is_guest_running).await?;
        let spec = self.receiving_spec(attachment, nics, handshake.running.as_ref())?;
        let (mut machine, mut stream) = self.hypervisor.receive_migration(&spec, migration_spec).await?;
        self.node.fail_points.reach("agent.migrate.waiting").await;

        // The source opens one more connection for each disk that QEMU mirrors. Each is relayed to an
        // *inlet*, a local connection on which QEMU accepts the mirror's writes.
        let has_root_disk = self.root_disk.is_some();
        let mirrored = handshake.mirrored_disks(has_root_disk);
        let inlets = match machine.mirrors() {
            Some(mirrors) if !mirrored.is_empty() => mirrors.open_incoming(&mirrored).await?,
            _ => Vec::new(),
        };
        // A response without an error tells the source to go on.
        source.respond(None).await?;
        let mut relays = Vec::new();
        for inlet in inlets {
            let (connection, mirror_handshake) = listener.accept().await?;
            self.check_handshake(&mirror_handshake)?;
            relays.push((connection, inlet));
        }
        drop(listener);

        source.receive_guest(&mut stream, relays).await?;
        transfer::wait_until_loaded(&mut *machine).await?;
        if let Some(mirrors) = machine.mirrors()
            && !mirrored.is_empty()
        {
            mirrors.close_incoming().await?;
        }
        Ok(Some(machine))
    }

    /// Builds `disk` on the layers of this node's replica, if the manifest says so.
    async fn link_replica(
        &self,
        manifest: &Manifest,
        name: &str,
        pool: &str,
        disk: &LayeredDisk,
    ) -> Result<(), VmError> {
        let Some(checkpoint) = manifest.replica_checkpoint() else {
            return Ok(());
        };
        let plan = self
            .assignment
            .disks
            .as_ref()
            .and_then(|disks| disks.replication.as_ref());
        let replica_id = &plan.ok_or(MigrationError::ReplicaChanged)?.id;
        let wanted = WantedDisk {
            checkpoint: checkpoint.to_owned(),
            name: name.to_owned(),
            pool: pool.to_owned(),
        };
        Box::pin(self.node.storage.replica_links.link(replica_id, wanted, disk)).await?;
        self.node.fail_points.reach("agent.migrate.linked").await;
        Ok(())
    }

    /// Builds the specification of the receiving machine. Its volumes are not claimed, because the source
    /// still holds them.
    fn receiving_spec(
        &self,
        attachment: Attachment,
        nics: Vec<SecondaryNic>,
        running: Option<&LiveConfig>,
    ) -> Result<MachineSpec, VmError> {
        let spec = self.assignment.spec.clone();
        let mut spec = spec.ok_or_else(|| VmError::Spec("the assignment has no specification".into()))?;
        if let Some(running) = running {
            // Use the settings that the guest is running with, so that pending changes stay pending. Its size
            // comes from the hypervisor's description of the machine.
            spec.settings_json.clone_from(&running.settings_json);
        }
        let boot_volume = match &spec.boot_volume {
            Some(volume) => Some(self.node.volumes.disk(volume)?),
            None => None,
        };
        let root = if let Some(root_disk) = &self.root_disk {
            root_disk.clone()
        } else if let Some(volume) = &boot_volume {
            DiskSpec {
                image: volume.path.clone(),
                format: ImageFormat::Qcow2,
                size_bytes: 0,
            }
        } else {
            return Err(VmError::Spec("the guest has no disk".into()));
        };
        let mut volumes = Vec::new();
        for volume in &spec.volumes {
            volumes.push(self.node.volumes.disk(volume)?);
        }
        let disks = MachineDisks {
            root,
            boot_volume,
            volumes,
        };
        let hardware = crate::hardware::from_spec(&spec, &self.media, nics)?;
        let accelerator = self.hypervisor.accelerator().kind;
        Ok(MachineSpec {
            hardware,
            ..machine_spec(self.id, self.assignment, &spec, disks, attachment, accelerator)
        })
    }
}
