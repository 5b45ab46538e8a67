//! A node's certificates: the names that they carry, and issuing them locally. Issuing needs the CA key,
//! which every control-plane node has once its Aegis, the identity service, has run.
//!
//! Besides the node's address, a certificate may carry two special DNS names:
//!
//! - The *machine name* identifies the machine. After a machine is removed, the cluster rejects that name.
//! - The *incarnation* identifies the restore from which the cluster came, so that a restored cluster and its
//!   original reject each other. A cluster that was never restored has none.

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

/// A certificate with less validity left than this is reissued locally. A running process renews its
/// certificate much earlier, so such a certificate belongs to a process that was stopped for a long time.
const MIN_REMAINING_VALIDITY: Duration = Duration::from_secs(3 * 24 * 3600);

/// The name in `pki/` of the certificate that local administration tools use.
pub(crate) const OPERATOR_CERTIFICATE: &str = "root";
/// The identity in that certificate.
const OPERATOR_IDENTITY: &str = "operator/root";
/// The file in `pki/` that holds the incarnation on the nodes of a restored cluster.
const INCARNATION_FILE: &str = "incarnation";

/// Returns the names in the named certificate, or `None` if it cannot be read.
fn certificate_names(layout: &Layout, certificate: &str) -> Option<PeerNames> {
    let leaf = CertificateDer::from_pem_file(layout.tls(certificate).cert).ok()?;
    Some(PeerNames::of(&leaf))
}

/// Returns the machine name for this node's certificates.
#[must_use]
pub fn machine_name(layout: &Layout) -> String {
    // A node that joins is assigned its name by the cluster, as part of its first certificates.
    if let Some(names) = certificate_names(layout, &layout.operator())
        && let Some(assigned) = names.machine()
    {
        return assigned.to_owned();
    }
    if let Some(recorded) = layout.recorded_machine_name() {
        return recorded;
    }
    // The cluster's first node names itself. The result is a DNS label of at most 63 characters, so the
    // node's name is cut to the 57 that the suffix leaves.
    format!("{:.57}-first", layout.spec.name.as_str())
}

/// Returns the incarnation in [`INCARNATION_FILE`], if there is one.
fn recorded_incarnation(layout: &Layout) -> Option<Incarnation> {
    let text = fs::read_to_string(layout.pki(INCARNATION_FILE)).ok()?;
    Incarnation::parse(text.trim())
}

/// Returns the incarnation of the node's cluster, or `None` if the cluster was never restored.
#[must_use]
pub fn incarnation(layout: &Layout) -> Option<Incarnation> {
    if let Some(recorded) = recorded_incarnation(layout) {
        return Some(recorded);
    }
    // A node that has just joined knows the incarnation only from its certificates.
    let names = certificate_names(layout, &layout.operator())?;
    Incarnation::of(&names)
}

/// Returns whether the node's cluster is a drill: a trial restore, made while the original cluster still
/// runs.
#[must_use]
pub fn is_drill(layout: &Layout) -> bool {
    incarnation(layout).is_some_and(|incarnation| incarnation.is_drill())
}

/// Records the incarnation to put in all certificates that this node issues.
pub fn record_incarnation(layout: &Layout, incarnation: &Incarnation) -> Result<(), NodeError> {
    let _lock = layout.lock_exclusive()?;
    Ok(write_private(
        &layout.pki(INCARNATION_FILE),
        format!("{incarnation}\n").as_bytes(),
    )?)
}

/// Returns the cluster's public DNS name and floating address, as far as the certificate of `process` must
/// carry them.
fn public_names(layout: &Layout, process: &Process) -> PeerNames {
    if !process.role.public {
        return PeerNames::default();
    }
    PeerNames {
        dns: Vec::from_iter(layout.spec.public.name.clone()),
        ips: Vec::from_iter(layout.spec.public.address),
    }
}

/// Returns whether a process has a certificate that is not about to expire and carries the names that the
/// spec requires.
#[must_use]
pub fn is_current(layout: &Layout, process: &Process) -> bool {
    if !is_valid(layout, &process.name) {
        return false;
    }
    let required = public_names(layout, process);
    let names = certificate_names(layout, &process.name).unwrap_or_default();
    required.dns.iter().all(|name| names.dns.contains(name))
        && required.ips.iter().all(|address| names.ips.contains(address))
}

/// Returns whether the named certificate loads, has not lapsed, and has [`MIN_REMAINING_VALIDITY`] left.
fn is_valid(layout: &Layout, certificate: &str) -> bool {
    let Ok(identity) = Identity::load(&layout.tls(certificate)) else {
        return false;
    };
    let (_, not_after) = identity.validity();
    !is_lapsed(layout, &identity) && not_after > SystemTime::now() + MIN_REMAINING_VALIDITY
}

