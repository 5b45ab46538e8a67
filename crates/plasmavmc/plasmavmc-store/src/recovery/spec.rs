//! Rebuilds the record of a VM that a node has but the database does not. The source is the VM's
//! *assignment*, the desired state that the node last received and keeps in its journal. This is the inverse
//! of `plasmavmc_hub::convert::assignment`.

use std::collections::BTreeMap;

use hearth_types::{Labels, Name, ProjectId};
use plasmavmc_client::agent::{Assignment, ImageRef, Power, Restart, VmSpec, Volume};
use plasmavmc_client::types::{ImageFormat, RestartPolicy};
use plasmavmc_core::{Desired, Hypervisor, NetworkMode, Resources};
use uuid::Uuid;

use super::ports;
use crate::db::codec::VERSION;
use crate::keys::NO_PROJECT;
use crate::node::devices;
use crate::records::{
    ContainerRecord, DiskState, ImageReference, MicroVm, Nics, Snapshots, StartHold, UpdateState,
    VmNodeRequirements, VmPlacement, VmRecord, VmVolume, WarmImport,
};
use crate::time::created_at_ms;

/// Generates a name for a resource whose name is lost, from its kind and the random last bits of its ID.
#[expect(
    clippy::expect_used,
    reason = "the kinds are lowercase words, and the rest is hexadecimal"
)]
pub fn default_name(kind: &'static str, id: &Uuid) -> Name {
    let name = format!("{kind}-{:08x}", id.as_u128() & u128::from(u32::MAX));
    name.parse()
        .expect("a word, a hyphen and hexadecimal digits are a name")
}

/// Rebuilds a VM's record. Returns `None` if the assignment is malformed.
pub fn vm_record(assignment: &Assignment, node: &Name) -> Option<VmRecord> {
    let spec = assignment.spec.as_ref()?;
    let nic = spec.nic.as_ref()?;
    let id: hearth_types::VmId = assignment.vm_id.parse().ok()?;
    let primary = ports::port_from_nic(nic, &spec.security_groups)?;
    let mut secondary = Vec::new();
    for secondary_nic in &spec.secondary_nics {
        secondary.push(ports::port_from_nic(
            secondary_nic,
            &secondary_nic.security_groups,
        )?);
    }
    Some(VmRecord {
        description: String::new(),
        version: VERSION,
        id,
        project_id: project_id(spec).unwrap_or(NO_PROJECT),
        project: spec.project.parse().ok()?,
        name: spec.name.parse().ok()?,
        image: match &spec.image {
            None => None,
            Some(base) => Some(image_reference(base)?),
        },
        resources: Resources {
            vcpus: spec.vcpus,
            memory_bytes: spec.memory_bytes,
            disk_bytes: spec.disk_bytes,
        },
        labels: Labels::default(),
        ssh_keys: spec.ssh_keys.clone(),
        user_data: spec.user_data.clone(),
        hypervisor: match spec.hypervisor.as_str() {
            // An assignment from before the support for several hypervisors names none.
            "" => Hypervisor::KVM,
            name => name.parse().ok()?,
        },
        desired: match assignment.power() {
            Power::On => Desired::Running,
            Power::Unspecified | Power::Off | Power::OffForced => Desired::Stopped,
        },
        forced: assignment.power() == Power::OffForced,
        stop_timeout_s: assignment.graceful_stop_timeout_s,
        generation: assignment.generation,
        paused: assignment.paused,
        pinned_machine_type: spec.pinned_machine_type.clone(),
        inherited: spec.into(),
        resets: assignment.resets,
        power_generation: power_generation(assignment),
        placement: VmPlacement {
            node: node.clone(),
            epoch: assignment.epoch,
            // Only a routed NIC is given a gateway.
            network_mode: if nic.gateway.is_empty() {
                NetworkMode::User
            } else {
                NetworkMode::Routed
            },
            address: primary.address,
        },
        created_at_ms: created_at_ms(id.as_uuid()),
        idempotency_key: None,
        operation: None,
        node_requirements: VmNodeRequirements::default(),
        groups: Default::default(),
        network: primary.network,
        security_groups: primary.security_groups,
        nics: Nics {
            primary: primary.options,
            secondary,
            ..Nics::default()
        },
        ha: spec.movable,
        restart: match spec.restart() {
            Restart::OnFailure => RestartPolicy::OnFailure,
            Restart::Always => RestartPolicy::Always,
            Restart::Never => RestartPolicy::Never,
        },
        rescue: match &spec.rescue {
            None => None,
            Some(rescue) => Some(image_reference(rescue)?),
        },
        cdroms: cdroms(spec)?,
        boot_generation: assignment.boot_generation,
        volumes: attached_volumes(spec)?,
        migration: None,
        aborted_epoch: aborted_epoch(assignment),
        snapshots: Snapshots::default().recover_from_plan(assignment.snapshots.as_ref()),
        hold: spec
            .unfinished_import
            .then(|| StartHold::for_warm_import(WarmImport::default())),
        disks: DiskState {
            files: assignment
                .disks
                .as_ref()
                .map(|plan| plan.files.iter().cloned().collect()),
            ..DiskState::default()
        },
        updates: UpdateState {
            guest_data_revision: spec.guest_data_revision,
            ..UpdateState::default()
        },
        settings: spec.settings().ok()?,
        disk_options: crate::vm::disk_list::options_in(spec),
        generation_id: spec.generation_id.as_ref().and_then(|id| id.parse().ok()),
        device_claims: devices::claims_of(spec, node),
        microvm: microvm(spec)?,
        // A node does not know the time to live.
        expires_at_ms: None,
    })
}

