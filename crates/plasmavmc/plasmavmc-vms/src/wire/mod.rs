//! Converts stored records into the response types of the REST API.

pub(crate) mod integrity;
pub mod pending;

use std::collections::{BTreeMap, BTreeSet};

use hearth_service::rest::Labeled;
use hearth_types::{ImageId, Name, VmId};
use plasmavmc_client::container::{Container, ContainerDetails};
use plasmavmc_client::groups::GroupDetails;
use plasmavmc_client::hardware::{Cdrom, VmDataDisk};
use plasmavmc_client::host::VmPlatform;
use plasmavmc_client::networks::NetworkDetails;
use plasmavmc_client::nics::{AllowedAddress, Nic};
use plasmavmc_client::replication as wire;
use plasmavmc_client::settings::VmDetails;
use plasmavmc_client::storage::{DEFAULT_POOL, VolumeDetails};
use plasmavmc_client::types::{
    Group, GroupMember, GroupRule, Image, MonthUsage, Network, Node, NodeState, Operation,
    OperationState as ApiOperationState, OperationStep, Power, SecurityGroup, SecurityRule, Vm, VmState,
    VmUsage, Volume, VolumeState,
};
use plasmavmc_core::{
    DEFAULT_GROUP, Desired, DisplayState, Holder, MonthlyUsage, NetworkMode, OperationState, Phase,
    Resources, display_state,
};
use plasmavmc_store::node::NodeSnapshot;
use plasmavmc_store::records::{
    GroupRecord, ImageRecord, ImageReference, NetworkRecord, ObservedRecord, OperationRecord, Port,
    SecurityGroupRecord, StateCause, VmRecord, VolumeRecord,
};
use plasmavmc_store::time::{now_ms, rfc3339};
use plasmavmc_store::vm::activity::WARM_IMPORT_ADVICE;
use plasmavmc_store::vm::usage::UsageRecord;
use plasmavmc_store::vm::{VmView, identity};

use crate::placement::platform::{machine_type, running_platform};

/// Placeholder `image_id` for a VM without an image, because the API requires the field.
const NO_IMAGE: ImageId = ImageId::from_uuid(uuid::Uuid::nil());

pub fn vm(view: &VmView, domain: &str) -> VmDetails {
    let mut details = VmDetails::from(basic_vm(view, domain));
    let record = &view.record.value;
    details.settings = record.settings.clone();
    details.cdroms = record
        .cdroms
        .iter()
        .map(|(drive, image)| Cdrom::new(*drive, image.display_name()))
        .collect();
    details.nics = record
        .desired_ports()
        .iter()
        .map(|port| nic(record, port))
        .collect();
    // Like every other field, these show a change at once. `pending` has what the guest still uses.
    if let Some(primary) = details.nics.first() {
        details.vm.network.clone_from(&primary.network);
        details.vm.address = primary.address.map(Into::into);
    }
    details.data_disks = record
        .data_disks()
        .map(|disk| VmDataDisk::new(disk.name.to_string(), disk.size_bytes))
        .collect();
    details.disks = record.disk_list();
    details.generation_id = record.generation_id.map(|id| id.to_string());
    details.platform = vm_platform(view);
    details.pool = record.boot_volume().and_then(|volume| volume.pool.clone());
    details.description.clone_from(&record.description);
    details.node_selector = record.node_requirements.node_selector.clone().into();
    if let Some(root) = record.boot_volume() {
        details.owns_boot_volume = Some(root.is_root_disk);
        details.volume_class = root.class.is_shared().then(|| root.class.as_str().to_owned());
    }
    details.replication = replication_status(record);
    if details.state == VmState::Stopped {
        let cause = view.current_observation().map(|observed| observed.state_cause());
        details.crashed = Some(cause == Some(StateCause::Crashed));
    }
    details.pending = pending::changes(view);
    details.kernel = record.microvm.kernel.as_ref().map(ImageReference::display_name);
    details.expires_at = record.expires_at_ms.map(rfc3339);
    if let Some(container) = &record.microvm.container {
        details.vm.image = container.image.display_name();
        details.vm.image_id = container.image.id;
    }
    details.container = record.container_settings().as_ref().map(container_details);

    details.warnings.extend(record.ha_warning());
    let has_guest_data = !record.ssh_keys.is_empty() || !record.user_data.is_empty();
    // An Ignition configuration reaches the guest without cloud-init.
    if record.settings.no_cloud_init && has_guest_data && !plasmavmc_core::is_ignition(&record.user_data) {
        details
            .warnings
            .push("the guest gets its SSH keys and user data only with `--cloud-init true`".to_owned());
    }
    if record.warm_import().is_some() && details.vm.state_reason.is_none() {
        details.vm.state_reason = Some(format!("its import is unfinished; {WARM_IMPORT_ADVICE}"));
    }
    if let Some(running) = view.running()
        && !running.error.is_empty()
        && details.vm.state_reason.is_none()
    {
        details.vm.state_reason = Some(format!(
            "a change could not be applied while the guest runs: {}",
            running.error
        ));
    }
    details
}

