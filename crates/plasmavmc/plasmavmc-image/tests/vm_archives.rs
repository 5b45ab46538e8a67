//! Tests of reading Proxmox backups (VMA) and writing OVA files.
//!
//! `read_vm` returns a VM's description and its parts: the data of each disk, the UEFI variables and the TPM
//! state. It reads the file as the CLI does if it gets a `Lookup`, and as a server does otherwise.

use std::fs::{self, File};

use md5::{Digest, Md5};
use plasmavmc_image::vm::{Description, Lookup, OvaWriter};
use serde_json::json;

use crate::support::{DISK_BYTES, Fixture};

fn write_at(bytes: &mut [u8], offset: usize, field: &[u8]) {
    bytes[offset..offset + field.len()].copy_from_slice(field);
}

/// Builds a VMA as `vma_spec.txt` describes it, and returns its header followed by its extents. The clusters
/// are out of order, as in the backup of a running guest.
fn build_vma(config: &str, disk: &[u8]) -> Vec<Vec<u8>> {
    const CLUSTERS_PER_EXTENT: usize = 59;
    let mut pieces = vec![build_header(config, disk)];
    let clusters: Vec<_> = disk.chunks(64 << 10).enumerate().rev().collect();
    pieces.extend(clusters.chunks(CLUSTERS_PER_EXTENT).map(build_extent));
    pieces
}

fn build_header(config: &str, disk: &[u8]) -> Vec<u8> {
    const BLOBS_START: u32 = 12_288;
    const BLOBS_BYTES: u32 = 512;
    const HEADER_BYTES: u32 = BLOBS_START + BLOBS_BYTES;
    const CONFIG_NAME_AT: usize = 2044;
    const CONFIG_DATA_AT: usize = 3068;
    // The entry of device 1, which follows the unused 32-byte entry of device 0.
    const DEVICE_NAME_AT: usize = 4096 + 32;
    const DEVICE_SIZE_AT: usize = 4096 + 40;
    const CHECKSUM_AT: usize = 32;
    const LAYOUT_AT: usize = 48;

    // The first blob starts at offset 1, because 0 marks an unused entry.
    let mut header = vec![0; BLOBS_START as usize + 1];
    // The magic, version 1, and the 16-byte UUID that each extent repeats.
    write_at(&mut header, 0, b"VMA\0\0\0\0\x01an archive's id!");
    for (pointer, blob) in [
        (CONFIG_NAME_AT, "qemu-server.conf\0"),
        (CONFIG_DATA_AT, config),
        (DEVICE_NAME_AT, "drive-virtio0\0"),
    ] {
        let offset = header.len() as u32 - BLOBS_START;
        write_at(&mut header, pointer, &offset.to_be_bytes());
        header.extend((blob.len() as u16).to_le_bytes());
        header.extend(blob.bytes());
    }
    header.resize(HEADER_BYTES as usize, 0);
    write_at(&mut header, DEVICE_SIZE_AT, &(disk.len() as u64).to_be_bytes());
    let layout = [BLOBS_START, BLOBS_BYTES, HEADER_BYTES].map(u32::to_be_bytes);
    write_at(&mut header, LAYOUT_AT, &layout.concat());
    let digest = Md5::digest(&header);
    write_at(&mut header, CHECKSUM_AT, &digest);
    header
}

/// Builds an extent from numbered clusters. Blocks of zeros are left out.
fn build_extent(clusters: &[(usize, &[u8])]) -> Vec<u8> {
    const HEADER_BYTES: usize = 512;
    const BLOCK_BYTES: usize = 4096;
    const BLOCK_COUNT_AT: usize = 6;
    const CHECKSUM_AT: usize = 24;
    const ENTRIES_AT: usize = 40;
    const DEVICE_ID: u64 = 1;

    let mut extent = vec![0; HEADER_BYTES];
    write_at(&mut extent, 0, b"VMAE\0\0\0\0an archive's id!");
    for (slot, (number, cluster)) in clusters.iter().enumerate() {
        let mut stored_blocks_mask = 0_u64;
        for (bit, block) in cluster.chunks(BLOCK_BYTES).enumerate() {
            if *block != [0; BLOCK_BYTES] {
                stored_blocks_mask |= 1 << bit;
                extent.extend(block);
            }
        }
        let entry = (stored_blocks_mask << 48) | (DEVICE_ID << 32) | *number as u64;
        write_at(&mut extent, ENTRIES_AT + 8 * slot, &entry.to_be_bytes());
    }
    let blocks = (extent.len() / BLOCK_BYTES) as u16;
    write_at(&mut extent, BLOCK_COUNT_AT, &blocks.to_be_bytes());
    let digest = Md5::digest(&extent[..HEADER_BYTES]);
    write_at(&mut extent, CHECKSUM_AT, &digest);
    extent
}

