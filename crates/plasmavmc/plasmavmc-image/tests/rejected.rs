//! Tests that anything other than a complete, self-contained disk is rejected with a message that identifies
//! the file.
//!
//! The fixture's directory starts with the bootable disk `disk.raw`. Each script writes the file `out`, which
//! is then imported. Other files stay for the later scripts of the same test.

use std::fs;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::support::{FORMATS, Fixture};

/// Prefixes a script with a label that shows up in failure messages. The shell's `:` ignores its arguments.
fn labelled(label: &str, script: &str) -> String {
    format!(": {label}; {script}")
}

#[test]
fn non_disk_files_are_rejected_with_their_type() {
    let fixture = Fixture::new();
    for (script, expected) in [
        (": > out", "the file is empty"),
        (
            "echo '<!DOCTYPE html><title>404</title>' > out",
            "the file is an HTML page",
        ),
        // A byte order mark and an empty line precede the HTML.
        (
            "printf '\\357\\273\\277\\r\\n<HTML>' | gzip > out",
            "the content of the gzip file is an HTML page",
        ),
        (
            "echo '<?xml version=\"1.0\"?><Error/>' > out",
            "an XML or HTML document",
        ),
        ("echo '{\"error\": 404}' > out", "JSON text"),
        ("echo '404: Not Found' > out", "plain text"),
        (
            "echo 'version https://git-lfs.github.com/spec/v1' > out",
            "a Git LFS pointer",
        ),
        ("cp /bin/sh out", "an ELF program"),
        // The signature of a 7z archive.
        ("printf '7z\\274\\257\\047\\034' > out", "a 7z archive"),
        ("truncate -s 1M out", "blank at its start"),
        // The disk ends in 20 000 pseudo-random bytes.
        ("tail -c 20000 disk.raw > out", "data of no known format"),
        (
            "echo hello > README; tar -cf out README",
            "no disk image, only `README` (plain text)",
        ),
        (
            "cp disk.raw b; tar -cf out disk.raw b",
            "holds 2 disks: `disk.raw` (raw), `b` (raw)",
        ),
        // `b` is the copy of the disk from the previous case.
        ("gzip -k b; tar -cf out disk.raw b.gz", "holds 2 disks"),
        ("zip -q -P password - disk.raw > out", "the zip file is encrypted"),
    ] {
        fixture.assert_rejected(script, expected);
    }
}

#[test]
fn a_truncated_file_of_any_format_is_rejected() {
    let fixture = Fixture::new();
    let packing_scripts = [
        "cp disk.raw out",
        "xz < disk.raw > out",
        "gzip < disk.raw > out",
        "zstd < disk.raw > out",
        "bzip2 < disk.raw > out",
        "zip -q - disk.raw > out",
        // `-b 1` keeps tar from padding the archive to 10 KiB, and `-S` stores the disk as a sparse file.
        "tar -b 1 -cf out disk.raw",
        "tar -b 1 -Scf out disk.raw",
        "tar -b 1 --format=posix -Scf out disk.raw",
    ];
    let conversion_scripts = FORMATS.iter().map(|(_, script)| *script);
    for script in conversion_scripts.chain(packing_scripts) {
        fixture.sh(&format!("rm -f out; {script}; mv out whole"));
        let bytes = fs::read(fixture.path("whole")).unwrap();
        // Some writers pad their files with zeros. Losing the padding is harmless, so measure up to the last
        // non-zero byte.
        let size = bytes.iter().rposition(|byte| *byte != 0).unwrap();
        let in_header = 600;
        let in_data = size * 4 / 10;
        let near_the_end = size - 1100;
        // A quick test run makes only the first three cuts. A thorough one also cuts elsewhere in the data.
        let lengths = [in_header, in_data, near_the_end, size / 10, size * 9 / 10];
        let cut_count = test_env::size(3, lengths.len());
        for length in lengths.into_iter().take(cut_count) {
            let cut = format!("head -c {length} whole > out");
            fixture.assert_rejected(&labelled(script, &cut), "truncated");
        }
    }
}

#[test]
fn corruption_in_a_compressed_file_is_detected() {
    let fixture = Fixture::new();
    for packer in ["xz", "gzip", "zstd", "bzip2", "zip -q - disk.raw"] {
        fixture.sh(&format!("{packer} < disk.raw > packed"));
        let offset_in_data = 10_000;
        fixture.patch("packed", offset_in_data, b"changed");
        fixture.assert_rejected(&labelled(packer, "cp packed out"), "damaged");
    }
}

#[test]
fn images_that_refer_to_other_files_are_rejected() {
    let fixture = Fixture::new();
    fixture.sh("qemu-img convert -O vmdk disk.raw base.vmdk");
    for (script, expected) in [
        (
            "qemu-img create -f qcow2 -F raw -b $PWD/disk.raw out",
            "names a backing file",
        ),
        (
            "qemu-img create -f qcow2 -F raw -b $PWD/disk.raw a; xz < a > out",
            "names a backing file",
        ),
        (
            "qemu-img create -f qcow2 -o data_file=$PWD/data out 1M",
            "keeps its data in another file",
        ),
        (
            "qemu-img create -f qed -F raw -b $PWD/disk.raw out",
            "names a backing file",
        ),
        (
            "qemu-img create -f vmdk -F vmdk -b $PWD/base.vmdk out",
            "needs its parent disk",
        ),
        (
            "qemu-img create -f vmdk -o subformat=monolithicFlat out 1M",
            "a vmdk descriptor",
        ),
        (
            "qemu-img create -f vmdk -o subformat=twoGbMaxExtentSparse s.vmdk 1M; cp s-s001.vmdk out",
            "split over several files",
        ),
    ] {
        fixture.assert_rejected(script, expected);
    }
    check_patched_headers_are_rejected(&fixture);
}

