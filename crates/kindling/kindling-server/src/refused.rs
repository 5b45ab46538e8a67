//! Keeps the list of refused machines on this machine's disk, where every process reads it
//! ([`hearth_service::machines`]). The list only grows: what a restore of Chainfire has lost is written back from the disk.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use chainfire_client::WatchUpdate;
use hearth_service::error::ApiError;
use hearth_service::health::Health;
use hearth_service::pki::{PkiError, write_private};
use hearth_service::tasks::chain;

use crate::roster;
use crate::store::{MACHINES, REFUSED, Store};

/// Pause after a failure.
const RETRY: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
enum KeepError {
    #[error("the store does not say which machines are refused")]
    Store(#[from] chainfire_client::Error),
    #[error(transparent)]
    Records(#[from] ApiError),
    #[error("cannot read the list of refused machines")]
    Read(#[from] std::io::Error),
    #[error(transparent)]
    File(#[from] PkiError),
}

/// Never ends. The server is ready once the list is on the disk.
pub(crate) async fn keep(store: Store, file: PathBuf, roster: PathBuf, health: Health) {
    loop {
        if let Err(error) = follow(&store, &file, &roster, &health).await {
            tracing::warn!(error = %chain(&error), "cannot look which machines are refused; retrying");
            tokio::time::sleep(RETRY).await;
        }
    }
}

/// Brings disk and store into agreement, and returns at the next change.
async fn follow(store: &Store, file: &Path, roster: &Path, health: &Health) -> Result<(), KeepError> {
    let client = store.client();
    let listing = client.list(REFUSED).await?;
    let stored = listing.kvs.iter().map(|kv| kv.key_text());
    let stored: BTreeSet<String> = stored
        .filter_map(|key| key.strip_prefix(REFUSED).map(str::to_owned))
        .collect();
    let on_disk = match std::fs::read_to_string(file) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
        read => read?,
    };
    let refused = merged(&stored, &on_disk);
    let text: String = refused.iter().flat_map(|machine| [machine, "\n"]).collect();
    // Written only when it differs: every process looks at its time.
    if on_disk != text {
        write_private(file, text.as_bytes())?;
        tracing::info!(
            machines = refused.len(),
            "the list of refused machines has changed"
        );
    }
    for machine in refused.difference(&stored) {
        tracing::warn!(
            machine,
            "refusing again a machine that was removed after the backup"
        );
        store.refuse(machine).await?;
    }
    if !roster::sync(store, roster, &refused).await? {
        return Ok(());
    }
    health.ready();
    let changed = async |prefix: &str| {
        let mut watcher = client.watch(prefix, listing.revision.saturating_add(1));
        while let WatchUpdate::Progress { .. } = watcher.next().await? {}
        Ok(())
    };
    tokio::select! {
        ended = changed(REFUSED) => ended,
        ended = changed(MACHINES) => ended,
    }
}

fn merged(stored: &BTreeSet<String>, on_disk: &str) -> BTreeSet<String> {
    let on_disk = on_disk.split_whitespace().map(str::to_owned);
    on_disk.chain(stored.iter().cloned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_that_the_store_has_forgotten_stays_refused() {
        let stored = ["node02-a".to_owned()].into();
        let all: Vec<String> = merged(&stored, "node03-b\r\n\n").into_iter().collect();
        assert_eq!(all, ["node02-a", "node03-b"]);
    }
}
