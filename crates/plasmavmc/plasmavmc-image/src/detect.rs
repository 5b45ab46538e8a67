//! Recognises a file by its magic numbers.

use std::fs::File;
use std::io;

use crate::bytes::{SECTOR, has_magic, is_zero, read_at};
use crate::contents;

/// A format of disk images that can be imported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DiskFormat {
    Qcow2,
    Raw,
    Vmdk,
    Vhd,
    Vhdx,
    Vdi,
    Qed,
}

impl DiskFormat {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Qcow2 => "qcow2",
            Self::Raw => "raw",
            Self::Vmdk => "vmdk",
            Self::Vhd => "vhd",
            Self::Vhdx => "vhdx",
            Self::Vdi => "vdi",
            Self::Qed => "qed",
        }
    }

    /// Looks up a format by its name or by the name of its QEMU driver.
    pub(crate) fn from_name(name: &str) -> Option<Self> {
        let all = [
            Self::Qcow2,
            Self::Raw,
            Self::Vmdk,
            Self::Vhd,
            Self::Vhdx,
            Self::Vdi,
            Self::Qed,
        ];
        all.into_iter()
            .find(|format| name.eq_ignore_ascii_case(format.name()) || name == format.driver())
    }

    /// The name of QEMU's block driver.
    pub(crate) const fn driver(self) -> &'static str {
        match self {
            Self::Vhd => "vpc",
            other => other.name(),
        }
    }
}

/// A compression or archive format that is unpacked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Packing {
    Gzip,
    Xz,
    Zstd,
    Bzip2,
    Lzop,
    Tar,
    Zip,
}

impl Packing {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Gzip => "gzip",
            Self::Xz => "xz",
            Self::Zstd => "zstd",
            Self::Bzip2 => "bzip2",
            Self::Lzop => "lzop",
            Self::Tar => "tar",
            Self::Zip => "zip",
        }
    }
}

/// The detected type of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Content {
    Disk(DiskFormat),
    /// A CD or DVD image.
    Iso,
    Packed(Packing),
    /// Content of no recognised disk format. It is accepted as a disk only if the uploader declares it raw.
    Data(Description),
    /// A recognised type of file that is never a disk.
    Other(Description),
}

/// The description of a file type and the advice that go into an error message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Description {
    text: &'static str,
    hint: &'static str,
}

impl Content {
    pub(crate) const fn description(self) -> &'static str {
        match self {
            Self::Disk(format) => format.name(),
            Self::Iso => "an ISO 9660 CD image",
            Self::Packed(packing) => packing.name(),
            Self::Data(description) | Self::Other(description) => description.text,
        }
    }

    pub(crate) const fn hint(self) -> &'static str {
        match self {
            Self::Data(description) | Self::Other(description) => description.hint,
            _ => WRONG_FILE_HINT,
        }
    }
}

const WRONG_FILE_HINT: &str =
    "import a qcow2, raw, vmdk, vhd, vhdx, vdi, qed, ova or iso file, packed or not";
const DOWNLOAD_HINT: &str =
    "a download probably failed, or saved a web page in place of the image; check the address";
const UNPACK_HINT: &str = "unpack it yourself and import the disk in it";
const CONVERT_HINT: &str = "convert it with `qemu-img convert -O qcow2 OLD NEW` and import the result";
const DECLARE_RAW_HINT: &str = "if it really is the content of a disk, import it with `--format raw`";

const fn not_a_disk(text: &'static str, hint: &'static str) -> Content {
    Content::Other(Description { text, hint })
}

const fn maybe_raw(text: &'static str, hint: &'static str) -> Content {
    Content::Data(Description { text, hint })
}

pub(crate) const CONTAINER_IMAGE: Content = not_a_disk("a container image", IMAGE_IMPORT_HINT);
pub(crate) const KERNEL_IMAGE: Content = not_a_disk("a kernel image", IMAGE_IMPORT_HINT);
const IMAGE_IMPORT_HINT: &str = "import it by itself with `hearth image import`";
pub(crate) const VMDK_DESCRIPTOR: Content =
    not_a_disk("a vmdk descriptor, whose data is in other files", CONVERT_HINT);
/// This is `Data` and not `Other`, because LZMA's magic number is so short that a raw disk may start with the
/// same bytes.
pub(crate) const LZMA_DATA: Content = maybe_raw("LZMA-compressed data", UNPACK_HINT);
pub(crate) const VHD_COOKIE: &[u8] = b"conectix";