fn microvm(spec: &VmSpec) -> Option<MicroVm> {
    let mut microvm = MicroVm::default();
    if let Some(kernel) = &spec.kernel {
        microvm.kernel = Some(image_reference(kernel)?);
    }
    if let Some(image) = &spec.container_image {
        microvm.container = Some(Box::new(ContainerRecord {
            image: image_reference(image)?,
            settings: serde_json::from_str(&spec.container_json).ok()?,
        }));
    }
    Some(microvm)
}

/// Returns the generation of the last power request. An older server leaves that field at 0.
pub const fn power_generation(assignment: &Assignment) -> u64 {
    match assignment.power_generation {
        0 => assignment.generation,
        generation => generation,
    }
}

/// Returns the epoch of the last aborted migration, which the protocol calls `spent_epoch`. Each placement of
/// a VM has its own epoch. A migration that was still in progress counts as aborted, so that its epoch is
/// never reused.
pub fn aborted_epoch(assignment: &Assignment) -> u64 {
    let migration_epoch = assignment.migrate_out.as_ref().map_or(0, |out| out.epoch);
    assignment.spent_epoch.max(migration_epoch)
}

/// Extracts the project's ID from the IDs of the security groups, which have the form `PROJECT_ID/NAME`. An
/// assignment contains the ID nowhere else.
fn project_id(spec: &VmSpec) -> Option<ProjectId> {
    spec.security_groups
        .iter()
        .filter_map(|group| group.split_once('/'))
        .find_map(|(project, _)| project.parse().ok())
}

fn cdroms(spec: &VmSpec) -> Option<BTreeMap<u8, ImageReference>> {
    let mut images = BTreeMap::new();
    for (drive, image) in &spec.cdroms {
        let drive = u8::try_from(*drive).ok()?;
        images.insert(drive, image_reference(image)?);
    }
    Some(images)
}

/// Returns the VM's volumes, with the boot volume first.
fn attached_volumes(spec: &VmSpec) -> Option<Vec<VmVolume>> {
    let mut volumes = Vec::new();
    if let Some(entry) = &spec.boot_volume {
        let mut volume = vm_volume(entry)?;
        volume.boot = true;
        volumes.push(volume);
    }
    for entry in &spec.volumes {
        volumes.push(vm_volume(entry)?);
    }
    Some(volumes)
}

pub(super) fn image_reference(image: &ImageRef) -> Option<ImageReference> {
    let id: hearth_types::ImageId = image.id.parse().ok()?;
    let formats = [ImageFormat::Qcow2, ImageFormat::Raw];
    Some(ImageReference {
        id,
        name: default_name("image", id.as_uuid()),
        sha256: image.sha256.clone(),
        size_bytes: image.size_bytes,
        dotted_name: None,
        format: formats
            .into_iter()
            .find(|format| format.as_str() == image.format)?,
    })
}

fn vm_volume(spec: &Volume) -> Option<VmVolume> {
    let id: hearth_types::VolumeId = spec.volume_id.parse().ok()?;
    Some(VmVolume {
        id,
        name: default_name("volume", id.as_uuid()),
        epoch: spec.epoch,
        serial: spec.serial.clone(),
        since_generation: 0,
        class: spec.class.parse().ok()?,
        pool: (!spec.pool.is_empty()).then(|| spec.pool.clone()),
        size_bytes: spec.size_bytes,
        image: None,
        source: None,
        exists: spec.exists,
        restore: None,
        detaching: false,
        boot: false,
        is_root_disk: false,
    })
}
