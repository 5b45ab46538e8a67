//! Applies the VM status reports (observations) that agents send, and reads the VMs assigned to a node.
//!
//! A VM's *epoch* rises each time it is placed on a node, so it tells which placement an observation is
//! about. To *release* a deleted VM is to remove its records and free everything that it has claimed.

use chainfire_client::{Op, Txn};
use hearth_types::{Name, ProjectId, VmId};
use plasmavmc_core::{Publication, Report, ReportError, TrackedVm, accept};

use crate::db::reads::READ_BATCH;
use crate::network::dns;
use crate::records::{AssignRecord, ObservedRecord, VmRecord};
use crate::volume::attached::ReportedVolumes;
use crate::{Store, StoreError, Stored, decode, encode, keys, retry, revision_of, unchanged, while_doing};

/// The result of applying an observation.
#[derive(Debug)]
pub enum ObservationOutcome {
    /// The observation was stored, or it changed nothing.
    Accepted,
    /// The VM is deleted and all its resources are released.
    Released,
    /// The VM is no longer assigned to this node.
    NotAssigned,
    /// The observation was rejected and not stored.
    Refused(ReportError),
}

/// The VMs assigned to a node, and the revision at which the assignments were listed.
#[derive(Debug)]
pub struct Assignments {
    pub revision: i64,
    pub vms: Vec<VmRecord>,
}

impl Store {
    /// Applies `node`'s observation of `vm`.
    ///
    /// Changes that the observation confirms (updates, ports, machine type, disks) are committed first, each
    /// followed by a fresh read of the VM. The observation is then stored in one transaction with its effects
    /// on DNS, operations, volumes and usage.
    pub async fn observe(
        &self,
        node: &Name,
        vm: VmId,
        observation: &ObservedRecord,
        volumes: &ReportedVolumes,
    ) -> Result<ObservationOutcome, StoreError> {
        retry("accepting an observation", || {
            self.try_observe(node, vm, observation, volumes)
        })
        .await
    }

    /// Makes one attempt of [`Self::observe`]. Returns `None` if the VM must be read again.
    async fn try_observe(
        &self,
        node: &Name,
        vm: VmId,
        observation: &ObservedRecord,
        volumes: &ReportedVolumes,
    ) -> Result<Option<ObservationOutcome>, StoreError> {
        let Some(assign) = self.get::<AssignRecord>(&keys::assign(node, vm)).await? else {
            return Ok(Some(ObservationOutcome::NotAssigned));
        };
        let Some((record, previous)) = self.vm_and_observed(assign.value.project_id, vm).await? else {
            return Ok(Some(ObservationOutcome::NotAssigned));
        };
        let tracked = tracked_state(&record.value, previous.as_ref());
        let effects = match accept(&tracked, &to_report(observation)) {
            Ok(effects) => effects,
            Err(refused) => return Ok(Some(ObservationOutcome::Refused(refused))),
        };

        // Commit the changes that the observation confirms. Each step returns true if it tried to write the
        // VM's record. `record` is then outdated, so the attempt starts over.
        if self.settle_update(&record, observation).await?
            || self.settle_rebuild(&record, observation).await?
            || self.settle_pending_ports(&record, observation).await?
            || self.settle_ports(&record, observation).await?
            || self.pin_machine_type(&record, observation).await?
            || self.record_reported_disks(&record, observation).await?
        {
            return Ok(None);
        }
        if self.release_stopped_vms {
            // A stopped VM claims only disk space. Update the claim before the report ends the stop
            // operation, so that the capacity is already free when the stop completes.
            let change = self.idle_claim_writes(&record, Some(observation)).await?;
            if !change.writes.is_empty() {
                let committed = self.commit("updating a VM's claim", change).await?;
                if !committed {
                    return Ok(None);
                }
            }
        }

        if effects.release {
            let leader_guard = None;
            let committed = self
                .release_vm(
                    &record,
                    leader_guard,
                    observation.meter,
                    observation.accepted_at_ms,
                )
                .await?;
            return Ok(committed.then_some(ObservationOutcome::Released));
        }
        let committed = self
            .store_observation(
                &record,
                previous.as_ref(),
                observation,
                volumes,
                effects.publication,
            )
            .await?;
        Ok(committed.then_some(ObservationOutcome::Accepted))
    }

    /// Records the machine type that a guest runs with, so that other nodes start it with the same type.
    /// Returns true if the caller must read the VM record again.
    async fn pin_machine_type(
        &self,
        vm: &Stored<VmRecord>,
        observation: &ObservedRecord,
    ) -> Result<bool, StoreError> {
        let Some(platform) = &observation.platform else {
            return Ok(false);
        };
        if vm.value.pinned_machine_type.as_ref() == Some(&platform.machine_type) {
            return Ok(false);
        }
        let key = keys::vm(vm.value.project_id, vm.value.id);
        let pinned = VmRecord {
            pinned_machine_type: Some(platform.machine_type.clone()),
            ..vm.value.clone()
        };
        let txn = Txn::new()
            .when([unchanged(&key, vm.revision)])
            .then([encode(&key, &pinned)?]);
        self.txn("pinning a machine type", txn).await?;
        Ok(true)
    }

