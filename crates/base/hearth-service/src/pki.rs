//! The cluster's certificate authority, which creates the root certificate and signs leaf certificates.
//!
//! Identities are SPIFFE-style URIs (SPIFFE-ID specification, section 2): `spiffe://TRUST-DOMAIN/PATH` in the
//! subject alternative names, for example `spiffe://hearth.internal/service/aegis`.
//!
//! A *cross-certificate* is a CA's name and key, signed by the CA that it replaces. A CA's *chain* is its own
//! cross-certificate, followed by those of its predecessors. Servers send the chain after their certificate,
//! so a client that trusts only an earlier CA can still verify them. No chain leads the other way: whoever
//! trusts only the new CA accepts nothing from an earlier one.

use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, SystemTime};

use hearth_disk::durable;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData as _, SanType,
    SerialNumber,
};
use time::OffsetDateTime;
use x509_parser::pem::parse_x509_pem;

/// The lifetime of a root certificate: ten years.
pub const ROOT_LIFETIME: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// The default lifetime of a leaf certificate: thirty days. Services renew theirs after two thirds of it.
pub const LEAF_LIFETIME: Duration = Duration::from_secs(30 * 24 * 3600);
/// Certificates are backdated by this much, for peers whose clocks are behind.
const CLOCK_SKEW_MARGIN: Duration = Duration::from_secs(300);
/// The maximum number of cross-certificates in a chain, and therefore the path length of a root.
const MAX_CHAIN_LENGTH: u8 = 4;
const PEM_BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const PEM_END: &str = "-----END CERTIFICATE-----";

/// An error in creating or reading a certificate.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    /// An `rcgen` operation failed.
    #[error("cannot {action}")]
    Certificate {
        /// The failed operation.
        action: &'static str,
        source: rcgen::Error,
    },
    /// The private key belongs to a different CA.
    #[error("the CA's key matches none of its certificates")]
    ForeignKey,
    /// A name that is not allowed in a certificate.
    #[error("`{0}` is not allowed in a certificate")]
    Name(String),
    /// The system time is outside the range that certificates can express.
    #[error("the clock is outside the years that certificates can express; set the date of this machine")]
    Clock,
    /// A file could not be written.
    #[error("cannot write `{path}`")]
    Write { path: String, source: std::io::Error },
}

/// A certificate authority with its private key.
#[derive(Clone, Debug)]
pub struct Authority {
    name: String,
    cert_pem: String,
    key_pem: String,
    /// Empty for a cluster's first CA.
    chain_pem: String,
}

/// The contents of a leaf certificate to issue.
#[derive(Clone, Debug)]
pub struct LeafRequest {
    /// The trust domain, for example `hearth.internal`.
    pub trust_domain: String,
    /// The path of the identity, for example `service/aegis`.
    pub path: String,
    /// DNS names to include as subject alternative names.
    pub dns: Vec<String>,
    /// IP addresses to include as subject alternative names.
    pub ips: Vec<IpAddr>,
    pub lifetime: Duration,
}

/// A new leaf certificate and its private key, both in PEM format.
#[derive(Clone, Debug)]
pub struct IssuedLeaf {
    /// The certificate. [`Authority::issue`] appends the CA's chain.
    pub cert_pem: String,
    /// The private key (PKCS#8).
    pub key_pem: String,
}

fn rcgen_error(action: &'static str) -> impl FnOnce(rcgen::Error) -> PkiError {
    move |source| PkiError::Certificate { action, source }
}

fn set_validity(params: &mut CertificateParams, now: SystemTime, lifetime: Duration) -> Result<(), PkiError> {
    let not_before = now.checked_sub(CLOCK_SKEW_MARGIN).ok_or(PkiError::Clock)?;
    let not_after = now.checked_add(lifetime).ok_or(PkiError::Clock)?;
    params.not_before = OffsetDateTime::from(not_before);
    params.not_after = OffsetDateTime::from(not_after);
    Ok(())
}

fn subject(common_name: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::OrganizationName, "Hearth");
    name.push(DnType::CommonName, common_name);
    name
}

fn new_serial() -> SerialNumber {
    SerialNumber::from_slice(uuid::Uuid::now_v7().as_bytes())
}

/// Returns the contents of a CA's certificate. `path_length` is the number of CAs that may follow it.
fn ca_params(name: &str, path_length: u8, now: SystemTime) -> Result<CertificateParams, PkiError> {
    let mut params = CertificateParams::default();
    params.distinguished_name = subject(name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(path_length));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.serial_number = Some(new_serial());
    set_validity(&mut params, now, ROOT_LIFETIME)?;
    Ok(params)
}

