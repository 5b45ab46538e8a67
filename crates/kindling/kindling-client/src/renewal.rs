//! Replaces a certificate that has expired, is not valid yet, or lacks the machine's address, on a machine without the CA key.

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
    /// A file in `pki/` is unusable.
    #[error("cannot read or write the certificate's files")]
    File(#[from] std::io::Error),
}

/// Gets a new certificate for `identity` from the first of the comma-separated `urls` that responds, and
/// stores it. On an error, the old certificate is unchanged.
pub async fn reissue(urls: &str, identity: &Identity) -> Result<(), ReissueError> {
    let files = identity.files();
    let key_pem = fs::read_to_string(&files.key)?;
    let csr = rcgen::KeyPair::from_pem(&key_pem)
        .and_then(|key| rcgen::CertificateParams::default().serialize_request(&key)?.pem());
    let (not_before, _) = identity.validity();
    let not_before_s = not_before
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs();
    let request = ReissueRequest {
        certificate: fs::read_to_string(&files.cert)?,
        // The server verifies the old certificate as of this time, because it may be invalid now.
        valid_at: not_before_s + 1,
        csr: csr.map_err(std::io::Error::other)?,
    };
    let (not_before, not_after) = identity.validity();
    let is_valid = (not_before..not_after).contains(&SystemTime::now());
    // Try without a client certificate first, because the handshake fails if the certificate is not valid by
    // the server's clock.
    let anonymous_client = KindlingClient::new(urls, &files.ca, None)?;
    let reissued = match send(anonymous_client, &request).await {
        // A machine whose address has changed must also authenticate with its certificate.
        Err(error) if is_valid && error.kind() == Some(ErrorKind::PermissionDenied) => {
            let authenticated = send(KindlingClient::with_identity(urls, identity)?, &request).await;
            // The server closes a removed machine's connection without a response. In that case the first
            // error is more informative.
            match authenticated {
                Ok(reissued) => reissued,
                Err(refusal @ RestError::Refused(_)) => return Err(refusal.into()),
                Err(_) => return Err(error.into()),
            }
        }
        response => response?,
    };
    Ok(durable::write(
        &files.cert,
        reissued.certificate.as_bytes(),
        0o600,
    )?)
}

async fn send(client: KindlingClient, request: &ReissueRequest) -> Result<ReissuedCertificate, RestError> {
    let rest = client.rest;
    rest.strict_json(rest.request(Method::POST, "/v1/join/reissue").json(request))
        .await
}
