//! The errors of an image import.

use std::io;

/// The reason that an import failed. [`Self::hint`] tells the user what to do about it.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The file is not a disk image.
    #[error("{subject} is {detected}, not a disk image that can be imported")]
    NotADisk {
        /// Names the file, or the part of it that was examined.
        subject: String,
        /// The detected file type, such as "an HTML page".
        detected: &'static str,
        hint: &'static str,
    },
    /// The detected format differs from the one that the uploader declared.
    #[error("the image is declared as {declared} but is {detected}")]
    FormatMismatch {
        declared: &'static str,
        detected: &'static str,
    },
    /// The file's structures are inconsistent or point past its end.
    #[error("the {format} file is truncated or damaged: {detail}")]
    Damaged {
        /// The format whose structures are damaged.
        format: &'static str,
        detail: String,
    },
    /// A raw disk is shorter than its partitions or its file system.
    #[error("the raw disk is truncated: it has {size} bytes, but its {structure} needs {needed}")]
    ShortDisk {
        /// The structure that records the disk's size, such as "partition table".
        structure: &'static str,
        /// The size in bytes that the structure requires.
        needed: u64,
        /// The actual size in bytes.
        size: u64,
    },
    /// The image refers to another file, which is never opened.
    #[error("the {format} image {reference}")]
    NotSelfContained {
        format: &'static str,
        /// How the image refers to the other file, such as "names a backing file".
        reference: &'static str,
    },
    /// The file, whose format is given, is encrypted.
    #[error("the {0} file is encrypted")]
    Encrypted(&'static str),
    /// An archive has no disk, has several, or exceeds the limits on archives.
    #[error("{0}")]
    Archive(String),
    /// The unpacked or converted file exceeds [`crate::Limits::max_file_bytes`].
    #[error("unpacked or converted, the image is larger than {max} bytes, which is the limit of this server")]
    FileTooLarge { max: u64 },
    /// The virtual disk exceeds [`crate::Limits::max_disk_bytes`].
    #[error("the image's disk of {size} bytes is larger than {max} bytes, which is the limit of this server")]
    DiskTooLarge { size: u64, max: u64 },
    /// The import took longer than [`crate::Limits::timeout`].
    #[error("unpacking and converting the image took longer than {seconds} seconds")]
    TimedOut { seconds: u64 },
    /// A VM's configuration, or a file that it names, cannot be used.
    #[error("{message}")]
    Source { message: String, hint: &'static str },
    /// The caller cancelled the import.
    #[error("the import was cancelled")]
    Cancelled,
    /// A required program is not installed on the server.
    #[error("the server cannot convert images, because `{program}` is not installed there")]
    MissingProgram { program: &'static str },
    /// An I/O error on the server, unrelated to the image's contents.
    #[error("cannot process the image on the server")]
    Io(#[from] io::Error),
}

impl ImportError {
    pub(crate) fn damaged(format: &'static str, detail: impl ToString) -> Self {
        Self::Damaged {
            format,
            detail: crate::bytes::printable(&detail.to_string()),
        }
    }

    pub(crate) fn unusable(message: impl Into<String>, hint: &'static str) -> Self {
        Self::Source {
            message: message.into(),
            hint,
        }
    }

    /// Prefixes the message with the file's name, if the error is about the file's contents.
    pub(crate) fn in_file(self, name: &dyn std::fmt::Display) -> Self {
        match self {
            Self::Damaged { .. }
            | Self::ShortDisk { .. }
            | Self::Encrypted(_)
            | Self::NotSelfContained { .. }
            | Self::NotADisk { .. } => Self::unusable(format!("`{name}`: {self}"), self.hint()),
            other => other,
        }
    }

    /// Returns advice on what the uploader can do next.
    #[must_use]
    pub const fn hint(&self) -> &'static str {
        match self {
            Self::NotADisk { hint, .. } | Self::Source { hint, .. } => hint,
            Self::FormatMismatch { .. } => "leave out the format; it is detected from the content",
            Self::Damaged { .. } => {
                "download or export it again, and compare its checksum with the publisher's"
            }
            Self::ShortDisk { .. } => {
                "download or export it again; if the missing end is known to be unused, extend the file with \
                 `truncate -s BYTES FILE`"
            }
            Self::NotSelfContained { .. } => {
                "flatten it where all of its files are, with `qemu-img convert -O qcow2 OLD NEW`, and import the result"
            }
            Self::Encrypted(_) => "decrypt it and import the result",
            Self::Archive(_) => "unpack it yourself and import one disk at a time",
            Self::FileTooLarge { .. } => {
                "convert it yourself with `qemu-img convert -c -O qcow2 OLD NEW`, or raise max_image_bytes"
            }
            Self::DiskTooLarge { .. } => "shrink the disk, or raise max_image_disk_bytes",
            Self::TimedOut { .. } => "convert it yourself with `qemu-img convert -O qcow2 OLD NEW`",
            Self::MissingProgram { program } if matches!(program.as_bytes(), b"sqfstar") => {
                "install squashfs-tools 4.5 or later on the server"
            }
            Self::MissingProgram { .. } => {
                "install qemu-utils and util-linux on the server, or import an unpacked qcow2 or raw file"
            }
            Self::Cancelled | Self::Io(_) => "import it again",
        }
    }
}