fn container_details(settings: &Container) -> ContainerDetails {
    let mut details = ContainerDetails::default();
    details.command.clone_from(&settings.command);
    details.env_names = settings.env.keys().cloned().collect();
    details.user = settings.user.clone().unwrap_or_default();
    details.working_dir = settings.working_dir.clone().unwrap_or_default();
    details.mounts.clone_from(&settings.mounts);
    details
}

pub fn nic(vm: &VmRecord, port: &Port) -> Nic {
    let mut nic = Nic::default();
    nic.index = port.index;
    nic.network = port.network.as_ref().map(|network| network.name.to_string());
    nic.mac = port.mac().to_string();
    nic.address = (!port.address.is_unspecified()).then_some(port.address);
    nic.ipv6_address = port.ipv6();
    nic.trunk_vlans = port.options.bridged.trunk_vlans.iter().copied().collect();
    nic.unfiltered = port.options.bridged.unfiltered;
    nic.security_groups = security_groups(vm, &port.security_groups);
    nic.allowed_addresses = port
        .options
        .allowed
        .iter()
        .map(|allowed| AllowedAddress::new(allowed.range.to_string(), allowed.mac.map(String::from)))
        .collect();
    let device = vm.settings.nic_device(port.index);
    nic.model = Some(vm.settings.model_of_nic(port.index));
    nic.pci_address = device.pci_address;
    nic.boot_index = device.boot_index;
    nic.mtu = port.options.mtu;
    nic.ingress_bits_per_second = port.options.ingress_bits_per_second;
    nic.egress_bits_per_second = port.options.egress_bits_per_second;
    nic
}

/// Returns the [`Vm`] part of [`VmDetails`]. An *observation* is the node's latest report on the VM.
fn basic_vm(view: &VmView, domain: &str) -> Vm {
    let record = &view.record.value;
    let observation = view.current_observation();
    let phase = observation.map_or(Phase::Scheduled, |observation| observation.phase);
    let is_phase_known = view.node_alive || view.is_on_removed_node();
    let state = display_state(record.desired, phase, is_phase_known);
    Vm {
        id: record.id,
        name: record.name.clone(),
        project: record.project.clone(),
        project_id: record.project_id,
        image: record.image_name(),
        image_id: record.image.as_ref().map_or(NO_IMAGE, |image| image.id),
        vcpus: record.resources.vcpus,
        memory_bytes: record.resources.memory_bytes,
        disk_bytes: record
            .boot_volume()
            .map_or(record.resources.disk_bytes, |volume| volume.size_bytes),
        labels: record.labels.clone(),
        groups: record.groups.iter().map(ToString::to_string).collect(),
        network: record.network.as_ref().map(|network| network.name.to_string()),
        security_groups: security_groups(record, &record.security_groups),
        ha: record.ha,
        restart: record.restart,
        hypervisor: record.hypervisor.as_str().to_owned(),
        rescue_image: record.rescue.as_ref().map(ImageReference::display_name),
        boot_volume: record.boot_volume().map(|volume| volume.name.to_string()),
        volumes: record
            .volumes
            .iter()
            .map(|volume| volume.name.to_string())
            .collect(),
        desired_power: if record.desired == Desired::Running {
            Power::On
        } else {
            Power::Off
        },
        desired_paused: record.paused && record.desired == Desired::Running,
        paused: state == DisplayState::Phase(Phase::Running)
            && observation.is_some_and(|observation| observation.paused),
        state: vm_state(state),
        state_reason: state_reason(
            state,
            observation,
            record.placement.node.as_str(),
            view.node_alive,
        ),
        node: Some(record.placement.node.to_string()),
        moving_to: record.migration.as_ref().map(|moving| moving.to.to_string()),
        address: (!record.placement.address.is_unspecified()).then(|| record.placement.address.into()),
        dns_name: format!("{}.{}.{domain}", record.name, record.project),
        accelerator: observation
            .map(|observation| observation.accelerator.clone())
            .filter(|text| !text.is_empty()),
        operation: record.operation.map(|last| last.id.to_string()),
        epoch: record.placement.epoch,
        generation: record.generation,
        observed_generation: observation.map_or(0, |observation| observation.generation),
        created_at: rfc3339(record.created_at_ms),
        started_at: observation
            .filter(|observation| observation.started_at_ms > 0)
            .map(|observation| rfc3339(observation.started_at_ms)),
    }
}

