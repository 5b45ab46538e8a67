//! Reads and maintains the audit log. Users get filtered pages; verifiers get the records exactly as they
//! were written.
//!
//! Records are numbered in the order in which they were appended (the field `n`). A *legacy* record was
//! written by a release from before the signed log; its `adopted_ms` is the time at which it was imported.

use hearth_service::clock::now_ms;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{PageToken, ProjectId};
use iam_authz::ResourceRef;
use iam_client::wire::{
    AuditChange, AuditEntry, AuditFilter, AuditRecords, AuditResult, AuditState, AuditView, Page,
};
use iam_client::{Denied, OpContext};

use crate::aegis::Aegis;
use crate::audit_log::AuditLimits;
use crate::audit_log::archive::RECORDS_PER_BLOCK;
use crate::errors::invalid;
use crate::store::records::AuditRecord;
use crate::store::{StoreError, StoredEntry};
use crate::time::DAY_MS;

/// Number of records read at a time for a filtered query, where most may not match.
const SCAN_BATCH_RECORDS: usize = RECORDS_PER_BLOCK;
/// Maximum number of records that one request scans. The next page continues from there.
const MAX_SCANNED_RECORDS: usize = 5000;
/// Tolerated clock skew between servers. Records are ordered by sequence number, so their timestamps can be
/// out of order by this much.
const MAX_CLOCK_SKEW_MS: u64 = 600_000;
const READ_ACTION: &str = "iam.audit.read";

/// Returns the outcome of the audited request. A failed sign-in is recognised by its action name.
fn result_of(record: &AuditRecord) -> AuditResult {
    if record.action == "user.sign-in-failed" {
        return AuditResult::Denied;
    }
    record
        .request
        .as_ref()
        .map(|request| request.result)
        .unwrap_or_default()
}

/// Converts a record to its API form: the fields of [`to_view`], and those that describe the request.
fn to_entry(mut record: AuditRecord) -> AuditEntry {
    let result = result_of(&record);
    let project_id = record.project_id();
    let original_id = record.original_n;
    let request = record.request.take().unwrap_or_default();
    let mut entry = AuditEntry::from(to_view(record));
    entry.result = result;
    entry.project_id = project_id;
    entry.original_id = original_id;
    entry.operation = request.operation;
    entry.project = request.project;
    entry.status = request.status;
    entry
}

/// Returns whether `resource` matches whole path segments of the record's target or resource. The trailing
/// dot of a DNS name is ignored.
fn matches_resource(record: &AuditRecord, resource: &str) -> bool {
    // With a slash at both ends, a substring match can only match whole segments.
    let with_slashes = |path: &str| format!("/{}/", path.trim_end_matches('.').to_lowercase());
    let is_match = |path: &str| with_slashes(path).contains(&with_slashes(resource));
    record
        .request
        .as_ref()
        .is_some_and(|request| is_match(&request.resource))
        || is_match(&record.target)
}

fn to_view(record: AuditRecord) -> AuditView {
    let changes = record.changes.into_iter().map(|change| AuditChange {
        what: change.key,
        before: change.before,
        after: change.after,
    });
    AuditView {
        id: record.n,
        time_ms: record.time_ms,
        actor: record.actor,
        actor_name: record.actor_name,
        credential: record.credential,
        address: record.address,
        action: record.action,
        target: record.target,
        request_id: record.request_id,
        detail: record.detail,
        allowed_by: record.allowed_by,
        policy_revision: record.policy_revision,
        changes: changes.collect(),
        adopted_ms: record.adopted_ms,
    }
}

fn matches_filter(query: &AuditFilter, record: &AuditRecord) -> bool {
    let matches_action = |pattern: &str| match pattern.strip_suffix('*') {
        Some(prefix) => record.action.starts_with(prefix),
        None => record.action == pattern,
    };
    let is_actor = |actor: &str| record.actor == actor || record.actor_name == actor;
    let mentions = |text: &str| record.target.contains(text) || record.detail.contains(text);
    let is_resource = |resource: &str| matches_resource(record, resource);
    let is_request = |id: &str| record.request_id == id;
    let time_s = record.time_ms / 1000;

    query.actor.as_deref().is_none_or(is_actor)
        && query.action.as_deref().is_none_or(matches_action)
        && query.about.as_deref().is_none_or(mentions)
        && query.resource.as_deref().is_none_or(is_resource)
        && query.result.is_none_or(|result| result_of(record) == result)
        && query.request_id.as_deref().is_none_or(is_request)
        && query.since_s.is_none_or(|since| time_s >= since)
        && query.until_s.is_none_or(|until| time_s < until)
}

/// Returns whether this record and all earlier ones are older than the query's `since_s`, so that the scan
/// can stop.
fn is_before_query_range(query: &AuditFilter, record: &AuditRecord) -> bool {
    // The timestamp of a legacy record is unrelated to its position in the log.
    let is_legacy = record.adopted_ms.is_some();
    let logged_ms = record.logged_ms.unwrap_or(record.time_ms);
    // No earlier record can have a later timestamp than this.
    let latest_s = logged_ms.saturating_add(MAX_CLOCK_SKEW_MS) / 1000;
    !is_legacy && query.since_s.is_some_and(|since| latest_s < since)
}

