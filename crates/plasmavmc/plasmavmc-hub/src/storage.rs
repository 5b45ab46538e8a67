//! Converts storage tasks, disk moves and replication settings to the agent protocol. A *replica* is a copy
//! of a VM's disks on another node. *Promoting* a replica puts it in the place of those disks.

use plasmavmc_client::agent::{self, storage_task::Kind};
use plasmavmc_store::records::{VmRecord, VolumeCopy};
use plasmavmc_store::storage::{Task, TaskRecord};

pub(crate) fn volume_copy(copy: &VolumeCopy) -> agent::VolumeCopy {
    agent::VolumeCopy {
        volume_id: copy.volume.to_string(),
        class: copy.location.class.as_str().to_owned(),
        pool: copy.location.pool.clone().unwrap_or_default(),
        epoch: copy.epoch,
        size_bytes: copy.size_bytes,
    }
}

pub(crate) fn task(record: TaskRecord) -> agent::StorageTask {
    let kind = match record.task {
        Task::Discard { copy, trash_item } => Kind::Discard(agent::DiscardCopy {
            copy: Some(volume_copy(&copy)),
            trash_item: trash_item.map(|item| item.to_string()).unwrap_or_default(),
        }),
        Task::Move {
            from,
            to,
            peer,
            address,
            ..
        } => Kind::MoveVolume(agent::MoveVolume {
            from: from.as_ref().map(volume_copy),
            to: to.as_ref().map(volume_copy),
            peer,
            address,
        }),
        Task::KeepReplica { source, .. } => Kind::KeepReplica(agent::KeepReplica {
            source: source.into(),
        }),
        Task::DeleteReplica => Kind::DeleteReplica(true),
    };
    agent::StorageTask {
        id: record.id,
        kind: Some(kind),
    }
}

pub(crate) fn disk_plan(vm: &VmRecord) -> agent::DiskPlan {
    let disks = &vm.disks;
    // A VM is on hold while a job, such as a restore, replaces its disks. Half-written disks must not
    // overwrite the replica. As long as the VM still runs, the job has not touched them.
    let has_data = vm.hold.is_none() || vm.desired == plasmavmc_core::Desired::Running;
    // The address is empty until the replica's node has reported it.
    let replication = disks
        .replication
        .as_ref()
        .filter(|replication| has_data && disks.rebuild.is_none() && !replication.address.is_empty());
    agent::DiskPlan {
        rebuild: disks.rebuild.as_ref().map(|rebuild| agent::Rebuild {
            trash_item: rebuild.trash_item.to_string(),
            boot_volume: vm.root_volume().is_some(),
        }),
        moving: disks.current_move.as_ref().map(|moving| agent::MoveDisk {
            id: moving.id.clone(),
            to: Some(volume_copy(&moving.to)),
            request: moving.request,
        }),
        moved: disks.last_move_id.clone().unwrap_or_default(),
        replication: replication.map(|replication| agent::ReplicationPlan {
            id: replication.id.clone(),
            node: replication.node.to_string(),
            address: replication.address.clone(),
            interval_s: replication.interval_s,
            request: replication.request,
        }),
        promoted_volumes: disks
            .promotion
            .iter()
            .flat_map(|promoted| &promoted.volumes)
            .map(volume_copy)
            .collect(),
        promote: disks
            .promotion
            .as_ref()
            .map(|promoted| promoted.replica.clone())
            .unwrap_or_default(),
        ..Default::default()
    }
}
