//! Group commit: the changes of a primary zone that arrive during one transaction share the next, and one serial.
//!
//! ```text
//!   change ── edit on this server's copy and the batch's earlier edits ── join ── wait ──> Outcome
//!   the first change starts the committer, which queues behind those that wait to join
//! ```
//! Each change is checked on its own, and has its own history entry. Nothing that it saw is reported before the batch has
//! committed, not even a failed prerequisite.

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
use tokio::sync::{Mutex, OwnedMutexGuard, watch};

use super::{
    app::{App, contended},
    change::{Done, EditFn, Editor, Plan},
    primary::{add_edits, commit_on, primary_error},
    quota::{Growth, Reservation},
};

/// With a history entry and an audit record each, and the runs, they fit in Chainfire's 128 operations.
const MAX_CHANGES: usize = 48;
/// A batch takes no more changes once its history is this large.
const MAX_HISTORY_BYTES: u64 = 128 << 10;

/// The queues of one zone. `open` is locked before `turn`.
#[derive(Default)]
pub(super) struct ZoneWriter {
    /// Held from reading the zone to the commit.
    pub(super) turn: Arc<Mutex<()>>,
    open: Mutex<Option<Batch>>,
}

#[derive(Clone)]
enum Outcome {
    Committed(i64),
    /// The zone had changed; nothing was written.
    Stale,
    /// A quota or Chainfire had no room for all of it; nothing was written.
    TooLarge,
    Failed(ApiError),
}

struct Batch {
    zone: Arc<PrimaryZone>,
    commit: Commit,
    edited: Names,
    name_count: usize,
    changes: usize,
    growth: Growth,
    audit: Vec<PendingRecord>,
    outcome: watch::Sender<Option<Outcome>>,
    _turn: OwnedMutexGuard<()>,
}

/// One change on its way into a batch.
#[derive(Clone, Copy)]
pub(super) struct Change<'a> {
    pub(super) editor: &'a Editor,
    pub(super) names: &'a BTreeSet<DnsName>,
    pub(super) edit: EditFn<'a>,
}

impl Batch {
    fn is_full(&self) -> bool {
        self.changes >= MAX_CHANGES || self.growth.history_bytes() >= MAX_HISTORY_BYTES
    }

    /// Returns the ID of the history entry, and whether the batch has the audit record. `None`: nothing changes.
    fn add(
        &mut self,
        app: &App,
        Change { editor, names, edit }: Change<'_>,
    ) -> Result<Option<(String, bool)>, ApiError> {
        let read = |name: &DnsName| {
            (
                name.clone(),
                self.edited
                    .get(name)
                    .cloned()
                    .unwrap_or_else(|| self.zone.get(name)),
            )
        };
        let plan = Plan::of_edit(editor, names.iter().map(read).collect(), edit)?;
        if plan.edits.is_empty() {
            return Ok(None);
        }
        app.check_plan(editor, &self.zone, &plan)?;
        let (id, bytes) = add_edits(&mut self.commit, editor, &plan, self.name_count)?;
        self.growth.add(Growth::of(plan.edits.iter(), bytes));
        self.changes += 1;
        for edit in plan.edits {
            self.name_count =
                self.name_count + usize::from(edit.before.is_empty()) - usize::from(edit.after.is_empty());
            self.edited.insert(edit.name, edit.after);
        }
        let record = editor
            .audit
            .as_ref()
            .and_then(|call| call.pending(StatusCode::OK));
        let is_audited = record.is_some();
        self.audit.extend(record);
        Ok(Some((id, is_audited)))
    }
}

