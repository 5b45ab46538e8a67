//! The alerts of the last day, and what each notification target has received.
//!
//! An alert reports either findings, which last while a health check produces them, or a one-time event, such
//! as a failed job. The findings of one check for one node and project share an alert. Such an alert is
//! *pending* until the findings have lasted for `CONFIRM_MS`, and only then fires.
//!
//! A *receipt* records the state in which a target last received an alert. An alert is *due* for a target
//! when it differs from that target's receipt.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hearth_types::Backoff;
use serde::{Deserialize, Serialize};

use super::{Alert, HA_RESTART, Status, observe};
use crate::facts::ClusterFacts;
use crate::{Finding, Severity};

/// How long a finding must be present, or absent, before its alert changes status.
const CONFIRM_MS: u64 = 8000;
/// How long an alert is retained after it was last seen. Also the interval at which a critical alert is
/// repeated.
const DAY_MS: u64 = 86_400_000;
/// Minimum interval between firings of a project's alert, because a tenant can trigger such alerts at will.
const TENANT_INTERVAL_MS: u64 = 3_600_000;
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(300));
const PERMANENT_FAILURE_RETRY: Duration = Duration::from_secs(3600);
/// At this number of entries, new project alerts are dropped. Cluster-level alerts are always accepted,
/// because the checks and nodes bound their number.
const MAX_ALERTS: usize = 5000;

/// The state of alerts and their delivery. Targets are identified by ID. Monitors exchange ledgers, so fields
/// may be added but never removed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Ledger {
    /// A logical clock that orders the changes of different monitors.
    revision: u64,
    /// By alert ID.
    alerts: BTreeMap<String, Entry>,
    /// By target ID.
    deliveries: BTreeMap<String, Delivery>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Entry {
    revision: u64,
    /// A pending alert is stored with the status `Resolved`. See [`Entry::is_pending`].
    alert: Alert,
    /// Number of findings in the alert.
    #[serde(rename = "count")]
    finding_count: usize,
    #[serde(rename = "seen_ms")]
    last_seen_ms: u64,
    /// When the checks began to observe the opposite of the alert's status. `None` while they agree with it.
    #[serde(rename = "contradicted_ms")]
    contradicted_since_ms: Option<u64>,
    /// By target ID.
    receipts: BTreeMap<String, Receipt>,
}

/// The state of an alert when it was last sent to a target.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Receipt {
    revision: u64,
    /// `None` after a failed delivery. That differs from every status, so the alert stays due.
    status: Option<Status>,
    started_ms: u64,
    #[serde(rename = "count")]
    finding_count: usize,
    /// The part of each finding's cause that does not change, without error texts and measurements. A new
    /// subject reveals a new finding even if the count is unchanged.
    subjects: BTreeSet<String>,
    /// When the alert was last delivered as firing. Reminders and the tenants' rate limit count from then.
    fired_ms: Option<u64>,
}

/// The delivery history of one target.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Delivery {
    revision: u64,
    /// Failed attempts since the last success.
    pub failures: u32,
    attempted_ms: u64,
    /// Time of the last successful delivery, in milliseconds since 1970.
    pub delivered_ms: Option<u64>,
    /// Why the last attempt failed.
    pub error: Option<String>,
    /// Whether the next attempt is expected to fail in the same way.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_permanent: bool,
}

impl Entry {
    /// Creates the entry of an alert that is seen for the first time. An alert of findings starts as
    /// `Resolved`, so that it is not sent before a later check confirms it.
    fn new(alert: &Alert, finding_count: usize, revision: u64, now_ms: u64) -> Self {
        let mut alert = alert.clone();
        if !alert.is_event() {
            alert.status = Status::Resolved;
        }
        Self {
            revision,
            alert,
            finding_count,
            last_seen_ms: now_ms,
            contradicted_since_ms: None,
            receipts: BTreeMap::new(),
        }
    }

