//! The typed client's part about the audit trail.

use reqwest::Method;

use crate::AegisClient;
use crate::http_client::Result;
use crate::wire::{AuditQuery, AuditRecords, AuditState, AuditView, Page, ServiceAuditEvent};

/// Most pages that one question reads.
const MAX_PAGES: usize = 10_000;

impl AegisClient {
    /// One page of the changes, newest first.
    ///
    /// # Errors
    /// [`crate::ClientError`].
    pub async fn audit_page(&self, query: &AuditQuery) -> Result<Page<AuditView>> {
        self.json(self.request(Method::GET, "/v1/audit").query(query))
            .await
    }

    /// The last `most` changes that fit, newest first.
    ///
    /// # Errors
    /// [`crate::ClientError`].
    pub async fn audit(&self, mut query: AuditQuery, most: usize) -> Result<Vec<AuditView>> {
        let mut items = Vec::new();
        for _ in 0..MAX_PAGES {
            let page = self.audit_page(&query).await?;
            items.extend(page.items);
            query.page = page.next_page;
            if items.len() >= most || query.page.is_none() {
                break;
            }
        }
        items.truncate(most);
        Ok(items)
    }

    /// Appends a record, with the certificate of the service that made the change.
    ///
    /// # Errors
    /// [`crate::ClientError`].
    pub async fn report_audit_event(&self, event: &ServiceAuditEvent) -> Result<()> {
        self.post("/internal/audit", event).await
    }

    /// What the trail is now.
    ///
    /// # Errors
    /// [`crate::ClientError`].
    pub async fn audit_state(&self) -> Result<AuditState> {
        self.get("/v1/audit/checkpoint").await
    }

    /// Records from this number on, as they were written.
    ///
    /// # Errors
    /// [`crate::ClientError`].
    pub async fn audit_records(&self, from: u64) -> Result<Vec<String>> {
        let answer: AuditRecords = self.get(&format!("/v1/audit/records?from={from}")).await?;
        Ok(answer.records)
    }
}
