//! Verifies a peer's certificate according to [`TlsSettings`].
//!
//! webpki verifies most certificates. [`chain`] verifies those that webpki rejects by policy, such as X.509
//! version 1.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use x509_parser::prelude::X509Certificate;

use super::chain::{self, Usage};
use super::{ExternalTlsError, TlsSettings, TrustedCas, file_error, read_certificates, read_revoked};
use crate::tls::{common_name_of, server_name};

#[derive(Debug)]
pub(super) struct Verifier {
    /// If `None`, clients are not asked for a certificate and servers are not verified.
    trust: Option<TrustedRoots>,
    revoked_serials: Vec<Vec<u8>>,
    settings: TlsSettings,
    algorithms: WebPkiSupportedAlgorithms,
}

#[derive(Debug)]
struct TrustedRoots {
    cas: TrustedCas,
    client_verifier: Arc<dyn ClientCertVerifier>,
}

impl TrustedRoots {
    fn load(path: &std::path::Path, provider: &Arc<CryptoProvider>) -> Result<Self, ExternalTlsError> {
        let cas = TrustedCas::new(read_certificates(path)?).map_err(|error| file_error(path, error))?;
        let client_verifier =
            WebPkiClientVerifier::builder_with_provider(cas.store.clone(), provider.clone())
                .build()
                .map_err(|error| file_error(path, error))?;
        Ok(Self { cas, client_verifier })
    }
}

impl Verifier {
    pub(super) fn load(
        settings: &TlsSettings,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Self, ExternalTlsError> {
        let trust = match &settings.ca {
            Some(path) => Some(TrustedRoots::load(path, provider)?),
            None => None,
        };
        let revoked_serials = match &settings.crl {
            Some(path) => read_revoked(path)?,
            None => Vec::new(),
        };
        Ok(Self {
            trust,
            revoked_serials,
            settings: settings.clone(),
            algorithms: provider.signature_verification_algorithms,
        })
    }

    fn check_revocation(
        &self,
        leaf: &X509Certificate<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<(), Error> {
        let intermediates: Vec<_> = intermediates
            .iter()
            .filter_map(|cert| chain::parse(cert).ok())
            .collect();
        let is_revoked =
            |cert: &X509Certificate<'_>| self.revoked_serials.contains(&cert.serial.to_bytes_be());
        if is_revoked(leaf) || intermediates.iter().any(is_revoked) {
            return Err(CertificateError::Revoked.into());
        }
        Ok(())
    }

    /// Checks a client's certificate against both allow-lists. An empty list allows every client.
    fn check_allowed(&self, der: &CertificateDer<'_>, leaf: &X509Certificate<'_>) -> Result<(), Error> {
        let allowed_names = &self.settings.allowed_common_names;
        let allowed_hosts = &self.settings.allowed_hosts;
        let name = common_name_of(leaf.subject());
        if !allowed_names.is_empty() && !allowed_names.contains(&name) {
            return Err(Error::General(format!("the common name {name:?} is not allowed")));
        }
        if !allowed_hosts.is_empty() && !allowed_hosts.iter().any(|host| is_valid_for_host(der, host)) {
            return Err(Error::General(format!(
                "the certificate of {name:?} names no allowed host"
            )));
        }
        Ok(())
    }

    /// Verifies a TLS 1.2 handshake signature. rustls's own check cannot be used, because it parses the
    /// certificate with webpki, which rejects version 1.
    fn check_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let cert = chain::parse(cert)?;
        let key = &cert.public_key().subject_public_key.data;
        // One TLS 1.2 scheme can stand for several algorithms, because it does not name the ECDSA curve.
        let algorithms = self
            .algorithms
            .mapping
            .iter()
            .filter(|(scheme, _)| *scheme == signature.scheme)
            .flat_map(|(_, algorithms)| algorithms.iter());
        for algorithm in algorithms {
            let result = algorithm.verify_signature(key, message, signature.signature());
            if result.is_ok() {
                return Ok(HandshakeSignatureValid::assertion());
            }
        }
        Err(CertificateError::BadSignature.into())
    }

    fn check_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let cert = chain::parse(cert)?;
        verify_tls13_signature_with_raw_key(
            message,
            &cert.public_key().raw.into(),
            signature,
            &self.algorithms,
        )
    }
}

fn is_valid_for_host(der: &CertificateDer<'_>, host: &str) -> bool {
    let Ok(cert) = ParsedCertificate::try_from(der) else {
        return false;
    };
    server_name(host).is_some_and(|name| verify_server_name(&cert, &name).is_ok())
}

impl ClientCertVerifier for Verifier {
    fn offer_client_auth(&self) -> bool {
        self.trust.is_some()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.trust
            .as_ref()
            .map_or(&[], |trust| trust.client_verifier.root_hint_subjects())
    }

    fn verify_client_cert(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let trust = self.trust.as_ref().ok_or(CertificateError::UnknownIssuer)?;
        let leaf = chain::parse(der)?;
        if chain::is_unsupported_by_webpki(&leaf) {
            chain::verify(&leaf, intermediates, &trust.cas.certs, Usage::Client, now)?;
        } else {
            trust
                .client_verifier
                .verify_client_cert(der, intermediates, now)?;
        }
        self.check_revocation(&leaf, intermediates)?;
        self.check_allowed(der, &leaf)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check_tls12_signature(message, cert, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check_tls13_signature(message, cert, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(trust) = &self.trust else {
            return Ok(ServerCertVerified::assertion());
        };
        trust.cas.verify(der, intermediates, name, now)?;
        self.check_revocation(&chain::parse(der)?, intermediates)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check_tls12_signature(message, cert, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check_tls13_signature(message, cert, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod guard_tests;