impl App {
    /// Makes a change as part of a batch. `None`: it has to be tried alone.
    pub(super) async fn change_in_batch(
        &self,
        zone: &PrimaryZone,
        change: Change<'_>,
    ) -> Option<Result<Option<Done>, ApiError>> {
        let writer = self.zone_locks.get(&zone.id);
        let mut retry = Retry::new();
        loop {
            let mut open = writer.open.lock().await;
            if open.is_none() {
                *open = Some(self.open_batch(&zone.id, &writer).await?);
            }
            let batch = open.as_mut()?;
            let mut outcome = batch.outcome.subscribe();
            let added = batch.add(self, change);
            if let Some(full) = open.take_if(|batch| batch.is_full()) {
                self.spawn_commit(&writer, Some(full));
            }
            drop(open);
            let outcome = outcome
                .wait_for(Option::is_some)
                .await
                .ok()
                .and_then(|outcome| outcome.clone());
            return Some(match outcome {
                Some(Outcome::Committed(revision)) => added.map(|added| {
                    let (id, is_audited) = added?;
                    change
                        .editor
                        .audit
                        .iter()
                        .filter(|_| is_audited)
                        .for_each(|call| call.mark_recorded());
                    Some(Done { revision, id })
                }),
                Some(Outcome::Stale) if retry.attempt().await.is_ok() => continue,
                Some(Outcome::Stale) => Err(contended(&zone.head.name)),
                Some(Outcome::TooLarge) => return None,
                Some(Outcome::Failed(error)) => Err(error),
                None => Err(ApiError::new(
                    ErrorKind::Unavailable,
                    "the server is stopping; list the records before retrying",
                )),
            });
        }
    }

    async fn open_batch(&self, id: &str, writer: &Arc<ZoneWriter>) -> Option<Batch> {
        let turn = writer.turn.clone().lock_owned().await;
        let zone = self.primaries.load().by_id.get(id)?.clone();
        let mut commit = commit_on(id, zone.revision, zone.head.clone());
        commit.known_runs.clone_from(&zone.small_runs);
        self.advance(&mut commit.head, None);
        self.spawn_commit(writer, None);
        Some(Batch {
            name_count: zone.name_count(),
            zone,
            commit,
            edited: Names::new(),
            changes: 0,
            growth: Growth::default(),
            audit: Vec::new(),
            outcome: watch::Sender::new(None),
            _turn: turn,
        })
    }

    /// Commits a batch, or else the open one. It has a task of its own, so that a client that disconnects affects no other.
    fn spawn_commit(&self, writer: &Arc<ZoneWriter>, mut batch: Option<Batch>) {
        let app = self.clone();
        let writer = writer.clone();
        self.tasks.spawn("zone-commit", Kind::Background, async move {
            if batch.is_none() {
                batch = writer.open.lock().await.take();
            }
            let Some(mut batch) = batch else { return Ok(()) };
            batch.commit.then.extend(PendingRecord::writes(&batch.audit));
            let outcome = match app.commit_batch(&batch.zone, batch.commit, batch.growth).await {
                Ok(outcome) => outcome,
                Err(error) if error.kind == ErrorKind::ResourceExhausted => Outcome::TooLarge,
                Err(error) => Outcome::Failed(error),
            };
            batch.outcome.send_replace(Some(outcome));
            Ok(())
        });
    }

    /// Returns when this server has the version that the next batch builds on.
    async fn commit_batch(
        &self,
        zone: &PrimaryZone,
        commit: Commit,
        growth: Growth,
    ) -> Result<Outcome, ApiError> {
        if commit.rows.is_empty() {
            let is_current = self.latest(zone).await?.revision == zone.revision;
            return Ok(if is_current {
                Outcome::Committed(zone.revision)
            } else {
                Outcome::Stale
            });
        }
        let project = zone.head.project;
        let mut reserved = Reservation::new(self);
        self.admit(project, &self.limits(project).await?, growth, &mut reserved)
            .await?;
        let Some(revision) = commit.run(&self.store).await.map_err(primary_error)? else {
            self.latest(zone).await?;
            return Ok(Outcome::Stale);
        };
        self.served_zone(revision).await;
        Ok(Outcome::Committed(revision))
    }
}
