//! Writes to primary zones. A change is computed from this server's copy of the zone once that copy is
//! current, and commits only if the zone's head has not changed since.
//!
//! The *head* is the Chainfire entry with a zone's settings and the list of its *runs*, which are immutable
//! batches of records. A commit writes a run and then swaps the head, so a crash in between leaves the old
//! zone and an unused run, which `maintenance` deletes.

use std::{collections::BTreeSet, sync::Arc};

use chainfire_client::Retry;
use flashdns_core::DnsName;
use flashdns_nameserver::{
    model::Names,
    store::{
        history,
        primary::{self, Head, PrimaryError, PrimaryZone, run, write::Commit},
    },
};
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::Denied;

use super::{
    app::{App, contended, store_error},
    batch::Change,
    change::{ChangeAuthorizer, ChangePlan, CommittedChange, EditFn, Editor, Replaced},
    ledger::Reservation,
    zone_ref::ZoneRef,
};

/// Maximum number of names in one primary zone.
pub(crate) const MAX_NAMES_PER_PRIMARY: usize = 2_000_000;
/// Maximum stored size of one primary zone, so that it cannot fill Chainfire.
const MAX_ZONE_BYTES: usize = 256 << 20;
/// Maximum number of attempts of an import. Each attempt compares the whole zone.
const IMPORT_ATTEMPTS: u32 = 8;

/// Edits a zone's head. Returns whether the served data changes, in which case the serial is increased.
pub(super) type HeadFn<'a> = &'a (dyn Fn(&mut Head) -> Result<bool, ApiError> + Sync);

/// Whether a change of a head depends on the names of other zones.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NameGuard {
    /// Retry if another zone is created or changes its visibility between the edit and the commit.
    Hold,
    Skip,
}

pub(super) fn primary_error(error: PrimaryError) -> ApiError {
    match error {
        PrimaryError::Store(error) => store_error(error),
        other => ApiError::internal("storing the zone", other),
    }
}

/// Returns an empty commit on top of the head at the given revision.
pub(super) fn commit_on(id: &str, base_revision: i64, head: Head) -> Commit {
    Commit {
        id: id.to_owned(),
        base_revision,
        head,
        rows: run::Rows::new(),
        cached_runs: Vec::new(),
        compact: false,
        when: Vec::new(),
        then: Vec::new(),
    }
}

/// Adds edits and their history entry to a commit, and enforces the zone's size limits. Returns the entry's
/// ID and the stored size of the edits.
pub(super) fn add_edits(
    commit: &mut Commit,
    editor: &Editor,
    plan: &ChangePlan,
    current_name_count: usize,
) -> Result<(String, usize), ApiError> {
    let added = plan.edits.iter().filter(|edit| edit.before.is_empty()).count();
    let removed = plan.edits.iter().filter(|edit| edit.after.is_empty()).count();
    let new_data = plan.edits.iter().map(|edit| (&edit.name, &edit.after));
    let rows = run::encode(&commit.head.name, new_data).map_err(primary_error)?;

    let old_bytes: usize = plan.edits.iter().map(|edit| edit.before.size()).sum();
    let new_bytes: usize = plan.edits.iter().map(|edit| edit.after.size()).sum();
    let has_too_many_names = current_name_count + added > MAX_NAMES_PER_PRIMARY + removed;
    let grows_too_large =
        new_bytes > old_bytes && commit.head.stored_bytes() + new_bytes > MAX_ZONE_BYTES + old_bytes;
    if has_too_many_names || grows_too_large {
        return Err(ApiError::new(
            ErrorKind::ResourceExhausted,
            format!(
                "the zone `{}` would exceed the limit of {MAX_NAMES_PER_PRIMARY} names or 256 MiB",
                commit.head.name
            ),
        )
        .hint("delete unused records, or delegate a part to another zone"));
    }

    let history_entry = history::entry_ops([(commit.id.as_str(), plan.edits.as_slice())], &editor.author);
    let (history_ops, id) =
        history_entry.map_err(|error| ApiError::internal("recording the change", error))?;
    commit.then.extend(history_ops);
    let bytes = run::size(&rows);
    if commit.rows.is_empty() {
        commit.rows = rows;
    } else {
        commit.rows.extend(rows);
    }
    Ok((id, bytes))
}

