//! Discovers the machine's hardware through `/sys`, `/proc` and `/dev`.

use std::fs;
use std::path::{Path, PathBuf};

use kindling_client::metal::{Devices, Disk, DiskIds, HardwareInventory, Interface};

use crate::disk;

/// The unit in which sysfs reports disk sizes, regardless of the disk's sector size.
const SECTOR_BYTES: u64 = 512;
/// Header size of the VPD page that holds a SCSI or SATA disk's serial number (SPC-4 section 7.8.14).
const VPD_HEADER_BYTES: usize = 4;
/// Kindling stores only this many trailing characters of an identifier, so serial numbers are truncated in
/// the same way here.
const MAX_ID_CHARS: usize = 100;

/// The paths of the kernel's file systems. Tests point them at a temporary directory.
#[derive(Debug)]
pub(crate) struct Host {
    sys: PathBuf,
    proc: PathBuf,
    dev: PathBuf,
}

/// A disk of this machine: its inventory entry and its device file.
#[derive(Clone, Debug)]
pub(crate) struct LocalDisk {
    pub(crate) disk: Disk,
    pub(crate) device: PathBuf,
    /// False for disks with 4 KiB sectors, because a BIOS reads only 512-byte sectors.
    pub(crate) is_bios_bootable: bool,
}

/// Reads a sysfs attribute without its padding. Returns an empty string if the file is unreadable.
fn read_attribute(path: &Path) -> String {
    fs::read_to_string(path)
        .unwrap_or_default()
        .trim()
        .trim_matches('\0')
        .to_owned()
}

/// Reads the serial number of the disk whose sysfs directory is `dir`. Its location depends on the type of
/// disk.
fn read_serial(dir: &Path) -> String {
    let vpd_serial = || {
        let page = fs::read(dir.join("device/vpd_pg80")).unwrap_or_default();
        let text = page.get(VPD_HEADER_BYTES..).unwrap_or_default();
        String::from_utf8_lossy(text).trim_matches(['\0', ' ']).to_owned()
    };
    // In order: virtio; NVMe and MMC; SCSI and SATA; and the WWID for disks without a serial number.
    let candidates = [
        read_attribute(&dir.join("serial")),
        read_attribute(&dir.join("device/serial")),
        vpd_serial(),
        read_attribute(&dir.join("wwid")),
        read_attribute(&dir.join("device/wwid")),
    ];
    candidates
        .into_iter()
        .find(|text| !text.is_empty())
        .unwrap_or_default()
}

/// Returns the last [`MAX_ID_CHARS`] characters of `id`, without surrounding spaces.
fn truncate_id(id: &str) -> String {
    let excess = id.chars().count().saturating_sub(MAX_ID_CHARS);
    let tail: String = id.chars().skip(excess).collect();
    tail.trim().to_owned()
}

impl Host {
    pub(crate) fn real() -> Self {
        Self::with_root(Path::new("/"))
    }

    pub(crate) fn with_root(root: &Path) -> Self {
        Self {
            sys: root.join("sys"),
            proc: root.join("proc"),
            dev: root.join("dev"),
        }
    }

    /// Lists the machine's fixed physical disks, without removable media and virtual devices such as RAID
    /// arrays.
    pub(crate) fn disks(&self) -> Vec<LocalDisk> {
        let Ok(entries) = fs::read_dir(self.sys.join("block")) else {
            return vec![];
        };
        let mut names: Vec<String> = entries
            .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
            .collect();
        names.sort();
        let mut disks: Vec<LocalDisk> = names.iter().filter_map(|name| self.disk(name)).collect();

        // The namespaces of an NVMe drive share its serial number, and some disks have none. Identify such
        // disks by their WWID, or failing that, by their bus path.
        self.replace_ambiguous_serials(&mut disks, Self::wwid);
        self.replace_ambiguous_serials(&mut disks, Self::bus_path);

        for LocalDisk { disk, .. } in &mut disks {
            disk.serial = truncate_id(&disk.serial);
        }
        disks
    }

