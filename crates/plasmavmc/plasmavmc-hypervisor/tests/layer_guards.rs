//! Tests that a layer is never freed or replaced while a snapshot, clone or process needs it. These tests run
//! no guest.
//!
//! A disk is a chain of qcow2 files (*layers*), of which only the top, *active* one is written. *Freezing*
//! makes that layer read-only below a new active layer. A snapshot keeps its frozen layer with a *pin* file.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use plasmavmc_hypervisor::kvm::layers::{LayeredDisk, Pin, Step};
use plasmavmc_hypervisor::kvm::volume_file;
use plasmavmc_hypervisor::{DiskId, DiskSpec, MachineId};

const MIB: u64 = 1 << 20;

fn layered_disk(dir: &Path, name: &str) -> LayeredDisk {
    LayeredDisk {
        volume: None,
        active: dir.join(name).join("disk.qcow2"),
    }
}

#[tokio::test]
async fn a_layer_is_merged_only_when_no_snapshot_or_clone_can_need_it() {
    let dir = tempfile::tempdir().unwrap();
    let disk = layered_disk(dir.path(), "vm");
    disk.create_root(&DiskSpec::empty(MIB)).await.unwrap();
    let layer = disk.freeze().await.unwrap();
    // Returns the next removal or merge that would free space, or `None` if every layer is needed.
    let next_step = || disk.tree().map(|tree| tree.next_step());

    // A snapshot's pin keeps the layer.
    let snapshot = DiskId::try_from("0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d".to_owned()).unwrap();
    disk.pin(
        &snapshot,
        &Pin::new(layer.clone(), MachineId::try_from("vm".to_owned()).unwrap()),
    )
    .unwrap();
    assert_eq!(next_step().unwrap(), None);

    // A pin from a newer release or with invalid JSON is an error. It must not count as a missing pin.
    let pin = disk.snapshot_dir(&snapshot).join("pin.json");
    let newer_pin = fs::read_to_string(&pin)
        .unwrap()
        .replace("\"version\":1", "\"version\":2");
    for unreadable in [newer_pin.as_str(), "{"] {
        fs::write(&pin, unreadable).unwrap();
        next_step().unwrap_err();
    }
    disk.unpin(&snapshot).unwrap();

    // A clone keeps the layer too. Once the clone is gone, the layer can be merged.
    let clone = layered_disk(dir.path(), "clone");
    clone.clone_from(&disk, &layer).await.unwrap();
    assert_eq!(next_step().unwrap(), None);
    fs::remove_dir_all(clone.dir()).unwrap();
    assert_eq!(next_step().unwrap(), Some(Step::MergeActive(layer)));

    // No step is proposed while the active layer is unreadable.
    fs::write(&disk.active, "damaged").unwrap();
    next_step().unwrap_err();
}

#[tokio::test]
async fn a_disk_is_not_replaced_while_it_is_open_or_by_a_second_creation() {
    let dir = tempfile::tempdir().unwrap();
    let disk = layered_disk(dir.path(), "vm");
    disk.create_root(&DiskSpec::empty(MIB)).await.unwrap();
    let layer = disk.freeze().await.unwrap();

    // Creating the disk again, as a volume or as a root disk, leaves the existing file unchanged.
    let before = fs::read(&disk.active).unwrap();
    volume_file::create(&disk.active, MIB, None).await.unwrap();
    disk.create_root(&DiskSpec::empty(MIB)).await.unwrap();
    assert!(fs::read(&disk.active).unwrap() == before);

    // While another process has the disk open, it can be neither frozen nor rolled back.
    // `qemu-io` holds the image lock from its first response until its input is closed.
    let mut qemu_io = Command::new("qemu-io")
        .arg(&disk.active)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut input = qemu_io.stdin.take().unwrap();
    let mut output = BufReader::new(qemu_io.stdout.take().unwrap());
    writeln!(input, "length").unwrap();
    output.read_line(&mut String::new()).unwrap();
    disk.freeze().await.unwrap_err();
    disk.roll_back(&layer).await.unwrap_err();
    drop(input);
    qemu_io.wait().unwrap();
    disk.roll_back(&layer).await.unwrap();
}

#[tokio::test]
async fn nothing_is_freed_or_rolled_back_while_a_layer_or_the_list_of_snapshots_is_unreadable() {
    let dir = tempfile::tempdir().unwrap();
    let disk = layered_disk(dir.path(), "vm");
    disk.create_root(&DiskSpec::empty(MIB)).await.unwrap();
    let lower = disk.freeze().await.unwrap();
    let upper = disk.freeze().await.unwrap();
    disk.tree().unwrap();

    // A file in place of the snapshot directory makes the list of snapshots unreadable.
    let snapshots = disk.dir().join("snapshots");
    fs::write(&snapshots, "not a directory").unwrap();
    assert!(disk.tree().is_err());
    assert!(disk.frozen_files().is_err());
    fs::remove_file(&snapshots).unwrap();

    // A damaged layer prevents a rollback to itself and to the layer above it.
    let before = fs::read(&disk.active).unwrap();
    fs::write(disk.dir().join(lower.as_str()), "damaged").unwrap();
    assert!(disk.tree().is_err());
    disk.roll_back(&lower).await.unwrap_err();
    disk.roll_back(&upper).await.unwrap_err();
    assert!(fs::read(&disk.active).unwrap() == before);
}
