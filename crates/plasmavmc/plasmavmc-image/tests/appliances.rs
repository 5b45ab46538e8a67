//! Tests of importing CD images and OVA appliances.
//!
//! The fixture's directory starts with the bootable disk `disk.raw`. Each script writes the file `out`, which
//! is then imported. `assert_same_disk` compares the result with `disk.raw`.

use std::fs;

use plasmavmc_image::{DataDisk, Kind, Requirements};

use crate::support::{DISK_BYTES, Fixture};

/// An OVF descriptor in VMware's style. It has two deployment options, and lists its files in a different
/// order from its disks.
const VMWARE_OVF: &str = r#"<?xml version="1.0" encoding="UTF-8"?>
<Envelope xmlns="http://schemas.dmtf.org/ovf/envelope/1" xmlns:ovf="http://schemas.dmtf.org/ovf/envelope/1"
    xmlns:rasd="urn:rasd" xmlns:vmw="http://www.vmware.com/schema/ovf">
  <References><File ovf:id="f2" ovf:href="my%20data.vmdk"/><File ovf:id="f1" ovf:href="root.vmdk"/></References>
  <DiskSection>
    <Disk ovf:diskId="d2" ovf:fileRef="f2"/><Disk ovf:diskId="d1" ovf:fileRef="f1"/>
    <Disk ovf:diskId="d3" ovf:capacity="16" ovf:capacityAllocationUnits="byte * 2^20"/>
  </DiskSection>
  <DeploymentOptionSection>
    <Configuration ovf:id="large"/><Configuration ovf:id="small" ovf:default="true"/>
  </DeploymentOptionSection>
  <VirtualSystem ovf:id="vm">
    <OperatingSystemSection ovf:id="1" vmw:osType="windows9_64Guest"/>
    <VirtualHardwareSection>
      <Item ovf:configuration="small"><rasd:ResourceType>3</rasd:ResourceType><rasd:VirtualQuantity>2</rasd:VirtualQuantity></Item>
      <Item ovf:configuration="large"><rasd:ResourceType>3</rasd:ResourceType><rasd:VirtualQuantity>8</rasd:VirtualQuantity></Item>
      <Item><rasd:AllocationUnits>byte * 2^20</rasd:AllocationUnits><rasd:ResourceType>4</rasd:ResourceType>
        <rasd:VirtualQuantity>3072</rasd:VirtualQuantity></Item>
      <Item><rasd:HostResource>ovf:/disk/d1</rasd:HostResource><rasd:ResourceType>17</rasd:ResourceType></Item>
      <Item><rasd:HostResource>ovf:/disk/d2</rasd:HostResource><rasd:ResourceType>17</rasd:ResourceType></Item>
      <Item><rasd:HostResource>ovf:/disk/d3</rasd:HostResource><rasd:ResourceType>17</rasd:ResourceType></Item>
      <Item><rasd:ResourceSubType>vmware.vtpm</rasd:ResourceSubType><rasd:ResourceType>1</rasd:ResourceType></Item>
      <vmw:Config vmw:key="firmware" vmw:value="efi"/>
      <vmw:Config vmw:key="bootOptions.efiSecureBootEnabled" vmw:value="true"/>
    </VirtualHardwareSection>
  </VirtualSystem>
</Envelope>"#;

const VIRTUALBOX_OVF: &str = r#"<Envelope xmlns:ovf="urn:ovf" xmlns:rasd="urn:rasd" xmlns:sasd="urn:sasd" xmlns:vbox="urn:vbox">
  <References><File ovf:id="f1" ovf:href="root.vmdk"/></References>
  <DiskSection><Disk ovf:diskId="d1" ovf:fileRef="f1"/></DiskSection>
  <VirtualSystem>
    <OperatingSystemSection><Description>Debian_64</Description></OperatingSystemSection>
    <VirtualHardwareSection>
      <Item><rasd:AllocationUnits>MegaBytes</rasd:AllocationUnits><rasd:ResourceType>4</rasd:ResourceType>
        <rasd:VirtualQuantity>512</rasd:VirtualQuantity></Item>
      <StorageItem><sasd:HostResource>/disk/d1</sasd:HostResource><sasd:ResourceType>17</sasd:ResourceType></StorageItem>
    </VirtualHardwareSection>
    <vbox:Machine><Hardware><Firmware type="EFI"/></Hardware></vbox:Machine>
  </VirtualSystem>