/// Returns the names of the security groups that apply to a NIC. They have no effect with user-mode
/// networking.
fn security_groups(record: &VmRecord, groups: &BTreeSet<Name>) -> Vec<String> {
    if record.placement.network_mode == NetworkMode::User {
        Vec::new()
    } else if groups.is_empty() {
        vec![DEFAULT_GROUP.to_owned()]
    } else {
        groups.iter().map(ToString::to_string).collect()
    }
}

const fn vm_state(display_state: DisplayState) -> VmState {
    match display_state {
        DisplayState::Deleting => VmState::Deleting,
        DisplayState::Lost => VmState::Failed,
        DisplayState::Unknown => VmState::Unknown,
        DisplayState::Phase(phase) => match phase {
            Phase::Scheduled => VmState::Scheduled,
            Phase::Preparing => VmState::Preparing,
            Phase::Starting => VmState::Starting,
            Phase::Running => VmState::Running,
            Phase::Stopping => VmState::Stopping,
            Phase::Stopped => VmState::Stopped,
            Phase::Failed | Phase::Gone => VmState::Failed,
        },
    }
}

fn state_reason(
    display_state: DisplayState,
    observation: Option<&ObservedRecord>,
    node: &str,
    node_alive: bool,
) -> Option<String> {
    match display_state {
        DisplayState::Unknown => Some(format!(
            "node {node} is unreachable; the guest may still be running"
        )),
        DisplayState::Lost => Some(format!("the VM no longer exists on node {node}; delete it")),
        DisplayState::Deleting if !node_alive => {
            Some(format!("waiting for node {node}, which is unreachable"))
        }
        DisplayState::Deleting | DisplayState::Phase(_) => observation
            .map(|observation| observation.reason.clone())
            .filter(|reason| !reason.is_empty()),
    }
}

pub fn operation(record: &OperationRecord, project: &Name) -> Operation {
    Operation {
        id: record.id.to_string(),
        kind: record.kind_name().to_owned(),
        project: project.clone(),
        vm: record.vm_name.clone(),
        vm_id: record.vm,
        volume: match record.kind_name() {
            // These jobs store the volume's name in `vm_name`.
            "upload_volume" | "download_volume" => Some(record.vm_name.clone()),
            _ => record.volume.as_ref().map(|target| target.name.clone()),
        },
        who: record.requested_by.clone(),
        state: match record.state {
            OperationState::Pending => ApiOperationState::Pending,
            OperationState::Running => ApiOperationState::Running,
            OperationState::Done => ApiOperationState::Done,
            OperationState::Failed => ApiOperationState::Failed,
        },
        steps: record
            .steps
            .iter()
            .map(|step| OperationStep {
                name: step.name.clone(),
                at: rfc3339(step.at_ms),
            })
            .collect(),
        error: record.error.clone(),
        detail: record.detail.clone(),
        created_at: rfc3339(record.created_at_ms),
        ended_at: record.ended_at_ms.map(rfc3339),
    }
}

/// Returns one usage entry for each size that the VM has had.
pub fn usage(record: &UsageRecord, now_ms: i64) -> Vec<VmUsage> {
    let current_size_months = match record.deleted_at_ms {
        Some(_) => record.account.months.clone(),
        None => record.account.months_at(now_ms),
    };
    let month_usage = |(month, consumed): (String, MonthlyUsage)| MonthUsage {
        month,
        here_s: consumed.existed_ms / 1000,
        on_s: consumed.running_ms / 1000,
        cpu_s: consumed.cpu_ms / 1000,
        received_bytes: consumed.received_bytes,
        sent_bytes: consumed.sent_bytes,
    };
    let entry = |(resources, months): (Resources, BTreeMap<String, MonthlyUsage>)| VmUsage {
        id: record.vm,
        name: record.name.clone(),
        vcpus: resources.vcpus,
        memory_bytes: resources.memory_bytes,
        disk_bytes: resources.disk_bytes,
        gone_at: record.deleted_at_ms.map(rfc3339),
        months: months.into_iter().map(month_usage).collect(),
    };
    let earlier_sizes = record.earlier_sizes.iter().cloned();
    let current_size = (record.resources, current_size_months);
    earlier_sizes.chain([current_size]).map(entry).collect()
}

