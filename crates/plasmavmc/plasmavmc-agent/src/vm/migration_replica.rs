//! Prepares a migration to the node that has the VM's replica, so that only the difference is sent.
//!
//! ```text
//!   source:  frozen layers ─────────────────── <── new active layer
//!                │ hard links     │ last run            │ mirror
//!                v                v                     v
//!            the seed of      the replica ──hard links──> <── new active layer      :target
//!            the next replica
//! ```
//!
//! 1. The target checks its replica against its checksums.
//! 2. The source freezes its active layers, and then brings the replica up to date with an ordinary run.
//! 3. The source links the frozen layers into a *seed*, which becomes the replica once the VM has left.
//! 4. The migration links the replica's layers into the VM's disks, and mirrors only the new active layers.
//!
//! The run is later than the freeze, and the mirror sends every write since the freeze, so none is missed. Linked
//! layers are never written. Whenever the migration ends, both the disks and the replica are therefore whole.
//!
//! A failure in steps 1 to 3 costs only a full copy, and so is merely logged.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use hearth_service::tasks::chain;
use plasmavmc_client::agent::{Assignment, MigrateOut, Volume};
use plasmavmc_client::trash::ROOT_FILE;
use plasmavmc_hypervisor::Hypervisor;
use plasmavmc_hypervisor::kvm::layers::LayeredDisk;
use plasmavmc_hypervisor::kvm::state_files;
use tokio::sync::mpsc;

use super::VmTask;
use super::migration::{is_migrating_out, wait_for_cancellation};
use crate::command::{Command, next_interruption};
use crate::copy::bandwidth::Bandwidth;
use crate::copy::{PROGRESS_INTERVAL, ProgressCallback};
use crate::error::{MigrationError, VmError};
use crate::storage::copies;
use crate::storage::replica::Replica;
use crate::storage::replica_seed::{FrozenDisk, FrozenDisks};
use crate::transfer::{LastRun, LeaseCommand, TransferError, volumes_of};

/// What a migration need not send, and what it leaves behind.
#[derive(Default)]
pub(super) struct ReplicaUse {
    /// The checkpoint of the last run, if it has succeeded.
    checkpoint: Option<String>,
    /// The names of the disks without snapshots. A replica cannot stand in for the layers of the others.
    reusable_disks: BTreeSet<String>,
}

impl ReplicaUse {
    /// Returns the run from which the target takes a disk, or `None` if the disk is copied in full.
    pub(super) fn checkpoint_of(&self, disk: &str) -> Option<&str> {
        self.checkpoint
            .as_deref()
            .filter(|_| self.reusable_disks.contains(disk))
    }
}

/// The migration was cancelled, by a new assignment or by this command.
pub(super) struct Interruption {
    pub(super) command: Option<Command>,
}

/// The VM's local disks, which are frozen at most once.
struct ReplicatedDisks {
    root: LayeredDisk,
    /// Each disk with its volume. The root disk has none.
    disks: Vec<(LayeredDisk, Option<Volume>)>,
    frozen: Option<FrozenDisks>,
}

fn disk_name(volume: Option<&Volume>) -> &str {
    volume.map_or(ROOT_FILE, |volume| &volume.volume_id)
}