    /// Whether the checks report the alert's findings, but have not done so for long enough to fire it.
    fn is_pending(&self) -> bool {
        self.alert.status != Status::Firing && self.contradicted_since_ms.is_some()
    }

    /// Records that `target` has received the alert in its current state.
    fn update_receipt(&mut self, target: &str, revision: u64) -> &mut Receipt {
        let receipt = self.receipts.entry(target.to_owned()).or_default();
        receipt.revision = revision;
        receipt.status = Some(self.alert.status);
        receipt.started_ms = self.alert.started_ms;
        receipt.finding_count = self.finding_count;
        receipt.subjects = self.alert.subjects();
        receipt
    }

    /// Records that the checks have observed `status`. The alert changes to that status once they have
    /// observed it for `CONFIRM_MS` without interruption. Returns whether the status changed.
    fn observe_status(&mut self, status: Status, now_ms: u64) -> bool {
        if status == self.alert.status {
            self.contradicted_since_ms = None;
            return false;
        }
        let since_ms = self.contradicted_since_ms.unwrap_or(now_ms);
        if now_ms.abs_diff(since_ms) < CONFIRM_MS {
            self.contradicted_since_ms = Some(since_ms);
            return false;
        }
        self.contradicted_since_ms = None;
        self.alert.status = status;
        true
    }

    /// Applies a new observation. An event needs no confirmation: another occurrence or its resolution
    /// replaces it at once.
    fn update(&mut self, alert: Alert, finding_count: usize, now_ms: u64) {
        if alert.is_event() {
            let is_new_occurrence = alert.started_ms != self.alert.started_ms;
            if is_new_occurrence || alert.status == Status::Resolved {
                self.alert = alert;
            }
        } else {
            self.update_finding(alert, finding_count, now_ms);
        }
        self.last_seen_ms = now_ms;
    }

    fn update_finding(&mut self, mut alert: Alert, finding_count: usize, now_ms: u64) {
        let has_begun_firing = self.observe_status(Status::Firing, now_ms);
        // Unless the alert begins to fire now, it takes the new text but keeps its status and start time.
        if !has_begun_firing {
            alert.status = self.alert.status;
            alert.started_ms = self.alert.started_ms;
        }
        // Lower the receipts' counts when findings disappear, so that a later finding counts as an addition.
        for receipt in self.receipts.values_mut() {
            receipt.finding_count = receipt.finding_count.min(finding_count);
        }
        self.alert = alert;
        self.finding_count = finding_count;
    }

    /// Whether `target` should be sent the alert: because it has changed or grown since the target's receipt,
    /// or as the daily reminder of a critical alert.
    fn is_due(&self, target: &str, now_ms: u64) -> bool {
        let alert = &self.alert;
        let Some(receipt) = self.receipts.get(target) else {
            return alert.status == Status::Firing || alert.is_event();
        };

        let is_new_occurrence = alert.is_event() && receipt.started_ms != alert.started_ms;
        let has_changed = receipt.status != Some(alert.status) || is_new_occurrence;
        // Resolutions and restarts of high-availability VMs are sent once, without reminders or a rate limit.
        if alert.status == Status::Resolved || alert.check == HA_RESTART {
            return has_changed;
        }

        let fired_within = |interval_ms: u64| {
            receipt
                .fired_ms
                .is_some_and(|fired_ms| now_ms.abs_diff(fired_ms) < interval_ms)
        };
        let is_reminder = alert.severity == Severity::Critical && !fired_within(DAY_MS);
        let has_new_subject = !alert.subjects().is_subset(&receipt.subjects);
        let has_grown = self.finding_count > receipt.finding_count || has_new_subject;
        let is_project_alert = !alert.project.is_empty();
        let is_rate_limited = is_project_alert && fired_within(TENANT_INTERVAL_MS);
        (has_changed || is_reminder || has_grown) && !is_rate_limited
    }
}

