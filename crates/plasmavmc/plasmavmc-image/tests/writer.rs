//! Tests that QEMU can read the output of the qcow2 writer.

use std::fs::File;
use std::process::Command;

use plasmavmc_image::Qcow2Writer;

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
    for command in ["check overlay", "compare overlay expected"] {
        let output = Command::new("qemu-img")
            .args(command.split(' '))
            .current_dir(&dir)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}