impl Authority {
    /// Creates a root certificate for a trust domain, with a new ECDSA P-256 key.
    pub fn create(trust_domain: &str, now: SystemTime) -> Result<Self, PkiError> {
        let key = KeyPair::generate().map_err(rcgen_error("make a key"))?;
        // The name has a random suffix, because two roots are trusted during a rotation and a leaf identifies
        // its root by name. The low 32 bits of a version 7 UUID are random.
        let suffix = uuid::Uuid::now_v7().as_u128() as u32;
        let name = format!("{trust_domain} root {suffix:08x}");
        let params = ca_params(&name, MAX_CHAIN_LENGTH, now)?;
        let cert = params.self_signed(&key).map_err(rcgen_error("sign the root"))?;
        Ok(Self {
            name,
            cert_pem: cert.pem(),
            key_pem: key.serialize_pem(),
            chain_pem: String::new(),
        })
    }

    /// Creates the root that is to replace this one, and cross-certifies it.
    pub fn create_successor(&self, trust_domain: &str, now: SystemTime) -> Result<Self, PkiError> {
        let next = Self::create(trust_domain, now)?;
        let max_inherited = MAX_CHAIN_LENGTH - 1;
        let mut params = ca_params(&next.name, max_inherited, now)?;
        params.use_authority_key_identifier_extension = true;
        let cross_certificate = params
            .signed_by(&next.key()?, &self.issuer()?)
            .map_err(rcgen_error("sign the cross-certificate"))?;

        let mut chain_pem = cross_certificate.pem();
        let inherited = self.chain_pem.split_inclusive(PEM_END).map(str::trim);
        for certificate in inherited.filter(|pem| !pem.is_empty()).take(max_inherited.into()) {
            chain_pem.push_str(certificate);
            chain_pem.push('\n');
        }
        Ok(next.with_chain(&chain_pem))
    }

    /// Returns the same authority with this chain, in PEM format.
    #[must_use]
    pub fn with_chain(self, chain_pem: &str) -> Self {
        Self {
            chain_pem: chain_pem.to_owned(),
            ..self
        }
    }

    /// Loads an authority from the bundle of trusted certificates and its private key, both in PEM format.
    /// The key may be followed by the chain, as in [`Self::key_file`].
    ///
    /// # Errors
    /// Fails if the key is malformed, or no certificate in the bundle matches it.
    pub fn load(trusted_pem: &str, key_file: &str) -> Result<Self, PkiError> {
        let chain_start = key_file.find(PEM_BEGIN).unwrap_or(key_file.len());
        let (key_pem, chain_pem) = key_file.split_at(chain_start);
        let key = KeyPair::from_pem(key_pem).map_err(rcgen_error("read the authority's key"))?;
        trusted_pem
            .split_inclusive(PEM_END)
            .find_map(|cert_pem| Self::if_key_matches(cert_pem, &key, key_pem))
            .map(|authority| authority.with_chain(chain_pem))
            .ok_or(PkiError::ForeignKey)
    }

    /// Returns the authority if `cert_pem` is a well-formed certificate for `key`.
    fn if_key_matches(cert_pem: &str, key: &KeyPair, key_pem: &str) -> Option<Self> {
        let (_, pem) = parse_x509_pem(cert_pem.as_bytes()).ok()?;
        let cert = pem.parse_x509().ok()?;
        if cert.public_key().subject_public_key.as_ref() != key.der_bytes() {
            return None;
        }
        Some(Self {
            name: crate::tls::common_name_of(cert.subject()),
            cert_pem: format!("{}\n", cert_pem.trim()),
            key_pem: key_pem.to_owned(),
            chain_pem: String::new(),
        })
    }

    /// Returns the common name of the root certificate.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the root certificate in PEM format.
    #[must_use]
    pub fn cert_pem(&self) -> &str {
        &self.cert_pem
    }

    /// Returns the root's private key in PEM format (PKCS#8). Anyone who holds it can impersonate any
    /// identity in the cluster.
    #[must_use]
    pub fn key_pem(&self) -> &str {
        &self.key_pem
    }

    /// Returns the cross-certificates in PEM format, newest first.
    #[must_use]
    pub fn chain_pem(&self) -> &str {
        &self.chain_pem
    }

    /// Returns the contents of a node's `ca.key`: the private key, followed by the chain. In one file, they
    /// are replaced, copied and backed up together. Earlier releases read only the key.
    #[must_use]
    pub fn key_file(&self) -> String {
        format!("{}{}", self.key_pem, self.chain_pem)
    }

    fn key(&self) -> Result<KeyPair, PkiError> {
        KeyPair::from_pem(&self.key_pem).map_err(rcgen_error("read the authority's key"))
    }

