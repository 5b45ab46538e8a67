//! Tests that admission refuses requests on disks that unfinished work still needs.

use hearth_types::VolumeId;
use plasmavmc_core::StorageClass;
use plasmavmc_core::admission::{Activity, Verdict};
use plasmavmc_store::keys;
use plasmavmc_store::records::VolumeUse;
use plasmavmc_store::volume::VolumesSeen;
use plasmavmc_vms::change::Subject;
use plasmavmc_vms::change::admission::{Admission, check_transferable};
use serde_json::json;
use uuid::Uuid;

use super::compares::migration;
use super::copies::{observed, with_snapshot};
use super::{PROJECT, Records, VM, VOLUME, attached_volume, lost, vm, volume};
use crate::harness::name;

impl Records {
    async fn refuses(&self, subject: &Subject, requested: Activity) -> bool {
        let admission = Admission::decide(&self.store, subject, &[], requested)
            .await
            .unwrap();
        admission.first(Verdict::Refuse).is_some()
    }
}

#[test]
fn only_a_ready_snapshot_is_rolled_back_to_or_cloned() {
    for state in ["creating", "ready", "lost", "deleting"] {
        let vm = vm(&with_snapshot(state));
        assert_eq!(
            plasmavmc_vms::snapshot::ready(&vm, "s").is_ok(),
            state == "ready",
            "{state}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_is_not_given_up_while_unfinished_work_needs_it() {
    let records = Records::start().await;
    let store = &records.store;
    records.reset().await;
    records.put_volume(&volume(StorageClass::Local)).await;
    let source = Subject {
        vm: None,
        volume: Some(records.volume().await),
    };
    for (case, is_refused) in [
        ("unfinished", true),
        ("failing", true),
        ("made", false),
        ("deleting", false),
    ] {
        let mut copy = volume(StorageClass::Local);
        copy.id = VolumeId::from_uuid(Uuid::max());
        copy.source = Some(VolumeUse {
            id: VOLUME,
            name: name("data"),
            class: StorageClass::Local,
            pool: None,
        });
        copy.volume.made = case == "made";
        copy.volume.deleting = case == "deleting";
        copy.volume.trouble = (case == "failing").then(|| "the disk is full".to_owned());
        records.put(&keys::volume(PROJECT, copy.id), &copy).await;
        assert_eq!(
            records.refuses(&source, Activity::DeleteVolume).await,
            is_refused,
            "{case}"
        );
    }

    let on_hold = json!({"hold": {"id": Uuid::max(), "reason": "being restored"}});
    let being_cloned = json!({"snapshots": {"entries": [], "clones": [Uuid::max()]}});
    let clone_source = json!({"vm": Uuid::max(), "volumes": {}});
    let unfinished_clone = json!({"snapshots": {"entries": [], "clones": [], "clone_source": clone_source}});
    for (changes, requested) in [
        (&on_hold, Activity::Start),
        (&being_cloned, Activity::Delete),
        (&unfinished_clone, Activity::Snapshot),
        (&json!({"migration": migration()}), Activity::Rollback),
        (&json!({"desired": "deleted"}), Activity::Restore),
    ] {
        for (vm, is_refused) in [(vm(changes), true), (vm(&json!({})), false)] {
            records.put_vm(&vm).await;
            let view = store.vm(PROJECT, VM).await.unwrap().unwrap();
            let subject = Subject::of_vm(&view);
            assert_eq!(
                records.refuses(&subject, requested).await,
                is_refused,
                "{changes}"
            );
        }
    }
    assert!(check_transferable(store, &vm(&on_hold)).await.is_err());
    check_transferable(store, &vm(&json!({}))).await.unwrap();

    // The volume was detached in generation 5, and no report lists it. It becomes free only after a report
    // that has reached that generation and has a complete list of volumes.
    for (generation, is_complete, is_free) in [(4, true, false), (5, false, false), (5, true, true)] {
        records.reset().await;
        let mut leaving = attached_volume(StorageClass::Shared);
        leaving.volume = leaving.volume.detach().unwrap();
        let mut holder = vm(&json!({}));
        holder.volumes.push(leaving.of_vm(5, true));
        records.put_vm(&holder).await;
        records.put_volume(&leaving).await;
        let volumes = VolumesSeen {
            known: is_complete,
            ..VolumesSeen::default()
        };
        let report = observed(&json!({"generation": generation}));
        store.observe(&lost(), VM, &report, &volumes).await.unwrap();
        let after = records.volume().await.value.volume;
        assert_eq!(
            after.vm().is_none(),
            is_free,
            "generation {generation}, complete: {is_complete}"
        );
    }
}
