//! Runs transaction commands and reads on a replica. All I/O goes through [`Replica`], so the simulator runs
//! this code too.
//!
//! ```text
//!   appoint --> latch the keys --> evaluate --+-- changes -----> propose a decision --> release
//!   (once)                                    '-- no changes --> read barrier -------> release
//! ```
//! A leader first *appoints* itself with a log entry, so it has applied everything before that entry. A
//! *decision* holds only a command's changes, which replicas apply without reading anything.
//!
//! The state machine applies a decision only if the region's [`Decider::basis`] is the one that the leader saw.
//! Whatever the latches do not cover changes or clears the basis: a new term or region version, another
//! appointment, and a transaction command that every replica evaluates. The leader then decides again. Such
//! commands are still proposed before an upgrade is finalized, for a whole region, and if a decision would not
//! fit into an entry.
//!
//! A request may end while its decision can still be applied. Its session is then retired, and the next
//! appointment ensures that the decision has been applied or never will be.
//!
//! # Commits in one round
//!
//! The leader chooses the timestamp of a one-phase or async commit. It must be later than every read that
//! misses the commit:
//!
//! - Reads before the appointment are covered by a timestamp that the leader fetches after it.
//! - A read on the leader raises the session's highest read timestamp, and waits for earlier choices.
//! - A read on a follower clears [`Decider::sees_all_reads`] through the log. Commits then take two rounds
//!   ([`crate::early_commit`]) until the leader appoints itself again.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use bytes::Bytes;
use flaredb_core::region::Decider;
use flaredb_core::txn::{self, PessimisticLock};
use prost::Message;
use tonic::Status;

use crate::convert;
use crate::early_commit::EarlyCommit;
use crate::mvcc::{self, Mvcc};
use crate::record::{CommandAction, Empty, Outcome};
use crate::session::{Latches, ReadKeys, Release, Session, Sessions};
use crate::store::{MAX_ENTRY_BYTES, ReadView, Refusal};
use crate::tables::Tables;
use crate::txn_apply::{evaluate, keys_of};
use crate::txn_record::{Appoint, DecidedChanges, TxnAction, TxnCommand, TxnOutcome};

/// Maximum number of appointments and decisions for one command. After that, the client backs off.
const MAX_ATTEMPTS: usize = 8;
/// Maximum size of a decision. The rest of an entry is for the other fields of its command.
const MAX_DECISION_BYTES: usize = MAX_ENTRY_BYTES - 64;
/// The timestamp of a read that asks for the newest values, and not for a snapshot.
const NEWEST_TS: u64 = u64::MAX;

/// The local replica of a region, at the version for which a request was admitted.
pub(crate) trait Replica {
    /// Number of early commits that take two rounds after a follower's read. It limits how often such reads
    /// need a log entry.
    const TWO_ROUND_COMMITS: u32;

    fn store_id(&self) -> u64;
    fn region_id(&self) -> u64;
    fn tables(&self) -> &Tables;
    fn sessions(&self) -> &Sessions;
    /// Whether every store can apply decisions, now and in future.
    fn may_decide(&self) -> bool;
    /// Returns the current term, or fails if this store does not lead the region.
    fn leader_term(&self) -> Result<u64, Refusal>;
    /// Returns the applied state, or fails if the region's version has changed.
    fn view(&self) -> Result<ReadView, Refusal>;
    /// Proposes a command and waits until it is applied here. Only a region error means that it never will be.
    async fn propose(&self, action: CommandAction) -> Result<Outcome, Refusal>;
    async fn read_barrier(&self) -> Result<(), Refusal>;
    /// Fetches a timestamp from the placement driver.
    async fn timestamp(&self) -> Result<u64, Refusal>;
    /// Waits for the release, and returns false if that takes too long.
    async fn wait_for(&self, release: &Release) -> bool;
}

/// How an attempt to decide a command ended.
enum Attempt {
    Done(TxnOutcome),
    /// The attempt had no effect, because its basis or session is outdated.
    Outdated,
    TooLarge,
}

/// Runs a transaction command. If it is a prewrite with an `early_commit`, this completes the commit too where
/// one round suffices; see [`TxnOutcome::has_committed_early`].
pub(crate) async fn execute(
    replica: &impl Replica,
    action: TxnAction,
    early_commit: Option<&EarlyCommit>,
) -> Result<TxnOutcome, Refusal> {
    let read_ts = read_ts(&action);
    execute_with_read(replica, action, early_commit, read_ts).await
}

/// Retries a forced lock at the commit timestamp of the write that it conflicted with. The placement driver may
/// not have issued that timestamp yet, so it does not count as a read. Otherwise commits of other keys would
/// move beyond their clients' next start timestamps.
pub(crate) async fn retry_forced_lock(
    replica: &impl Replica,
    lock: PessimisticLock,
) -> Result<TxnOutcome, Refusal> {
    let early_commit = None;
    let read_ts = None;
    execute_with_read(replica, TxnAction::Claim(lock), early_commit, read_ts).await
}

