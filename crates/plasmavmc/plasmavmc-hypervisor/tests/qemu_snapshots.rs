//! Tests layered disks with a real QEMU and the tiny image (a minimal Linux for tests). The guest writes a
//! letter, the *marker*, to its disks. The marker is read back from every snapshot and clone.
//!
//! A snapshot *freezes* a disk's top (*active*) qcow2 layer, and *pins* it so that it is not merged away.
//! The `check_*` functions are steps of one test. Each says which state it expects from the earlier steps.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::slice;
use std::time::Duration;

use plasmavmc_hypervisor::kvm::layers::{Chain, LayerName, LayeredDisk, Pin, Step};
use plasmavmc_hypervisor::kvm::volume_file;
use plasmavmc_hypervisor::{
    Accelerator, AcceleratorKind, DiskId, Hypervisor, KvmBackend, MachineId, MachineSpec, VolumeDisk,
};
use tokio::time::sleep;

use crate::qemu_merges::merge_all;
use crate::qemu_volumes::spec;
use crate::shell::Shell;
use crate::{sweep, tiny};

const MIB: u64 = 1 << 20;
/// The offset of the marker byte. It is in the free space of the guest's file system.
const MARKER_OFFSET_MIB: u64 = 520;
/// The index of the root disk (`vda`) in `disks`.
const ROOT: usize = 0;
/// The index of the volume (`vdb`) in `disks`.
const VOLUME: usize = 1;

/// A snapshot is identified by a number, from which [`disk_id`] derives its ID.
type SnapshotNumber = usize;
/// The first four snapshots, each with the marker that the guest writes before it.
const MARKED_SNAPSHOTS: [(SnapshotNumber, char); 4] = [(1, 'a'), (2, 'b'), (3, 'c'), (4, 'd')];
/// The only one of [`MARKED_SNAPSHOTS`] that is never deleted.
const KEPT_SNAPSHOT: SnapshotNumber = 3;
const SNAPSHOT_AFTER_TRIM: SnapshotNumber = 5;
const SNAPSHOT_WITH_BULK_DATA: SnapshotNumber = 6;
/// The latest snapshot that is kept. It has [`LIVE_MARKER`].
const LATEST_SNAPSHOT: SnapshotNumber = 7;
// These two are deleted as soon as they are taken, to cause a merge.
const TEMPORARY_ROOT_SNAPSHOT: SnapshotNumber = 8;
const TEMPORARY_VOLUME_SNAPSHOT: SnapshotNumber = 9;

/// The marker that the guest writes after the first snapshots.
const LIVE_MARKER: char = 'e';
/// The marker that the guest writes last, before it is killed.
const FINAL_MARKER: char = 'f';

fn disk_id(number: usize) -> DiskId {
    DiskId::try_from(format!("0199c2f2-7d3c-7a53-9b7e-{number:012}")).unwrap()
}

fn volume_id() -> DiskId {
    disk_id(0)
}

/// Returns the marker with which one of [`MARKED_SNAPSHOTS`] was taken.
fn expected_marker(snapshot: SnapshotNumber) -> char {
    let (_, marker) = MARKED_SNAPSHOTS
        .into_iter()
        .find(|(number, _)| *number == snapshot)
        .unwrap();
    marker
}

/// Reads the marker with `qemu-io`, which follows the backing files named in the headers.
fn read_marker(layer: &Path) -> char {
    let output = Command::new("qemu-io")
        // Read-only, and despite the lock of a running QEMU.
        .args(["-r", "-U"])
        .args(["-f", "qcow2"])
        .args(["-c", &format!("read -v {MARKER_OFFSET_MIB}M 1")])
        .arg(layer)
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    // The output is a hex dump: the offset, then the byte.
    let byte = text
        .split_whitespace()
        .nth(1)
        .unwrap_or_else(|| panic!("{output:?}"));
    char::from(u8::from_str_radix(byte, 16).unwrap())
}

