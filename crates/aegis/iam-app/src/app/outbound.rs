//! What the SMTP and LDAP clients share: trusted CAs and the account that Aegis signs in with.

use hearth_service::error::ApiError;
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use super::invalid;
use crate::store::user_records::ServicePassword;

/// The libraries use the process's default provider.
pub(super) fn install_tls_provider() {
    // Fails if there is one already, which is as good.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
}

pub(super) fn parse_ca(pem: &str) -> Result<RootCertStore, ApiError> {
    let mut roots = RootCertStore::empty();
    let (added, refused) =
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(pem.as_bytes()).flatten());
    // The text is shown to viewers later.
    if added == 0 || refused > 0 || pem.contains("PRIVATE KEY") {
        return Err(invalid("`ca` must hold only CA certificates in PEM format")
            .hint("convert a DER file with `openssl x509 -inform der -in FILE`"));
    }
    Ok(roots)
}

pub(super) fn service_login(
    field: &str,
    account: Option<&str>,
    password: Option<&str>,
) -> Result<Option<(String, ServicePassword)>, ApiError> {
    match (
        account.filter(|text| !text.is_empty()),
        password.filter(|text| !text.is_empty()),
    ) {
        (None, None) => Ok(None),
        (Some(account), Some(password)) => {
            Ok(Some((account.to_owned(), ServicePassword(password.to_owned()))))
        }
        _ => Err(invalid(format!(
            "`{field}` and its password must be given together"
        ))),
    }
}
