//! Reads the size and backing file from the header of a layer, which is one qcow2 file of a disk (see QEMU's
//! `docs/interop/qcow2`).
//!
//! `qemu-img` cannot be used for this, because the image lock blocks it while a guest has the file open.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use super::LayerName;
use crate::{HypervisorError, ImageFormat};

/// The cluster size of a layer without subclusters. The header, its extensions and the backing file name lie
/// within this many bytes.
pub(super) const CLUSTER_BYTES: u64 = 64 << 10;
const BACKING_FORMAT_EXTENSION: u64 = 0xe279_2aca;
const END_OF_EXTENSIONS: u64 = 0;
/// The incompatible feature bit of an image whose data is in another file. Such an image is rejected.
const EXTERNAL_DATA_FILE: u64 = 1 << 2;
/// The incompatible feature bit of a layer with subclusters.
pub(super) const EXTENDED_L2: u64 = 1 << 4;
const V2_HEADER_BYTES: u64 = 72;

/// The byte offsets of header fields.
const VERSION_AT: u64 = 4;
const BACKING_NAME_OFFSET_AT: u64 = 8;
const BACKING_NAME_LENGTH_AT: u64 = 16;
const SIZE_AT: u64 = 24;
const INCOMPATIBLE_FEATURES_AT: u64 = 72;
const HEADER_LENGTH_AT: u64 = 100;

/// The backing file of a layer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Backing {
    None,
    Layer(LayerName),
    Image { path: PathBuf, format: ImageFormat },
}

impl Backing {
    /// Returns the backing file name and format as they appear in a header.
    pub(super) fn file_and_format(&self) -> Option<(&Path, ImageFormat)> {
        match self {
            Self::None => None,
            Self::Layer(name) => Some((Path::new(name.as_str()), ImageFormat::Qcow2)),
            Self::Image { path, format } => Some((path, *format)),
        }
    }
}

#[derive(Debug)]
pub(super) struct Header {
    pub(super) size_bytes: u64,
    pub(super) backing: Backing,
    pub(super) has_subclusters: bool,
}

impl Header {
    pub(super) fn read(path: &Path) -> Result<Self, HypervisorError> {
        let mut bytes = Vec::new();
        File::open(path)
            .and_then(|file| file.take(CLUSTER_BYTES).read_to_end(&mut bytes))
            .map_err(HypervisorError::io("read", path))?;
        parse(&bytes).ok_or_else(|| damaged(path, "it has no valid qcow2 header of a disk layer"))
    }
}

pub(super) fn damaged(path: &Path, reason: &str) -> HypervisorError {
    HypervisorError::BadImage {
        path: path.to_owned(),
        reason: reason.to_owned(),
    }
}

fn slice(bytes: &[u8], offset: u64, length: u64) -> Option<&[u8]> {
    let start = usize::try_from(offset).ok()?;
    let end = usize::try_from(offset.checked_add(length)?).ok()?;
    bytes.get(start..end)
}

pub(super) fn be32(bytes: &[u8], offset: u64) -> Option<u64> {
    let field = slice(bytes, offset, 4)?.try_into().ok()?;
    Some(u32::from_be_bytes(field).into())
}

pub(super) fn be64(bytes: &[u8], offset: u64) -> Option<u64> {
    let field = slice(bytes, offset, 8)?.try_into().ok()?;
    Some(u64::from_be_bytes(field))
}

fn parse(bytes: &[u8]) -> Option<Header> {
    if !bytes.starts_with(b"QFI\xfb") {
        return None;
    }
    let header_bytes = match be32(bytes, VERSION_AT)? {
        2 => V2_HEADER_BYTES,
        3 => {
            let has_data_file = be64(bytes, INCOMPATIBLE_FEATURES_AT)? & EXTERNAL_DATA_FILE != 0;
            if has_data_file {
                return None;
            }
            be32(bytes, HEADER_LENGTH_AT)?
        }
        _ => return None,
    };
    let size_bytes = be64(bytes, SIZE_AT)?;
    let name = match be64(bytes, BACKING_NAME_OFFSET_AT)? {
        0 => "",
        offset => {
            let length = be32(bytes, BACKING_NAME_LENGTH_AT)?;
            str::from_utf8(slice(bytes, offset, length)?).ok()?
        }
    };

    // A base image has an absolute path, and a layer has a name in the same directory.
    let backing = if name.is_empty() {
        Backing::None
    } else if name.starts_with('/') {
        Backing::Image {
            path: name.into(),
            format: backing_format(bytes, header_bytes)?,
        }
    } else {
        Backing::Layer(LayerName::parse(name)?)
    };
    let has_subclusters =
        be32(bytes, VERSION_AT)? == 3 && be64(bytes, INCOMPATIBLE_FEATURES_AT)? & EXTENDED_L2 != 0;
    Some(Header {
        size_bytes,
        backing,
        has_subclusters,
    })
}