fn pinned_layer(disk: &LayeredDisk, snapshot: SnapshotNumber) -> LayerName {
    disk.read_pin(&disk_id(snapshot)).unwrap().unwrap().layer
}

fn snapshot_marker(disk: &LayeredDisk, snapshot: SnapshotNumber) -> char {
    read_marker(&disk.dir().join(pinned_layer(disk, snapshot).as_str()))
}

/// Returns the space that all layers of a disk occupy on the host.
fn allocated_bytes(disk: &LayeredDisk) -> u64 {
    let mut bytes = 0;
    for entry in fs::read_dir(disk.dir()).unwrap() {
        let entry = entry.unwrap();
        if entry
            .path()
            .extension()
            .is_some_and(|extension| extension == "qcow2")
        {
            bytes += entry.metadata().unwrap().blocks() * 512;
        }
    }
    bytes
}

/// Returns the next merge or removal that the disk's layers allow, or `None` if every layer is needed.
fn pending_step(disk: &LayeredDisk) -> Option<Step> {
    disk.tree().unwrap().next_step()
}

impl Shell {
    /// Writes the marker to both disks.
    async fn write_markers(&mut self, marker: char) {
        let write =
            format!("echo {marker} | dd of=/dev/$d bs=1M seek={MARKER_OFFSET_MIB} conv=fsync 2>/dev/null");
        self.run(&format!("for d in vda vdb; do {write}; done")).await;
    }

    /// Asserts that the guest reads `marker` from both disks, bypassing its page cache.
    async fn assert_markers(&mut self, marker: char) {
        let read = format!(
            "dd if=/dev/$d bs=1M skip={MARKER_OFFSET_MIB} count=1 iflag=direct 2>/dev/null | head -c 1"
        );
        let markers = self
            .run(&format!("for d in vda vdb; do {read}; done; echo"))
            .await;
        assert_eq!(markers, format!("{marker}{marker}"));
    }

    async fn snapshot(&mut self, disks: &[LayeredDisk], snapshot: SnapshotNumber) {
        let vm = self.machine.info().id.clone();
        let layers = self.machine.layers().unwrap().freeze(disks).await.unwrap();
        for (disk, layer) in disks.iter().zip(layers) {
            disk.pin(&disk_id(snapshot), &Pin::new(layer, vm.clone()))
                .unwrap();
        }
    }

    async fn delete_snapshot(&mut self, disks: &[LayeredDisk], snapshot: SnapshotNumber) {
        for disk in disks {
            disk.unpin(&disk_id(snapshot)).unwrap();
            merge_all(&mut *self.machine, disk).await;
        }
    }
}

/// Freezes layers until the limit of 48 is reached, and checks that the disk is then flattened. Each layer
/// gets a hard link in `links`, as it would from a clone, so that it cannot be merged.
async fn flatten_at_depth_limit(guest: &mut Shell, disk: &LayeredDisk, links: &Path) {
    fs::create_dir(links).unwrap();
    let message = loop {
        let frozen = guest
            .machine
            .layers()
            .unwrap()
            .freeze(slice::from_ref(disk))
            .await;
        match frozen {
            Ok(layers) => {
                let name = layers[0].as_str();
                fs::hard_link(disk.dir().join(name), links.join(name)).unwrap();
            }
            Err(error) => break error.to_string(),
        }
    };
    assert!(message.contains("48 layers"), "{message}");
    assert_eq!(pending_step(disk), Some(Step::Flatten));
    merge_all(&mut *guest.machine, disk).await;
    assert_eq!(Chain::read(&disk.active).unwrap().frozen, []);
}

/// Makes the snapshot fail on the second disk, after the first disk's layer has been renamed. The rename
/// must be undone, so that both disks have exactly the layers of [`MARKED_SNAPSHOTS`].
async fn check_failed_snapshot_is_undone(guest: &mut Shell, disks: &[LayeredDisk]) {
    // A directory blocks the temporary name of the new layer.
    let obstacle = disks[VOLUME].active.with_extension("part");
    fs::create_dir(&obstacle).unwrap();
    guest.machine.layers().unwrap().freeze(disks).await.unwrap_err();
    fs::remove_dir(&obstacle).unwrap();
    for disk in disks {
        assert_eq!(
            Chain::read(&disk.active).unwrap().frozen.len(),
            MARKED_SNAPSHOTS.len()
        );
        assert_eq!(pending_step(disk), None);
    }
}