impl App {
    /// Returns the zone with every change that Chainfire has acknowledged.
    pub(super) async fn latest(&self, zone: &PrimaryZone) -> Result<Arc<PrimaryZone>, ApiError> {
        let head = self.store.get(primary::head_key(&zone.id)).await;
        let revision = head.map_err(store_error)?.ok_or(Denied::Invisible)?.mod_revision;
        self.at_revision(&zone.id, revision).await
    }

    /// Returns the zone at the given revision of its head or a later one, and waits for this server to load
    /// it if necessary.
    pub(super) async fn at_revision(&self, id: &str, revision: i64) -> Result<Arc<PrimaryZone>, ApiError> {
        let local = || {
            self.primaries
                .load()
                .by_id
                .get(id)
                .filter(|zone| zone.revision >= revision)
                .cloned()
        };
        if local().is_none() {
            self.wait_until_zone_served(revision).await;
        }
        // No watch updates a dry run's copy of the zones.
        if self.store.is_dry_run() && local().is_none() {
            let follows_loaded_head = false;
            self.reload_zone(primary::head_key(id).as_bytes(), follows_loaded_head)
                .await?;
        }
        local().ok_or_else(|| {
            ApiError::new(
                ErrorKind::Unavailable,
                "this server has not loaded the zone's latest change",
            )
            .hint("try again; the server's log says if the zone cannot be read")
        })
    }

    /// Raises the head's serial to `serial`, or to the next one for `None`.
    pub(super) fn advance_serial(&self, head: &mut Head, serial: Option<u32>) {
        head.advance(serial, self.primaries.load().cluster, self.clock.now_s());
    }

    pub(super) fn check_plan(
        &self,
        editor: &Editor,
        zone: &Arc<PrimaryZone>,
        plan: &ChangePlan,
    ) -> Result<(), ApiError> {
        let mut authorizer = ChangeAuthorizer::new(self, editor);
        let reference = [zone.reference()];
        let zone_ref = ZoneRef::Primary(zone.clone());
        for edit in &plan.edits {
            authorizer.check(&zone_ref, &reference, edit, Some(zone.head.project))?;
        }
        Ok(())
    }

    /// Checks a plan and prepares its commit. Also returns the ID of the history entry.
    fn prepare(
        &self,
        editor: &Editor,
        zone: &Arc<PrimaryZone>,
        plan: &ChangePlan,
    ) -> Result<(Commit, String), ApiError> {
        self.check_plan(editor, zone, plan)?;
        let mut commit = commit_on(&zone.id, zone.revision, zone.head.clone());
        self.advance_serial(&mut commit.head, plan.serial);
        let (id, _) = add_edits(&mut commit, editor, plan, zone.name_count())?;
        Ok((commit, id))
    }

