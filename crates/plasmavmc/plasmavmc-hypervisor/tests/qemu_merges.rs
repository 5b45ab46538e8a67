//! Tests merges in both directions with a real QEMU, interrupts them at every stage, and compares the disk
//! with a model of its contents.
//!
//! A snapshot *freezes* the disk's top (*active*) qcow2 layer and *pins* it. Removing the pin deletes the
//! snapshot, after which the layer can be merged with its child. A merge copies the smaller of the two
//! layers: either the child down into the parent (a *commit*), or the parent up into the child.
//!
//! No guest OS runs. The tests write to the disk's device through the monitor.

use std::fs;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use plasmavmc_hypervisor::kvm::layers::{Chain, LayerName, LayeredDisk, Pin, Step};
use plasmavmc_hypervisor::kvm::volume_file;
use plasmavmc_hypervisor::{
    Accelerator, AcceleratorKind, AdoptOutcome, DiskId, DiskSpec, Hypervisor, ImageFormat, KvmBackend,
    Machine, MachineSpec,
};
use serde_json::{Value, json};
use test_env::wait;
use tokio::time::sleep;

use crate::monitor;
use crate::shell::GUEST_TIMEOUT;
use crate::sweep::ProcessCleanup;

const BLOCK_BYTES: usize = 64 << 10;
const BLOCKS: usize = 64;
/// Writing this byte trims the blocks, which then read as zeros.
const TRIM: u8 = 0;
// The bytes with which blocks are filled. Each shows where a block's data came from.
const IMAGE_FILL: u8 = 1;
const PARENT_FILL: u8 = 2;
const CHILD_FILL: u8 = 3;
const AFTER_MERGE_FILL: u8 = 4;
/// The model of a disk: for each block, the byte with which it is filled.
type Contents = [u8; BLOCKS];

fn snapshot_id(number: usize) -> DiskId {
    DiskId::try_from(format!("0199c2f2-7d3c-7a53-9b7e-{number:012}")).unwrap()
}

fn inode(path: &Path) -> u64 {
    fs::metadata(path).unwrap().ino()
}

struct Snapshot {
    id: DiskId,
    layer: LayerName,
    contents: Contents,
}

/// How far the commit of the active layer into its parent gets before the crash.
#[derive(Debug, Clone, Copy, PartialEq, PartialOrd)]
enum Stage {
    /// QEMU's commit job has copied the layer, and mirrors new writes.
    Ready,
    /// The job has been told to complete, and waits to be finalized.
    Pending,
    /// The parent's file has been renamed over the active layer.
    Renamed,
    /// The job has been finalized, so QEMU now writes to the former parent.
    Finalized,
}

/// A VM, with a model of its disk that has one byte for each block.
struct Fixture {
    backend: KvmBackend,
    spec: MachineSpec,
    disk: LayeredDisk,
    expected: Contents,
    snapshots: Vec<Snapshot>,
    _cleanup: ProcessCleanup,
    dir: tempfile::TempDir,
}