#[test]
fn a_proxmox_backup_is_extracted_completely_or_rejected() {
    let fixture = Fixture::new();
    let disk = fixture.read("disk.raw");
    // The disk that is excluded from the backup refers to an existing local file, which must not be read.
    let pieces = build_vma(
        &format!(
            "virtio0: local:vm-1-disk-0\nvirtio1: {},backup=0\n",
            fixture.path("disk.raw").display()
        ),
        &disk,
    );
    let archive = pieces.concat();
    fs::write(fixture.path("vma"), &archive).unwrap();

    // With every compression, the archive is read in full, and is rejected once it lacks its last two bytes.
    for packer in ["cat", "zstd", "gzip", "lzop"] {
        fixture.sh(&format!("{packer} < vma > out"));
        for lookup in [Some(&Lookup::default()), None] {
            let (vm, parts) = fixture.read_vm("out", lookup).unwrap();
            assert!(vm.disks.len() == 1 && parts[0] == disk, "{packer}");
            assert_eq!(
                vm.warnings,
                [
                    "not kept: `backup=0` of virtio1",
                    "not kept: disk virtio1, which was excluded from the backup"
                ]
            );
        }
        fixture.sh("truncate -s -2 out");
        fixture.assert_vm_rejected("out", "truncated or damaged");
    }

    // An extent is missing or repeated, or a header is damaged.
    let corrupted_at = |offset: usize| [&archive[..offset], b"?", &archive[offset + 1..]].concat();
    for (bytes, expected_message) in [
        // The header and the first extent, which has 59 of the 64 clusters.
        (pieces[..2].concat(), "5 clusters of `drive-virtio0` are missing"),
        // The whole archive, and the second extent again.
        ([&archive[..], &pieces[2]].concat(), "is repeated"),
        // The archive's header ends at byte 12 800, where the first extent begins.
        (corrupted_at(12_320), "checksum of its header"),
        (corrupted_at(12_900), "header of an extent"),
        (archive[..100].to_vec(), "checksum of its header"),
    ] {
        fs::write(fixture.path("out"), bytes).unwrap();
        fixture.assert_vm_rejected("out", expected_message);
    }
}

#[test]
fn an_exported_ova_is_read_by_other_tools_and_imports_as_the_same_vm() {
    let fixture = Fixture::new();
    // The second disk's first 32 MiB, which one vmdk grain table covers, are all zeros. The disk also ends in
    // the middle of a 64 KiB grain.
    let large = [vec![0; 33 << 20], vec![9; 512]].concat();
    // The VM's parts: the three disks, the UEFI variables and the TPM state.
    let contents = [
        fixture.read("disk.raw"),
        large,
        vec![0; 512],
        fixture.read("/usr/share/OVMF/OVMF_VARS_4M.fd"),
        Vec::new(),
    ];
    // Indexes into `contents`.
    let disk1 = 0;
    let disk2 = 1;
    let uefi_variables = 3;
    let vm: Description = serde_json::from_value(json!({
        "name": "web", "vcpus": 2, "memory_bytes": 1 << 30, "uefi": true, "uuid": "7b10d7af-b932-4c66-b2c3-3996152ec465",
        "disks": [
            {"name": "disk1", "bus": "scsi", "serial": "<a&\"b>", "size_bytes": DISK_BYTES},
            {"name": "disk2", "bus": "virtio", "size_bytes": contents[disk2].len(),
             "options": {"boot_index": 2, "max_iops": 100, "max_bytes_per_second": 1 << 20}},
            {"name": "disk3", "bus": "sata", "size_bytes": 512},
        ],
        "nics": [{"name": "nic1", "model": "virtio", "mac": "52:54:00:00:00:01", "network": "lan",
            "options": {"pci_address": "00:12.0", "boot_index": 3, "mtu": 9000, "ingress_bits_per_second": 64_000, "egress_bits_per_second": 128_000}}],
        "options": {"chipset": "i440fx"},
        "uefi_variables_bytes": contents[uefi_variables].len(),
    }))
    .unwrap();

    // Export the VM. The third disk receives no data.
    let mut writer = OvaWriter::new(File::create(fixture.path("web.ova")).unwrap(), vm.clone());
    for index in [disk1, disk2, uefi_variables] {
        writer.write(vm.parts()[index].start, &contents[index]).unwrap();
    }
    writer.finish().unwrap();

    // Other tools agree: the descriptor is the first member, the manifest matches, and QEMU reads the disk.
    fixture.sh("[ $(tar -tf web.ova | head -n 1) = web.ovf ]");
    fixture.sh("tar -xf web.ova; sha256sum --strict -c web.mf");
    fixture.sh("qemu-img compare disk.raw web-disk1.vmdk");

    // Import it as a server does, and as the CLI does.
    let server_lookup = None;
    let cli_lookup = Some(&Lookup::default());
    for (file, lookup) in [
        ("web.ova", server_lookup),
        ("web.ova", cli_lookup),
        ("web.ovf", cli_lookup),
    ] {
        let (imported, parts) = fixture.read_vm(file, lookup).unwrap();
        assert_eq!(imported, vm);
        assert!(parts == contents, "{file}");
    }

    // Replace a disk with one that refers to another file. The unpacked package fails on its manifest. The
    // archive `out` has no manifest, so it fails on the backing file.
    fixture.sh("qemu-img create -f qcow2 -F raw -b $PWD/disk.raw web-disk1.vmdk; tar -cf out web.ovf web-*");
    fixture.assert_vm_rejected("web.ovf", "`web-disk1.vmdk` does not match its checksum");
    for lookup in [server_lookup, cli_lookup] {
        let error = fixture.read_vm("out", lookup).map(drop).unwrap_err();
        assert_eq!(
            error.to_string(),
            "`web-disk1.vmdk`: the qcow2 image names a backing file"
        );
    }
}