/// Known signatures as (offset, magic number, file type). The first match wins.
const MAGICS: &[(usize, &[u8], Content)] = &[
    // Tar comes first, because a tar file begins with a member's name, which could look like any other magic
    // number.
    (257, b"ustar\x0000", Content::Packed(Packing::Tar)),
    (257, b"ustar  \0", Content::Packed(Packing::Tar)),
    (0, b"QFI\xfb", Content::Disk(DiskFormat::Qcow2)),
    (0, b"KDMV", Content::Disk(DiskFormat::Vmdk)),
    // ESXi's snapshot deltas: vmfsSparse and SESparse.
    (0, b"COWD", Content::Disk(DiskFormat::Vmdk)),
    (0, b"\xbe\xba\xfe\xca\0\0\0\0", Content::Disk(DiskFormat::Vmdk)),
    (0, VHD_COOKIE, Content::Disk(DiskFormat::Vhd)),
    (0, b"vhdxfile", Content::Disk(DiskFormat::Vhdx)),
    (0x40, b"\x7f\x10\xda\xbe", Content::Disk(DiskFormat::Vdi)),
    (0, b"QED\0", Content::Disk(DiskFormat::Qed)),
    (0, b"\x1f\x8b\x08", Content::Packed(Packing::Gzip)),
    (0, b"\xfd7zXZ\0", Content::Packed(Packing::Xz)),
    (0, b"\x28\xb5\x2f\xfd", Content::Packed(Packing::Zstd)),
    // Files written by pzstd begin with a skippable frame.
    (0, b"\x50\x2a\x4d\x18", Content::Packed(Packing::Zstd)),
    (0, b"BZh", Content::Packed(Packing::Bzip2)),
    (0, b"PK\x03\x04", Content::Packed(Packing::Zip)),
    (0, b"PK\x05\x06", Content::Packed(Packing::Zip)),
    (
        0,
        b"PK\x07\x08",
        not_a_disk("a part of a split zip archive", UNPACK_HINT),
    ),
    (0, b"7z\xbc\xaf\x27\x1c", not_a_disk("a 7z archive", UNPACK_HINT)),
    (0, b"Rar!\x1a\x07", not_a_disk("a RAR archive", UNPACK_HINT)),
    (
        0,
        b"\x04\x22\x4d\x18",
        not_a_disk("LZ4-compressed data", UNPACK_HINT),
    ),
    (0, b"LZIP", not_a_disk("lzip-compressed data", UNPACK_HINT)),
    (0, b"\x89LZO\0", Content::Packed(Packing::Lzop)),
    (0, b"\x5d\0\0", LZMA_DATA),
    (
        0,
        b"VMA\0",
        not_a_disk("a Proxmox backup (VMA)", "import the VM with `hearth vm import`"),
    ),
    (
        0,
        b"WithoutFreeSpace",
        not_a_disk("a Parallels image", CONVERT_HINT),
    ),
    (
        0,
        b"WithouFreSpacExt",
        not_a_disk("a Parallels image", CONVERT_HINT),
    ),
    (
        0,
        b"MSWIM\0",
        not_a_disk("a Windows installation archive (WIM)", WRONG_FILE_HINT),
    ),
    (
        0,
        b"!<arch>\n",
        not_a_disk("a Debian package or ar archive", WRONG_FILE_HINT),
    ),
    (
        0,
        b"\xed\xab\xee\xdb",
        not_a_disk("an RPM package", WRONG_FILE_HINT),
    ),
    (
        0,
        b"07070",
        not_a_disk("a cpio archive, such as an initramfs", WRONG_FILE_HINT),
    ),
    (0x202, b"HdrS", not_a_disk("a Linux kernel", WRONG_FILE_HINT)),
    (0, b"\x7fELF", not_a_disk("an ELF program", WRONG_FILE_HINT)),
    (0, b"%PDF-", not_a_disk("a PDF document", WRONG_FILE_HINT)),
    (0, b"\x89PNG", not_a_disk("a PNG picture", WRONG_FILE_HINT)),
    (0, b"\xff\xd8\xff", not_a_disk("a JPEG picture", WRONG_FILE_HINT)),
    (
        0,
        b"d8:announce",
        not_a_disk("a torrent file", "download the image with it first"),
    ),
];

