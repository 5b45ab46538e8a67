//! Operations on the log of a stopped host: inspecting it, creating it, and applying all its entries.
//!
//! [`force_apply`] deliberately breaks Raft's commit rule: it treats every entry in the log as committed,
//! including entries that never reached a majority. That is safe only if the majority is permanently lost and
//! the result continues as a **different** group with new node ids. Run it on a copy, because a member that
//! was recovered this way must never rejoin its old group.

use std::path::Path;
use std::sync::Arc;

use raft_engine::env::FileSystem;

use crate::group::{Group, ReplayMode};
use crate::log::Log;
use crate::round::Output;
pub use crate::status::LogSummary;
use crate::{Fatal, GroupConfig, GroupId, HostConfig, LogConfig, Membership, OpenError, Peer};

/// Why [`force_apply`] failed.
#[derive(Debug, thiserror::Error)]
pub enum OfflineError {
    /// The log cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// Applying an entry failed.
    #[error(transparent)]
    Apply(#[from] Fatal),
    /// The log has no record of the group.
    #[error("the raft log has no group {0}")]
    NoGroup(GroupId),
    /// The `raft` crate does not release an entry for applying.
    #[error("entry {next} of {last} cannot be applied without a majority")]
    Stuck {
        /// Index of the first entry that could not be applied.
        next: u64,
        /// Index of the last entry in the log.
        last: u64,
    },
}

/// Returns a summary of `group` in the log in `dir`, or `None` if the log has no record of it. Like a normal
/// start, this truncates a torn tail and fails while another process has the log open.
pub fn inspect<F: FileSystem + 'static>(
    dir: &Path,
    config: &LogConfig,
    file_system: Arc<F>,
    group: GroupId,
) -> Result<Option<LogSummary>, OpenError> {
    if !dir.is_dir() {
        return Ok(None);
    }
    run_on_new_thread(|| {
        let mut log = Log::open(dir, config, file_system)?;
        if !log.has_group(group) {
            return Ok(None);
        }
        // The group exists, so the initial membership is not used.
        let group_log = log.open_group(group, &Membership::default())?;
        Ok(Some(group_log.summary()))
    })
}

/// Runs `work` on a new thread, because raft-engine's per-thread block cache does not distinguish between the
/// files of different engines (see [`crate::Host`]).
fn run_on_new_thread<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| match scope.spawn(work).join() {
        Ok(value) => value,
        Err(panic) => std::panic::resume_unwind(panic),
    })
}

/// Creates a log in `dir` for a group with the members `initial`. All members must use the same list. Their
/// state machines must hold the same state, at applied index 0 or at index 1, where a new log starts.
pub fn bootstrap<F: FileSystem + 'static>(
    dir: &Path,
    config: &LogConfig,
    file_system: Arc<F>,
    group: GroupId,
    initial: &[Peer],
) -> Result<LogSummary, OpenError> {
    run_on_new_thread(|| {
        let mut log = Log::open(dir, config, file_system)?;
        if log.has_group(group) {
            return Err(OpenError::Config(format!(
                "the log in `{}` has a group {group} already",
                dir.display()
            )));
        }
        Ok(log.open_group(group, &Membership::initial(initial))?.summary())
    })
}

/// Applies every entry in the log, committed or not, and makes the state machine durable. The module
/// documentation says when this is safe.
pub fn force_apply<F: FileSystem + 'static>(
    config: &HostConfig,
    file_system: Arc<F>,
    group: GroupConfig,
) -> Result<LogSummary, OfflineError> {
    run_on_new_thread(|| apply_everything(config, file_system, group))
}

fn apply_everything<F: FileSystem + 'static>(
    config: &HostConfig,
    file_system: Arc<F>,
    group: GroupConfig,
) -> Result<LogSummary, OfflineError> {
    let id = group.id;
    let mut log = Log::open(&config.log_dir, &config.log, file_system)?;
    if !log.has_group(id) {
        return Err(OfflineError::NoGroup(id));
    }
    let mut group = Group::open(config, &mut log, group, ReplayMode::Everything)?;
    // No ticks pass offline.
    let now = 0;
    let clock = None;
    loop {
        // The output is discarded: there are no peers to send to and no callers to reply to.
        let mut out = Output::default();
        let has_more = group.advance(&mut log, now, clock, &mut out)?;
        if let Some(apply) = group.take_slow_apply() {
            group.finish_slow_apply(apply.run(), &mut out)?;
        } else if !has_more {
            break;
        }
    }
    log.writer().sync()?;
    let (applied, last) = group.applied_and_last_index();
    if applied != last {
        return Err(OfflineError::Stuck {
            next: applied + 1,
            last,
        });
    }
    group.persist_machine()?;
    Ok(group.log_summary())
}