impl VmTask {
    /// Updates the target's replica and prepares the next one, if the control plane asks for that.
    pub(super) async fn prepare_replica_use(
        &mut self,
        assignment: &Assignment,
        out: &MigrateOut,
        hypervisor: &dyn Hypervisor,
        bandwidth: &Bandwidth,
        report_progress: ProgressCallback<'_>,
    ) -> Result<ReplicaUse, Interruption> {
        let mut replica_use = ReplicaUse::default();
        if out.reversed_replica.is_empty() {
            return Ok(replica_use);
        }
        // An agent that has crashed during this migration may have left one.
        self.delete_seed(out).await;
        let mut disks = match self.replicated_disks(assignment, out, hypervisor).await {
            Ok(disks) => disks,
            Err(error) => {
                tracing::warn!(vm = %self.id, why = %chain(&error), "cannot use the replica; copying all data");
                return Ok(replica_use);
            }
        };

        for (files, volume) in &disks.disks {
            if files.snapshots().is_ok_and(|snapshots| snapshots.is_empty()) {
                replica_use
                    .reusable_disks
                    .insert(disk_name(volume.as_ref()).to_owned());
            }
        }
        if !replica_use.reusable_disks.is_empty() {
            let outcome =
                Box::pin(self.send_last_run(assignment, out, &mut disks, bandwidth, report_progress)).await;
            // This ends the run's export. The next step repeats the call, and reports an error.
            let _ = self.reconcile_disk_lease(assignment).await;
            match outcome? {
                Ok(checkpoint) => replica_use.checkpoint = Some(checkpoint),
                Err(error) => {
                    tracing::warn!(vm = %self.id, why = %chain(&error), "cannot use the replica; copying all data");
                }
            }
        }

        if let Err(error) = Box::pin(self.create_seed(assignment, out, &mut disks)).await {
            tracing::warn!(vm = %self.id, why = %chain(&error), "cannot keep the old disks as the next replica");
            self.delete_seed(out).await;
        }
        self.node.fail_points.reach("agent.migrate.seeded").await;
        Ok(replica_use)
    }

    /// Lists the local disks. Fails unless all of them migrate, are undamaged, and are open in any running guest.
    async fn replicated_disks(
        &mut self,
        assignment: &Assignment,
        out: &MigrateOut,
        hypervisor: &dyn Hypervisor,
    ) -> Result<ReplicatedDisks, VmError> {
        let unusable = |reason: &str| VmError::Spec(reason.to_owned());
        let spec = assignment.spec.clone().unwrap_or_default();
        let root = hypervisor
            .root_disk(&self.id)
            .ok_or_else(|| unusable("its disks have no layers"))?;
        self.presence.check()?;
        let mut disks = Vec::new();
        if spec.boot_volume.is_none() {
            self.presence.check_undamaged(None)?;
            disks.push((root.clone(), None));
        }
        for volume in volumes_of(&spec).filter(|volume| volume.class == "local") {
            self.presence.check_undamaged(Some(&volume.volume_id))?;
            let migrates = out.volumes.iter().any(|copy| copy.volume_id == volume.volume_id);
            if !migrates || self.prepare_to_copy(volume).await? != self.machine.is_some() {
                return Err(unusable("a volume is being attached or detached"));
            }
            disks.push((
                copies::layered(&self.node.volumes.disk(volume)?),
                Some(volume.clone()),
            ));
        }
        Ok(ReplicatedDisks {
            root,
            disks,
            frozen: None,
        })
    }

    /// Performs the run, and serves its lease meanwhile. The inner result has the run's checkpoint.
    async fn send_last_run(
        &mut self,
        assignment: &Assignment,
        out: &MigrateOut,
        disks: &mut ReplicatedDisks,
        bandwidth: &Bandwidth,
        report_progress: ProgressCallback<'_>,
    ) -> Result<Result<String, TransferError>, Interruption> {
        let node = self.node.clone();
        let port = self.port();
        // The task's own channel refuses leases during a migration, so the run gets another one.
        let (lease_sender, mut lease_commands) = mpsc::channel(1);
        let left_bytes = AtomicU64::new(0);
        let last_run = LastRun {
            node: &node,
            assignment,
            target: &out.node,
            lease_commands: lease_sender,
            bandwidth,
            left_bytes: &left_bytes,
        };
        let mut run = Box::pin(last_run.send());
        let is_still_assigned = |assignment: &Assignment| is_migrating_out(assignment, out.epoch);
        let reporting = async {
            loop {
                tokio::time::sleep(PROGRESS_INTERVAL).await;
                report_progress(bandwidth.disk_bytes(), left_bytes.load(Ordering::Relaxed));
            }
        };
        tokio::pin!(reporting);
        loop {
            tokio::select! {
                result = &mut run => return Ok(result),
                Some(Command::Lease(command)) = lease_commands.recv() => {
                    Box::pin(self.serve_last_run(assignment, disks, command)).await;
                }
                () = &mut reporting => {}
                () = wait_for_cancellation(&mut self.desired, is_still_assigned, &node, &port) => {
                    return Err(Interruption { command: None });
                }
                Some(command) = next_interruption(&mut self.commands) => {
                    return Err(Interruption { command: Some(command) });
                }
                () = node.tasks.stopping() => return Err(Interruption { command: None }),
            }
        }
    }

