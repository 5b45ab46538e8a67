//! Tests of importing Proxmox, libvirt and VMware configurations and the files that they refer to.
//!
//! The fixture's directory starts with the 4 MiB disk `disk.raw`. Reading a VM returns its description and
//! its parts: the data of each disk, the UEFI variables and the TPM state.

use std::fs;

use plasmavmc_image::vm::{Description, Lookup};

use crate::support::{FORMATS, Fixture};

const PROXMOX: &str = "#A note
bios: ovmf
boot: order=ide2;scsi1;net0
bootSize: 256M
cores: 2
efidisk0: local-lvm:vm-100-disk-2,size=4M
hostpci0: 0000:01:00
ide2: none,media=cdrom
memory: current=1024
name: web.example.com
net0: vmxnet3=BC:24:11:00:00:01,bridge=vmbr0,firewall=1,tag=10
sata0: local-lvm:vm-100-disk-1,serial=a%20b,size=4M
scsi1: local:100/vm-100-disk-0.qcow2,size=4M
scsihw: virtio-scsi-single
smbios1: uuid=7B10D7AF-b932-4c66-b2c3-3996152ec465
sockets: 2
tpmstate0: local-lvm:vm-100-disk-3,size=4M,version=v2.0

[before]
memory: 64
";
const VMX: &str = r#".encoding = "UTF-8"
virtualHW.version = "19"
displayName = "The |22DC|22"
guestOS = "windows2019srv-64"
memSize = "2048"
uuid.bios = "56 4d 01 02 03 04 05 06-07 08 09 0a 0b 0c 0d 0e"
scsi0.present = "TRUE"
scsi0.virtualDev = "pvscsi"
scsi0:0.present = "TRUE"
scsi0:0.fileName = "C:\VMs\top.vmdk"
scsi0:1.present = "FALSE"
nvme0:0.present = "true"
nvme0:0.fileName = "esx.vmdk"
ethernet0.present = "TRUE"
ethernet0.virtualDev = "e1000e"
ethernet0.addressType = "generated"
ethernet0.generatedAddress = "00:0c:29:0c:0d:0e"
ethernet0.networkName = "VM Network"
"#;

/// Describes a VM in lines: its own settings, then each disk, then each NIC.
fn summary(vm: &Description) -> Vec<String> {
    let mut lines = vec![
        format!("name: {}", vm.name),
        format!("vcpus: {}", vm.vcpus.unwrap()),
        format!("memory: {} MiB", vm.memory_bytes.unwrap() >> 20),
        format!("uuid: {}", vm.uuid.as_ref().unwrap()),
    ];
    for disk in &vm.disks {
        let serial = disk.serial.as_deref().unwrap_or("-");
        lines.push(format!(
            "disk {}: bus {:?}, serial '{serial}'",
            disk.name, disk.bus
        ));
    }
    for nic in &vm.nics {
        let mac = nic.mac.as_ref().unwrap();
        lines.push(format!(
            "nic {mac}: model {:?}, network '{}'",
            nic.model, nic.network
        ));
    }
    lines
}

/// Starts swtpm, which loads or creates the TPM state at `state_location`. swtpm then exits, because it reads
/// its commands from an empty pipe, which the shell passes as descriptor 3.
fn run_swtpm_once(fixture: &Fixture, state_location: &str) {
    fixture.sh(&format!(
        ": | swtpm chardev --tpm2 --tpmstate {state_location} --fd 3 --flags not-need-init,startup-clear 3<&0"
    ));
}

/// Creates the four volumes that `PROXMOX` names.
fn create_proxmox_volumes(fixture: &Fixture) {
    // `scsi1` is a qcow2 overlay on `disk.raw`.
    fixture.sh("qemu-img create -f qcow2 -F raw -b disk.raw vm-100-disk-0.qcow2");
    // `sata0` is a raw disk that starts with a qcow2 header, as if the guest had written one. It must still
    // be read as raw.
    fixture.sh("cp vm-100-disk-0.qcow2 vm-100-disk-1");
    // `efidisk0` has UEFI variables in OVMF's older 2 MB layout.
    fixture.sh("cp /usr/share/OVMF/OVMF_VARS.fd vm-100-disk-2");
    // The raw volumes get their configured size. This also creates `tpmstate0`, which swtpm then fills.
    fixture.sh("truncate -s 4M vm-100-disk-1 vm-100-disk-2 vm-100-disk-3");
    run_swtpm_once(fixture, "backend-uri=file://$PWD/vm-100-disk-3");
}

