//! Tests of when a departing VM's directory is destroyed or trashed, and of when missing firmware state is
//! accepted.

use plasmavmc_client::agent::{Assignment, DiskPlan, VmSpec};
use plasmavmc_client::trash::TrashReason;
use serde_json::json;

use super::retire::disposal;
use crate::firmware_state::{check_state, expect_state_reset};
use crate::trash::Disposal;

const ITEM: &str = "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d";

#[test]
fn a_directory_is_destroyed_only_on_request_or_if_its_data_is_elsewhere() {
    let deletion = |name: &str, trash_item: &str, migrated| Assignment {
        epoch: 4,
        delete: true,
        spec: Some(VmSpec {
            name: name.to_owned(),
            ..VmSpec::default()
        }),
        disks: Some(DiskPlan {
            trash_item: trash_item.to_owned(),
            migrated,
            ..DiskPlan::default()
        }),
        ..Assignment::default()
    };
    // A deletion without the VM's name removes a VM that now belongs to another node.
    let evicted = deletion("", "", false);
    let migrated = deletion("", "", true);
    let arriving = Assignment {
        delete: false,
        ..deletion("web", "", false)
    };
    // Journaled progress in its stored form. `handed` is an outgoing migration and `came` an incoming one,
    // whose `stood_ms` is set once the guest has resumed here.
    let handed_over = json!({"handed": [5, {"sent_bytes": 0, "stood_ms": 0}]});
    let ran_in = |epoch: u64| json!({"came": {"epoch": epoch, "at_ms": 1, "stood_ms": 1}});
    let superseded = Some(TrashReason::Superseded);
    // Without an expected trash reason, the directory is destroyed.
    for (case, assignment, progress, expected_reason) in [
        ("purged", &deletion("web", "", false), json!({}), None),
        (
            "deleted",
            &deletion("web", ITEM, false),
            json!({}),
            Some(TrashReason::Deleted),
        ),
        ("evicted", &evicted, json!({}), superseded),
        (
            "replaced by an incoming migration",
            &arriving,
            json!({}),
            superseded,
        ),
        ("handed over", &evicted, handed_over.clone(), None),
        (
            "handed over, but a failover came first",
            &deletion("", ITEM, false),
            handed_over,
            superseded,
        ),
        (
            "never resumed here",
            &evicted,
            json!({"came": {"epoch": 4}}),
            None,
        ),
        ("left by an aborted migration", &migrated, ran_in(4), None),
        ("resumed here", &evicted, ran_in(4), superseded),
        ("left by an earlier migration", &migrated, ran_in(3), superseded),
    ] {
        let reason = match disposal(assignment, &serde_json::from_value(progress).unwrap()) {
            Disposal::Trash(_, reason) => Some(reason),
            Disposal::Destroy => None,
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
