//! The disks of an installation: selection, partitions, RAID arrays and file systems.
//!
//! A *system slot* holds one unpacked OS image, so that an update can be staged beside the running system.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use kindling_client::metal::layout::{Layout, RaidLevel};

use crate::disk;
use crate::host::{Host, LocalDisk};
use crate::program::{path_arg, run};

/// The standard input for a program that reads none.
const NO_INPUT: &str = "";
/// How long to wait for the device files of new partitions.
const DEVICE_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The `sfdisk` line for the first partition of a boot disk, from which both BIOS and UEFI boot. The script
/// `hearth-replace-disk` must create the same partitions as this module.
const BOOT_PARTITION_LINE: &str =
    "name=hearth-boot, size=512MiB, type=C12A7328-F81F-11D2-BA4B-00A0C93EC93B, attrs=LegacyBIOSBootable\n";
/// GPT partition type GUIDs.
const ROOT_TYPE: &str = "4F68BCE3-E8CD-4DB1-96E7-FBCAF984B709";
const DATA_TYPE: &str = "0FC63DAF-8483-4772-8E79-3D69D8477DE4";
const RAID_TYPE: &str = "A19D880F-05FC-4D3B-A006-743F0F84911E";

/// Size of the partition for the system slots. Only disks of at least `MIN_DISK_FOR_SLOTS_MIB` get one.
const SLOTS_MIB: u64 = 6 << 10;
const MIN_DISK_FOR_SLOTS_MIB: u64 = 16 << 10;
/// The space of the boot partition and of the two copies of the partition table.
const BOOT_AND_TABLES_MIB: u64 = 514;

/// Partition numbers on a boot disk.
const ROOT_PARTITION_NUMBER: u32 = 2;
const SLOTS_PARTITION_NUMBER: u32 = 3;
/// A data disk has only one partition.
const DATA_PARTITION_NUMBER: u32 = 1;

#[derive(Clone, Copy, Debug)]
enum VolumeKind {
    Root,
    Data,
}

/// A separate partition for the system slots, at the end of the boot disk. A mirrored or small boot disk has
/// none, and keeps the slots in the root file system.
#[derive(Debug)]
pub(crate) struct SlotPartition {
    pub(crate) device: PathBuf,
    pub(crate) uuid: String,
    /// The size of the root partition, which takes the space that this partition leaves.
    root_partition_mib: u64,
}

impl SlotPartition {
    fn for_disks(disks: &[LocalDisk]) -> Option<Self> {
        let [boot_disk] = disks else { return None };
        let disk_mib = boot_disk.disk.size_bytes >> 20;
        if disk_mib < MIN_DISK_FOR_SLOTS_MIB {
            return None;
        }
        Some(Self {
            device: partition_device(&boot_disk.device, SLOTS_PARTITION_NUMBER),
            uuid: new_uuid(),
            root_partition_mib: disk_mib - SLOTS_MIB - BOOT_AND_TABLES_MIB,
        })
    }
}

/// A file system, on one disk or on an array of several.
#[derive(Debug)]
pub(crate) struct Volume {
    kind: VolumeKind,
    pub(crate) disks: Vec<LocalDisk>,
    /// `None` if the file system is on a single disk, without an array.
    raid_level: Option<RaidLevel>,
    /// UUID of the file system. It is mounted by UUID, because an older installation has the same labels.
    pub(crate) uuid: String,
    /// Unused if there is no array.
    raid_uuid: String,
    pub(crate) slots: Option<SlotPartition>,
}

/// The disks that an installation overwrites.
#[derive(Debug)]
pub(crate) struct Storage {
    pub(crate) root: Volume,
    pub(crate) data: Option<Volume>,
}