#[test]
fn a_proxmox_vm_keeps_its_disks_uefi_variables_and_tpm() {
    let fixture = Fixture::new();
    create_proxmox_volumes(&fixture);
    // The configuration has a byte order mark and CRLF line endings.
    let config = format!("\u{feff}{}", PROXMOX.replace('\n', "\r\n"));
    fs::write(fixture.path("100.conf"), config).unwrap();

    let (vm, parts) = fixture.load_vm("100.conf");
    assert_eq!(
        summary(&vm),
        [
            "name: web.example.com",
            "vcpus: 4",
            "memory: 1024 MiB",
            "uuid: 7b10d7af-b932-4c66-b2c3-3996152ec465",
            "disk scsi1: bus Scsi, serial 'drive-scsi1'",
            "disk sata0: bus Sata, serial 'a b'",
            "nic bc:24:11:00:00:01: model Vmxnet3, network 'vmbr0.10'",
        ]
    );
    assert_eq!(
        vm.warnings,
        [
            "not kept: the snapshot `before`",
            "not kept: the 2 sockets; all CPUs become cores of one",
            "not kept: `bootSize: 256M`",
            "not kept: `hostpci0: 0000:01:00`",
            "not kept: `firewall=1` of net0",
        ]
    );
    assert!(vm.uefi && vm.tpm && !vm.secure_boot);
    // The parts are the two disks, the UEFI variables (converted to the 4 MB layout), and the TPM state.
    let expected_parts =
        ["disk.raw", "vm-100-disk-1", "/usr/share/OVMF/OVMF_VARS_4M.fd"].map(|name| fixture.read(name));
    assert!(parts[..3] == expected_parts);

    // swtpm accepts the converted TPM state.
    let tpm_state = &parts[3];
    assert!(tpm_state.len() > 500);
    fs::write(fixture.path("tpm2-00.permall"), tpm_state).unwrap();
    run_swtpm_once(&fixture, "dir=.");

    // Secure Boot is detected from the keys in the variable store.
    fixture.sh("cp /usr/share/OVMF/OVMF_VARS_4M.ms.fd vm-100-disk-2");
    let (vm_with_keys, _) = fixture.load_vm("100.conf");
    assert!(vm_with_keys.secure_boot);

    // A server, which reads without a `Lookup`, refuses a bare configuration.
    let server_error = fixture.read_vm("100.conf", None).map(drop).unwrap_err();
    assert!(server_error.to_string().contains("has no disks in it"));

    // The CLI refuses damaged or missing files. No damage is repaired, and an import reports only the first
    // problem that it finds. The cases therefore run from the import's last check to its first.
    for (damage_script, expected_message) in [
        ("truncate -s 500K vm-100-disk-2", "UEFI variables are truncated"),
        (
            "truncate -s 3M vm-100-disk-1",
            "vm-100-disk-1`: the raw disk is truncated",
        ),
        ("rm disk.raw", "disk.raw`: No such file"),
        ("rm vm-100-disk-1", "cannot find `local-lvm:vm-100-disk-1`"),
        ("sed -i s/=1024/=1G/ 100.conf", "`memory`: `1G` is not a size"),
    ] {
        fixture.sh(damage_script);
        fixture.assert_vm_rejected("100.conf", expected_message);
    }
}