impl Ledger {
    /// Returns the revision for the next change. Revisions follow the wall clock, which also orders the
    /// changes of monitors that have not exchanged ledgers.
    fn peek_revision(&self, now_ms: u64) -> u64 {
        now_ms.max(self.revision + 1)
    }

    /// Advances the ledger to its next revision, and returns that revision.
    fn advance_revision(&mut self, now_ms: u64) -> u64 {
        self.revision = self.peek_revision(now_ms);
        self.revision
    }

    /// Updates the alerts from the result of a health check.
    pub fn observe(&mut self, facts: &ClusterFacts, findings: &[Finding]) {
        let present = observe::alerts(facts, findings);
        let now_ms = facts.now_ms;
        let absent: Vec<String> = self
            .alerts
            .keys()
            .filter(|id| !present.contains_key(*id))
            .cloned()
            .collect();
        for id in absent {
            self.observe_absence(&id, facts);
        }

        for (id, (alert, finding_count)) in present {
            let is_new_project_alert = !alert.project.is_empty() && !self.alerts.contains_key(&id);
            if self.alerts.len() >= MAX_ALERTS && is_new_project_alert {
                continue;
            }
            let revision = self.advance_revision(now_ms);
            let entry = self
                .alerts
                .entry(id)
                .or_insert_with(|| Entry::new(&alert, finding_count, revision, now_ms));
            entry.revision = revision;
            entry.update(alert, finding_count, now_ms);
        }
    }

    /// Handles an alert that the latest check did not produce. The alert moves toward `Resolved`, unless an
    /// outage hides its source.
    fn observe_absence(&mut self, id: &str, facts: &ClusterFacts) {
        let revision = self.peek_revision(facts.now_ms);
        let Some(entry) = self.alerts.get_mut(id) else {
            return;
        };
        let is_firing = entry.alert.status == Status::Firing;
        let is_active = is_firing || entry.is_pending();
        if entry.alert.is_event() || !is_active {
            return;
        }

        let is_hidden_by_outage = is_firing && observe::is_hidden(&entry.alert, facts);
        let assumed_status = if is_hidden_by_outage {
            Status::Firing
        } else {
            Status::Resolved
        };
        entry.observe_status(assumed_status, facts.now_ms);
        entry.last_seen_ms = facts.now_ms;
        entry.revision = revision;
        self.revision = revision;
    }

    /// Returns the alerts to send to a target that was created at `created_ms`.
    ///
    /// An alert of findings that `passes_filter` rejects stays due for later. An event is dropped for good if
    /// the filter rejects it or if it predates the target, which is why this method changes the ledger.
    pub fn due(
        &mut self,
        target: &str,
        created_ms: u64,
        now_ms: u64,
        passes_filter: impl Fn(&Alert) -> bool,
    ) -> Vec<Alert> {
        let mut due = Vec::new();
        let revision = self.peek_revision(now_ms);
        for entry in self.alerts.values_mut() {
            if !entry.is_due(target, now_ms) {
                continue;
            }
            let alert = &entry.alert;
            let predates_target = alert.is_event() && alert.started_ms < created_ms;
            if passes_filter(alert) && !predates_target {
                due.push(alert.clone());
            } else if alert.is_event() {
                // A receipt drops the event: the target counts as having received it.
                entry.update_receipt(target, revision);
                self.revision = revision;
            }
        }
        due
    }

    /// Whether the backoff after a failed delivery has elapsed.
    #[must_use]
    pub fn may_attempt(&self, target: &str, now_ms: u64) -> bool {
        match self.deliveries.get(target) {
            Some(last) if last.failures > 0 => {
                let elapsed = Duration::from_millis(now_ms.abs_diff(last.attempted_ms));
                if last.is_permanent {
                    return elapsed >= PERMANENT_FAILURE_RETRY;
                }
                elapsed >= RETRY_BACKOFF.delay(last.failures - 1)
            }
            _ => true,
        }
    }