    pub(super) async fn change_primary(
        &self,
        editor: &Editor,
        zone: &PrimaryZone,
        names: &BTreeSet<DnsName>,
        edit: EditFn<'_>,
        reserved: &mut Reservation,
    ) -> Result<Option<CommittedChange>, ApiError> {
        let mut authorizer = ChangeAuthorizer::new(self, editor);
        let reference = [zone.reference()];
        for name in names {
            authorizer.check_access(&reference, name, Some(zone.head.project))?;
        }
        // Two kinds of change bypass group commit: an edit of the apex, which may test or set the serial, and
        // FlashDNS's own edits, which are exempt from the quota.
        let may_batch = !names.contains(&zone.head.name) && !editor.is_system();
        if may_batch {
            let batched = self.change_in_batch(zone, Change { editor, names, edit }).await;
            if let Some(result) = batched {
                return result;
            }
        }

        // Commit the change on its own. `Commit::run` returns `None` if the head has changed meanwhile.
        let _write_guard = self.zone_locks.lock(&zone.id).await;
        let mut retry = Retry::new();
        loop {
            retry.attempt().await.map_err(|_| contended(&zone.head.name))?;
            let zone = self.latest(zone).await?;
            let current = names.iter().map(|name| (name.clone(), zone.get(name)));
            let plan = ChangePlan::of_edit(editor, current.collect(), edit)?;
            if plan.edits.is_empty() {
                return Ok(None);
            }
            let (commit, id) = self.prepare(editor, &zone, &plan)?;
            self.admit_commit(editor, &commit, &plan.edits, reserved).await?;
            if let Some(revision) = commit.run(&self.store).await.map_err(primary_error)? {
                return Ok(Some(CommittedChange { revision, id }));
            }
        }
    }

    /// Replaces all records of a primary zone in one commit. Also returns the revision of the change, if
    /// there was one.
    pub(super) async fn replace_primary(
        &self,
        editor: &Editor,
        zone: &PrimaryZone,
        desired: Arc<Names>,
        dry_run: bool,
        reserved: &mut Reservation,
    ) -> Result<(Replaced, Option<i64>), ApiError> {
        let _write_guard = self.zone_locks.lock(&zone.id).await;
        let mut retry = Retry::with_limit(IMPORT_ATTEMPTS);
        loop {
            retry.attempt().await.map_err(|_| contended(&zone.head.name))?;
            let app = self.clone();
            let zone = self.latest(zone).await?;
            let author = editor.clone();
            let names = desired.clone();
            let compare = move || {
                let mut plan = ChangePlan::default();
                for (name, data) in names.iter() {
                    plan.replace(&author, name, zone.get(name), Some(data));
                }
                for name in zone.names().iter().filter(|name| !names.contains_key(*name)) {
                    plan.replace(&author, name, zone.get(name), None);
                }
                let (commit, _) = app.prepare(&author, &zone, &plan)?;
                let transactions = if plan.edits.is_empty() { 0 } else { 1 };
                Ok::<_, ApiError>((commit, plan.into_replaced(&names, transactions)))
            };
            let (commit, replaced) = self.run_blocking(compare).await??;
            if dry_run || replaced.edits.is_empty() {
                return Ok((replaced, None));
            }
            self.admit_commit(editor, &commit, &replaced.edits, reserved)
                .await?;
            if let Some(revision) = commit.run(&self.store).await.map_err(primary_error)? {
                return Ok((replaced, Some(revision)));
            }
        }
    }

    /// Changes a zone's head, and returns the zone as it is served afterwards.
    pub(super) async fn change_head(
        &self,
        zone: &PrimaryZone,
        name_guard: NameGuard,
        edit: HeadFn<'_>,
    ) -> Result<Arc<PrimaryZone>, ApiError> {
        let _write_guard = self.zone_locks.lock(&zone.id).await;
        let mut retry = Retry::new();
        loop {
            retry.attempt().await.map_err(|_| contended(&zone.head.name))?;
            let zone = self.latest(zone).await?;
            let mut commit = commit_on(&zone.id, zone.revision, zone.head.clone());
            if name_guard == NameGuard::Hold {
                self.guard_names(&mut commit).await?;
            }
            let changes_served_data = edit(&mut commit.head)?;
            if changes_served_data {
                self.advance_serial(&mut commit.head, None);
            } else if serde_json::to_value(&commit.head).ok() == serde_json::to_value(&zone.head).ok() {
                // The edit changed nothing.
                return Ok(zone);
            }
            if let Some(revision) = commit.run(&self.store).await.map_err(primary_error)? {
                return self.at_revision(&zone.id, revision).await;
            }
        }
    }
}
