//! Tests that an import replaces a disk only once it is committed, and moves the old contents to the trash.
//!
//! An import writes the new contents to staged files, and keeps a record, `import.json`. After a crash, the
//! agent completes the import if the record says `committed`, and discards it otherwise.

use std::fs;
use std::path::{Path, PathBuf};

use plasmavmc_client::agent::{Assignment, Power, TransferRequest, VmSpec, VmState};
use serde_json::json;

use super::Lease;
use super::disks::Disk;
use super::staging::{Destination, Staging, discard_volume_imports, staged_path};
use crate::vm_tests::{AgentFixture, vm_assignment};

fn vm_and_its_boot_disk(directory: &Path) -> Destination<'_> {
    Destination::Vm {
        directory,
        replaces_boot_disk: true,
    }
}

/// Sets fields in the record of the import into `vm-1`, and returns the record's path.
fn edit_record(data_dir: &Path, fields: &[(&str, serde_json::Value)]) -> PathBuf {
    let path = data_dir.join("imports/vm-1/import.json");
    let mut record: serde_json::Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    for (field, value) in fields {
        record[*field] = value.clone();
    }
    fs::write(&path, record.to_string()).unwrap();
    path
}

#[tokio::test]
async fn an_interrupted_import_is_applied_only_if_it_was_committed() {
    // Each row has the changes to the record, and the disk's expected contents after recovery.
    let cases = [
        (vec![("committed", json!(true))], "new"),
        (vec![("committed", json!(false))], "old"),
        // The import is committed, but its record has an unknown format.
        (vec![("committed", json!(true)), ("format", json!(2))], "old"),
    ];
    for (fields, expected) in cases {
        let dir = tempfile::tempdir().unwrap();
        let node = crate::vm_tests::node_with_disks(dir.path()).await;
        let vm_directory = dir.path().join("vms/vm-1");
        let disks = [Disk::Root(vm_directory.clone())];
        fs::create_dir(&vm_directory).unwrap();
        fs::write(disks[0].path(), "old").unwrap();
        // Simulate a crash of the agent: skip the cleanup in `Drop`.
        std::mem::forget(
            Staging::create(&node, "vm-1", vm_and_its_boot_disk(&vm_directory), &disks).unwrap(),
        );
        fs::write(staged_path(&node, &disks[0]), "new").unwrap();
        let record_path = edit_record(dir.path(), &fields);
        let record = fs::read_to_string(record_path).unwrap();

        // Recover as a starting agent does. `find` fails for the unknown format.
        discard_volume_imports(&node);
        if let Ok(staging) = Staging::find(&node, "vm-1") {
            staging.unwrap().recover(&node, &VmSpec::default()).await.unwrap();
        }
        assert_eq!(fs::read_to_string(disks[0].path()).unwrap(), expected, "{record}");
    }
}

#[tokio::test]
async fn an_import_puts_the_replaced_root_disk_and_volume_into_the_trash() {
    let dir = tempfile::tempdir().unwrap();
    let node = crate::vm_tests::node_with_disks(dir.path()).await;
    let vm_directory = dir.path().join("vms/vm-1");
    fs::create_dir(&vm_directory).unwrap();
    let volume = plasmavmc_client::agent::Volume {
        volume_id: "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d".to_owned(),
        class: "local".to_owned(),
        ..Default::default()
    };
    let ready = node.volumes.claim_for_import(&volume).await.unwrap();
    let disks = [
        Disk::Root(vm_directory.clone()),
        Disk::Volume(Box::new(ready), Box::new(volume)),
    ];
    let staging = Staging::create(&node, "vm-1", vm_and_its_boot_disk(&vm_directory), &disks).unwrap();
    for disk in &disks {
        fs::write(disk.path(), "old").unwrap();
        fs::write(staged_path(&node, disk), "new").unwrap();
    }
    staging.commit(&node, &disks).await.unwrap();
    for (disk, trash) in disks.iter().zip(["vms/.trash", "volumes/.trash"]) {
        assert_eq!(fs::read_to_string(disk.path()).unwrap(), "new");
        let entry = fs::read_dir(dir.path().join(trash))
            .unwrap()
            .next()
            .unwrap()
            .unwrap();
        assert_eq!(
            fs::read_to_string(entry.path().join("disk.qcow2")).unwrap(),
            "old"
        );
    }
}

#[tokio::test]
async fn an_import_lease_requires_the_current_epoch_and_a_stopped_guest() {
    let Some(fixture) = AgentFixture::new().await else {
        return;
    };
    let current_epoch = vm_assignment(Power::On).epoch;
    let acquire_error = async |epoch| {
        let request = TransferRequest {
            vm_id: "vm-1".to_owned(),
            epoch,
            ..TransferRequest::default()
        };
        let importing = true;
        Lease::acquire(&fixture.node, &request, importing)
            .await
            .err()
            .unwrap()
            .to_string()
    };

    // The guest is running.
    fixture.assign(vm_assignment(Power::On)).unwrap();
    fixture.wait_for_state(VmState::Running).await;
    assert!(acquire_error(current_epoch).await.contains("not stopped"));

    // The guest is stopped, but the request is from an earlier assignment's epoch.
    fixture
        .assign(Assignment {
            generation: 2,
            ..vm_assignment(Power::OffForced)
        })
        .unwrap();
    fixture.wait_for_state(VmState::Stopped).await;
    assert_eq!(
        acquire_error(current_epoch - 1).await,
        super::TransferError::Cancelled.to_string()
    );

    // Both checks pass now. The request fails only because the mock hypervisor has no disks.
    assert!(
        acquire_error(current_epoch)
            .await
            .contains("cannot be transferred")
    );
    fixture.stop_agent().await;
}

#[tokio::test]
async fn import_recovery_skips_a_volume_that_has_been_detached() {
    for (is_attached, expected) in [(true, "new"), (false, "old")] {
        let dir = tempfile::tempdir().unwrap();
        let node = crate::vm_tests::node_with_disks(dir.path()).await;
        let vm_directory = dir.path().join("vms/vm-1");
        fs::create_dir(&vm_directory).unwrap();
        let volume = plasmavmc_client::agent::Volume {
            volume_id: "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d".to_owned(),
            class: "local".to_owned(),
            exists: true,
            ..Default::default()
        };
        let ready = node.volumes.claim_for_import(&volume).await.unwrap();
        let file = ready.disk.path.clone();
        let disks = [Disk::Volume(Box::new(ready), Box::new(volume.clone()))];
        let destination = Destination::Vm {
            directory: &vm_directory,
            replaces_boot_disk: false,
        };
        // Simulate a crash of the agent after it has committed the import.
        std::mem::forget(Staging::create(&node, "vm-1", destination, &disks).unwrap());
        fs::write(&file, "old").unwrap();
        fs::write(staged_path(&node, &disks[0]), "new").unwrap();
        // Release the volume's claim, as the crash would.
        drop(disks);
        let record_path = edit_record(dir.path(), &[("committed", json!(true))]);
        let tpm_state = vm_directory.join("tpm/tpm2-00.permall");
        fs::create_dir(tpm_state.parent().unwrap()).unwrap();
        fs::write(&tpm_state, "keys").unwrap();

        let spec = VmSpec {
            volumes: if is_attached { vec![volume] } else { Vec::new() },
            ..VmSpec::default()
        };
        let staging = Staging::find(&node, "vm-1").unwrap().unwrap();
        staging.recover(&node, &spec).await.unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), expected);
        assert!(tpm_state.exists(), "the import does not replace firmware state");
        assert!(!record_path.exists(), "a second recovery would undo later writes");
    }
}
