//! OpenID Connect Back-Channel Logout 1.0.
//!
//! A logout record is written when a client with a logout URI signs a user in. A periodic scan compares these
//! records with the sessions, so the client is notified regardless of what ended the sign-in, even after a
//! crash. A session that merely expires causes no notification.
//!
//! A record's *grant* says which user signed in to which client, and from which browser session.

use std::collections::HashMap;
use std::time::Duration;

use hearth_service::clock::{now_ms, now_s};
use hearth_service::error::ApiError;
use hearth_service::http_client;
use hearth_service::tasks::chain as error_chain;
use hearth_types::Backoff;
use iam_authn::openid::{LogoutClaims, sign_logout};
use tokio::task::JoinSet;
use uuid::Uuid;

use super::clients::Client;
use crate::aegis::Aegis;
use crate::store::openid_records::{BROWSERS, BrowserRecord, LOGOUTS, LogoutRecord, browser_key, logout_key};
use crate::store::{Commit, StoreError, StoredEntry};
use crate::time::duration_ms;

const SCAN_PERIOD: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(15), Duration::from_secs(256 * 60));
/// With the backoff, these attempts span about two hours.
const MAX_ATTEMPTS: u32 = 10;
/// Maximum number of deliveries per scan; the next scan sends the rest.
const MAX_BATCH: usize = 64;
const TOKEN_LIFETIME_S: u64 = 120;

/// A logout token that this server is about to send. The server has claimed the delivery by postponing the
/// record's `retry_ms`, so other replicas skip the record until then.
struct Delivery {
    uri: String,
    token: String,
    record: LogoutRecord,
    /// The revision at which the claim was stored.
    revision: i64,
}

impl Aegis {
    /// Makes the next scan start at once.
    pub(crate) fn notify_session_ended(&self) {
        self.inner.openid.session_ended.notify_one();
    }

    /// Waits until [`Self::send_logout_tokens`] may have work to do.
    pub async fn next_logout_scan(&self) {
        let _ = tokio::time::timeout(SCAN_PERIOD, self.inner.openid.session_ended.notified()).await;
    }

    /// Takes a `commit` that revokes a *chain*, the refresh tokens of one sign-in. Adds the write that marks
    /// the sign-in as ended, so that the next scan notifies the client.
    pub(crate) async fn with_logout_of_chain(
        &self,
        commit: Commit,
        chain_handle: &str,
    ) -> Result<Commit, StoreError> {
        let Some((_, chain_record)) = self.chain(chain_handle).await? else {
            return Ok(commit);
        };
        let Some(stored) = self.store().get(&logout_key(&chain_record.grant)).await? else {
            return Ok(commit);
        };
        let ended_record = LogoutRecord {
            ended: true,
            ..stored.read()?
        };
        Ok(commit.put(&stored.key, &ended_record))
    }

    /// Notifies the clients whose sign-ins have ended, and returns how many acknowledged the notification.
    /// Every replica calls this.
    pub async fn send_logout_tokens(&self) -> Result<usize, ApiError> {
        let deliveries = self.claim_deliveries().await?;
        if deliveries.is_empty() {
            return Ok(0);
        }
        let http = http_client::direct().timeout(REQUEST_TIMEOUT).build();
        let http = http.map_err(|error| ApiError::internal("preparing logout requests", error))?;
        let mut requests = JoinSet::new();
        for delivery in deliveries {
            let request = http
                .post(&delivery.uri)
                .form(&[("logout_token", &delivery.token)]);
            requests.spawn(async move { (delivery, request.send().await) });
        }

        let mut acknowledged = 0;
        for (Delivery { record, revision, .. }, response) in requests.join_all().await {
            let outcome = match response {
                Ok(response) if response.status().is_success() => Ok(()),
                Ok(response) => Err(response.status().to_string()),
                Err(error) => Err(error_chain(&error.without_url()).to_string()),
            };
            match &outcome {
                Ok(()) => acknowledged += 1,
                Err(error) => tracing::warn!(
                    client = record.grant.client_name.as_str(),
                    attempt = record.attempts,
                    of = MAX_ATTEMPTS,
                    error,
                    "back-channel logout failed"
                ),
            }
            let is_finished = outcome.is_ok() || record.attempts >= MAX_ATTEMPTS;
            if is_finished {
                self.delete_logout(&record, revision).await?;
            }
        }
        Ok(acknowledged)
    }