</Envelope>"#;

const PACK_ONE_DISK: &str = "tar -cf out vm.ovf root.vmdk";
const PACK_TWO_DISKS: &str = "tar -cf out vm.ovf 'my data.vmdk' root.vmdk";

fn fixture_with_vmdks() -> Fixture {
    let fixture = Fixture::new();
    fixture.sh(
        "qemu-img convert -O vmdk -o subformat=streamOptimized disk.raw root.vmdk
         qemu-img create -q -f vmdk 'my data.vmdk' 8M",
    );
    fixture
}

#[test]
fn an_ova_imports_with_its_settings_and_all_disks() {
    let fixture = fixture_with_vmdks();

    // The same descriptor as plain UTF-8, as UTF-8 with a byte order mark and CRLF, and as UTF-16.
    let utf16 = "\u{feff}".encode_utf16().chain(VMWARE_OVF.encode_utf16());
    for bytes in [
        VMWARE_OVF.into(),
        format!("\u{feff}{}", VMWARE_OVF.replace('\n', "\r\n")).into(),
        utf16.flat_map(u16::to_le_bytes).collect::<Vec<u8>>(),
    ] {
        fs::write(fixture.path("vm.ovf"), bytes).unwrap();
        let prepared = fixture.assert_same_disk(PACK_TWO_DISKS);
        let expected = Requirements {
            vcpus: Some(2),
            memory_bytes: Some(3 << 30),
            uefi: true,
            secure_boot: true,
            tpm: true,
            windows: true,
        };
        assert_eq!(prepared.requirements, expected);
        assert_eq!(prepared.warnings, Vec::<String>::new());
        let [DataDisk::Image(data), DataDisk::Empty(empty_bytes)] = &prepared.data_disks[..] else {
            panic!("{:?}", prepared.data_disks);
        };
        assert_eq!(data.virtual_size_bytes, 8 << 20);
        assert_eq!(*empty_bytes, 16 << 20);
    }

    fs::write(fixture.path("vm.ovf"), VIRTUALBOX_OVF).unwrap();
    let expected = Requirements {
        memory_bytes: Some(512 << 20),
        uefi: true,
        ..Requirements::default()
    };
    assert_eq!(fixture.assert_same_disk(PACK_ONE_DISK).requirements, expected);
}

#[test]
fn an_unusable_descriptor_is_a_warning_with_one_disk_and_an_error_with_more() {
    let fixture = fixture_with_vmdks();
    // The `/>` in the attribute must not make these elements count as closed.
    let deeply_nested = format!("<Envelope><VirtualSystem>{}", "<a b='/>'>".repeat(50_000));
    for (text, expected_message) in [
        (VMWARE_OVF.replace("</Envelope>", ""), "not valid XML"),
        (
            VMWARE_OVF.replace("my%20data", "gone"),
            "`gone.vmdk` is not in the archive",
        ),
        (
            VMWARE_OVF.replace("3072", "lots"),
            "`lots` in `byte * 2^20` is not a size",
        ),
        (
            VMWARE_OVF.replace("</Envelope>", "<VirtualSystem/></Envelope>"),
            "describes 2 VMs",
        ),
        (deeply_nested, "nested more than"),
    ] {
        fs::write(fixture.path("vm.ovf"), text).unwrap();
        let prepared = fixture.import(PACK_ONE_DISK).unwrap();
        assert_eq!(prepared.virtual_size_bytes, DISK_BYTES);
        assert!(
            prepared.warnings.concat().contains(expected_message),
            "{prepared:?}"
        );
        fixture.assert_rejected(PACK_TWO_DISKS, expected_message);
    }
}