impl Aegis {
    /// Checks that the caller may read the whole log or, if `project` is given, that project's records.
    /// Returns the project's ID, or `None` for the whole log.
    fn audit_scope(&self, context: &OpContext, project: Option<&str>) -> Result<Option<ProjectId>, ApiError> {
        let root_check = context.check(READ_ACTION, &ResourceRef::Root);
        let Some(project) = project else {
            return match root_check {
                Ok(_) => Ok(None),
                Err(Denied::Stale) => Err(Denied::Stale.into()),
                Err(denied) => Err(ApiError::from(denied)
                    .hint("a project's administrators can read its records: select the project")),
            };
        };
        // An ID is not looked up, so a cluster administrator can still read a deleted project's records.
        if let Ok(id) = project.parse::<ProjectId>() {
            if root_check.is_err() {
                context.check(READ_ACTION, &ResourceRef::Project(id))?;
            }
            return Ok(Some(id));
        }
        let name = project
            .parse()
            .map_err(|_| invalid("`project` is neither a project's name nor its ID"))?;
        let (project, _) = self
            .authorizer()
            .check_project(context.actor(), READ_ACTION, &name)?;
        Ok(Some(project.id))
    }

    /// Returns a page of matching records, newest first. A page may be shorter than `limit` even if more
    /// follow.
    ///
    /// # Errors
    /// 400 for a page token that does not belong to the audit log.
    pub async fn audit(
        &self,
        context: &OpContext,
        query: &AuditFilter,
        limit: usize,
        page: Option<&PageToken>,
    ) -> Result<Page<AuditEntry>, ApiError> {
        let project = self.audit_scope(context, query.project.as_deref())?;
        // The first page must include the events that other services have queued for the log.
        if page.is_none() {
            self.collect_audit_records().await;
        }

        // A page token is the number of the last record scanned. The scan continues before that record.
        let token_number = page.map(|page| page.position().parse::<u64>()).transpose();
        let mut before_number = token_number.map_err(|_| invalid("invalid page token for the audit log"))?;
        // Without a filter every record matches, so a single batch fills the page.
        let batch_size = if *query == AuditFilter::default() {
            limit
        } else {
            SCAN_BATCH_RECORDS
        };
        let mut items = Vec::new();
        let mut scanned = 0;
        loop {
            let stored = self
                .inner
                .archive
                .records_before(before_number, batch_size)
                .await?;
            scanned += stored.len();
            for item in &stored {
                let record: AuditRecord = item.read()?;
                if is_before_query_range(query, &record) {
                    return Ok(Page {
                        items,
                        next_page: None,
                    });
                }
                before_number = Some(record.n);
                let is_in_scope = project.is_none_or(|id| record.project_id() == Some(id));
                if is_in_scope && matches_filter(query, &record) {
                    items.push(to_entry(record));
                }
                if items.len() >= limit {
                    break;
                }
            }

            let reached_oldest_record = stored.len() < batch_size && items.len() < limit;
            if reached_oldest_record {
                return Ok(Page {
                    items,
                    next_page: None,
                });
            }
            if items.len() >= limit || scanned >= MAX_SCANNED_RECORDS {
                let next = before_number.and_then(|number| PageToken::after(&number.to_string()).ok());
                return Ok(Page {
                    items,
                    next_page: next.map(|token| token.to_string()),
                });
            }
        }
    }

    /// Returns the log's public key, its signed checkpoint, and its start: the Merkle tree of the expired
    /// records.
    pub async fn audit_state(&self, context: &OpContext) -> Result<AuditState, ApiError> {
        context.check(READ_ACTION, &ResourceRef::Root)?;
        self.collect_audit_records().await;
        let (key, checkpoint, start) = self.inner.audit_log.state().await?;
        Ok(AuditState {
            key,
            checkpoint,
            start,
        })
    }

    /// Returns a batch of records from sequence number `from` on, byte for byte as they were written.
    pub async fn audit_records(&self, context: &OpContext, from: u64) -> Result<AuditRecords, ApiError> {
        context.check(READ_ACTION, &ResourceRef::Root)?;
        let stored = self.inner.archive.records_from(from).await?;
        let text = |item: StoredEntry| {
            String::from_utf8(item.value).map_err(|_| {
                let message = format!("the record `{}` is corrupt: it is not valid UTF-8", item.key);
                ApiError::new(ErrorKind::DataLoss, message)
            })
        };
        let records = stored.into_iter().map(text).collect::<Result<_, _>>()?;
        Ok(AuditRecords { records })
    }

    /// Imports legacy records into the log, archives older records in FlareDB, and deletes those past the
    /// retention period. Returns the total number of records affected.
    pub async fn maintain_audit_log(&self) -> Result<u64, StoreError> {
        let imported = self.inner.audit_log.import_legacy_records().await?;
        let archived = self.inner.archive.archive_old_blocks().await?;
        let keep_ms = u64::from(self.settings().audit_keep_days) * DAY_MS;
        let keeps_forever = keep_ms == 0;
        let expired = if keeps_forever {
            0
        } else {
            self.expire_audit_records(now_ms().saturating_sub(keep_ms))
                .await?
        };
        Ok(expired + u64::try_from(imported + archived).unwrap_or_default())
    }

    /// Expires some of the oldest records if the log is over its limit, and returns how many.
    #[hearth_service::boxed]
    pub async fn trim_audit(&self, limits: AuditLimits) -> Result<u64, StoreError> {
        match self.inner.audit_log.trim(&self.inner.archive, limits).await {
            // Another server is trimming the log.
            Err(StoreError::Conflict) => Ok(0),
            other => other,
        }
    }

    /// Completes when the log has grown enough to be archived and trimmed.
    pub async fn audit_maintenance_due(&self) {
        self.inner.audit_log.shares.maintenance_due.notified().await;
    }

    /// Deletes the oldest records, in whole blocks of 256 that are older than `before_ms` (Unix time).
    /// Returns the number of records deleted.
    pub async fn expire_audit_records(&self, before_ms: u64) -> Result<u64, StoreError> {
        self.inner
            .audit_log
            .expire_before(&self.inner.archive, before_ms)
            .await
    }
}
