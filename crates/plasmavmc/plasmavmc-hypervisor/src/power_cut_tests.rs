//! Checks that disks, their layers and a VM's other files survive a power cut. These tests run no guest.
//!
//! `scenario.acknowledge` is the assertion: all changes up to that point must be durable. Its argument only
//! names the step. `assume_durable` exempts the test's own setup. `power_cut::begin` runs the test again
//! under `strace`. It returns a scenario only in that traced process.
//!
//! A disk is a chain of qcow2 files (*layers*). A snapshot *freezes* the top, *active* layer and *pins* it,
//! so that the layer is kept.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::json;
use test_env::power_cut::{self, Scenario};

use crate::files::rename_into_place;
use crate::intent::Intent;
use crate::kvm::layers::{LayeredDisk, Pin, Step};
use crate::kvm::{state_files, volume_file};
use crate::machine_dirs::MachineDirs;
use crate::{DiskId, DiskSpec, ImageFormat, MachineId};

const MIB: u64 = 1 << 20;

fn vm_id() -> MachineId {
    MachineId::try_from("vm-1".to_owned()).unwrap()
}

fn layered_disk(scenario: &Scenario, name: &str) -> LayeredDisk {
    // The `inode-*` files are symbolic links to the layers. They need not be durable, because they are
    // repaired before QEMU starts.
    scenario.ignore("inode-*");
    LayeredDisk {
        volume: None,
        active: scenario.dir().join("vms").join(name).join("disk.qcow2"),
    }
}

/// Creates a raw base image of 1 MiB, and returns the specification of a larger disk on top of it.
fn image(scenario: &Scenario, name: &str) -> DiskSpec {
    let image = scenario.dir().join(name);
    fs::write(&image, vec![7; 1 << 20]).unwrap();
    scenario.assume_durable();
    DiskSpec {
        image,
        format: ImageFormat::Raw,
        size_bytes: 2 * MIB,
    }
}

/// Writes to the disk like a guest that never flushes.
fn write_unsynced(disk: &Path) {
    let mut command = Command::new("qemu-io");
    command.args(["-t", "unsafe", "-c", "write -q 0 64k"]).arg(disk);
    assert!(command.status().unwrap().success());
}

#[tokio::test]
async fn snapshots_rollbacks_and_clones_are_durable() {
    let Some(scenario) = power_cut::begin() else {
        return;
    };
    let disk = layered_disk(&scenario, "original");
    disk.create_root(&DiskSpec::empty(2 * MIB)).await.unwrap();
    scenario.acknowledge("create");
    write_unsynced(&disk.active);
    let layer = disk.freeze().await.unwrap();
    scenario.acknowledge("freeze");
    let snapshot = DiskId::try_from("0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d".to_owned()).unwrap();
    disk.pin(&snapshot, &Pin::new(layer.clone(), vm_id())).unwrap();
    scenario.acknowledge("pin");
    layered_disk(&scenario, "clone")
        .clone_from(&disk, &layer)
        .await
        .unwrap();
    scenario.acknowledge("clone");

    // The rollback leaves this layer without a user.
    let discarded = disk.freeze().await.unwrap();
    disk.roll_back(&layer).await.unwrap();
    scenario.acknowledge("roll back");
    write_unsynced(&disk.active);
    disk.apply(&Step::Remove(discarded)).await.unwrap();
    scenario.acknowledge("remove a layer");

    // With a second snapshot, unpinning the first removes only its own directory.
    let remaining_snapshot = DiskId::try_from("0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2e".to_owned()).unwrap();
    disk.pin(&remaining_snapshot, &Pin::new(layer, vm_id())).unwrap();
    disk.unpin(&snapshot).unwrap();
    scenario.acknowledge("unpin");
}

#[tokio::test]
async fn merges_and_rebases_are_durable() {
    let Some(scenario) = power_cut::begin() else {
        return;
    };
    let other_image = image(&scenario, "other-image");
    let disk = layered_disk(&scenario, "vm");
    disk.create_root(&image(&scenario, "image")).await.unwrap();
    scenario.acknowledge("create on an image");
    // This makes the other image the disk's backing file.
    disk.adopt_copied(&other_image.image, ImageFormat::Raw)
        .await
        .unwrap();
    scenario.acknowledge("change the image");

    write_unsynced(&disk.active);
    let layer = disk.freeze().await.unwrap();
    write_unsynced(&disk.active);
    scenario.assume_durable();
    disk.apply(&Step::MergeActive(layer)).await.unwrap();
    scenario.acknowledge("commit");

    disk.freeze().await.unwrap();
    disk.apply(&Step::Flatten).await.unwrap();
    scenario.acknowledge("stream");
    // This copies the base image's data into the disk, which then has no backing file.
    disk.absorb_image().await.unwrap();
    scenario.acknowledge("absorb the image");
}

#[tokio::test]
async fn volume_files_are_durable() {
    let Some(scenario) = power_cut::begin() else {
        return;
    };
    // Copying creates symbolic links with such names, which need not be durable.
    scenario.ignore("inode-*");
    let path = |name| scenario.dir().join(name);
    let image = image(&scenario, "image");
    volume_file::create(&path("empty.qcow2"), MIB, None)
        .await
        .unwrap();
    scenario.acknowledge("create");
    volume_file::create(&path("filled.qcow2"), MIB, Some((&image.image, image.format)))
        .await
        .unwrap();
    scenario.acknowledge("create from an image");
    volume_file::grow(&path("filled.qcow2"), 4 * MIB).await.unwrap();
    scenario.acknowledge("grow");
    volume_file::copy(&path("filled.qcow2"), &path("copy.part"))
        .await
        .unwrap();
    rename_into_place(&path("copy.part"), &path("copy.qcow2")).unwrap();
    scenario.acknowledge("copy");
}

#[test]
fn the_intent_and_firmware_state_are_durable() {
    let Some(scenario) = power_cut::begin() else {
        return;
    };
    let no_process_claims_a_dir = |_pid| None;
    let machine_dirs = MachineDirs::open(&scenario.dir().join("vms"), no_process_claims_a_dir).unwrap();
    let dir = machine_dirs.create_for_start(&vm_id()).unwrap();
    let spec = json!({
        "id": "vm-1", "epoch": 1, "generation": 1, "name": "a", "vcpus": 1, "memory_mib": 64,
        "disk": { "image": "/image", "format": "raw", "size_bytes": 0 },
    });
    let intent = Intent::new(serde_json::from_value(spec).unwrap(), "tcg", "boot".to_owned());
    intent.write(&dir).unwrap();
    scenario.acknowledge("write the intent");
    for name in ["efivars.fd", "tpm2-00.permall"] {
        state_files::write(&dir, name, b"state").unwrap();
        scenario.acknowledge(name);
    }
    state_files::clear(&dir).unwrap();
    scenario.acknowledge("clear the state");
}