/// Returns the footer of a VHD file, if there is one. Virtual PC before 2004 wrote a footer of 511 bytes
/// instead of 512.
pub(crate) fn vhd_footer(file: &File) -> io::Result<Option<Vec<u8>>> {
    let tail = read_at(file, file.metadata()?.len().saturating_sub(SECTOR), SECTOR)?;
    // In the file's last 512 bytes, the shorter footer starts at byte 1.
    for start in [0, 1] {
        if has_magic(&tail, start, VHD_COOKIE) {
            return Ok(tail.get(start..).map(<[u8]>::to_vec));
        }
    }
    Ok(None)
}

pub(crate) fn detect(file: &File) -> io::Result<Content> {
    let head = read_at(file, 0, contents::HEAD_BYTES)?;
    if head.is_empty() {
        return Ok(not_a_disk(
            "empty",
            "a download or copy probably failed; fetch the file again",
        ));
    }
    for (offset, magic, content) in MAGICS {
        if has_magic(&head, *offset, magic) {
            return Ok(*content);
        }
    }
    // A fixed VHD is a raw disk followed by a footer.
    if vhd_footer(file)?.is_some() {
        return Ok(Content::Disk(DiskFormat::Vhd));
    }
    // A hybrid ISO also has a boot signature, so test for an ISO first.
    if contents::is_optical(&head) {
        return Ok(Content::Iso);
    }
    if contents::has_boot_signature(&head) {
        return Ok(Content::Disk(DiskFormat::Raw));
    }
    Ok(classify_text(&head).unwrap_or_else(|| classify_binary(&head)))
}

fn classify_binary(head: &[u8]) -> Content {
    if contents::file_system(head).is_some() {
        Content::Disk(DiskFormat::Raw)
    } else if has_magic(head, 0, b"MZ") {
        not_a_disk("a Windows or UEFI program", WRONG_FILE_HINT)
    } else if is_zero(head) {
        maybe_raw(
            "blank at its start, without a partition table or file system",
            DECLARE_RAW_HINT,
        )
    } else {
        maybe_raw(
            "data of no known format, without a partition table or file system",
            DECLARE_RAW_HINT,
        )
    }
}

/// Returns `None` if the file is not text.
fn classify_text(head: &[u8]) -> Option<Content> {
    if has_magic(head, 0, b"\xff\xfe") || has_magic(head, 0, b"\xfe\xff") {
        return Some(maybe_raw("UTF-16 text", WRONG_FILE_HINT));
    }
    // The text ends at the first zero byte, because VMware pads vmdk descriptors with zeros.
    let end = head.iter().position(|byte| *byte == 0).unwrap_or(head.len());
    let (text_bytes, padding) = head.split_at(end);
    let is_control = |byte: &u8| byte.is_ascii_control() && !byte.is_ascii_whitespace();
    if text_bytes.is_empty() || text_bytes.iter().any(is_control) {
        return None;
    }
    let text = String::from_utf8_lossy(text_bytes).to_ascii_lowercase();
    let text = text.trim_start_matches('\u{feff}').trim_start();
    if text.starts_with("# disk descriptorfile") || text.contains("createtype=") {
        return Some(VMDK_DESCRIPTOR);
    }
    // No other kind of text has zero bytes.
    if !padding.is_empty() {
        return None;
    }

    let is_markup = text.starts_with('<');
    let has_html_tags = text.contains("<html") || text.contains("<!doctype html") || text.contains("<body");
    let content = if is_markup && has_html_tags {
        not_a_disk("an HTML page", DOWNLOAD_HINT)
    } else if is_markup && text.contains("schemas.dmtf.org/ovf") {
        not_a_disk(
            "an OVF descriptor",
            "import the VM with `hearth vm import`, or the vmdk file beside it",
        )
    } else if is_markup {
        not_a_disk("an XML or HTML document", DOWNLOAD_HINT)
    } else if text.starts_with("version https://git-lfs") {
        not_a_disk("a Git LFS pointer", "fetch the file itself with `git lfs pull`")
    } else if text.starts_with('{') {
        maybe_raw("JSON text", DOWNLOAD_HINT)
    } else {
        maybe_raw("plain text", WRONG_FILE_HINT)
    };
    Some(content)
}
