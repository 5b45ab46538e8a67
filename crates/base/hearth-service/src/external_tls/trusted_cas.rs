//! Verifies a server against the CA certificates that a user has given. Every outgoing connection that takes
//! such certificates uses [`TrustedCas`].

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WantsClientCert, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use super::chain::{self, Usage};

/// Why CA certificates cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    #[error("there is no certificate in PEM format")]
    Empty,
    #[error("the PEM is malformed ({0})")]
    Pem(pem::Error),
    #[error(transparent)]
    Certificate(#[from] Error),
}

/// Trusts a server whose certificate is one of the given certificates, or chains to one. In both cases the
/// certificate must be valid now and for the server's name.
#[derive(Debug)]
pub struct TrustedCas {
    pub(super) certs: Vec<CertificateDer<'static>>,
    pub(super) store: Arc<RootCertStore>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl TrustedCas {
    /// Fails if a certificate is invalid.
    pub fn new(certs: Vec<CertificateDer<'static>>) -> Result<Self, Error> {
        let mut store = RootCertStore::empty();
        for cert in &certs {
            store.add(cert.clone())?;
        }
        Ok(Self {
            certs,
            store: Arc::new(store),
            algorithms: default_provider().signature_verification_algorithms,
        })
    }

    /// Fails if `text` has no certificate, or an invalid one.
    pub fn from_pem(text: &[u8]) -> Result<Self, CaError> {
        let certs: Vec<_> = CertificateDer::pem_slice_iter(text)
            .collect::<Result<_, _>>()
            .map_err(CaError::Pem)?;
        if certs.is_empty() {
            return Err(CaError::Empty);
        }
        Ok(Self::new(certs)?)
    }

    /// Starts a client configuration that trusts only these certificates.
    pub fn into_builder(self) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, Error> {
        // `dangerous` is needed only to replace rustls's verifier with this one.
        Ok(ClientConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(self)))
    }

    /// Verifies a server's certificate. The caller's handshake must prove that the server has its key.
    pub fn verify(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let parsed = ParsedCertificate::try_from(der)?;
        let by_webpki = verify_server_cert_signed_by_trust_anchor(
            &parsed,
            &self.store,
            intermediates,
            now,
            self.algorithms.all,
        );
        if let Err(error) = by_webpki {
            let leaf = chain::parse(der)?;
            let is_given = self.certs.iter().any(|cert| cert[..] == der[..]);
            if !is_given && !chain::is_unsupported_by_webpki(&leaf) {
                return Err(error);
            }
            chain::verify(&leaf, intermediates, &self.certs, Usage::Server, now)?;
        }
        verify_server_name(&parsed, name)
    }
}

/// Builds a configuration without a client certificate that trusts only the certificates in `ca_pem`.
pub fn client_config_trusting(ca_pem: &[u8]) -> Result<ClientConfig, CaError> {
    Ok(TrustedCas::from_pem(ca_pem)?
        .into_builder()?
        .with_no_client_auth())
}

impl ServerCertVerifier for TrustedCas {
    fn verify_server_cert(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(der, intermediates, name, now)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::io::{self, Read, Write};
    use std::net::TcpListener;

    use rcgen::{BasicConstraints, Certificate, CertificateParams, IsCa, KeyPair, date_time_ymd};
    use rustls::pki_types::PrivateKeyDer;
    use rustls::sign::{CertifiedKey, SingleCertAndKey};
    use rustls::{ServerConfig, ServerConnection, StreamOwned, SupportedProtocolVersion};

    use super::*;
    use crate::http_client;
    use crate::tasks::chain as describe;

    /// Makes a certificate as `openssl req -x509` does: self-signed, and marked as a CA.
    fn self_signed(name: &str, last_year: i32, key: &KeyPair) -> Certificate {
        let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_after = date_time_ymd(last_year, 1, 1);
        params.self_signed(key).unwrap()
    }

    /// Requests a page from a server that presents `cert` and signs with `key`.
    async fn get(
        ca: &Certificate,
        cert: &Certificate,
        key: &KeyPair,
        version: &'static SupportedProtocolVersion,
    ) -> Result<(), String> {
        let provider = Arc::new(default_provider());
        let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
        let key = provider.key_provider.load_private_key(key).unwrap();
        let certified = SingleCertAndKey::from(CertifiedKey::new(vec![cert.der().clone()], key));
        let config = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[version])
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(certified));
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("https://{}/", listener.local_addr().unwrap());
        std::thread::spawn(move || -> io::Result<()> {
            let connection = ServerConnection::new(Arc::new(config)).unwrap();
            let mut stream = StreamOwned::new(connection, listener.accept()?.0);
            stream.read_exact(&mut [0; 4])?;
            stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n")?;
            stream.read_to_end(&mut Vec::new()).map(drop)
        });
        let tls = client_config_trusting(ca.pem().as_bytes()).unwrap();
        let client = http_client::direct_with_tls(&tls).build().unwrap();
        client
            .get(url)
            .send()
            .await
            .map(drop)
            .map_err(|error| describe(&error))
    }

    #[tokio::test]
    async fn a_given_certificate_is_trusted_only_with_its_name_dates_and_key() {
        let key = KeyPair::generate().unwrap();
        let other_key = KeyPair::generate().unwrap();
        let own = self_signed("127.0.0.1", 2999, &key);
        let misnamed = self_signed("other.test", 2999, &key);
        let expired = self_signed("127.0.0.1", 2001, &key);
        let stranger = self_signed("127.0.0.1", 2999, &other_key);
        for &version in rustls::ALL_VERSIONS {
            assert_eq!(get(&own, &own, &key, version).await, Ok(()));
            for (ca, cert, signing_key, reason) in [
                (&misnamed, &misnamed, &key, "not valid for name"),
                (&expired, &expired, &key, "Expired"),
                (&own, &stranger, &other_key, "UnknownIssuer"),
                (&own, &own, &other_key, "BadSignature"),
            ] {
                let error = get(ca, cert, signing_key, version).await.unwrap_err();
                assert!(error.contains(reason), "{reason}: {error}");
            }
        }
    }
}
