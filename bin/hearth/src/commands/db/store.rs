//! `hearth db store`: drains and removes stores, the FlareDB processes that hold the replicas.

use std::time::{Duration, Instant};

use anyhow::Result;
use flaredb_client::Pd;
use flaredb_client::wire::own::StoreChange;
use hearth_types::ErrorKind;

use crate::cli::db::DbStore;
use crate::failure::fail;
use crate::output::note;

/// Waiting for a drain fails when no replica has left the store for this long.
const DRAIN_STALL_TIMEOUT: Duration = Duration::from_secs(600);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn run(pd: &Pd, command: DbStore) -> Result<()> {
    match command {
        DbStore::Drain { store, wait } => drain(pd, &store, wait).await?,
        DbStore::Undrain { store } => {
            pd.change_store(&store, StoreChange::Undrain).await?;
            note(format!("store {store} accepts replicas again"));
        }
        DbStore::Remove { store } => {
            pd.change_store(&store, StoreChange::Remove).await?;
            note(format!(
                "removed store {store}; stop its process, then its data directory can be deleted"
            ));
        }
    }
    Ok(())
}

async fn drain(pd: &Pd, store: &str, wait: bool) -> Result<()> {
    let mut fewest_remaining = u32::MAX;
    let mut last_progress_at = Instant::now();
    while last_progress_at.elapsed() < DRAIN_STALL_TIMEOUT {
        // Repeating the request is harmless, and its reply is the number of replicas left on the store.
        let remaining = pd.change_store(store, StoreChange::Drain).await?;
        if remaining == 0 {
            note(format!(
                "store {store} is empty; remove it with `hearth db store remove {store}`"
            ));
            return Ok(());
        }
        if remaining < fewest_remaining {
            note(format!("replicas left on store {store}: {remaining}"));
            fewest_remaining = remaining;
            last_progress_at = Instant::now();
        }
        if !wait {
            return Ok(());
        }
        tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
    }

    Err(fail(
        ErrorKind::Unavailable,
        format!(
            "no replica has left store {store} for {} s",
            DRAIN_STALL_TIMEOUT.as_secs()
        ),
        "the drain continues; `hearth db status` shows planned moves and unresponsive stores",
    ))
}