#[test]
fn cd_images_are_recognised_with_their_firmware() {
    let fixture = Fixture::new();
    // The CD has a boot image for BIOS and a FAT image for UEFI. The options below say which it boots from.
    fixture.sh(
        "mkdir cd; cp disk.raw cd/; head -c 2048 disk.raw > cd/bios.img; mformat -C -f 1440 -i cd/efi.img ::",
    );
    let bios = "-b bios.img -no-emul-boot";
    let efi = "-e efi.img -no-emul-boot";
    for (options, needs_uefi) in [
        (String::new(), false),
        (bios.to_owned(), false),
        (efi.to_owned(), true),
        (format!("-udf {bios} -eltorito-alt-boot {efi}"), false),
    ] {
        fixture.sh(&format!("genisoimage -quiet {options} -o cd.iso cd"));
        for script in ["cp cd.iso out", "gzip -1 < cd.iso > out"] {
            let prepared = fixture.import(script).unwrap();
            assert_eq!(prepared.kind, Kind::Iso, "{options}: {script}");
            assert_eq!(prepared.requirements.uefi, needs_uefi, "{options}: {script}");
            assert_eq!(prepared.warnings, Vec::<String>::new(), "{options}: {script}");
        }
    }
    fixture.assert_rejected("head -c 3000000 cd.iso > out", "its ISO 9660 file system needs");

    // With an MBR in its first sector, the CD can also boot as a disk.
    fixture.sh("dd if=disk.raw of=cd.iso count=1 conv=notrunc");
    assert_eq!(fixture.import("cp cd.iso out").unwrap().kind, Kind::HybridIso);
    assert_eq!(fixture.import("cp disk.raw out").unwrap().kind, Kind::Disk);
}

#[test]
fn chunks_are_joined_and_the_manifest_is_verified() {
    let fixture = fixture_with_vmdks();

    // Split `root.vmdk` into the three chunks `root.vmdk.000000000` to `root.vmdk.000000002`, and declare
    // them in the descriptor.
    let size = fs::metadata(fixture.path("root.vmdk")).unwrap().len();
    let chunk_size = size.div_ceil(3);
    let chunked = VIRTUALBOX_OVF.replace(
        "ovf:href",
        &format!("ovf:size='{size}' ovf:chunkSize='{chunk_size}' ovf:href"),
    );
    fs::write(fixture.path("vm.ovf"), chunked).unwrap();
    fixture.sh(&format!("split -d -a 9 -b {chunk_size} root.vmdk root.vmdk."));

    // The manifest `vm.mf` has the digests of the descriptor, the whole disk and each chunk.
    for digest in ["sha1sum --tag", "openssl sha256", "sha512sum --tag"] {
        fixture.assert_same_disk(&format!(
            "{digest} vm.ovf root.vmdk* > vm.mf; tar -cf out vm.ovf vm.mf root.vmdk.*"
        ));
    }

    // The middle chunk is missing, and then the last one.
    fixture.assert_rejected(
        "tar -cf out vm.ovf root.vmdk.*[02]",
        "`root.vmdk.000000001` is missing",
    );
    fixture.assert_rejected(
        "tar -cf out vm.ovf root.vmdk.*[01]",
        "`root.vmdk.000000002` is missing",
    );

    // A manifest with a weak digest, and one with a wrong digest of the joined disk.
    fixture.assert_rejected(
        "md5sum --tag vm.ovf > weak.mf; tar -cf out vm.ovf weak.mf root.vmdk.*",
        "is not a SHA1, SHA256 or SHA512 digest",
    );
    fixture.assert_rejected(
        "echo 'SHA256(root.vmdk)= 00' > joined.mf; tar -cf out vm.ovf joined.mf root.vmdk.*",
        "`root.vmdk` does not match its checksum",
    );

    // Without a declared size, only the manifest reveals that the last chunk is missing.
    fixture.assert_rejected(
        "sed \"s/ovf:size='[0-9]*' ovf:chunkSize/ovf:chunkSize/\" vm.ovf > sizeless.ovf; \
         tar -cf out sizeless.ovf vm.mf root.vmdk.*[01]",
        "`root.vmdk.000000002` is missing",
    );

    // Another disk has taken the place of the one in the manifest.
    fixture.assert_rejected(
        "cp 'my data.vmdk' root.vmdk; tar -cf out vm.ovf root.vmdk vm.mf",
        "`root.vmdk` does not match its checksum",
    );
}
