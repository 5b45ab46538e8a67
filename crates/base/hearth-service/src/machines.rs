//! Which machine a certificate was given to, and which machines were removed from the cluster.
//!
//! Services of one kind share an identity on all machines (`service/aegis`). So that one machine can be shut out, its
//! certificates also carry a DNS name of its own, `MACHINE.machine.DOMAIN`. Machines that were removed stand in a file
//! beside the authority's certificate, a name on each line; who keeps the file up to date is not decided here.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use rustls::pki_types::CertificateDer;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

/// Between the machine and the domain.
const LABEL: &str = ".machine.";
/// Name of the file, in the folder of the authority's certificate.
const REFUSED_FILE: &str = "refused-machines";

/// The DNS names and addresses in a peer's verified certificate. In the extensions of every request that came with one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerNames {
    /// DNS names.
    pub dns: Vec<String>,
    /// Addresses.
    pub ips: Vec<IpAddr>,
}

impl PeerNames {
    /// What a certificate says. The caller must have verified it.
    #[must_use]
    pub fn of(cert: &CertificateDer<'_>) -> Self {
        let mut names = Self::default();
        let Ok((_, parsed)) = X509Certificate::from_der(cert) else {
            return names;
        };
        let Ok(Some(all)) = parsed.subject_alternative_name() else {
            return names;
        };
        for name in &all.value.general_names {
            match name {
                GeneralName::DNSName(name) => names.dns.push((*name).to_owned()),
                GeneralName::IPAddress(bytes) => names.ips.extend(address(bytes)),
                _ => {}
            }
        }
        names
    }

    /// The machine that the certificate was given to; none in a cluster of one machine.
    #[must_use]
    pub fn machine(&self) -> Option<&str> {
        self.dns
            .iter()
            .find_map(|name| name.split_once(LABEL).map(|(machine, _)| machine))
    }
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes)
        .map(IpAddr::from)
        .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
        .ok()
}

/// The DNS name by which a certificate says its machine.
#[must_use]
pub fn dns_name(machine: &str, domain: &str) -> String {
    format!("{machine}{LABEL}{domain}")
}

/// The file of refused machines that goes with an authority's certificate.
#[must_use]
pub fn refused_file(ca: &Path) -> PathBuf {
    ca.with_file_name(REFUSED_FILE)
}

/// The machines in that file; none when there is no file.
///
/// # Errors
/// When it cannot be read.
pub fn refused(ca: &Path) -> std::io::Result<BTreeSet<String>> {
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
    fn only_a_missing_list_refuses_nobody() {
        let directory = tempfile::tempdir().unwrap();
        let ca = directory.path().join("ca.crt");
        assert!(refused(&ca).unwrap().is_empty());
        std::fs::write(refused_file(&ca), "a \r\nb").unwrap();
        assert_eq!(Vec::from_iter(refused(&ca).unwrap()), ["a", "b"]);
        std::fs::write(refused_file(&ca), [0xff]).unwrap();
        assert!(refused(&ca).is_err());
    }
}
