//! A node's certificates: which names they carry, and issuing them on the node that has the CA key.

use std::fs;
use std::net::Ipv4Addr;
use std::time::{Duration, SystemTime};

use hearth_service::machines::{self, PeerNames};
use hearth_service::pki::{Authority, LEAF_LIFETIME, LeafRequest, write_private};
use hearth_service::tls::Identity;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use crate::{Layout, NodeError, Process};

/// A certificate with less time left is issued again: its process was off too long to renew it.
const RENEW_BELOW: Duration = Duration::from_secs(3 * 24 * 3600);

fn names(layout: &Layout, certificate: &str) -> Option<PeerNames> {
    let leaf = CertificateDer::from_pem_file(layout.tls(certificate).cert).ok()?;
    Some(PeerNames::of(&leaf))
}

/// The name in a machine's certificates, by which the cluster refuses it after its removal. Kindling assigns it to
/// nodes that join.
#[must_use]
pub fn machine_name(layout: &Layout) -> String {
    let assigned = names(layout, &layout.operator()).and_then(|names| names.machine().map(str::to_owned));
    assigned.unwrap_or_else(|| {
        // It is a DNS label, too.
        format!("{:.57}-first", layout.spec.name.as_str())
    })
}

fn public_name<'a>(layout: &'a Layout, process: &Process) -> Option<&'a String> {
    layout.spec.public.name.as_ref().filter(|_| process.role.public)
}

/// Whether a process has a certificate that is not about to expire and carries the names that the spec requires.
#[must_use]
pub fn is_current(layout: &Layout, process: &Process) -> bool {
    let has = |name| names(layout, &process.name).is_some_and(|names| names.dns.contains(name));
    is_valid(layout, &process.name) && public_name(layout, process).is_none_or(has)
}

fn is_valid(layout: &Layout, certificate: &str) -> bool {
    let identity = Identity::load(&layout.tls(certificate));
    identity.is_ok_and(|identity| identity.validity().1 > SystemTime::now() + RENEW_BELOW)
}

/// Issues a process's certificate with the CA key in `pki/`, unless it [`is_current`].
///
/// # Errors
/// When the CA's files are unreadable or the new ones cannot be written.
pub fn ensure_process(layout: &Layout, process: &Process) -> Result<(), NodeError> {
    let _lock = layout.lock(true)?;
    if is_current(layout, process) {
        return Ok(());
    }
    issue(
        layout,
        &process.name,
        &process.identity,
        public_name(layout, process),
    )
}

/// The same for the operator's certificate.
///
/// # Errors
/// As [`ensure_process`].
pub fn ensure_operator(layout: &Layout) -> Result<(), NodeError> {
    let _lock = layout.lock(true)?;
    if is_valid(layout, "root") {
        return Ok(());
    }
    issue(layout, "root", "operator/root", None)
}

fn issue(
    layout: &Layout,
    certificate: &str,
    identity: &str,
    public_name: Option<&String>,
) -> Result<(), NodeError> {
    let read = |file| {
        let path = layout.pki(file);
        fs::read_to_string(&path).map_err(NodeError::io("read", &path))
    };
    let authority = Authority::load(&read("ca.crt")?, &read("ca.key")?)?;
    let spec = &layout.spec;
    let machine = spec
        .address
        .map(|_| machines::dns_name(&machine_name(layout), &spec.domain));
    let request = LeafRequest {
        trust_domain: spec.domain.clone(),
        path: identity.to_owned(),
        dns: ["localhost".to_owned()]
            .into_iter()
            .chain(machine)
            .chain(public_name.cloned())
            .collect(),
        ips: [Ipv4Addr::LOCALHOST.into()]
            .into_iter()
            .chain(spec.address)
            .collect(),
        lifetime: LEAF_LIFETIME,
    };
    let issued = authority.issue(&request, SystemTime::now())?;
    // A crash in between leaves a pair that does not load, which the next call replaces.
    let files = layout.tls(certificate);
    write_private(&files.key, issued.key_pem.as_bytes())?;
    Ok(write_private(&files.cert, issued.cert_pem.as_bytes())?)
}