/// Deletes three of [`MARKED_SNAPSHOTS`]: from the middle, the bottom and the top of the chain.
async fn check_deletion_keeps_other_snapshots(guest: &mut Shell, disks: &[LayeredDisk]) {
    let mut remaining = Vec::from(MARKED_SNAPSHOTS);
    for deleted in [2, 1, 4] {
        guest.delete_snapshot(disks, deleted).await;
        remaining.retain(|(snapshot, _)| *snapshot != deleted);
        for disk in disks {
            assert_eq!(Chain::read(&disk.active).unwrap().frozen.len(), remaining.len());
            for &(snapshot, marker) in &remaining {
                assert_eq!(snapshot_marker(disk, snapshot), marker);
            }
        }
        guest.assert_markers(LIVE_MARKER).await;
    }
}

/// The guest writes numbered blocks to the volume, while the volume's active layer is repeatedly *committed*:
/// copied down into its parent. No block may be lost.
async fn check_commits_keep_concurrent_writes(guest: &mut Shell, disks: &[LayeredDisk]) {
    // A merge copies the smaller of two layers into the larger. These 8 MiB end up in the parent, so each
    // merge copies the active layer down, and not the parent up.
    guest
        .run("dd if=/dev/urandom of=/dev/vdb bs=1M count=8 conv=fsync 2>/dev/null")
        .await;

    start_block_writer(guest).await;
    let volume = slice::from_ref(&disks[VOLUME]);
    for _ in 0..test_env::size(4, 10) {
        guest.snapshot(volume, TEMPORARY_VOLUME_SNAPSHOT).await;
        guest.delete_snapshot(volume, TEMPORARY_VOLUME_SNAPSHOT).await;
    }
    stop_block_writer(guest).await;
    assert_blocks_hold_their_numbers(guest).await;
}

/// Makes the guest write the 4 KiB blocks 0, 1, 2 and so on of the volume, until `/tmp/stop` exists. Each
/// block is one line with its own number. At the end, the guest stores the number of blocks in `/tmp/count`.
async fn start_block_writer(guest: &mut Shell) {
    let print_padded_number = r"printf '%4095d\n' $i";
    let write_block = "dd of=/dev/vdb bs=4k seek=$i iflag=fullblock oflag=direct 2>/dev/null";
    guest
        .run(&format!("w() {{ {print_padded_number} | {write_block}; }}"))
        .await;

    let write_until_stopped = "i=0; until [ -e /tmp/stop ]; do w; i=$((i+1)); done";
    let store_count = "echo $i >/tmp/count";
    // The outer subshell keeps the shell's messages about background jobs off the console.
    guest
        .run(&format!("( ({write_until_stopped}; {store_count}) & )"))
        .await;
}

async fn stop_block_writer(guest: &mut Shell) {
    guest
        .run("touch /tmp/stop; until [ -s /tmp/count ]; do sleep 0.1; done")
        .await;
}

async fn assert_blocks_hold_their_numbers(guest: &mut Shell) {
    let read_blocks = "dd if=/dev/vdb bs=4k count=$(cat /tmp/count) iflag=direct 2>/dev/null";
    // awk counts lines from 1, so line `NR` is block `NR - 1`.
    let count_wrong_blocks = "$1 != NR - 1 { n++ }";
    // Prints 1 if any block was read, and then the number of wrong blocks.
    let print_summary = "END { print (NR > 0), n + 0 }";
    let summary = guest
        .run(&format!(
            "{read_blocks} | awk '{count_wrong_blocks} {print_summary}'"
        ))
        .await;
    let some_read_and_none_wrong = "1 0";
    assert_eq!(summary, some_read_and_none_wrong);
}

