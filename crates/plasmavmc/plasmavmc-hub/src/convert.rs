//! Conversions between agent protocol messages and stored records. An *assignment* is the desired state of one
//! VM, as it is sent to a node.
//!
//! A VM's *epoch* rises whenever it gets another node, and its *generation* whenever its desired state
//! changes.
//!
//! In the protocol, 0 or an empty string means "not set". Some of its names differ from those of the records:
//! `trouble` is an error message, `passage` is the progress of a migration, and `stood_ms` is its downtime.

use std::collections::BTreeMap;

use hearth_types::{LabelError, Labels, Name, VmId};
use plasmavmc_client::agent::{self, Assignment, ImageRef, MigrateIn, MigrateOut, NodeStatus, VmSpec};
use plasmavmc_client::types::RestartPolicy;
use plasmavmc_core::{
    Cell, CounterReading, Desired, InvalidRequest, MigrationReport, Phase, ReconcilerOutcome,
    ReconcilerReport, ReportedAttachment, Resources,
};
use plasmavmc_store::db::codec::VERSION;
use plasmavmc_store::records::{
    EvictedRecord, ImageReference, NodeRecord, ObservedRecord, StateCause, VmRecord, VmVolume, VolumeRecord,
};
use plasmavmc_store::time::now_ms;
use plasmavmc_store::volume::attached::ReportedVolumes;

use crate::config::PlasmaConfig;
use crate::firewall::groups_of;
use crate::ports;

/// Maximum number of NUMA cells stored per node.
const MAX_CELLS: usize = 64;
/// Maximum number of features, hypervisors or pools stored per node.
const MAX_LIST_ENTRIES: usize = 64;
const MAX_POOL_ERROR_CHARS: usize = 400;
/// Maximum number of cached images stored per node.
const MAX_IMAGES: usize = 256;

/// Maximum number of volumes accepted in one VM report.
const MAX_REPORTED_VOLUMES: usize = 64;