    async fn serve_last_run(
        &mut self,
        assignment: &Assignment,
        disks: &mut ReplicatedDisks,
        command: LeaseCommand,
    ) {
        let LeaseCommand::Acquire {
            request,
            importing,
            done,
        } = command
        else {
            return self.handle_lease(command).await;
        };
        let grant = async {
            // A stopped VM is frozen after the run, because a freeze would invalidate its saved checkpoints.
            if self.machine.is_some() {
                disks.frozen = Some(self.freeze_disks(assignment, disks).await?);
            }
            self.start_disk_lease(assignment.clone(), &request, importing)
                .await
        };
        drop(done.send(grant.await));
    }

    /// Puts a new active layer on each disk. If the migration fails, it is merged like that of a deleted snapshot.
    async fn freeze_disks(
        &mut self,
        assignment: &Assignment,
        disks: &ReplicatedDisks,
    ) -> Result<FrozenDisks, VmError> {
        let mut claims = Vec::new();
        for volume in disks.disks.iter().filter_map(|(_, volume)| volume.as_ref()) {
            claims.push(self.node.volumes.claim(volume).await?);
        }
        let files: Vec<LayeredDisk> = disks.disks.iter().map(|(files, _)| files.clone()).collect();
        let taken_at_ms = i64::try_from(hearth_service::clock::now_s() * 1000).unwrap_or(0);
        let mut layers = Vec::new();
        if let Some(machine) = &mut self.machine {
            layers = machine
                .layers()
                .ok_or(MigrationError::Lost)?
                .freeze(&files)
                .await?;
        } else {
            for disk in &files {
                layers.push(disk.freeze().await?);
            }
        }
        let frozen_disk = |((files, volume), layer): (&(LayeredDisk, Option<Volume>), _)| FrozenDisk {
            name: disk_name(volume.as_ref()).to_owned(),
            pool: volume
                .as_ref()
                .map(|volume| volume.pool.clone())
                .unwrap_or_default(),
            files: files.clone(),
            layer,
        };
        Ok(FrozenDisks {
            disks: disks.disks.iter().zip(layers).map(frozen_disk).collect(),
            state_files: state_files::read(disks.root.dir())?,
            taken_at_ms,
            generation: assignment.generation,
        })
    }

    /// Links the frozen layers into the seed of the next replica.
    async fn create_seed(
        &mut self,
        assignment: &Assignment,
        out: &MigrateOut,
        disks: &mut ReplicatedDisks,
    ) -> Result<(), VmError> {
        let frozen = match disks.frozen.take() {
            Some(frozen) => frozen,
            None => self.freeze_disks(assignment, disks).await?,
        };
        let root_spec = match assignment.spec.as_ref().filter(|spec| spec.boot_volume.is_none()) {
            Some(spec) => Some(crate::disks::root_disk(&self.node, spec).await?.0),
            None => None,
        };
        Replica::new(&self.node, &out.reversed_replica)?
            .create_seed(frozen, root_spec)
            .await
    }

    /// Deletes the seed of a migration that has not handed the guest over. The control plane orders that too, but its
    /// order can overtake the creation of the seed.
    pub(super) async fn delete_seed(&mut self, out: &MigrateOut) {
        if out.reversed_replica.is_empty() {
            return;
        }
        let deleted = async { Replica::new(&self.node, &out.reversed_replica)?.delete().await };
        if let Err(error) = deleted.await {
            tracing::warn!(vm = %self.id, error = %chain(&error), "cannot delete the seed of a replica");
        }
    }
}