impl Fixture {
    /// Creates the fixture without starting a machine.
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let vms = dir.path().join("vms");
        let image = dir.path().join("image");
        let accelerator = Accelerator {
            kind: AcceleratorKind::Tcg,
            reason: "test".to_owned(),
        };
        let backend = KvmBackend::new(&vms, accelerator).unwrap();
        fs::write(&image, vec![IMAGE_FILL; BLOCKS * BLOCK_BYTES]).unwrap();
        let spec = crate::qemu_volumes::spec("merges", &image, Vec::new());
        Self {
            disk: backend.root_disk(&spec.id).unwrap(),
            expected: [0; BLOCKS],
            snapshots: Vec::new(),
            _cleanup: ProcessCleanup(vms),
            backend,
            spec,
            dir,
        }
    }

    /// Starts a machine. If `on_image` is set, its disk is backed by an image full of [`IMAGE_FILL`].
    /// Otherwise the disk is empty.
    async fn start(on_image: bool) -> Self {
        let mut fixture = Self::new();
        fixture.replace_machine(on_image).await;
        fixture
    }

    /// Starts a machine with a fresh disk. The backend is reused, because a new one would run QEMU to probe
    /// the host.
    async fn replace_machine(&mut self, on_image: bool) {
        self.backend.delete(&self.spec.id).await.unwrap();
        self.spec.disk = if on_image {
            DiskSpec {
                image: self.dir.path().join("image"),
                format: ImageFormat::Raw,
                size_bytes: 0,
            }
        } else {
            DiskSpec::empty((BLOCKS * BLOCK_BYTES) as u64)
        };
        self.expected = if on_image {
            [IMAGE_FILL; BLOCKS]
        } else {
            [0; BLOCKS]
        };
        self.snapshots.clear();
        self.boot().await;
    }

    async fn boot(&self) {
        self.backend.start(&self.spec).await.unwrap();
    }

    /// Connects to the running machine, as a node's agent does after a restart. QEMU's monitor accepts one
    /// client, so the handle must be dropped before the next write.
    async fn adopt(&self) -> Box<dyn Machine> {
        match self.backend.adopt(&self.spec.id).await.unwrap() {
            AdoptOutcome::Running(machine) => machine,
            _ => panic!(
                "QEMU died: {:?}",
                fs::read_to_string(self.disk.dir().join("qemu.log"))
            ),
        }
    }

    fn qmp(&self, command: &str, arguments: Value) -> Value {
        monitor::qmp(self.disk.dir(), command, arguments)
    }

    /// Fills the blocks with `byte`, or trims them, and flushes.
    fn write(&mut self, blocks: Range<usize>, byte: u8) {
        // Flags of `qemu-io`: `-z -u` writes zeros and unmaps them, and `-P` writes a byte pattern.
        let flags = if byte == TRIM {
            "-z -u".to_owned()
        } else {
            format!("-P {byte}")
        };
        let write = format!(
            "write -q {flags} {} {}",
            blocks.start * BLOCK_BYTES,
            blocks.len() * BLOCK_BYTES
        );
        monitor::disk_io(self.disk.dir(), [write, "flush".to_owned()]);
        self.expected[blocks].fill(byte);
    }

    /// Takes a snapshot, and appends it to `snapshots`. `number` only makes its ID unique.
    async fn snapshot(&mut self, number: usize) {
        let mut machine = self.adopt().await;
        let disks = [self.disk.clone()];
        let layer = machine.layers().unwrap().freeze(&disks).await.unwrap().remove(0);
        self.disk
            .pin(
                &snapshot_id(number),
                &Pin::new(layer.clone(), self.spec.id.clone()),
            )
            .unwrap();
        self.snapshots.push(Snapshot {
            id: snapshot_id(number),
            layer,
            contents: self.expected,
        });
    }

    fn unpin(&mut self, index: usize) {
        self.disk.unpin(&self.snapshots.remove(index).id).unwrap();
    }

    fn unpin_oldest(&mut self) {
        self.unpin(0);
    }

    /// Starts the next merge and abandons it.
    async fn begin_merge(&self) {
        let mut machine = self.adopt().await;
        let layers = machine.layers().unwrap();
        layers.reconcile_layers().await.unwrap();
        match self.disk.tree().unwrap().next_step() {
            None | Some(Step::Remove(_)) => {}
            Some(step) => assert!(layers.begin_merge(&self.disk, &step).await.unwrap()),
        }
    }

    async fn merge(&self) {
        let mut machine = self.adopt().await;
        machine.layers().unwrap().reconcile_layers().await.unwrap();
        merge_all(&mut *machine, &self.disk).await;
    }

    async fn wait_for_job_status(&self, status: &str) {
        wait::until_async(&format!("the job is {status}"), GUEST_TIMEOUT, async || {
            self.qmp("query-jobs", json!({}))[0]["status"] == status
        })
        .await;
    }

    async fn kill(&self) {
        let mut machine = self.adopt().await;
        kill(Pid::from_raw(machine.info().pid.cast_signed()), Signal::SIGKILL).unwrap();
        machine.end().await.unwrap();
    }

    /// Compares every snapshot and the active layer with the model, reading the files as the next QEMU would.
    fn check(&self) {
        let mut layers = Vec::new();
        for snapshot in &self.snapshots {
            layers.push((self.disk.dir().join(snapshot.layer.as_str()), &snapshot.contents));
        }
        layers.push((self.disk.active.clone(), &self.expected));
        for (layer, contents) in layers {
            let model = self.dir.path().join("model");
            fs::write(&model, contents.map(|byte| vec![byte; BLOCK_BYTES]).concat()).unwrap();
            let output = Command::new("qemu-img")
                .args(["compare", "-U", "-F", "raw"])
                .args([&layer, &model])
                .output()
                .unwrap();
            assert!(output.status.success(), "{layer:?}: {output:?}");
        }
    }
}