    /// Replaces each empty or shared serial number with the ID that `find_id` returns for the disk's kernel
    /// name. A disk without such an ID keeps its serial number.
    fn replace_ambiguous_serials(&self, disks: &mut [LocalDisk], find_id: fn(&Self, &str) -> Option<String>) {
        let serials: Vec<String> = disks
            .iter()
            .map(|local_disk| local_disk.disk.serial.clone())
            .collect();
        for LocalDisk { disk, .. } in disks {
            let is_shared = serials.iter().filter(|serial| **serial == disk.serial).count() > 1;
            if (disk.serial.is_empty() || is_shared)
                && let Some(id) = find_id(self, &disk.name)
            {
                disk.serial = id;
            }
        }
    }

    /// Returns the WWIDs and bus paths of `disks`, and the physical network interfaces.
    pub(crate) fn devices(&self, disks: &[Disk]) -> Devices {
        let ids = disks.iter().map(|disk| DiskIds {
            name: disk.name.clone(),
            // SATA disks pad their WWID with spaces.
            wwid: self
                .wwid(&disk.name)
                .map(|id| id.split_whitespace().collect::<Vec<_>>().join("_")),
            path: self.bus_path(&disk.name),
        });
        Devices {
            disks: ids.collect(),
            interfaces: self.physical_interfaces(),
        }
    }

    /// Lists the network interfaces that have a device behind them, sorted by name.
    fn physical_interfaces(&self) -> Vec<Interface> {
        let Ok(entries) = fs::read_dir(self.sys.join("class/net")) else {
            return vec![];
        };
        let mut interfaces: Vec<Interface> = entries
            .filter_map(Result::ok)
            .filter(|entry| entry.path().join("device").exists())
            .filter_map(|entry| {
                Some(Interface {
                    name: entry.file_name().into_string().ok()?,
                    mac: read_attribute(&entry.path().join("address")).parse().ok()?,
                })
            })
            .collect();
        interfaces.sort_by(|a, b| a.name.cmp(&b.name));
        interfaces
    }

    fn wwid(&self, name: &str) -> Option<String> {
        let files =
            ["wwid", "device/wwid"].map(|file| read_attribute(&self.sys.join("block").join(name).join(file)));
        files.into_iter().find(|wwid| !wwid.is_empty())
    }

    /// Returns the disk's bus path: its controller's PCI address, followed by its ATA port, SCSI address or
    /// NVMe namespace. The kernel's host and device numbers are omitted, because they can change between
    /// boots.
    fn bus_path(&self, name: &str) -> Option<String> {
        let dir = self.sys.join("block").join(name);
        let device = dir.join("device").canonicalize().ok()?;
        let file_name = |path: &Path| path.file_name()?.to_str().map(str::to_owned);

        // A PCI address looks like `0000:00:1f.2`.
        let is_pci = |name: &String| name.matches(':').count() == 2 && name.contains('.');
        let pci = device.ancestors().filter_map(file_name).find(is_pci)?;
        let mut parts = vec![format!("pci-{pci}")];

        // The number of the ATA port on the controller, if the disk is attached to one.
        for path in device.ancestors() {
            if let Some(port) = file_name(path)
                && port.starts_with("ata")
            {
                parts.push(read_attribute(&path.join("ata_port").join(port).join("port_no")));
                break;
            }
        }

        // A SCSI address is `HOST:CHANNEL:TARGET:LUN`.
        if let Some(address) = file_name(&device)
            && address.matches(':').count() == 3
            && let Some((_host, rest)) = address.split_once(':')
        {
            parts.push(rest.to_owned());
        }

        // Only NVMe disks have a namespace ID. For other disks, this part is empty and is dropped.
        parts.push(read_attribute(&dir.join("nsid")));

        parts.retain(|part| !part.is_empty());
        Some(parts.join("-"))
    }

    pub(crate) fn is_uefi(&self) -> bool {
        self.sys.join("firmware/efi").exists()
    }

