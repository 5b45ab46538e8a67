//! Enforces each project's DNS quota, and limits the size of its change history.
//!
//! A change reserves the quota that it needs until this server has applied it, so concurrent changes on one
//! server cannot exceed the quota together. A change that adds nothing is always admitted.
//!
//! The quota covers the project's *primary* zones, which it creates, and its *built-in* zone
//! `PROJECT.DOMAIN`.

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
const STORE_QUOTA_POLL_INTERVAL: Duration = Duration::from_secs(30);
const STORE_QUOTA_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Above this number of zones, one scan of all history is faster than one range request per zone.
const MAX_HISTORY_RANGES: usize = 200;
const DELETES_PER_TXN: usize = 100;

/// Polls Chainfire's storage quota until shutdown. The quota is part of Chainfire's configuration, so it
/// cannot be watched.
pub(crate) async fn track_store_quota(app: App, tasks: Tasks) -> Result<(), TaskError> {
    loop {
        let poll_once = async {
            // Use the smallest quota among the members that answer.
            let members = app.store.status().await;
            let quota = members
                .into_iter()
                .filter_map(|(_, status)| status.ok())
                .filter_map(|status| u64::try_from(status.db_size_quota).ok())
                .min();
            let delay = match quota {
                Some(bytes) => {
                    app.ledger.store_quota_bytes.store(bytes, Ordering::Relaxed);
                    STORE_QUOTA_POLL_INTERVAL
                }
                None => STORE_QUOTA_RETRY_INTERVAL,
            };
            tokio::time::sleep(delay).await;
        };
        tokio::select! {
            () = tasks.stopping() => return Ok(()),
            () = poll_once => {}
        }
    }
}

impl App {
    /// Reads a project's limits. The default limit for DNS storage is lowered to the project's share of
    /// Chainfire's quota, if that share is smaller.
    pub(super) async fn limits(&self, project: ProjectId) -> Result<Limits, ApiError> {
        let mut limits = Limits::read(&self.store, project).await?;
        let share_bytes = self.ledger.store_quota_bytes.load(Ordering::Relaxed) / STORE_QUOTA_DIVISOR;
        let is_store_quota_known = share_bytes > 0;
        if is_store_quota_known
            && let Some(default_bytes) = ResourceKind::DnsBytes.info().default
            && share_bytes < default_bytes
        {
            limits.set_fallback(ResourceKind::DnsBytes, share_bytes);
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
            // FlashDNS's own edits are exempt. For example, a name whose addresses track a VM must always get
            // the VM's current addresses.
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
            // Add up what counts besides the primary zones: other changes in progress, and the built-in zone.
            let mut other_usage = other_reservations;
            if let Some(zone) = self.builtin_zone_of(project) {
                // Even an empty page reports the zone's totals.
                let page_size = 0;
                let after = None;
                let page = self.list_local_names(&zone, after, page_size).await?;
                other_usage.names += page.stored_names as u64;
                other_usage.bytes += page.stored_bytes as u64;
            }
            limits.admit(
                ResourceKind::DnsNames,
                other_usage.names + self.primary_usage(project).names,
                added.names,
            )?;
            let check_bytes = || {
                limits.admit(
                    ResourceKind::DnsBytes,
                    other_usage.bytes + self.primary_usage(project).bytes,
                    added.bytes,
                )
            };
            // Deleted records still count until their zones are compacted, so compact before refusing.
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

    /// Deletes the project's oldest history entries until the rest fit into `budget_bytes`. The last serial
    /// of each deleted zone is also stored; those entries are trimmed separately, to the same budget.
    async fn trim_history(&self, project: ProjectId, budget_bytes: u64) -> Result<(), ApiError> {
        let mut prefixes: HashSet<_> = self
            .primary_zones_of(project)
            .iter()
            .map(|zone| history::prefix(&zone.id))
            .collect();
        if let Some(zone) = self.builtin_zone_of(project) {
            prefixes.insert(history::prefix(&zone.to_string()));
        }
        self.delete_oldest(&prefixes, budget_bytes).await?;
        let serials = HashSet::from([primary::serials_prefix(project)]);
        self.delete_oldest(&serials, budget_bytes).await
    }

    /// Deletes the oldest entries under `prefixes` until the rest fit into `budget_bytes`.
    async fn delete_oldest(&self, prefixes: &HashSet<String>, budget_bytes: u64) -> Result<(), ApiError> {
        // List the entries. With many prefixes, scan all history and keep the keys that are directly under
        // one of the prefixes.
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

        // Each entry starts with its revision, so sorting puts the oldest first. Add up the sizes from the
        // newest entry backwards, and delete whatever lies beyond the budget.
        entries.sort_unstable();
        let mut total_bytes = 0;
        let mut excess = Vec::new();
        for (_revision, key, value_bytes) in entries.into_iter().rev() {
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
