//! The intermediate form of a VM that the parser of each configuration format builds.
//!
//! Parser errors are sentence fragments about the configuration file, such as "it has no `<os>`". The caller
//! adds the context.

use std::collections::BTreeMap;
use std::fmt::Display;

use super::{Bus, Description, Disk, DiskOptions, Model, Nic, NicOptions, text};
use crate::bytes::printable;
use crate::detect::DiskFormat;

const MAX_DEVICES: usize = 64;
const MAX_WARNINGS: usize = 100;
/// The most names in one warning about unknown settings.
const MAX_LISTED_SETTINGS: usize = 8;
const MAX_NOTES_BYTES: usize = 8 << 10;
const MAX_TAGS: usize = 64;
const MAX_DISK_NAME_BYTES: usize = 32;
/// The size of a disk whose size will be taken from its file.
pub(super) const UNKNOWN_SIZE: u64 = 0;

/// A parsed VM configuration whose disk files have not been located yet.
#[derive(Debug, Default)]
pub(crate) struct Definition {
    pub(crate) vm: Description,
    /// The file of each disk or firmware state, keyed by disk name. A disk without an entry is blank.
    pub(crate) files: BTreeMap<String, FileReference>,
    /// The reason why a disk cannot be read, keyed by disk name.
    pub(super) unreadable_disks: BTreeMap<String, String>,
}

/// A file that the configuration refers to.
#[derive(Clone, Debug)]
pub(crate) struct FileReference {
    /// A path, or a volume id in the storage of the source system.
    pub(crate) location: String,
    /// The format that the configuration declares. It is never overridden by probing, because a guest
    /// controls the first bytes of its raw disk and could imitate another format.
    pub(super) format: Option<DiskFormat>,
}

impl Definition {
    pub(super) fn warn(&mut self, warning: &str) {
        let warning = printable(warning);
        let warnings = &mut self.vm.warnings;
        if warnings.len() < MAX_WARNINGS && !warnings.contains(&warning) {
            warnings.push(warning);
        }
    }

    /// Warns that a setting or device is not carried over to the imported VM.
    pub(super) fn warn_dropped(&mut self, item: impl Display) {
        self.warn(&format!("not kept: {item}"));
    }