impl Storage {
    /// Finds the approved disks and checks that they may be overwritten. Writes nothing.
    pub(crate) fn select(host: &Host, boot_serial: &str, layout: &Layout, wipe: bool) -> Result<Self> {
        let local_disks = host.disks();
        let mut disks = vec![];
        for serial in layout.disks(boot_serial) {
            let local_disk = find_by_serial(local_disks.clone(), &serial)?;
            ensure!(
                wipe || !local_disk.disk.in_use,
                "disk `{serial}` is not empty, and --wipe was not given; nothing was written"
            );
            disks.push(local_disk);
        }

        // The layout lists the boot disks first and the data disks last.
        let data_disks = disks.split_off(disks.len() - layout.data_disks.len());
        let boot_disks = disks;
        for local_disk in &boot_disks {
            ensure!(
                local_disk.is_bios_bootable || host.is_uefi(),
                "a BIOS cannot boot from disk `{}`, which has 4 KiB sectors; nothing was written; switch the machine to UEFI",
                local_disk.disk.serial
            );
        }

        let is_mirrored = layout.mirror.is_some();
        let root_raid_level = is_mirrored.then_some(RaidLevel::Raid1);
        let root = Volume::new(VolumeKind::Root, boot_disks, root_raid_level);
        let data = if data_disks.is_empty() {
            None
        } else {
            Some(Volume::new(VolumeKind::Data, data_disks, layout.data_level()))
        };
        Ok(Self { root, data })
    }

    fn volumes(&self) -> impl Iterator<Item = &Volume> {
        std::iter::once(&self.root).chain(&self.data)
    }

    /// Describes the selected disks, one on each line.
    pub(crate) fn describe(&self) -> String {
        let mut lines = vec![];
        for volume in self.volumes() {
            let label = volume.label();
            for LocalDisk { disk, .. } in &volume.disks {
                lines.push(format!(
                    "{} ({}, {} bytes): {label}",
                    disk.serial, disk.name, disk.size_bytes
                ));
            }
        }
        lines.join("\n")
    }

    /// Replaces the partition tables, and returns the output of `sfdisk`.
    ///
    /// `secret` is what a network installer authenticates with. It is saved on each disk until
    /// [`Storage::remove_secret`], so that the installation can resume after a power failure.
    pub(crate) fn partition(&self, secret: Option<&str>) -> Result<String> {
        let mut log = vec![];
        for volume in self.volumes() {
            for LocalDisk { device, .. } in &volume.disks {
                disk::erase(device)?;
                if let Some(secret) = secret {
                    disk::save_secret(device, secret)?;
                }
                log.push(volume.partition_disk(device)?);
            }
        }
        Ok(log.join("\n"))
    }

    /// Creates the arrays and their file systems. Returns the programs' output.
    pub(crate) fn format(&self) -> Result<String> {
        let logs: Result<Vec<String>> = self.volumes().map(Volume::format).collect();
        Ok(logs?.join("\n"))
    }

    pub(crate) fn remove_secret(&self) -> Result<()> {
        for local_disk in self.volumes().flat_map(|volume| &volume.disks) {
            disk::remove_secret(&local_disk.device)
                .context("cannot remove the installer's secret from the disk")?;
        }
        Ok(())
    }
}

impl Volume {
    fn new(kind: VolumeKind, disks: Vec<LocalDisk>, raid_level: Option<RaidLevel>) -> Self {
        Self {
            slots: match kind {
                VolumeKind::Root => SlotPartition::for_disks(&disks),
                VolumeKind::Data => None,
            },
            kind,
            disks,
            raid_level,
            uuid: new_uuid(),
            raid_uuid: new_uuid(),
        }
    }