    /// Scans the logout records, deletes the obsolete ones, and claims those that are due for delivery.
    async fn claim_deliveries(&self) -> Result<Vec<Delivery>, ApiError> {
        let records = self.store().list(LOGOUTS).await?;
        if records.is_empty() {
            return Ok(Vec::new());
        }
        // Read the policy, the sessions and the clients only after the records. They are then at least as
        // recent as the records, so a user, session or client that is missing is really gone.
        self.catch_up().await?;
        let sessions = self.store().list(BROWSERS).await?;
        let sessions: HashMap<&str, &StoredEntry> = sessions
            .iter()
            .map(|stored_session| (stored_session.key.as_str(), stored_session))
            .collect();
        let clients = self.all_clients().await?;
        let clients: HashMap<Uuid, &Client> =
            clients.iter().map(|client| (client.record.id, client)).collect();

        let mut deliveries = Vec::new();
        let now = now_ms();
        for stored in &records {
            let mut record = stored.read::<LogoutRecord>()?;
            let revision = stored.mod_revision;
            let session_key = browser_key(&record.grant.browser);
            let session = match sessions.get(session_key.as_str()) {
                Some(stored_session) => Some(stored_session.read::<BrowserRecord>()?),
                None => None,
            };
            // A repeated sign-in may have extended the session. The record's copy of the expiry is used only
            // once the session is gone.
            let session_end_ms = session
                .as_ref()
                .map_or(record.session_end_ms, |session| session.end_ms);

            // The record is obsolete if the session has merely expired, or if no client is left to notify.
            let has_merely_expired = !record.ended && now >= session_end_ms;
            if has_merely_expired {
                self.delete_logout(&record, revision).await?;
                continue;
            }
            let client = clients.get(&record.grant.client).copied();
            let uri = client.and_then(|client| client.options.backchannel_logout_uri.clone());
            let (Some(client), Some(uri)) = (client, uri) else {
                self.delete_logout(&record, revision).await?;
                continue;
            };

            // While the user is signed in, only keep the record's copy of the expiry up to date.
            let is_still_signed_in =
                !record.ended && session.is_some() && self.is_grant_valid(client, &record.grant)?;
            if is_still_signed_in {
                if record.session_end_ms != session_end_ms {
                    record.session_end_ms = session_end_ms;
                    self.update_logout(&record, revision).await?;
                }
                continue;
            }

            // The sign-in has ended, so the client must be notified.
            if deliveries.len() == MAX_BATCH {
                // Wake the next scan at once, to send the rest.
                self.notify_session_ended();
                break;
            }
            let is_due = now >= record.retry_ms;
            if is_due && let Some(delivery) = self.claim_delivery(client, uri, record, revision, now).await? {
                deliveries.push(delivery);
            }
        }
        Ok(deliveries)
    }

    /// Signs a logout token, and claims its delivery. Returns `None` if another writer has changed the record
    /// since `revision`.
    async fn claim_delivery(
        &self,
        client: &Client,
        uri: String,
        mut record: LogoutRecord,
        revision: i64,
        now: u64,
    ) -> Result<Option<Delivery>, ApiError> {
        let token = self.sign_logout_token(client, &record).await?;
        record.retry_ms = now + duration_ms(RETRY_BACKOFF.delay(record.attempts));
        record.ended = true;
        record.attempts += 1;
        let Some(claim_revision) = self.update_logout(&record, revision).await? else {
            return Ok(None);
        };
        Ok(Some(Delivery {
            uri,
            token,
            record,
            revision: claim_revision,
        }))
    }

    async fn sign_logout_token(&self, client: &Client, record: &LogoutRecord) -> Result<String, ApiError> {
        let iat = now_s();
        let claims = LogoutClaims {
            iss: &record.issuer,
            sub: record.grant.principal,
            aud: client.id(),
            exp: iat + TOKEN_LIFETIME_S,
            iat,
            jti: Uuid::now_v7().to_string(),
            sid: &record.grant.browser,
        };
        self.sign_for_client(client, &record.issuer, |signer| sign_logout(&claims, signer))
            .await
    }

    /// Deletes a record, unless it has changed since `revision`.
    async fn delete_logout(&self, record: &LogoutRecord, revision: i64) -> Result<(), StoreError> {
        let key = logout_key(&record.grant);
        let commit = Commit::default().guard(&key, revision).delete(key);
        self.try_commit_logout(commit).await?;
        Ok(())
    }

    /// Stores `record`. Returns the new revision, or `None` if another writer came first.
    async fn update_logout(&self, record: &LogoutRecord, revision: i64) -> Result<Option<i64>, StoreError> {
        let key = logout_key(&record.grant);
        let commit = Commit::default().guard(&key, revision).put(key, record);
        self.try_commit_logout(commit).await
    }

    /// Returns the new revision, or `None` if the commit's guard failed.
    async fn try_commit_logout(&self, commit: Commit) -> Result<Option<i64>, StoreError> {
        match self.store().commit(commit).await {
            Ok(revision) => Ok(Some(revision)),
            Err(StoreError::Conflict) => Ok(None),
            Err(other) => Err(other),
        }
    }
}