async fn execute_with_read(
    replica: &impl Replica,
    action: TxnAction,
    early_commit: Option<&EarlyCommit>,
    read_ts: Option<u64>,
) -> Result<TxnOutcome, Refusal> {
    if !replica.may_decide() || concerns_whole_region(&action) {
        return propose_command(replica, action).await;
    }
    let mut keys: Vec<Bytes> = keys_of(&action).into_iter().cloned().collect();
    keys.sort_unstable();
    keys.dedup();
    for _ in 0..MAX_ATTEMPTS {
        let Some(session) = session_or_appoint(replica).await? else {
            continue;
        };
        match decide(replica, &session, &keys, &action, early_commit, read_ts).await? {
            Attempt::Done(outcome) => return Ok(outcome),
            Attempt::Outdated => {}
            Attempt::TooLarge => return propose_command(replica, action).await,
        }
    }
    Err(convert::busy("the region kept changing while the request was evaluated").into())
}

fn concerns_whole_region(action: &TxnAction) -> bool {
    match action {
        TxnAction::Destroy(_) | TxnAction::Collect(_) => true,
        TxnAction::Resolve(request) => request.keys.is_empty(),
        _ => false,
    }
}

/// Proposes the command itself, for every replica to evaluate.
async fn propose_command(replica: &impl Replica, action: TxnAction) -> Result<TxnOutcome, Refusal> {
    let command = TxnCommand { action: Some(action) };
    let outcome = replica.propose(CommandAction::Txn(command)).await?;
    outcome
        .txn
        .ok_or_else(|| Status::internal("the state machine did not answer").into())
}

/// Returns the session in which this leader decides. Without one, it proposes an appointment and returns
/// `None`.
async fn session_or_appoint(replica: &impl Replica) -> Result<Option<Arc<Session>>, Refusal> {
    let term = replica.leader_term()?;
    let is_usable = |session: &Arc<Session>| session.term == term && !session.is_retired();
    let sessions = replica.sessions();
    if let Some(session) = sessions.newest(replica.region_id()).filter(is_usable) {
        return Ok(Some(session));
    }
    let decider = replica.view()?.region.decider;
    let own_decider = decider.filter(|decider| decider.store == replica.store_id());
    let session = own_decider.and_then(|decider| sessions.open(replica.region_id(), &decider));
    if let Some(session) = session.filter(is_usable) {
        return Ok(Some(session));
    }
    // The appointment of an earlier term ends before this entry is applied.
    let replaced = decider.filter(|decider| decider.term == term);
    let appoint = Appoint {
        store: replica.store_id(),
        term,
        replaces: replaced.map_or(0, |decider| decider.appointed_at),
    };
    propose_without_data(replica, CommandAction::Appoint(appoint)).await?;
    Ok(None)
}

/// Proposes an entry that changes no data, so that the client may retry even if the outcome is unknown.
async fn propose_without_data(replica: &impl Replica, action: CommandAction) -> Result<(), Refusal> {
    match replica.propose(action).await {
        Ok(_) => Ok(()),
        Err(Refusal::Status(_)) => Err(convert::not_leader(replica.region_id(), None).into()),
        Err(refusal) => Err(refusal),
    }
}

/// Waits for another request's latches, and returns whether the session is still usable. A request can stall,
/// for example when its client stops reading responses. A new appointment then overrides its latches.
async fn wait_or_retire(replica: &impl Replica, session: &Session, release: &Release) -> bool {
    if !release.has_happened() && !replica.wait_for(release).await {
        session.retire();
    }
    !session.is_retired()
}

