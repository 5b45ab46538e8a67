//! Tests layered disks with a real QEMU and the tiny image. The guest writes marker bytes, which are read
//! back from every snapshot and clone.
//!
//! A snapshot *freezes* a disk's top (*active*) qcow2 layer, and *pins* it so that it is not merged away.
//! `disks[0]` is the root disk (`vda`), and `disks[1]` is a volume (`vdb`). The `check_*` functions are steps of
//! one test, and each continues from the state that the previous one left.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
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
/// The number and the marker of each of the first snapshots.
const MARKED_SNAPSHOTS: [(usize, char); 4] = [(1, 'a'), (2, 'b'), (3, 'c'), (4, 'd')];

fn id(number: usize) -> DiskId {
    DiskId::try_from(format!("0199c2f2-7d3c-7a53-9b7e-{number:012}")).unwrap()
}

fn volume_id() -> DiskId {
    id(0)
}

/// Reads the marker with `qemu-io`, which follows the backing files named in the headers.
fn read_marker(layer: &Path) -> u8 {
    let output = Command::new("qemu-io")
        .args([
            "-r",
            "-U",
            "-f",
            "qcow2",
            "-c",
            &format!("read -v {MARKER_OFFSET_MIB}M 1"),
        ])
        .arg(layer)
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    // The output is a hex dump: the offset, then the byte.
    let byte = text
        .split_whitespace()
        .nth(1)
        .unwrap_or_else(|| panic!("{output:?}"));
    u8::from_str_radix(byte, 16).unwrap()
}

fn pinned_layer(disk: &LayeredDisk, snapshot: usize) -> LayerName {
    disk.read_pin(&id(snapshot)).unwrap().unwrap().layer
}

fn snapshot_marker(disk: &LayeredDisk, snapshot: usize) -> u8 {
    read_marker(&disk.dir().join(pinned_layer(disk, snapshot).as_str()))
}

fn allocated_bytes(disk: &LayeredDisk) -> u64 {
    let files = fs::read_dir(disk.dir()).unwrap().map(|entry| entry.unwrap());
    let layers = files.filter(|entry| {
        entry
            .path()
            .extension()
            .is_some_and(|extension| extension == "qcow2")
    });
    layers.map(|entry| entry.metadata().unwrap().blocks() * 512).sum()
}

impl Shell {
    async fn write_markers(&mut self, marker: char) {
        let write =
            format!("echo {marker} | dd of=/dev/$d bs=1M seek={MARKER_OFFSET_MIB} conv=fsync 2>/dev/null");
        self.run(&format!("for d in vda vdb; do {write}; done")).await;
    }

    async fn read_markers(&mut self) -> String {
        let read = format!(
            "dd if=/dev/$d bs=1M skip={MARKER_OFFSET_MIB} count=1 iflag=direct 2>/dev/null | head -c 1"
        );
        self.run(&format!("for d in vda vdb; do {read}; done; echo"))
            .await
    }

    async fn snapshot(&mut self, disks: &[LayeredDisk], snapshot: usize) {
        let vm = self.machine.info().id.clone();
        let layers = self.machine.layers().unwrap().freeze(disks).await.unwrap();
        for (disk, layer) in disks.iter().zip(layers) {
            disk.pin(&id(snapshot), &Pin::new(layer, vm.clone())).unwrap();
        }
    }

    async fn delete_snapshot(&mut self, disks: &[LayeredDisk], snapshot: usize) {
        for disk in disks {
            disk.unpin(&id(snapshot)).unwrap();
            merge_all(&mut *self.machine, disk).await;
        }
    }
}

/// Freezes layers and hard-links them, as clones do, until the depth limit is reached. Then checks that the
/// disk is flattened.
async fn flatten_at_depth_limit(guest: &mut Shell, disks: &[LayeredDisk], links: &Path) {
    fs::create_dir(links).unwrap();
    let message = loop {
        match guest.machine.layers().unwrap().freeze(disks).await {
            Ok(layers) => fs::hard_link(
                disks[0].dir().join(layers[0].as_str()),
                links.join(layers[0].as_str()),
            )
            .unwrap(),
            Err(error) => break error.to_string(),
        }
    };
    assert!(message.contains("48 layers"), "{message}");
    assert_eq!(disks[0].tree().unwrap().next_step(), Some(Step::Flatten));
    merge_all(&mut *guest.machine, &disks[0]).await;
    assert_eq!(Chain::read(&disks[0].active).unwrap().frozen, []);
}

