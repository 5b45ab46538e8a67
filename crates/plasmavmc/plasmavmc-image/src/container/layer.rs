//! Reads the entries of a layer, which is a tar archive.
//!
//! The extension headers are parsed here. The tar library splits them at line breaks, which binary attributes such
//! as file capabilities contain, and sets no limit on their size.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use tar::EntryType;

use super::digest::damaged;
use crate::ImportError;

const MAX_EXTENSION_BYTES: u64 = 1 << 20;
pub(super) const XATTR_PREFIX: &str = "SCHILY.xattr.";

#[derive(Debug)]
pub(super) enum Contents {
    Directory,
    /// The data is in the archive of that layer.
    File {
        layer: usize,
        offset: u64,
        size: u64,
    },
    Symlink(Vec<u8>),
    /// A device or a named pipe.
    Special {
        kind: EntryType,
        major: u32,
        minor: u32,
    },
}

#[derive(Debug)]
pub(super) struct Inode {
    pub(super) contents: Contents,
    pub(super) mode: u32,
    pub(super) uid: u32,
    pub(super) gid: u32,
    pub(super) mtime: u32,
    pub(super) xattrs: Vec<(String, Vec<u8>)>,
}

pub(super) enum Target {
    New(Inode),
    /// A hard link to the file with this path.
    Link(Vec<u8>),
}

pub(super) struct Entry {
    pub(super) path: Vec<u8>,
    pub(super) target: Target,
}

/// The values that extension headers set for the next entry.
type Extensions = BTreeMap<String, Vec<u8>>;

/// Calls `apply` for each entry of the layer with that number.
pub(super) fn read(
    archive: &Path,
    layer: usize,
    mut apply: impl FnMut(Entry) -> Result<(), ImportError>,
) -> Result<(), ImportError> {
    let invalid = |error: io::Error| damaged(format!("layer {}: {error}", layer + 1));
    let file = File::open(archive)?;
    let archive_bytes = file.metadata()?.len();
    let mut archive = tar::Archive::new(file);
    let mut extensions = Extensions::new();
    let mut has_pax_header = false;
    for entry in archive.entries_with_seek().map_err(invalid)?.raw(true) {
        let mut entry = entry.map_err(invalid)?;
        if entry.raw_file_position().saturating_add(entry.size()) > archive_bytes {
            return Err(invalid(io::ErrorKind::UnexpectedEof.into()));
        }
        match entry.header().entry_type() {
            EntryType::XGlobalHeader => {}
            EntryType::XHeader => {
                if std::mem::replace(&mut has_pax_header, true) {
                    return Err(invalid(io::Error::other("an entry has two pax headers")));
                }
                let records = read_extension(&mut entry).and_then(|bytes| parse_pax(&bytes));
                extensions.extend(records.map_err(invalid)?);
            }
            kind @ (EntryType::GNULongName | EntryType::GNULongLink) => {
                let mut name = read_extension(&mut entry).map_err(invalid)?;
                name.pop_if(|byte| *byte == 0);
                let key = if kind.is_gnu_longname() {
                    "path"
                } else {
                    "linkpath"
                };
                extensions.insert(key.to_owned(), name);
            }
            _ => {
                has_pax_header = false;
                apply(parse_entry(&entry, layer, std::mem::take(&mut extensions)).map_err(invalid)?)?;
            }
        }
    }
    Ok(())
}

