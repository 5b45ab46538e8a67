//! Tests that each setting of a VM's configuration is mapped or reported.

use std::fs;

use plasmavmc_image::vm::{Description, DiskOptions, NicOptions, VmOptions};

use crate::support::Fixture;

const GENERATION_ID: &str = "11111111-2222-4333-8444-555555555555";

/// Reads a configuration whose disks are `a.raw`, `b.raw` and `c.raw`.
fn read(name: &str, text: &str) -> Description {
    let fixture = Fixture::new();
    fixture.sh("truncate -s 1M a.raw b.raw c.raw");
    fs::write(fixture.path(name), text).unwrap();
    fixture.load_vm(name).0
}

fn boot_order(vm: &Description) -> Vec<(&str, Option<u8>)> {
    let disks = vm.disks.iter();
    disks
        .map(|disk| (disk.name.as_str(), disk.options.boot_index))
        .collect()
}

#[test]
fn proxmox_settings_are_mapped_or_reported() {
    let config = format!(
        "#Files%3A all of them
#second line
balloon: 512
boot: order=net0;scsi1;scsi0
cpu: x86-64-v2-AES,flags=+pcid
net0: virtio=BC:24:11:00:00:01,bridge=vmbr0,rate=12.5,mtu=9000,queues=4
protection: 1
scsi0: local:a.raw,iothread=1,iops=500,mbps=20,mbps_wr=5
scsi1: local:b.raw,backup=0,ssd=1,future=1
scsi2: local:c.raw
scsihw: virtio-scsi-single
startup: order=1,up=30,down=90
tags: prod;web
vmgenid: {GENERATION_ID}
#qmdump#map:scsi0:drive-scsi0:local:raw:
"
    );
    let vm = read("100.conf", &config);
    let expected = VmOptions {
        cpu_model: Some("x86-64-v2-AES".to_owned()),
        generation_id: Some(GENERATION_ID.to_owned()),
        deletion_protection: true,
        start_order: Some(1),
        start_delay_s: Some(30),
        shutdown_timeout_s: Some(90),
        tags: vec!["prod".to_owned(), "web".to_owned()],
        notes: "Files: all of them\nsecond line".to_owned(),
    };
    assert_eq!(vm.options, expected);
    assert_eq!(
        boot_order(&vm),
        [("scsi1", Some(1)), ("scsi0", Some(2)), ("scsi2", None)]
    );
    let limits = DiskOptions {
        boot_index: Some(2),
        max_iops: Some(500),
        max_bytes_per_second: Some(20 << 20),
    };
    assert_eq!(vm.disks[1].options, limits);
    let nic = NicOptions {
        mtu: Some(9000),
        ingress_bits_per_second: Some(100 << 20),
        egress_bits_per_second: Some(100 << 20),
    };
    assert_eq!(vm.nics[0].options, nic);
    assert_eq!(
        vm.warnings,
        [
            "the chipset changes from i440fx to q35",
            "not kept: `balloon: 512`",
            "not kept: `flags=+pcid` of cpu",
            "not kept: `mbps_wr=5` of scsi0",
            "not kept: `backup=0` of scsi1",
            "not kept: `future=1` of scsi1",
            "not kept: `ssd=1` of scsi1",
            "not kept: booting from the network with net0",
            "the boot disk scsi1 becomes the first disk, so device names in the guest may change",
        ]
    );
}

#[test]
fn a_malformed_value_is_an_error_and_not_a_default() {
    let fixture = Fixture::new();
    for (line, expected) in [
        ("protection: maybe", "neither true nor false"),
        ("startup: order=first", "`first` is not a number"),
        ("net0: virtio,rate=10,5", "`5` has no key"),
        ("net0: virtio,rate=-1", "`-1` is not a rate"),
        ("net0: virtio,rate=NaN", "`NaN` is not a rate"),
        ("scsi1: local:b.raw,iops=1e3", "`1e3` is not a limit"),
        ("vmgenid: 1234", "`1234` is not a UUID"),
    ] {
        fs::write(
            fixture.path("100.conf"),
            format!("scsi0: local:disk.raw\n{line}\n"),
        )
        .unwrap();
        fixture.assert_vm_rejected("100.conf", expected);
    }
}

