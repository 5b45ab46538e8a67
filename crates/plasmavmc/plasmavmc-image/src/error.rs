//! Why an upload does not become an image.

use std::io;

/// Why an upload does not become an image. [`Self::hint`] says what to do about it.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// It is something else.
    #[error("{subject} is {found}, not a disk image that can be imported")]
    NotADisk {
        /// The file, or the part of it that was looked at.
        subject: String,
        /// What it is, such as "an HTML page".
        found: &'static str,
        /// What to do.
        hint: &'static str,
    },
    /// It is not what the uploader declared.
    #[error("the image is declared as {declared} but is {found}")]
    FormatMismatch {
        /// The declared format.
        declared: &'static str,
        /// What it is.
        found: &'static str,
    },
    /// Its own structures are inconsistent or point past its end.
    #[error("the {format} file is truncated or damaged: {detail}")]
    Damaged {
        /// The format whose structures are at fault.
        format: &'static str,
        /// What was found.
        detail: String,
    },
    /// A raw disk is shorter than its partitions or its file system.
    #[error("the raw disk is truncated: it has {size} bytes, but its {structure} needs {needed}")]
    ShortDisk {
        /// What describes the disk's size.
        structure: &'static str,
        /// The size that it describes.
        needed: u64,
        /// The size of the disk.
        size: u64,
    },
    /// It needs another file, which is never opened.
    #[error("the {format} image {reference}")]
    NotSelfContained {
        /// Its format.
        format: &'static str,
        /// How it refers to the other file, such as "names a backing file".
        reference: &'static str,
    },
    /// It needs a key.
    #[error("the {0} file is encrypted")]
    Encrypted(&'static str),
    /// An archive without a disk, with several, or beyond the limits on archives.
    #[error("{0}")]
    Archive(String),
    /// Unpacked or converted, it exceeds [`crate::Limits::max_file_bytes`].
    #[error("unpacked or converted, the image is larger than {max} bytes, which is the limit of this server")]
    FileTooLarge {
        /// The limit.
        max: u64,
    },
    /// Its disk exceeds [`crate::Limits::max_disk_bytes`].
    #[error("the image's disk of {size} bytes is larger than {max} bytes, which is the limit of this server")]
    DiskTooLarge {
        /// The size of the disk.
        size: u64,
        /// The limit.
        max: u64,
    },
    /// It exceeds [`crate::Limits::timeout`].
    #[error("unpacking and converting the image took longer than {seconds} seconds")]
    TimedOut {
        /// The limit.
        seconds: u64,
    },
    /// A VM's configuration, or a file that it names, cannot be used.
    #[error("{message}")]
    Source {
        /// What is wrong, and where.
        message: String,
        /// What to do.
        hint: &'static str,
    },
    /// The caller gave up.
    #[error("the import was cancelled")]
    Cancelled,
    /// The server lacks a program.
    #[error("the server cannot convert images, because `{program}` is not installed there")]
    MissingProgram {
        /// Its name.
        program: &'static str,
    },
    /// The server's own disk or operating system failed.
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

    /// Names the file that is at fault.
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

    /// What the uploader can do next.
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
            Self::MissingProgram { .. } => {
                "install qemu-utils and util-linux on the server, or import an unpacked qcow2 or raw file"
            }
            Self::Cancelled | Self::Io(_) => "import it again",
        }
    }
}
