//! Reads the audit trail: for people by what they look for, for verifiers as it was written.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PageToken;
use iam_authz::ResourceRef;
use iam_client::OpContext;
use iam_client::wire::{
    AuditChange, AuditQuery, AuditRecords, AuditState, AuditView, Page, ServiceAuditEvent,
};

use super::{Acting, Aegis, invalid, now_ms};
use crate::store::records::AuditRecord;
use crate::store::{Commit, StoreError, Stored};

/// Records that are read at a time when most of them may not fit.
const BATCH: usize = crate::archive::BLOCK;
/// Most records that one request looks at; the next page goes on.
const MAX_LOOKED_AT: usize = 5000;
/// How far the clocks of servers may be apart, in milliseconds: records lie in order of their numbers.
const CLOCKS_MS: u64 = 600_000;
const DAY_MS: u64 = 24 * 3600 * 1000;

fn view(record: AuditRecord) -> AuditView {
    let changes = record.changes.into_iter().map(|change| AuditChange {
        what: change.what,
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

fn fits(query: &AuditQuery, record: &AuditRecord) -> bool {
    let is = |wanted: &Option<String>, fits: &dyn Fn(&str) -> bool| wanted.as_deref().is_none_or(fits);
    let is_action = |wanted: &str| match wanted.strip_suffix('*') {
        Some(begin) => record.action.starts_with(begin),
        None => record.action == wanted,
    };
    is(&query.actor, &|wanted| {
        record.actor == wanted || record.actor_name == wanted
    }) && is(&query.action, &is_action)
        && is(&query.about, &|wanted| {
            record.target.contains(wanted) || record.detail.contains(wanted)
        })
        && is(&query.request_id, &|wanted| record.request_id == wanted)
        && query.since_s.is_none_or(|since| record.time_ms / 1000 >= since)
        && query.until_s.is_none_or(|until| record.time_ms / 1000 < until)
}

/// Whether this record and all before it are older than what is looked for.
fn is_over(query: &AuditQuery, record: &AuditRecord) -> bool {
    let is_old = |since: u64| record.time_ms.saturating_add(CLOCKS_MS) / 1000 < since;
    record.adopted_ms.is_none() && query.since_s.is_some_and(is_old)
}

impl Aegis {
    /// Records a change of a TSIG key, which only FlashDNS may report.
    pub async fn record_service_event(
        &self,
        context: &OpContext,
        event: ServiceAuditEvent,
    ) -> Result<(), ApiError> {
        if !(context.actor().is_service("flashdns") && event.action.starts_with("dns.key.")) {
            return Err(ApiError::new(
                ErrorKind::PermissionDenied,
                "only FlashDNS may report audit events, and only of its keys",
            ));
        }
        let by = Acting {
            actor: event.actor,
            name: event.actor_name,
            request_id: event.request_id,
            credential: event.credential,
            address: event.address,
            ..Acting::default()
        };
        self.commit(Commit::default().audit(&by, &event.action, &event.target, &event.detail))
            .await?;
        Ok(())
    }

    /// The changes that fit, newest first. A page may have fewer than `limit` although there are more.
    ///
    /// # Errors
    /// 403; 400 for a page token of somewhere else.
    pub async fn audit(
        &self,
        context: &OpContext,
        query: &AuditQuery,
        limit: usize,
        page: Option<&PageToken>,
    ) -> Result<Page<AuditView>, ApiError> {
        context.check("iam.audit.read", &ResourceRef::Root)?;
        let number = page.map(|page| page.position().parse::<u64>()).transpose();
        let mut before = number.map_err(|_| invalid("invalid page token for the audit log"))?;
        let batch = if *query == AuditQuery::default() {
            limit
        } else {
            BATCH
        };
        let (mut items, mut looked_at) = (Vec::new(), 0);
        loop {
            let stored = self.inner.archive.before(before, batch).await?;
            looked_at += stored.len();
            for one in &stored {
                let record: AuditRecord = one.read()?;
                if is_over(query, &record) {
                    return Ok(Page {
                        items,
                        next_page: None,
                    });
                }
                before = Some(record.n);
                if fits(query, &record) {
                    items.push(view(record));
                }
                if items.len() >= limit {
                    break;
                }
            }
            let is_end = stored.len() < batch && items.len() < limit;
            if is_end || items.len() >= limit || looked_at >= MAX_LOOKED_AT {
                let next = before.filter(|_| !is_end).map(|before| before.to_string());
                let next = next.and_then(|next| PageToken::after(&next).ok());
                return Ok(Page {
                    items,
                    next_page: next.map(|token| token.to_string()),
                });
            }
        }
    }

    /// What the trail is now: its key, the signed checkpoint, and where it begins.
    ///
    /// # Errors
    /// 403.
    pub async fn audit_state(&self, context: &OpContext) -> Result<AuditState, ApiError> {
        context.check("iam.audit.read", &ResourceRef::Root)?;
        let (key, checkpoint, start) = self.inner.trail.state().await?;
        Ok(AuditState {
            key,
            checkpoint,
            start,
        })
    }

    /// The next records from a number on, byte for byte.
    ///
    /// # Errors
    /// 403.
    pub async fn audit_records(&self, context: &OpContext, from: u64) -> Result<AuditRecords, ApiError> {
        context.check("iam.audit.read", &ResourceRef::Root)?;
        let stored = self.inner.archive.onwards(from).await?;
        let text = |one: Stored| {
            String::from_utf8(one.value).map_err(|_| {
                let message = format!("the record `{}` is corrupt: it is not valid UTF-8", one.key);
                ApiError::new(ErrorKind::DataLoss, message)
            })
        };
        let records = stored.into_iter().map(text).collect::<Result<_, _>>()?;
        Ok(AuditRecords { records })
    }

    /// Takes in records from before there was a trail, moves older ones to FlareDB, and forgets those that are older than is
    /// wanted. Returns how many it took, moved and forgot.
    ///
    /// # Errors
    /// When the store does not answer.
    pub async fn tend_trail(&self) -> Result<u64, StoreError> {
        let adopted = self.inner.trail.adopt().await?;
        let moved = self.inner.archive.move_out().await?;
        let keep_ms = u64::from(self.settings().audit_keep_days) * DAY_MS;
        let forgotten = match keep_ms {
            0 => 0,
            _ => self.forget_audit(now_ms().saturating_sub(keep_ms)).await?,
        };
        Ok(forgotten + u64::try_from(adopted + moved).unwrap_or_default())
    }

    /// Forgets the oldest records, as far as whole blocks of 256 are older than `before_ms` (milliseconds since 1970).
    /// Returns how many it forgot.
    ///
    /// # Errors
    /// When the store does not answer.
    pub async fn forget_audit(&self, before_ms: u64) -> Result<u64, StoreError> {
        self.inner.trail.forget(&self.inner.archive, before_ms).await
    }
}
