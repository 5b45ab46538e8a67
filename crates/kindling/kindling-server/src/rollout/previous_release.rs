//! Lets a rollout reach a control-plane node that runs the previous release.
//!
//! That release's Kindling obeys only a user's token or the operator's certificate. A rollout must outlast
//! the token, so the driver signs itself such a certificate with the CA key, which every control-plane node
//! has. The certificate is short-lived, names this machine, and is never stored.

use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use hearth_service::error::ApiError;
use hearth_service::pki::{Authority, LeafRequest};
use kindling_client::KindlingClient;
use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use crate::app::App;

const OPERATOR_IDENTITY: &str = "operator/root";
/// Longer than the longest upload.
const LIFETIME: Duration = Duration::from_secs(3600);

/// Returns a client of the Kindling at `url` that acts as the operator.
pub(super) fn connect(app: &App, url: &str) -> Result<KindlingClient, ApiError> {
    let action = "signing a certificate for a node of the previous release";
    let tls = operator_tls(app).map_err(|error| ApiError::internal(action, std::io::Error::other(error)))?;
    let no_token = None;
    KindlingClient::with_tls(url, tls, no_token).map_err(|error| ApiError::internal(action, error))
}

fn operator_tls(app: &App) -> Result<ClientConfig, Box<dyn Error + Send + Sync>> {
    let ca_file = &app.identity.files().ca;
    let ca_key = std::fs::read_to_string(ca_file.with_file_name("ca.key"))?;
    let authority = Authority::load(&std::fs::read_to_string(ca_file)?, &ca_key)?;
    // With Kindling's own names, the certificate is refused once this machine is removed.
    let names = app.identity.names();
    let request = LeafRequest {
        trust_domain: app.config.domain.clone(),
        path: OPERATOR_IDENTITY.to_owned(),
        dns: names.dns,
        ips: names.ips,
        lifetime: LIFETIME,
    };
    let leaf = authority.issue(&request, SystemTime::now())?;
    let chain = CertificateDer::pem_slice_iter(leaf.cert_pem.as_bytes()).collect::<Result<_, _>>()?;
    let key = PrivateKeyDer::from_pem_slice(leaf.key_pem.as_bytes())?;

    let mut tls = ClientConfig::clone(&app.identity.client_config());
    let certified_key = CertifiedKey::from_der(chain, key, tls.crypto_provider())?;
    tls.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(certified_key));
    // A resumed session would have Kindling's own identity.
    tls.resumption = Resumption::disabled();
    Ok(tls)
}
