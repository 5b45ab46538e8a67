//! Completes a one-phase or async commit together with its prewrite, so that both take one log entry.
//!
//! The caller chooses the timestamp. It must be at least [`lowest_commit_ts`], and later than every read that
//! can miss the resulting changes.

use super::commit::commit_lock;
use super::{Change, Op, Prewrite, Reader, WriteKind};

/// Returns the lowest timestamp at which the prewrite that produced `changes` may commit.
///
/// Returns `None` if the prewrite locks nothing, or if an earlier attempt has already written one of its keys.
/// That attempt may have told the client another timestamp, or to fall back to a two-phase commit.
pub fn lowest_commit_ts<R: Reader>(
    reader: &R,
    request: &Prewrite,
    changes: &[Change],
) -> Result<Option<u64>, R::Error> {
    let mut lowest = request.start_ts.max(request.for_update_ts).saturating_add(1);
    lowest = lowest.max(request.min_commit_ts);
    let mut lock_count = 0;
    for change in changes {
        let Change::PutLock(key, _) = change else { continue };
        lock_count += 1;
        // Readers may have pushed a pessimistic lock, and its key may have commits after `for_update_ts`.
        if let Some(pessimistic_lock) = reader.lock(key)? {
            let after_newest_commit = newest_commit_ts(reader, key)?.saturating_add(1);
            lowest = lowest
                .max(pessimistic_lock.min_commit_ts)
                .max(after_newest_commit);
        }
    }
    let locking_mutations = request.mutations.iter().filter(|m| m.op() != Op::CheckAbsent);
    let locks_every_key = lock_count > 0 && lock_count == locking_mutations.count();
    Ok(locks_every_key.then_some(lowest))
}

/// Returns the timestamp of the key's newest commit, or 0 if it has none.
fn newest_commit_ts<R: Reader>(reader: &R, key: &[u8]) -> Result<u64, R::Error> {
    let mut seek_ts = u64::MAX;
    while let Some((record_ts, write)) = reader.write(key, seek_ts)? {
        if write.kind() != WriteKind::Rollback || record_ts == 0 {
            return Ok(record_ts);
        }
        seek_ts = record_ts - 1;
    }
    Ok(0)
}

/// Turns a prewrite's changes into those of a one-phase commit, which writes no locks.
pub fn commit_prewritten<R: Reader>(
    reader: &R,
    prewritten: Vec<Change>,
    commit_ts: u64,
) -> Result<Vec<Change>, R::Error> {
    let mut changes = Vec::with_capacity(prewritten.len());
    for change in prewritten {
        let Change::PutLock(key, lock) = change else {
            changes.push(change);
            continue;
        };
        commit_lock(reader, &key, &lock, commit_ts, &mut changes)?;
        // Only a pessimistic lock is stored. Deleting any other would leave a needless tombstone.
        if reader.lock(&key)?.is_none() {
            changes.pop_if(|last| matches!(last, Change::DeleteLock(_)));
        }
    }
    Ok(changes)
}

/// Seals the locks among the changes of an async-commit prewrite.
pub fn seal_prewritten(prewritten: &mut [Change], seal_ts: u64) {
    for change in prewritten {
        if let Change::PutLock(_, lock) = change {
            lock.awaiting_seal = false;
            lock.sealed = true;
            lock.min_commit_ts = seal_ts;
        }
    }
}
