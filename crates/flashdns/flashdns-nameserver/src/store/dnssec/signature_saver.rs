//! Decides when signatures are saved. Saving runs beside the signer, so that no change waits for the disk.

use std::{
    collections::BTreeSet,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use hearth_service::tasks::{TaskError, Tasks};
use tokio::{sync::Notify, time::Instant};

use super::signature_files::SignatureFiles;
use crate::context::ServerContext;

/// The shortest pause between two saves.
const MIN_PAUSE: Duration = Duration::from_secs(10);
/// A save writes whole zones. The pause after it is at least this multiple of its duration, so that a large zone which
/// keeps changing is not written all the time.
const PAUSE_FACTOR: u32 = 50;

pub(super) struct SignatureSaver {
    pub(super) files: SignatureFiles,
    /// The IDs of the zones whose file is out of date.
    unsaved: Mutex<BTreeSet<String>>,
    has_unsaved: Notify,
}

impl SignatureSaver {
    pub(super) fn new(files: SignatureFiles) -> Self {
        Self {
            files,
            unsaved: Mutex::default(),
            has_unsaved: Notify::new(),
        }
    }

    pub(super) fn mark_unsaved(&self, zone_id: &str) {
        let mut unsaved = self.unsaved.lock().unwrap_or_else(PoisonError::into_inner);
        unsaved.insert(zone_id.to_owned());
        self.has_unsaved.notify_one();
    }

    /// Runs until shutdown, and then saves what is left.
    pub(super) async fn run(&self, shared: &ServerContext, tasks: &Tasks) -> Result<(), TaskError> {
        let mut next_save = Instant::now();
        loop {
            let is_due = async {
                tokio::time::sleep_until(next_save).await;
                self.has_unsaved.notified().await;
            };
            tokio::select! {
                () = tasks.stopping() => return self.save(shared).await,
                () = is_due => {}
            }
            let started = Instant::now();
            self.save(shared).await?;
            next_save = Instant::now() + MIN_PAUSE.max(started.elapsed() * PAUSE_FACTOR);
        }
    }

    /// A zone that cannot be saved is tried again after its next change, which comes within a day.
    async fn save(&self, shared: &ServerContext) -> Result<(), TaskError> {
        let ids = std::mem::take(&mut *self.unsaved.lock().unwrap_or_else(PoisonError::into_inner));
        let files = self.files.clone();
        let zones = shared.primaries.load_full();
        let save_all =
            move || -> Vec<_> { ids.iter().filter_map(|id| files.save(id, &zones).err()).collect() };
        let errors = tokio::task::spawn_blocking(save_all).await?;
        if let Some(error) = errors.first() {
            let zones = errors.len();
            tracing::warn!(zones, %error, "cannot save signatures; they will be made again after a restart");
        }
        Ok(())
    }
}