/// Data that the guest trims frees its space at once if it is in the active layer. Data in a frozen layer
/// frees its space when that layer is merged. Leaves [`LATEST_SNAPSHOT`] behind.
async fn check_trim_frees_space(guest: &mut Shell, disks: &[LayeredDisk]) {
    let root = &disks[ROOT];
    let fill = "dd if=/dev/urandom of=/data/bulk bs=1M count=8 conv=fsync 2>/dev/null";
    let trim = "rm /data/bulk; sync; fstrim /data";
    // The bulk file has 8 MiB. The bounds leave a margin for other changes in the disk's size.
    let initial_bytes = allocated_bytes(root);
    let min_bytes_with_bulk = initial_bytes + 6 * MIB;
    let max_bytes_without_bulk = initial_bytes + 4 * MIB;

    // The data is in the active layer, so the trim frees it.
    guest.run(fill).await;
    assert!(allocated_bytes(root) >= min_bytes_with_bulk);
    assert_eq!(guest.run(trim).await, "");
    guest.snapshot(disks, SNAPSHOT_AFTER_TRIM).await;
    assert!(allocated_bytes(root) < max_bytes_without_bulk);

    // This time a snapshot holds the data, so the space is freed only when that snapshot is deleted.
    guest.run(fill).await;
    guest.snapshot(disks, SNAPSHOT_WITH_BULK_DATA).await;
    guest.run(trim).await;
    // The marker is in the file system's free space, so it was trimmed too. Write it again.
    guest.write_markers(LIVE_MARKER).await;
    guest.snapshot(disks, LATEST_SNAPSHOT).await;
    assert!(allocated_bytes(root) >= min_bytes_with_bulk);
    guest.delete_snapshot(disks, SNAPSHOT_WITH_BULK_DATA).await;
    assert!(allocated_bytes(root) < max_bytes_without_bulk);
}

