//! Plans a restore into an existing VM. The VM keeps its id, networks, security groups and labels.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_text::format::rounded_size;
use plasmavmc_client::backups::{BackupJob, BackupRestore};
use plasmavmc_client::container::Container;
use plasmavmc_client::settings::VmConfig;
use plasmavmc_core::admission::{Activity, Verdict};
use plasmavmc_core::{Desired, OperationKind, StorageClass};
use plasmavmc_store::jobs::backup::{Purpose, RestoredVolume};
use plasmavmc_store::records::{OperationRecord, VmRecord};
use plasmavmc_store::time::now_ms;
use plasmavmc_store::vm::VmView;
use plasmavmc_store::vm::power::DesiredState;
use plasmavmc_store::{Store, WriteSet};
use plasmavmc_vms::change::Subject;
use plasmavmc_vms::change::admission::Admission;
use plasmavmc_vms::change::operation::begin_with_id;
use plasmavmc_vms::error::{invalid, precondition};
use plasmavmc_vms::network::draft;
use plasmavmc_vms::network::saved_addresses::restore_nics;
use plasmavmc_vms::node::lost;
use plasmavmc_vms::vm::settings::check_unprotected;
use plasmavmc_vms::vm::update::reconfigure;
use plasmavmc_vms::volume::protection;
use plasmavmc_vms::volume::replica::check_replica_not_last_copy;
use uuid::Uuid;

use super::{DISK_SIZE_UNIT_BYTES, RestorePlan, RestoreRequest, volumes};

/// Returns a backup's settings with the disk size set to the actual size of its root disk.
pub(super) fn with_root_disk_size(mut config: VmConfig, root_bytes: u64) -> VmConfig {
    config.disk_bytes = root_bytes;
    config
}

/// Plans the stop of a VM for the restore job `job_id`. Returns the stopped VM's record, the stop operation,
/// and the writes that end the VM's earlier power operations, which this stop supersedes.
pub(super) async fn plan_stop(
    store: &Store,
    vm: &VmRecord,
    job_id: Uuid,
    actor: &str,
) -> Result<(VmRecord, OperationRecord, WriteSet), ApiError> {
    // A running guest shuts down cleanly. A forced stop that was already requested stays forced.
    let is_forced_stop_requested = vm.desired != Desired::Running && vm.forced;
    let stopped = DesiredState::power_change(vm, Desired::Stopped, is_forced_stop_requested).apply_to(vm);
    // `begin_with_id` also records the operation in the VM that it is given. That is not wanted here, so it
    // gets a clone.
    let mut stop = begin_with_id(
        job_id,
        actor,
        OperationKind::Restore,
        &mut stopped.clone(),
        now_ms(),
    );
    let superseded = store.supersede_operations(vm, &mut stop).await?;
    Ok((stopped, stop, superseded))
}

