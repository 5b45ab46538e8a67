//! Tests disk exports from a running QEMU: they are point-in-time, stay incremental across a snapshot, and
//! are cleaned up after an agent restart.
//!
//! An export reads a disk in fixed-size *chunks*. It leaves a named *checkpoint* in QEMU, from which changes
//! are tracked, so that a later export can skip the unchanged chunks.
//!
//! No guest OS runs. The test writes to the volume's device through the monitor.

use std::path::Path;
use std::process::Command;

use plasmavmc_hypervisor::export::{CHUNK_BYTES, Checkpoint, DiskReader, Extent};
use plasmavmc_hypervisor::kvm::layers::{self, LayeredDisk};
use plasmavmc_hypervisor::kvm::volume_file;
use plasmavmc_hypervisor::{
    Accelerator, AcceleratorKind, AdoptOutcome, DiskId, DiskSpec, Hypervisor, KvmBackend, Machine, MachineId,
    VolumeDisk,
};

use self::Chunk::{Data, Unchanged, Zero};
use crate::qemu_volumes::spec;
use crate::{monitor, sweep};

const CHUNK: u64 = CHUNK_BYTES as u64;
/// How exports identify the root disk. Other disks are identified by their volume ID.
const ROOT_DISK: Option<DiskId> = None;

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

async fn adopt(backend: &KvmBackend, id: &MachineId) -> Box<dyn Machine> {
    let AdoptOutcome::Running(machine) = backend.adopt(id).await.unwrap() else {
        panic!("the guest is gone");
    };
    machine
}

/// Writes a letter to the start of each given chunk. The monitor accepts only one client, so the machine
/// handle is dropped for the write and adopted again.
async fn write(backend: &KvmBackend, machine: Box<dyn Machine>, letters: &[(u64, u8)]) -> Box<dyn Machine> {
    let id = machine.info().id.clone();
    drop(machine);
    let writes = letters
        .iter()
        .map(|(chunk, letter)| format!("write -q -P {letter} {} 4096", chunk * CHUNK));
    monitor::volume_io(&backend.machine_dir(&id), writes.chain(["flush".to_owned()]));
    adopt(backend, &id).await
}

/// Exports the root disk and the volume, and returns the volume's reader. The export creates the checkpoint
/// `name`. It is incremental if the checkpoint `since` exists, and full otherwise.
async fn export(machine: &mut dyn Machine, volume: &DiskId, name: &str, since: &str) -> DiskReader {
    let disks = [ROOT_DISK, Some(volume.clone())];
    let checkpoint = Checkpoint {
        granularity_bytes: CHUNK_BYTES,
        series: "target".to_owned(),
        name: name.to_owned(),
        since: Some(since.to_owned()),
    };
    let export = machine.export().unwrap();
    export.prepare(&disks).await.unwrap();
    let mut readers = export.start(&disks, Some(&checkpoint)).await.unwrap();
    // The readers are in the order of `disks`.
    readers.remove(1)
}

/// Ends the export. Its checkpoint is kept only if it is `complete`.
async fn finish(machine: &mut dyn Machine, complete: bool) {
    machine.export().unwrap().finish(complete).await.unwrap();
}

