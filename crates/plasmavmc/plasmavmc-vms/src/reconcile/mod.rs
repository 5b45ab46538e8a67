//! The reconciler, a background task on the leader that repairs inconsistent records and deletes expired
//! ones. Requests and agent sessions never wait for it.

pub mod trim;

use std::time::Duration;

use chainfire_client::Compare;
use plasmavmc_store::background::{BackgroundTask, Next, PassResult, Term};
use plasmavmc_store::keys;
use plasmavmc_store::sweep::SweepStats;
use plasmavmc_store::time::now_ms;

use self::trim::Trimmer;
use crate::App;

/// How long a node may go without reporting on a VM before it is notified of the VM again.
const RESEND_AFTER_MS: i64 = 60_000;

pub fn task(app: &App, term: &Term) -> BackgroundTask {
    let period = Duration::from_secs(app.config().sweep_s.max(1));
    let state = (app.clone(), term.guard.clone(), Trimmer::new(app.config()));
    BackgroundTask::new("reconciler", state, |(app, leader, trimmer)| {
        Box::pin(sweep(app, leader, trimmer))
    })
    .on_keys(&[keys::SESSIONS])
    .every(period)
    .max_backoff(period)
}

/// Runs the store's *sweep*, which repairs the records, and then the trimmer, which deletes expired ones.
async fn sweep(app: &App, leader: &Compare, trimmer: &mut Trimmer) -> PassResult {
    let sweep_result = app.store().sweep(leader, now_ms(), RESEND_AFTER_MS).await;
    if let Ok(swept) = &sweep_result
        && *swept != SweepStats::default()
    {
        app.metrics().leftovers_deleted.inc_by(swept.leftovers);
        app.metrics().vms_released.inc_by(swept.released);
        tracing::info!(?swept, "the sweep repaired records");
    }
    // The trimmer runs even if the sweep has failed.
    trimmer.run(app.store(), leader, app.metrics()).await;
    sweep_result?;
    Ok(Next::Idle)
}
