//! Trust bootstrap: how a new machine gets the cluster's CA certificate. It downloads the certificate without
//! verifying the server and without sending any secret, and accepts it only if its hash matches the one in
//! the join token.

use std::sync::Arc;

use hearth_service::error::{ErrorDetail, ErrorKind};
use hearth_service::rest::RestError;
use hearth_service::tls::TlsError;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, SignatureScheme};
use sha2::{Digest, Sha256};

use crate::rest::KindlingClient;

/// Downloads the CA certificate (PEM) from `url` and checks it against the SHA-256 `hash` from a join token.
///
/// # Errors
/// [`RestError::Refused`] if the hash differs: either another server is listening at `url`, or the token
/// belongs to another cluster.
pub async fn fetch_ca_certificate(url: &str, hash: &[u8; 32]) -> Result<String, RestError> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let tls = rustls::ClientConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .map_err(TlsError::Setup)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptAnyCertificate(provider)))
        .with_no_client_auth();
    let pem = KindlingClient::with_tls(url, tls, None)?.authority().await?;
    let is_pinned = pinned_der(&pem).is_some_and(|der| Sha256::digest(der).as_slice() == hash);
    if !is_pinned {
        return Err(wrong_cluster_error());
    }
    Ok(pem)
}

/// Returns the bytes whose hash a join token pins: the concatenated DER of all certificates in `pem`. All are
/// included because all will be trusted. Returns `None` if the PEM is malformed.
#[must_use]
pub fn pinned_der(pem: &str) -> Option<Vec<u8>> {
    let mut all_der = Vec::new();
    for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        let der = certificate.ok()?;
        all_der.extend_from_slice(&der);
    }
    Some(all_der)
}

fn wrong_cluster_error() -> RestError {
    RestError::Refused(ErrorDetail {
        kind: ErrorKind::Unauthenticated,
        reason: None,
        message: "the server does not belong to the cluster that issued the token".to_owned(),
        hint: Some("check the address, and that you copied the whole token".to_owned()),
        request_id: None,
    })
}

/// A verifier that accepts any server certificate. The caller verifies the response by its hash instead.
#[derive(Debug)]
struct AcceptAnyCertificate(Arc<CryptoProvider>);

impl ServerCertVerifier for AcceptAnyCertificate {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, signed, &self.0.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, signed, &self.0.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use hearth_service::pki::Authority;

    use super::*;

    #[test]
    fn an_appended_ca_certificate_changes_the_hash() {
        let [cluster_ca, other_ca] =
            [(); 2].map(|()| Authority::create("hearth.test", std::time::SystemTime::now()).unwrap());
        let der = CertificateDer::from_pem_slice(cluster_ca.cert_pem().as_bytes()).unwrap();
        assert_eq!(pinned_der(cluster_ca.cert_pem()).unwrap(), *der);
        assert_ne!(
            pinned_der(&[cluster_ca.cert_pem(), other_ca.cert_pem()].concat()).unwrap(),
            *der
        );
    }
}
