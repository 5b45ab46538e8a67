//! Mirrors the list of revoked machines from Chainfire to a file, where every process of this machine reads
//! it ([`hearth_service::machines`]).
//!
//! The list only grows. If a restore of Chainfire loses a revocation, it is written back from the file, so
//! that a removed machine never regains access.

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
use crate::store::{MACHINES, REFUSED, Store};

const RETRY: Duration = Duration::from_secs(1);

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
pub(crate) async fn run(store: Store, file: PathBuf, roster: PathBuf, health: Health) {
    loop {
        let Err(error) = follow(&store, &file, &roster, &health).await;
        tracing::warn!(error = %chain(&error), "cannot update the revoked machines; retrying");
        tokio::time::sleep(RETRY).await;
    }
}

/// Reconciles the files and Chainfire after every change. The watches start before the first read, so no
/// change is missed.
async fn follow(store: &Store, file: &Path, roster: &Path, health: &Health) -> Result<Infallible, SyncError> {
    let mut refusals = store.client().list_watch(REFUSED);
    let mut machines = store.client().list_watch(MACHINES);
    tokio::try_join!(changed(&mut refusals), changed(&mut machines))?;
    loop {
        let stored: BTreeSet<String> = store.revoked().await?.into_iter().collect();
        let refused = extend(file, stored.iter().cloned())?;
        for machine in refused.difference(&stored) {
            tracing::warn!(
                machine,
                "restoring the revocation of a machine that was removed after the backup"
            );
            store.refuse(machine).await?;
        }
        if roster::sync(store, roster, &refused).await? {
            health.ready();
            tokio::select! {
                outcome = changed(&mut refusals) => outcome?,
                outcome = changed(&mut machines) => outcome?,
            }
        }
    }
}

async fn changed(watch: &mut ListWatch) -> Result<(), chainfire_client::Error> {
    while matches!(watch.next().await?, ListWatchUpdate::Events { events, .. } if events.is_empty()) {}
    Ok(())
}

/// Adds machines to the file, and returns the complete list.
pub(crate) fn extend(
    file: &Path,
    machines: impl IntoIterator<Item = String>,
) -> io::Result<BTreeSet<String>> {
    let mut all = read_lines(file)?;
    let before = all.len();
    all.extend(machines);
    // Write only if the list has changed, because every process watches the file's modification time.
    if all.len() > before {
        write_lines(file, &all)?;
        tracing::info!(machines = all.len(), "the list of revoked machines has changed");
    }
    Ok(all)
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
    fn a_machine_that_the_store_has_forgotten_stays_refused() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("refused-machines");
        std::fs::write(&file, "node03-b\r\n\n").unwrap();
        let all: Vec<String> = extend(&file, ["node02-a".to_owned()])
            .unwrap()
            .into_iter()
            .collect();
        assert_eq!(all, ["node02-a", "node03-b"]);
        assert_eq!(std::fs::read_to_string(file).unwrap(), "node02-a\nnode03-b\n");
    }

    #[test]
    fn the_list_of_refused_machines_survives_a_power_cut() {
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
