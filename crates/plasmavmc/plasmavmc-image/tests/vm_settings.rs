//! Tests that each setting of a VM's configuration is mapped or reported.

use std::fs;

use plasmavmc_core::pci::Chipset;
use plasmavmc_image::vm::{Description, DiskOptions, NicOptions, VmOptions};

use crate::support::Fixture;

const GENERATION_ID: &str = "11111111-2222-4333-8444-555555555555";
const HUGE_PAGES_WARNING: &str = "not kept: huge pages; turn them on with `hearth vm update --huge-pages`";
const PINNING_WARNING: &str =
    "not kept: the choice of host CPUs; pin the vCPUs with `hearth vm update --pinned-cpus`";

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
affinity: 0-3
balloon: 512
boot: order=net0;scsi1;scsi0
cpu: x86-64-v2-AES,flags=+pcid
hugepages: 1024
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
        chipset: Some(Chipset::I440fx),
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
        [("scsi1", Some(2)), ("scsi0", Some(3)), ("scsi2", None)]
    );
    let limits = DiskOptions {
        boot_index: Some(3),
        max_iops: Some(500),
        max_bytes_per_second: Some(20 << 20),
    };
    assert_eq!(vm.disks[1].options, limits);
    let nic = NicOptions {
        mtu: Some(9000),
        ingress_bits_per_second: Some(100 << 20),
        egress_bits_per_second: Some(100 << 20),
        pci_address: "00:12.0".parse().ok(),
        boot_index: Some(1),
    };
    assert_eq!(vm.nics[0].options, nic);
    assert_eq!(
        vm.warnings,
        [
            PINNING_WARNING,
            "not kept: `balloon: 512`",
            "not kept: `flags=+pcid` of cpu",
            HUGE_PAGES_WARNING,
            "not kept: `mbps_wr=5` of scsi0",
            "not kept: `backup=0` of scsi1",
            "not kept: `future=1` of scsi1",
            "not kept: `ssd=1` of scsi1",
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
        ("machine: virt", "`virt` is neither i440fx nor q35"),
        ("name: web # checked", "line 2 has a comment after its value"),
        ("ostype: \"win11\"", "line 2 has quotation marks"),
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
        <memoryBacking><hugepages/><locked/></memoryBacking><cputune><vcpupin vcpu='0' cpuset='3'/></cputune>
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
        ..NicOptions::default()
    };
    assert_eq!(vm.nics[0].options, nic);
    assert_eq!(
        vm.warnings,
        [
            "not kept: <feature> of <cpu>",
            "not kept: <smbios> of <os>",
            "not kept: <kvm> of <features>",
            HUGE_PAGES_WARNING,
            "not kept: <locked> of <memoryBacking>",
            PINNING_WARNING,
            "not kept: <port> of net0",
            "not kept: <read_bytes_sec> of vda",
            "not kept: <geometry> of vdb",
        ]
    );
}

/// Returns the chipset, and each NIC's address and boot index.
fn pci_summary(vm: &Description) -> String {
    let mut words = vec![vm.options.chipset.unwrap().name().to_owned()];
    for nic in &vm.nics {
        words.push(nic.options.pci_address.map_or("-".to_owned(), String::from));
        words.extend(nic.options.boot_index.map(|index| format!("boot={index}")));
    }
    words.join(" ")
}

#[test]
fn proxmox_nics_get_the_addresses_of_their_numbers() {
    for (lines, expected) in [
        ("", "i440fx 00:12.0 00:14.0 -"),
        (
            "machine: pc-i440fx-8.1+pve0\nboot: order=scsi0;net2",
            "i440fx 00:12.0 00:14.0 boot=2 -",
        ),
        ("machine: q35\nboot: ndc", "q35 06:12.0 boot=1 06:14.0 -"),
        ("machine: type=pc-q35-9.0\nboot: cdn", "q35 06:12.0 06:14.0 -"),
    ] {
        let config = format!("scsi0: local:a.raw\nnet0: virtio\nnet2: e1000\nnet6: virtio\n{lines}");
        assert_eq!(pci_summary(&read("100.conf", &config)), expected, "{lines}");
    }
}

#[test]
fn libvirt_nics_get_the_bus_numbers_that_the_firmware_gave_them() {
    let address = |place: &str| {
        let [bus, slot, function] = Vec::from_iter(place.split(' '))[..] else {
            return String::new();
        };
        format!("<address type='pci' bus='{bus}' slot='{slot}' function='{function}'/>")
    };
    let controllers = [
        (1, "pcie-root-port", "0 0x02 0"),
        // This port comes after the next one, and leads to a bridge.
        (2, "pcie-root-port", "0 0x02 2"),
        (3, "pcie-root-port", "0 0x02 1"),
        (4, "pcie-to-pci-bridge", "2 0 0"),
        (5, "dmi-to-pci-bridge", "0 0x1e 0"),
        (6, "pci-bridge", "5 0 0"),
    ]
    .map(|(index, model, place)| {
        format!(
            "<controller type='pci' index='{index}' model='{model}'>{}</controller>",
            address(place)
        )
    })
    .concat();
    for (machine, controllers, places, expected) in [
        (
            "pc-i440fx-7.2",
            "",
            &["0x00 0x03 0x0", "0 10 0", "0 4 1", ""][..],
            "i440fx 00:03.0 00:0a.0 - -",
        ),
        ("q35", "", &["0x01 0x00 0x0"], "q35 01:00.0"),
        (
            "q35",
            &controllers,
            &["1 0 0", "3 0 0", "4 1 0", "6 1 0"],
            "q35 01:00.0 02:00.0 - 06:01.0",
        ),
    ] {
        let nics = String::from_iter(
            places
                .iter()
                .map(|place| format!("<interface>{}</interface>", address(place))),
        );
        let domain = format!(
            "<domain><os><type machine='{machine}'>hvm</type></os><devices>{controllers}{nics}
             <disk><driver type='raw'/><source file='a.raw'/><target dev='vda'/></disk></devices></domain>"
        );
        assert_eq!(pci_summary(&read("a.xml", &domain)), expected);
    }
}

#[test]
fn an_ovf_names_or_implies_its_chipset() {
    for (family, vendor_section, expected) in [
        ("vmx-19", "", Some(Chipset::I440fx)),
        ("virtualbox-2.2", "", Some(Chipset::I440fx)),
        (
            "virtualbox-2.2",
            "<Machine><Chipset type='ICH9'/></Machine>",
            Some(Chipset::Q35),
        ),
        ("ENGINE 4.4", "", None),
    ] {
        let descriptor = format!(
            "<Envelope><DiskSection><Disk diskId='a' capacity='1048576'/></DiskSection><VirtualSystem>
             <VirtualHardwareSection><System><VirtualSystemType>{family}</VirtualSystemType></System>
             <Item><ResourceType>17</ResourceType><HostResource>ovf:/disk/a</HostResource></Item>
             </VirtualHardwareSection>{vendor_section}</VirtualSystem></Envelope>"
        );
        let vm = read("a.ovf", &descriptor);
        assert_eq!(vm.options.chipset, expected, "{family}");
        assert_eq!(vm.warnings.is_empty(), expected.is_some(), "{family}");
    }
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
    assert_eq!(vm.options.chipset, Some(Chipset::I440fx));
    assert_eq!(boot_order(&vm), [("sata0:1", Some(1)), ("sata0:0", Some(2))]);
    assert_eq!(vm.warnings[1..], ["not kept: `sata0:0.mode`, `vhv.enable`"]);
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
