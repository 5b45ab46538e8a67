//! Verifies a peer's certificate according to [`TlsSettings`].

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
};
use x509_parser::prelude::X509Certificate;

use super::chain::{self, Usage};
use super::{ExternalTlsError, TlsSettings, read_certificates, read_revoked, unusable};
use crate::tls::{name_of, server_name};

#[derive(Debug)]
pub(super) struct Verifier {
    /// If `None`, clients are not asked for a certificate and servers are not verified.
    trust: Option<Trust>,
    revoked_serials: Vec<Vec<u8>>,
    settings: TlsSettings,
    algorithms: WebPkiSupportedAlgorithms,
}

#[derive(Debug)]
struct Trust {
    certs: Vec<CertificateDer<'static>>,
    store: Arc<RootCertStore>,
    clients: Arc<dyn ClientCertVerifier>,
}

impl Trust {
    fn load(path: &std::path::Path, provider: &Arc<CryptoProvider>) -> Result<Self, ExternalTlsError> {
        let certs = read_certificates(path)?;
        let mut store = RootCertStore::empty();
        for cert in &certs {
            store.add(cert.clone()).map_err(|error| unusable(path, error))?;
        }
        let store = Arc::new(store);
        let clients = WebPkiClientVerifier::builder_with_provider(store.clone(), provider.clone())
            .build()
            .map_err(|error| unusable(path, error))?;
        Ok(Self {
            certs,
            store,
            clients,
        })
    }
}

impl Verifier {
    pub(super) fn load(
        settings: &TlsSettings,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Self, ExternalTlsError> {
        let trust = settings.ca.as_deref().map(|path| Trust::load(path, provider));
        let revoked = settings.crl.as_deref().map(read_revoked);
        Ok(Self {
            trust: trust.transpose()?,
            revoked_serials: revoked.transpose()?.unwrap_or_default(),
            settings: settings.clone(),
            algorithms: provider.signature_verification_algorithms,
        })
    }

    fn check_revocation(&self, leaf: &X509Certificate<'_>, rest: &[CertificateDer<'_>]) -> Result<(), Error> {
        let rest: Vec<_> = rest.iter().filter_map(|cert| chain::parse(cert).ok()).collect();
        let is_revoked =
            |cert: &X509Certificate<'_>| self.revoked_serials.contains(&cert.serial.to_bytes_be());
        if is_revoked(leaf) || rest.iter().any(is_revoked) {
            return Err(CertificateError::Revoked.into());
        }
        Ok(())
    }

    fn check_allowed(&self, der: &CertificateDer<'_>, leaf: &X509Certificate<'_>) -> Result<(), Error> {
        let names = &self.settings.allowed_common_names;
        let hosts = &self.settings.allowed_hosts;
        let name = name_of(leaf.subject());
        if !names.is_empty() && !names.contains(&name) {
            return Err(Error::General(format!("the common name {name:?} is not allowed")));
        }
        let is_for = |host: &String| {
            let parsed = ParsedCertificate::try_from(der).ok();
            let both = parsed.zip(server_name(host));
            both.is_some_and(|(cert, host)| verify_server_name(&cert, &host).is_ok())
        };
        if !hosts.is_empty() && !hosts.iter().any(is_for) {
            return Err(Error::General(format!(
                "the certificate of {name:?} names no allowed host"
            )));
        }
        Ok(())
    }

    /// Verifies a TLS 1.2 handshake signature. rustls's own check cannot be used, because it parses the
    /// certificate with webpki, which rejects version 1.
    fn tls12(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let cert = chain::parse(cert)?;
        let key = &cert.public_key().subject_public_key.data;
        let of_scheme = self
            .algorithms
            .mapping
            .iter()
            .filter(|(scheme, _)| *scheme == signed.scheme);
        of_scheme
            .flat_map(|(_, algorithms)| algorithms.iter())
            .any(|algorithm| {
                algorithm
                    .verify_signature(key, message, signed.signature())
                    .is_ok()
            })
            .then(HandshakeSignatureValid::assertion)
            .ok_or_else(|| CertificateError::BadSignature.into())
    }

    fn tls13(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let cert = chain::parse(cert)?;
        verify_tls13_signature_with_raw_key(message, &cert.public_key().raw.into(), signed, &self.algorithms)
    }
}

impl ClientCertVerifier for Verifier {
    fn offer_client_auth(&self) -> bool {
        self.trust.is_some()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.trust
            .as_ref()
            .map_or(&[], |trust| trust.clients.root_hint_subjects())
    }

    fn verify_client_cert(
        &self,
        der: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let trust = self.trust.as_ref().ok_or(CertificateError::UnknownIssuer)?;
        let leaf = chain::parse(der)?;
        if chain::is_unusual(&leaf) {
            chain::verify(&leaf, rest, &trust.certs, Usage::Client, now)?;
        } else {
            trust.clients.verify_client_cert(der, rest, now)?;
        }
        self.check_revocation(&leaf, rest)?;
        self.check_allowed(der, &leaf)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.tls12(message, cert, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.tls13(message, cert, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        der: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(trust) = &self.trust else {
            return Ok(ServerCertVerified::assertion());
        };
        let leaf = chain::parse(der)?;
        let parsed = ParsedCertificate::try_from(der)?;
        if chain::is_unusual(&leaf) {
            chain::verify(&leaf, rest, &trust.certs, Usage::Server, now)?;
        } else {
            verify_server_cert_signed_by_trust_anchor(&parsed, &trust.store, rest, now, self.algorithms.all)?;
        }
        verify_server_name(&parsed, name)?;
        self.check_revocation(&leaf, rest)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.tls12(message, cert, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.tls13(message, cert, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod guard_tests;