pub fn volume(record: &VolumeRecord, vm_names: &BTreeMap<VmId, Name>) -> VolumeDetails {
    let volume = &record.volume;
    let mut details = VolumeDetails::from(basic_volume(record, vm_names));
    details.deletion_protection = volume.protected;
    details.labels = record.labels.clone();
    details.pool =
        (!volume.class.is_shared()).then(|| volume.pool.as_deref().unwrap_or(DEFAULT_POOL).to_owned());
    details
}

fn basic_volume(record: &VolumeRecord, vm_names: &BTreeMap<VmId, Name>) -> Volume {
    let volume = &record.volume;
    // The holder is the only party that may open the volume. The first matching arm wins.
    let state = match &volume.holder {
        _ if volume.deleting => VolumeState::Deleting,
        Holder::Vm { leaving: true, .. } => VolumeState::Detaching,
        Holder::Vm { plugged: true, .. } => VolumeState::Attached,
        Holder::Vm { .. } => VolumeState::Attaching,
        Holder::Nobody | Holder::Keeper { .. } if !volume.provisioned => VolumeState::Creating,
        // A keeper is a node that creates, resizes or deletes a detached volume. Only resizing is left here.
        Holder::Keeper { .. } => VolumeState::Resizing,
        Holder::Nobody => VolumeState::Available,
    };
    let move_note = volume
        .moving
        .as_ref()
        .map(|moving| format!("moving to {}", moving.to));
    let vm_name_or_id = volume.vm().map(|id| match vm_names.get(&id) {
        Some(name) => name.to_string(),
        None => id.to_string(),
    });
    Volume {
        id: record.id,
        name: record.name.clone(),
        project: record.project.clone(),
        project_id: record.project_id,
        class: volume.class.as_str().to_owned(),
        size_bytes: volume.size_bytes,
        seen_bytes: volume.observed_bytes,
        state,
        state_reason: volume.last_error.clone().or(move_note),
        node: volume.node.clone(),
        vm: vm_name_or_id,
        image: record.image.as_ref().map(ImageReference::display_name),
        source: record.source.as_ref().map(|source| source.name.to_string()),
        snapshot: volume.frozen,
        serial: identity::serial(record.id, volume.serial.as_deref()),
        epoch: volume.epoch,
        operation: record.operation.map(|last| last.id.to_string()),
        created_at: rfc3339(record.created_at_ms),
    }
}

pub fn image(record: &ImageRecord) -> Image {
    Image {
        id: record.id,
        name: record.name.clone(),
        format: record.format,
        sha256: record.sha256.clone(),
        size_bytes: record.size_bytes,
        virtual_size_bytes: record.virtual_size_bytes,
        created_at: rfc3339(record.created_at_ms),
    }
}

pub fn group(group: &GroupRecord, members: Vec<GroupMember>) -> GroupDetails {
    let mut details = GroupDetails::from(Group {
        name: group.name.clone(),
        rule: match group.rule {
            plasmavmc_core::GroupRule::Apart => GroupRule::Apart,
            plasmavmc_core::GroupRule::Together => GroupRule::Together,
        },
        strict: group.strict,
        vms: u32::try_from(group.members.len()).unwrap_or(u32::MAX),
        members,
        created_at: rfc3339(group.created_at_ms),
    });
    details.labels.clone_from(&group.labels);
    details
}

pub fn network(name: &Name, network: &NetworkRecord, vms: Vec<String>) -> NetworkDetails {
    let mut details = NetworkDetails::from(Network {
        name: name.clone(),
        subnet: network.subnet.to_string(),
        gateway: network.gateway().to_string(),
        vms,
        created_at: rfc3339(network.created_at_ms),
    });
    details.labels = network.labels.clone();
    details.mtu = network.options.mtu;
    details.ipv6_subnet = network.options.ipv6.map(String::from);
    details.ipv6_gateway = network.options.ipv6.map(|subnet| subnet.gateway().to_string());
    details.secondary_ranges = network
        .options
        .secondary_ranges
        .iter()
        .map(ToString::to_string)
        .collect();
    details
}

