//! Path validation (RFC 5280 section 6.1) for leaf certificates that Go accepts but webpki rejects by policy.
//!
//! Such certificates are common: `openssl x509 -req` creates version 1 certificates, and `openssl req -x509`
//! marks its output as a CA. A server's certificate that was itself given as the CA is also checked here. All
//! other certificates are verified by webpki alone.

use rustls::CertificateError;
use rustls::pki_types::{CertificateDer, UnixTime};
use x509_parser::extensions::ParsedExtension;
use x509_parser::oid_registry::{OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA};
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

/// Maximum number of intermediate certificates considered in a peer's chain.
const MAX_INTERMEDIATES: usize = 6;

/// What a certificate is presented for.
#[derive(Clone, Copy, Debug)]
pub(super) enum Usage {
    Client,
    Server,
}

pub(super) fn parse<'a>(cert: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, CertificateError> {
    let parsed = X509Certificate::from_der(cert);
    parsed
        .map(|(_, cert)| cert)
        .map_err(|_| CertificateError::BadEncoding)
}

/// Returns whether webpki rejects this leaf regardless of its issuer.
pub(super) fn is_unsupported_by_webpki(leaf: &X509Certificate<'_>) -> bool {
    let allows_any_usage = matches!(leaf.extended_key_usage(), Ok(Some(usage)) if usage.value.any);
    leaf.version() == X509Version::V1 || leaf.is_ca() || allows_any_usage
}

/// Checks that `leaf` is one of `roots`, or chains to one.
pub(super) fn verify(
    leaf: &X509Certificate<'_>,
    intermediates: &[CertificateDer<'_>],
    roots: &[CertificateDer<'_>],
    usage: Usage,
    now: UnixTime,
) -> Result<(), CertificateError> {
    let intermediates = intermediates.iter().take(MAX_INTERMEDIATES).map(parse);
    let intermediates: Vec<_> = intermediates.collect::<Result<_, _>>()?;
    let roots: Vec<_> = roots.iter().filter_map(|root| parse(root).ok()).collect();
    // Walk from the leaf towards a root, one issuer at a time.
    let mut cert = leaf;
    for depth in 0..=MAX_INTERMEDIATES {
        check_certificate(cert, usage, now)?;
        let is_same_as_cert =
            |root: &X509Certificate<'_>| root.tbs_certificate.as_ref() == cert.tbs_certificate.as_ref();
        let has_issued_cert = |root: &X509Certificate<'_>| {
            // A version 1 certificate has no extensions, so such a root cannot be marked as a CA.
            let may_be_ca = root.is_ca() || root.version() == X509Version::V1;
            may_be_ca && is_valid_issuer(root, cert, depth) && check_certificate(root, usage, now).is_ok()
        };
        if roots
            .iter()
            .any(|root| is_same_as_cert(root) || has_issued_cert(root))
        {
            return Ok(());
        }
        cert = intermediates
            .iter()
            .find(|issuer| issuer.is_ca() && is_valid_issuer(issuer, cert, depth))
            .ok_or(CertificateError::UnknownIssuer)?;
    }
    Err(CertificateError::UnknownIssuer)
}

/// Checks the validity period and extensions of a single certificate.
fn check_certificate(
    cert: &X509Certificate<'_>,
    usage: Usage,
    now: UnixTime,
) -> Result<(), CertificateError> {
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    if now < cert.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > cert.validity().not_after.timestamp() {
        return Err(CertificateError::Expired);
    }
    // Building the map fails if an extension appears twice.
    cert.extensions_map().map_err(|_| CertificateError::BadEncoding)?;
    for extension in cert.extensions() {
        match extension.parsed_extension() {
            ParsedExtension::ExtendedKeyUsage(allowed) => {
                let is_usage_allowed = match usage {
                    Usage::Client => allowed.client_auth,
                    Usage::Server => allowed.server_auth,
                };
                if !is_usage_allowed && !allowed.any {
                    return Err(CertificateError::InvalidPurpose);
                }
            }
            // These may be critical. They are evaluated where the issuer or the peer's name is checked.
            ParsedExtension::BasicConstraints(_)
            | ParsedExtension::KeyUsage(_)
            | ParsedExtension::SubjectAlternativeName(_) => {}
            ParsedExtension::ParseError { .. } => return Err(CertificateError::BadEncoding),
            // Name constraints are not evaluated here, so a certificate that has them must be rejected.
            ParsedExtension::NameConstraints(_) => return Err(CertificateError::UnhandledCriticalExtension),
            _ if extension.critical => return Err(CertificateError::UnhandledCriticalExtension),
            _ => {}
        }
    }
    Ok(())
}

/// Returns whether `issuer` signed `cert` and was allowed to. `depth` is the number of CA certificates
/// between `issuer` and the leaf. SHA-1 signatures are rejected.
fn is_valid_issuer(issuer: &X509Certificate<'_>, cert: &X509Certificate<'_>, depth: usize) -> bool {
    let constraints = issuer.basic_constraints().ok().flatten();
    let max_depth = constraints.and_then(|constraints| constraints.value.path_len_constraint);
    let key_usage = issuer.key_usage().ok().flatten();
    issuer.subject().as_raw() == cert.issuer().as_raw()
        && max_depth.is_none_or(|max| depth <= max as usize)
        && key_usage.is_none_or(|usage| usage.value.key_cert_sign())
        && ![OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA].contains(&cert.signature_algorithm.algorithm)
        && cert.verify_signature(Some(issuer.public_key())).is_ok()
}