    /// Stores an observation and publishes or withdraws the VM's DNS name.
    ///
    /// Returns false if a guard failed. The guards on the VM record and the previous observation ensure that
    /// the decision to accept the report was made on current data.
    async fn store_observation(
        &self,
        vm: &Stored<VmRecord>,
        previous: Option<&Stored<ObservedRecord>>,
        observation: &ObservedRecord,
        volumes: &ReportedVolumes,
        publication: Publication,
    ) -> Result<bool, StoreError> {
        let record = &vm.value;
        let volume_writes = self.observe_volumes_writes(record, observation, volumes).await?;
        let is_redundant = previous.is_some_and(|previous| is_same_observation(&previous.value, observation));
        if is_redundant && volume_writes.writes.is_empty() {
            return Ok(true);
        }

        let name_op = match publication {
            Publication::Put => dns::publish(record)?,
            Publication::Delete => Op::delete(record.published_name().key()),
        };
        let operation_writes = self
            .advance_operations_writes(record, observation, observation.accepted_at_ms)
            .await?;
        let usage_writes = self
            .meter_observation(record, previous.map(|previous| &previous.value), observation)
            .await?;

        let observed_key = keys::observed(record.id);
        let guards = [
            unchanged(&keys::vm(record.project_id, record.id), vm.revision),
            unchanged(&observed_key, revision_of(previous)),
        ];
        let txn = Txn::new()
            .when(guards)
            .when(operation_writes.guards)
            .then([encode(&observed_key, observation)?, name_op])
            .then(operation_writes.writes)
            .when(volume_writes.guards)
            .then(volume_writes.writes)
            .when(usage_writes.guards)
            .then(usage_writes.writes);
        self.fail_points().reach("observe.heard").await;
        // The transaction does not write the VM's record, but the VM must still be listed as changed.
        let changed_vm = Some((record.project_id, record.id));
        let outcome = self
            .txn_with_vm_change("accepting an observation", txn, changed_vm)
            .await?;
        self.fail_points().reach("observe.written").await;
        Ok(outcome.succeeded)
    }

    async fn vm_and_observed(
        &self,
        project: ProjectId,
        vm: VmId,
    ) -> Result<Option<(Stored<VmRecord>, Option<Stored<ObservedRecord>>)>, StoreError> {
        let reads = [Op::get(keys::vm(project, vm)), Op::get(keys::observed(vm))];
        let outcome = self.txn("reading a VM", Txn::new().then(reads)).await?;
        let Some(record) = outcome.get(0) else {
            return Ok(None);
        };
        let record = decode(record)?;
        let observed = outcome.get(1).map(decode).transpose()?;
        Ok(Some((record, observed)))
    }

    /// Returns the VMs that are placed on `node` or migrating to it.
    pub async fn assignments(&self, node: &Name) -> Result<Assignments, StoreError> {
        let prefix = keys::assigned_to(node);
        let listing = self
            .client()
            .list(&prefix)
            .await
            .map_err(while_doing("listing assignments"))?;
        let mut vm_keys = Vec::with_capacity(listing.kvs.len());
        for kv in &listing.kvs {
            let assign: Stored<AssignRecord> = decode(kv)?;
            if let Some(vm) = keys::parse_last_segment(&kv.key) {
                vm_keys.push(keys::vm(assign.value.project_id, vm));
            }
        }
        let mut vms = Vec::with_capacity(vm_keys.len());
        for batch in vm_keys.chunks(READ_BATCH) {
            let outcome = self
                .txn("reading assigned VMs", Txn::new().then(batch.iter().map(Op::get)))
                .await?;
            for index in 0..batch.len() {
                let Some(kv) = outcome.get(index) else {
                    continue;
                };
                let vm = decode::<VmRecord>(kv)?.value;
                let is_placed_or_migrating_here = vm.side_of(node).is_some();
                if is_placed_or_migrating_here {
                    vms.push(vm);
                }
            }
        }
        Ok(Assignments {
            revision: listing.revision,
            vms,
        })
    }

    /// Returns a VM if it is placed on `node` or migrating to it.
    pub async fn assigned_vm(
        &self,
        project: ProjectId,
        vm: VmId,
        node: &Name,
    ) -> Result<Option<VmRecord>, StoreError> {
        let record = self.get::<VmRecord>(&keys::vm(project, vm)).await?;
        Ok(record
            .map(|record| record.value)
            .filter(|record| record.side_of(node).is_some()))
    }
}

/// Whether two observations differ only in sequence number, time and reporter (the agent process that sent
/// them). Storing the new observation would only waste a revision.
fn is_same_observation(previous: &ObservedRecord, observation: &ObservedRecord) -> bool {
    let normalize = |record: &ObservedRecord| ObservedRecord {
        seq: 0,
        accepted_at_ms: 0,
        reporter: String::new(),
        ..record.clone()
    };
    normalize(previous) == normalize(observation)
}

/// Returns the state against which [`accept`] checks a new report.
fn tracked_state(vm: &VmRecord, observed: Option<&Stored<ObservedRecord>>) -> TrackedVm {
    // An observation from an earlier epoch says nothing about the current instance of the VM.
    let observed = observed
        .map(|observed| &observed.value)
        .filter(|observation| observation.epoch == vm.placement.epoch);
    TrackedVm {
        desired: vm.desired,
        epoch: vm.placement.epoch,
        generation: vm.generation,
        phase: observed.map(|observation| observation.phase).unwrap_or_default(),
        reporter: observed
            .map(|observation| observation.reporter.clone())
            .unwrap_or_default(),
        seq: observed.map_or(0, |observation| observation.seq),
    }
}

fn to_report(observation: &ObservedRecord) -> Report {
    Report {
        epoch: observation.epoch,
        generation: observation.generation,
        reporter: observation.reporter.clone(),
        seq: observation.seq,
        phase: observation.phase,
    }
}
