//! [`AegisClient`] methods for the audit log.

use crate::AegisClient;
use crate::http_client::Result;
use crate::wire::{AuditEntry, AuditFilter, AuditQuery, AuditRecords, AuditState, AuditView, Page};

/// Maximum number of pages that one query reads.
const MAX_PAGES: usize = 10_000;

impl AegisClient {
    /// Gets one page of audit records, newest first.
    pub async fn audit_page(&self, query: &AuditQuery) -> Result<Page<AuditView>> {
        self.json(self.list_request("/v1/audit").query(query)).await
    }

    /// Lists up to `max_records` matching audit records, newest first.
    pub async fn audit(&self, query: AuditQuery, max_records: usize) -> Result<Vec<AuditView>> {
        let AuditQuery {
            actor,
            action,
            about,
            request_id,
            since_s,
            until_s,
            limit,
            page,
        } = query;
        let filter = AuditFilter {
            actor,
            action,
            about,
            request_id,
            since_s,
            until_s,
            limit,
            page,
            ..AuditFilter::default()
        };
        let entries = self.audit_entries(filter, max_records).await?;
        Ok(entries.into_iter().map(|entry| entry.record).collect())
    }

    /// Like [`Self::audit`], with all filters and fields.
    pub async fn audit_entries(
        &self,
        mut filter: AuditFilter,
        max_records: usize,
    ) -> Result<Vec<AuditEntry>> {
        let mut items = Vec::new();
        for _ in 0..MAX_PAGES {
            let page: Page<AuditEntry> = self.json(self.list_request("/v1/audit").query(&filter)).await?;
            items.extend(page.items);
            filter.page = page.next_page;
            if items.len() >= max_records || filter.page.is_none() {
                break;
            }
        }
        items.truncate(max_records);
        Ok(items)
    }

    /// Gets the audit log's current signed checkpoint.
    pub async fn audit_state(&self) -> Result<AuditState> {
        self.get("/v1/audit/checkpoint").await
    }

    /// Gets raw audit records for verification, starting at sequence number `from`.
    pub async fn audit_records(&self, from: u64) -> Result<Vec<String>> {
        let response: AuditRecords = self.get(&format!("/v1/audit/records?from={from}")).await?;
        Ok(response.records)
    }
}
