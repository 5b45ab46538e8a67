//! Mirrors the list of revoked machines from Chainfire to a file, where every process of this machine reads
//! it ([`hearth_service::machines`]).
//!
//! The list only grows. If a restore of Chainfire loses a revocation, it is written back from the file, so
//! that a removed machine never regains access.
//!
//! The same task keeps the [`roster`], the file of admitted machines, in sync with Chainfire.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use chainfire_client::{ListWatch, ListWatchUpdate};
use hearth_disk::durable;
use hearth_service::error::ApiError;
use hearth_service::health::Health;
use hearth_service::tasks::chain;

use crate::roster;
use crate::store::{MACHINES_PREFIX, REVOKED_PREFIX, Store};

const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
enum SyncError {
    #[error("cannot watch the machines in Chainfire")]
    Watch(#[from] chainfire_client::Error),
    #[error(transparent)]
    Records(#[from] ApiError),
    #[error("cannot update the file of revoked machines")]
    File(#[from] io::Error),
}

/// Keeps the files in sync until the task is cancelled. Marks the server as ready once the list is on disk.
pub(crate) async fn run(store: Store, revoked_file: PathBuf, roster_file: PathBuf, health: Health) {
    loop {
        let Err(error) = watch_and_sync(&store, &revoked_file, &roster_file, &health).await;
        tracing::warn!(error = %chain(&error), "cannot update the revoked machines; retrying");
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Reconciles the files and Chainfire after every change. The watches start before the first read, so no
/// change is missed.
async fn watch_and_sync(
    store: &Store,
    revoked_file: &Path,
    roster_file: &Path,
    health: &Health,
) -> Result<Infallible, SyncError> {
    let mut revocations = store.client().list_watch(REVOKED_PREFIX);
    let mut machines = store.client().list_watch(MACHINES_PREFIX);
    // A watch starts when it is first polled, and its first update is a snapshot.
    tokio::try_join!(wait_for_change(&mut revocations), wait_for_change(&mut machines))?;
    loop {
        let in_chainfire: BTreeSet<String> = store.revoked().await?.into_iter().collect();
        let on_disk = extend(revoked_file, in_chainfire.iter().cloned())?;
        for machine in on_disk.difference(&in_chainfire) {
            tracing::warn!(
                machine,
                "restoring the revocation of a machine that was removed after the backup"
            );
            store.revoke(machine).await?;
        }

        // If the roster had to repair records, the loop runs again at once.
        let is_in_sync = roster::sync(store, roster_file, &on_disk).await?;
        if is_in_sync {
            health.set_ready();
            tokio::select! {
                outcome = wait_for_change(&mut revocations) => outcome?,
                outcome = wait_for_change(&mut machines) => outcome?,
            }
        }
    }
}

async fn wait_for_change(watch: &mut ListWatch) -> Result<(), chainfire_client::Error> {
    loop {
        match watch.next().await? {
            // An update without events only reports progress.
            ListWatchUpdate::Events { events, .. } if events.is_empty() => {}
            _ => return Ok(()),
        }
    }
}

/// Adds machines to the file, and returns the complete list.
pub(crate) fn extend(
    file: &Path,
    machines: impl IntoIterator<Item = String>,
) -> io::Result<BTreeSet<String>> {
    let mut revoked = read_lines(file)?;
    let previous_len = revoked.len();
    revoked.extend(machines);
    // Write only if the list has changed, because every process watches the file's modification time.
    if revoked.len() > previous_len {
        write_lines(file, &revoked)?;
        tracing::info!(
            machines = revoked.len(),
            "the list of revoked machines has changed"
        );
    }
    Ok(revoked)
}

/// Reads the machine names in `file`. A missing file counts as empty.
pub(crate) fn read_lines(file: &Path) -> io::Result<BTreeSet<String>> {
    match std::fs::read_to_string(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeSet::new()),
        text => Ok(text?.split_whitespace().map(str::to_owned).collect()),
    }
}

pub(crate) fn write_lines(file: &Path, lines: &BTreeSet<String>) -> io::Result<()> {
    let text: String = lines.iter().flat_map(|line| [line, "\n"]).collect();
    durable::write(file, text.as_bytes(), 0o600)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_missing_from_chainfire_stays_revoked() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("refused-machines");
        std::fs::write(&file, "node03-b\r\n\n").unwrap();
        let revoked: Vec<String> = extend(&file, ["node02-a".to_owned()])
            .unwrap()
            .into_iter()
            .collect();
        assert_eq!(revoked, ["node02-a", "node03-b"]);
        assert_eq!(std::fs::read_to_string(file).unwrap(), "node02-a\nnode03-b\n");
    }

    #[test]
    fn the_list_of_revoked_machines_survives_a_power_cut() {
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        write_lines(
            &scenario.dir().join("refused"),
            &BTreeSet::from(["machine".to_owned()]),
        )
        .unwrap();
        scenario.acknowledge("write");
    }

    #[test]
    fn an_unreadable_list_is_not_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("refused-machines");
        let damaged = b"node03-b\n\xff";
        std::fs::write(&file, damaged).unwrap();
        assert!(extend(&file, ["node02-a".to_owned()]).is_err());
        assert_eq!(std::fs::read(file).unwrap(), damaged);
    }
}
