//! Group commit for primary zones: the changes that arrive during one transaction share the next transaction,
//! and one serial.
//!
//! A change edits this server's version of the zone plus the batch's earlier edits, joins the batch, and
//! waits for the batch's [`Outcome`]. The first change of a batch spawns the commit task. That task needs the
//! same lock as a change that joins, so all changes that are already waiting join before the commit starts.
//!
//! Each change is checked on its own, and has its own history entry. No result is reported before the batch
//! has committed, not even a failed prerequisite, because the result may depend on a stale zone or on
//! uncommitted edits.

use std::{collections::BTreeSet, sync::Arc};

use axum::http::StatusCode;
use chainfire_client::Retry;
use flashdns_core::DnsName;
use flashdns_nameserver::{
    model::Names,
    store::primary::{PrimaryZone, write::Commit},
};
use hearth_api::audit::PendingRecord;
use hearth_service::{
    error::{ApiError, ErrorKind},
    tasks::Kind,
};
use tokio::sync::watch;

use super::{
    app::{App, contended},
    change::{ChangePlan, CommittedChange, EditFn, Editor},
    dname,
    ledger::{Growth, Reservation},
    primary::{add_edits, commit_on, primary_error},
    zone_writer::{Batch, Outcome, ZoneWriter},
};

/// Maximum number of changes in a batch. With a history entry and an audit record per change, plus the writes
/// of the records, a batch fits in one transaction of the store (Chainfire), which allows 128 operations.
const MAX_CHANGES: usize = 48;
/// A batch accepts no more changes once its history entries reach this size.
const MAX_HISTORY_BYTES: u64 = 128 << 10;

/// One change to be added to a batch.
#[derive(Clone, Copy)]
pub(super) struct Change<'a> {
    pub(super) editor: &'a Editor,
    pub(super) names: &'a BTreeSet<DnsName>,
    pub(super) edit: EditFn<'a>,
}

/// A change that a batch has accepted but not yet committed.
struct AcceptedChange {
    history_id: String,
    /// Whether the batch includes the change's audit record.
    is_audited: bool,
}

impl AcceptedChange {
    /// Completes the change after its batch has committed at `revision`.
    fn complete(self, editor: &Editor, revision: i64) -> CommittedChange {
        if self.is_audited
            && let Some(call) = &editor.audit
        {
            call.mark_recorded();
        }
        CommittedChange {
            revision,
            id: self.history_id,
        }
    }
}

/// The batch that a commit task takes.
enum CommitTarget {
    /// Whichever batch is open when the task gets the `open_batch` lock.
    Open,
    /// A batch that was closed because it is full.
    Full(Box<Batch>),
}

impl Batch {
    fn is_full(&self) -> bool {
        self.changes >= MAX_CHANGES || self.growth.history_bytes >= MAX_HISTORY_BYTES
    }

    /// Checks a change and adds it to the batch. Returns `None` if the edit changes nothing.
    fn add(&mut self, app: &App, change: Change<'_>) -> Result<Option<AcceptedChange>, ApiError> {
        let Change { editor, names, edit } = change;
        let read = |name: &DnsName| {
            let data = match self.edited.get(name) {
                Some(edited) => edited.clone(),
                None => self.zone.get(name),
            };
            (name.clone(), data)
        };
        let plan = ChangePlan::of_edit(editor, names.iter().map(read).collect(), edit)?;
        if plan.edits.is_empty() {
            return Ok(None);
        }
        app.check_plan(editor, &self.zone, &plan)?;
        dname::check_primary(editor, &self.zone, &self.edited, &plan.edits)?;

        let (history_id, stored_bytes) = add_edits(&mut self.commit, editor, &plan, self.name_count)?;
        self.growth
            .add(Growth::from_edits(plan.edits.iter(), stored_bytes));
        self.changes += 1;
        for edit in plan.edits {
            if edit.before.is_empty() {
                self.name_count += 1;
            }
            if edit.after.is_empty() {
                self.name_count -= 1;
            }
            self.edited.insert(edit.name, edit.after);
        }

        let record = editor
            .audit
            .as_ref()
            .and_then(|call| call.build_success_record(StatusCode::OK));
        let is_audited = record.is_some();
        self.audit.extend(record);
        Ok(Some(AcceptedChange {
            history_id,
            is_audited,
        }))
    }
}

