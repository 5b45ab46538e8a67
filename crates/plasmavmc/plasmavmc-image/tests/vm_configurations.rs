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

/// Formats a VM as `NAME VCPUS MIB UUID`, then `NAME BUS SERIAL` for each disk, `MODEL MAC NETWORK` for each
/// NIC, and the warnings.
fn summary(vm: &Description) -> String {
    let mut lines = vec![format!(
        "{} {} {} {}",
        vm.name,
        vm.vcpus.unwrap(),
        vm.memory_bytes.unwrap() >> 20,
        vm.uuid.as_ref().unwrap()
    )];
    lines.extend(vm.disks.iter().map(|disk| {
        format!(
            "{} {:?} {}",
            disk.name,
            disk.bus,
            disk.serial.as_deref().unwrap_or("-")
        )
    }));
    lines.extend(
        vm.nics
            .iter()
            .map(|nic| format!("{:?} {} {}", nic.model, nic.mac.as_ref().unwrap(), nic.network)),
    );
    [lines, vm.warnings.clone()].concat().join("; ")
}

#[test]
fn a_proxmox_vm_keeps_its_disks_uefi_variables_and_tpm() {
    let fixture = Fixture::new();
    // Create the four volumes that `PROXMOX` names:
    // - `disk-0` is a qcow2 overlay on `disk.raw`.
    // - `disk-1` is a raw disk that starts with a qcow2 header, as if the guest had written one. It must
    //   still be read as raw.
    // - `disk-2` has UEFI variables in OVMF's older 2 MB layout.
    // - `disk-3` has a TPM state. swtpm writes it at startup, and then exits because its input (fd 3) is
    //   empty.
    fixture.sh("qemu-img create -f qcow2 -F raw -b disk.raw vm-100-disk-0.qcow2
        cp vm-100-disk-0.qcow2 vm-100-disk-1; cp /usr/share/OVMF/OVMF_VARS.fd vm-100-disk-2
        truncate -s 4M vm-100-disk-1 vm-100-disk-2 vm-100-disk-3
        : | swtpm chardev --tpm2 --tpmstate backend-uri=file://$PWD/vm-100-disk-3 --fd 3 --flags not-need-init,startup-clear 3<&0");
    // The configuration has a byte order mark and CRLF line endings.
    let config = format!("\u{feff}{}", PROXMOX.replace('\n', "\r\n"));
    fs::write(fixture.path("100.conf"), config).unwrap();

    let (vm, parts) = fixture.load_vm("100.conf");
    assert_eq!(
        summary(&vm),
        "web.example.com 4 1024 7b10d7af-b932-4c66-b2c3-3996152ec465; scsi1 Scsi drive-scsi1; sata0 Sata a b; \
         Vmxnet3 bc:24:11:00:00:01 vmbr0.10; not kept: the snapshot `before`; not kept: `bootSize: 256M`; \
         not kept: `hostpci0: 0000:01:00`; \
         not kept: `firewall=1` of net0"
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
    fixture.sh(": | swtpm chardev --tpm2 --tpmstate dir=. --fd 3 --flags not-need-init,startup-clear 3<&0");

    // Secure Boot is detected from the keys in the variable store.
    fixture.sh("cp /usr/share/OVMF/OVMF_VARS_4M.ms.fd vm-100-disk-2");
    let (vm_with_keys, _) = fixture.load_vm("100.conf");
    assert!(vm_with_keys.secure_boot);

    // A server, which reads without a `Lookup`, refuses a bare configuration.
    let server_error = fixture.read_vm("100.conf", None).map(drop).unwrap_err();
    assert!(server_error.to_string().contains("has no disks in it"));

    // The CLI refuses damaged or missing files. The damage adds up, so each script breaks something that is
    // checked earlier than what the previous one broke.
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

#[test]
fn a_vmware_vm_is_read_through_its_snapshots_and_extents() {
    let fixture = Fixture::new();
    // The script builds the two disks that `VMX` names:
    // - `top.vmdk` is a snapshot of `base.vmdk`, with the sector at 1 MiB filled with sevens. `base.vmdk` has
    //   the halves of `disk.raw` in the extent files `0-s001.vmdk` and `1-s001.vmdk`. `sed` makes its
    //   descriptor from that of the first half, by repeating the extent line (`RW ...`) for the second half.
    // - `esx.vmdk` is a flat copy of `disk.raw`, with its data in `esx-flat.vmdk`. The last line lengthens
    //   the descriptor's content ID (CID) and has QEMU rewrite it, which leaves stale bytes at the
    //   descriptor's end.
    fixture.sh(r#"mkdir vm; cd vm
        for half in 0 1; do dd if=../disk.raw of=half bs=2M count=1 skip=$half; qemu-img convert -f raw -O vmdk -o subformat=twoGbMaxExtentSparse half $half.vmdk; done
        sed '/^RW/{p;s/0-s/1-s/}' 0.vmdk > base.vmdk
        qemu-img create -f vmdk -F vmdk -b base.vmdk top.vmdk; qemu-io -c 'write -P 7 1M 512' top.vmdk
        qemu-img convert -O vmdk -o subformat=monolithicFlat ../disk.raw esx.vmdk
        # QEMU's next CID is shorter than this one.
        sed -i 's/^CID=/CID=000/' esx.vmdk; qemu-img convert -n -f raw ../disk.raw -O vmdk esx.vmdk"#);
    fs::write(fixture.path("vm/dc.vmx"), VMX).unwrap();
    let (vm, parts) = fixture.load_vm("vm/dc.vmx");
    assert_eq!(
        summary(&vm),
        "The \"DC\" 1 2048 02014d56-0403-0605-0708-090a0b0c0d0e; scsi0:0 Pvscsi -; nvme0:0 Sata -; \
         E1000e 00:0c:29:0c:0d:0e VM Network; disk nvme0:0 moves from nvme to sata"
    );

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
        for length in [size - 1100, size / 2] {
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
    // The domain `copy/a.xml` has the raw disk `vda` at `disk.raw`, and the encrypted disk `vdb`. A modified
    // copy of `disk.raw` lies next to the configuration.
    fixture.sh(r#"mkdir copy; cp disk.raw copy; echo copy | dd of=copy/disk.raw bs=1M seek=1 conv=notrunc
        qemu-img convert -O qcow2 disk.raw converted.img
        echo "<domain><os/><devices><disk><driver type='raw'/><source file='$PWD/disk.raw'/><target dev='vda'/></disk>
            <disk><encryption/><target dev='vdb'/></disk></devices></domain>" > copy/a.xml"#);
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