/// Makes the snapshot fail on the second disk, after the first disk's layer has been renamed. The rename
/// must be undone.
async fn check_failed_snapshot_is_undone(guest: &mut Shell, disks: &[LayeredDisk]) {
    // A directory blocks the temporary name of the new layer.
    let obstacle = disks[1].active.with_extension("part");
    fs::create_dir(&obstacle).unwrap();
    guest.machine.layers().unwrap().freeze(disks).await.unwrap_err();
    fs::remove_dir(&obstacle).unwrap();
    for disk in disks {
        assert_eq!(
            Chain::read(&disk.active).unwrap().frozen.len(),
            MARKED_SNAPSHOTS.len()
        );
        assert_eq!(disk.tree().unwrap().next_step(), None);
    }
}

/// Deletes snapshots from the middle, the bottom and the top of the chain.
async fn check_deletion_keeps_other_snapshots(guest: &mut Shell, disks: &[LayeredDisk]) {
    for (deleted, remaining) in [(2, &[1, 3, 4][..]), (1, &[3, 4]), (4, &[3])] {
        guest.delete_snapshot(disks, deleted).await;
        for disk in disks {
            assert_eq!(Chain::read(&disk.active).unwrap().frozen.len(), remaining.len());
            for snapshot in remaining {
                let (_, marker) = MARKED_SNAPSHOTS[*snapshot - 1];
                assert_eq!(char::from(snapshot_marker(disk, *snapshot)), marker);
            }
        }
        assert_eq!(guest.read_markers().await, "ee");
    }
}

/// The guest writes numbered blocks throughout commits of its active layer.
async fn check_commits_keep_concurrent_writes(guest: &mut Shell, disks: &[LayeredDisk]) {
    // A merge copies the smaller layer, so a large parent makes each merge a commit.
    guest
        .run("dd if=/dev/urandom of=/dev/vdb bs=1M count=8 conv=fsync 2>/dev/null")
        .await;
    guest.run("w() { printf '%4095d\\n' $i | dd of=/dev/vdb bs=4k seek=$i iflag=fullblock oflag=direct 2>/dev/null; }").await;
    guest
        .run("( (i=0; until [ -e /tmp/stop ]; do w; i=$((i+1)); done; echo $i >/tmp/count) & )")
        .await;
    for _ in 0..test_env::size(4, 10) {
        guest.snapshot(&disks[1..], 9).await;
        guest.delete_snapshot(&disks[1..], 9).await;
    }
    guest
        .run("touch /tmp/stop; until [ -s /tmp/count ]; do sleep 0.1; done")
        .await;
    let numbers = "dd if=/dev/vdb bs=4k count=$(cat /tmp/count) iflag=direct 2>/dev/null";
    // Prints 1 if any block was read, followed by the number of wrong blocks.
    let summary = guest
        .run(&format!(
            "{numbers} | awk '$1 != NR - 1 {{ n++ }} END {{ print (NR > 0), n + 0 }}'"
        ))
        .await;
    assert_eq!(summary, "1 0");
}

/// TRIM frees the active layer at once, and a frozen one when it is merged.
async fn check_trim_frees_space(guest: &mut Shell, disks: &[LayeredDisk]) {
    let root = &disks[0];
    let fill = "dd if=/dev/urandom of=/data/bulk bs=1M count=8 conv=fsync 2>/dev/null";
    let trim = "rm /data/bulk; sync; fstrim /data";
    let empty = allocated_bytes(root);
    guest.run(fill).await;
    assert!(allocated_bytes(root) >= empty + 6 * MIB);
    assert_eq!(guest.run(trim).await, "");
    guest.snapshot(disks, 5).await;
    assert!(allocated_bytes(root) < empty + 4 * MIB);
    // This time snapshot 6 holds the data, so the space is freed only when that snapshot is deleted.
    guest.run(fill).await;
    guest.snapshot(disks, 6).await;
    guest.run(trim).await;
    // The marker was trimmed too, so write it again.
    guest.write_markers('e').await;
    guest.snapshot(disks, 7).await;
    assert!(allocated_bytes(root) >= empty + 6 * MIB);
    guest.delete_snapshot(disks, 6).await;
    assert!(allocated_bytes(root) < empty + 4 * MIB);
}

