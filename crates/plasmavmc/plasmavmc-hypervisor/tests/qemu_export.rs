//! Tests disk exports from a real QEMU: they are point-in-time, stay incremental across a snapshot and a clean
//! restart, and are cleaned up after an agent restart.
//!
//! An export reads a disk in fixed-size *chunks*. It leaves a named *checkpoint* in QEMU, from which changes
//! are tracked, so that a later export can skip the unchanged chunks.
//!
//! No guest OS runs. The test writes to the volume's device through the monitor.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use plasmavmc_hypervisor::export::{
    CHUNK_BYTES, Checkpoint, CheckpointOwner, DiskReader, ExportDisk, Extent, SavedCheckpoints,
};
use plasmavmc_hypervisor::kvm::layers::{self, LayeredDisk};
use plasmavmc_hypervisor::kvm::volume_file;
use plasmavmc_hypervisor::{
    Accelerator, AcceleratorKind, AdoptOutcome, DiskId, DiskSpec, Hypervisor, KvmBackend, Machine,
    MachineSpec, RunState, VolumeDisk,
};
use serde_json::json;

use self::Chunk::{Data, Unchanged, Zero};
use crate::qemu_volumes::spec;
use crate::{monitor, sweep};

const CHUNK: u64 = CHUNK_BYTES as u64;
const MIB: u64 = 1 << 20;
/// The volume has six whole chunks and a partial one, which ends within a cluster.
const VOLUME_BYTES: u64 = 6 * CHUNK + MIB + 512;
const VOLUME_ID: &str = "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d";

// The outcomes that an export is finished with.
const COMPLETE: bool = true;
const INCOMPLETE: bool = false;

/// What an export reports for one chunk.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Chunk {
    /// Data that starts with this letter.
    Data(char),
    Zero,
    Unchanged,
}

/// Reads an export to its end, and returns one entry for each chunk of the disk.
async fn chunks(reader: &mut DiskReader) -> Vec<Chunk> {
    let mut chunks = Vec::new();
    while let Some((offset, extent)) = reader.next().await.unwrap() {
        assert_eq!(offset, chunks.len() as u64 * CHUNK);
        let (chunk, bytes) = match extent {
            Extent::Data(data) => (Data(char::from(data[0])), data.len() as u64),
            Extent::Zero(bytes) => (Zero, bytes),
            Extent::Unchanged(bytes) => (Unchanged, bytes),
        };
        // An extent may span several chunks.
        for _ in 0..bytes.div_ceil(CHUNK) {
            chunks.push(chunk);
        }
    }
    chunks
}

/// A VM with a root disk and one volume, which is in a pool of its own.
struct Fixture {
    backend: KvmBackend,
    spec: MachineSpec,
    volume: LayeredDisk,
    machine: Option<Box<dyn Machine>>,
    _cleanup: sweep::ProcessCleanup,
    dir: tempfile::TempDir,
}

fn checkpoint(name: &str, since: &str) -> Checkpoint {
    Checkpoint {
        granularity_bytes: CHUNK_BYTES,
        series: "target".to_owned(),
        name: name.to_owned(),
        since: Some(since.to_owned()),
    }
}

