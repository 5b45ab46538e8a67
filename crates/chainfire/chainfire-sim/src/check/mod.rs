//! Checks the history that clients observed against a replay of the Raft log on the reference model.

mod kv;
mod lease;
mod registers;
mod watch;

use testkit::sim::{Mode, Service, World};

use crate::{records::RunHistory, replay::Replay};

/// Runs every checker on a finished simulation.
pub(crate) fn check_run(
    world: &World<'_, impl Service>,
    history: &RunHistory<'_>,
    replay: &Replay,
) -> Result<(), String> {
    let mode = world.options().mode;
    kv::check(history, replay)?;
    registers::check(history.operations)?;
    watch::check(history.watchers, replay, mode)?;
    lease::check_no_early_expiry(world, history, replay)?;
    // Only in safety mode do all faults end, so that every lease must eventually expire.
    if mode == Mode::Safety {
        lease::check_timely_expiry(world, history, replay)?;
    }
    Ok(())
}