#[test]
fn libvirt_settings_are_mapped_or_reported() {
    let domain = format!(
        "<domain><title>Files</title><genid>{GENERATION_ID}</genid>
        <os><type machine='pc-q35-7.2'>hvm</type><smbios mode='host'/></os>
        <features><acpi/><kvm><hidden state='on'/></kvm></features>
        <cpu><model>Nehalem</model><feature name='vmx'/></cpu>
        <devices>
          <disk><driver type='raw'/><source file='a.raw'/><target dev='vda'/><boot order='1'/>
            <iotune><total_iops_sec>500</total_iops_sec><read_bytes_sec>9</read_bytes_sec></iotune></disk>
          <disk><driver type='raw'/><source file='b.raw'/><target dev='vdb'/><boot order='2'/><geometry cyls='1'/></disk>
          <disk><driver type='raw'/><source file='c.raw'/><target dev='vdc'/></disk>
          <interface type='bridge'><model type='virtio'/><mtu size='1400'/><port isolated='yes'/>
            <bandwidth><inbound average='1024'/></bandwidth></interface>
        </devices></domain>"
    );
    let vm = read("a.xml", &domain);
    assert_eq!(vm.options.cpu_model.as_deref(), Some("Nehalem"));
    assert_eq!(vm.options.generation_id.as_deref(), Some(GENERATION_ID));
    assert_eq!(vm.options.notes, "Files");
    assert_eq!(
        boot_order(&vm),
        [("vda", Some(1)), ("vdb", Some(2)), ("vdc", None)]
    );
    assert_eq!(vm.disks[0].options.max_iops, Some(500));
    let nic = NicOptions {
        mtu: Some(1400),
        ingress_bits_per_second: Some(8 << 20),
        egress_bits_per_second: None,
    };
    assert_eq!(vm.nics[0].options, nic);
    assert_eq!(
        vm.warnings,
        [
            "not kept: <feature> of <cpu>",
            "not kept: <smbios> of <os>",
            "not kept: <kvm> of <features>",
            "not kept: <port> of net0",
            "not kept: <read_bytes_sec> of vda",
            "not kept: <geometry> of vdb",
        ]
    );
}

#[test]
fn vmx_keys_that_nothing_reads_are_reported() {
    let vmx = r#"memSize = "64"
annotation = "one|0Atwo"
bios.hddOrder = "sata0:1"
sata0:0.present = "TRUE"
sata0:0.fileName = "a.raw"
sata0:0.mode = "independent-nonpersistent"
sata0:1.present = "TRUE"
sata0:1.fileName = "b.raw"
sata0.pciSlotNumber = "33"
floppy0.present = "FALSE"
floppy0.fileName = "A:"
vhv.enable = "TRUE"
vpmc.enable = "FALSE"
tools.syncTime = "TRUE"
"#;
    let vm = read("a.vmx", vmx);
    assert_eq!(vm.options.notes, "one\ntwo");
    assert_eq!(boot_order(&vm), [("sata0:1", Some(1)), ("sata0:0", Some(2))]);
    assert_eq!(
        vm.warnings[1..],
        [
            "the chipset changes from i440bx to q35",
            "not kept: `sata0:0.mode`, `vhv.enable`"
        ]
    );
}

#[test]
fn an_ovf_boots_from_its_boot_disk_wherever_that_is_listed() {
    // The disks are listed as `disk1` to `disk3`, at the addresses 1:0, 0:1 and 0:0.
    let descriptor = |disk_attribute: &str, section: &str, setting: &str| {
        let disk = |id, parent, unit| {
            format!(
                "<Item><InstanceID>{id}</InstanceID><ResourceType>17</ResourceType><Parent>{parent}</Parent>
                 <AddressOnParent>{unit}</AddressOnParent><HostResource>ovf:/disk/{id}</HostResource></Item>"
            )
        };
        let controller = |number| {
            format!(
                "<Item><InstanceID>bus{number}</InstanceID><ResourceType>6</ResourceType><Address>{number}</Address>
                 <ResourceSubType>VirtualSCSI</ResourceSubType></Item>"
            )
        };
        let items = [
            controller(1),
            controller(0),
            disk("a", "bus1", 0),
            disk("b", "bus0", 1),
            disk("c", "bus0", 0),
        ]
        .concat();
        format!(
            "<Envelope><DiskSection><Disk diskId='a' capacity='1048576'/>
             <Disk diskId='b' capacity='1048576' {disk_attribute}/><Disk diskId='c' capacity='1048576'/></DiskSection>
             <VirtualSystem><VirtualHardwareSection>{items}{setting}</VirtualHardwareSection>{section}</VirtualSystem></Envelope>"
        )
    };
    for (text, expected) in [
        (descriptor("", "", ""), ["disk3", "disk2", "disk1"]),
        (descriptor("boot='true'", "", ""), ["disk2", "disk3", "disk1"]),
        (
            descriptor("", "<BootOrderSection instanceId='a'/>", ""),
            ["disk1", "disk3", "disk2"],
        ),
        (
            descriptor("", "", "<ExtraConfig key='bios.hddOrder' value='scsi0:1'/>"),
            ["disk2", "disk3", "disk1"],
        ),
    ] {
        let expected = Vec::from_iter(expected.into_iter().zip([1, 2, 3].map(Some)));
        assert_eq!(boot_order(&read("a.ovf", &text)), expected, "{text}");
    }
    let vm = read(
        "a.ovf",
        &descriptor(
            "",
            "<InstallSection/>",
            "<Config key='nestedHVEnabled' value='true'/>",
        ),
    );
    assert_eq!(
        vm.warnings[..2],
        ["not kept: <InstallSection>", "not kept: `nestedHVEnabled`"]
    );
}

#[test]
fn a_vagrant_box_may_have_several_disks() {
    let fixture = Fixture::new();
    let script = r#"
        qemu-img convert -O qcow2 disk.raw box_1.img
        qemu-img create -q -f qcow2 box_2.img 8M
        echo '{"provider": "libvirt", "disks": [{"path": "box_1.img"}, {"path": "box_2.img"}]}' >metadata.json
        tar -czf out box_2.img box_1.img metadata.json"#;
    assert_eq!(fixture.assert_same_disk(script).data_disks.len(), 1);
}
