//! Tests that every supported disk format, compression and archive format imports as the same disk.
//!
//! The fixture's directory starts with the bootable disk `disk.raw`. Each script writes the file `out`, which
//! is copied to `work/upload` and imported. `assert_same_disk` compares the result with `disk.raw`.

use std::fs;
use std::os::unix::fs::MetadataExt;

use plasmavmc_image::StoredFormat;

use crate::support::{FORMATS, Fixture};

#[test]
fn every_disk_format_imports_as_the_same_disk() {
    let fixture = Fixture::new();
    for (format, script) in FORMATS {
        let prepared = fixture.assert_same_disk(script);
        assert_eq!(prepared.layers, [format], "`{script}`");
        assert_eq!(prepared.format, StoredFormat::Qcow2);
        assert_eq!(prepared.warnings, Vec::<String>::new());
        // Only a qcow2 upload is stored without conversion.
        let is_stored_in_place = prepared.path == fixture.path("work/upload");
        assert_eq!(is_stored_in_place, format == "qcow2");
    }
    let raw = fixture.assert_same_disk("cp disk.raw out");
    assert_eq!(raw.format, StoredFormat::Raw);
    assert_eq!(raw.path, fixture.path("work/upload"));
}

#[test]
fn every_compression_and_archive_format_is_unpacked() {
    let fixture = Fixture::new();
    fixture.sh("qemu-img convert -O qcow2 disk.raw disk.qcow2
        qemu-img convert -O vmdk -o subformat=streamOptimized disk.raw disk.vmdk
        echo '<?xml version=\"1.0\"?><Envelope/>' > vm.ovf; sha256sum --tag vm.ovf > vm.mf
        head -c 300000 disk.qcow2 > one; tail -c +300001 disk.qcow2 > two");
    // Each script is listed with the formats that the import must remove, outermost first.
    for (script, layers) in [
        ("xz < disk.qcow2 > out", "xz qcow2"),
        (
            "xz -T2 --block-size=100000 --check=sha256 < disk.qcow2 > out",
            "xz qcow2",
        ),
        ("gzip < disk.raw > out", "gzip raw"),
        ("zstd < disk.qcow2 > out", "zstd qcow2"),
        ("bzip2 < disk.vmdk > out", "bzip2 vmdk"),
        // Concatenated streams, some with padding. `one` and `two` are the two parts of `disk.qcow2`.
        (
            "xz -c one > out; head -c 8 /dev/zero >> out; xz -c two >> out",
            "xz qcow2",
        ),
        (
            "gzip -c one two > out; head -c 9000 /dev/zero >> out",
            "gzip qcow2",
        ),
        ("bzip2 -c one two > out", "bzip2 qcow2"),
        ("zstd -c one two > out", "zstd qcow2"),
        ("pzstd -q -c disk.qcow2 > out", "zstd qcow2"),
        // A streamed zip file, and an uncompressed Zip64 file.
        ("zip -q - vm.mf disk.qcow2 | cat > out", "zip qcow2"),
        (
            "rm -f a.zip; zip -q -0 -fz a.zip disk.vmdk; mv a.zip out",
            "zip vmdk",
        ),
        ("tar --format=ustar -cf out vm.ovf disk.vmdk vm.mf", "tar vmdk"),
        (
            "gzip -k disk.vmdk; tar -cf out vm.ovf disk.vmdk.gz",
            "tar gzip vmdk",
        ),
        // Each of tar's encodings of a sparse file.
        ("tar --format=oldgnu -Sczf out disk.raw", "gzip tar raw"),
        ("tar --format=posix -ScJf out disk.raw", "xz tar raw"),
        (
            "tar --format=posix -S --sparse-version=0.1 -cf out disk.raw",
            "tar raw",
        ),
        (
            "tar --format=posix -S --sparse-version=0.0 -cf out disk.raw",
            "tar raw",
        ),
        // A link is ignored, and `../` in a name has no effect.
        (
            "ln -s disk.raw link; tar -cf out --transform 's,^,../,' link disk.qcow2",
            "tar qcow2",
        ),
        (
            "tar -czf a.tgz disk.vmdk; zip -q - a.tgz | zstd > out",
            "zstd zip gzip tar vmdk",
        ),
    ] {
        let prepared = fixture.assert_same_disk(script);
        assert_eq!(prepared.layers.join(" "), layers, "`{script}`");
        assert_eq!(prepared.format, StoredFormat::Qcow2);
        assert_eq!(prepared.warnings, Vec::<String>::new());
    }
}

#[test]
fn unpacked_zeros_take_no_space() {
    let fixture = Fixture::new();
    let prepared = fixture.assert_same_disk("gzip < disk.raw > out");
    let files = fs::read_dir(fixture.path("work")).unwrap();
    let used_bytes: u64 = files
        .map(|file| file.unwrap().metadata().unwrap().blocks() * 512)
        .sum();
    assert!(used_bytes < prepared.virtual_size_bytes / 2, "{used_bytes} bytes");
}

#[test]
fn declaring_raw_accepts_unknown_data_but_known_formats_are_still_detected() {
    let mut fixture = Fixture::new();
    fixture.declared_format = Some(StoredFormat::Raw);
    let data = fixture.import("printf abc > out").unwrap();
    assert_eq!(data.format, StoredFormat::Raw);
    // The three bytes are rounded up to one sector.
    assert_eq!(data.virtual_size_bytes, 512);
    let vmdk = fixture.assert_same_disk("qemu-img convert -O vmdk disk.raw out");
    assert_eq!(vmdk.layers, ["vmdk"]);
    fixture.assert_rejected("echo '<html>Not Found</html>' > out", "an HTML page");
    fixture.assert_rejected(
        "qemu-img convert -O qcow2 disk.raw out",
        "declared as raw but is qcow2",
    );

    fixture.declared_format = Some(StoredFormat::Qcow2);
    fixture.assert_rejected("cp disk.raw out", "declared as qcow2 but is raw");
    fixture.assert_same_disk("qemu-img convert -O qcow2 disk.raw a; gzip < a > out");
}

#[test]
fn a_gpt_disk_requires_uefi_unless_it_has_boot_code() {
    let fixture = Fixture::new();

    let mbr_partition_type_at = 450;
    let mbr_signature_at = 510;
    let gpt_header_at = 512;
    let gpt_entry_at = 1024;

    // Build a disk with a protective MBR that has no boot code, and a GPT with one EFI system partition.
    fixture.sh("truncate -s 4M uefi");
    fixture.patch("uefi", mbr_partition_type_at, b"\xee");
    // The MBR's signature is directly followed by that of the GPT header.
    fixture.patch("uefi", mbr_signature_at, b"\x55\xaaEFI PART");
    // The table is at sector 2, and has 128 entries of 128 bytes.
    fixture.patch(
        "uefi",
        gpt_header_at + 72,
        b"\x02\0\0\0\0\0\0\0\x80\0\0\0\x80\0\0\0",
    );
    // The first entry's type GUID and last sector.
    fixture.patch(
        "uefi",
        gpt_entry_at,
        b"\x28\x73\x2a\xc1\x1f\xf8\xd2\x11\xba\x4b\x00\xa0\xc9\x3e\xc9\x3b",
    );
    fixture.patch("uefi", gpt_entry_at + 40, &8000_u64.to_le_bytes());
    for script in ["cp uefi out", "qemu-img convert -O qcow2 uefi out"] {
        let prepared = fixture.import(script).unwrap();
        assert!(
            prepared.requirements.uefi && prepared.warnings.is_empty(),
            "{prepared:?}"
        );
    }
    // The partition ends with sector 8000, so the disk needs 8001 * 512 bytes.
    fixture.assert_rejected("head -c 3000000 uefi > out", "its partition table needs 4096512");

    // With boot code, the same disk no longer requires UEFI.
    fixture.patch("uefi", 0, b"\xeb\x63\x90");
    let bios_and_uefi = fixture.import("cp uefi out").unwrap();
    assert!(
        !bios_and_uefi.requirements.uefi && bios_and_uefi.warnings.is_empty(),
        "{bios_and_uefi:?}"
    );
}

#[test]
fn unbootable_disks_import_with_a_warning() {
    let fixture = Fixture::new();
    let assert_warns = |script: &str, expected: &str| {
        let warnings = fixture.import(script).unwrap().warnings;
        assert!(
            matches!(&warnings[..], [warning] if warning.contains(expected)),
            "`{script}`: {warnings:?}"
        );
    };

    // A bare file system gets a warning, but is rejected if it is truncated.
    fixture.sh("truncate -s 4M ext4; PATH=$PATH:/usr/sbin mkfs.ext4 -q ext4");
    assert_warns("cp ext4 out", "no BIOS boot code");
    fixture.assert_rejected(
        "head -c 3000000 ext4 > out",
        "its ext2/3/4 file system needs 4194304",
    );

    // A disk that was converted from a truncated file.
    assert_warns(
        "head -c 3000000 disk.raw > cut; qemu-img convert -O vdi cut out",
        "made from a truncated file",
    );
    // An archive with a large member that is not imported.
    assert_warns(
        "head -c 2000000 /dev/zero > blank; tar -cf out disk.raw blank",
        "not imported from the archive: `blank`",
    );
}

#[test]
fn holes_do_not_count_against_the_size_limit() {
    let mut fixture = Fixture::new();
    // The limit is a quarter of the disk's size, but more than the disk's data.
    fixture.limits.max_file_bytes = 1 << 20;
    for script in [
        "gzip < disk.raw > out",
        "qemu-img convert -O qcow2 -o preallocation=metadata disk.raw d; tar -Scf out d",
    ] {
        let prepared = fixture.assert_same_disk(script);
        assert!(prepared.path.metadata().unwrap().len() <= 1 << 20);
    }
}

#[test]
fn lzop_files_of_every_method_are_unpacked() {
    let fixture = Fixture::new();
    // The disk's random data does not compress, so add some data that does.
    fixture.sh("head -c 600000 /bin/bash | dd of=disk.raw seek=100 conv=notrunc");
    for options in ["-1", "-3", "-7 --crc32", "--no-checksum"] {
        fixture.assert_same_disk(&format!("lzop {options} -c disk.raw > out"));
    }
    fixture.assert_rejected(
        "lzop < disk.raw > out; echo wrong | dd of=out seek=9 conv=notrunc",
        "checksum of a block",
    );
    fixture.assert_rejected("lzop < disk.raw | head -c -4 > out", "it ends early");
}
