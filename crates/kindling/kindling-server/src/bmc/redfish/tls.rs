//! Verifies a BMC's certificate by CA or by pinned fingerprint.

use std::sync::{Arc, Mutex, PoisonError};

use hearth_service::external_tls::TrustedCas;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// How a BMC's certificate is verified. This type is part of the stored record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Trust {
    /// CA certificates in PEM format. The BMC's certificate must be unexpired and issued for its address.
    Ca(String),
    /// SHA-256 of the certificate in lower-case hexadecimal. Names and dates are ignored, because they are
    /// often wrong in factory certificates.
    Fingerprint(String),
}

/// Parses CA certificates. Returns `None` if there is none, or if any is invalid.
pub(crate) fn parse_roots(pem: &str) -> Option<TrustedCas> {
    TrustedCas::from_pem(pem.as_bytes()).ok()
}

/// A certificate that failed verification.
#[derive(Debug)]
pub(crate) struct Rejection {
    pub(super) fingerprint: String,
    pub(super) reason: String,
}

#[derive(Debug)]
pub(super) struct Verifier {
    /// `None` rejects every certificate.
    trust: Option<Trust>,
    provider: Arc<CryptoProvider>,
    /// Why the last certificate was rejected. It is kept here because the TLS error has no room for it.
    rejection: Mutex<Option<Rejection>>,
}

impl Verifier {
    pub(super) fn new(trust: Option<Trust>) -> Arc<Self> {
        Arc::new(Self {
            trust,
            provider: Arc::new(rustls::crypto::aws_lc_rs::default_provider()),
            rejection: Mutex::default(),
        })
    }

    pub(super) fn client_config(self: &Arc<Self>) -> Result<ClientConfig, Error> {
        Ok(ClientConfig::builder_with_provider(self.provider.clone())
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(self.clone())
            .with_no_client_auth())
    }

    /// Takes the reason why the last handshake failed, if the certificate was the cause.
    pub(super) fn take_rejection(&self) -> Option<Rejection> {
        self.rejection
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take()
    }
}

fn verify_chain(
    pem: &str,
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    name: &ServerName<'_>,
    now: UnixTime,
) -> Result<(), Error> {
    let roots = parse_roots(pem).ok_or(CertificateError::UnknownIssuer)?;
    roots.verify(leaf, intermediates, name, now)
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let fingerprint = hex::encode(Sha256::digest(leaf));
        let reason = match &self.trust {
            None => "no CA certificate or fingerprint was given".to_owned(),
            Some(Trust::Fingerprint(pinned)) if *pinned == fingerprint => {
                return Ok(ServerCertVerified::assertion());
            }
            Some(Trust::Fingerprint(_)) => "it does not match the pinned fingerprint".to_owned(),
            Some(Trust::Ca(pem)) => match verify_chain(pem, leaf, intermediates, name, now) {
                Ok(()) => return Ok(ServerCertVerified::assertion()),
                Err(error) => error.to_string(),
            },
        };
        *self.rejection.lock().unwrap_or_else(PoisonError::into_inner) =
            Some(Rejection { fingerprint, reason });
        Err(CertificateError::ApplicationVerificationFailure.into())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(
            message,
            cert,
            signed,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(
            message,
            cert,
            signed,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use hearth_service::pki::{Authority, LeafRequest};
    use rustls::pki_types::pem::PemObject;

    use super::*;

    #[test]
    fn a_certificate_must_match_the_pin_or_pass_ca_name_and_date_checks() {
        let now = SystemTime::now();
        let authority = Authority::create("example", now).unwrap();
        let foreign = Authority::create("example", now).unwrap();
        let request = LeafRequest {
            trust_domain: "example".into(),
            path: "bmc".into(),
            dns: vec!["bmc7.example".into()],
            ips: Vec::new(),
            lifetime: Duration::from_secs(3600),
        };
        let issued = authority.issue(&request, now).unwrap();
        let leaf = CertificateDer::from_pem_slice(issued.cert_pem.as_bytes()).unwrap();
        let accepts = |trust: Option<Trust>, name: &'static str, after_s: u64| {
            let name = ServerName::try_from(name).unwrap();
            let time = UnixTime::since_unix_epoch(Duration::from_secs(UnixTime::now().as_secs() + after_s));
            Verifier::new(trust)
                .verify_server_cert(&leaf, &[], &name, &[], time)
                .is_ok()
        };
        let ca = |authority: &Authority| Some(Trust::Ca(authority.cert_pem().to_owned()));
        let pin = |bytes: &[u8]| Some(Trust::Fingerprint(hex::encode(Sha256::digest(bytes))));

        let name = "bmc7.example";
        let wrong_name = "bmc8.example";
        let at_once = 0;
        let after_expiry = 7200;
        assert!(accepts(ca(&authority), name, at_once));
        assert!(!accepts(ca(&authority), wrong_name, at_once));
        assert!(!accepts(ca(&authority), name, after_expiry));
        assert!(!accepts(ca(&foreign), name, at_once));
        assert!(!accepts(Some(Trust::Ca(String::new())), name, at_once));
        assert!(accepts(pin(leaf.as_ref()), wrong_name, after_expiry));
        assert!(!accepts(pin(b"another certificate"), name, at_once));
        assert!(!accepts(None, name, at_once));
    }
}