#[tokio::test]
async fn snapshots_and_clones_keep_their_bytes_and_deletion_frees_space() {
    let image = match tiny::image() {
        Ok(image) => image,
        Err(reason) => return println!("SKIPPED: {reason}"),
    };
    let dir = tempfile::tempdir().unwrap();
    let _cleanup = sweep::ProcessCleanup(dir.path().join("vms"));
    let accelerator = Accelerator {
        kind: AcceleratorKind::Tcg,
        reason: "test".to_owned(),
    };
    let backend = KvmBackend::new(&dir.path().join("vms"), accelerator).unwrap();

    // Boot a guest with a root disk and a volume, both large enough to hold the marker.
    let volume = LayeredDisk {
        volume: Some(volume_id()),
        active: dir.path().join("volume/disk.qcow2"),
    };
    volume.create_dir().unwrap();
    volume_file::create(&volume.active, 576 * MIB, None)
        .await
        .unwrap();
    let attached: VolumeDisk =
        serde_json::from_value(serde_json::json!({ "id": volume_id(), "path": volume.active })).unwrap();
    let mut spec = spec("snapshots", &image, vec![attached]);
    spec.disk.size_bytes = 576 * MIB;
    let disks = [backend.root_disk(&spec.id).unwrap(), volume];
    let root = &disks[ROOT];
    let mut guest = Shell::open(backend.start(&spec).await.unwrap()).await;
    // The guest writes this file once it has formatted and mounted `/data`, the rest of its root disk.
    guest.run("until [ -e /data/boots ]; do sleep 1; done").await;

    // Take four snapshots, each with its own marker.
    for (snapshot, marker) in MARKED_SNAPSHOTS {
        guest.write_markers(marker).await;
        guest.snapshot(&disks, snapshot).await;
    }
    guest.write_markers(LIVE_MARKER).await;
    // An offline freeze, which bypasses QEMU, must be refused.
    assert!(root.freeze().await.is_err(), "the guest has the disk open");

    check_failed_snapshot_is_undone(&mut guest, &disks).await;

    // A copy of the volume has its current contents.
    let copy = dir.path().join("volume/copy");
    guest.machine.start_copy(&volume_id(), &copy).await.unwrap();
    while !guest.machine.poll_copy(&volume_id()).await.unwrap() {
        sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(read_marker(&copy), LIVE_MARKER);

    check_deletion_keeps_other_snapshots(&mut guest, &disks).await;
    check_commits_keep_concurrent_writes(&mut guest, &disks).await;
    check_trim_frees_space(&mut guest, &disks).await;
    if !test_env::requires_full("a chain at its depth limit") {
        flatten_at_depth_limit(&mut guest, root, &dir.path().join("links")).await;
        guest.assert_markers(LIVE_MARKER).await;
    }

    check_grow_and_detach(&mut guest, &disks).await;
    check_merge_survives_kill(&mut guest, &disks).await;
    check_rollback_and_clone(&backend, &spec, root).await;
}

/// A volume with snapshots can still be grown and detached. Leaves [`FINAL_MARKER`] on both disks.
async fn check_grow_and_detach(guest: &mut Shell, disks: &[LayeredDisk]) {
    guest.write_markers(FINAL_MARKER).await;
    guest.machine.grow(&volume_id(), 580 * MIB).await.unwrap();
    guest.unplug_and_wait(&volume_id()).await;
    assert_eq!(
        volume_file::size(&disks[VOLUME].active).await.unwrap(),
        Some(580 * MIB)
    );
}

/// A completed merge is durable. Expects [`FINAL_MARKER`] on both disks, and leaves the guest stopped.
async fn check_merge_survives_kill(guest: &mut Shell, disks: &[LayeredDisk]) {
    let root = &disks[ROOT];
    // Merge the layer that holds the marker with the active layer, then kill QEMU before it or the guest
    // flushes again.
    guest
        .snapshot(slice::from_ref(root), TEMPORARY_ROOT_SNAPSHOT)
        .await;
    guest
        .delete_snapshot(slice::from_ref(root), TEMPORARY_ROOT_SNAPSHOT)
        .await;
    let pid = guest.machine.info().pid.to_string();
    let killed = Command::new("sh")
        .args(["-c", "kill -9 $0", &pid])
        .status()
        .unwrap();
    assert!(killed.success());
    guest.machine.end().await.unwrap();
    assert_eq!(read_marker(&root.active), FINAL_MARKER);
    assert_eq!(read_marker(&disks[VOLUME].active), FINAL_MARKER);
}

/// A rollback keeps later snapshots, and a clone outlives its source. Expects a stopped guest that has
/// [`KEPT_SNAPSHOT`] and [`LATEST_SNAPSHOT`].
async fn check_rollback_and_clone(backend: &KvmBackend, spec: &MachineSpec, root: &LayeredDisk) {
    root.roll_back(&pinned_layer(root, KEPT_SNAPSHOT)).await.unwrap();
    assert_eq!(read_marker(&root.active), expected_marker(KEPT_SNAPSHOT));
    assert_eq!(snapshot_marker(root, LATEST_SNAPSHOT), LIVE_MARKER);

    // The clone shares its frozen layers with the source.
    let clone_id = MachineId::try_from(format!("{}-clone", spec.id)).unwrap();
    let clone = backend.root_disk(&clone_id).unwrap();
    clone
        .clone_from(root, &pinned_layer(root, LATEST_SNAPSHOT))
        .await
        .unwrap();
    assert_eq!(pending_step(&clone), None, "shared layers are not merged");

    // Once the source is deleted, all layers are merged, so the clone's only file is its active layer.
    backend.delete(&spec.id).await.unwrap();
    while let Some(step) = pending_step(&clone) {
        clone.apply(&step).await.unwrap();
    }
    assert_eq!(fs::read_dir(clone.dir()).unwrap().count(), 1);
    assert_eq!(read_marker(&clone.active), LIVE_MARKER);
    let check = Command::new("qemu-img")
        .arg("check")
        .arg(&clone.active)
        .output()
        .unwrap();
    assert!(check.status.success(), "{check:?}");
}