    const fn label(&self) -> &'static str {
        match self.kind {
            VolumeKind::Root => "hearth",
            VolumeKind::Data => "hearth-data",
        }
    }

    /// Returns the UUID of the volume's RAID array, if it has one.
    pub(crate) fn array_uuid(&self) -> Option<&str> {
        let has_array = self.raid_level.is_some();
        has_array.then_some(self.raid_uuid.as_str())
    }

    /// Returns the partition of `disk` that belongs to this volume.
    fn partition_on(&self, disk: &Path) -> PathBuf {
        match self.kind {
            VolumeKind::Root => partition_device(disk, ROOT_PARTITION_NUMBER),
            VolumeKind::Data => partition_device(disk, DATA_PARTITION_NUMBER),
        }
    }

    /// Returns the device file of this volume's partition on each of its disks.
    fn partitions(&self) -> Vec<String> {
        self.disks
            .iter()
            .map(|local_disk| path_arg(&self.partition_on(&local_disk.device)))
            .collect()
    }

    /// The block device of the file system. The installed system gives its arrays the same names.
    pub(crate) fn device(&self) -> String {
        if self.raid_level.is_none() {
            // There is exactly one partition, so the concatenation is that partition's path.
            return self.partitions().concat();
        }
        match self.kind {
            VolumeKind::Root => "/dev/md0".to_owned(),
            VolumeKind::Data => "/dev/md1".to_owned(),
        }
    }

    /// Returns the `sfdisk` script for each disk of this volume. The last partition takes the remaining space.
    fn partition_table(&self) -> String {
        let partition_type = match (self.raid_level, self.kind) {
            (Some(_), _) => RAID_TYPE,
            (None, VolumeKind::Root) => ROOT_TYPE,
            (None, VolumeKind::Data) => DATA_TYPE,
        };
        let mut table = String::from("label: gpt\n");
        if matches!(self.kind, VolumeKind::Root) {
            table += BOOT_PARTITION_LINE;
        }
        let volume_partition = format!("name={}, type={partition_type}", self.label());
        if let Some(slots) = &self.slots {
            table += &format!("{volume_partition}, size={}MiB\n", slots.root_partition_mib);
            table += &format!("name=hearth-system, type={DATA_TYPE}\n");
        } else {
            table += &format!("{volume_partition}\n");
        }
        table
    }

    /// Writes the partition table to `device` and waits for the new partition. Returns the output of
    /// `sfdisk`.
    fn partition_disk(&self, device: &Path) -> Result<String> {
        let table = self.partition_table();
        let log = run(
            "sfdisk",
            &[
                "--wipe",
                "always",
                "--wipe-partitions",
                "always",
                &path_arg(device),
            ],
            &table,
        )?;
        let partition = self.partition_on(device);
        let start = Instant::now();
        while !partition.exists() {
            ensure!(
                start.elapsed() < DEVICE_TIMEOUT,
                "timed out waiting for the new partition devices"
            );
            std::thread::sleep(POLL_INTERVAL);
        }
        // The new partition may start at an old LVM or RAID signature that no partition table listed.
        disk::erase(&partition)?;
        Ok(log)
    }

    /// Creates the volume's array, if it has one, and its file systems. Returns the programs' output.
    fn format(&self) -> Result<String> {
        let device = self.device();
        let mut log = String::new();
        if let Some(level) = self.raid_level {
            log = self.create_array(&device, level)?;
        }
        if let Some(slots) = &self.slots {
            disk::erase(&slots.device)?;
            log += &make_ext4(&path_arg(&slots.device), "hearth-system", &slots.uuid)?;
        }
        Ok(log + &make_ext4(&device, self.label(), &self.uuid)?)
    }

    /// Creates the RAID array `device` from the volume's partitions. Returns the output of `mdadm`.
    fn create_array(&self, device: &str, level: RaidLevel) -> Result<String> {
        // The kernel module has the name of the RAID level.
        run("modprobe", &[&level.to_string()], NO_INPUT)?;
        let members = self.partitions();
        let options = [
            format!("--level={level}"),
            format!("--raid-devices={}", members.len()),
            format!("--name={}", self.label()),
            format!("--uuid={}", self.raid_uuid),
        ];
        let mut arguments = vec!["--create", device, "--run", "--metadata=1.2", "--homehost=any"];
        let is_mirrored = level != RaidLevel::Raid0;
        if is_mirrored {
            // Skip the initial resync. Mirrors have no parity, so blocks that were never written may differ.
            arguments.extend(["--assume-clean", "--bitmap=internal"]);
        }
        arguments.extend(options.iter().chain(&members).map(String::as_str));
        run("mdadm", &arguments, NO_INPUT)
    }
}

fn make_ext4(device: &str, label: &str, uuid: &str) -> Result<String> {
    run(
        "mkfs.ext4",
        &["-q", "-F", "-b", "4096", "-L", label, "-U", uuid, device],
        NO_INPUT,
    )
}

fn new_uuid() -> String {
    uuid::Uuid::from_bytes(rand::random()).to_string()
}

/// Stops the arrays that were created during this boot. The installer never assembles any others.
pub(crate) fn stop_arrays() -> Result<()> {
    for array in ["md0", "md1"] {
        let state = fs::read_to_string(format!("/sys/block/{array}/md/array_state"));
        // The state file is missing, or says `clear`, unless the array exists.
        let exists = state.is_ok_and(|state| state.trim() != "clear");
        if exists {
            run("mdadm", &["--stop", &format!("/dev/{array}")], NO_INPUT)?;
        }
    }
    Ok(())
}

