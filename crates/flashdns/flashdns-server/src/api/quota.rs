//! Enforces each project's DNS quota, and limits the size of its change history.
//!
//! A change reserves the quota that it needs until this server has applied it, so concurrent changes on one
//! server cannot exceed the quota together. A change that adds nothing is always admitted.

use std::{
    collections::HashSet,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use chainfire_client::{Op, Txn};
use flashdns_core::DnsName;
use flashdns_nameserver::{
    model::Edit,
    store::{
        history,
        primary::{self, PrimaryZone, run, write::Commit},
    },
};
use hearth_service::{
    error::ApiError,
    tasks::{TaskError, Tasks},
};
use hearth_types::ProjectId;
use iam_client::projects::{Limits, ResourceKind};

use super::{
    app::{App, store_error},
    change::Editor,
    ledger::{Amount, Growth, Reservation},
    primary::{commit_on, primary_error},
};

/// A project's history may use as many bytes as its DNS storage quota, clamped to these bounds.
const MIN_HISTORY_BYTES: u64 = 1 << 20;
const MAX_HISTORY_BYTES: u64 = 32 << 20;
/// A project's default storage quota is at most Chainfire's own quota divided by this number.
const STORE_QUOTA_DIVISOR: u64 = 16;
/// How often Chainfire's quota is read.
const STORE_QUOTA_POLL_INTERVAL: Duration = Duration::from_secs(600);
const STORE_QUOTA_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Above this number of zones, one scan of all history is faster than one range request per zone.
const MAX_HISTORY_RANGES: usize = 200;
const DELETES_PER_TXN: usize = 100;

/// Polls Chainfire's storage quota until shutdown. The quota is part of Chainfire's configuration, so it
/// cannot be watched.
pub(crate) async fn track_store_quota(app: App, tasks: Tasks) -> Result<(), TaskError> {
    loop {
        let poll_once = async {
            let members = app.store.status().await;
            let quota = members
                .into_iter()
                .filter_map(|(_, status)| u64::try_from(status.ok()?.db_size_quota).ok())
                .min();
            if let Some(bytes) = quota {
                app.ledger.store_quota_bytes.store(bytes, Ordering::Relaxed);
            }
            tokio::time::sleep(if quota.is_some() {
                STORE_QUOTA_POLL_INTERVAL
            } else {
                STORE_QUOTA_RETRY_INTERVAL
            })
            .await;
        };
        tokio::select! {
            () = tasks.stopping() => return Ok(()),
            () = poll_once => {}
        }
    }
}

impl App {
    /// Reads a project's limits. If Chainfire's own quota is known and small, it lowers the default for storage.
    pub(super) async fn limits(&self, project: ProjectId) -> Result<Limits, ApiError> {
        let mut limits = Limits::read(&self.store, project).await?;
        let share = self.ledger.store_quota_bytes.load(Ordering::Relaxed) / STORE_QUOTA_DIVISOR;
        if share > 0
            && let Some(default_bytes) = ResourceKind::DnsBytes.info().default
            && share < default_bytes
        {
            limits.set_fallback(ResourceKind::DnsBytes, share);
        }
        Ok(limits)
    }

    pub(super) fn primary_zones_of(&self, project: ProjectId) -> Vec<Arc<PrimaryZone>> {
        self.primaries.load().of_project(project).cloned().collect()
    }

    pub(super) fn builtin_zone_of(&self, project: ProjectId) -> Option<DnsName> {
        self.zones
            .project_zone(&self.authorizer.project_by_id(project)?.name)
            .ok()
    }

    /// Returns the project's usage in its primary zones.
    pub(super) fn primary_usage(&self, project: ProjectId) -> Amount {
        let usage = self.primaries.load().usage(project);
        Amount {
            names: usage.names as u64,
            bytes: usage.stored_bytes as u64,
        }
    }

    /// Checks a commit that creates or changes a primary zone against the quota, and reserves its growth.
    pub(super) async fn admit_commit(
        &self,
        editor: &Editor,
        commit: &Commit,
        edits: &[Edit],
        reservation: &mut Reservation,
    ) -> Result<(), ApiError> {
        let project = commit.head.project;
        let limits = self.limits(project).await?;
        let creates_zone = commit.base_revision == 0;
        if creates_zone {
            limits.admit_one(ResourceKind::DnsZones, self.primaries.load().usage(project).zones)?;
        }
        let mut growth = Growth::from_edits(edits.iter(), run::size(&commit.rows));
        if editor.is_system() {
            // System edits are exempt, because a name that follows a VM must always get the VM's addresses.
            growth.records = Amount::default();
        }
        self.admit(project, &limits, growth, reservation).await
    }

    /// Reserves `growth` and checks it against `limits`. Trims the project's history if that is due.
    #[hearth_service::boxed]
    pub(super) async fn admit(
        &self,
        project: ProjectId,
        limits: &Limits,
        growth: Growth,
        reservation: &mut Reservation,
    ) -> Result<(), ApiError> {
        let added = growth.records;
        // Read the other reservations before the usage. A change that completes in between is then counted
        // twice instead of not at all.
        let other_reservations = reservation.set(project, added);
        if added.names > 0 || added.bytes > 0 {
            let mut outside_primaries = other_reservations;
            if let Some(zone) = self.builtin_zone_of(project) {
                // Even an empty page reports the zone's totals.
                let page_size = 0;
                let page = self.list_local_names(&zone, None, page_size).await?;
                outside_primaries.names += page.stored_names as u64;
                outside_primaries.bytes += page.stored_bytes as u64;
            }
            limits.admit(
                ResourceKind::DnsNames,
                outside_primaries.names + self.primary_usage(project).names,
                added.names,
            )?;
            let check_bytes = || {
                limits.admit(
                    ResourceKind::DnsBytes,
                    outside_primaries.bytes + self.primary_usage(project).bytes,
                    added.bytes,
                )
            };
            // The usage includes deleted records until their zones are compacted.
            if check_bytes().is_err() {
                self.compact_zones(project).await?;
                check_bytes()?;
            }
        }

        self.account_history(project, limits, growth.history_bytes).await
    }

    /// Counts new history entries, and trims the history whenever half of its budget has been written.
    async fn account_history(
        &self,
        project: ProjectId,
        limits: &Limits,
        added_bytes: u64,
    ) -> Result<(), ApiError> {
        let budget = limits
            .get(ResourceKind::DnsBytes)
            .unwrap_or(u64::MAX)
            .clamp(MIN_HISTORY_BYTES, MAX_HISTORY_BYTES);
        if self.store.is_dry_run() {
            return Ok(());
        }
        let is_trim_due = self.ledger.add_history(project, added_bytes, budget / 2);
        if is_trim_due {
            self.trim_history(project, budget).await?;
        }
        Ok(())
    }

    /// Frees the space of deleted and replaced records, by merging each zone's runs (batches of records).
    async fn compact_zones(&self, project: ProjectId) -> Result<(), ApiError> {
        for zone in self.primary_zones_of(project) {
            if zone.head.runs.len() > 1 {
                let mut commit = commit_on(&zone.id, zone.revision, zone.head.clone());
                commit.compact = true;
                self.advance_serial(&mut commit.head, None);
                if let Some(revision) = commit.run(&self.store).await.map_err(primary_error)? {
                    self.wait_until_zone_served(revision).await;
                }
            }
        }
        Ok(())
    }

    /// Deletes the project's oldest history entries until the rest fit into `budget_bytes`. The stored
    /// serials of its deleted zones are trimmed separately, to the same budget.
    async fn trim_history(&self, project: ProjectId, budget_bytes: u64) -> Result<(), ApiError> {
        let mut prefixes: HashSet<_> = self
            .primary_zones_of(project)
            .iter()
            .map(|zone| history::prefix(&zone.id))
            .collect();
        prefixes.extend(
            self.builtin_zone_of(project)
                .map(|zone| history::prefix(&zone.to_string())),
        );
        self.delete_oldest(&prefixes, budget_bytes).await?;
        let serials = HashSet::from([primary::serials_prefix(project)]);
        self.delete_oldest(&serials, budget_bytes).await
    }

    /// Deletes the oldest entries under `prefixes` until the rest fit into `budget_bytes`.
    async fn delete_oldest(&self, prefixes: &HashSet<String>, budget_bytes: u64) -> Result<(), ApiError> {
        let belongs_to_project =
            |key: &str| key.rfind('/').is_some_and(|end| prefixes.contains(&key[..=end]));
        let ranges = if prefixes.len() > MAX_HISTORY_RANGES {
            vec![history::PREFIX]
        } else {
            prefixes.iter().map(String::as_str).collect()
        };
        let mut entries = Vec::new();
        for range in ranges {
            let scan = self.store.list_pages(range, |page| {
                let matching = page.iter().filter(|kv| belongs_to_project(&kv.key_text()));
                entries.extend(matching.map(|kv| (kv.mod_revision, kv.key.to_vec(), kv.value.len())));
            });
            scan.await.map_err(store_error)?;
        }

        // Add up the sizes from the newest revision to the oldest.
        entries.sort_unstable();
        let mut total_bytes = 0;
        let mut excess = Vec::new();
        for (_, key, value_bytes) in entries.into_iter().rev() {
            total_bytes += (key.len() + value_bytes) as u64;
            if total_bytes > budget_bytes {
                excess.push(Op::delete(key));
            }
        }
        for deletes in excess.chunks(DELETES_PER_TXN) {
            self.store
                .txn(Txn::new().then(deletes.to_vec()))
                .await
                .map_err(store_error)?;
        }
        Ok(())
    }
}
