//! Transaction heartbeats, and the status checks with which blocked clients resolve another transaction's
//! locks.

use bytes::Bytes;

use super::{Change, Found, KeyError, LockKind, LockView, Outcome, Reader, find, note_rollback, undo};

/// Extends the TTL of the primary lock to at least `ttl_ms`, and returns the resulting TTL.
pub fn heart_beat<R: Reader>(
    reader: &R,
    primary: &Bytes,
    start_ts: u64,
    ttl_ms: u64,
) -> Outcome<(u64, Vec<Change>), R> {
    match reader.lock(primary)? {
        Some(mut lock) if lock.start_ts == start_ts => {
            if lock.ttl_ms >= ttl_ms {
                return Ok(Ok((lock.ttl_ms, Vec::new())));
            }
            lock.ttl_ms = ttl_ms;
            Ok(Ok((ttl_ms, vec![Change::PutLock(primary.clone(), lock)])))
        }
        _ => Ok(Err(KeyError::NoTxn(primary.clone(), start_ts))),
    }
}

/// A request for a transaction's status. This is also its format in the Raft log.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct CheckStatus {
    /// The transaction's primary key.
    #[prost(bytes = "bytes", tag = "1")]
    pub primary: Bytes,
    /// The start timestamp of the transaction to check.
    #[prost(uint64, tag = "2")]
    pub start_ts: u64,
    /// The caller's read timestamp. If possible, the checked transaction is made to commit after it.
    #[prost(uint64, tag = "3")]
    pub caller_start_ts: u64,
    /// A current timestamp, against which the lock's TTL is checked.
    #[prost(uint64, tag = "4")]
    pub now_ts: u64,
    /// Whether to roll the transaction back if the primary has neither its lock nor its record.
    #[prost(bool, tag = "5")]
    pub roll_back_absent: bool,
    /// Whether the lock that blocked the caller is a pessimistic one.
    #[prost(bool, tag = "6")]
    pub for_pessimistic: bool,
    /// Whether to fail if the lock on `primary` names another key as its primary.
    #[prost(bool, tag = "7")]
    pub verify_primary: bool,
}

/// The action that a status check took.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    None,
    /// The lock had expired, so the transaction was rolled back.
    ExpiredRolledBack,
    /// There was no lock or record, so a rollback record was written.
    AbsentRolledBack,
    /// The transaction will commit after the caller's timestamp.
    Pushed,
    /// The pessimistic lock had expired and was removed.
    ExpiredClaimGone,
    /// There was no lock or record, and nothing was written.
    AbsentLeft,
}

/// The status of a transaction, as determined from its primary key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    pub action: Action,
    /// The primary lock, if it still exists.
    pub lock: Option<LockView>,
    /// The commit timestamp, or 0 if the primary is not committed.
    pub commit_ts: u64,
    pub changes: Vec<Change>,
}

impl Status {
    fn over(action: Action, commit_ts: u64, changes: Vec<Change>) -> Status {
        Status {
            action,
            lock: None,
            commit_ts,
            changes,
        }
    }
}