impl Fixture {
    /// Starts the VM. Returns `None` if the test must be skipped.
    async fn new() -> Option<Self> {
        if Command::new("qemu-system-x86_64")
            .arg("--version")
            .output()
            .is_err()
        {
            test_env::skip("needs `qemu-system-x86_64`");
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        let accelerator = Accelerator {
            kind: AcceleratorKind::Tcg,
            reason: "test".to_owned(),
        };
        let disk = VolumeDisk {
            id: DiskId::try_from(VOLUME_ID.to_owned()).unwrap(),
            path: dir.path().join("pool").join(VOLUME_ID).join("disk.qcow2"),
            rbd: None,
            serial: None,
        };
        let volume = LayeredDisk {
            volume: Some(disk.id.clone()),
            active: disk.path.clone(),
        };
        volume.create_dir().unwrap();
        volume_file::create(&disk.path, VOLUME_BYTES, None).await.unwrap();
        let mut spec = spec("export", Path::new(""), vec![disk]);
        spec.disk = DiskSpec::empty(CHUNK);
        let mut fixture = Self {
            backend: KvmBackend::new(&dir.path().join("vms"), accelerator).unwrap(),
            spec,
            volume,
            machine: None,
            _cleanup: sweep::ProcessCleanup(dir.path().to_owned()),
            dir,
        };
        fixture.start().await;
        Some(fixture)
    }

    async fn start(&mut self) {
        self.machine = Some(self.backend.start(&self.spec).await.unwrap());
    }

    fn machine(&mut self) -> &mut dyn Machine {
        self.machine.as_deref_mut().unwrap()
    }

    /// Passes the machine's directory to `work`. The monitor accepts only one client, so the machine handle is
    /// dropped meanwhile and adopted again, as after a restart of the agent.
    async fn with_monitor<T>(&mut self, work: impl FnOnce(&Path) -> T) -> T {
        self.machine = None;
        let result = work(&self.backend.machine_dir(&self.spec.id));
        let AdoptOutcome::Running(machine) = self.backend.adopt(&self.spec.id).await.unwrap() else {
            panic!("the guest is gone");
        };
        self.machine = Some(machine);
        result
    }

    async fn volume_io(&mut self, commands: impl IntoIterator<Item = String>) {
        let commands = commands.into_iter().chain(["flush".to_owned()]);
        self.with_monitor(|dir| monitor::volume_io(dir, commands)).await;
    }

    /// Writes a letter to the start of each given chunk.
    async fn write(&mut self, letters: &[(u64, u8)]) {
        let write = |(chunk, letter): &(u64, u8)| format!("write -q -P {letter} {} 4096", chunk * CHUNK);
        self.volume_io(letters.iter().map(write)).await;
    }

    /// Fills whole chunks with a letter.
    async fn fill(&mut self, chunks: std::ops::Range<u64>, letter: u8) {
        let write = |chunk| format!("write -q -P {letter} {} {CHUNK}", chunk * CHUNK);
        self.volume_io(chunks.map(write)).await;
    }

    /// Exports the root disk and the volume, and returns the volume's reader.
    async fn export_with(&mut self, checkpoint: &Checkpoint) -> DiskReader {
        let root = self.backend.root_disk(&self.spec.id).unwrap();
        let disks = [&root, &self.volume].map(|disk| ExportDisk {
            volume: disk.volume.clone(),
            scratch_dir: disk.dir().to_owned(),
        });
        let export = self.machine().export().unwrap();
        export.prepare(&disks).await.unwrap();
        let mut readers = export.start(&disks, Some(checkpoint)).await.unwrap();
        // The readers are in the order of `disks`.
        readers.remove(1)
    }

    /// Creates the checkpoint `name`. The export is incremental if the checkpoint `since` exists.
    async fn export(&mut self, name: &str, since: &str) -> DiskReader {
        self.export_with(&checkpoint(name, since)).await
    }

    /// Ends the export. Its checkpoint is kept only if it is `complete`.
    async fn finish(&mut self, complete: bool) {
        self.machine().export().unwrap().finish(complete).await.unwrap();
    }

    async fn open_offline(&self) -> Result<DiskReader, plasmavmc_hypervisor::HypervisorError> {
        let graph = layers::blockdev("disk", &self.volume.active, None).unwrap();
        DiskReader::open(graph, self.dir.path()).await
    }

    /// Returns a path to the unlinked scratch file that QEMU has open in the volume's directory.
    fn scratch_file(&mut self) -> Option<PathBuf> {
        let descriptors = fs::read_dir(format!("/proc/{}/fd", self.machine().info().pid)).unwrap();
        let name = format!("{VOLUME_ID}/export.qcow2 (deleted)");
        let mut links = descriptors.map(|entry| entry.unwrap().path());
        links.find(|link| fs::read_link(link).is_ok_and(|file| file.ends_with(&name)))
    }

    /// Returns the number of whole chunks that the volume's scratch file holds.
    fn saved_chunks(&mut self) -> u64 {
        let file = self
            .scratch_file()
            .expect("no scratch file is in the volume's directory");
        fs::metadata(file).unwrap().blocks() * 512 / CHUNK
    }
}

#[tokio::test]
async fn exports_are_point_in_time_and_incremental_only_when_safe() {
    let Some(mut vm) = Fixture::new().await else {
        return;
    };
    vm.write(&[(1, b'a'), (3, b'b')]).await;

    // The first export is full, because no checkpoint is named `unknown`. It does not show the writes that
    // follow its start.
    let mut reader = vm.export("first", "unknown").await;
    vm.write(&[(1, b'c'), (6, b'd')]).await;
    assert_eq!(
        chunks(&mut reader).await,
        [Zero, Data('a'), Zero, Data('b'), Zero, Zero, Zero]
    );
    vm.finish(COMPLETE).await;

    // Change tracking since `first` survives a failed export, a snapshot, a backup to a file, and the merge
    // of the snapshot's layer.
    let _abandoned = vm.export("failed", "first").await;
    vm.finish(INCOMPLETE).await;
    let volume = vm.volume.clone();
    let layers = vm.machine().layers().unwrap();
    layers.freeze(std::slice::from_ref(&volume)).await.unwrap();
    export_in_another_series(&mut vm).await;
    vm.write(&[(4, b'e')]).await;
    crate::qemu_merges::merge_all(vm.machine(), &volume).await;
    let mut reader = vm.export("second", "first").await;
    assert_eq!(
        chunks(&mut reader).await,
        [
            Unchanged,
            Data('c'),
            Unchanged,
            Unchanged,
            Data('e'),
            Unchanged,
            Data('d')
        ]
    );
    vm.finish(COMPLETE).await;

    // Simulate a crash of the node's agent during an export. The next agent removes the export and its
    // checkpoint, so an export that asks for the changes since that checkpoint is full.
    let _abandoned = vm.export("orphaned", "second").await;
    vm.with_monitor(|_| ()).await;
    vm.finish(INCOMPLETE).await;
    let mut reader = vm.export("third", "orphaned").await;
    assert_eq!(
        chunks(&mut reader).await,
        [Zero, Data('c'), Zero, Data('b'), Data('e'), Zero, Data('d')]
    );
    vm.finish(COMPLETE).await;

    check_offline_export(&mut vm).await;
    vm.backend.delete(&vm.spec.id).await.unwrap();
}

/// Completes an export as a backup to a file does. Its checkpoint belongs to another *series*, so it must not
/// affect the checkpoints that [`Fixture::export`] creates.
async fn export_in_another_series(vm: &mut Fixture) {
    let to_file = Checkpoint {
        series: "file".to_owned(),
        name: "file".to_owned(),
        since: None,
        granularity_bytes: 64 << 10,
    };
    vm.export_with(&to_file).await;
    vm.finish(COMPLETE).await;
}

/// An offline export is refused while QEMU runs, and then locks out writers itself.
async fn check_offline_export(vm: &mut Fixture) {
    let error = vm.open_offline().await.unwrap_err().to_string();
    assert!(error.contains("lock"), "{error}");
    vm.machine().end().await.unwrap();
    let mut reader = vm.open_offline().await.unwrap();
    assert_eq!(
        chunks(&mut reader).await,
        [Zero, Data('c'), Zero, Data('b'), Data('e'), Zero, Data('d')]
    );
    assert!(
        volume_file::grow(&vm.volume.active, 8 * CHUNK).await.is_err(),
        "the volume was resized while a reader had it open"
    );
    drop(reader);
    volume_file::grow(&vm.volume.active, 8 * CHUNK).await.unwrap();
}

#[tokio::test]
async fn only_old_data_that_is_still_to_be_read_is_saved_beside_the_disk() {
    let Some(mut vm) = Fixture::new().await else {
        return;
    };
    vm.fill(0..6, b'a').await;

    // Old data is freed when it has been read, and is not saved again.
    let mut reader = vm.export("first", "unknown").await;
    vm.fill(0..3, b'b').await;
    assert_eq!(vm.saved_chunks(), 3);
    assert_eq!(chunks(&mut reader).await[..6], [Data('a'); 6]);
    assert_eq!(vm.saved_chunks(), 0);
    vm.fill(3..4, b'b').await;
    assert_eq!(vm.saved_chunks(), 0);
    vm.finish(COMPLETE).await;
    assert_eq!(vm.scratch_file(), None);

    // An incremental export saves only the four changed chunks. A clean chunk that is zeroed meanwhile
    // still counts as unchanged.
    let mut reader = vm.export("second", "first").await;
    vm.fill(0..6, b'c').await;
    vm.volume_io([format!("discard -q {} {CHUNK}", 5 * CHUNK)]).await;
    assert_eq!(vm.saved_chunks(), 4);
    let read = chunks(&mut reader).await;
    assert_eq!(read[..4], [Data('b'); 4]);
    assert_eq!(read[4..], [Unchanged; 3]);
    vm.finish(COMPLETE).await;

    // QEMU drains its disks for a pause, which a reader that has stalled must not block.
    let mut reader = vm.export("third", "second").await;
    reader.seek(CHUNK + 1);
    assert_eq!(reader.next().await.unwrap().unwrap().0, CHUNK);
    vm.machine().pause().await.unwrap();

    // A reader whose export has ended early must not report the end of the disk.
    vm.finish(INCOMPLETE).await;
    let mut reader = vm.export("fourth", "second").await;
    vm.finish(INCOMPLETE).await;
    for _ in 0..2 {
        reader.next().await.unwrap_err();
    }
    vm.backend.delete(&vm.spec.id).await.unwrap();
}

#[tokio::test]
async fn an_export_of_the_previous_release_is_cleaned_up() {
    let Some(mut vm) = Fixture::new().await else {
        return;
    };
    vm.write(&[(1, b'a')]).await;
    vm.with_monitor(|dir| {
        let scratch = json!({ "driver": "null-co", "node-name": "export-0", "size": CHUNK });
        monitor::qmp(dir, "blockdev-add", scratch);
        let job = json!({
            "job-id": "export-0", "device": "root", "target": "export-0", "sync": "none", "auto-dismiss": false,
        });
        monitor::qmp(dir, "blockdev-backup", job);
        let address = json!({ "addr": { "type": "unix", "data": { "path": "export.sock" } } });
        monitor::qmp(dir, "nbd-server-start", address);
        let export = json!({ "type": "nbd", "id": "export-0", "node-name": "export-0" });
        monitor::qmp(dir, "block-export-add", export);
    })
    .await;

    let mut reader = vm.export("first", "unknown").await;
    assert_eq!(chunks(&mut reader).await[..2], [Zero, Data('a')]);
    vm.finish(COMPLETE).await;
    vm.backend.delete(&vm.spec.id).await.unwrap();
}

/// A copy of the volume that a series of exports keeps up to date, as a backup target does.
struct Backup {
    series: &'static str,
    granularity_bytes: u32,
    run_count: u32,
    bytes: Vec<u8>,
}

impl Backup {
    fn new(series: &'static str, granularity_bytes: u32) -> Self {
        Self {
            series,
            granularity_bytes,
            run_count: 0,
            bytes: Vec::new(),
        }
    }