/// Applies removal and merge steps to a running guest's disk until none is left.
pub(crate) async fn merge_all(machine: &mut dyn Machine, disk: &LayeredDisk) {
    let layers = machine.layers().unwrap();
    let started = Instant::now();
    while let Some(step) = disk.tree().unwrap().next_step() {
        assert!(started.elapsed() < GUEST_TIMEOUT, "the steps do not terminate");
        if matches!(step, Step::Remove(_)) {
            disk.apply(&step).await.unwrap();
            continue;
        }
        assert!(layers.begin_merge(disk, &step).await.unwrap());
        let remaining = GUEST_TIMEOUT.saturating_sub(started.elapsed());
        wait::until_async("the merge completes", remaining, async || {
            layers.merge_is_done().await.unwrap()
        })
        .await;
    }
}

async fn merge_offline(disk: &LayeredDisk) {
    while let Some(step) = disk.tree().unwrap().next_step() {
        disk.apply(&step).await.unwrap();
    }
}

#[tokio::test]
async fn the_larger_layer_is_never_copied() {
    let mut vm = Fixture::new();
    for (large_parent, frozen_child) in [(true, false), (true, true), (false, false), (false, true)] {
        // The mode says who merges: the QEMU that took the snapshots (live), a new QEMU after the first was
        // killed (restarted), or `qemu-img` while no QEMU runs (offline).
        for mode in ["live", "restarted", "offline"] {
            println!("{mode}, large parent: {large_parent}, frozen child: {frozen_child}");
            // Half of the cases also get a base image.
            let on_image = frozen_child;
            vm.replace_machine(on_image).await;

            // One layer gets 60 blocks and the other 2. They overlap in block 1.
            vm.write(if large_parent { 0..60 } else { 0..2 }, PARENT_FILL);
            let parent_inode = inode(&vm.disk.active);
            vm.snapshot(1).await;
            vm.write(if large_parent { 1..3 } else { 1..61 }, CHILD_FILL);
            let child_inode = inode(&vm.disk.active);
            // The merged layer will have the child's file name.
            let mut merged = vm.disk.active.clone();
            if frozen_child {
                vm.snapshot(2).await;
                merged.set_file_name(vm.snapshots[1].layer.as_str());
            }
            vm.unpin_oldest();

            // Merge the two layers. The file that remains must be the larger one.
            if mode != "live" {
                vm.kill().await;
                if mode == "offline" {
                    merge_offline(&vm.disk).await;
                }
                vm.boot().await;
            }
            vm.merge().await;
            assert_eq!(
                inode(&merged),
                if large_parent { parent_inode } else { child_inode }
            );
            assert_eq!(
                Chain::read(&vm.disk.active).unwrap().frozen.len(),
                vm.snapshots.len()
            );

            // The merged disk still takes writes, and no layer has lost any.
            vm.write(62..63, AFTER_MERGE_FILL);
            vm.kill().await;
            vm.check();
        }
    }
}

#[tokio::test]
async fn a_crash_at_any_stage_of_an_active_commit_loses_no_write() {
    let on_image = true;
    let mut vm = Fixture::start(on_image).await;
    // A large parent makes every merge a commit, because the smaller layer is the one that is copied.
    vm.write(0..40, PARENT_FILL);
    let mut byte = PARENT_FILL;
    for stage in [Stage::Ready, Stage::Pending, Stage::Renamed, Stage::Finalized] {
        for qemu_dies in [false, true] {
            println!("{stage:?}, QEMU dies: {qemu_dies}");
            // Each round writes a byte of its own. Take and delete a snapshot, which starts a commit.
            byte += 1;
            vm.snapshot(1).await;
            let parent = vm.disk.dir().join(vm.snapshots[0].layer.as_str());
            vm.write(1..2, byte);
            vm.unpin_oldest();
            vm.begin_merge().await;
            vm.wait_for_job_status("ready").await;
            // While the job is mirroring, write a block above the 40 that the parent was filled with.
            let new_block = 40 + usize::from(byte);
            vm.write(new_block..new_block + 1, byte);
            // Perform the backend's remaining steps by hand, up to the stage.
            if stage >= Stage::Pending {
                vm.qmp("job-complete", json!({ "id": "merge" }));
                vm.wait_for_job_status("pending").await;
            }
            if stage >= Stage::Renamed {
                fs::rename(parent, &vm.disk.active).unwrap();
            }
            if stage >= Stage::Finalized {
                // QEMU opens layers through symbolic links (aliases), which must follow the rename.
                vm.disk.repair_aliases().unwrap();
                vm.qmp("job-finalize", json!({ "id": "merge" }));
            }

            // Recover as a restarted agent does. The disk must be intact both before and after the merge
            // ends.
            if qemu_dies {
                vm.kill().await;
                vm.boot().await;
                assert!(vm.disk.dir().join("qemu-crash.log").exists());
            }
            let mut machine = vm.adopt().await;
            machine.layers().unwrap().reconcile_layers().await.unwrap();
            drop(machine);
            vm.write(2..3, byte);
            vm.check();
            vm.merge().await;
            vm.check();
        }
    }
}

