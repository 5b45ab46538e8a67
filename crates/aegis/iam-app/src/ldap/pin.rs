//! Certificate pinning, for directories whose certificate cannot be verified against a CA. For example,
//! Samba's self-generated certificate has no subject alternative name.

use std::sync::{Arc, OnceLock};

use aws_lc_rs::digest::{SHA256, digest};
use hearth_service::error::ApiError;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};

use crate::errors::invalid;

/// Parses a SHA-256 fingerprint into lower-case hex. Also accepts the output of `openssl x509 -fingerprint
/// -sha256`.
pub(super) fn parse_fingerprint(text: &str) -> Result<String, ApiError> {
    // OpenSSL prints `sha256 Fingerprint=AB:CD:...`.
    let value = text.rsplit('=').next().unwrap_or_default().trim().to_lowercase();
    let digits = value.trim_start_matches("sha256:").replace([':', ' '], "");
    if hex::decode(&digits).is_ok_and(|bytes| bytes.len() == 32) {
        return Ok(digits);
    }
    Err(invalid(format!("`{text:.100}` is not a SHA-256 fingerprint"))
        .hint("`openssl x509 -in FILE -noout -fingerprint -sha256` prints it"))
}

/// A TLS verifier that accepts only certificates with one of the given fingerprints.
#[derive(Debug)]
pub(super) struct PinnedCertVerifier {
    accepted: Vec<String>,
    algorithms: WebPkiSupportedAlgorithms,
    /// The fingerprint of the certificate that the server presented.
    pub(super) server_fingerprint: OnceLock<String>,
}

impl PinnedCertVerifier {
    pub(super) fn new(accepted: &[String]) -> Arc<Self> {
        Arc::new(Self {
            accepted: accepted.to_vec(),
            algorithms: rustls::crypto::aws_lc_rs::default_provider().signature_verification_algorithms,
            server_fingerprint: OnceLock::new(),
        })
    }

    pub(super) fn config(self: Arc<Self>) -> ClientConfig {
        ClientConfig::builder()
            .dangerous()
            .with_custom_certificate_verifier(self)
            .with_no_client_auth()
    }
}

impl ServerCertVerifier for PinnedCertVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let fingerprint = hex::encode(digest(&SHA256, certificate));
        self.server_fingerprint.get_or_init(|| fingerprint.clone());
        if self.accepted.contains(&fingerprint) {
            return Ok(ServerCertVerified::assertion());
        }
        Err(Error::General(format!(
            "the certificate {fingerprint} is not pinned"
        )))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_pinned_certificate_is_accepted() {
        let certificate = CertificateDer::from(b"certificate".to_vec());
        let name = ServerName::try_from("ldap.test").unwrap();
        let fingerprint = hex::encode(digest(&SHA256, b"certificate"));
        let other = hex::encode(digest(&SHA256, b"other"));
        for (pinned, is_accepted) in [
            (Vec::new(), false),
            (vec![other.clone()], false),
            (vec![other, fingerprint], true),
        ] {
            let verified = PinnedCertVerifier::new(&pinned).verify_server_cert(
                &certificate,
                &[],
                &name,
                &[],
                UnixTime::now(),
            );
            assert_eq!(verified.is_ok(), is_accepted, "{pinned:?}");
        }
    }
}
