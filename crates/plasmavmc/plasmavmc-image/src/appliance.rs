//! Matches the members of an archive with the disks that its OVF descriptor names.

use std::fs;

use crate::bytes::printable;
use crate::detect::{Content, DiskFormat};
use crate::ovf::{self, Descriptor, Disk};
use crate::unpack::Unpacked;
use crate::{ImportError, Requirements};

/// What an OVA holds beside its root disk.
#[derive(Default)]
pub(crate) struct Appliance {
    pub(crate) requirements: Requirements,
    pub(crate) data_disks: Vec<Member>,
}

pub(crate) enum Member {
    File(Unpacked),
    /// A size in bytes.
    Empty(u64),
}

/// The first descriptor among the files.
pub(crate) fn descriptor(
    files: &[(String, Unpacked)],
) -> Result<Option<Result<Descriptor, String>>, ImportError> {
    for (_, file) in files {
        if matches!(file.content, Content::Data(_) | Content::Other(_))
            && fs::metadata(&file.path)?.len() <= ovf::MAX_BYTES
            && let Some(descriptor) = ovf::parse(&fs::read(&file.path)?)
        {
            return Ok(Some(descriptor));
        }
    }
    Ok(None)
}

fn base_name(name: &str) -> &str {
    name.rsplit('/').next().unwrap_or(name)
}

/// Takes the descriptor's disks out of `files`, and returns the root disk with the rest attached. On an error, which is a
/// clause about the descriptor, `files` is unchanged.
pub(crate) fn assemble(
    descriptor: Descriptor,
    files: &mut Vec<(String, Unpacked)>,
) -> Result<Unpacked, String> {
    let position = |files: &[(String, Unpacked)], reference: &str| {
        // A reference is a URL, but most exporters write the plain name.
        let names = [reference, &reference.replace("%20", " ")].map(|name| printable(base_name(name)));
        files.iter().position(|(name, file)| {
            names.iter().any(|wanted| wanted == base_name(name)) && !matches!(file.content, Content::Other(_))
        })
    };
    let mut used = Vec::new();
    for disk in &descriptor.disks {
        if let Disk::File(name) = disk {
            let found = position(files, name).filter(|found| !used.contains(found));
            used.push(found.ok_or_else(|| format!("its disk `{}` is not in the archive", printable(name)))?);
        }
    }
    let mut root = None;
    let mut data_disks = Vec::new();
    for disk in descriptor.disks {
        let name = match disk {
            Disk::File(name) => name,
            Disk::Empty(size) => {
                data_disks.push(Member::Empty(size));
                continue;
            }
        };
        let Some(index) = position(files, &name) else {
            continue;
        };
        let (_, mut file) = files.remove(index);
        if matches!(file.content, Content::Data(_)) {
            // The descriptor says that it is a disk.
            file.content = Content::Disk(DiskFormat::Raw);
        }
        match root {
            None => root = Some(file),
            Some(_) => data_disks.push(Member::File(file)),
        }
    }
    let mut root = root.ok_or("it names no disk with contents")?;
    root.appliance = Some(Appliance {
        requirements: descriptor.requirements,
        data_disks,
    });
    Ok(root)
}