/// Creates `vm/top.vmdk`, a snapshot of `vm/base.vmdk`. The base has the contents of `disk.raw`, split over
/// two extent files. The snapshot fills the sector at 1 MiB with sevens.
fn create_split_vmdk_with_snapshot(fixture: &Fixture) {
    // Each half of `disk.raw` becomes a disk with the descriptor `N.vmdk` and the extent `N-s001.vmdk`.
    for half in [0, 1] {
        fixture.sh(&format!("dd if=disk.raw of=vm/half bs=2M count=1 skip={half}"));
        fixture.sh(&format!(
            "cd vm; qemu-img convert -f raw -O vmdk -o subformat=twoGbMaxExtentSparse half {half}.vmdk"
        ));
    }
    // The base's descriptor is that of the first half, with its extent line repeated for the second half.
    let add_second_extent = "/^RW/{p;s/0-s/1-s/}";
    fixture.sh(&format!("cd vm; sed '{add_second_extent}' 0.vmdk > base.vmdk"));

    fixture.sh("cd vm; qemu-img create -f vmdk -F vmdk -b base.vmdk top.vmdk");
    fixture.sh("cd vm; qemu-io -c 'write -P 7 1M 512' top.vmdk");
}

/// Creates a flat copy of `disk.raw`: the descriptor `vm/esx.vmdk` and the data file `vm/esx-flat.vmdk`. The
/// descriptor ends in leftover bytes, which the import must tolerate.
fn create_flat_vmdk(fixture: &Fixture) {
    fixture.sh("cd vm; qemu-img convert -O vmdk -o subformat=monolithicFlat ../disk.raw esx.vmdk");
    // Pad the descriptor's content ID (CID), and write to the disk again. QEMU then stores a shorter CID
    // without shortening the file, which leaves the old end in place.
    fixture.sh("cd vm; sed -i 's/^CID=/CID=000/' esx.vmdk");
    fixture.sh("cd vm; qemu-img convert -n -f raw ../disk.raw -O vmdk esx.vmdk");
}

#[test]
fn a_vmware_vm_is_read_through_its_snapshots_and_extents() {
    let fixture = Fixture::new();
    fixture.sh("mkdir vm");
    create_split_vmdk_with_snapshot(&fixture);
    create_flat_vmdk(&fixture);
    fs::write(fixture.path("vm/dc.vmx"), VMX).unwrap();

    let (vm, parts) = fixture.load_vm("vm/dc.vmx");
    assert_eq!(
        summary(&vm),
        [
            "name: The \"DC\"",
            "vcpus: 1",
            "memory: 2048 MiB",
            "uuid: 02014d56-0403-0605-0708-090a0b0c0d0e",
            "disk scsi0:0: bus Pvscsi, serial '-'",
            "disk nvme0:0: bus Sata, serial '-'",
            "nic 00:0c:29:0c:0d:0e: model E1000e, network 'VM Network'",
        ]
    );
    assert_eq!(vm.warnings, ["disk nvme0:0 moves from nvme to sata"]);
    assert!(vm.windows);

    // The second disk equals `disk.raw`. The first also has the write to its snapshot.
    let mut disk = fixture.read("disk.raw");
    assert!(parts[1] == disk);
    disk[1 << 20..][..512].fill(7);
    assert!(parts[0] == disk);

    check_damaged_vmdks_are_rejected(&fixture);
}

/// Damages the files that the VMware test has created in `vm/`. Each script adds to the damage of the earlier
/// ones.
fn check_damaged_vmdks_are_rejected(fixture: &Fixture) {
    for (damage_script, expected_message) in [
        // An extent stores its data in grains of 64 KiB. Cut into the last grain, then remove the rest of it.
        (
            "truncate -s -4K 1-s001.vmdk",
            "1-s001.vmdk`: the vmdk file is truncated",
        ),
        (
            "truncate -s -60K 1-s001.vmdk",
            "base.vmdk`: the vmdk file is truncated",
        ),
        ("rm 1-s001.vmdk", "1-s001.vmdk`: No such file"),
        (
            "truncate -s -512 esx-flat.vmdk",
            "esx-flat.vmdk`: the vmdk file is truncated",
        ),
        (
            "ln -sf ../disk.raw esx-flat.vmdk",
            "outside the source's directory",
        ),
        (
            "qemu-img create -f qcow2 -F raw -b ../disk.raw esx.vmdk",
            "outside the source's directory",
        ),
        (
            "head -c 4096 /dev/zero > esx.vmdk",
            "esx.vmdk`: the vmdk file is truncated or damaged",
        ),
    ] {
        fixture.sh(&format!("cd vm; {damage_script}"));
        fixture.assert_vm_rejected("vm/dc.vmx", expected_message);
    }
}

