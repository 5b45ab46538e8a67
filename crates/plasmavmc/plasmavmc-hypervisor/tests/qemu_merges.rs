//! Tests merges in both directions with a real QEMU, interrupts them at every stage, and compares the disk
//! with a model of its contents.
//!
//! A snapshot *freezes* the disk's top (*active*) qcow2 layer and *pins* it. Its deletion removes the
//! pin, after which the layer can be merged with its child. A merge copies the smaller of the two layers:
//! either the child down into the parent (a *commit*), or the parent up into the child.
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

/// What a fresh disk contains.
#[derive(Clone, Copy)]
enum DiskBase {
    /// The disk is backed by an image full of [`IMAGE_FILL`].
    Image,
    Empty,
}

/// Which process merges the layers.
#[derive(Clone, Copy)]
enum MergeMode {
    /// The QEMU that took the snapshots.
    Live,
    /// A new QEMU, after the first was killed.
    Restarted,
    /// `qemu-img`, while no QEMU runs.
    Offline,
}

impl MergeMode {
    fn name(self) -> &'static str {
        match self {
            Self::Live => "live",
            Self::Restarted => "restarted",
            Self::Offline => "offline",
        }
    }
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

    async fn start(base: DiskBase) -> Self {
        let mut fixture = Self::new();
        fixture.replace_machine(base).await;
        fixture
    }

    /// Starts a machine with a fresh disk. The backend is reused, because a new one would run QEMU to probe
    /// the host.
    async fn replace_machine(&mut self, base: DiskBase) {
        self.backend.delete(&self.spec.id).await.unwrap();
        match base {
            DiskBase::Image => {
                self.spec.disk = DiskSpec {
                    image: self.dir.path().join("image"),
                    format: ImageFormat::Raw,
                    size_bytes: 0,
                };
                self.expected = [IMAGE_FILL; BLOCKS];
            }
            DiskBase::Empty => {
                self.spec.disk = DiskSpec::empty((BLOCKS * BLOCK_BYTES) as u64);
                self.expected = [0; BLOCKS];
            }
        }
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

    fn delete_snapshot(&mut self, index: usize) {
        self.disk.unpin(&self.snapshots.remove(index).id).unwrap();
    }

    fn delete_oldest_snapshot(&mut self) {
        self.delete_snapshot(0);
    }

    /// Starts the next merge, and drops the machine's handle while QEMU's job still runs.
    async fn begin_and_abandon_merge(&self) {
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

    /// Continues a commit whose job is ready up to `stage`, with the steps that the backend would perform.
    /// `parent` is the file of the layer that is committed into.
    async fn advance_commit_to(&self, stage: Stage, parent: &Path) {
        if stage >= Stage::Pending {
            self.qmp("job-complete", json!({ "id": "merge" }));
            self.wait_for_job_status("pending").await;
        }
        if stage >= Stage::Renamed {
            fs::rename(parent, &self.disk.active).unwrap();
        }
        if stage >= Stage::Finalized {
            // QEMU opens layers through symbolic links (aliases), which must follow the rename.
            self.disk.repair_aliases().unwrap();
            self.qmp("job-finalize", json!({ "id": "merge" }));
        }
    }

    async fn kill(&self) {
        let mut machine = self.adopt().await;
        kill(Pid::from_raw(machine.info().pid.cast_signed()), Signal::SIGKILL).unwrap();
        machine.end().await.unwrap();
    }

    /// Compares every snapshot and the active layer with the model, reading the files as the next QEMU would.
    fn assert_matches_model(&self) {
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
    for large_parent in [true, false] {
        for frozen_child in [false, true] {
            for mode in [MergeMode::Live, MergeMode::Restarted, MergeMode::Offline] {
                println!(
                    "{}, large parent: {large_parent}, frozen child: {frozen_child}",
                    mode.name()
                );
                // Half of the cases also get a base image.
                let base = if frozen_child {
                    DiskBase::Image
                } else {
                    DiskBase::Empty
                };
                vm.replace_machine(base).await;
                check_larger_layer_remains(&mut vm, mode, large_parent, frozen_child).await;
            }
        }
    }
}

/// Builds a parent and a child layer on a fresh disk, and merges them. If `frozen_child` is set, the child is
/// a snapshot too. Otherwise it is the active layer.
async fn check_larger_layer_remains(
    vm: &mut Fixture,
    mode: MergeMode,
    large_parent: bool,
    frozen_child: bool,
) {
    // One layer gets 60 blocks and the other 2. They overlap from block 1.
    let (parent_blocks, child_blocks) = if large_parent {
        (0..60, 1..3)
    } else {
        (0..2, 1..61)
    };
    vm.write(parent_blocks, PARENT_FILL);
    let parent_inode = inode(&vm.disk.active);
    vm.snapshot(1).await;
    vm.write(child_blocks, CHILD_FILL);
    let child_inode = inode(&vm.disk.active);
    let mut child_path = vm.disk.active.clone();
    if frozen_child {
        vm.snapshot(2).await;
        child_path.set_file_name(vm.snapshots[1].layer.as_str());
    }
    vm.delete_oldest_snapshot();

    match mode {
        MergeMode::Live => {}
        MergeMode::Restarted => {
            vm.kill().await;
            vm.boot().await;
        }
        MergeMode::Offline => {
            vm.kill().await;
            merge_offline(&vm.disk).await;
            vm.boot().await;
        }
    }
    // After an offline merge, QEMU finds nothing left to do here.
    vm.merge().await;

    // The merged layer always has the child's name. Its inode shows which of the two files was kept.
    let larger_inode = if large_parent { parent_inode } else { child_inode };
    assert_eq!(inode(&child_path), larger_inode);
    assert_eq!(
        Chain::read(&vm.disk.active).unwrap().frozen.len(),
        vm.snapshots.len()
    );

    // The merged disk still takes writes, and no layer has lost any.
    vm.write(62..63, AFTER_MERGE_FILL);
    vm.kill().await;
    vm.assert_matches_model();
}

#[tokio::test]
async fn a_crash_at_any_stage_of_an_active_commit_loses_no_write() {
    const PARENT_BLOCKS: usize = 40;
    let mut vm = Fixture::start(DiskBase::Image).await;
    // A large parent makes every merge a commit, because the smaller layer is the one that is copied.
    vm.write(0..PARENT_BLOCKS, PARENT_FILL);
    let mut round_fill = PARENT_FILL;
    for stage in [Stage::Ready, Stage::Pending, Stage::Renamed, Stage::Finalized] {
        for qemu_dies in [false, true] {
            println!("{stage:?}, QEMU dies: {qemu_dies}");
            round_fill += 1;

            // Take and delete a snapshot, and start the commit that follows from it.
            vm.snapshot(1).await;
            let parent = vm.disk.dir().join(vm.snapshots[0].layer.as_str());
            vm.write(1..2, round_fill);
            vm.delete_oldest_snapshot();
            vm.begin_and_abandon_merge().await;
            vm.wait_for_job_status("ready").await;

            // While the job is mirroring, write a block that no earlier round has written.
            let new_block = PARENT_BLOCKS + usize::from(round_fill);
            vm.write(new_block..new_block + 1, round_fill);
            vm.advance_commit_to(stage, &parent).await;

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
            vm.write(2..3, round_fill);
            vm.assert_matches_model();
            vm.merge().await;
            vm.assert_matches_model();
        }
    }
}

#[tokio::test]
async fn a_guest_can_be_paused_while_a_commit_ends() {
    let mut vm = Fixture::start(DiskBase::Image).await;
    // A large parent makes every merge a commit, because the smaller layer is the one that is copied.
    vm.write(0..60, PARENT_FILL);
    vm.snapshot(0).await;
    for round in 1..6_u8 {
        // Replace the snapshot with a newer one, and pause the guest repeatedly while the two are merged.
        vm.write(1..21, PARENT_FILL + round);
        vm.snapshot(round.into()).await;
        vm.delete_oldest_snapshot();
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
    vm.assert_matches_model();
}

/// What the random test does after each write.
enum Action {
    Snapshot,
    DeleteAndAbandonMerge,
    DeleteAndMerge,
    CrashQemu,
}

/// An action is repeated to make it more likely.
const WEIGHTED_ACTIONS: &[Action] = &[
    Action::Snapshot,
    Action::Snapshot,
    Action::Snapshot,
    Action::DeleteAndAbandonMerge,
    Action::DeleteAndAbandonMerge,
    Action::DeleteAndMerge,
    Action::DeleteAndMerge,
    Action::CrashQemu,
];

#[tokio::test]
async fn random_merges_keep_every_byte() {
    for seed in 1..=test_env::size(2_u64, 40) {
        // A linear congruential generator.
        let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut random = |bound: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            usize::try_from(state >> 33).unwrap() % bound
        };
        let base = if seed % 2 == 0 {
            DiskBase::Image
        } else {
            DiskBase::Empty
        };
        let mut vm = Fixture::start(base).await;
        // Each step writes and then takes a random action. The step's number is also the byte that it writes,
        // so it starts above `IMAGE_FILL`. By step 36, the first two seeds have taken every kind of action.
        for step in 2..=test_env::size(36_u8, 49) {
            // Most writes are small, but some are large enough to reverse the direction of a merge.
            let block_count = [1, 1, 4, 40][random(4)];
            let action_index = random(WEIGHTED_ACTIONS.len());
            println!("seed {seed}, step {step}, action {action_index}");
            let first_block = random(BLOCKS - block_count);
            let is_trim = random(4) == 0;
            let fill = if is_trim { TRIM } else { step };
            vm.write(first_block..first_block + block_count, fill);

            match WEIGHTED_ACTIONS[action_index] {
                Action::Snapshot => vm.snapshot(step.into()).await,
                Action::DeleteAndAbandonMerge | Action::DeleteAndMerge if vm.snapshots.is_empty() => {}
                Action::DeleteAndAbandonMerge => {
                    vm.delete_snapshot(random(vm.snapshots.len()));
                    vm.begin_and_abandon_merge().await;
                }
                Action::DeleteAndMerge => {
                    vm.delete_snapshot(random(vm.snapshots.len()));
                    vm.merge().await;
                    vm.assert_matches_model();
                }
                Action::CrashQemu => {
                    vm.kill().await;
                    let merges_offline = random(2) == 0;
                    if merges_offline {
                        merge_offline(&vm.disk).await;
                    }
                    vm.assert_matches_model();
                    vm.boot().await;
                }
            }
        }

        // Without snapshots, no frozen layer remains.
        while !vm.snapshots.is_empty() {
            vm.delete_oldest_snapshot();
        }
        vm.merge().await;
        vm.kill().await;
        vm.assert_matches_model();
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
    // `apply_until` cancels the step as soon as `qemu-img` has started. No child process may remain then.
    let error = disk
        .apply_until(&Step::Flatten, qemu_img_has_started)
        .await
        .unwrap_err();
    assert_eq!(children(), "", "{error}");
    assert_eq!(volume_file::size(&disk.active).await.unwrap(), Some(1 << 40));
}
