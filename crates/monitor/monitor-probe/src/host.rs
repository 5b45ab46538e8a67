//! Gathers the facts that need no running service: address, configuration, certificates and disks.

#[cfg(target_os = "linux")]
use std::collections::BTreeSet;
use std::fs;
#[cfg(target_os = "linux")]
use std::net::IpAddr;
#[cfg(target_os = "linux")]
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use hearth_node::{Layout, NodeError, Process};
use hearth_service::tasks::chain;
use hearth_service::tls::Identity;
use monitor_core::facts::{CertificateFacts, CertificateKind, DamagedStore, DiskFacts, MissingData};
#[cfg(target_os = "linux")]
use nix::sys::statvfs::statvfs;
use x509_parser::pem::parse_x509_pem;

const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";
const MAX_CERTIFICATE_BYTES: u64 = 1 << 20;

pub(crate) fn missing_data(layout: &Layout) -> Vec<MissingData> {
    let items = layout.missing_keys().into_iter().chain(layout.missing_stores());
    items
        .map(|missing| MissingData {
            process: missing.process,
            cause: missing.cause,
            fix: missing.fix,
        })
        .collect()
}

pub(crate) fn damaged_stores(layout: &Layout) -> Vec<DamagedStore> {
    let stores = layout.damaged_stores().into_iter();
    stores
        .map(|store| DamagedStore {
            process: store.process,
            is_repaired: store.is_repaired,
            cause: store.cause,
            fix: store.fix,
        })
        .collect()
}

/// Whether the node has a configured address that no interface has. Returns false if the interfaces cannot
/// be listed.
#[cfg(target_os = "linux")]
pub(crate) fn address_is_missing(layout: &Layout) -> bool {
    let (Some(address), Ok(interfaces)) = (layout.spec.address, nix::ifaddrs::getifaddrs()) else {
        return false;
    };
    let mut assigned = interfaces.filter_map(|interface| {
        let socket = interface.address?;
        let v4 = socket.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip()));
        v4.or_else(|| socket.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip())))
    });
    !assigned.any(|ip| ip == address)
}

pub(crate) fn config_errors(layout: &Layout, processes: &[Process]) -> Vec<String> {
    let errors = processes
        .iter()
        .filter_map(|process| layout.config(process).err());
    errors.map(|error| error_summary(&error)).collect()
}

/// Formats an error on one line. The source excerpt of a parse error is dropped, because it may contain a
/// secret.
pub(crate) fn error_summary(error: &NodeError) -> String {
    let text = chain(error);
    // Each line of the excerpt has a gutter, as in `3 | key = value`.
    let lines = text.lines().filter(|line| !line.contains(" |"));
    lines.collect::<Vec<_>>().join(": ")
}

pub(crate) fn certificates(layout: &Layout, processes: &[Process]) -> Vec<CertificateFacts> {
    let ca = inspect_certificate("ca", CertificateKind::Ca, &layout.pki("ca.crt"));
    let has_ca = ca.error.is_none();
    let process_certificates = processes.iter().map(|process| {
        let files = layout.tls(&process.name);
        let mut facts = inspect_certificate(&process.name, CertificateKind::Process, &files.cert);
        // Loading the identity also detects a key that is missing or that belongs to another certificate.
        if has_ca && facts.error.is_none() {
            facts.error = Identity::load(&files).err().map(|error| chain(&error));
        }
        facts
    });
    let mut certificates = vec![ca];
    certificates.extend(process_certificates);
    if let Some(path) = &layout.spec.public.certificate
        && layout.spec.runs("api")
    {
        certificates.push(inspect_certificate("public", CertificateKind::Public, path));
    }
    certificates
}

fn inspect_certificate(name: &str, kind: CertificateKind, path: &Path) -> CertificateFacts {
    let validity = read_certificate_file(path).and_then(|text| {
        validity_period(&text, kind).ok_or_else(|| "it holds no PEM certificate".to_owned())
    });
    let mut facts = CertificateFacts {
        name: name.to_owned(),
        kind,
        not_before_s: 0,
        not_after_s: 0,
        error: None,
    };
    match validity {
        Ok(validity) => {
            facts.not_before_s = validity.not_before_s;
            facts.not_after_s = validity.not_after_s;
        }
        Err(reason) => facts.error = Some(format!("{}: {reason}", path.display())),
    }
    facts
}

fn read_certificate_file(path: &Path) -> Result<String, String> {
    let metadata = fs::metadata(path).map_err(|error| error.to_string())?;
    if !metadata.is_file() || metadata.len() > MAX_CERTIFICATE_BYTES {
        return Err("it is not a regular file of at most 1 MiB".to_owned());
    }
    let bytes = fs::read(path).map_err(|error| error.to_string())?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// A certificate's validity period, in seconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Validity {
    not_before_s: u64,
    not_after_s: u64,
}