/// Returns whether a certificate has *lapsed*, which means that peers would reject it now. It has then
/// expired, is not yet valid because of a wrong clock, is from a replaced CA, or lacks the node's address or
/// incarnation.
#[must_use]
pub fn is_lapsed(layout: &Layout, identity: &Identity) -> bool {
    let (not_before, not_after) = identity.validity();
    if !(not_before..not_after).contains(&SystemTime::now()) {
        return true;
    }
    // A process that did not run during a key rotation, such as a disabled one, has kept its certificate.
    if !identity.trusted_ca_names().contains(&identity.issuer()) {
        return true;
    }
    let lacks_incarnation =
        recorded_incarnation(layout).is_some_and(|recorded| identity.incarnation() != Some(recorded));
    if lacks_incarnation {
        return true;
    }
    match layout.spec.address {
        Some(address) => !identity.names().ips.contains(&address),
        None => false,
    }
}

/// Returns whether this node can issue its own certificates.
#[must_use]
pub fn has_ca_key(layout: &Layout) -> bool {
    layout.pki("ca.key").exists()
}

/// Reissues the node's lapsed certificates, if it has the CA key. They keep their machine name, so that the
/// cluster still rejects a removed machine.
pub fn renew_lapsed(layout: &Layout) -> Result<(), NodeError> {
    let needs_renewal = |name: &str| {
        has_ca_key(layout)
            && Identity::load(&layout.tls(name)).is_ok_and(|identity| is_lapsed(layout, &identity))
    };
    for process in layout.processes() {
        if needs_renewal(&process.name) {
            ensure_process(layout, &process)?;
        }
    }
    if needs_renewal(OPERATOR_CERTIFICATE) {
        ensure_operator(layout)?;
    }
    // A node that has just joined has the incarnation only in its certificates. Record it, so that it is
    // known even when those are replaced.
    if recorded_incarnation(layout).is_none()
        && let Some(from_certificate) = incarnation(layout)
    {
        record_incarnation(layout, &from_certificate)?;
    }
    Ok(())
}

/// Issues the operator certificate with the machine name `machine`. On a cluster's first node, certificates
/// that are issued later get the same name, because [`machine_name`] reads it from this certificate.
pub fn issue_operator_certificate(layout: &Layout, machine: &str) -> Result<(), NodeError> {
    let public_names = PeerNames::default();
    issue(
        layout,
        machine,
        OPERATOR_CERTIFICATE,
        OPERATOR_IDENTITY,
        public_names,
    )
}

/// Issues a process's certificate with the CA key in `pki/`, unless it [`is_current`].
///
/// # Errors
/// Fails if the CA's files are unreadable or the new files cannot be written.
pub fn ensure_process(layout: &Layout, process: &Process) -> Result<(), NodeError> {
    let _lock = layout.lock_exclusive()?;
    if is_current(layout, process) {
        return Ok(());
    }
    issue(
        layout,
        &machine_name(layout),
        &process.name,
        &process.identity,
        public_names(layout, process),
    )
}

/// Issues the operator certificate, unless it is still valid.
pub fn ensure_operator(layout: &Layout) -> Result<(), NodeError> {
    let _lock = layout.lock_exclusive()?;
    if is_valid(layout, OPERATOR_CERTIFICATE) {
        return Ok(());
    }
    issue_operator_certificate(layout, &machine_name(layout))
}

/// Issues a certificate for `identity`, and writes it to `pki/CERTIFICATE.crt` and `pki/CERTIFICATE.key`.
fn issue(
    layout: &Layout,
    machine: &str,
    certificate: &str,
    identity: &str,
    public_names: PeerNames,
) -> Result<(), NodeError> {
    let read = |file| {
        let path = layout.pki(file);
        fs::read_to_string(&path).map_err(NodeError::io("read", &path))
    };
    let authority = Authority::load(&read("ca.crt")?, &read("ca.key")?)?;

    let spec = &layout.spec;
    let mut dns = vec!["localhost".to_owned()];
    let mut ips = vec![Ipv4Addr::LOCALHOST.into()];
    if let Some(address) = spec.address {
        dns.push(machines::dns_name(machine, &spec.domain));
        ips.push(address);
    }
    if let Some(incarnation) = incarnation(layout) {
        dns.push(incarnation.dns_name(&spec.domain));
    }
    dns.extend(public_names.dns);
    ips.extend(public_names.ips);

    let request = LeafRequest {
        trust_domain: spec.domain.clone(),
        path: identity.to_owned(),
        dns,
        ips,
        lifetime: LEAF_LIFETIME,
    };
    let issued = authority.issue(&request, SystemTime::now())?;
    // A crash between the two writes leaves a mismatched key and certificate. They fail to load, so the next
    // call replaces them.
    let files = layout.tls(certificate);
    write_private(&files.key, issued.key_pem.as_bytes())?;
    Ok(write_private(&files.cert, issued.cert_pem.as_bytes())?)
}
