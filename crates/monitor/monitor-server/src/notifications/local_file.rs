//! A file that is written in the background, so that a full or hung disk does not delay notifications.

use std::path::PathBuf;
use std::time::Duration;

use hearth_disk::durable;
use tokio::sync::watch;

const RETRY_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct LocalFile {
    path: PathBuf,
    contents: watch::Sender<Vec<u8>>,
    /// A receiver that has seen only the contents at startup, so that the writer also notices changes made
    /// before it starts.
    initial: watch::Receiver<Vec<u8>>,
}

impl LocalFile {
    /// Loads the file. An unreadable file is treated as empty, because Chainfire or the other monitors have
    /// the same data.
    pub(super) fn open(path: PathBuf) -> Self {
        let (contents, initial) = watch::channel(std::fs::read(&path).unwrap_or_default());
        Self {
            path,
            contents,
            initial,
        }
    }

    pub(super) fn get(&self) -> Vec<u8> {
        self.contents.borrow().clone()
    }

    pub(super) fn set(&self, bytes: Vec<u8>) {
        self.contents.send_if_modified(|current| {
            let is_modified = *current != bytes;
            *current = bytes;
            is_modified
        });
    }

    /// Writes the file whenever its contents change, and retries on failure. Never returns.
    pub(super) async fn write_changes(&self) {
        let mut changes = self.initial.clone();
        while changes.changed().await.is_ok() {
            let path = self.path.clone();
            let bytes = self.get();
            let write = move || {
                if let Some(dir) = path.parent() {
                    durable::create_dir_all(dir, durable::DEFAULT_DIR_MODE)?;
                }
                durable::write(&path, &bytes, 0o600)
            };
            if let Ok(Err(error)) = tokio::task::spawn_blocking(write).await {
                tracing::warn!(path = %self.path.display(), %error, "cannot save the state of notifications; retrying");
                tokio::time::sleep(RETRY_INTERVAL).await;
                changes.mark_changed();
            }
        }
    }
}
