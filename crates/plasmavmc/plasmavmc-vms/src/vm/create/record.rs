//! Builds the first record of a VM, and reports its creation.

use std::collections::BTreeSet;

use hearth_types::VmId;
use plasmavmc_client::settings::VmConfig;
use plasmavmc_core::{Desired, VmRequest};
use plasmavmc_store::db::codec::VERSION;
use plasmavmc_store::records::{DiskState, ImageReference, VmNodeRequirements, VmPlacement, VmRecord};
use plasmavmc_store::time::now_ms;

use crate::vm::settings;
use crate::{App, Scope};

pub(crate) fn report_vm_created(app: &App, vm: &VmRecord) {
    if app.store().is_dry_run() {
        return;
    }
    app.metrics().vms_created.inc();
    tracing::info!(
        vm = %vm.id,
        name = %vm.name,
        node = %vm.placement.node,
        address = %vm.placement.address,
        "VM placed"
    );
}

pub(crate) fn new_record(
    scope: &Scope<'_>,
    id: VmId,
    request: &VmConfig,
    valid: &VmRequest,
    image: Option<&ImageReference>,
    placement: VmPlacement,
) -> VmRecord {
    VmRecord {
        version: VERSION,
        id,
        project_id: scope.project.id,
        project: scope.project.name.clone(),
        name: valid.name.clone(),
        image: image.cloned(),
        resources: valid.resources,
        labels: request.labels.clone(),
        description: request.description.clone(),
        ssh_keys: valid.ssh_keys.clone(),
        user_data: valid.user_data.clone(),
        hypervisor: valid.hypervisor.clone(),
        desired: if request.start {
            Desired::Running
        } else {
            Desired::Stopped
        },
        forced: false,
        stop_timeout_s: settings::shutdown_timeout_s(&request.settings),
        generation: 1,
        paused: false,
        resets: 0,
        power_generation: 1,
        operation: None,
        placement,
        created_at_ms: now_ms(),
        idempotency_key: None,
        node_requirements: VmNodeRequirements {
            node_selector: valid.node_selector.clone(),
            network_mode: valid.network_mode,
            architecture: valid.architecture.clone(),
            features: valid.features.clone(),
            one_cell: valid.one_cell,
        },
        groups: valid.groups.clone(),
        network: None,
        security_groups: BTreeSet::new(),
        nics: Default::default(),
        ha: request.ha,
        restart: request.restart.unwrap_or_default(),
        rescue: None,
        cdroms: Default::default(),
        boot_generation: 0,
        volumes: Vec::new(),
        migration: None,
        aborted_epoch: 0,
        pinned_machine_type: None,
        inherited: Default::default(),
        device_claims: Vec::new(),
        snapshots: Default::default(),
        updates: Default::default(),
        hold: None,
        disks: DiskState::new(),
        settings: request.settings.clone(),
        microvm: Default::default(),
        disk_options: request.disks.clone(),
        generation_id: None,
        expires_at_ms: request.ttl_s.map(|ttl_s| now_ms() + i64::from(ttl_s) * 1000),
    }
}
