//! Backup repositories: deduplicated, compressed and encrypted backups in a directory or an S3 bucket.
//!
//! This crate does not know about VMs, projects or schedules. A backup is a set of named sparse files plus
//! the caller's metadata, and belongs to a namespace. Namespaces share no data.
//!
//! Entry points: [`Repository`], [`BackupWriter`] and [`FileWriter`]; [`codec`] for a host that has only the data.
//!
//! ```text
//! repository.json         format version, repository id, the master key sealed under the passphrase
//! backups/NAMESPACE/ID    a backup's manifest
//! chunks/NAMESPACE/AB/ID  4 MiB of a file, or of a file's index; the id is a keyed hash of the contents
//! locks/NAMESPACE/NAME    prevents garbage collection from running concurrently with writers
//! damaged/NAMESPACE/ID    damaged chunks that have been quarantined
//! ```
//!
//! Invariants:
//! - The manifest is written last, so a backup exists either completely or not at all.
//! - Every backup lists all of its chunks, so it does not depend on any other backup.
//! - Every object is authenticated together with its name.

mod chunk;
pub mod codec;
mod copy;
mod crypto;
mod error;
#[cfg(test)]
mod guard_tests;
mod integrity;
mod key_file;
mod location;
mod lock;
mod maintenance;
mod manifest;
mod plain;
mod reader;
mod repository;
mod store;
mod uploader;
mod writer;

pub use chunk::{CHUNK_BYTES, ChunkId};
pub use copy::{CopyBase, CopySource};
pub use crypto::Sealer;
pub use error::BackupError;
pub use hearth_seal::Keyring;
pub use integrity::{Assessment, DamagedBackup};
pub use maintenance::{GcStats, Verification};
pub use manifest::{BackupFile, Listing, Manifest};
pub use plain::scratch_file;
pub use reader::Salvaged;
pub use repository::Repository;
pub use store::{
    Location, ObjectRequest, ObjectResponse, RemoteDirectory, S3Location, Transport, serve_directory,
};
pub use uploader::{Presence, Uploader};
pub use writer::{BackupWriter, EncodedChunk, FileWriter};