/// Determines a transaction's status from its primary key, and rolls it back if its lock has expired.
pub fn check_status<R: Reader>(
    reader: &R,
    request: &CheckStatus,
) -> Result<Result<Status, KeyError>, R::Error> {
    let key = &request.primary;
    let held = reader.lock(key)?.filter(|lock| lock.start_ts == request.start_ts);
    let Some(mut lock) = held else {
        return absent(reader, request);
    };
    if request.verify_primary && lock.primary != *key {
        return Ok(Err(KeyError::NotPrimary(key.clone(), Box::new(lock.view()))));
    }
    if lock.sealed {
        // The transaction may already be committed, so it must not be expired. The caller has to check the
        // secondaries.
        return Ok(Ok(Status {
            action: Action::None,
            lock: Some(lock.view()),
            commit_ts: 0,
            changes: Vec::new(),
        }));
    }
    if lock.is_expired(request.now_ts) {
        let mut changes = Vec::new();
        if request.for_pessimistic && lock.kind() == LockKind::Pessimistic {
            changes.push(Change::DeleteLock(key.clone()));
            return Ok(Ok(Status::over(Action::ExpiredClaimGone, 0, changes)));
        }
        undo(reader, key, &lock, &mut changes)?;
        return Ok(Ok(Status::over(Action::ExpiredRolledBack, 0, changes)));
    }
    let mut changes = Vec::new();
    let mut action = Action::None;
    let caller = request.caller_start_ts;
    if caller == u64::MAX {
        // A read of the newest value may pass: the transaction is not committed yet, so it takes effect after that read began.
        action = Action::Pushed;
    } else if lock.min_commit_ts != 0 && caller != 0 {
        // Push only transactions that set `min_commit_ts`, because the others ignore it when they commit.
        if lock.min_commit_ts <= caller {
            lock.min_commit_ts = caller + 1;
            changes.push(Change::PutLock(key.clone(), lock.clone()));
        }
        action = Action::Pushed;
    }
    Ok(Ok(Status {
        action,
        lock: Some(lock.view()),
        commit_ts: 0,
        changes,
    }))
}

/// Determines the status of a transaction that holds no lock on its primary key.
fn absent<R: Reader>(reader: &R, request: &CheckStatus) -> Result<Result<Status, KeyError>, R::Error> {
    let key = &request.primary;
    Ok(match find(reader, key, request.start_ts)? {
        Found::Committed(at) => Ok(Status::over(Action::None, at, Vec::new())),
        Found::RolledBack => Ok(Status::over(Action::None, 0, Vec::new())),
        Found::Nothing if !request.roll_back_absent => Err(KeyError::NoTxn(key.clone(), request.start_ts)),
        Found::Nothing if request.for_pessimistic => Ok(Status::over(Action::AbsentLeft, 0, Vec::new())),
        Found::Nothing => {
            let mut changes = Vec::new();
            note_rollback(reader, key, request.start_ts, &mut changes)?;
            Ok(Status::over(Action::AbsentRolledBack, 0, changes))
        }
    })
}

/// The state of some secondary keys of an async-commit transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Secondaries {
    /// The locks, if the transaction holds one on every checked key. Otherwise empty.
    pub locks: Vec<(Bytes, LockView)>,
    /// If `locks` is empty, the commit timestamp, or 0 if the transaction is rolled back.
    pub commit_ts: u64,
    pub changes: Vec<Change>,
}

/// Checks secondary keys of an async-commit transaction. Returns their locks if all are present, and
/// otherwise the transaction's outcome.
///
/// The first key that is neither committed nor properly locked is rolled back. A delayed prewrite or seal of
/// that key then fails, so the transaction cannot commit after it was reported as rolled back.
pub fn check_secondaries<R: Reader>(
    reader: &R,
    keys: &[Bytes],
    start_ts: u64,
) -> Result<Secondaries, R::Error> {
    let mut locks = Vec::new();
    for key in keys {
        let mut changes = Vec::new();
        match reader.lock(key)?.filter(|lock| lock.start_ts == start_ts) {
            Some(lock) if lock.kind() != LockKind::Pessimistic && !lock.asking => {
                locks.push((key.clone(), lock.view()));
                continue;
            }
            Some(lock) => undo(reader, key, &lock, &mut changes)?,
            None => match find(reader, key, start_ts)? {
                Found::Committed(at) => {
                    return Ok(Secondaries {
                        commit_ts: at,
                        ..Secondaries::default()
                    });
                }
                Found::RolledBack => {}
                Found::Nothing => note_rollback(reader, key, start_ts, &mut changes)?,
            },
        }
        return Ok(Secondaries {
            changes,
            ..Secondaries::default()
        });
    }
    Ok(Secondaries {
        locks,
        ..Secondaries::default()
    })
}