/// Errors from converting an agent's report.
#[derive(Debug, thiserror::Error)]
pub enum InvalidReport {
    #[error("unknown network mode")]
    NetworkMode(#[from] InvalidRequest),
    #[error("invalid node labels")]
    Labels(#[from] LabelError),
    #[error("unknown VM state {0}; the agent may be newer than this server")]
    State(i32),
}

/// Converts a node's status report. Entries of a list that this server cannot parse are dropped.
pub(crate) fn node_record(
    status: &NodeStatus,
    agent_version: &str,
    boot_id: &str,
    features: &[String],
) -> Result<NodeRecord, InvalidReport> {
    let labels: BTreeMap<String, String> = status.labels.clone().into_iter().collect();
    Ok(NodeRecord {
        version: VERSION,
        capacity: Resources {
            vcpus: status.vcpus,
            memory_bytes: status.memory_bytes,
            disk_bytes: status.disk_bytes,
        },
        network_mode: status.network_mode.parse()?,
        accelerator: status.accelerator.clone(),
        accelerator_reason: status.accelerator_reason.clone(),
        labels: Labels::try_from(labels)?,
        agent_version: agent_version.to_owned(),
        boot_id: boot_id.to_owned(),
        features: features.iter().take(MAX_LIST_ENTRIES).cloned().collect(),
        // Administrators set these three fields. `Store::register_node` keeps their stored values.
        schedulable: true,
        draining: false,
        admin_labels: Labels::default(),
        architecture: status.architecture.clone(),
        hypervisors: status
            .hypervisors
            .iter()
            .take(MAX_LIST_ENTRIES)
            .filter_map(|name| name.parse().ok())
            .collect(),
        cells: status
            .cells
            .iter()
            .take(MAX_CELLS)
            .map(|cell| Cell {
                vcpus: cell.vcpus,
                memory_bytes: cell.memory_bytes,
            })
            .collect(),
        network: status.network.as_ref().map(crate::host_network::node_network),
        host: status.host.as_ref().map(crate::platform::host_record),
        images: status.images.iter().take(MAX_IMAGES).cloned().collect(),
        pools: status.pools.clone().into_iter().take(MAX_LIST_ENTRIES).collect(),
        pool_errors: status
            .pool_errors
            .iter()
            .take(MAX_LIST_ENTRIES)
            .map(|(pool, error)| {
                (
                    pool.clone(),
                    hearth_text::format::truncate(error, MAX_POOL_ERROR_CHARS),
                )
            })
            .collect(),
        storage_classes: status
            .storage_classes
            .iter()
            .filter_map(|class| class.parse().ok())
            .collect(),
    })
}

/// Converts a VM's status report. `reporter` identifies the agent process that sent it.
pub(crate) fn observed_record(
    observed: &agent::Observed,
    reporter: &str,
) -> Result<ObservedRecord, InvalidReport> {
    use agent::VmState;
    let phase = match VmState::try_from(observed.state) {
        Ok(VmState::Preparing) => Phase::Preparing,
        Ok(VmState::Starting) => Phase::Starting,
        Ok(VmState::Running) => Phase::Running,
        Ok(VmState::Stopping) => Phase::Stopping,
        Ok(VmState::Stopped) => Phase::Stopped,
        Ok(VmState::Failed) => Phase::Failed,
        Ok(VmState::Gone) => Phase::Gone,
        Ok(VmState::Unspecified) | Err(_) => return Err(InvalidReport::State(observed.state)),
    };
    Ok(ObservedRecord {
        version: VERSION,
        epoch: observed.epoch,
        generation: observed.observed_generation,
        phase,
        reason: observed.reason.clone(),
        cause: StateCause::from_report(observed),
        reporter: reporter.to_owned(),
        seq: observed.seq,
        pid: observed.pid,
        started_at_ms: observed.started_at_unix_ms,
        accelerator: observed.accelerator.clone(),
        paused: observed.paused && phase == Phase::Running,
        resets: observed.resets,
        downtime_ms: observed.passage.as_ref().map_or(0, |passage| passage.stood_ms),
        meter: observed.meter.map(|meter| CounterReading {
            run: meter.run,
            cpu_ms: meter.cpu_ms,
            received_bytes: meter.received_bytes,
            sent_bytes: meter.sent_bytes,
        }),
        running: observed.running.as_ref().map(Into::into),
        disks: observed.disks.as_ref().map(Into::into),
        platform: observed.platform.as_ref().map(crate::platform::running_record),
        accepted_at_ms: now_ms(),
    })
}

/// Builds the assignment for a VM that is placed on `node` or is migrating to it.
pub(crate) fn assignment(vm: &VmRecord, node: &Name, config: &PlasmaConfig) -> Assignment {
    let incoming = vm.migration.as_ref().filter(|migration| migration.to == *node);
    let outgoing = vm.migration.as_ref().filter(|migration| migration.to != *node);
    // The target of a migration already works in the epoch that the VM will have afterwards.
    let epoch = incoming.map_or(vm.placement.epoch, |migration| migration.state.epoch);
    let power = match vm.desired {
        // A rebuilt VM starts again once its old root disk is in the trash.
        Desired::Running if vm.disks.rebuild.is_some() => agent::Power::Off,
        Desired::Running => agent::Power::On,
        Desired::Stopped if vm.forced => agent::Power::OffForced,
        Desired::Stopped => agent::Power::Off,
        Desired::Deleted => agent::Power::OffForced,
    };
    Assignment {
        vm_id: vm.id.to_string(),
        epoch,
        generation: vm.generation,
        power: power.into(),
        delete: vm.desired == Desired::Deleted,
        spec: Some(vm_spec(vm, node, config)),
        graceful_stop_timeout_s: vm.stop_timeout_s,
        paused: vm.paused && vm.desired == Desired::Running,
        resets: vm.resets,
        power_generation: vm.power_generation,
        boot_generation: vm.boot_generation,
        migrate_out: outgoing.map(|migration| MigrateOut {
            epoch: migration.state.epoch,
            node: migration.to.to_string(),
            address: migration.state.address.clone().unwrap_or_default(),
            offline: migration.offline,
            max_bytes_per_second: lowest_limit([
                config.migration_bytes_per_second,
                migration.max_bytes_per_second,
            ]),
            reversed_replica: migration.reversed_replica.clone().unwrap_or_default(),
            volumes: migration
                .volumes
                .iter()
                .map(crate::storage::volume_copy)
                .collect(),
        }),
        migrate_in: incoming.map(|migration| MigrateIn {
            offline: migration.offline,
            volumes: migration
                .volumes
                .iter()
                .map(crate::storage::volume_copy)
                .collect(),
            node: vm.placement.node.to_string(),
        }),
        spent_epoch: vm.aborted_epoch,
        snapshots: vm.snapshots.plan(),
        disks: Some(agent::DiskPlan {
            files: vm.disks.files.iter().flatten().cloned().collect(),
            restore: vm.disks.restore.as_deref().map(trash_source),
            trash_item: to_string_or_empty(vm.disks.trash_item),
            ..crate::storage::disk_plan(vm)
        }),
    }
}

/// Returns the lowest of the limits that are set. In the arguments and the result, 0 means no limit.
fn lowest_limit(limits: [Option<u64>; 2]) -> u64 {
    limits
        .into_iter()
        .flatten()
        .filter(|limit| *limit > 0)
        .min()
        .unwrap_or(0)
}

/// Builds the assignment that makes a node delete its leftover copy of a VM that it no longer owns.
pub(crate) fn removal_assignment(vm: VmId, epoch: u64, evicted: &EvictedRecord) -> Assignment {
    Assignment {
        vm_id: vm.to_string(),
        epoch,
        power: agent::Power::OffForced.into(),
        delete: true,
        disks: Some(agent::DiskPlan {
            trash_item: to_string_or_empty(evicted.trash_item),
            migrated: evicted.migrated,
            ..Default::default()
        }),
        spec: Some(VmSpec {
            hypervisor: evicted.hypervisor.as_str().to_owned(),
            ..VmSpec::default()
        }),
        ..Assignment::default()
    }
}

/// Converts an agent's migration progress message.
pub(crate) fn migration_report(progress: &agent::Passage) -> MigrationReport {
    MigrationReport {
        epoch: progress.epoch,
        address: progress.address.clone(),
        handed_over: progress.handed_over,
        downtime_ms: progress.stood_ms,
        sent_bytes: progress.sent_bytes,
        remaining_bytes: progress.left_bytes,
        copied_volumes: progress.copied_volumes as usize,
        disk_bytes: progress.disk_bytes,
        error: progress.trouble.clone(),
    }
}

/// Estimates the encoded size of an assignment, in bytes.
fn estimated_size(assignment: &Assignment) -> usize {
    /// Upper bound on the encoded size of all fields except SSH keys, user data, the container, snapshots, volumes and
    /// secondary NICs. Names are at most 63 bytes long.
    const BASE_BYTES: usize = 4096;
    const BYTES_PER_SNAPSHOT: usize = 512;
    const BYTES_PER_NIC: usize = 2048;
    const BYTES_PER_VOLUME: usize = 512;
    let mut bytes = BASE_BYTES;
    if let Some(spec) = &assignment.spec {
        bytes += spec.user_data.len() + spec.container_json.len();
        bytes += spec.ssh_keys.iter().map(String::len).sum::<usize>();
        bytes += spec.secondary_nics.len() * BYTES_PER_NIC;
        bytes += spec.volumes.len() * BYTES_PER_VOLUME;
    }
    if let Some(plan) = &assignment.snapshots {
        bytes += plan.snapshots.len() * BYTES_PER_SNAPSHOT;
    }
    bytes
}

/// Splits assignments so that no part is much larger than `max_bytes`.
pub(crate) fn split_assignments(assignments: Vec<Assignment>, max_bytes: usize) -> Vec<Vec<Assignment>> {
    let mut parts: Vec<Vec<Assignment>> = Vec::new();
    let mut part_bytes = 0;
    for assignment in assignments {
        let bytes = estimated_size(&assignment);
        part_bytes += bytes;
        match parts.last_mut() {
            Some(part) if part_bytes <= max_bytes => part.push(assignment),
            _ => {
                parts.push(vec![assignment]);
                part_bytes = bytes;
            }
        }
    }
    parts
}

/// Splits a firewall update so that no part is much larger than `max_bytes`. Every part except the last has
/// `more` set, and the last part may have no groups.
pub(crate) fn split_firewall_update(update: agent::Firewall, max_bytes: usize) -> Vec<agent::Firewall> {
    /// Upper bounds on the encoded sizes, including ids.
    const BYTES_PER_GROUP: usize = 128;
    const BYTES_PER_MEMBER: usize = 41;
    const BYTES_PER_RULE: usize = 160;

    // The first part carries all fields other than the groups.
    let mut part = agent::Firewall {
        groups: Vec::new(),
        ..update
    };
    let mut part_bytes = 0;
    let mut parts = Vec::new();
    for group in update.groups {
        let rule_count = group.ingress.len() + group.egress.len();
        part_bytes += BYTES_PER_GROUP + group.members.len() * BYTES_PER_MEMBER + rule_count * BYTES_PER_RULE;
        part.groups.push(group);

        let is_full = part_bytes > max_bytes;
        part.more = is_full;
        if is_full {
            parts.push(std::mem::take(&mut part));
            part_bytes = 0;
        }
    }
    parts.push(part);
    parts
}

fn vm_spec(vm: &VmRecord, node: &Name, config: &PlasmaConfig) -> VmSpec {
    let restart = match vm.restart {
        RestartPolicy::OnFailure => agent::Restart::OnFailure,
        RestartPolicy::Always => agent::Restart::Always,
        RestartPolicy::Never => agent::Restart::Never,
    };
    VmSpec {
        name: vm.name.to_string(),
        project: vm.project.to_string(),
        hostname: vm.name.to_string(),
        unfinished_import: vm.warm_import().is_some(),
        vcpus: vm.resources.vcpus,
        memory_bytes: vm.resources.memory_bytes,
        image: vm.image.as_ref().map(image_ref),
        disk_bytes: vm.resources.disk_bytes,
        nic: Some(ports::nic(vm, &vm.primary_port(), config)),
        secondary_nics: vm
            .nics
            .secondary
            .iter()
            .map(|port| ports::nic(vm, port, config))
            .collect(),
        ssh_keys: vm.ssh_keys.clone(),
        user_data: vm.user_data.clone(),
        boot_volume: vm.boot_volume().map(volume_message),
        movable: vm.ha,
        pinned_machine_type: vm.pinned_machine_type.clone(),
        restart: restart.into(),
        rescue: vm.rescue.as_ref().map(image_ref),
        kernel: vm.microvm.kernel.as_ref().map(image_ref),
        container_image: vm.microvm.container_image().map(image_ref),
        container_json: container_json(vm),
        cdroms: vm
            .cdroms
            .iter()
            .map(|(drive, cd)| ((*drive).into(), image_ref(cd)))
            .collect(),
        security_groups: groups_of(vm),
        guest_data_revision: vm.updates.guest_data_revision,
        devices: vm.devices_on(node),
        guest_uuid: vm.inherited.uuid.map(|uuid| uuid.to_string()),
        root_serial: vm.inherited.root_serial.clone(),
        settings_json: vm.settings.to_wire(),
        generation_id: vm.generation_id.map(|id| id.to_string()),
        root_options: vm.disk_options.first().copied().map(Into::into),
        volume_options: vm
            .further_disks()
            .filter(|(position, volume)| *position < vm.disk_options.len() && !volume.detaching)
            .map(|(position, volume)| (volume.id.to_string(), vm.options_of_disk(position).into()))
            .collect(),
        hypervisor: vm.hypervisor.as_str().to_owned(),
        volumes: vm
            .volumes
            .iter()
            .filter(|volume| !volume.detaching && !volume.boot)
            .map(volume_message)
            .collect(),
    }
}

fn container_json(vm: &VmRecord) -> String {
    let container = vm.microvm.container.as_ref();
    container.map_or_else(String::new, |container| {
        serde_json::json!(container.settings).to_string()
    })
}

fn to_string_or_empty(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}

pub(crate) fn image_ref(image: &ImageReference) -> ImageRef {
    ImageRef {
        id: image.id.to_string(),
        sha256: image.sha256.clone(),
        size_bytes: image.size_bytes,
        format: image.format.as_str().to_owned(),
    }
}

fn trash_source(source: &plasmavmc_core::TrashSource) -> agent::TrashSource {
    agent::TrashSource {
        entry: source.entry.clone(),
        replaced_item: source.replaced_item.clone(),
    }
}

fn volume_message(volume: &VmVolume) -> agent::Volume {
    let source = volume.source.as_ref();
    agent::Volume {
        volume_id: volume.id.to_string(),
        epoch: volume.epoch,
        serial: volume.serial.clone(),
        class: volume.class.as_str().to_owned(),
        exists: volume.exists,
        pool: volume.pool.clone().unwrap_or_default(),
        source_pool: source.and_then(|source| source.pool.clone()).unwrap_or_default(),
        restore: volume.restore.as_deref().map(trash_source),
        trash_item: String::new(),
        size_bytes: volume.size_bytes,
        image: volume.image.as_ref().map(image_ref),
        source_id: to_string_or_empty(source.map(|source| &source.id)),
        source_class: to_string_or_empty(source.map(|source| source.class.as_str())),
    }
}

/// Builds the task for the node that manages a volume.
pub fn volume_task(record: &VolumeRecord) -> agent::VolumeTask {
    // The volume is converted through the record of an attached volume. That record needs two values which
    // describe the attachment, but `volume_message` ignores both.
    let since_generation = 0;
    let detaching = false;
    let as_attached = record.to_vm_volume(since_generation, detaching);
    agent::VolumeTask {
        volume: Some(agent::Volume {
            trash_item: record.volume.trash_item.clone().unwrap_or_default(),
            ..volume_message(&as_attached)
        }),
        generation: record.volume.generation,
        delete: record.volume.deleting,
    }
}

/// Converts a node's result for a volume task.
pub(crate) fn reconciler_report(result: &agent::VolumeWorkResult) -> ReconcilerReport {
    ReconcilerReport {
        epoch: result.epoch,
        generation: result.generation,
        outcome: if !result.trouble.is_empty() {
            ReconcilerOutcome::Failed(result.trouble.clone())
        } else if result.gone {
            ReconcilerOutcome::Gone
        } else {
            ReconcilerOutcome::Ready(result.size_bytes)
        },
    }
}

/// Extracts the volume states from a VM report. The result is complete only if the agent says that it has
/// listed every open volume, and the list is not truncated here.
pub(crate) fn reported_volumes(observed: &agent::Observed) -> ReportedVolumes {
    let listed = observed
        .volumes
        .iter()
        .take(MAX_REPORTED_VOLUMES)
        .filter_map(|volume| {
            let attachment = ReportedAttachment {
                epoch: volume.epoch,
                plugged: volume.plugged,
                detach_refused: volume.kept,
                size_bytes: volume.size_bytes,
                error: Some(volume.trouble.clone()).filter(|error| !error.is_empty()),
            };
            let volume_id = volume.volume_id.parse().ok()?;
            Some((volume_id, attachment))
        });
    ReportedVolumes {
        is_complete: observed.volumes_known && observed.volumes.len() <= MAX_REPORTED_VOLUMES,
        listed: listed.collect(),
    }
}

#[cfg(test)]
mod guard_tests;