#[tokio::test]
async fn snapshots_and_clones_keep_their_bytes_and_deletion_frees_space() {
    let image = match tiny::image() {
        Ok(image) => image,
        Err(reason) => return println!("SKIPPED: {reason}"),
    };
    let dir = tempfile::tempdir().unwrap();
    let _sweep = sweep::ProcessCleanup(dir.path().join("vms"));
    let accelerator = Accelerator {
        kind: AcceleratorKind::Tcg,
        reason: "test".to_owned(),
    };
    let backend = KvmBackend::new(&dir.path().join("vms"), accelerator).unwrap();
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
    let root = &disks[0];
    let mut guest = Shell::open(backend.start(&spec).await.unwrap()).await;
    guest.run("until [ -e /data/boots ]; do sleep 1; done").await;

    // Take four snapshots, each with its own marker.
    for (snapshot, marker) in MARKED_SNAPSHOTS {
        guest.write_markers(marker).await;
        guest.snapshot(&disks, snapshot).await;
    }
    guest.write_markers('e').await;
    assert!(root.freeze().await.is_err(), "the guest has the disk open");

    check_failed_snapshot_is_undone(&mut guest, &disks).await;

    // A copy of the volume has its current contents.
    let copy = dir.path().join("volume/copy");
    guest.machine.start_copy(&volume_id(), &copy).await.unwrap();
    while !guest.machine.poll_copy(&volume_id()).await.unwrap() {
        sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(read_marker(&copy), b'e');

    check_deletion_keeps_other_snapshots(&mut guest, &disks).await;
    check_commits_keep_concurrent_writes(&mut guest, &disks).await;
    check_trim_frees_space(&mut guest, &disks).await;
    if !test_env::requires_full("a chain at its depth limit") {
        flatten_at_depth_limit(&mut guest, &disks[..1], &dir.path().join("links")).await;
        assert_eq!(guest.read_markers().await, "ee");
    }

    check_grow_and_detach(&mut guest, &disks).await;
    check_merge_survives_kill(&mut guest, &disks).await;
    check_rollback_and_clone(&backend, &spec, root).await;
}

/// A volume with snapshots can still be grown and detached.
async fn check_grow_and_detach(guest: &mut Shell, disks: &[LayeredDisk]) {
    guest.write_markers('f').await;
    guest.machine.grow(&volume_id(), 580 * MIB).await.unwrap();
    guest.unplug_and_wait(&volume_id()).await;
    assert_eq!(
        volume_file::size(&disks[1].active).await.unwrap(),
        Some(580 * MIB)
    );
}

async fn check_merge_survives_kill(guest: &mut Shell, disks: &[LayeredDisk]) {
    let root = &disks[0];
    // Merge the layer that holds the marker with the active layer, then kill QEMU before it or the guest
    // flushes again.
    guest.snapshot(&disks[..1], 8).await;
    guest.delete_snapshot(&disks[..1], 8).await;
    let pid = guest.machine.info().pid.to_string();
    assert!(
        Command::new("sh")
            .args(["-c", "kill -9 $0", &pid])
            .status()
            .unwrap()
            .success()
    );
    guest.machine.end().await.unwrap();
    assert_eq!(read_marker(&root.active), b'f');
    assert_eq!(read_marker(&disks[1].active), b'f');
}

/// A rollback keeps later snapshots, and a clone outlives its source.
async fn check_rollback_and_clone(backend: &KvmBackend, spec: &MachineSpec, root: &LayeredDisk) {
    root.roll_back(&pinned_layer(root, 3)).await.unwrap();
    assert_eq!(read_marker(&root.active), b'c');
    assert_eq!(snapshot_marker(root, 7), b'e');
    let clone_id = MachineId::try_from(format!("{}-clone", spec.id)).unwrap();
    let clone = backend.root_disk(&clone_id).unwrap();
    clone.clone_from(root, &pinned_layer(root, 7)).await.unwrap();
    assert_eq!(
        clone.tree().unwrap().next_step(),
        None,
        "shared layers are not merged"
    );
    backend.delete(&spec.id).await.unwrap();
    while let Some(step) = clone.tree().unwrap().next_step() {
        clone.apply(&step).await.unwrap();
    }
    assert_eq!(fs::read_dir(clone.dir()).unwrap().count(), 1);
    assert_eq!(read_marker(&clone.active), b'e');
    let check = Command::new("qemu-img")
        .arg("check")
        .arg(&clone.active)
        .output()
        .unwrap();
    assert!(check.status.success(), "{check:?}");
}