struct ParsedCertificate {
    is_ca: bool,
    validity: Validity,
}

/// Returns the validity period of the certificate in a PEM file. Like the API proxy, this accepts any
/// whitespace and any order of the chain.
fn validity_period(text: &str, kind: CertificateKind) -> Option<Validity> {
    let certificates = text.split(BEGIN).skip(1).filter_map(parse_pem_block);
    let selected = match kind {
        // The CA file also holds the CAs that are being retired, so take the one that expires last.
        CertificateKind::Ca => certificates.max_by_key(|certificate| certificate.validity.not_after_s),
        // Prefer the chain's leaf, which is not a CA: `false` sorts first.
        _ => certificates.min_by_key(|certificate| certificate.is_ca),
    };
    selected.map(|certificate| certificate.validity)
}

/// Parses the certificate in `block`, which is the text after a BEGIN marker.
fn parse_pem_block(block: &str) -> Option<ParsedCertificate> {
    let (body, _) = block.split_once(END)?;
    let base64: String = body.split_whitespace().collect();
    let normalized = format!("{BEGIN}\n{base64}\n{END}\n");
    let (_, pem) = parse_x509_pem(normalized.as_bytes()).ok()?;
    let certificate = pem.parse_x509().ok()?;
    let seconds = |time: i64| u64::try_from(time).unwrap_or(0);
    let validity = Validity {
        not_before_s: seconds(certificate.validity().not_before.timestamp()),
        not_after_s: seconds(certificate.validity().not_after.timestamp()),
    };
    let is_ca = certificate.is_ca();
    Some(ParsedCertificate { is_ca, validity })
}

/// Returns the usage of each file system that holds the node's data. The shared directory is skipped, because
/// a network file system may hang.
#[cfg(target_os = "linux")]
pub(crate) fn disks(layout: &Layout, processes: &[Process]) -> Vec<DiskFacts> {
    let state_dirs = processes.iter().map(|process| layout.state_dir(&process.name));
    let mut devices = BTreeSet::new();
    let directories = [layout.data.clone(), layout.data.join("log")]
        .into_iter()
        .chain(state_dirs);
    let disks = directories.filter_map(|path| {
        let device = fs::metadata(&path).ok()?.dev();
        let is_new_device = devices.insert(device);
        if !is_new_device {
            return None;
        }
        let stat = statvfs(&path).ok().filter(|stat| stat.blocks() > 0)?;
        Some(DiskFacts {
            path: path.display().to_string(),
            size_bytes: stat.blocks() * stat.fragment_size(),
            available_bytes: stat.blocks_available() * stat.fragment_size(),
            // Some file systems have no fixed number of inodes, and report a total of zero.
            out_of_inodes: stat.files() > 0 && stat.files_available() == 0,
        })
    });
    disks.collect()
}

// Nodes run only on Linux, so other systems have nothing to probe.
#[cfg(not(target_os = "linux"))]
pub(crate) const fn address_is_missing(_: &Layout) -> bool {
    false
}

#[cfg(not(target_os = "linux"))]
pub(crate) const fn disks(_: &Layout, _: &[Process]) -> Vec<DiskFacts> {
    Vec::new()
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use hearth_service::pki::{Authority, LEAF_LIFETIME, LeafRequest};

    use super::*;

    #[test]
    fn the_leaf_is_found_regardless_of_whitespace_and_chain_order() {
        let authority = Authority::create("hearth.test", SystemTime::now()).unwrap();
        let request = LeafRequest {
            trust_domain: "hearth.test".to_owned(),
            path: "service/api".to_owned(),
            dns: vec![],
            ips: vec![],
            lifetime: LEAF_LIFETIME,
        };
        let leaf = authority.issue(&request, SystemTime::now()).unwrap().cert_pem;
        let expected = validity_period(&leaf, CertificateKind::Public).unwrap();
        assert_ne!(
            validity_period(authority.cert_pem(), CertificateKind::Ca),
            Some(expected)
        );
        // A byte order mark with indented CRLF lines; CR line ends; and the CA directly before the leaf.
        for text in [
            format!("\u{feff}{}", leaf.replace('\n', "\r\n  ")),
            leaf.replace('\n', "\r"),
            format!("{}{leaf}", authority.cert_pem().trim_end()),
        ] {
            assert_eq!(
                validity_period(&text, CertificateKind::Public),
                Some(expected),
                "{text}"
            );
        }
        assert_eq!(validity_period(&leaf[..100], CertificateKind::Public), None);
    }
}
