//! Tests device discovery and the passthrough checks against a fake sysfs tree.

use super::*;

/// Shell script that creates the `/sys`, `/proc` and `/run` files of a host with one device of each kind.
///
/// Every device has the vendor and product ID `1234:0001`.
const FAKE_HOST_SCRIPT: &str = r#"
mkdir -p sys/bus/pci/devices sys/bus/usb/devices sys/class/block sys/class/net proc/self run/udev/data

# add_device LIST PATH: creates /sys/devices/PATH, links it into /sys/LIST, and leaves the directory in $dir.
add_device() { dir=$PWD/sys/devices/$2; mkdir -p $dir; ln -s $dir sys/$1/; }
# pci ADDRESS CLASS IOMMU_GROUP, where the group `-` means none
pci() {
    add_device bus/pci/devices 0000:$1
    echo 0x$2 >$dir/class; echo 0x1234 >$dir/vendor; echo 0x0001 >$dir/device
    [ $3 = - ] || ln -s ../$3 $dir/iommu_group
}
# disk PATH MAJOR:MINOR
disk() { add_device class/block $1; echo $2 >$dir/dev; }
# nic PATH FLAGS
nic() { add_device class/net $1; echo $2 >$dir/flags; mkdir $dir/device; }
up=0x1003; down=0x1002
# usb PATH DEVICE_NUMBER
usb() {
    add_device bus/usb/devices $1
    echo 1 >$dir/busnum; echo $2 >$dir/devnum; echo 1234 >$dir/idVendor; echo 0001 >$dir/idProduct
}
# zfs MAJOR:MINOR POOL: makes a disk a member of a pool.
zfs() { printf 'E:ID_FS_TYPE=zfs_member\nE:ID_FS_LABEL=%s\n' $2 >run/udev/data/b$1; }

# A graphics card with an audio function, in one group with their PCI bridge.
pci 00:01.0 060400 1; pci 01:00.0 030000 1; pci 01:00.1 040300 1
# The controller of a multipath NVMe disk that holds the root file system.
pci 02:00.0 010802 2; disk 0000:02:00.0/nvme0c0n1 ''; disk virtual/nvme0n1/nvme0n1p2 259:2
echo '22 1 259:2 / / rw - ext4 /dev/root rw' >proc/self/mountinfo
# A controller whose disk is held by the device mapper.
pci 03:00.0 010601 3; disk 0000:03:00.0/sda/sda1 8:1; mkdir -p $dir/holders/dm-0
# Two controllers with ZFS disks. Only the pool `rpool` is imported.
pci 04:00.0 010700 4; disk 0000:04:00.0/sdb 8:16; zfs 8:16 rpool
pci 05:00.0 010700 5; disk 0000:05:00.0/sdc 8:32; zfs 8:32 tank
mkdir -p proc/spl/kstat/zfs/rpool
# A network card with two ports in one group.
pci 06:00.0 020000 6; nic 0000:06:00.0/eno1 $up
pci 06:00.1 020000 6; nic 0000:06:00.1/eno2 $down
# A network card in a bond.
pci 07:00.0 020000 7; nic 0000:07:00.0/eno3 $down; mkdir $dir/upper_bond0
# A USB controller with the swap disk at port 1-1, and an unused device at port 1-2.
pci 08:00.0 0c0330 8
usb 0000:08:00.0/1-1 2; disk 0000:08:00.0/1-1/sdd 8:48
echo '/dev/sdd partition 1 0 -2' >proc/swaps
usb 0000:08:00.0/1-2 13
# A graphics card without an IOMMU group.
pci 09:00.0 030000 -
# The chipset's ISA bridge, in one group with an audio device.
pci 00:1f.0 060100 9; pci 00:1f.3 040300 9
# A controller whose disk is in a btrfs file system.
pci 0a:00.0 010601 10; disk 0000:0a:00.0/sde 8:64; mkdir -p sys/fs/btrfs/id/devices/sde
"#;

#[test]
fn only_whole_groups_that_the_host_does_not_use_are_passed_through() {
    let root = tempfile::tempdir().unwrap();
    let status = Command::new("sh")
        .args(["-ec", FAKE_HOST_SCRIPT])
        .current_dir(&root)
        .status()
        .unwrap();
    assert!(status.success());

    // Requests the space-separated addresses as one device, and returns the result as debug text.
    let outcome = |addresses: &str, id: &str| {
        let functions = addresses
            .split(' ')
            .map(|address| (address.to_owned(), id.to_owned()));
        format!("{:?}", check(root.path(), &[functions.collect()]))
    };
    for (addresses, expected) in [
        (
            "0000:01:00.0 0000:01:00.1",
            r#"Ok([Pci([("0000:01:00.0", 1), ("0000:01:00.1", 1)])])"#,
        ),
        ("0000:01:00.0", "0000:01:00.1, which must be listed"), // half of an IOMMU group
        ("0000:02:00.0", "uses its disk nvme0n1p2"),            // the root file system
        ("0000:03:00.0", "uses its disk sda1"),                 // held by the device mapper
        ("0000:04:00.0", "uses its disk sdb"),                  // in an imported ZFS pool
        ("0000:05:00.0", "Ok("),                                // in a pool that is not imported
        ("0000:06:00.0", "uses its interface eno1"),            // up
        ("0000:06:00.1", "uses its interface eno1"),            // down, but in the group of eno1
        ("0000:07:00.0", "uses its interface eno3"),            // down, but in a bond
        ("0000:08:00.0", "uses its disk sdd"),                  // the swap disk's USB controller
        ("0000:09:00.0", "the IOMMU is off"),                   // in no group
        ("0000:0a:00.0", "uses its disk sde"),                  // in a btrfs file system
        ("0000:00:1f.3", "chipset"),                            // in the group of the ISA bridge
        ("1-1", "uses its disk sdd"),                           // the swap disk
        ("1-2", r#"Ok([Usb("/dev/bus/usb/001/013")])"#),
        ("../1-2", "there is no device"),
    ] {
        let actual = outcome(addresses, "1234:0001");
        assert!(actual.contains(expected), "{addresses}: {actual}");
    }
    // The port holds another product than the one that was requested.
    assert!(outcome("1-2", "1234:0002").contains("is now 1234:0001"));
    // USB devices are listed last, and each names its PCI controller.
    let usb = discovery::devices(root.path(), &[]).pop().unwrap();
    assert_eq!(usb.controller.as_deref(), Some("0000:08:00.0"));
}
