//! Tests of when a departing VM's directory is destroyed or trashed, and of when missing firmware state is
//! accepted.
//!
//! An *assignment* is the control plane's desired state of the VM, and its *epoch* rises when the VM changes
//! node. A *superseded* directory is kept in the trash because the VM has continued elsewhere without it.

use plasmavmc_client::agent::{Assignment, DiskPlan, VmSpec};
use plasmavmc_client::trash::TrashReason;
use serde_json::json;

use super::retire::disposal;
use crate::firmware_state::{check_state, expect_state_reset};
use crate::trash::Disposal;

const ITEM: &str = "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d";

/// Returns an assignment that deletes a VM, in epoch 4.
fn deletion(name: &str, disks: DiskPlan) -> Assignment {
    Assignment {
        epoch: 4,
        delete: true,
        spec: Some(VmSpec {
            name: name.to_owned(),
            ..VmSpec::default()
        }),
        disks: Some(disks),
        ..Assignment::default()
    }
}

/// Returns an assignment that removes a VM which now belongs to another node. It differs from a user's
/// deletion in that it lacks the VM's name.
fn eviction(disks: DiskPlan) -> Assignment {
    deletion("", disks)
}

#[test]
fn a_directory_is_destroyed_only_on_request_or_if_its_data_is_elsewhere() {
    let with_trash_item = DiskPlan {
        trash_item: ITEM.to_owned(),
        ..DiskPlan::default()
    };
    // A user's deletion is permanent unless it names a trash item.
    let purged = deletion("web", DiskPlan::default());
    let deleted = deletion("web", with_trash_item.clone());
    // An eviction names a trash item after a failover, and sets `migrated` after a migration has ended.
    let evicted = eviction(DiskPlan::default());
    let failed_over = eviction(with_trash_item);
    let migrated = eviction(DiskPlan {
        migrated: true,
        ..DiskPlan::default()
    });
    let arriving = Assignment {
        delete: false,
        ..purged.clone()
    };

    // What this node's journal says about migrations, in its stored form. `handed` records that the guest was
    // handed over to another node. `came` records that it migrated here, and has `stood_ms` once it resumed.
    let no_migration = || json!({});
    let handed_over = json!({"handed": [5, {"sent_bytes": 0, "stood_ms": 0}]});
    let never_resumed = json!({"came": {"epoch": 4}});
    let ran_in = |epoch: u64| json!({"came": {"epoch": epoch, "at_ms": 1, "stood_ms": 1}});

    // The expected outcome is the reason for moving the directory to the trash, or `None` if it is destroyed.
    let superseded = Some(TrashReason::Superseded);
    let destroyed = None;
    for (case, assignment, progress, expected_reason) in [
        ("purged", &purged, no_migration(), destroyed),
        ("deleted", &deleted, no_migration(), Some(TrashReason::Deleted)),
        ("evicted", &evicted, no_migration(), superseded),
        (
            "replaced by an incoming migration",
            &arriving,
            no_migration(),
            superseded,
        ),
        ("handed over", &evicted, handed_over.clone(), destroyed),
        (
            "handed over, but a failover came first",
            &failed_over,
            handed_over,
            superseded,
        ),
        ("never resumed here", &evicted, never_resumed, destroyed),
        ("left by an aborted migration", &migrated, ran_in(4), destroyed),
        ("resumed here", &evicted, ran_in(4), superseded),
        ("left by an earlier migration", &migrated, ran_in(3), superseded),
    ] {
        let reason = match disposal(assignment, &serde_json::from_value(progress).unwrap()) {
            Disposal::Trash(_, reason) => Some(reason),
            Disposal::Destroy => destroyed,
            Disposal::Overwrite(_) => panic!("{case}"),
        };
        assert_eq!(reason, expected_reason, "{case}");
    }
}

#[test]
fn lost_firmware_state_is_accepted_only_after_a_durable_reset_marker() {
    let Some(scenario) = test_env::power_cut::begin() else {
        return;
    };
    let spec = VmSpec {
        settings_json: r#"{"tpm":true}"#.to_owned(),
        ..VmSpec::default()
    };
    let no_absent_files = &[];
    let absent_tpm_state = ["tpm2-00.permall".to_owned()];
    check_state(scenario.dir(), &spec, no_absent_files).unwrap();
    check_state(scenario.dir(), &spec, &absent_tpm_state).unwrap_err();

    // The marker must survive a power cut from the moment that it is acknowledged.
    expect_state_reset(scenario.dir()).unwrap();
    scenario.acknowledge("expect a reset");
    check_state(scenario.dir(), &spec, &absent_tpm_state).unwrap();
}