/// Returns the only disk with this serial number. Fails if there are none or several, so that no disk is
/// overwritten by mistake.
pub(crate) fn find_by_serial(disks: Vec<LocalDisk>, serial: &str) -> Result<LocalDisk> {
    let available: Vec<String> = disks
        .iter()
        .map(|local_disk| format!("`{}` ({})", local_disk.disk.serial, local_disk.disk.name))
        .collect();
    let mut matching: Vec<LocalDisk> = disks
        .into_iter()
        .filter(|local_disk| local_disk.disk.serial == serial)
        .collect();
    if matching.len() > 1 {
        bail!("several disks have the serial number `{serial}`; nothing was written");
    }
    // An empty serial number identifies no disk, even if only one disk lacks a serial number.
    if matching.is_empty() || serial.is_empty() {
        bail!(
            "there is no disk with the serial number `{serial}`; nothing was written; available disks: {}",
            available.join(", ")
        );
    }
    Ok(matching.remove(0))
}

/// Returns the device file of a partition, such as `sda1` or `nvme0n1p1`.
pub(crate) fn partition_device(device: &Path, number: u32) -> PathBuf {
    let name = path_arg(device);
    let separator = if name.ends_with(|c: char| c.is_ascii_digit()) {
        "p"
    } else {
        ""
    };
    PathBuf::from(format!("{name}{separator}{number}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::tests::fake_host;

    #[test]
    fn only_the_approved_disk_is_selected() {
        let dir = tempfile::tempdir().unwrap();
        let host = fake_host(
            dir.path(),
            &[
                ("sys/block/sda/size", b"8"),
                ("sys/block/sda/device/serial", b"BLANK"),
                ("dev/sda", &[0; 4096]),
                ("sys/block/sdb/size", b"8"),
                ("sys/block/sdb/device/serial", b"FULL"),
                ("dev/sdb", &[1; 4096]),
                ("sys/block/sdc/size", b"8"),
                ("sys/block/sdc/device/serial", b"TWIN"),
                ("dev/sdc", &[0; 4096]),
                ("sys/block/sdd/size", b"8"),
                ("sys/block/sdd/device/serial", b"TWIN"),
                ("dev/sdd", &[0; 4096]),
                ("sys/block/sde/size", b"8"),
                ("sys/block/sde/device/model", b"nameless"),
                ("dev/sde", &[0; 4096]),
                ("sys/block/sdf/size", b"8"),
                ("sys/block/sdf/device/serial", b"4KN"),
                ("sys/block/sdf/queue/logical_block_size", b"4096"),
                ("dev/sdf", &[0; 4096]),
            ],
        );
        // Selects a boot disk by serial number, and returns its kernel name.
        let select = |serial, wipe| {
            Storage::select(&host, serial, &Layout::default(), wipe)
                .map(|storage| storage.root.disks[0].disk.name.clone())
                .map_err(|error| error.to_string())
        };
        let wipe = true;
        let no_wipe = false;
        assert_eq!(select("BLANK", no_wipe).unwrap(), "sda");
        assert_eq!(select("FULL", wipe).unwrap(), "sdb");
        assert!(select("FULL", no_wipe).unwrap_err().contains("is not empty"));
        assert!(select("TWIN", wipe).unwrap_err().contains("several disks"));
        assert!(select("OTHER", wipe).unwrap_err().contains("`BLANK` (sda)"));
        assert!(select("", wipe).is_err());
        assert!(
            select("4KN", no_wipe)
                .unwrap_err()
                .contains("switch the machine to UEFI")
        );

        // Mirrors and data disks must be blank too. A data disk may have 4 KiB sectors, as it is not booted.
        let mut layout = Layout::default();
        layout.mirror = Some("FULL".into());
        layout.data_disks = vec!["4KN".into()];
        let error = Storage::select(&host, "BLANK", &layout, no_wipe).unwrap_err();
        assert!(error.to_string().contains("`FULL` is not empty"), "{error}");
        let storage = Storage::select(&host, "BLANK", &layout, wipe).unwrap();
        assert_eq!(storage.root.device(), "/dev/md0");
        assert!(storage.data.unwrap().device().ends_with("/sdf1"));
    }

    #[test]
    fn partition_names_depend_on_the_disk_name() {
        for (device, expected) in [
            ("/dev/sda", "/dev/sda2"),
            ("/dev/nvme0n1", "/dev/nvme0n1p2"),
            ("/dev/mmcblk0", "/dev/mmcblk0p2"),
        ] {
            assert_eq!(partition_device(Path::new(device), 2), Path::new(expected));
        }
    }
}
