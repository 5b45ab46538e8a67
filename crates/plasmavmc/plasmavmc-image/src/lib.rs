//! Turns an uploaded file into a disk image that guests can use. Detects the format from the content, unpacks
//! the file, converts it to qcow2, and rejects files that are truncated or are not disks.
//!
//! This crate knows nothing about projects, image names, checksums, Chainfire or the network. All functions
//! block, so async callers must run them on a separate thread.
//!
//! Entry points:
//! - [`prepare`] imports an image. It takes [`Options`] and returns [`PreparedImage`] or an [`ImportError`].
//! - [`map_disk`] handles an upload into a volume.
//! - [`Qcow2Writer`] writes a disk that arrives as extents.
//! - [`vm`] imports whole VMs.
//! - [`kernel`] packs and unpacks kernel images.
//! - [`flatten`] merges a multi-file disk for the CLI.
//!
//! ```text
//! upload -> unpack.rs (gzip, xz, zstd, bzip2, lzop; archive.rs: tar, zip; manifest.rs, appliance.rs: OVA) -> disks
//!        -> qcow2.rs, foreign.rs (headers, references) -> convert.rs (qemu-img in sandbox.rs) -> contents.rs, iso.rs
//!    or  -> container/ (OCI and Docker archives -> SquashFS), kernel.rs
//! ```
//!
//! Invariants:
//! - A file name never decides a format, and names inside archives never become paths.
//! - No file that an image refers to is opened. The exceptions are `local.rs` and `vm/lookup.rs`, which only
//!   the CLI uses.
//! - Files are created only in [`Options::work_dir`].
//! - A self-contained qcow2 or raw upload is kept byte for byte.

mod appliance;
mod archive;
mod bytes;
mod container;
mod contents;
mod convert;
mod detect;
#[cfg(unix)]
mod direct_io;
mod error;
mod foreign;
mod import;
mod iso;
mod job;
pub mod kernel;
mod local;
mod lzop;
mod manifest;
mod options;
mod prepared;
mod qcow2;
mod qcow2_writer;
#[cfg_attr(not(target_os = "linux"), path = "no_sandbox.rs")]
mod sandbox;
mod unpack;
pub mod vm;
mod volume;

pub use container::ContainerConfig;
#[cfg(unix)]
pub use direct_io::AlignedBuffer;
pub use error::ImportError;
pub use import::prepare;
pub use iso::is_iso_file;
pub use local::{Writers, flatten, needs_flattening};
pub use options::{Limits, Options, StoredFormat};
pub use prepared::{DataDisk, Kind, PreparedImage, Requirements};
pub use qcow2_writer::Qcow2Writer;
pub use volume::{MappedDisk, MappedExtent, ends_with_vhd_footer, map_disk, needs_conversion};
