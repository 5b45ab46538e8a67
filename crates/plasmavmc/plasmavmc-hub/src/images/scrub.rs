//! Checks this server's image files against their hashes.
//!
//! A file's modification time says when it was last found intact. A damaged file is set aside, so that it
//! counts as missing: the monitor reports that, and replication fetches it again.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use hearth_disk::durable;
use sha2::{Digest, Sha256};
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::ImageFiles;
use crate::scrub;

/// The scrub pauses after reading this much.
const STEP_BYTES: u64 = 4 << 20;
/// The error number of a bad sector, or of a checksum that the file system has found wrong.
const EIO: i32 = 5;

impl ImageFiles {
    /// Returns where a damaged file is kept until the image is repaired or deleted.
    pub(super) fn damaged_path(&self, sha256: &str) -> PathBuf {
        self.path(sha256).with_extension("damaged")
    }

    /// Checks a file, unless it is absent or was checked within `interval`. Returns whether it was set aside.
    pub(crate) async fn scrub(&self, sha256: &str, interval: Duration) -> io::Result<bool> {
        let path = self.path(sha256);
        let file = match tokio::fs::File::open(&path).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            opened => opened?,
        };
        let metadata = file.metadata().await?;
        if !scrub::is_due(interval, metadata.mtime().saturating_mul(1000)) {
            return Ok(false);
        }
        let file = Arc::new(file.into_std().await);
        // A second read tells damage from an error on the way, because this may be the only copy.
        if has_hash(&file, sha256).await? || has_hash(&file, sha256).await? {
            spawn_blocking(move || file.set_modified(SystemTime::now())).await??;
            return Ok(false);
        }

        // An import may have replaced the file meanwhile, or a deletion removed it.
        let _no_change = self.change_lock.lock().await;
        let damaged_path = self.damaged_path(sha256);
        spawn_blocking(move || {
            let is_same_file = path
                .metadata()
                .is_ok_and(|current| current.ino() == metadata.ino());
            if is_same_file {
                durable::rename(&path, &damaged_path)?;
            }
            Ok(is_same_file)
        })
        .await?
    }
}

async fn has_hash(file: &Arc<File>, sha256: &str) -> io::Result<bool> {
    io::Seek::rewind(&mut &**file)?;
    let mut hash = Sha256::new();
    loop {
        let started = Instant::now();
        let file = file.clone();
        let step = spawn_blocking(move || {
            io::copy(&mut (&*file).take(STEP_BYTES), &mut hash).map(|bytes| (hash, bytes))
        });
        let read_bytes;
        (hash, read_bytes) = match step.await? {
            Err(error) if error.raw_os_error() == Some(EIO) => return Ok(false),
            result => result?,
        };
        if read_bytes < STEP_BYTES {
            return Ok(hex::encode(hash.finalize()) == sha256);
        }
        scrub::pause_after(started).await;
    }
}
