//! A node's certificates: which names they carry, and issuing them on a node that has the CA key, as every
//! control-plane node has once its Aegis has run.

use std::fs;
use std::net::Ipv4Addr;
use std::time::{Duration, SystemTime};

use hearth_service::incarnation::Incarnation;
use hearth_service::machines::{self, PeerNames};
use hearth_service::pki::{Authority, LEAF_LIFETIME, LeafRequest, write_private};
use hearth_service::tls::Identity;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use crate::{Layout, NodeError, Process};

/// A certificate with less time left is issued again: its process was off too long to renew it.
const RENEW_BELOW: Duration = Duration::from_secs(3 * 24 * 3600);

const OPERATOR: &str = "operator/root";
/// In `pki/` of a restored cluster's nodes.
const INCARNATION_FILE: &str = "incarnation";

fn names(layout: &Layout, certificate: &str) -> Option<PeerNames> {
    let leaf = CertificateDer::from_pem_file(layout.tls(certificate).cert).ok()?;
    Some(PeerNames::of(&leaf))
}

/// The name in a machine's certificates, by which the cluster refuses it after its removal. Kindling assigns it to
/// nodes that join.
#[must_use]
pub fn machine_name(layout: &Layout) -> String {
    let assigned = names(layout, &layout.operator()).and_then(|names| names.machine().map(str::to_owned));
    assigned
        .or_else(|| layout.recorded_machine_name())
        .unwrap_or_else(|| {
            // It is a DNS label, too.
            format!("{:.57}-first", layout.spec.name.as_str())
        })
}

fn recorded_incarnation(layout: &Layout) -> Option<Incarnation> {
    Incarnation::parse(fs::read_to_string(layout.pki(INCARNATION_FILE)).ok()?.trim())
}

/// The restore that the node's cluster came from. A node that joins learns it from its first certificates.
#[must_use]
pub fn incarnation(layout: &Layout) -> Option<Incarnation> {
    recorded_incarnation(layout).or_else(|| Incarnation::of(&names(layout, &layout.operator())?))
}

/// Whether the node's cluster is a restore drill.
#[must_use]
pub fn is_drill(layout: &Layout) -> bool {
    incarnation(layout).is_some_and(|incarnation| incarnation.is_drill())
}

/// Records the incarnation for all certificates that this node issues.
///
/// # Errors
/// When the file cannot be written.
pub fn record_incarnation(layout: &Layout, incarnation: &Incarnation) -> Result<(), NodeError> {
    let _lock = layout.lock(true)?;
    Ok(write_private(
        &layout.pki(INCARNATION_FILE),
        format!("{incarnation}\n").as_bytes(),
    )?)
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
    identity.is_ok_and(|identity| {
        !is_lapsed(layout, &identity) && identity.validity().1 > SystemTime::now() + RENEW_BELOW
    })
}

/// Whether peers refuse a certificate now: it has expired, a wrong clock has dated it ahead, or it lacks the node's address
/// or incarnation.
#[must_use]
pub fn is_lapsed(layout: &Layout, identity: &Identity) -> bool {
    let (not_before, not_after) = identity.validity();
    !(not_before..not_after).contains(&SystemTime::now())
        || recorded_incarnation(layout).is_some_and(|own| identity.incarnation() != Some(own))
        || layout
            .spec
            .address
            .is_some_and(|address| !identity.names().ips.contains(&address))
}

/// Whether this node can issue its own certificates.
#[must_use]
pub fn has_ca_key(layout: &Layout) -> bool {
    layout.pki("ca.key").exists()
}

/// Issues the node's lapsed certificates again, if it has the CA key. They keep their machine name, so a machine that was
/// removed stays refused.
///
/// # Errors
/// As [`ensure_process`].
pub fn renew_lapsed(layout: &Layout) -> Result<(), NodeError> {
    let needs_renewal = |name: &str| {
        has_ca_key(layout)
            && Identity::load(&layout.tls(name)).is_ok_and(|identity| is_lapsed(layout, &identity))
    };
    for process in layout
        .processes()
        .iter()
        .filter(|process| needs_renewal(&process.name))
    {
        ensure_process(layout, process)?;
    }
    if needs_renewal("root") {
        ensure_operator(layout)?;
    }
    if let (None, Some(learned)) = (recorded_incarnation(layout), incarnation(layout)) {
        record_incarnation(layout, &learned)?;
    }
    Ok(())
}

/// Issues the operator's certificate of a new first node under the machine name that its other certificates will get too.
///
/// # Errors
/// As [`ensure_process`].
pub fn name_machine(layout: &Layout, machine: &str) -> Result<(), NodeError> {
    issue(layout, machine, "root", OPERATOR, None)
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
        &machine_name(layout),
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
    name_machine(layout, &machine_name(layout))
}

fn issue(
    layout: &Layout,
    machine: &str,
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
    let machine = spec.address.map(|_| machines::dns_name(machine, &spec.domain));
    let request = LeafRequest {
        trust_domain: spec.domain.clone(),
        path: identity.to_owned(),
        dns: ["localhost".to_owned()]
            .into_iter()
            .chain(machine)
            .chain(incarnation(layout).map(|incarnation| incarnation.dns_name(&spec.domain)))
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
