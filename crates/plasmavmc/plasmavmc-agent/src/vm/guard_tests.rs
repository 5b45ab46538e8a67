//! Tests of when a departing VM's directory is destroyed or trashed, and of when missing firmware state is
//! accepted.

use plasmavmc_client::agent::{Assignment, DiskPlan, VmSpec};
use plasmavmc_client::trash::TrashReason;
use serde_json::json;

use super::retire::disposal;
use crate::firmware_state::{check_state, expect_state_reset};
use crate::trash::Disposal;

const ITEM: &str = "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d";

/// Returns the deletion of a VM in epoch 4.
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

/// A deletion without the VM's name removes a VM that now belongs to another node.
fn eviction(disks: DiskPlan) -> Assignment {
    deletion("", disks)
}

#[test]
fn a_directory_is_destroyed_only_on_request_or_if_its_data_is_elsewhere() {
    let with_trash_item = DiskPlan {
        trash_item: ITEM.to_owned(),
        ..DiskPlan::default()
    };
    let purged = deletion("web", DiskPlan::default());
    let deleted = deletion("web", with_trash_item.clone());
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

    // Journaled progress in its stored form. `handed` is an outgoing migration and `came` an incoming one,
    // whose `stood_ms` is set once the guest has resumed here.
    let handed_over = json!({"handed": [5, {"sent_bytes": 0, "stood_ms": 0}]});
    let ran_in = |epoch: u64| json!({"came": {"epoch": epoch, "at_ms": 1, "stood_ms": 1}});
    let superseded = Some(TrashReason::Superseded);
    let destroyed = None;
    for (case, assignment, progress, expected_reason) in [
        ("purged", &purged, json!({}), destroyed),
        ("deleted", &deleted, json!({}), Some(TrashReason::Deleted)),
        ("evicted", &evicted, json!({}), superseded),
        (
            "replaced by an incoming migration",
            &arriving,
            json!({}),
            superseded,
        ),
        ("handed over", &evicted, handed_over.clone(), destroyed),
        (
            "handed over, but a failover came first",
            &failed_over,
            handed_over,
            superseded,
        ),
        (
            "never resumed here",
            &evicted,
            json!({"came": {"epoch": 4}}),
            destroyed,
        ),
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
    let absent = ["tpm2-00.permall".to_owned()];
    check_state(scenario.dir(), &spec, &[]).unwrap();
    check_state(scenario.dir(), &spec, &absent).unwrap_err();
    expect_state_reset(scenario.dir()).unwrap();
    scenario.acknowledge("expect a reset");
    check_state(scenario.dir(), &spec, &absent).unwrap();
}
