//! What became of a transaction: its heart-beat, and the question of those who wait for it.

use bytes::Bytes;

use super::{Change, Found, KeyError, LockKind, LockView, Outcome, Reader, find, note_rollback, undo};

/// Lets the primary's lock live at least `ttl_ms`; the time that it has.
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

/// The question, also as it stands in the log.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct CheckStatus {
    /// The key that decides.
    #[prost(bytes = "bytes", tag = "1")]
    pub primary: Bytes,
    /// The transaction that is asked about.
    #[prost(uint64, tag = "2")]
    pub start_ts: u64,
    /// The one that asks; its reads want the other one committed later.
    #[prost(uint64, tag = "3")]
    pub caller_start_ts: u64,
    /// A timestamp of now.
    #[prost(uint64, tag = "4")]
    pub now_ts: u64,
    /// A transaction without a trace is rolled back.
    #[prost(bool, tag = "5")]
    pub roll_back_absent: bool,
    /// The one that asks met a pessimistic lock only.
    #[prost(bool, tag = "6")]
    pub for_pessimistic: bool,
    /// Fail when the key is not the one that decides.
    #[prost(bool, tag = "7")]
    pub verify_primary: bool,
}

/// What was done about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Nothing.
    None,
    /// Its time was over: it is rolled back.
    ExpiredRolledBack,
    /// There was no trace of it: it is rolled back.
    AbsentRolledBack,
    /// It will be committed behind the caller's timestamp.
    Pushed,
    /// The time of the claim was over: it is gone.
    ExpiredClaimGone,
    /// There is no trace of it.
    AbsentLeft,
}

/// The answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// What was done.
    pub action: Action,
    /// It lives, with this lock.
    pub lock: Option<LockView>,
    /// It is committed at this timestamp; 0: it is not.
    pub commit_ts: u64,
    /// The changes.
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

/// Looks what became of a transaction; ends it if its time is over.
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
        // It may be committed: the other keys tell.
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
        // Only for transactions that take part: others do not look at it when they commit.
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

/// What is known of a transaction by some of its keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Secondaries {
    /// Its locks, when it holds all of them.
    pub locks: Vec<(Bytes, LockView)>,
    /// Else when it was committed; 0: it never will be.
    pub commit_ts: u64,
    /// The changes.
    pub changes: Vec<Change>,
}

/// The locks that the transaction holds on all of the keys; or, when one is missing, when it was committed (0: it never
/// will be, for the missing one is rolled back).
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
