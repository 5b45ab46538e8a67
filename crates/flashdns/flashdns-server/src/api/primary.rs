//! Writes to primary zones. A change is computed from this server's copy of the zone once that copy is
//! current, and commits only if the zone's head has not changed since.
//!
//! The *head* is the Chainfire entry with a zone's settings and the list of its *runs*, which are immutable
//! batches of records. A commit writes a run and then swaps the head, so a crash in between leaves the old
//! zone and an unused run, which `maintenance` deletes. If another change has swapped the head first,
//! `Commit::run` returns `None`, and the functions here retry with the newer zone.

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
    dname,
    ledger::Reservation,
    zone_ref::ZoneRef,
};

/// Maximum number of names in one primary zone.
pub(crate) const MAX_NAMES_PER_PRIMARY: usize = 2_000_000;
/// Maximum stored size of one primary zone, so that it cannot fill Chainfire.
const MAX_ZONE_BYTES: usize = 256 << 20;
/// Maximum number of attempts of an import. Each attempt compares the whole zone.
pub(super) const IMPORT_ATTEMPTS: u32 = 8;

/// Edits a zone's head. Returns whether the served data changes, in which case the serial is increased.
pub(super) type HeadFn<'a> = &'a (dyn Fn(&mut Head) -> Result<bool, ApiError> + Sync);

/// Whether a change of a head depends on the names of other zones.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NameGuard {
    /// The change depends on them. It is retried if another zone is created or changes its visibility between
    /// the edit and the commit.
    Hold,
    /// The change does not depend on them.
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
    // The amounts that are removed are added to the limits, so that no subtraction can underflow. A zone that
    // is already too large may still shrink.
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
    let (history_ops, change_id) =
        history_entry.map_err(|error| ApiError::internal("recording the change", error))?;
    commit.then.extend(history_ops);

    let stored_bytes = run::size(&rows);
    if commit.rows.is_empty() {
        commit.rows = rows;
    } else {
        // The commit already has the edits of other changes.
        commit.rows.extend(rows);
    }
    Ok((change_id, stored_bytes))
}

impl App {
    /// Returns the zone with every change that Chainfire has acknowledged.
    pub(super) async fn latest(&self, zone: &PrimaryZone) -> Result<Arc<PrimaryZone>, ApiError> {
        let head = self
            .store
            .get(primary::head_key(&zone.id))
            .await
            .map_err(store_error)?;
        // Without a head, the zone has been deleted.
        let head = head.ok_or(Denied::Invisible)?;
        self.at_revision(&zone.id, head.mod_revision).await
    }

    /// Returns the zone at the given revision of its head or a later one, and waits for this server to load
    /// it if necessary.
    pub(super) async fn at_revision(&self, id: &str, revision: i64) -> Result<Arc<PrimaryZone>, ApiError> {
        let loaded_zone = || {
            self.primaries
                .load()
                .by_id
                .get(id)
                .filter(|zone| zone.revision >= revision)
                .cloned()
        };
        if loaded_zone().is_none() {
            self.wait_until_zone_served(revision).await;
        }
        // Only a watch on Chainfire updates the loaded zones, and a dry run has none. It therefore reads the
        // zone itself, in full, because it may have missed several versions of the head.
        if self.store.is_dry_run() && loaded_zone().is_none() {
            let follows_loaded_head = false;
            self.reload_zone(primary::head_key(id).as_bytes(), follows_loaded_head)
                .await?;
        }
        loaded_zone().ok_or_else(|| {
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
        let zone_ids = [zone.reference()];
        let zone_ref = ZoneRef::Primary(zone.clone());
        for edit in &plan.edits {
            authorizer.check(&zone_ref, &zone_ids, edit, Some(zone.head.project))?;
        }
        Ok(())
    }

    /// Checks a plan and prepares its commit. Also returns the ID of the history entry.
    fn prepare_commit(
        &self,
        editor: &Editor,
        zone: &Arc<PrimaryZone>,
        plan: &ChangePlan,
    ) -> Result<(Commit, String), ApiError> {
        self.check_plan(editor, zone, plan)?;
        let uncommitted = Names::new();
        dname::check_primary(editor, zone, &uncommitted, &plan.edits)?;
        let mut commit = commit_on(&zone.id, zone.revision, zone.head.clone());
        self.advance_serial(&mut commit.head, plan.serial);
        let (change_id, _) = add_edits(&mut commit, editor, plan, zone.name_count())?;
        Ok((commit, change_id))
    }

    /// Applies `edit` to the given names. Returns `None` if the edit changed nothing.
    pub(super) async fn change_primary(
        &self,
        editor: &Editor,
        zone: &PrimaryZone,
        names: &BTreeSet<DnsName>,
        edit: EditFn<'_>,
        reserved: &mut Reservation,
    ) -> Result<Option<CommittedChange>, ApiError> {
        let mut authorizer = ChangeAuthorizer::new(self, editor);
        let zone_ids = [zone.reference()];
        for name in names {
            authorizer.check_access(&zone_ids, name, Some(zone.head.project))?;
        }

        // Most changes join a batch of concurrent changes that share one commit. Two kinds do not: an edit of
        // the apex, which may test or set the serial, and FlashDNS's own edits, which are exempt from the
        // quota.
        let may_batch = !names.contains(&zone.head.name) && !editor.is_system();
        if may_batch {
            // `None` means that the batch as a whole exceeded a quota, although this change alone may fit.
            let batch_result = self.change_in_batch(zone, Change { editor, names, edit }).await;
            if let Some(result) = batch_result {
                return result;
            }
        }

        // Commit the change on its own.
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
            let (commit, change_id) = self.prepare_commit(editor, &zone, &plan)?;
            self.admit_commit(editor, &commit, &plan.edits, reserved).await?;
            if let Some(revision) = commit.run(&self.store).await.map_err(primary_error)? {
                return Ok(Some(CommittedChange {
                    revision,
                    id: change_id,
                }));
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

            // Compare the whole zone with the desired names, on a blocking thread.
            let app = self.clone();
            let zone = self.latest(zone).await?;
            let prepare_replacement = {
                let editor = editor.clone();
                let desired = desired.clone();
                move || {
                    let plan = ChangePlan::of_replacement(&editor, &zone, &desired);
                    let (commit, _change_id) = app.prepare_commit(&editor, &zone, &plan)?;
                    let transactions = if plan.edits.is_empty() { 0 } else { 1 };
                    Ok::<_, ApiError>((commit, plan.into_replaced(&desired, transactions)))
                }
            };
            let (commit, replaced) = self.run_blocking(prepare_replacement).await??;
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
                // The edit changed nothing. Heads are compared in their stored form.
                return Ok(zone);
            }
            if let Some(revision) = commit.run(&self.store).await.map_err(primary_error)? {
                return self.at_revision(&zone.id, revision).await;
            }
        }
    }
}
