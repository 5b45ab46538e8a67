//! Replaces a certificate on a machine that does not have the CA key, by asking Kindling for a new one. This
//! is needed if the certificate has expired, is not valid yet, or lacks the machine's address.

use std::fs;
use std::time::{SystemTime, UNIX_EPOCH};

use hearth_disk::durable;
use hearth_service::error::ErrorKind;
use hearth_service::rest::RestError;
use hearth_service::tls::Identity;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::KindlingClient;

/// Request for a new certificate with the key and identity of an old one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ReissueRequest {
    /// The old certificate in PEM format.
    #[schema(max_length = 8192)]
    pub certificate: String,
    /// A time at which the old certificate is valid, in seconds since the Unix epoch.
    pub valid_at: u64,
    /// PKCS#10 request in PEM format, signed with the old certificate's key.
    #[schema(max_length = 8192)]
    pub csr: String,
}

/// A new certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ReissuedCertificate {
    /// The certificate in PEM format.
    pub certificate: String,
}

/// Why a certificate was not replaced.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReissueError {
    /// Kindling is unreachable or refuses the machine.
    #[error(transparent)]
    Kindling(#[from] RestError),
    /// The certificate or its key cannot be read or written.
    #[error("cannot read or write the certificate's files")]
    File(#[from] std::io::Error),
}

/// Gets a new certificate for `identity` from the first of the comma-separated `urls` that responds, and
/// stores it. On an error, the old certificate is unchanged.
pub async fn reissue(urls: &str, identity: &Identity) -> Result<(), ReissueError> {
    let files = identity.files();
    let request = reissue_request(identity)?;
    let (not_before, not_after) = identity.validity();
    let is_valid_now = (not_before..not_after).contains(&SystemTime::now());

    // Try without a client certificate first, because the handshake fails if the certificate is not valid by
    // the server's clock.
    let no_token = None;
    let anonymous_client = KindlingClient::new(urls, &files.ca, no_token)?;
    let reissued = match send(anonymous_client, &request).await {
        Ok(reissued) => reissued,
        // The server denies an anonymous request if the machine's address has changed. Such a machine must
        // authenticate with its certificate, which is possible only while that is valid.
        Err(denial) if is_valid_now && denial.kind() == Some(ErrorKind::PermissionDenied) => {
            let authenticated_client = KindlingClient::with_identity(urls, identity)?;
            match send(authenticated_client, &request).await {
                Ok(reissued) => reissued,
                Err(refusal @ RestError::Refused(_)) => return Err(refusal.into()),
                // The server closes a removed machine's connection without a response. The first denial
                // is then the more informative error.
                Err(_) => return Err(denial.into()),
            }
        }
        Err(error) => return Err(error.into()),
    };
    durable::write(&files.cert, reissued.certificate.as_bytes(), 0o600)?;
    Ok(())
}

/// Builds a request from the old certificate of `identity`, and a signing request that proves possession of
/// its key.
fn reissue_request(identity: &Identity) -> std::io::Result<ReissueRequest> {
    let files = identity.files();
    let key_pem = fs::read_to_string(&files.key)?;
    let certificate = fs::read_to_string(&files.cert)?;
    let csr = signing_request_pem(&key_pem).map_err(std::io::Error::other)?;
    let (not_before, _) = identity.validity();
    let not_before_s = not_before
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs();
    Ok(ReissueRequest {
        certificate,
        // The server verifies the old certificate as of this time, because it may be invalid now.
        valid_at: not_before_s + 1,
        csr,
    })
}

fn signing_request_pem(key_pem: &str) -> Result<String, rcgen::Error> {
    let key = rcgen::KeyPair::from_pem(key_pem)?;
    let request = rcgen::CertificateParams::default().serialize_request(&key)?;
    request.pem()
}

async fn send(client: KindlingClient, request: &ReissueRequest) -> Result<ReissuedCertificate, RestError> {
    let rest = client.rest;
    rest.strict_json(rest.request(Method::POST, "/v1/join/reissue").json(request))
        .await
}