fn read_extension(entry: &mut tar::Entry<'_, File>) -> io::Result<Vec<u8>> {
    if entry.size() > MAX_EXTENSION_BYTES {
        return Err(io::Error::other("an extension header is larger than 1 MiB"));
    }
    let mut bytes = Vec::new();
    entry.read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn parse_number(digits: &[u8]) -> Option<u64> {
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// Parses records of the form `LENGTH KEY=VALUE\n`, whose length counts the whole record.
fn parse_pax(mut bytes: &[u8]) -> io::Result<Extensions> {
    fn split_record(bytes: &[u8]) -> Option<(String, &[u8], &[u8])> {
        let space = bytes.iter().position(|byte| *byte == b' ')?;
        let length = usize::try_from(parse_number(&bytes[..space])?).ok()?;
        let (record, rest) = bytes.split_at_checked(length)?;
        let pair = record.get(space + 1..)?.strip_suffix(b"\n")?;
        let equals = pair.iter().position(|byte| *byte == b'=')?;
        let key = String::from_utf8_lossy(&pair[..equals]).into_owned();
        Some((key, &pair[equals + 1..], rest))
    }
    let mut records = Extensions::new();
    while !bytes.is_empty() {
        let (key, value, rest) =
            split_record(bytes).ok_or_else(|| io::Error::other("a pax header is invalid"))?;
        records.insert(key, value.to_vec());
        bytes = rest;
    }
    Ok(records)
}

fn parse_entry(entry: &tar::Entry<'_, File>, layer: usize, mut extensions: Extensions) -> io::Result<Entry> {
    let header = entry.header();
    let path = extensions
        .remove("path")
        .unwrap_or_else(|| header.path_bytes().into_owned());
    let link = extensions.remove("linkpath");
    let link = link.unwrap_or_else(|| header.link_name_bytes().unwrap_or_default().into_owned());
    let unsupported = |what: &str| io::Error::other(format!("`{}` {what}", String::from_utf8_lossy(&path)));
    if header.entry_type().is_gnu_sparse() || extensions.keys().any(|key| key.starts_with("GNU.sparse.")) {
        return Err(unsupported("is a sparse entry, which a layer must not have"));
    }
    if extensions
        .get("size")
        .is_some_and(|size| parse_number(size) != Some(entry.size()))
    {
        return Err(unsupported(
            "has 8 GiB or more, which is above the limit for one file",
        ));
    }

    let contents = match header.entry_type() {
        EntryType::Link => {
            return Ok(Entry {
                path,
                target: Target::Link(link),
            });
        }
        EntryType::Directory => Contents::Directory,
        // Old archives mark a directory only by its name.
        EntryType::Regular if path.ends_with(b"/") => Contents::Directory,
        EntryType::Regular | EntryType::Continuous => Contents::File {
            layer,
            offset: entry.raw_file_position(),
            size: entry.size(),
        },
        EntryType::Symlink => Contents::Symlink(link),
        kind @ EntryType::Fifo => Contents::Special {
            kind,
            major: 0,
            minor: 0,
        },
        kind @ (EntryType::Char | EntryType::Block) => Contents::Special {
            kind,
            major: header.device_major()?.unwrap_or(0),
            minor: header.device_minor()?.unwrap_or(0),
        },
        _ => return Err(unsupported("has an unknown type")),
    };
    let owner = |key: &str, field: &[u8; 8], in_header: io::Result<u64>| {
        let id = match extensions.get(key) {
            Some(digits) => parse_number(digits),
            // Some tools leave the field empty for root.
            None if *field == [0; 8] => Some(0),
            None => in_header.ok(),
        };
        id.and_then(|id| u32::try_from(id).ok())
            .ok_or_else(|| unsupported("has an invalid owner"))
    };
    let uid = owner("uid", &header.as_old().uid, header.uid())?;
    let gid = owner("gid", &header.as_old().gid, header.gid())?;
    let xattrs = extensions.into_iter();
    let xattrs = xattrs.filter_map(|(key, value)| Some((key.strip_prefix(XATTR_PREFIX)?.to_owned(), value)));
    let inode = Inode {
        contents,
        mode: header.mode()? & 0o7777,
        uid,
        gid,
        // SquashFS stores the years 1970 to 2106.
        mtime: header
            .mtime()
            .ok()
            .and_then(|mtime| mtime.try_into().ok())
            .unwrap_or(0),
        xattrs: xattrs.collect(),
    };
    Ok(Entry {
        path,
        target: Target::New(inode),
    })
}