    /// Warns about settings that the reader has not used. It names them only, because values may be secret.
    pub(super) fn warn_unused<'a>(&mut self, names: impl IntoIterator<Item = &'a str>) {
        let names = Vec::from_iter(names.into_iter().map(|name| format!("`{name:.40}`")));
        for chunk in names.chunks(MAX_LISTED_SETTINGS) {
            self.warn_dropped(chunk.join(", "));
        }
    }

    /// Huge pages and host CPUs belong to the source's host, and need an administrator's consent here.
    pub(super) fn warn_huge_pages(&mut self) {
        self.warn_dropped("huge pages; turn them on with `hearth vm update --huge-pages`");
    }

    pub(super) fn warn_pinned_cpus(&mut self) {
        self.warn_dropped("the choice of host CPUs; pin the vCPUs with `hearth vm update --pinned-cpus`");
    }

    pub(super) fn set_notes(&mut self, notes: &str) {
        let is_allowed = |c: &char| !c.is_control() || "\t\n".contains(*c);
        let mut notes = String::from_iter(notes.trim().chars().filter(is_allowed));
        if notes.len() > MAX_NOTES_BYTES {
            notes.truncate(notes.floor_char_boundary(MAX_NOTES_BYTES));
            self.warn_dropped("the notes beyond their first 8 KiB");
        }
        self.vm.options.notes = notes;
    }

    pub(super) fn add_tag(&mut self, tag: &str) {
        if self.vm.options.tags.len() == MAX_TAGS {
            return self.warn_dropped(format!("the tags beyond the first {MAX_TAGS}"));
        }
        self.vm.options.tags.push(printable(tag));
    }

    /// Records the file that holds the disk or firmware state called `name`.
    pub(super) fn add_file(&mut self, name: &str, location: &str, format: Option<DiskFormat>) {
        self.files.insert(
            name.to_owned(),
            FileReference {
                location: location.to_owned(),
                format,
            },
        );
    }

    /// Maps a controller name from any of the supported formats to a bus.
    ///
    /// A controller that Hearth lacks is replaced, with a warning, by `fallback`. IDE disks and Windows
    /// guests get SATA instead, because the guest is unlikely to have a driver for the fallback.
    pub(super) fn map_bus(&mut self, disk: &str, controller: &str, fallback: Bus) -> Bus {
        let substitute = match controller.to_ascii_lowercase().as_str() {
            "virtio" => return Bus::Virtio,
            "sata" | "ahci" | "vmware.sata.ahci" => return Bus::Sata,
            "pvscsi" | "vmpvscsi" | "virtualscsi" => return Bus::Pvscsi,
            name if name.starts_with("virtio") => return Bus::Scsi,
            "ide" => Bus::Sata,
            _ if self.vm.windows => Bus::Sata,
            _ => fallback,
        };
        self.warn(&format!(
            "disk {disk} moves from {controller} to {}",
            substitute.name()
        ));
        substitute
    }

    pub(super) fn add_disk(
        &mut self,
        name: &str,
        bus: Bus,
        serial: Option<&str>,
        size_bytes: u64,
        options: DiskOptions,
    ) -> Result<(), String> {
        if self.vm.disks.iter().any(|disk| disk.name == name) {
            return Err(format!("it has two disks named `{name}`"));
        }
        if self.vm.disks.len() == MAX_DEVICES || name.len() > MAX_DISK_NAME_BYTES {
            return Err(format!(
                "it has more than {MAX_DEVICES} disks, or one with an invalid name"
            ));
        }
        self.vm.disks.push(Disk {
            name: name.to_owned(),
            bus,
            serial: serial.map(printable),
            size_bytes,
            options,
        });
        Ok(())
    }

    /// Gives the disks and NICs named in `order` their boot indexes, and makes the first disk the root disk by moving
    /// it to the front. Other names are skipped. If no disk is named, the firmware sees all of them.
    pub(super) fn apply_boot_order<'a>(&mut self, order: impl IntoIterator<Item = &'a str>) {
        let Description { disks, nics, .. } = &mut self.vm;
        let mut order = Vec::from_iter(order.into_iter().map(|name| name.trim().to_owned()));
        if !disks.iter().any(|disk| order.contains(&disk.name)) {
            order.extend(disks.iter().map(|disk| disk.name.clone()));
        }
        let mut positions = Vec::new();
        let mut boot_indexes = 1..=u8::MAX;
        for name in &order {
            if let Some(position) = disks.iter().position(|disk| disk.name == *name) {
                if !positions.contains(&position) {
                    positions.push(position);
                    disks[position].options.boot_index = boot_indexes.next();
                }
            } else if let Some(nic) = nics.iter_mut().find(|nic| nic.name == *name) {
                nic.options.boot_index = nic.options.boot_index.or_else(|| boot_indexes.next());
            }
        }
        // A single boot disk needs no index to come first.
        if let [position] = positions[..] {
            disks[position].options.boot_index.take_if(|index| *index == 1);
        }
        let Some(&index) = positions.first() else {
            return;
        };
        // This moves the boot disk to the front, and keeps the order of the others.
        disks[..=index].rotate_right(1);
        if index > 0 {
            let warning = format!(
                "the boot disk {} becomes the first disk, so device names in the guest may change",
                disks[0].name
            );
            self.warn(&warning);
        }
    }

    /// Like [`Self::apply_boot_order`], for a firmware that sees every disk: the others follow those in `first`.
    pub(super) fn boot_first<'a>(&mut self, first: impl IntoIterator<Item = &'a str>) {
        let mut order = Vec::from_iter(first.into_iter().map(str::to_owned));
        order.extend(self.vm.disks.iter().map(|disk| disk.name.clone()));
        self.apply_boot_order(order.iter().map(String::as_str));
    }

    /// Adds a CD-ROM drive. The CD in it, if any, is not imported and causes a warning.
    pub(super) fn add_cdrom(&mut self, medium: Option<&str>) {
        self.vm.cdrom_drives = self.vm.cdrom_drives.saturating_add(1);
        if let Some(medium) = medium.filter(|medium| !["", "none"].contains(medium)) {
            self.warn_dropped(format!("the CD `{medium}`"));
        }
    }

    pub(super) fn add_nic(
        &mut self,
        name: &str,
        model: &str,
        mac: Option<&str>,
        network: &str,
        options: NicOptions,
    ) -> Result<(), String> {
        if self.vm.nics.len() == MAX_DEVICES {
            return Err(format!("it has more than {MAX_DEVICES} NICs"));
        }
        let model = match model.to_ascii_lowercase().as_str() {
            "e1000" => Model::E1000,
            "e1000e" => Model::E1000e,
            "vmxnet3" => Model::Vmxnet3,
            other if other.starts_with("virtio") => Model::Virtio,
            _ => {
                self.warn(&format!("NIC {name} changes from {model} to e1000"));
                Model::E1000
            }
        };
        let mac = match mac {
            None | Some("") => None,
            Some(written) => {
                let bytes = text::parse_hex_bytes::<6>(written, "a MAC address")?;
                Some(bytes.map(|byte| format!("{byte:02x}")).join(":"))
            }
        };
        self.vm.nics.push(Nic {
            name: name.to_owned(),
            model,
            mac,
            network: printable(network),
            options,
        });
        Ok(())
    }
}
