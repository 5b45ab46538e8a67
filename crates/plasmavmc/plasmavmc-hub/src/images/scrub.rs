//! Checks this server's image files against their hashes.
//!
//! A file's modification time says when it was last found intact. A damaged file is set aside, so that it
//! counts as missing: the monitor reports that, and replication fetches it again.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use hearth_disk::durable;
use hearth_scrub::{has_sha256, is_due};
use plasmavmc_client::agent::CopyCheck;
use plasmavmc_client::integrity::CopyId;
use tokio::task::spawn_blocking;

use super::ImageFiles;
use crate::lock;

const MISMATCH: &str = "the file does not match its SHA-256";

impl ImageFiles {
    /// Returns where a damaged file is kept until the image is repaired or deleted.
    pub(super) fn damaged_path(&self, sha256: &str) -> PathBuf {
        self.path(sha256).with_extension("damaged")
    }

    /// Returns the result of a file's last check, or `None` if this server has never had the file.
    pub(crate) fn last_check(&self, sha256: &str) -> Option<CopyCheck> {
        let stored = self.path(sha256).metadata();
        let is_set_aside = stored.is_err();
        let (checked_at_s, damage) = match stored {
            Ok(damaged) if lock(&self.damaged_in_place).contains(sha256) => (damaged.mtime(), MISMATCH),
            Ok(intact) => (intact.mtime(), ""),
            // The rename that set the file aside has updated its `ctime`.
            Err(_) => {
                let damaged = self.damaged_path(sha256).metadata().ok()?;
                (damaged.ctime(), MISMATCH)
            }
        };
        Some(CopyCheck {
            copy: CopyId::Image(sha256.to_owned()).to_string(),
            checked_at_ms: checked_at_s.saturating_mul(1000),
            damage: damage.to_owned(),
            counts_as_missing: is_set_aside,
        })
    }

    /// Checks a file, unless it is absent or was checked within `interval`. Returns whether it was set aside.
    pub(crate) async fn scrub(&self, sha256: &str, interval: Duration) -> io::Result<bool> {
        let path = self.path(sha256);
        let metadata = match tokio::fs::metadata(&path).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            found => found?,
        };
        if !is_due(interval, metadata.mtime().saturating_mul(1000)) {
            return Ok(false);
        }
        let is_intact = match has_sha256(&path, sha256).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            checked => checked?,
        };

        // An import may have replaced the file meanwhile, or a deletion removed it.
        let _no_change = self.change_lock.lock().await;
        let damaged_path = self.damaged_path(sha256);
        let outcome = spawn_blocking(move || {
            let is_same_file = path
                .metadata()
                .is_ok_and(|current| current.ino() == metadata.ino());
            if !is_same_file {
                return Ok(false);
            }
            if is_intact {
                File::open(&path)?.set_modified(SystemTime::now())?;
            } else {
                durable::rename(&path, &damaged_path)?;
            }
            Ok(!is_intact)
        })
        .await?;
        let mut damaged_in_place = lock(&self.damaged_in_place);
        if !is_intact && outcome.is_err() {
            damaged_in_place.insert(sha256.to_owned());
        } else {
            damaged_in_place.remove(sha256);
        }
        outcome
    }
}