#[test]
fn a_libvirt_disk_is_read_in_every_format_unless_truncated_or_in_use() {
    let fixture = Fixture::new();
    // `/elsewhere/out` does not exist, so the disk is found as `out` next to the configuration.
    let domain = "<domain><name>a</name><memory unit='GB'>1</memory><os><type>hvm</type></os><devices>
        <disk><source file='/elsewhere/out'/><target dev='vda'/></disk></devices></domain>";
    fs::write(fixture.path("a.xml"), domain).unwrap();
    for (_, script) in FORMATS {
        fixture.sh(&format!("rm -f out; {script}"));
        let (vm, parts) = fixture.load_vm("a.xml");
        assert!(
            vm.memory_bytes == Some(1_000_000_000) && parts[0] == fixture.read("disk.raw"),
            "{script}"
        );
        // Some writers pad their files with zeros. Losing the padding is harmless, so measure up to the last
        // non-zero byte.
        let size = fixture.read("out").iter().rposition(|byte| *byte != 0).unwrap();
        let near_the_end = size - 1100;
        let middle = size / 2;
        for length in [near_the_end, middle] {
            println!("{script}, cut to {length} of {size} bytes");
            fixture.sh(&format!("truncate -s {length} out"));
            // The reason differs between formats, but the error always names the file.
            fixture.assert_vm_rejected("a.xml", "out`: ");
        }
    }

    // A disk that another QEMU process has open for writing is refused.
    let lookup = Lookup {
        files: [("vda".to_owned(), fixture.path("disk.raw"))].into(),
        ..Lookup::default()
    };
    // Without the other process, the disk is readable. `qemu-nbd` then opens it for writing.
    fixture.read_vm("a.xml", Some(&lookup)).unwrap();
    fixture.sh("qemu-nbd --fork --pid-file pid -f raw -k $PWD/socket disk.raw >/dev/null 2>&1");
    let in_use_result = fixture.read_vm("a.xml", Some(&lookup)).map(drop);
    fixture.sh("kill $(cat pid)");
    let in_use_error = in_use_result.unwrap_err().to_string();
    assert!(in_use_error.contains("a running VM is writing to it"));
}

#[test]
fn an_ambiguous_file_or_format_is_rejected_until_the_user_chooses() {
    let fixture = Fixture::new();
    // A modified copy of `disk.raw` lies next to the configuration `copy/a.xml`.
    fixture.sh("mkdir copy; cp disk.raw copy");
    fixture.sh("echo copy | dd of=copy/disk.raw bs=1M seek=1 conv=notrunc");
    fixture.sh("qemu-img convert -O qcow2 disk.raw converted.img");
    // The domain has the raw disk `vda` at the original `disk.raw`, and the encrypted disk `vdb`.
    fixture.sh(r#"echo "<domain><os/><devices>
        <disk><driver type='raw'/><source file='$PWD/disk.raw'/><target dev='vda'/></disk>
        <disk><encryption/><target dev='vdb'/></disk>
        </devices></domain>" > copy/a.xml"#);
    let mut lookup = Lookup::default();
    let assert_rejected = |lookup: &Lookup, expected_message: &str| {
        let error = fixture
            .read_vm("copy/a.xml", Some(lookup))
            .map(drop)
            .unwrap_err()
            .to_string();
        assert!(error.contains(expected_message), "{error}");
    };

    // The encrypted disk cannot be read, so the user must skip it.
    assert_rejected(&lookup, "disk vdb has <encryption>");
    lookup.skipped.insert("vdb".to_owned());

    // `disk.raw` exists both at its configured path and beside the configuration. A search directory decides.
    assert_rejected(&lookup, "could be the VM's file");
    lookup.directories.push(fixture.path("copy"));
    let (_, parts) = fixture.read_vm("copy/a.xml", Some(&lookup)).unwrap();
    assert!(parts[0] == fixture.read("copy/disk.raw"));

    // The replacement for the raw disk is a qcow2 file whose extension does not say so.
    lookup
        .files
        .insert("vda".to_owned(), fixture.path("converted.img"));
    assert_rejected(&lookup, "looks like qcow2");
}
