//! Tests the guards on operations that overwrite a machine's disks. A stale record must neither undo nor
//! revive an approval or a wipe.
//!
//! A *wipe* withdraws an approval and erases what its installation wrote. A machine is *doubted* if it
//! presents another secret after its approval.

use kindling_client::metal::{Disk, HardwareInventory, LogEntry, Mac, Outcome, Step};
use serde_json::json;

use super::record::{MetalRecord, Stage, TransitionError};
use crate::roles::Roles;
use crate::store::{ABSENT_REVISION, Store};

/// The records in these tests store no secret, so they accept any digest.
const ANY_SECRET_DIGEST: &str = "key";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_writes_fail_and_a_wipe_from_another_cluster_id_is_withdrawn() {
    let chainfire = access_test::Chainfire::start().await;
    let store = Store::new(&chainfire.client("service/kindling"));
    let machine: Mac = "525400000007".parse().unwrap();
    let erasing = json!({"erasing": {"node": "node07", "disk": "A", "wipe": true, "begun": true}});
    let mut record = MetalRecord::new(HardwareInventory::default(), 1)
        .with_stage(serde_json::from_value(erasing).unwrap());
    let own_cluster = store.cluster_id().await.unwrap();

    // A wipe stores the ID of the Chainfire cluster in which it was ordered. Restoring a backup changes that
    // ID. A wipe with another ID therefore comes from a backup, and is dropped when the record is read.
    let other_cluster = own_cluster ^ 1;
    let mut revision = ABSENT_REVISION;
    for (decision_cluster_id, expected) in [
        (own_cluster, record.stage.clone()),
        (other_cluster, Stage::Discovered),
    ] {
        record.decision_cluster_id = Some(decision_cluster_id);
        assert!(store.put_metal(&machine, revision, &record).await.unwrap());

        // That write made `revision` stale.
        assert!(!store.put_metal(&machine, revision, &record).await.unwrap());
        assert!(!store.forget_metal(&machine, revision).await.unwrap());

        let stored = store.metal(&machine).await.unwrap().unwrap();
        assert_eq!(stored.value.stage, expected);
        assert_eq!(store.all_metal().await.unwrap()[&machine].value.stage, expected);
        revision = stored.revision;
    }
    assert!(store.forget_metal(&machine, revision).await.unwrap());
}

/// Returns a record in `stage` for a machine with data on disks `A` and `B`, whose installer has started to
/// write to `A`.
fn partly_written_record(stage: &str) -> MetalRecord {
    let disk = |serial: &str| Disk {
        name: "sda".into(),
        serial: serial.into(),
        model: String::new(),
        size_bytes: 100 << 30,
        in_use: true,
    };
    let facts = HardwareInventory {
        disks: vec![disk("A"), disk("B")],
        ..HardwareInventory::default()
    };
    let stage = json!({stage: {"node": "node07", "disk": "A", "wipe": false, "begun": true}});
    MetalRecord::new(facts, 1).with_stage(serde_json::from_value(stage).unwrap())
}

#[test]
fn an_approval_overwrites_only_the_disk_that_its_own_installation_has_written() {
    let machine: Mac = "525400000007".parse().unwrap();
    for (stage, disk, refusal) in [
        ("approved", "A", None),
        ("approved", "B", Some(TransitionError::InUse("B".into()))),
        ("installing", "A", Some(TransitionError::Installing)),
        ("erasing", "A", Some(TransitionError::Erasing)),
    ] {
        let approval = serde_json::from_value(json!({"node": "node07", "disk": disk})).unwrap();
        let approved = partly_written_record(stage).approve(&machine, &approval, &Roles::default());
        assert_eq!(approved.err(), refusal, "{stage} {disk}");
    }
}

#[test]
fn stage_determines_token_access_and_whether_a_join_is_possible() {
    for (stage, gets_token, may_have_joined) in [
        ("approved", false, false),
        ("installing", true, true),
        ("doubted", false, true),
        ("installed", false, true),
        ("erasing", false, false),
    ] {
        let record = partly_written_record(stage);
        assert_eq!(
            record.claimable_plan(ANY_SECRET_DIGEST).is_some(),
            gets_token,
            "{stage}"
        );
        assert_eq!(record.joinable_plan().is_some(), may_have_joined, "{stage}");
    }
}

#[test]
fn a_stage_ends_only_when_its_final_step_succeeds() {
    // Returns the stage after a progress report, or `None` if the report is refused.
    let stage_after = |stage: &str, step: Step, outcome: Outcome| {
        let entry = LogEntry {
            number: 0,
            at_s: 5,
            step,
            outcome,
            log: String::new(),
        };
        partly_written_record(stage)
            .report(ANY_SECRET_DIGEST, entry)
            .map(|record| record.stage)
    };
    for outcome in [Outcome::Begun, Outcome::Failed] {
        assert_eq!(
            stage_after("erasing", Step::Erase, outcome),
            Some(partly_written_record("erasing").stage)
        );
        assert_eq!(
            stage_after("installing", Step::Finish, outcome),
            Some(partly_written_record("installing").stage)
        );
    }

    // Only a machine that is being installed may report that the installation has finished.
    assert_eq!(stage_after("erasing", Step::Finish, Outcome::Done), None);
    assert_eq!(stage_after("doubted", Step::Finish, Outcome::Done), None);

    assert_eq!(
        stage_after("erasing", Step::Erase, Outcome::Done),
        Some(Stage::Discovered)
    );
}
