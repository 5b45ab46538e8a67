//! Tests that admission, the check of a request against what its VM or volume is doing, refuses requests
//! on disks that unfinished work still needs.
//!
//! `vm` and `vm_report` build a default record. The fields of their JSON argument replace the defaults.

use hearth_types::VolumeId;
use plasmavmc_core::StorageClass;
use plasmavmc_core::admission::{Activity, Verdict};
use plasmavmc_store::keys;
use plasmavmc_store::records::SourceVolumeRef;
use plasmavmc_store::volume::attached::ReportedVolumes;
use plasmavmc_vms::change::Subject;
use plasmavmc_vms::change::admission::{Admission, check_transferable};
use plasmavmc_vms::vm::snapshot;
use serde_json::json;
use uuid::Uuid;

use super::compares::migration_to_healthy_node;
use super::copies::{snapshot_fields, vm_report};
use super::{PROJECT, StoreFixture, VM, VOLUME, attached_volume, lost_node, vm, volume};
use crate::harness::name;

impl StoreFixture {
    async fn is_refused(&self, subject: &Subject, requested: Activity) -> bool {
        let earlier_jobs = &[];
        let admission = Admission::decide(&self.store, subject, earlier_jobs, requested)
            .await
            .unwrap();
        admission.first_with_verdict(Verdict::Refuse).is_some()
    }
}

#[test]
fn only_a_ready_snapshot_is_rolled_back_to_or_cloned() {
    for state in ["creating", "ready", "lost", "deleting"] {
        let vm = vm(&snapshot_fields(state));
        assert_eq!(
            snapshot::find_ready(&vm, "s").is_ok(),
            state == "ready",
            "{state}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disk_is_not_released_while_unfinished_work_needs_it() {
    let fixture = StoreFixture::start().await;
    fixture.reset().await;
    check_source_of_unfinished_copy_is_kept(&fixture).await;
    check_busy_vm_refuses_requests(&fixture).await;
    check_detachment_needs_confirmation(&fixture).await;
}

/// A volume cannot be deleted while a copy of it is still being created, even if the copying keeps failing.
async fn check_source_of_unfinished_copy_is_kept(fixture: &StoreFixture) {
    fixture.put_volume(&volume(StorageClass::Local)).await;
    let source = Subject {
        vm: None,
        volume: Some(fixture.volume().await),
    };

    // A second volume that is a copy of the source, in four states.
    let mut unfinished = volume(StorageClass::Local);
    unfinished.id = VolumeId::from_uuid(Uuid::max());
    unfinished.source = Some(SourceVolumeRef {
        id: VOLUME,
        name: name("data"),
        class: StorageClass::Local,
        pool: None,
    });
    unfinished.volume.provisioned = false;
    let mut failing = unfinished.clone();
    failing.volume.last_error = Some("the disk is full".to_owned());
    let mut finished = unfinished.clone();
    finished.volume.provisioned = true;
    let mut deleting = unfinished.clone();
    deleting.volume.deleting = true;

    for (case, copy, is_refused) in [
        ("unfinished", unfinished, true),
        ("failing", failing, true),
        ("made", finished, false),
        ("deleting", deleting, false),
    ] {
        fixture.put(&keys::volume(PROJECT, copy.id), &copy).await;
        assert_eq!(
            fixture.is_refused(&source, Activity::DeleteVolume).await,
            is_refused,
            "{case}"
        );
    }
}

/// Each state of a VM blocks a request that an idle VM admits.
async fn check_busy_vm_refuses_requests(fixture: &StoreFixture) {
    let store = &fixture.store;
    let other_id = Uuid::max();
    let on_hold = json!({"hold": {"id": other_id, "reason": "being restored"}});
    let being_cloned = json!({"snapshots": {"entries": [], "clones": [other_id]}});
    let clone_source = json!({"vm": other_id, "volumes": {}});
    let unfinished_clone = json!({"snapshots": {"entries": [], "clones": [], "clone_source": clone_source}});
    let migrating = json!({"migration": migration_to_healthy_node()});
    let being_deleted = json!({"desired": "deleted"});
    for (changes, requested) in [
        (&on_hold, Activity::Start),
        (&being_cloned, Activity::Delete),
        (&unfinished_clone, Activity::Snapshot),
        (&migrating, Activity::Rollback),
        (&being_deleted, Activity::Restore),
    ] {
        let busy_vm = vm(changes);
        let idle_vm = vm(&json!({}));
        for (vm, is_refused) in [(busy_vm, true), (idle_vm, false)] {
            fixture.put_vm(&vm).await;
            let view = store.vm(PROJECT, VM).await.unwrap().unwrap();
            let subject = Subject::of_vm(&view);
            assert_eq!(
                fixture.is_refused(&subject, requested).await,
                is_refused,
                "{changes}"
            );
        }
    }

    // A VM is on hold while a job such as a restore fills its disks. Meanwhile they cannot be uploaded
    // or downloaded either.
    assert!(check_transferable(store, &vm(&on_hold)).await.is_err());
    check_transferable(store, &vm(&json!({}))).await.unwrap();
}

/// A volume that is being detached becomes free only when the VM's node confirms that it has closed the
/// volume. The node confirms this with a report that omits the volume.
///
/// A generation counts a VM's changes. The report must be about the generation that requested the detachment,
/// and its list of volumes must be complete.
async fn check_detachment_needs_confirmation(fixture: &StoreFixture) {
    let store = &fixture.store;
    let detach_generation = 5;
    struct Case {
        generation: u64,
        is_complete: bool,
        is_free: bool,
    }
    let cases = [
        Case {
            generation: detach_generation - 1,
            is_complete: true,
            is_free: false,
        },
        Case {
            generation: detach_generation,
            is_complete: false,
            is_free: false,
        },
        Case {
            generation: detach_generation,
            is_complete: true,
            is_free: true,
        },
    ];
    for Case {
        generation,
        is_complete,
        is_free,
    } in cases
    {
        fixture.reset().await;
        let mut detaching = attached_volume(StorageClass::Shared);
        detaching.volume = detaching.volume.detach().unwrap();
        let mut attached_vm = vm(&json!({}));
        let is_detaching = true;
        attached_vm
            .volumes
            .push(detaching.to_vm_volume(detach_generation, is_detaching));
        fixture.put_vm(&attached_vm).await;
        fixture.put_volume(&detaching).await;

        // The node reports no open volumes.
        let volumes = ReportedVolumes {
            is_complete,
            ..ReportedVolumes::default()
        };
        let report = vm_report(&json!({"generation": generation}));
        store.observe(&lost_node(), VM, &report, &volumes).await.unwrap();
        let after = fixture.volume().await.value.volume;
        assert_eq!(
            after.vm().is_none(),
            is_free,
            "generation {generation}, complete: {is_complete}"
        );
    }
}
