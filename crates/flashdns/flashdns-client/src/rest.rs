//! The typed client of the REST interface.

use std::path::Path;
use std::time::Duration;

use hearth_service::rest::{RestClient, RestError, Server, segment};
use hearth_service::tls::anonymous_client_config;
use reqwest::{Method, header::CONTENT_TYPE};

use crate::types::{
    ChangeList, DsSeen, KeyList, KeyRole, MadeKey, NewKey, NewRoll, NewZone, SignedZone, Undone, Zone,
    ZoneImport, ZoneList,
};

/// Longest a call may take; a large import is some hundred transactions.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
/// Media type of zone files (RFC 4027).
const ZONE_FILE: &str = "text/dns";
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
    /// A client that trusts the CA in `ca` and authenticates with `token`. `url` is a base URL such as
    /// `https://127.0.0.1:8081`, or a comma-separated list of them to fail over between.
    ///
    /// # Errors
    /// [`RestError`] when the CA's file cannot be used.
    pub fn new(url: &str, ca: &Path, token: &str) -> Result<Self, RestError> {
        let tls = anonymous_client_config(ca)?;
        let rest =
            RestClient::new(FLASHDNS, url, tls, Some(token), CALL_TIMEOUT)?.with_tolerance(crate::TOLERANCE);
        Ok(Self { rest })
    }

    /// The same client, whose mutations carry this idempotency key.
    #[must_use]
    pub fn with_idempotency_key(self, key: &str) -> Self {
        Self {
            rest: self.rest.with_idempotency_key(key),
        }
    }

    /// The zones that the caller may see.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn list_zones(&self) -> Result<ZoneList, RestError> {
        self.rest.json(self.rest.request(Method::GET, "/v1/zones")).await
    }

    /// Makes the servers secondaries of a zone that is kept elsewhere.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn create_zone(&self, zone: &NewZone) -> Result<Zone, RestError> {
        self.rest
            .json(self.rest.request(Method::POST, "/v1/zones").json(zone))
            .await
    }

    /// Deletes a primary or a secondary zone.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn delete_zone(&self, zone: &str) -> Result<(), RestError> {
        let path = format!("/v1/zones/{}", crate::zone_segment(zone));
        self.rest
            .body(self.rest.request(Method::DELETE, &path))
            .await
            .map(|_| ())
    }

    /// A zone's stored records as a zone file.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn export_zone(&self, zone: &str) -> Result<String, RestError> {
        let path = format!("/v1/zones/{}/file", crate::zone_segment(zone));
        self.rest.text(self.rest.request(Method::GET, &path)).await
    }

    /// The caller's TSIG keys.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn list_keys(&self) -> Result<KeyList, RestError> {
        self.rest.json(self.rest.request(Method::GET, "/v1/keys")).await
    }

    /// Makes a TSIG key; the answer holds its secret.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn create_key(&self, key: &NewKey) -> Result<MadeKey, RestError> {
        self.rest
            .json(self.rest.request(Method::POST, "/v1/keys").json(key))
            .await
    }

    /// Deletes a TSIG key.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn delete_key(&self, name: &str) -> Result<(), RestError> {
        let path = format!("/v1/keys/{}", segment(name));
        self.rest
            .body(self.rest.request(Method::DELETE, &path))
            .await
            .map(|_| ())
    }

    /// The last changes of a zone's records, newest first; with `before` only older ones.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn history(
        &self,
        zone: &str,
        limit: u32,
        before: Option<&str>,
    ) -> Result<ChangeList, RestError> {
        let path = format!("/v1/zones/{}/history", crate::zone_segment(zone));
        let request = self.rest.request(Method::GET, &path).query(&[("limit", limit)]);
        self.rest
            .json(match before {
                Some(before) => request.query(&[("before", before)]),
                None => request,
            })
            .await
    }

    /// Takes a change back.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn undo(&self, zone: &str, id: &str) -> Result<Undone, RestError> {
        let path = format!(
            "/v1/zones/{}/history/{}/undo",
            crate::zone_segment(zone),
            segment(id)
        );
        self.rest.json(self.rest.request(Method::POST, &path)).await
    }

    /// The keys of a signed zone.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn signed_zone(&self, zone: &str) -> Result<SignedZone, RestError> {
        self.rest
            .json(self.rest.request(Method::GET, &signing(zone)))
            .await
    }

    /// Signs a zone.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn sign_zone(&self, zone: &str) -> Result<SignedZone, RestError> {
        self.rest
            .json(self.rest.request(Method::POST, &signing(zone)))
            .await
    }

    /// Begins to unsign a zone; with `force` it is unsigned at once.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn unsign_zone(&self, zone: &str, force: bool) -> Result<(), RestError> {
        let request = self.rest.request(Method::DELETE, &signing(zone));
        self.rest
            .body(request.query(&[("force", force)]))
            .await
            .map(|_| ())
    }

    /// Makes a key that will follow the one in use.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn roll_key(&self, zone: &str, role: KeyRole) -> Result<SignedZone, RestError> {
        let path = format!("{}/rolls", signing(zone));
        self.rest
            .json(self.rest.request(Method::POST, &path).json(&NewRoll { role }))
            .await
    }

    /// Says which DS the zone above has; `None`: it has none any more.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn ds_seen(&self, zone: &str, tag: Option<u16>) -> Result<SignedZone, RestError> {
        let path = format!("{}/ds", signing(zone));
        self.rest
            .json(self.rest.request(Method::PUT, &path).json(&DsSeen { tag }))
            .await
    }

    /// Replaces a zone's stored records by those of a zone file; with `dry_run` it only says what would change.
    ///
    /// # Errors
    /// [`RestError`]; one that concerns the file names line and column.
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
            .header(CONTENT_TYPE, ZONE_FILE)
            .body(file);
        self.rest.json(request).await
    }
}

fn signing(zone: &str) -> String {
    format!("/v1/zones/{}/dnssec", crate::zone_segment(zone))
}