/// Checks the references to other files that QEMU cannot create, by patching one header field of a new image.
fn check_patched_headers_are_rejected(fixture: &Fixture) {
    const VMDK_CAPACITY_AT: u64 = 12;
    const ZERO_CAPACITY: &[u8] = &[0; 8];
    const VPC_DISK_TYPE_AT: u64 = 63;
    const VDI_DISK_TYPE_AT: u64 = 0x4c;
    const DIFFERENCING: &[u8] = &[4];
    // The file parameters are 64 KiB into the metadata region, which starts at 3 MiB.
    const VHDX_FILE_PARAMETERS_AT: u64 = (3 << 20) + (64 << 10);
    const VHDX_FLAGS_AT: u64 = VHDX_FILE_PARAMETERS_AT + 4;
    const HAS_PARENT: &[u8] = &[2];

    for (format, offset, bytes, expected) in [
        (
            "vmdk",
            VMDK_CAPACITY_AT,
            ZERO_CAPACITY,
            "a descriptor whose data is in other files",
        ),
        ("vpc", VPC_DISK_TYPE_AT, DIFFERENCING, "needs its parent disk"),
        ("vdi", VDI_DISK_TYPE_AT, DIFFERENCING, "needs its parent disk"),
        ("vhdx", VHDX_FLAGS_AT, HAS_PARENT, "needs its parent disk"),
    ] {
        fixture.sh(&format!("rm -f child; qemu-img create -f {format} child 1M"));
        fixture.patch("child", offset, bytes);
        fixture.assert_rejected(&labelled(format, "cp child out"), expected);
    }
}

#[test]
fn limits_and_cancellation_are_enforced() {
    let mut fixture = Fixture::new();

    // The fixture allows disks of up to 1 GiB.
    for format in ["qcow2", "vmdk"] {
        fixture.assert_rejected(
            &format!("qemu-img create -f {format} out 2G"),
            "disk of 2147483648 bytes is larger than 1073741824 bytes",
        );
    }
    fixture.assert_rejected(
        "gzip < disk.raw | gzip | gzip | gzip | gzip > out",
        "more than 4 layers",
    );
    fixture.assert_rejected(
        "mkdir d; (cd d; touch $(seq 1000)); tar -cf out d",
        "more than 1000 entries",
    );
    // A small archive holds a sparse file of 1 TiB, first in GNU format and then in POSIX format.
    for script in [
        "truncate -s 1T huge; tar -Scf out huge",
        "tar --format=posix -Scf out huge",
    ] {
        fixture.assert_rejected(script, "larger than 1073741824 bytes");
    }

    // The unpacked or converted data exceeds the file limit.
    fixture.limits.max_file_bytes = 300_000;
    for script in [
        "gzip < disk.raw > out",
        "zip -q - disk.raw > out",
        // Two members of 200 000 bytes, which exceed the limit only together.
        "yes | head -c 200000 | tee a > b; tar -Scf out a b",
        "qemu-img convert -O vmdk -o subformat=streamOptimized disk.raw out",
    ] {
        fixture.assert_rejected(script, "larger than 300000 bytes");
    }

    fixture.limits.timeout = Duration::ZERO;
    fixture.assert_rejected("gzip < disk.raw > out", "took longer than 0 seconds");
    fixture.cancelled.store(true, Ordering::Relaxed);
    fixture.assert_rejected("qemu-img convert -O vmdk disk.raw out", "cancelled");
}

#[test]
fn only_local_files_in_the_disks_own_directory_are_flattened() {
    let fixture = Fixture::new();
    // The disk to flatten is `vm/top`, an overlay on `backing`. Only `vm/disk.raw` is an acceptable backing
    // file.
    fixture.sh("mkdir vm vm-other");
    fixture.sh("cp disk.raw vm");
    fixture.sh("cp disk.raw vm-other");
    fixture.sh("ln -s ../disk.raw vm/link");
    fixture.sh("mkdir vm/directory");
    let flatten = |backing: &str, format: &str| {
        fixture.sh(&format!(
            "rm -f vm/top; qemu-img create -u -f qcow2 -F {format} -b {backing} vm/top 4M"
        ));
        plasmavmc_image::flatten(&fixture.path("vm/top"), &fixture.path("flat"))
    };
    // `vm/middle` is in the right directory, but its own backing file is not.
    fixture.sh("qemu-img create -f qcow2 -F raw -b ../disk.raw vm/middle");
    for (backing, format, expected) in [
        ("../vm-other/disk.raw", "raw", "outside the source's directory"),
        ("link", "raw", "outside the source's directory"),
        ("middle", "qcow2", "outside the source's directory"),
        ("directory", "raw", "neither a regular file nor a block device"),
        ("file:disk.raw", "raw", "not a local file"),
    ] {
        let error = flatten(backing, format).unwrap_err().to_string();
        assert!(error.contains(expected), "{backing}: {error}");
        assert!(!fixture.path("flat").exists(), "{backing}");
    }
    flatten("disk.raw", "raw").unwrap();
}
