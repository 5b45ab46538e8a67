//! The object store behind a repository: a directory, here or on another machine, or an S3 bucket. Writes are
//! atomic, and durable once they return.

mod directory;
mod remote;
mod s3;
mod throttle;

use std::fmt;
use std::path::PathBuf;

use self::directory::Directory;
pub use self::remote::{ObjectRequest, ObjectResponse, RemoteDirectory, Transport, serve_directory};
pub use self::s3::S3Location;
use self::s3::{Depth, IfExists, S3};
use self::throttle::Throttle;
use crate::error::{BackupError, Result, run_blocking};
use crate::key_file::KEY_FILE;

/// Maximum size of an object. Chunks are at most slightly over 4 MiB, and manifests are smaller.
const MAX_OBJECT_BYTES: u64 = 16 << 20;
/// The prefixes of all backup data except the key file. Chunks come first, so that a copy in this order never
/// writes a manifest before the chunks that it references.
pub(crate) const DATA_PREFIXES: [&str; 2] = ["chunks/", "backups/"];
const TEMPORARY_SUFFIX: &str = ".tmp";

/// The location of a repository.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    /// A directory, by its absolute path.
    Directory(PathBuf),
    /// A bucket of an S3-compatible server.
    S3(S3Location),
    /// A directory on another machine. A repository cannot be created there.
    Remote(RemoteDirectory),
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => write!(f, "`{}`", path.display()),
            Self::S3(location) => location.fmt(f),
            Self::Remote(remote) => f.write_str(&remote.description),
        }
    }
}

#[derive(Debug)]
pub(crate) struct Object {
    pub(crate) name: String,
    pub(crate) size_bytes: u64,
}

impl Object {
    /// Returns whether this is the temporary file of a write that is in progress or was interrupted.
    pub(crate) fn is_temporary(&self) -> bool {
        self.name.ends_with(TEMPORARY_SUFFIX)
    }
}

#[derive(Debug)]
pub(crate) struct Store {
    backend: Backend,
    /// If set, writes and deletions fail with this message.
    pub(crate) read_only_reason: Option<String>,
    pub(crate) uploads: Throttle,
    pub(crate) downloads: Throttle,
}

#[derive(Debug)]
enum Backend {
    Directory(Directory),
    S3(Box<S3>),
    Remote(RemoteDirectory),
}

impl fmt::Display for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.backend {
            Backend::Directory(directory) => directory.fmt(f),
            Backend::S3(s3) => s3.location().fmt(f),
            Backend::Remote(remote) => f.write_str(&remote.description),
        }
    }
}

fn too_large(name: &str) -> BackupError {
    BackupError::damaged(name, "is too large")
}

impl Store {
    pub(crate) fn new(location: &Location) -> Result<Self> {
        let backend = match location {
            Location::Directory(path) => Backend::Directory(Directory::new(path)?),
            Location::S3(location) => Backend::S3(Box::new(S3::new(location)?)),
            Location::Remote(remote) => Backend::Remote(remote.clone()),
        };
        Ok(Self {
            backend,
            read_only_reason: None,
            uploads: Throttle::default(),
            downloads: Throttle::default(),
        })
    }

    pub(crate) const fn is_local_directory(&self) -> bool {
        matches!(self.backend, Backend::Directory(_))
    }

    pub(crate) fn check_writable(&self) -> Result<()> {
        match &self.read_only_reason {
            Some(reason) => Err(BackupError::Refused(reason.clone())),
            None => Ok(()),
        }
    }

    /// Prevents systemd-tmpfiles from deleting old objects of a repository in a temporary directory.
    pub(crate) async fn exempt_from_cleaning(&self) -> Result<()> {
        match &self.backend {
            Backend::Directory(directory) => {
                let directory = directory.clone();
                run_blocking(move || directory.exempt_from_cleaning()).await
            }
            Backend::S3(_) | Backend::Remote(_) => Ok(()),
        }
    }

    /// Creates the directory or bucket, and writes the key file unless one exists. Fails if the location
    /// already holds backup data, which a new key could not decrypt.
    pub(crate) async fn create(&self, key_file: Vec<u8>) -> Result<()> {
        if let Backend::S3(s3) = &self.backend {
            s3.ensure_bucket().await?;
        }
        let has_data = !self.list("backups/").await?.is_empty() || !self.list("chunks/").await?.is_empty();
        if has_data {
            return Err(BackupError::damaged(
                KEY_FILE,
                "is missing, and the backups there cannot be read without it; put it back or choose another location",
            ));
        }
        match &self.backend {
            Backend::Directory(directory) => {
                let directory = directory.clone();
                run_blocking(move || directory.create(&key_file)).await
            }
            Backend::S3(s3) => s3.put(KEY_FILE, key_file, IfExists::Keep).await,
            Backend::Remote(_) => Err(BackupError::NoRepository(self.to_string())),
        }
    }

    pub(crate) async fn get(&self, name: &str) -> Result<Option<Vec<u8>>> {
        match &self.backend {
            Backend::Directory(directory) => directory.run(name, Directory::get).await,
            Backend::S3(s3) => s3.get(name).await,
            Backend::Remote(remote) => remote.call(name, ObjectRequest::Get).await,
        }
    }

    #[hearth_service::boxed]
    pub(crate) async fn put(&self, name: &str, contents: Vec<u8>) -> Result<()> {
        self.check_writable()?;
        if contents.len() as u64 > MAX_OBJECT_BYTES {
            return Err(BackupError::Invalid(format!("`{name}` is larger than 16 MiB")));
        }
        match &self.backend {
            Backend::Directory(directory) => {
                directory
                    .run(name, move |directory, name| directory.put(name, &contents))
                    .await
            }
            Backend::S3(s3) => s3.put(name, contents, IfExists::Replace).await,
            Backend::Remote(remote) => remote.call(name, ObjectRequest::Put(contents)).await.map(drop),
        }
    }

    /// Deletes an object. Succeeds if it does not exist.
    pub(crate) async fn delete(&self, name: &str) -> Result<()> {
        self.check_writable()?;
        match &self.backend {
            Backend::Directory(directory) => directory.run(name, Directory::delete).await,
            Backend::S3(s3) => s3.delete(name).await,
            Backend::Remote(remote) => remote.call(name, ObjectRequest::Delete).await.map(drop),
        }
    }

    /// Lists all objects under `prefix`, which must end with `/`.
    pub(crate) async fn list(&self, prefix: &str) -> Result<Vec<Object>> {
        match &self.backend {
            Backend::Directory(directory) => directory.run(prefix, Directory::list).await,
            Backend::S3(s3) => Ok(s3.list(prefix, Depth::Recursive).await?.objects),
            Backend::Remote(remote) => remote.list(prefix).await,
        }
    }

    /// Lists the names of the directories directly under `prefix`, which must end with `/`.
    pub(crate) async fn directories(&self, prefix: &str) -> Result<Vec<String>> {
        match &self.backend {
            Backend::Directory(directory) => directory.run(prefix, Directory::directories).await,
            Backend::S3(s3) => Ok(s3.list(prefix, Depth::Children).await?.directories),
            Backend::Remote(remote) => remote.directories(prefix).await,
        }
    }
}
