//! Tests that QEMU can read the output of the qcow2 writer.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use plasmavmc_image::{AlignedBuffer, Qcow2Writer};

fn qemu_img(directory: &Path, command: &str) {
    let output = Command::new("qemu-img")
        .args(command.split(' '))
        .current_dir(directory)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn an_overlay_hides_its_backing_file_with_data_and_with_zeros() {
    const CLUSTER_BYTES: u64 = 64 << 10;
    let dir = tempfile::tempdir().unwrap();
    let create =
        |name| Qcow2Writer::new(File::create(dir.path().join(name)).unwrap(), 5 * CLUSTER_BYTES).unwrap();
    // Returns one cluster for each byte of `fills`, filled with that byte.
    let clusters = |fills: &[u8]| {
        fills
            .iter()
            .map(|fill| vec![*fill; 64 << 10])
            .collect::<Vec<_>>()
            .concat()
    };

    let mut base = create("base");
    base.write(0, &clusters(&[1; 5])).unwrap();
    base.finish().unwrap();
    let mut overlay = create("overlay").backed_by("base".to_owned());
    overlay.write(CLUSTER_BYTES, &clusters(&[2, 0])).unwrap();
    overlay.write_zeros(4 * CLUSTER_BYTES, CLUSTER_BYTES).unwrap();
    overlay.finish().unwrap();

    std::fs::write(dir.path().join("expected"), clusters(&[1, 2, 0, 1, 0])).unwrap();
    qemu_img(dir.path(), "check overlay");
    qemu_img(dir.path(), "compare overlay expected");
}

#[test]
fn direct_and_cached_writes_mix_across_tables_and_holes() {
    const MIB: usize = 1 << 20;
    // An L2 table maps 512 MiB, so the second write spans two tables.
    const OFFSETS: [u64; 3] = [0, 510 << 20, 514 << 20];
    const SIZE_BYTES: u64 = (517 << 20) + 512;
    let dir = tempfile::tempdir().unwrap();
    let mut buffer = AlignedBuffer::new(4 * MIB);
    for (number, page) in buffer.chunks_mut(4096).enumerate() {
        page[..8].copy_from_slice(&(number as u64 + 1).to_be_bytes());
    }
    buffer[MIB..MIB + (128 << 10)].fill(0);

    let mut writer = Qcow2Writer::new(File::create(dir.path().join("disk")).unwrap(), SIZE_BYTES).unwrap();
    let expected = File::create(dir.path().join("expected")).unwrap();
    for offset in OFFSETS {
        let data = &buffer[..buffer.len().min((SIZE_BYTES - offset) as usize)];
        writer.write(offset, data).unwrap();
        expected.write_all_at(data, offset).unwrap();
    }
    writer.finish().unwrap();
    qemu_img(dir.path(), "check disk");
    qemu_img(dir.path(), "compare disk expected");
}
