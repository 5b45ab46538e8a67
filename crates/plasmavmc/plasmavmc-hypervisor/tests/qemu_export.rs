//! Exports of a real guest's disks: one point in time, incremental across a snapshot, and cleaned up by a later owner.

use plasmavmc_hypervisor::export::{CHUNK_BYTES, Checkpoint, DiskReader, Extent};
use plasmavmc_hypervisor::kvm::layers::{self, LayeredDisk};
use plasmavmc_hypervisor::kvm::volume_file;
use plasmavmc_hypervisor::{
    Accelerator, AcceleratorKind, Adopted, DiskId, Hypervisor, KvmBackend, Machine, VolumeDisk,
};

use crate::qemu_volumes::spec;
use crate::shell::Shell;
use crate::{sweep, tiny};

const CHUNK: u64 = CHUNK_BYTES as u64;

/// One character for each chunk: its first byte, `0` for zeros or `=` for unchanged.
async fn chunks(reader: &mut DiskReader) -> String {
    let mut chunks = String::new();
    while let Some((offset, extent)) = reader.next().await.unwrap() {
        assert_eq!(offset, chunks.len() as u64 * CHUNK);
        let (letter, bytes) = match extent {
            Extent::Data(data) => (char::from(data[0]), data.len() as u64),
            Extent::Zero(bytes) => ('0', bytes),
            Extent::Unchanged(bytes) => ('=', bytes),
        };
        chunks.extend((0..bytes.div_ceil(CHUNK)).map(|_| letter));
    }
    chunks
}

async fn write(shell: &mut Shell, chunk: u64, letter: char) {
    let line = format!(
        "printf {letter} | dd of=/dev/vdb bs=4096 seek={} conv=fsync 2>/dev/null && echo ok",
        chunk * 1024
    );
    assert_eq!(shell.run(&line).await, "ok");
}

/// Exports the root disk and the volume, and returns the volume's reader.
async fn export(machine: &mut dyn Machine, volume: &DiskId, name: &str, since: &str) -> DiskReader {
    let disks = [None, Some(volume.clone())];
    let checkpoint = Checkpoint {
        granularity_bytes: CHUNK_BYTES,
        series: "target".to_owned(),
        name: name.to_owned(),
        since: Some(since.to_owned()),
    };
    let export = machine.export().unwrap();
    export.prepare(&disks).await.unwrap();
    export.start(&disks, Some(&checkpoint)).await.unwrap().remove(1)
}

async fn finish(machine: &mut dyn Machine, complete: bool) {
    machine.export().unwrap().finish(complete).await.unwrap();
}

#[tokio::test]
async fn exports_are_of_one_point_in_time_and_incremental_only_when_that_is_safe() {
    let image = match tiny::image() {
        Ok(image) => image,
        Err(reason) => return println!("SKIPPED: {reason}"),
    };
    let dir = tempfile::tempdir().unwrap();
    let _sweep = sweep::Sweep(dir.path().to_owned());
    let accelerator = Accelerator {
        kind: AcceleratorKind::Tcg,
        reason: "test".to_owned(),
    };
    let backend = KvmBackend::new(&dir.path().join("vms"), accelerator).unwrap();
    let id = DiskId::try_from("0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d".to_owned()).unwrap();
    std::fs::create_dir(dir.path().join("volume")).unwrap();
    let disk = VolumeDisk {
        id: id.clone(),
        path: dir.path().join("volume/disk.qcow2"),
        rbd: None,
        serial: None,
    };
    volume_file::make(&disk.path, 6 * CHUNK + (1 << 20), None)
        .await
        .unwrap();
    let spec = spec("export", &image, vec![disk.clone()]);
    let mut shell = Shell::open(backend.start(&spec).await.unwrap()).await;
    write(&mut shell, 1, 'a').await;
    write(&mut shell, 3, 'b').await;

    let mut reader = export(&mut *shell.machine, &id, "first", "unknown").await;
    write(&mut shell, 1, 'c').await;
    write(&mut shell, 6, 'd').await;
    assert_eq!(chunks(&mut reader).await, "0a0b000");
    finish(&mut *shell.machine, true).await;

    // Neither a failed export, nor a snapshot, nor its merge, nor a backup to a file loses a change.
    let _abandoned = export(&mut *shell.machine, &id, "failed", "first").await;
    finish(&mut *shell.machine, false).await;
    let layered = [LayeredDisk {
        volume: Some(id.clone()),
        active: disk.path.clone(),
    }];
    shell.machine.layers().unwrap().freeze(&layered).await.unwrap();
    let to_file = Checkpoint {
        series: "file".to_owned(),
        name: "file".to_owned(),
        since: None,
        granularity_bytes: 64 << 10,
    };
    let (disks, live) = ([Some(id.clone())], shell.machine.export().unwrap());
    live.prepare(&disks).await.unwrap();
    live.start(&disks, Some(&to_file)).await.unwrap();
    live.finish(true).await.unwrap();
    write(&mut shell, 4, 'e').await;
    crate::qemu_merges::merge_all(&mut *shell.machine, &layered[0]).await;
    let mut reader = export(&mut *shell.machine, &id, "second", "first").await;
    assert_eq!(chunks(&mut reader).await, "0c0=e0d");
    finish(&mut *shell.machine, true).await;

    // The owner dies. The next one removes the export with its checkpoint.
    let _abandoned = export(&mut *shell.machine, &id, "orphaned", "second").await;
    drop(shell);
    let Adopted::Running(mut machine) = backend.adopt(&spec.id).await.unwrap() else {
        panic!("the guest is gone");
    };
    finish(&mut *machine, false).await;
    let mut reader = export(&mut *machine, &id, "third", "orphaned").await;
    assert_eq!(chunks(&mut reader).await, "0c0be0d");
    finish(&mut *machine, true).await;

    let open = || DiskReader::open(layers::blockdev("disk", &disk.path, None).unwrap(), dir.path());
    let refused = open().await.unwrap_err().to_string();
    assert!(refused.contains("lock"), "{refused}");
    machine.end().await.unwrap();
    let mut reader = open().await.unwrap();
    assert_eq!(chunks(&mut reader).await, "0c0be0d");
    assert!(
        volume_file::grow(&disk.path, 8 * CHUNK).await.is_err(),
        "a writer got in"
    );
    drop(reader);
    volume_file::grow(&disk.path, 8 * CHUNK).await.unwrap();
    backend.delete(&spec.id).await.unwrap();
}
