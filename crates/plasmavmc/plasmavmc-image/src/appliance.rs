//! Matches the members of an archive with the disks that its OVF descriptor names. Such an archive (an OVA)
//! holds a whole VM, an *appliance*.

use crate::bytes::printable;
use crate::detect::{Content, DiskFormat};
use crate::unpack::UnpackedFile;
use crate::vm::{Definition, ovf, text, vagrant};
use crate::{ImportError, Requirements};

/// The root disk and the data disks.
const MAX_DISKS: usize = 1 + plasmavmc_core::MAX_VOLUMES_OF_VM;

/// The contents of an OVA other than its root disk.
#[derive(Default)]
pub(crate) struct Appliance {
    pub(crate) requirements: Requirements,
    pub(crate) data_disks: Vec<ApplianceDisk>,
}

pub(crate) enum ApplianceDisk {
    File(UnpackedFile),
    /// An empty disk with this size in bytes.
    Empty(u64),
}

/// Finds and parses the first OVF descriptor among `files`, which are the archive's members with their names.
/// Without one, the list of disks of a Vagrant box serves as the descriptor.
///
/// Returns `Ok(None)` if there is no descriptor, and `Ok(Some(Err(reason)))` if it cannot be parsed. The
/// outer error means that a file could not be read.
pub(crate) fn find_descriptor(
    files: &[(String, UnpackedFile)],
) -> Result<Option<Result<Definition, String>>, ImportError> {
    for (_, file) in files {
        if matches!(file.content, Content::Data(_) | Content::Other(_))
            && let Some(text) = text::read(&file.path)?.filter(|text| ovf::is_descriptor(text))
        {
            return Ok(Some(ovf::parse(&text).map_err(|reason| printable(&reason))));
        }
    }
    for (name, file) in files {
        if base_name(name) == vagrant::METADATA_FILE
            && let Some(parsed) = text::read(&file.path)?.and_then(|text| vagrant::parse(&text))
        {
            return Ok(Some(parsed));
        }
    }
    Ok(None)
}

pub(crate) fn base_name(name: &str) -> &str {
    name.rsplit(['/', '\\']).next().unwrap_or(name)
}

/// Returns whether the archive member is the file that `reference` names. A reference is a URL, but most
/// exporters write the name without percent-encoding, so both forms are tried.
pub(crate) fn matches_reference(member: &str, reference: &str) -> bool {
    let decoded = percent_encoding::percent_decode_str(reference).decode_utf8_lossy();
    [reference, &decoded]
        .iter()
        .any(|name| printable(base_name(name)) == base_name(member))
}

/// Returns the index of the member that `reference` names, unless that member cannot be a disk.
fn find_disk_member(files: &[(String, UnpackedFile)], reference: &str) -> Option<usize> {
    files.iter().position(|(name, file)| {
        let may_be_disk = !matches!(file.content, Content::Other(_));
        matches_reference(name, reference) && may_be_disk
    })
}

/// Removes the descriptor's disks from `files` and returns the root disk, with the other disks in its
/// `appliance` field.
///
/// On an error, `files` is unchanged. The error text completes the sentence "the OVF descriptor cannot be
/// used, because ...".
pub(crate) fn assemble(
    definition: Definition,
    files: &mut Vec<(String, UnpackedFile)>,
) -> Result<UnpackedFile, String> {
    let vm = &definition.vm;
    if vm.disks.len() > MAX_DISKS {
        return Err(format!("it has more than {MAX_DISKS} disks"));
    }

    // Check that each disk has a member of its own before removing any.
    let mut used_indices = Vec::new();
    for disk in &vm.disks {
        // A disk without a file is an empty disk.
        let Some(file) = definition.files.get(&disk.name) else {
            continue;
        };
        match find_disk_member(files, &file.location) {
            Some(index) if !used_indices.contains(&index) => used_indices.push(index),
            _ => {
                let location = printable(&file.location);
                return Err(format!("its disk `{location}` is not in the archive"));
            }
        }
    }

    // The first disk with contents is the root disk.
    let mut root = None;
    let mut data_disks = Vec::new();
    for disk in &vm.disks {
        let source = definition.files.get(&disk.name);
        let Some(index) = source.and_then(|source| find_disk_member(files, &source.location)) else {
            data_disks.push(ApplianceDisk::Empty(disk.size_bytes));
            continue;
        };
        let (_, mut file) = files.remove(index);
        if matches!(file.content, Content::Data(_)) {
            // Treat unrecognised data as a raw disk, because the descriptor lists it as a disk.
            file.content = Content::Disk(DiskFormat::Raw);
        }
        match root {
            None => root = Some(file),
            Some(_) => data_disks.push(ApplianceDisk::File(file)),
        }
    }

    let requirements = Requirements {
        vcpus: vm.vcpus,
        memory_bytes: vm.memory_bytes,
        uefi: vm.uefi,
        secure_boot: vm.secure_boot,
        tpm: vm.tpm,
        windows: vm.windows,
    };
    let mut root = root.ok_or("it names no disk with contents")?;
    root.appliance = Some(Appliance {
        requirements,
        data_disks,
    });
    Ok(root)
}