#[tokio::test]
async fn a_guest_can_be_paused_while_a_commit_ends() {
    let on_image = true;
    let mut vm = Fixture::start(on_image).await;
    // A large parent makes every merge a commit, because the smaller layer is the one that is copied.
    vm.write(0..60, PARENT_FILL);
    vm.snapshot(0).await;
    for round in 1..6_u8 {
        // Replace the snapshot with a newer one, and pause the guest repeatedly while the two are merged.
        vm.write(1..21, PARENT_FILL + round);
        vm.snapshot(round.into()).await;
        vm.unpin_oldest();
        let mut machine = vm.adopt().await;
        let step = vm.disk.tree().unwrap().next_step().unwrap();
        let has_begun = machine
            .layers()
            .unwrap()
            .begin_merge(&vm.disk, &step)
            .await
            .unwrap();
        assert!(has_begun);
        for _ in 0..20 {
            machine.pause().await.unwrap();
            machine.resume().await.unwrap();
        }
        drop(machine);
        vm.merge().await;
    }
    vm.check();
}

#[tokio::test]
async fn random_merges_keep_every_byte() {
    for seed in 1..=test_env::size(2_u64, 40) {
        // A linear congruential generator.
        let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut random = |bound: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            usize::try_from(state >> 33).unwrap() % bound
        };
        let on_image = seed % 2 == 0;
        let mut vm = Fixture::start(on_image).await;
        // Each step writes and then takes a random action. The step's number is also the byte that it writes,
        // so it starts above `IMAGE_FILL`. By step 36, the first two seeds have taken every kind of action.
        for step in 2..=test_env::size(36_u8, 49) {
            // Most writes are small, but some are large enough to reverse the direction of a merge.
            let block_count = [1, 1, 4, 40][random(4)];
            let action = random(8);
            println!("seed {seed}, step {step}, action {action}");
            let first_block = random(BLOCKS - block_count);
            let is_trim = random(4) == 0;
            vm.write(
                first_block..first_block + block_count,
                if is_trim { TRIM } else { step },
            );
            match action {
                0..=2 => vm.snapshot(step.into()).await,
                // Delete a snapshot, and either abandon or complete the merge.
                3..=6 if !vm.snapshots.is_empty() => {
                    vm.unpin(random(vm.snapshots.len()));
                    let abandons_merge = action < 5;
                    if abandons_merge {
                        vm.begin_merge().await;
                    } else {
                        vm.merge().await;
                        vm.check();
                    }
                }
                // Crash and restart QEMU. Half of the time, merge offline in between.
                7 => {
                    vm.kill().await;
                    if random(2) == 0 {
                        merge_offline(&vm.disk).await;
                    }
                    vm.check();
                    vm.boot().await;
                }
                // There is no snapshot to delete.
                _ => {}
            }
        }

        // Without snapshots, no frozen layer remains.
        while !vm.snapshots.is_empty() {
            vm.unpin_oldest();
        }
        vm.merge().await;
        vm.kill().await;
        vm.check();
        assert_eq!(vm.disk.frozen_files().unwrap().len(), 0);
    }
}

#[tokio::test]
async fn cancelling_an_offline_merge_waits_for_qemu_img_to_exit() {
    let dir = tempfile::tempdir().unwrap();
    let disk = LayeredDisk {
        volume: None,
        active: dir.path().join("disk.qcow2"),
    };
    // Flattening reads all holes of this large disk, so the merge is still running when it is cancelled.
    volume_file::create(&disk.active, 1 << 40, None).await.unwrap();
    disk.freeze().await.unwrap();
    let children = || fs::read_to_string("/proc/thread-self/children").unwrap();
    let qemu_img_has_started = async {
        while children().is_empty() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    // The step is cancelled as soon as the future completes. No child process may remain afterwards.
    let error = disk
        .apply_until(&Step::Flatten, qemu_img_has_started)
        .await
        .unwrap_err();
    assert_eq!(children(), "", "{error}");
    assert_eq!(volume_file::size(&disk.active).await.unwrap(), Some(1 << 40));
}