pub fn security_group(group: &SecurityGroupRecord, vms: Vec<String>) -> Labeled<SecurityGroup> {
    let rules = group.rules.iter().map(|rule| SecurityRule {
        direction: rule.direction.as_str().to_owned(),
        traffic: rule.traffic.to_string(),
        peer: rule.peer.to_string(),
    });
    let view = SecurityGroup {
        name: group.name.clone(),
        rules: rules.collect(),
        vms,
        // The built-in default group has no creation time.
        created_at: (group.created_at_ms > 0).then(|| rfc3339(group.created_at_ms)),
    };
    Labeled::new(view, group.labels.clone())
}

pub fn node(node: &NodeSnapshot) -> Node {
    let info = &node.info.value;
    let claimed = node.alloc.value.alloc.total();
    // `claimed.disk_bytes` covers only the default pool, so the claims on named pools are added to it.
    let mut named_pool_bytes = 0;
    for (pool, _, bytes) in node.alloc.value.alloc.volumes() {
        if pool.is_some() {
            named_pool_bytes += bytes;
        }
    }
    Node {
        name: node.name.to_string(),
        state: if node.alive {
            NodeState::Ready
        } else {
            NodeState::Down
        },
        schedulable: info.schedulable,
        draining: info.draining,
        vcpus: info.capacity.vcpus,
        memory_bytes: info.capacity.memory_bytes,
        disk_bytes: info
            .pools
            .values()
            .fold(info.capacity.disk_bytes, |sum, size| sum.saturating_add(*size)),
        vcpus_claimed: claimed.vcpus,
        memory_bytes_claimed: claimed.memory_bytes,
        disk_bytes_claimed: claimed.disk_bytes + named_pool_bytes,
        vms: u32::try_from(node.alloc.value.alloc.len()).unwrap_or(u32::MAX),
        network_mode: info.network_mode.as_str().to_owned(),
        accelerator: info.accelerator.clone(),
        accelerator_reason: info.accelerator_reason.clone(),
        agent_version: info.agent_version.clone(),
        labels: info.all_labels(),
        architecture: info.architecture.clone(),
        hypervisors: info.hypervisors.iter().map(|h| h.as_str().to_owned()).collect(),
        numa_cells: u32::try_from(info.cells.len().max(1)).unwrap_or(u32::MAX),
    }
}

/// Returns the VM's platform for the API response.
pub fn vm_platform(view: &VmView) -> VmPlatform {
    let mut response = VmPlatform::default();
    response.machine_type = machine_type(&view.record.value).unwrap_or_default().to_owned();
    if let Some(guest) = running_platform(view).cloned() {
        response.machine_type = guest.machine_type;
        response.cpu_model = guest.cpu_model;
        response.qemu_version = guest.qemu_version;
        response.confined = guest.confined;
    }
    response
}

pub(crate) fn replication_status(vm: &VmRecord) -> Option<wire::Replication> {
    let replication = vm.disks.replication.as_ref()?;
    let mut status = wire::Replication::default();
    status.node = replication.node.to_string();
    status.interval_s = replication.interval_s;
    status.ready = vm.complete_replica().is_some();
    status.lagging = replication.is_lagging(now_ms());
    // Each request for a run raises the `request` counter, and a run records the value that it has served.
    status.pending = replication
        .last
        .as_ref()
        .is_none_or(|last| last.request < replication.request);
    status.error.clone_from(&replication.error);
    status.migration_transferred_bytes = replication.migration_bytes;
    if let Some(last) = &replication.last {
        let run = status.last_run.get_or_insert_default();
        run.taken_at = rfc3339(last.taken_at_ms);
        run.transferred_bytes = last.sent_bytes;
        run.duration_ms = last.duration_ms;
    }
    if let Some(promoted) = &vm.disks.promotion {
        let failover = status.last_failover.get_or_insert_default();
        failover.at = rfc3339(promoted.at_ms);
        failover.from = promoted.from.to_string();
        failover.replica_age_s = promoted.replica_age_s;
    }
    Some(status)
}