    /// Exports the running or stopped VM, and checks every byte of the copy. Returns the number of data bytes
    /// that were read, or `None` if the export was full.
    async fn update(&mut self, vm: &mut Fixture) -> Option<u64> {
        self.run_count += 1;
        let checkpoint = Checkpoint {
            series: self.series.to_owned(),
            name: self.run_count.to_string(),
            since: Some((self.run_count - 1).to_string()),
            granularity_bytes: self.granularity_bytes,
        };
        let mut reader = match vm.machine {
            Some(_) => vm.export_with(&checkpoint).await,
            None => vm.export_stopped(&checkpoint).await,
        };
        let read_bytes = self.apply(&mut reader).await;
        if vm.machine.is_some() {
            vm.finish(COMPLETE).await;
        }
        assert!(self.bytes == vm.contents(), "the copy differs from the disk");
        reader.is_incremental().then_some(read_bytes)
    }

    async fn apply(&mut self, reader: &mut DiskReader) -> u64 {
        self.bytes.resize(reader.size_bytes().try_into().unwrap(), 0);
        let mut read_bytes = 0;
        while let Some((offset, extent)) = reader.next().await.unwrap() {
            let rest = &mut self.bytes[offset.try_into().unwrap()..];
            match extent {
                Extent::Data(data) => {
                    read_bytes += data.len() as u64;
                    rest[..data.len()].copy_from_slice(&data);
                }
                Extent::Zero(length) => rest[..length.try_into().unwrap()].fill(0),
                Extent::Unchanged(_) => {}
            }
        }
        read_bytes
    }
}

impl Fixture {
    async fn stop(&mut self) {
        let disks = [
            self.backend.root_disk(&self.spec.id).unwrap(),
            self.volume.clone(),
        ];
        let mut machine = self.machine.take().unwrap();
        machine.end_keeping_checkpoints(&disks).await.unwrap();
    }