#[tokio::test]
async fn exports_are_point_in_time_and_incremental_only_when_safe() {
    if Command::new("qemu-system-x86_64")
        .arg("--version")
        .output()
        .is_err()
    {
        return test_env::skip("needs `qemu-system-x86_64`");
    }
    let dir = tempfile::tempdir().unwrap();
    let _cleanup = sweep::ProcessCleanup(dir.path().to_owned());
    let accelerator = Accelerator {
        kind: AcceleratorKind::Tcg,
        reason: "test".to_owned(),
    };
    let backend = KvmBackend::new(&dir.path().join("vms"), accelerator).unwrap();

    // The volume has six whole chunks and a partial one. Only chunks 1 and 3 get data at first.
    let id = DiskId::try_from("0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d".to_owned()).unwrap();
    std::fs::create_dir(dir.path().join("volume")).unwrap();
    let disk = VolumeDisk {
        id: id.clone(),
        path: dir.path().join("volume/disk.qcow2"),
        rbd: None,
        serial: None,
    };
    volume_file::create(&disk.path, 6 * CHUNK + (1 << 20), None)
        .await
        .unwrap();
    let mut spec = spec("export", Path::new(""), vec![disk.clone()]);
    spec.disk = DiskSpec::empty(CHUNK);
    let mut machine = backend.start(&spec).await.unwrap();
    machine = write(&backend, machine, &[(1, b'a'), (3, b'b')]).await;

    // The first export is full, because no checkpoint is named `unknown`. It does not show the writes that
    // follow its start.
    let mut reader = export(&mut *machine, &id, "first", "unknown").await;
    machine = write(&backend, machine, &[(1, b'c'), (6, b'd')]).await;
    assert_eq!(
        chunks(&mut reader).await,
        [Zero, Data('a'), Zero, Data('b'), Zero, Zero, Zero]
    );
    finish(&mut *machine, COMPLETE).await;

    // Change tracking since `first` survives a failed export, a snapshot, a backup to a file, and the merge
    // of the snapshot's layer.
    let _abandoned = export(&mut *machine, &id, "failed", "first").await;
    finish(&mut *machine, INCOMPLETE).await;
    let layered = LayeredDisk {
        volume: Some(id.clone()),
        active: disk.path.clone(),
    };
    machine
        .layers()
        .unwrap()
        .freeze(std::slice::from_ref(&layered))
        .await
        .unwrap();
    export_in_another_series(&mut machine, &id).await;
    machine = write(&backend, machine, &[(4, b'e')]).await;
    crate::qemu_merges::merge_all(&mut *machine, &layered).await;
    let mut reader = export(&mut *machine, &id, "second", "first").await;
    // Of the chunks with data, only chunk 3 has not changed since `first`.
    assert_eq!(
        chunks(&mut reader).await,
        [Zero, Data('c'), Zero, Unchanged, Data('e'), Zero, Data('d')]
    );
    finish(&mut *machine, COMPLETE).await;

    // Simulate a crash of the node's agent during an export. The next agent removes the export and its
    // checkpoint, so an export that asks for the changes since that checkpoint is full.
    let _abandoned = export(&mut *machine, &id, "orphaned", "second").await;
    drop(machine);
    let mut machine = adopt(&backend, &spec.id).await;
    finish(&mut *machine, INCOMPLETE).await;
    let mut reader = export(&mut *machine, &id, "third", "orphaned").await;
    assert_eq!(
        chunks(&mut reader).await,
        [Zero, Data('c'), Zero, Data('b'), Data('e'), Zero, Data('d')]
    );
    finish(&mut *machine, COMPLETE).await;

    let scratch_dir = dir.path();
    check_offline_export(&mut machine, &disk, scratch_dir).await;
    backend.delete(&spec.id).await.unwrap();
}

/// Completes an export as a backup to a file does. Its checkpoint belongs to another *series*, so it must not
/// affect the checkpoints that [`export`] creates.
async fn export_in_another_series(machine: &mut Box<dyn Machine>, id: &DiskId) {
    let to_file = Checkpoint {
        series: "file".to_owned(),
        name: "file".to_owned(),
        since: None,
        granularity_bytes: 64 << 10,
    };
    let disks = [Some(id.clone())];
    let live = machine.export().unwrap();
    live.prepare(&disks).await.unwrap();
    live.start(&disks, Some(&to_file)).await.unwrap();
    live.finish(COMPLETE).await.unwrap();
}

/// An offline export is refused while QEMU runs, and then locks out writers itself.
async fn check_offline_export(machine: &mut Box<dyn Machine>, disk: &VolumeDisk, scratch_dir: &Path) {
    let open = || DiskReader::open(layers::blockdev("disk", &disk.path, None).unwrap(), scratch_dir);
    let error = open().await.unwrap_err().to_string();
    assert!(error.contains("lock"), "{error}");
    machine.end().await.unwrap();
    let mut reader = open().await.unwrap();
    assert_eq!(
        chunks(&mut reader).await,
        [Zero, Data('c'), Zero, Data('b'), Data('e'), Zero, Data('d')]
    );
    assert!(
        volume_file::grow(&disk.path, 8 * CHUNK).await.is_err(),
        "the volume was resized while a reader had it open"
    );
    drop(reader);
    volume_file::grow(&disk.path, 8 * CHUNK).await.unwrap();
}