async fn decide(
    replica: &impl Replica,
    session: &Session,
    keys: &[Bytes],
    action: &TxnAction,
    early_commit: Option<&EarlyCommit>,
    read_ts: Option<u64>,
) -> Result<Attempt, Refusal> {
    let mut latches = Latches::new(session, keys);
    while let Err(release) = latches.acquire() {
        if !wait_or_retire(replica, session, &release).await {
            return Ok(Attempt::Outdated);
        }
    }
    // No view is held across an await. It would keep the engine's buffers in memory if the request stalled.
    let mut view = replica.view()?;
    let is_current =
        |decider: &Decider| decider.appointed_at == session.appointed_at && !session.is_retired();
    let Some(decider) = view.region.decider.filter(is_current) else {
        session.retire();
        return Ok(Attempt::Outdated);
    };

    // The latches keep other commits away from these keys, so there is none to wait for.
    if let Some(ts) = read_ts {
        session.record_read(ts, ReadKeys::Listed(&[]));
    }
    let mvcc = Mvcc::new(replica.tables(), &view.snapshot);
    let evaluation = evaluate(&mvcc, &view.region, action)?;
    let (mut changes, mut outcome) =
        evaluation.ok_or_else(|| Status::invalid_argument("a key is outside the region"))?;
    if changes.is_empty() {
        drop(view);
        // Another store may lead by now. If the decider is the same after the barrier, so are the keys.
        replica.read_barrier().await?;
        let is_unchanged = replica.view()?.region.decider == Some(decider);
        return Ok(if is_unchanged {
            Attempt::Done(outcome)
        } else {
            Attempt::Outdated
        });
    }
    if let (TxnAction::Prewrite(prewrite), Some(early_commit)) = (action, early_commit) {
        let lowest_commit_ts = if decider.sees_all_reads {
            txn::lowest_commit_ts(&mvcc, prewrite, &changes)?
        } else if has_waited_out_follower_reads(replica, session) {
            session.retire();
            return Ok(Attempt::Outdated);
        } else {
            None
        };
        let mut commit_ts = lowest_commit_ts.and_then(|lowest| latches.choose_commit_ts(lowest));
        if let (Some(lowest), None) = (lowest_commit_ts, commit_ts) {
            drop(view);
            refresh_highest_read(replica, session).await?;
            view = replica.view()?;
            if view.region.decider != Some(decider) {
                return Ok(Attempt::Outdated);
            }
            commit_ts = latches.choose_commit_ts(lowest);
        }
        if let Some(commit_ts) = commit_ts.filter(|ts| *ts != NEWEST_TS && !early_commit.is_late(*ts)) {
            let mvcc = Mvcc::new(replica.tables(), &view.snapshot);
            (changes, outcome) = early_commit.complete(&mvcc, changes, commit_ts)?;
        }
    }
    drop(view);

    let decision = DecidedChanges {
        basis: decider.basis,
        changes: changes.into_iter().map(mvcc::encode_change).collect(),
    };
    if decision.encoded_len() > MAX_DECISION_BYTES {
        return Ok(Attempt::TooLarge);
    }
    latches.is_in_doubt = true;
    let result = replica.propose(CommandAction::Decision(decision)).await;
    latches.is_in_doubt = !matches!(result, Ok(_) | Err(Refusal::Region(_)));
    Ok(if result?.swapped {
        Attempt::Done(outcome)
    } else {
        Attempt::Outdated
    })
}

/// Counts an early commit after a follower's read, and returns whether it is time to try one round again.
fn has_waited_out_follower_reads<R: Replica>(_replica: &R, session: &Session) -> bool {
    session.count_two_round_commit() > R::TWO_ROUND_COMMITS
}

/// Returns the timestamp at which a command may report that a key is absent without locking it.
fn read_ts(action: &TxnAction) -> Option<u64> {
    let ts = match action {
        TxnAction::Prewrite(request) => request.start_ts,
        TxnAction::Claim(request) => request.for_update_ts,
        _ => return None,
    };
    (ts != NEWEST_TS).then_some(ts)
}

/// Bounds the session's highest read timestamp by one from the placement driver.
async fn refresh_highest_read(replica: &impl Replica, session: &Session) -> Result<(), Refusal> {
    let ticket = session.begin_refresh();
    let driver_ts = replica.timestamp().await?;
    session.finish_refresh(&ticket, driver_ts);
    Ok(())
}

/// Returns a linearizable view for reading `keys` at `ts`. Whatever commits those keys at or before `ts` has
/// its lock or its record in the view.
pub(crate) async fn view_at(
    replica: &impl Replica,
    ts: u64,
    keys: ReadKeys<'_>,
) -> Result<ReadView, Refusal> {
    // An appointment that is not applied after the barrier is followed by a timestamp later than `ts`.
    replica.read_barrier().await?;
    if ts == NEWEST_TS {
        return replica.view();
    }

    // Usually the newest session is the current one, and a single view suffices.
    let mut informed_appointment = None;
    if let Some(session) = replica.sessions().newest(replica.region_id())
        && announce_read(replica, &session, ts, keys).await
    {
        informed_appointment = Some(session.appointed_at);
    }
    let view = replica.view()?;
    let is_uninformed =
        |decider: &Decider| decider.sees_all_reads && informed_appointment != Some(decider.appointed_at);
    let Some(decider) = view.region.decider.filter(is_uninformed) else {
        return Ok(view);
    };
    drop(view);

    if decider.store != replica.store_id() {
        propose_without_data(replica, CommandAction::FollowerRead(Empty {})).await?;
    } else if let Some(session) = replica.sessions().open(replica.region_id(), &decider)
        && !announce_read(replica, &session, ts, keys).await
    {
        // Whether or not this entry takes effect, the retired session has ended once it is applied.
        let appoint = Appoint {
            store: decider.store,
            term: decider.term,
            replaces: decider.appointed_at,
        };
        propose_without_data(replica, CommandAction::Appoint(appoint)).await?;
    }
    replica.view()
}

/// Records a read and waits for the commits that it must see. Returns false if the session is retired.
async fn announce_read(replica: &impl Replica, session: &Session, ts: u64, keys: ReadKeys<'_>) -> bool {
    for release in session.record_read(ts, keys) {
        if !wait_or_retire(replica, session, &release).await {
            return false;
        }
    }
    !session.is_retired()
}