    async fn export_stopped(&self, checkpoint: &Checkpoint) -> DiskReader {
        let owner = CheckpointOwner {
            vm: self.spec.id.clone(),
            epoch: self.spec.epoch,
        };
        let saved = SavedCheckpoints::of(&self.volume.active);
        let mut reader = self.open_offline().await.unwrap();
        reader
            .track_changes(&saved, &owner, checkpoint, self.dir.path())
            .await
            .unwrap();
        reader
    }

    /// Reads the volume's files with `qemu-img`.
    fn contents(&self) -> Vec<u8> {
        let raw = self.dir.path().join("contents.raw");
        let mut convert = Command::new("qemu-img");
        convert.args(["convert", "-U", "-f", "qcow2", "-O", "raw"]);
        assert!(
            convert
                .args([&self.volume.active, &raw])
                .status()
                .unwrap()
                .success()
        );
        fs::read(raw).unwrap()
    }

    /// Writes to the stopped VM's volume, in a cluster that is allocated, so that the file keeps its length.
    fn overwrite_offline(&self, letter: u8) {
        let mut write = Command::new("qemu-io");
        write.args(["-f", "qcow2", "-c", &format!("write -q -P {letter} {CHUNK} 512")]);
        assert!(write.arg(&self.volume.active).status().unwrap().success());
    }
}

#[tokio::test]
async fn checkpoints_survive_a_clean_restart_and_serve_a_stopped_vm() {
    const CLUSTER: u32 = 64 << 10;
    let Some(mut vm) = Fixture::new().await else {
        return;
    };
    let mut backup = Backup::new("backup", CHUNK_BYTES);
    let mut replica = Backup::new("replica", CLUSTER);
    vm.fill(0..6, b'a').await;
    assert_eq!(backup.update(&mut vm).await, None);
    assert_eq!(replica.update(&mut vm).await, None);

    // The writes before and after a restart count, also across a snapshot and an export that the stop cuts off.
    vm.write(&[(1, b'b')]).await;
    let volume = vm.volume.clone();
    let layers = vm.machine().layers().unwrap();
    layers.freeze(std::slice::from_ref(&volume)).await.unwrap();
    let _abandoned = vm.export("abandoned", "unknown").await;
    vm.stop().await;
    vm.start().await;
    assert_eq!(vm.machine().status().await.unwrap(), RunState::Running);
    vm.write(&[(2, b'c')]).await;
    assert_eq!(backup.update(&mut vm).await, Some(2 * CHUNK));

    // Backups of the stopped VM use the checkpoints and continue them.
    vm.write(&[(3, b'd')]).await;
    vm.stop().await;
    assert_eq!(backup.update(&mut vm).await, Some(CHUNK));
    assert_eq!(backup.update(&mut vm).await, Some(0));
    vm.start().await;
    vm.write(&[(4, b'e')]).await;
    assert_eq!(backup.update(&mut vm).await, Some(CHUNK));
    assert_eq!(replica.update(&mut vm).await, Some(4 * u64::from(CLUSTER)));
    vm.backend.delete(&vm.spec.id).await.unwrap();
}

/// What can happen to a stopped VM that its saved checkpoints do not record.
#[derive(Debug, Clone, Copy)]
enum Change {
    Write,
    Crash,
    OtherEpoch,
    DamagedBitmaps,
    Rollback,
    Resize,
}

#[tokio::test]
async fn a_change_that_the_checkpoints_may_have_missed_makes_the_next_export_full() {
    use Change::{Crash, DamagedBitmaps, OtherEpoch, Resize, Rollback, Write};
    let Some(mut vm) = Fixture::new().await else {
        return;
    };
    let mut backup = Backup::new("backup", CHUNK_BYTES);
    let volume = vm.volume.clone();
    let layers = vm.machine().layers().unwrap();
    let snapshot = layers
        .freeze(std::slice::from_ref(&volume))
        .await
        .unwrap()
        .remove(0);
    backup.update(&mut vm).await;

    for (change, letter) in [Write, Crash, OtherEpoch, DamagedBitmaps, Rollback, Resize]
        .into_iter()
        .zip(b'a'..)
    {
        vm.write(&[(1, letter)]).await;
        assert_eq!(backup.update(&mut vm).await, Some(CHUNK), "before {change:?}");
        vm.stop().await;
        match change {
            Write => vm.overwrite_offline(b'x'),
            Crash => {
                vm.start().await;
                vm.write(&[(2, b'x')]).await;
                let pid = Pid::from_raw(vm.machine().info().pid.try_into().unwrap());
                kill(pid, Signal::SIGKILL).unwrap();
                vm.stop().await;
            }
            OtherEpoch => vm.spec.epoch += 1,
            DamagedBitmaps => {
                let path = volume.dir().join("checkpoints.bitmaps");
                let mut bytes = fs::read(&path).unwrap();
                *bytes.last_mut().unwrap() ^= 1;
                fs::write(path, bytes).unwrap();
            }
            Rollback => volume.roll_back(&snapshot).await.unwrap(),
            Resize => volume_file::grow(&volume.active, 8 * CHUNK).await.unwrap(),
        }
        vm.start().await;
        assert_eq!(backup.update(&mut vm).await, None, "after {change:?}");
    }

    // An export of the stopped VM checks the same, and starts a new series.
    vm.write(&[(1, b'y')]).await;
    backup.update(&mut vm).await;
    vm.stop().await;
    vm.overwrite_offline(b'z');
    assert_eq!(backup.update(&mut vm).await, None);
    assert_eq!(backup.update(&mut vm).await, Some(0));
    vm.backend.delete(&vm.spec.id).await.unwrap();
}