impl RestoreRequest<'_> {
    /// Queues a restore that overwrites an existing VM. Returns `None` if the VM changed concurrently and the
    /// request must be retried.
    pub(super) async fn in_place(
        &self,
        view: &VmView,
        options: &BackupRestore,
    ) -> Result<Option<BackupJob>, ApiError> {
        let vm = &view.record.value;
        self.require_permission("vmc.vm.update")?;
        if options.network.is_some()
            || options.shared_network
            || options.security_groups.is_some()
            || options.any_node
        {
            return Err(
                invalid("a VM that is overwritten keeps its node, network and security groups")
                    .hint("omit those options, or restore under another name"),
            );
        }
        self.check_replaceable(vm)?;
        check_replica_not_last_copy(view)?;

        // Refuse the restore if it conflicts with what the VM is doing or has queued.
        let store = self.scope.store;
        let jobs = store.jobs(Some(vm.project_id)).await?;
        let existing_jobs: Vec<_> = jobs.records().collect();
        let admission =
            Admission::decide(store, &Subject::of_vm(view), &existing_jobs, Activity::Restore).await?;
        // If any of those activities refuses a restore, fail with `FailedPrecondition`.
        admission.check(Verdict::Refuse, ErrorKind::FailedPrecondition)?;

        // The caller also needs the permissions for the stop and the start that the restore implies.
        let was_running = vm.desired == Desired::Running;
        let start = options.start.unwrap_or(was_running);
        if was_running {
            self.require_permission("vmc.vm.stop")?;
        }
        if start {
            self.require_permission("vmc.vm.start")?;
        }

        let mut warnings = self.unrestored_setting_warnings(vm);
        let volumes = self.plan_volumes_in_place(vm, options, &mut warnings).await?;

        // The job applies the settings after the import. Try them now and discard the result, so that
        // invalid settings are rejected before any disk is touched.
        let restored_config = with_root_disk_size(self.config.clone(), self.root_bytes);
        reconfigure(self.app, self.scope, view, &restored_config).await?;

        // The VM of a removed node first moves to one that can take its disks. The request is then tried again.
        if !view.node_alive && store.is_node_gone(&vm.placement.node).await? {
            let volumes: Vec<_> = vm.local_volumes().map(|volume| volume.id).collect();
            let relocation = lost::relocate(self.app, &view.record, &volumes).await?;
            store
                .commit("moving a VM off a removed node", relocation.writes)
                .await?;
            return Ok(None);
        }

        // Apply the identity to a copy of the record. The response warns about addresses that this copy does
        // not get back.
        let identity = self
            .choose_identity(Some(vm), options, &volumes, &mut warnings)
            .await?;
        let mut preview = vm.clone();
        if let Some(identity) = &identity {
            preview.inherit(identity);
            restore_nics(self.app, self.scope, &mut preview, &identity.nics).await?;
        }

        // One transaction queues the job, stops the VM, and puts a hold on it, which keeps it from starting.
        let plan = RestorePlan {
            identity,
            purpose: Purpose::InPlace { was_running },
            start,
            skip_damaged: options.skip_damaged,
            volumes,
            warnings,
            reported_losses: Vec::new(),
        };
        let (response, hold, queue_writes) = self.queue(&plan, &preview)?;
        let (stopped, stop, superseded_power_operations) =
            plan_stop(store, vm, hold.id, self.ctx.actor().name()).await?;
        let mut change = queue_writes.and(admission.cancel_superseded(&jobs, &stop)?);

        // Stopping the VM would interrupt an export that is ahead in the queue. In that case the VM keeps
        // running for now, and the restore job stops it.
        let is_stop_deferred = was_running && admission.waits_for(Activity::Export);
        let mut held_vm = if is_stop_deferred {
            vm.clone()
        } else {
            change = change.and(superseded_power_operations);
            stopped
        };
        held_vm.hold = Some(hold);
        held_vm.renew_generation_id();
        change.guards.extend(admission.guards);
        change.guards.extend(jobs.guards);
        let committed = store.change_desired(&view.record, &held_vm, change).await?;
        Ok(if committed { Some(response) } else { None })
    }

    /// Plans which volumes are overwritten and which are created, and checks that the VM can have them.
    async fn plan_volumes_in_place(
        &self,
        vm: &VmRecord,
        options: &BackupRestore,
        warnings: &mut Vec<String>,
    ) -> Result<Vec<RestoredVolume>, ApiError> {
        let class = volumes::requested_class(options)?;
        let mut volumes = self.plan_volumes(&vm.name, &vm.volumes, class, warnings).await?;
        // Refuse to overwrite a volume that has deletion protection.
        protection::check_volumes_of(self.scope.store, vm, |attached| {
            attached.boot || volumes.iter().any(|restored| restored.id == attached.id)
        })
        .await?;
        let fixed_node = Some(&vm.placement.node);
        let new_vm_config = None;
        self.choose_pools(
            options.pool.as_deref(),
            fixed_node,
            new_vm_config,
            &mut volumes,
            warnings,
        )
        .await?;

        let new_volume_count = volumes.iter().filter(|volume| volume.created_by_job).count();
        draft::check_devices(vm, new_volume_count)?;
        let has_local_volume = volumes.iter().any(|volume| volume.class == StorageClass::Local);
        if vm.ha && vm.disks.replication.is_none() && has_local_volume {
            return Err(
                precondition("a highly available VM cannot use the backup's local volumes")
                    .hint("use --volume-class shared"),
            );
        }
        self.check_new_volumes(&volumes).await?;
        Ok(volumes)
    }

    fn check_replaceable(&self, vm: &VmRecord) -> Result<(), ApiError> {
        check_unprotected(vm)?;

        let name = &vm.name;
        let rename_hint = "restore under another name with --name";
        if vm.hypervisor.as_str() != self.config.hypervisor {
            return Err(
                precondition(format!("VM `{name}` uses another hypervisor than the backup"))
                    .hint(rename_hint),
            );
        }
        // A container's root disk holds the changes to one image, and its volumes belong at certain paths.
        let disks_of = |container: Container| (container.image_sha256, container.mounts);
        if vm.container_settings().map(disks_of) != self.config.container.clone().map(disks_of) {
            let message = format!("VM `{name}` has another container image or other mounts than the backup");
            return Err(precondition(message).hint(rename_hint));
        }
        if let Some(volume) = vm.boot_volume()
            && volume.size_bytes < self.root_bytes
        {
            let message = format!(
                "the boot volume `{}` is smaller than the backup's {}",
                volume.name,
                rounded_size(self.root_bytes)
            );
            return Err(
                precondition(message).hint(format!("grow it with `hearth volume resize`, or {rename_hint}"))
            );
        }
        Ok(())
    }

    /// Returns a warning for each setting that differs from the backup but is not restored.
    fn unrestored_setting_warnings(&self, vm: &VmRecord) -> Vec<String> {
        let current = vm.config();
        let saved = &self.config;
        let current_root_bytes = vm
            .boot_volume()
            .map_or(vm.resources.disk_bytes, |volume| volume.size_bytes);
        let retained_settings = [
            (
                "larger root disk size",
                current_root_bytes > self.root_bytes.next_multiple_of(DISK_SIZE_UNIT_BYTES),
            ),
            ("network", current.network != saved.network),
            ("kernel", current.kernel != saved.kernel),
            ("container settings", current.container != saved.container),
            ("NICs", current.nics != saved.nics),
            (
                "security groups",
                current.security_groups != saved.security_groups,
            ),
            ("placement groups", current.groups != saved.groups),
            ("labels", current.labels != saved.labels),
            ("high availability setting", current.ha != saved.ha),
            ("rescue mode", vm.rescue.is_some()),
        ];
        let differing = retained_settings.into_iter().filter(|(_, differs)| *differs);
        differing
            .map(|(setting, _)| format!("the VM keeps its present {setting}, unlike in the backup"))
            .collect()
    }
}
