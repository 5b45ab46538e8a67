//! Reads the size and backing file from a qcow2 header (see QEMU's `docs/interop/qcow2`).
//!
//! `qemu-img` cannot be used for this, because the image lock blocks it while a guest has the file open.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use super::LayerName;
use crate::{HypervisorError, ImageFormat};

/// The qcow2 cluster size. The first cluster holds the header, its extensions and the backing file name.
pub(super) const CLUSTER_BYTES: u64 = 64 << 10;
const BACKING_FORMAT_EXTENSION: u64 = 0xe279_2aca;
const EXTERNAL_DATA_FILE: u64 = 1 << 2;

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

fn parse(bytes: &[u8]) -> Option<Header> {
    let slice = |offset: u64, length: u64| {
        bytes.get(usize::try_from(offset).ok()?..usize::try_from(offset.checked_add(length)?).ok()?)
    };
    let read_be = |offset, length| {
        Some(
            slice(offset, length)?
                .iter()
                .fold(0, |value, byte| value << 8 | u64::from(*byte)),
        )
    };
    if !bytes.starts_with(b"QFI\xfb") {
        return None;
    }
    let mut extension_offset = match read_be(4, 4)? {
        2 => 72,
        3 if read_be(72, 8)? & EXTERNAL_DATA_FILE == 0 => read_be(100, 4)?,
        _ => return None,
    };
    let size_bytes = read_be(24, 8)?;
    let name = match read_be(8, 8)? {
        0 => "",
        offset => str::from_utf8(slice(offset, read_be(16, 4)?)?).ok()?,
    };
    let backing = if name.is_empty() {
        Backing::None
    } else if name.starts_with('/') {
        let format = loop {
            let length = read_be(extension_offset + 4, 4)?;
            match read_be(extension_offset, 4)? {
                0 => return None,
                BACKING_FORMAT_EXTENSION => break slice(extension_offset + 8, length)?,
                _ => extension_offset += 8 + length.next_multiple_of(8),
            }
        };
        let formats = [ImageFormat::Qcow2, ImageFormat::Raw];
        Backing::Image {
            path: name.into(),
            format: formats
                .into_iter()
                .find(|candidate| candidate.as_str().as_bytes() == format)?,
        }
    } else {
        Backing::Layer(LayerName::parse(name)?)
    };
    Some(Header { size_bytes, backing })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(backing: &str) -> Vec<u8> {
        let mut bytes = vec![0; 128];
        bytes[..8].copy_from_slice(b"QFI\xfb\0\0\0\x03");
        bytes[15] = 128;
        bytes[19] = u8::try_from(backing.len()).unwrap();
        bytes[103] = 104;
        bytes[104..115].copy_from_slice(b"\xe2\x79\x2a\xca\0\0\0\x03raw");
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
        std::fs::write(&top, header("layer-0a.qcow2")).unwrap();
        assert!(matches!(read(), Err(HypervisorError::Io { .. })));
        std::fs::write(&layer, header("layer-0a.qcow2")).unwrap();
        assert!(matches!(read(), Err(HypervisorError::BadImage { .. })));
        std::fs::write(&layer, header("/images/a")).unwrap();
        assert_eq!(read().unwrap().file_count(), 3);
    }
}