    /// Records that a target missed these alerts, so that it is notified even if they resolve before the next
    /// delivery.
    pub fn defer(&mut self, target: &str, due: &[Alert], now_ms: u64) {
        for alert in due {
            let revision = self.advance_revision(now_ms);
            if let Some(entry) = self.alerts.get_mut(&alert.id) {
                let receipt = entry.update_receipt(target, revision);
                // Without a status in the receipt, the alert stays due.
                receipt.status = None;
            }
        }
    }

    /// Records the result of a delivery.
    pub fn record(&mut self, target: &str, due: &[Alert], result: Result<(), String>, now_ms: u64) {
        let revision = self.advance_revision(now_ms);
        let delivery = self.deliveries.entry(target.to_owned()).or_default();
        delivery.revision = revision;
        delivery.attempted_ms = now_ms;
        delivery.error = result.err();
        delivery.is_permanent = false;
        if delivery.error.is_some() {
            delivery.failures = delivery.failures.saturating_add(1);
            self.defer(target, due, now_ms);
            return;
        }
        delivery.failures = 0;
        delivery.delivered_ms = Some(now_ms);
        for alert in due {
            let Some(entry) = self.alerts.get_mut(&alert.id) else {
                continue;
            };
            let receipt = entry.update_receipt(target, revision);
            if alert.status == Status::Firing {
                receipt.fired_ms = Some(now_ms);
            }
        }
    }

    /// Records a failure that is not expected to end soon, so the next attempt waits for an hour.
    pub fn record_permanent_failure(&mut self, target: &str, due: &[Alert], error: String, now_ms: u64) {
        self.record(target, due, Err(error), now_ms);
        if let Some(delivery) = self.deliveries.get_mut(target) {
            delivery.is_permanent = true;
        }
    }

    /// Whether a delivery to `target` has been recorded.
    #[must_use]
    pub fn has_attempted(&self, target: &str) -> bool {
        self.deliveries.contains_key(target)
    }

    /// Makes `copy` count as having received what `original` has received so far.
    pub fn copy_receipts(&mut self, original: &str, copy: &str) {
        for entry in self.alerts.values_mut() {
            if let Some(receipt) = entry.receipts.get(original).cloned() {
                entry.receipts.insert(copy.to_owned(), receipt);
            }
        }
    }

    /// Returns the delivery history of a target.
    #[must_use]
    pub fn delivery(&self, target: &str) -> Delivery {
        self.deliveries.get(target).cloned().unwrap_or_default()
    }

    /// Merges another monitor's ledger. For each alert, receipt and delivery, the higher revision wins.
    pub fn merge(&mut self, other: Self) {
        self.revision = self.revision.max(other.revision);
        keep_newer(&mut self.deliveries, other.deliveries, |delivery| {
            delivery.revision
        });
        for (id, remote) in other.alerts {
            let Some(local) = self.alerts.get_mut(&id) else {
                self.alerts.insert(id, remote);
                continue;
            };
            // The newer entry stays in the ledger. The older one may still have newer receipts.
            let older = if remote.revision > local.revision {
                std::mem::replace(local, remote)
            } else {
                remote
            };
            keep_newer(&mut local.receipts, older.receipts, |receipt| receipt.revision);
        }
    }

    /// Removes alerts that have not been seen for a day, and the state of deleted targets.
    pub fn prune(&mut self, now_ms: u64, target_exists: impl Fn(&str) -> bool) {
        self.deliveries.retain(|target, _| target_exists(target));
        self.alerts.retain(|_, entry| {
            entry.receipts.retain(|target, _| target_exists(target));
            now_ms.abs_diff(entry.last_seen_ms) < DAY_MS
        });
    }
}

fn keep_newer<T>(local: &mut BTreeMap<String, T>, remote: BTreeMap<String, T>, revision: fn(&T) -> u64) {
    for (key, value) in remote {
        if local
            .get(&key)
            .is_none_or(|existing| revision(existing) < revision(&value))
        {
            local.insert(key, value);
        }
    }
}