impl App {
    /// Applies a change as part of a batch. Returns:
    ///
    /// - `Some(Ok(Some(_)))` if the change was committed;
    /// - `Some(Ok(None))` if the edit changed nothing;
    /// - `Some(Err(_))` if the change was refused or failed;
    /// - `None` if the caller must commit the change on its own, because the zone is not loaded or the batch
    ///   was too large.
    pub(super) async fn change_in_batch(
        &self,
        zone: &PrimaryZone,
        change: Change<'_>,
    ) -> Option<Result<Option<CommittedChange>, ApiError>> {
        let writer = self.zone_locks.get(&zone.id);
        let mut retry = Retry::new();
        loop {
            // Join the open batch, or start one.
            let mut open = writer.open_batch.lock().await;
            if open.is_none() {
                let started = self.start_batch(&zone.id, &writer).await?;
                *open = Some(started);
            }
            let batch = open.as_mut()?;
            let mut outcome_rx = batch.outcome.subscribe();
            let added = batch.add(self, change);
            // A full batch is closed and committed at once. The next change starts a new batch.
            if batch.is_full()
                && let Some(full_batch) = open.take()
            {
                self.spawn_commit(&writer, CommitTarget::Full(Box::new(full_batch)));
            }
            drop(open);

            // Wait for the commit even if the change was refused: the refusal may rest on stale data.
            let outcome = match outcome_rx.wait_for(Option::is_some).await {
                Ok(outcome) => outcome.clone(),
                Err(_sender_dropped) => None,
            };
            let result = match outcome {
                Some(Outcome::Committed(revision)) => match added {
                    Ok(Some(accepted)) => Ok(Some(accepted.complete(change.editor, revision))),
                    Ok(None) => Ok(None),
                    Err(error) => Err(error),
                },
                // The zone changed under the batch, so make the change again on its new version.
                Some(Outcome::Stale) => match retry.attempt().await {
                    Ok(_) => continue,
                    Err(_) => Err(contended(&zone.head.name)),
                },
                // The batch as a whole exceeds a quota, but this change alone may fit.
                Some(Outcome::TooLarge) => return None,
                Some(Outcome::Failed(error)) => Err(error),
                // The batch was dropped without an outcome.
                None => Err(ApiError::new(
                    ErrorKind::Unavailable,
                    "the server is stopping; list the records before retrying",
                )),
            };
            return Some(result);
        }
    }

    /// Takes the zone's write lock and starts an empty batch. Returns `None` if the zone is not loaded.
    async fn start_batch(&self, id: &str, writer: &Arc<ZoneWriter>) -> Option<Batch> {
        let write_guard = writer.write_lock.clone().lock_owned().await;
        let zone = self.primaries.load().by_id.get(id)?.clone();
        let mut commit = commit_on(id, zone.revision, zone.head.clone());
        commit.cached_runs.clone_from(&zone.small_runs);
        let requested_serial = None;
        self.advance_serial(&mut commit.head, requested_serial);
        // Spawn the task that commits whichever batch is open. The caller holds the `open_batch` lock, and
        // the task queues for that lock behind the changes that are waiting to join.
        self.spawn_commit(writer, CommitTarget::Open);
        Some(Batch {
            name_count: zone.name_count(),
            zone,
            commit,
            edited: Names::new(),
            changes: 0,
            growth: Growth::default(),
            audit: Vec::new(),
            outcome: watch::Sender::new(None),
            _write_guard: write_guard,
        })
    }

    /// Commits a batch and sends the outcome to its changes. The commit runs in its own task, so that one
    /// client's disconnect does not cancel the changes of others.
    fn spawn_commit(&self, writer: &Arc<ZoneWriter>, target: CommitTarget) {
        let app = self.clone();
        let writer = writer.clone();
        self.tasks.spawn("zone-commit", Kind::Background, async move {
            let batch = match target {
                CommitTarget::Full(batch) => Some(*batch),
                CommitTarget::Open => writer.open_batch.lock().await.take(),
            };
            let Some(mut batch) = batch else {
                // The batch became full, and another task has taken it.
                return Ok(());
            };
            // The audit records are written in the same transaction as the changes.
            batch.commit.then.extend(PendingRecord::writes(&batch.audit));
            // This task belongs to no request, so it could otherwise write into Chainfire's reserve. If the batch
            // is refused, each change is repeated on its own, and a deletion may then use the reserve.
            let may_use_reserve = false;
            let commit = app.commit_batch(&batch.zone, batch.commit, batch.growth);
            let outcome = match chainfire_client::with_reserve(may_use_reserve, commit).await {
                Ok(outcome) => outcome,
                Err(error) if error.kind == ErrorKind::ResourceExhausted => Outcome::TooLarge,
                Err(error) => Outcome::Failed(error),
            };
            batch.outcome.send_replace(Some(outcome));
            Ok(())
        });
    }

    /// Commits a batch, then waits until this server has loaded the version that the next batch builds on.
    async fn commit_batch(
        &self,
        zone: &PrimaryZone,
        commit: Commit,
        growth: Growth,
    ) -> Result<Outcome, ApiError> {
        // Even with nothing to write, the edits' results are valid only if the zone that they read is
        // current.
        if commit.rows.is_empty() {
            let is_current = self.latest(zone).await?.revision == zone.revision;
            return Ok(if is_current {
                Outcome::Committed(zone.revision)
            } else {
                Outcome::Stale
            });
        }
        // Reserve the batch's growth against the project's quota.
        let project = zone.head.project;
        let mut reserved = Reservation::new(&self.ledger);
        let limits = self.limits(project).await?;
        self.admit(project, &limits, growth, &mut reserved).await?;
        let Some(revision) = commit.run(&self.store).await.map_err(primary_error)? else {
            // A concurrent change committed first. Load it, so that the retry builds on it.
            self.latest(zone).await?;
            return Ok(Outcome::Stale);
        };
        self.wait_until_zone_served(revision).await;
        Ok(Outcome::Committed(revision))
    }
}
