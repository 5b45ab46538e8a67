//! Identifies the machine that a certificate was issued to, and the machines that were removed from the
//! cluster.
//!
//! A service has the same identity on all machines (such as `service/aegis`). To allow rejecting a single
//! machine, its certificates also carry the DNS name `MACHINE.machine.DOMAIN`. Removed machines are
//! *refused*: they are listed in a file next to the CA certificate, one per line. This module only reads that
//! file.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use rustls::pki_types::CertificateDer;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

/// Separates the machine name from the domain.
const LABEL: &str = ".machine.";
/// The file that lists removed machines, in the directory of the CA certificate.
const REFUSED_FILE: &str = "refused-machines";

/// The DNS names and IP addresses in a peer's verified certificate. The server adds this to the extensions of
/// every request that has a client certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerNames {
    pub dns: Vec<String>,
    pub ips: Vec<IpAddr>,
}

impl PeerNames {
    /// Extracts the subject alternative names of a certificate, which the caller must have verified.
    #[must_use]
    pub fn of(cert: &CertificateDer<'_>) -> Self {
        let mut names = Self::default();
        let Ok((_, parsed)) = X509Certificate::from_der(cert) else {
            return names;
        };
        let Ok(Some(alt_names)) = parsed.subject_alternative_name() else {
            return names;
        };
        for name in &alt_names.value.general_names {
            match name {
                GeneralName::DNSName(name) => names.dns.push((*name).to_owned()),
                GeneralName::IPAddress(bytes) => names.ips.extend(parse_ip(bytes)),
                _ => {}
            }
        }
        names
    }

    /// Returns the machine that the certificate was issued to, or `None` in a single-machine cluster.
    #[must_use]
    pub fn machine(&self) -> Option<&str> {
        self.dns
            .iter()
            .find_map(|name| name.split_once(LABEL).map(|(machine, _)| machine))
    }
}

fn parse_ip(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes)
        .map(IpAddr::from)
        .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
        .ok()
}

/// Returns the DNS name that identifies `machine` in a certificate.
#[must_use]
pub fn dns_name(machine: &str, domain: &str) -> String {
    format!("{machine}{LABEL}{domain}")
}

/// Returns the path of the list of refused machines, next to the CA certificate `ca`.
#[must_use]
pub fn refused_file(ca: &Path) -> PathBuf {
    ca.with_file_name(REFUSED_FILE)
}

/// Reads the list of refused machines. A missing file counts as an empty list; any other read error is
/// returned.
pub fn read_refused(ca: &Path) -> std::io::Result<BTreeSet<String>> {
    match std::fs::read_to_string(refused_file(ca)) {
        Ok(text) => Ok(text.lines().map(str::trim).map(str::to_owned).collect()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(BTreeSet::new()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_list_is_empty_and_an_unreadable_list_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let ca = directory.path().join("ca.crt");
        assert!(read_refused(&ca).unwrap().is_empty());
        std::fs::write(refused_file(&ca), "a \r\nb").unwrap();
        assert_eq!(Vec::from_iter(read_refused(&ca).unwrap()), ["a", "b"]);
        std::fs::write(refused_file(&ca), [0xff]).unwrap();
        assert!(read_refused(&ca).is_err());
    }
}