    /// Reads the block device with this kernel name. Returns `None` if it is not a fixed physical disk.
    fn disk(&self, name: &str) -> Option<LocalDisk> {
        let dir = self.sys.join("block").join(name);
        let sectors: u64 = read_attribute(&dir.join("size")).parse().ok()?;
        let is_fixed_disk = dir.join("device").exists() && read_attribute(&dir.join("removable")) != "1";
        // The kernel also lists the boot areas of flash cards and the individual paths of dual-port NVMe
        // drives as disks.
        let is_boot_area = name.contains("boot");
        let is_nvme_path = || read_attribute(&dir.join("hidden")) == "1";
        if !is_fixed_disk || sectors == 0 || is_boot_area || is_nvme_path() {
            return None;
        }
        let device = self.dev.join(name);
        let mounts = fs::read_to_string(self.proc.join("mounts")).unwrap_or_default();
        let is_iso_mount =
            |line: &str| line.starts_with(&format!("/dev/{name} ")) && line.contains(" iso9660 ");
        // Exclude the installation medium explicitly, because some USB sticks claim not to be removable.
        if mounts.lines().any(is_iso_mount) {
            return None;
        }
        Some(LocalDisk {
            is_bios_bootable: read_attribute(&dir.join("queue/logical_block_size")) != "4096",
            disk: Disk {
                name: name.to_owned(),
                serial: read_serial(&dir),
                model: read_attribute(&dir.join("device/model")),
                size_bytes: sectors.saturating_mul(SECTOR_BYTES),
                // An unreadable disk may hold data, so it counts as in use.
                in_use: !disk::is_blank(&device).unwrap_or(false),
            },
            device,
        })
    }

    /// Collects the hardware inventory that an administrator sees before approving the machine.
    pub(crate) fn inventory(&self) -> HardwareInventory {
        let read_dmi = |name: &str| read_attribute(&self.sys.join("class/dmi/id").join(name));
        let memory = fs::read_to_string(self.proc.join("meminfo")).unwrap_or_default();
        let memory_kib = memory
            .lines()
            .find_map(|line| line.strip_prefix("MemTotal:"))
            .and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok());
        let cpuinfo = fs::read_to_string(self.proc.join("cpuinfo")).unwrap_or_default();
        let cpus = cpuinfo
            .lines()
            .filter(|line| line.starts_with("processor"))
            .count();
        HardwareInventory {
            model: format!("{} {}", read_dmi("sys_vendor"), read_dmi("product_name"))
                .trim()
                .to_owned(),
            serial: read_dmi("product_serial"),
            firmware: if self.is_uefi() { "uefi" } else { "bios" }.to_owned(),
            cpus: u32::try_from(cpus).unwrap_or(u32::MAX),
            memory_bytes: memory_kib.unwrap_or(0) << 10,
            disks: self
                .disks()
                .into_iter()
                .map(|local_disk| local_disk.disk)
                .collect(),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Writes `files` under `root`, and returns a `Host` that reads them.
    pub(crate) fn fake_host(root: &Path, files: &[(&str, &[u8])]) -> Host {
        for (path, contents) in files {
            let path = root.join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, contents).unwrap();
        }
        Host::with_root(root)
    }

    #[test]
    fn a_shared_or_missing_serial_number_falls_back_to_the_wwid_or_the_path() {
        let dir = tempfile::tempdir().unwrap();

        // The two NVMe namespaces share a serial number. The SATA disk `sda` has neither a serial number nor
        // a WWID, and is attached to port 2 of its controller.
        let sata = "sys/devices/pci0000:00/0000:00:1f.2/ata7";
        let host = fake_host(
            dir.path(),
            &[
                ("sys/block/nvme0n1/size", b"8"),
                ("sys/block/nvme0n1/device/serial", b"TWIN"),
                ("sys/block/nvme0n1/wwid", b"eui.01"),
                ("sys/block/nvme0n2/size", b"8"),
                ("sys/block/nvme0n2/device/serial", b"TWIN"),
                ("sys/block/nvme0n2/wwid", b"eui.02"),
                ("sys/block/sda/size", b"8"),
                (&format!("{sata}/ata_port/ata7/port_no"), b"2"),
                (&format!("{sata}/host6/target6:0:0/6:0:0:0/model"), b"disk"),
            ],
        );
        let device = dir.path().join(sata).join("host6/target6:0:0/6:0:0:0");
        std::os::unix::fs::symlink(device, dir.path().join("sys/block/sda/device")).unwrap();
        let serials: Vec<String> = host
            .disks()
            .into_iter()
            .map(|local_disk| local_disk.disk.serial)
            .collect();
        assert_eq!(serials, ["eui.01", "eui.02", "pci-0000:00:1f.2-2-0:0:0"]);
        let devices = host.devices(&host.inventory().disks);
        assert_eq!(devices.ids_of("nvme0n2"), ["eui.02"]);
        assert_eq!(devices.ids_of("sda"), ["pci-0000:00:1f.2-2-0:0:0"]);
    }