    fn issuer(&self) -> Result<Issuer<'static, KeyPair>, PkiError> {
        let key = self.key()?;
        Issuer::from_ca_cert_pem(&self.cert_pem, key).map_err(rcgen_error("read the authority's certificate"))
    }

    /// Generates a key and issues a leaf certificate for it.
    ///
    /// # Errors
    /// Fails if a name is not allowed in a certificate.
    pub fn issue(&self, request: &LeafRequest, now: SystemTime) -> Result<IssuedLeaf, PkiError> {
        let key = KeyPair::generate().map_err(rcgen_error("make a key"))?;
        let params = leaf_params(request, now)?;
        let cert = params
            .signed_by(&key, &self.issuer()?)
            .map_err(rcgen_error("sign the certificate"))?;
        Ok(IssuedLeaf {
            cert_pem: cert.pem() + &self.chain_pem,
            key_pem: key.serialize_pem(),
        })
    }

    /// Generates a key and issues an etcd-style client certificate, which has a common name and no SPIFFE
    /// identity. Only the client port of Chainfire, the etcd-compatible store, accepts such a certificate. It
    /// treats the common name as the etcd user.
    pub fn issue_named(
        &self,
        common_name: &str,
        lifetime: Duration,
        now: SystemTime,
    ) -> Result<IssuedLeaf, PkiError> {
        let key = KeyPair::generate().map_err(rcgen_error("make a key"))?;
        let mut params = CertificateParams::default();
        params.distinguished_name = subject(common_name);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.serial_number = Some(new_serial());
        set_validity(&mut params, now, lifetime)?;
        let cert = params
            .signed_by(&key, &self.issuer()?)
            .map_err(rcgen_error("sign the certificate"))?;
        Ok(IssuedLeaf {
            cert_pem: cert.pem(),
            key_pem: key.serialize_pem(),
        })
    }

    /// Issues a leaf certificate for the key in a certificate signing request (PKCS#10, PEM). Only the key is
    /// taken from the CSR; the names come from `request`. The certificate is followed by the chain.
    ///
    /// # Errors
    /// Fails if the CSR is malformed or its signature is invalid.
    pub fn sign_csr(
        &self,
        csr_pem: &str,
        request: &LeafRequest,
        now: SystemTime,
    ) -> Result<String, PkiError> {
        let mut csr = CertificateSigningRequestParams::from_pem(csr_pem)
            .map_err(rcgen_error("read the signing request"))?;
        csr.params = leaf_params(request, now)?;
        let cert = csr
            .signed_by(&self.issuer()?)
            .map_err(rcgen_error("sign the certificate"))?;
        Ok(cert.pem() + &self.chain_pem)
    }
}

fn leaf_params(request: &LeafRequest, now: SystemTime) -> Result<CertificateParams, PkiError> {
    let uri = format!("spiffe://{}/{}", request.trust_domain, request.path);
    let mut params = CertificateParams::default();
    params.distinguished_name = subject(&request.path);
    let to_ia5_string = |name: &str| {
        name.to_owned()
            .try_into()
            .map_err(|_| PkiError::Name(name.to_owned()))
    };
    params.subject_alt_names.push(SanType::URI(to_ia5_string(&uri)?));
    for name in &request.dns {
        params
            .subject_alt_names
            .push(SanType::DnsName(to_ia5_string(name)?));
    }
    params
        .subject_alt_names
        .extend(request.ips.iter().copied().map(SanType::IpAddress));
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    params.serial_number = Some(new_serial());
    params.use_authority_key_identifier_extension = true;
    set_validity(&mut params, now, request.lifetime)?;
    Ok(params)
}

/// Generates a private key and a certificate signing request for it, and returns them in this order, in PEM
/// format. A service sends the request to renew its certificate.
pub fn signing_request(path: &str) -> Result<(String, String), PkiError> {
    let key = KeyPair::generate().map_err(rcgen_error("make a key"))?;
    let mut params = CertificateParams::default();
    params.distinguished_name = subject(path);
    let csr = params
        .serialize_request(&key)
        .map_err(rcgen_error("make the signing request"))?;
    Ok((
        key.serialize_pem(),
        csr.pem().map_err(rcgen_error("write the signing request"))?,
    ))
}

/// Returns the public key in a certificate signing request (PKCS#10, PEM). The request's signature proves
/// that the sender holds the private key.
///
/// # Errors
/// Fails if the request is malformed or its signature is invalid.
pub fn requested_key(csr_pem: &str) -> Result<Vec<u8>, PkiError> {
    let csr = CertificateSigningRequestParams::from_pem(csr_pem)
        .map_err(rcgen_error("read the signing request"))?;
    Ok(csr.public_key.der_bytes().to_vec())
}

/// Atomically and durably replaces a file that only its owner may read (mode 0600).
pub fn write_private(path: &Path, contents: &[u8]) -> Result<(), PkiError> {
    durable::write(path, contents, 0o600).map_err(|source| PkiError::Write {
        path: path.display().to_string(),
        source,
    })
}

#[cfg(test)]
mod tests;
