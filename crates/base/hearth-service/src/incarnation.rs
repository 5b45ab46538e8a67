//! Prevents a restored cluster and its original from connecting to each other.
//!
//! Both have the same CA, so that users' clients keep working. Each restore therefore generates a random
//! [`Incarnation`], which the certificates of its processes carry as the DNS name `ID.incarnation.DOMAIN`. A
//! cluster that was never restored has no incarnation.
//!
//! Every [`crate::tls::Identity`] rejects a peer from another incarnation during the handshake, both as a
//! client and as a server. It is therefore enough if one of the two clusters runs a build with this check.

use std::fmt;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use crate::machines::PeerNames;
use crate::tls::peer_identity;

const LABEL: &str = ".incarnation.";
const RESTORE_PREFIX: &str = "restore-";
const DRILL_PREFIX: &str = "drill-";
/// Identity prefixes of the cluster's own processes and operators. Only these are checked, so users'
/// certificates stay valid after a restore.
const INTERNAL_IDENTITIES: [&str; 3] = ["service/", "node/", "operator/"];

/// Identifies one restore of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Incarnation(String);

impl Incarnation {
    /// Creates an incarnation from a random `id`. A drill is a trial restore, made while the original cluster
    /// is still in use.
    #[must_use]
    pub fn new(id: u64, is_drill: bool) -> Self {
        let prefix = if is_drill { DRILL_PREFIX } else { RESTORE_PREFIX };
        Self(format!("{prefix}{id:016x}"))
    }

    /// Parses the `Display` form.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let id = text
            .strip_prefix(RESTORE_PREFIX)
            .or_else(|| text.strip_prefix(DRILL_PREFIX))?;
        let is_hex_u64 = id.len() == 16 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_hex_u64.then(|| Self(text.to_owned()))
    }

    /// Extracts the incarnation from a certificate's names.
    #[must_use]
    pub fn of(names: &PeerNames) -> Option<Self> {
        names
            .dns
            .iter()
            .find_map(|name| Self::parse(name.split_once(LABEL)?.0))
    }

    /// Returns the DNS name that identifies this incarnation in certificates.
    #[must_use]
    pub fn dns_name(&self, domain: &str) -> String {
        format!("{self}{LABEL}{domain}")
    }

    /// Returns whether the restore is a drill, which must change nothing outside its own machines.
    #[must_use]
    pub fn is_drill(&self) -> bool {
        self.0.starts_with(DRILL_PREFIX)
    }
}

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A certificate verifier that wraps `V` and also rejects internal peers from another incarnation.
#[derive(Debug)]
pub(crate) struct IncarnationVerifier<V: ?Sized> {
    /// `None` in the original cluster.
    own: Option<Incarnation>,
    inner: Arc<V>,
}

impl<V: ?Sized> IncarnationVerifier<V> {
    pub(crate) fn new(own: &PeerNames, inner: Arc<V>) -> Arc<Self> {
        Arc::new(Self {
            own: Incarnation::of(own),
            inner,
        })
    }

    fn check(&self, peer: &CertificateDer<'_>) -> Result<(), Error> {
        let peer_incarnation = Incarnation::of(&PeerNames::of(peer));
        if peer_incarnation == self.own || !is_internal(peer) {
            return Ok(());
        }
        let peer_name = peer_incarnation.as_ref().map_or("original", |peer| &peer.0);
        let own_name = self.own.as_ref().map_or("original", |own| &own.0);
        Err(Error::General(format!(
            "the peer belongs to another incarnation of this cluster (`{peer_name}`, not `{own_name}`); a restored cluster and its original refuse each other"
        )))
    }
}

fn is_internal(peer: &CertificateDer<'_>) -> bool {
    let Some(identity) = peer_identity(peer) else {
        return false;
    };
    INTERNAL_IDENTITIES
        .iter()
        .any(|prefix| identity.path.starts_with(prefix))
}

impl<V: ServerCertVerifier + ?Sized> ServerCertVerifier for IncarnationVerifier<V> {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified = self
            .inner
            .verify_server_cert(leaf, intermediates, name, ocsp, now)?;
        self.check(leaf)?;
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, leaf, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, leaf, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

impl<V: ClientCertVerifier + ?Sized> ClientCertVerifier for IncarnationVerifier<V> {
    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.inner.verify_client_cert(leaf, intermediates, now)?;
        self.check(leaf)?;
        Ok(verified)
    }

    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, leaf, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, leaf, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use rustls::pki_types::pem::PemObject as _;

    use super::*;
    use crate::pki::{Authority, LeafRequest};

    const DOMAIN: &str = "hearth.test";

    fn certificate(
        authority: &Authority,
        path: &str,
        incarnation: Option<&Incarnation>,
    ) -> CertificateDer<'static> {
        let request = LeafRequest {
            trust_domain: DOMAIN.to_owned(),
            path: path.to_owned(),
            dns: Vec::from_iter(incarnation.map(|incarnation| incarnation.dns_name(DOMAIN))),
            ips: Vec::new(),
            lifetime: Duration::from_secs(3600),
        };
        let issued = authority.issue(&request, SystemTime::now()).unwrap();
        CertificateDer::from_pem_slice(issued.cert_pem.as_bytes()).unwrap()
    }

    #[test]
    fn only_user_certificates_are_accepted_across_incarnations() {
        let authority = Authority::create(DOMAIN, SystemTime::now()).unwrap();
        // The original cluster, two restores, and a drill with the same id as the first restore.
        let incarnations = [
            None,
            Some(Incarnation::new(1, false)),
            Some(Incarnation::new(2, false)),
            Some(Incarnation::new(1, true)),
        ];
        for own in &incarnations {
            let names = PeerNames::of(&certificate(&authority, "service/own", own.as_ref()));
            let verifier = IncarnationVerifier::new(&names, Arc::new(()));
            for peer_incarnation in &incarnations {
                let accepts = |path: &str| {
                    verifier
                        .check(&certificate(&authority, path, peer_incarnation.as_ref()))
                        .is_ok()
                };
                assert!(accepts("user/ada"));
                for path in ["service/aegis", "node/node01", "operator/root"] {
                    assert_eq!(
                        accepts(path),
                        own == peer_incarnation,
                        "{path} of {peer_incarnation:?} at {own:?}"
                    );
                }
            }
        }
    }
}