/// Finds the backing file's format in the extensions that start at `offset`. Each extension has a 4-byte
/// type, a 4-byte length, and data that is padded to 8 bytes.
fn backing_format(bytes: &[u8], mut offset: u64) -> Option<ImageFormat> {
    let name = loop {
        let length = be32(bytes, offset + 4)?;
        match be32(bytes, offset)? {
            END_OF_EXTENSIONS => return None,
            BACKING_FORMAT_EXTENSION => break slice(bytes, offset + 8, length)?,
            _ => offset += 8 + length.next_multiple_of(8),
        }
    };
    match name {
        b"qcow2" => Some(ImageFormat::Qcow2),
        b"raw" => Some(ImageFormat::Raw),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a version 3 header of 104 bytes. An extension gives the backing format as raw, and the backing
    /// file's name follows at byte 128.
    fn header(backing: &str) -> Vec<u8> {
        let mut bytes = vec![0; 128];
        // The fields are big-endian, so a small value goes into the last byte of its field.
        bytes[..8].copy_from_slice(b"QFI\xfb\0\0\0\x03"); // magic number and version
        bytes[15] = 128; // offset of the backing file's name
        bytes[19] = u8::try_from(backing.len()).unwrap(); // length of that name
        bytes[103] = 104; // header length
        bytes[104..115].copy_from_slice(b"\xe2\x79\x2a\xca\0\0\0\x03raw"); // extension: type, length, data
        bytes.extend(backing.as_bytes());
        bytes
    }

    #[test]
    fn a_backing_file_is_a_layer_of_the_same_directory_or_an_image() {
        let backing = |name| parse(&header(name)).map(|header| header.backing);
        assert!(matches!(backing("layer-0a.qcow2"), Some(Backing::Layer(_))));
        let image = Backing::Image {
            path: "/images/a".into(),
            format: ImageFormat::Raw,
        };
        assert_eq!(backing("/images/a"), Some(image));
        for other in ["../layer-0a.qcow2", "layer-/x.qcow2", "disk.qcow2", "json:{}"] {
            assert_eq!(backing(other), None, "{other}");
        }

        // A truncated header is rejected, wherever it ends.
        let bytes = header("/images/a");
        assert!((0..bytes.len()).all(|length| parse(&bytes[..length]).is_none()));
    }

    #[test]
    fn unsupported_headers_are_rejected() {
        assert!(parse(&header("/images/a")).is_some());
        for (case, offset, byte) in [
            ("another magic number", 0, b'X'),
            ("a later version", 7, 4),
            ("an external data file", 79, 4),
            ("an unknown format of the image", 112, b'x'),
        ] {
            let mut bytes = header("/images/a");
            bytes[offset] = byte;
            assert!(parse(&bytes).is_none(), "{case}");
        }
    }

    #[test]
    fn a_chain_with_a_gap_or_a_cycle_is_unreadable() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().join("disk.qcow2");
        let layer = dir.path().join("layer-0a.qcow2");
        let read = || crate::kvm::layers::Chain::read(&top);
        // The top names a layer that is missing.
        std::fs::write(&top, header("layer-0a.qcow2")).unwrap();
        assert!(matches!(read(), Err(HypervisorError::Io { .. })));
        // The layer names itself.
        std::fs::write(&layer, header("layer-0a.qcow2")).unwrap();
        assert!(matches!(read(), Err(HypervisorError::BadImage { .. })));
        // The chain is whole: the top, the layer and the image.
        std::fs::write(&layer, header("/images/a")).unwrap();
        assert_eq!(read().unwrap().file_count(), 3);
    }
}
