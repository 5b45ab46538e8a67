//! Tests of the conversions that protect data. An incomplete or unknown report from an agent must not count
//! as proof that data is gone or free, and an instruction to an agent must not destroy data that is still
//! needed.

use plasmavmc_client::agent;
use plasmavmc_core::{Desired, Phase, ReconcilerOutcome};
use plasmavmc_store::records::{EvictedRecord, Replication, StartHold, VmRecord};
use serde_json::json;
use uuid::Uuid;

use super::{
    MAX_REPORTED_VOLUMES, observed_record, reconciler_report, removal_assignment, reported_volumes,
    split_firewall_update,
};
use crate::storage::disk_plan;

#[test]
fn the_lower_bandwidth_limit_applies() {
    let limits = [
        [None, None],
        [Some(0), Some(7)],
        [Some(5), Some(7)],
        [Some(9), Some(7)],
        [Some(5), None],
    ];
    assert_eq!(limits.map(super::lowest_limit), [0, 7, 5, 7, 5]);
}

#[test]
fn volume_list_is_complete_only_if_reported_complete_and_not_truncated() {
    for (volumes_known, count, is_complete) in [
        (true, MAX_REPORTED_VOLUMES, true),
        (true, MAX_REPORTED_VOLUMES + 1, false),
        (false, 0, false),
    ] {
        let volume = |_| agent::VolumeSeen {
            volume_id: Uuid::now_v7().to_string(),
            ..agent::VolumeSeen::default()
        };
        let report = agent::Observed {
            volumes_known,
            volumes: (0..count).map(volume).collect(),
            ..agent::Observed::default()
        };
        let observed = reported_volumes(&report);
        assert_eq!(observed.is_complete, is_complete, "{count}");
        assert_eq!(observed.listed.len(), count.min(MAX_REPORTED_VOLUMES));
    }
}

#[test]
fn unknown_vm_state_is_rejected() {
    let phase = |state: i32| {
        let report = agent::Observed {
            state,
            ..agent::Observed::default()
        };
        observed_record(&report, "one").ok().map(|record| record.phase)
    };
    assert_eq!(phase(agent::VmState::Gone.into()), Some(Phase::Gone));
    assert_eq!(phase(agent::VmState::Stopping.into()), Some(Phase::Stopping));
    assert_eq!(phase(agent::VmState::Unspecified.into()), None);
    assert_eq!(phase(1000), None);
}

#[test]
fn volume_with_an_error_is_neither_gone_nor_ready() {
    let outcome = |gone: bool, error: &str| {
        let result = agent::VolumeWorkResult {
            gone,
            trouble: error.to_owned(),
            ..agent::VolumeWorkResult::default()
        };
        reconciler_report(&result).outcome
    };
    let gone = true;
    let present = false;
    assert!(matches!(outcome(gone, "busy"), ReconcilerOutcome::Failed(_)));
    assert!(matches!(outcome(present, "busy"), ReconcilerOutcome::Failed(_)));
    assert!(matches!(outcome(gone, ""), ReconcilerOutcome::Gone));
    assert!(matches!(outcome(present, ""), ReconcilerOutcome::Ready(_)));
}

#[test]
fn every_firewall_part_but_the_last_sets_the_more_flag() {
    let mut firewall = agent::Firewall::default();
    firewall.groups.resize_with(3, Default::default);
    // An empty group counts as 128 bytes, so the second group fills the first part.
    let part_bytes = 200;
    let parts = split_firewall_update(firewall, part_bytes);
    let more_flags: Vec<bool> = parts.iter().map(|part| part.more).collect();
    let counts: Vec<usize> = parts.iter().map(|part| part.groups.len()).collect();
    assert_eq!(more_flags, [true, false]);
    assert_eq!(counts, [2, 1]);
}

/// Returns a running VM on `node01`, in epoch 3.
fn vm() -> VmRecord {
    let record = json!({
        "id": Uuid::from_u128(1), "project_id": Uuid::from_u128(2), "project": "default", "name": "web",
        "image": {"id": Uuid::from_u128(3), "name": "tiny", "sha256": "00", "size_bytes": 1, "format": "raw"},
        "labels": {}, "ssh_keys": [], "user_data": "", "hypervisor": "kvm", "ha": true,
        "resources": {"vcpus": 1, "memory_bytes": 1 << 20, "disk_bytes": 1 << 20},
        "desired": "running", "forced": false, "stop_timeout_s": 1, "generation": 5, "created_at_ms": 0,
        "placed": {"node": "node01", "epoch": 3, "network_mode": "routed", "address": "10.77.0.2"},
    });
    serde_json::from_value(record).unwrap()
}

#[test]
fn disks_waiting_for_data_are_not_replicated() {
    // A VM is held while a job, such as a restore, replaces its disks.
    struct Case {
        is_held: bool,
        desired: Desired,
        replica_address: &'static str,
        is_replicated: bool,
    }
    let cases = [
        Case {
            is_held: false,
            desired: Desired::Stopped,
            replica_address: "node02:1",
            is_replicated: true,
        },
        // The VM still runs, so the job has not touched its disks.
        Case {
            is_held: true,
            desired: Desired::Running,
            replica_address: "node02:1",
            is_replicated: true,
        },
        // The job may be overwriting the disks.
        Case {
            is_held: true,
            desired: Desired::Stopped,
            replica_address: "node02:1",
            is_replicated: false,
        },
        // The replica's node has not reported its address yet.
        Case {
            is_held: false,
            desired: Desired::Running,
            replica_address: "",
            is_replicated: false,
        },
    ];
    for Case {
        is_held,
        desired,
        replica_address,
        is_replicated,
    } in cases
    {
        let mut replication = Replication::new("node02".parse().unwrap(), 60);
        replication.address = replica_address.to_owned();
        let mut vm = vm();
        vm.disks.replication = Some(replication.into());
        vm.desired = desired;
        vm.hold = is_held.then(|| StartHold {
            id: Uuid::nil(),
            reason: String::new(),
            keep_stopped: false,
            warm_import: None,
        });
        assert_eq!(disk_plan(&vm).replication.is_some(), is_replicated, "{vm:?}");
    }
}

#[test]
fn removal_carries_the_migrated_flag_and_trash_item() {
    let vm = vm();
    // `migrated` tells the node that the disks are on another node after a migration.
    for (migrated, trash_item) in [(true, None), (false, Some(Uuid::from_u128(4)))] {
        let evicted = EvictedRecord {
            version: 1,
            epoch: 3,
            hypervisor: vm.hypervisor.clone(),
            migrated,
            trash_item,
        };
        let epoch_to_remove = 2;
        let assignment = removal_assignment(vm.id, epoch_to_remove, &evicted);
        assert_eq!(assignment.epoch, epoch_to_remove);
        let disks = assignment.disks.unwrap();
        assert_eq!(disks.migrated, migrated);
        assert_eq!(disks.trash_item.parse::<Uuid>().ok(), trash_item);
    }
}