    #[test]
    fn disks_are_identified_by_their_serial_numbers() {
        let dir = tempfile::tempdir().unwrap();
        let host = fake_host(
            dir.path(),
            &[
                ("sys/block/vda/size", b"8\n"),
                ("sys/block/vda/serial", b"VIRT"),
                ("sys/block/vda/device/vendor", b""),
                ("dev/vda", &[0; 4096]),
                ("sys/block/nvme0n1/size", b"8\n"),
                ("sys/block/nvme0n1/device/serial", b"NVME   \n"),
                ("sys/block/nvme0n1/device/model", b"Fast\n"),
                ("dev/nvme0n1", &[1; 4096]),
                ("sys/block/sda/size", b"8\n"),
                ("sys/block/sda/device/vpd_pg80", b"\0\x80\0\x06  SATA"),
                // `sda` has no device file, so it is unreadable and counts as in use.
                // The remaining devices are not listed: a removable stick, the mounted ISO image, a virtual
                // device and an empty drive.
                ("sys/block/sdb/size", b"8\n"),
                ("sys/block/sdb/removable", b"1\n"),
                ("sys/block/sdb/device/model", b"Stick"),
                ("sys/block/sdc/size", b"8\n"),
                ("sys/block/sdc/device/model", b"The installation medium"),
                ("proc/mounts", b"/dev/sdc /run/iso iso9660 ro 0 0\n"),
                ("sys/block/loop0/size", b"8\n"),
                ("sys/block/sr0/size", b"0\n"),
                ("sys/block/sr0/device/model", b"CD"),
                ("proc/meminfo", b"MemTotal:  2048 kB\nMemFree: 1 kB\n"),
                ("proc/cpuinfo", b"processor\t: 0\nmodel\t: 1\n\nprocessor\t: 1\n"),
                ("sys/class/dmi/id/sys_vendor", b"Maker\n"),
                ("sys/class/dmi/id/product_name", b"Model\n"),
            ],
        );
        let inventory = host.inventory();
        let disks: Vec<_> = inventory
            .disks
            .iter()
            .map(|disk| (disk.name.as_str(), disk.serial.as_str(), disk.in_use))
            .collect();
        assert_eq!(
            disks,
            [
                ("nvme0n1", "NVME", true),
                ("sda", "SATA", true),
                ("vda", "VIRT", false)
            ]
        );
        assert_eq!(inventory.cpus, 2);
        assert_eq!(inventory.memory_bytes, 2 << 20);
        assert_eq!(inventory.model, "Maker Model");
        assert_eq!(inventory.firmware, "bios");
    }

    #[test]
    fn a_second_path_or_a_boot_area_is_not_a_disk() {
        let dir = tempfile::tempdir().unwrap();
        let host = fake_host(
            dir.path(),
            &[
                ("sys/block/mmcblk0/size", b"8"),
                ("sys/block/mmcblk0/device/serial", b"CARD"),
                ("sys/block/mmcblk0boot0/size", b"8"),
                ("sys/block/mmcblk0boot0/device/serial", b"BOOT"),
                ("sys/block/nvme0c0n1/size", b"8"),
                ("sys/block/nvme0c0n1/device/serial", b"PATH"),
                ("sys/block/nvme0c0n1/hidden", b"1"),
            ],
        );
        let names = Vec::from_iter(host.disks().into_iter().map(|local_disk| local_disk.disk.name));
        assert_eq!(names, ["mmcblk0"]);
    }
}
