//! Typed client for the FlashDNS REST API.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use hearth_service::rest::{RestClient, RestError, Server, TokenRenewal, segment};
use hearth_service::tls::anonymous_client_config;
use reqwest::{Method, header::CONTENT_TYPE};

use crate::types::{
    ChangeList, CreatedTsigKey, DsSeen, KeyList, KeyRole, KeyRolloverRequest, NewKey, NewZone, SignedZone,
    UndoResult, Zone, ZoneImport, ZoneList,
};

/// Timeout of one request. It is long because a large import takes a few hundred transactions.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
/// Media type of zone files (RFC 4027).
const ZONE_FILE_MEDIA_TYPE: &str = "text/dns";
const FLASHDNS: Server = Server {
    name: "FlashDNS",
    hint: "`hearth status` shows what runs",
};

/// A client of the FlashDNS REST API.
#[derive(Clone, Debug)]
pub struct DnsClient {
    pub(crate) rest: RestClient,
}

impl DnsClient {
    /// Creates a client that trusts the CA in `ca` and authenticates with `token`. `url` is a base URL such
    /// as `https://127.0.0.1:8081`, or a comma-separated list of them to fail over between.
    ///
    /// # Errors
    /// Fails if the CA file cannot be loaded.
    pub fn new(url: &str, ca: &Path, token: &str) -> Result<Self, RestError> {
        let tls = anonymous_client_config(ca)?;
        let rest =
            RestClient::new(FLASHDNS, url, tls, Some(token), CALL_TIMEOUT)?.with_tolerance(crate::TOLERANCE);
        Ok(Self { rest })
    }

    /// Returns a client that repeats a request once if `renewal` replaces its rejected token.
    #[must_use]
    pub fn with_token_renewal(mut self, renewal: Arc<dyn TokenRenewal>) -> Self {
        self.rest = self.rest.with_token_renewal(renewal);
        self
    }

    /// Returns a client that sends this idempotency key with its mutating requests.
    #[must_use]
    pub fn with_idempotency_key(self, key: &str) -> Self {
        Self {
            rest: self.rest.with_idempotency_key(key),
        }
    }

    /// Returns a client whose list methods ask for these filters and this order. They fail with
    /// `Unimplemented` if the server is too old to apply them.
    #[must_use]
    pub fn with_list_options(&self, options: hearth_types::ListOptions) -> Self {
        Self {
            rest: self.rest.with_list_options(options),
        }
    }

    /// Lists the zones that the caller may see.
    pub async fn list_zones(&self) -> Result<ZoneList, RestError> {
        self.rest.json(self.rest.list_request("/v1/zones")).await
    }

    /// Creates a secondary zone, which is transferred from external primaries.
    pub async fn create_zone(&self, zone: &NewZone) -> Result<Zone, RestError> {
        let request = self.rest.request(Method::POST, "/v1/zones");
        self.rest.json(request.json(zone)).await
    }

    /// Deletes a primary or a secondary zone.
    pub async fn delete_zone(&self, zone: &str) -> Result<(), RestError> {
        let path = format!("/v1/zones/{}", crate::zone_segment(zone));
        self.rest.body(self.rest.request(Method::DELETE, &path)).await?;
        Ok(())
    }

    /// Exports a zone's stored records as a zone file.
    pub async fn export_zone(&self, zone: &str) -> Result<String, RestError> {
        let path = format!("/v1/zones/{}/file", crate::zone_segment(zone));
        self.rest.text(self.rest.request(Method::GET, &path)).await
    }

    /// Lists the caller's TSIG keys.
    pub async fn list_keys(&self) -> Result<KeyList, RestError> {
        self.rest.json(self.rest.list_request("/v1/keys")).await
    }

    /// Creates a TSIG key. The response contains its secret.
    pub async fn create_key(&self, key: &NewKey) -> Result<CreatedTsigKey, RestError> {
        let request = self.rest.request(Method::POST, "/v1/keys");
        self.rest.json(request.json(key)).await
    }

    /// Deletes a TSIG key.
    pub async fn delete_key(&self, name: &str) -> Result<(), RestError> {
        let path = format!("/v1/keys/{}", segment(name));
        self.rest.body(self.rest.request(Method::DELETE, &path)).await?;
        Ok(())
    }

    /// Returns up to `limit` changes to a zone's records, newest first. If `before` is set, only changes
    /// older than that one are returned.
    pub async fn history(
        &self,
        zone: &str,
        limit: u32,
        before: Option<&str>,
    ) -> Result<ChangeList, RestError> {
        let path = format!("/v1/zones/{}/history", crate::zone_segment(zone));
        let mut request = self.rest.list_request(&path).query(&[("limit", limit)]);
        if let Some(before) = before {
            request = request.query(&[("before", before)]);
        }
        self.rest.json(request).await
    }

    /// Reverts the change `id` in a zone's history.
    pub async fn undo(&self, zone: &str, id: &str) -> Result<UndoResult, RestError> {
        let path = format!(
            "/v1/zones/{}/history/{}/undo",
            crate::zone_segment(zone),
            segment(id)
        );
        self.rest.json(self.rest.request(Method::POST, &path)).await
    }

    /// Returns the DNSSEC keys and state of a signed zone.
    pub async fn signed_zone(&self, zone: &str) -> Result<SignedZone, RestError> {
        self.rest
            .json(self.rest.request(Method::GET, &dnssec_path(zone)))
            .await
    }

    /// Enables DNSSEC signing for a zone.
    pub async fn sign_zone(&self, zone: &str) -> Result<SignedZone, RestError> {
        self.rest
            .json(self.rest.request(Method::POST, &dnssec_path(zone)))
            .await
    }

    /// Starts unsigning a zone. With `force`, the zone is unsigned immediately.
    pub async fn unsign_zone(&self, zone: &str, force: bool) -> Result<(), RestError> {
        let request = self.rest.request(Method::DELETE, &dnssec_path(zone));
        self.rest.body(request.query(&[("force", force)])).await?;
        Ok(())
    }

    /// Starts a key rollover by creating a successor to the active key.
    pub async fn roll_key(&self, zone: &str, role: KeyRole) -> Result<SignedZone, RestError> {
        let path = format!("{}/rolls", dnssec_path(zone));
        let request = self.rest.request(Method::POST, &path);
        self.rest.json(request.json(&KeyRolloverRequest { role })).await
    }

    /// Reports the key tag of the DS record in the parent zone. `None` means that the DS has been removed.
    pub async fn ds_seen(&self, zone: &str, tag: Option<u16>) -> Result<SignedZone, RestError> {
        let path = format!("{}/ds", dnssec_path(zone));
        let request = self.rest.request(Method::PUT, &path);
        self.rest.json(request.json(&DsSeen { tag })).await
    }

    /// Replaces a zone's stored records with those of a zone file. With `dry_run`, only reports what would
    /// change.
    ///
    /// # Errors
    /// An error in the zone file includes its line and column.
    pub async fn import_zone(
        &self,
        zone: &str,
        file: String,
        dry_run: bool,
    ) -> Result<ZoneImport, RestError> {
        let path = format!("/v1/zones/{}/file", crate::zone_segment(zone));
        let request = self
            .rest
            .request(Method::PUT, &path)
            .query(&[("dry_run", dry_run)])
            .header(CONTENT_TYPE, ZONE_FILE_MEDIA_TYPE)
            .body(file);
        self.rest.json(request).await
    }
}

fn dnssec_path(zone: &str) -> String {
    format!("/v1/zones/{}/dnssec", crate::zone_segment(zone))
}
