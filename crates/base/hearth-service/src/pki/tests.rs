//! Tests of which CA verifies which certificate after the CA has been replaced.

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, UnixTime};

use super::*;
use crate::config::TlsConfig;
use crate::tls::Identity;

const DOMAIN: &str = "hearth.test";

/// Returns a first CA and its successors, oldest first.
fn generations(rotations: usize) -> Vec<Authority> {
    let now = SystemTime::now();
    let first = Authority::create(DOMAIN, now).unwrap();
    let next = |last: &Authority| Some(last.create_successor(DOMAIN, now).unwrap());
    std::iter::successors(Some(first), next)
        .take(rotations + 1)
        .collect()
}

fn issue(authority: &Authority) -> IssuedLeaf {
    let request = LeafRequest {
        trust_domain: DOMAIN.to_owned(),
        path: "service/api".to_owned(),
        dns: vec!["localhost".to_owned()],
        ips: Vec::new(),
        lifetime: LEAF_LIFETIME,
    };
    authority.issue(&request, SystemTime::now()).unwrap()
}

/// Returns whether a process that trusts only `trusted` accepts a peer that presents `presented_pem`.
fn accepts(trusted: &Authority, presented_pem: &str) -> bool {
    let directory = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| {
        let path = directory.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    };
    let own = issue(trusted);
    let files = TlsConfig {
        ca: write("ca.crt", trusted.cert_pem()),
        cert: write("own.crt", &own.cert_pem),
        key: write("own.key", &own.key_pem),
    };
    let presented: Vec<_> = CertificateDer::pem_slice_iter(presented_pem.as_bytes())
        .map(Result::unwrap)
        .collect();
    let identity = Identity::load(&files).unwrap();
    identity.trusts_client_chain(&presented, UnixTime::now())
}

#[test]
fn an_earlier_ca_verifies_certificates_across_four_rotations() {
    let authorities = generations(5);
    let leaf = issue(&authorities[5]);
    let verdicts: Vec<bool> = authorities
        .iter()
        .map(|trusted| accepts(trusted, &leaf.cert_pem))
        .collect();
    assert_eq!(verdicts, [false, true, true, true, true, true]);
}

#[test]
fn a_cluster_accepts_nothing_that_a_retired_ca_signed() {
    let authorities = generations(2);
    let current = &authorities[2];
    assert!(accepts(current, &issue(current).cert_pem));
    for retired in &authorities[..2] {
        let unknown_successor = retired.create_successor(DOMAIN, SystemTime::now()).unwrap();
        for issuer in [retired, &unknown_successor] {
            let leaf = issue(issuer).cert_pem;
            let with_public_certificates = [leaf.as_str(), current.chain_pem(), retired.cert_pem()].concat();
            assert!(!accepts(current, &leaf));
            assert!(!accepts(current, &with_public_certificates));
        }
    }
}

#[test]
fn the_key_file_keeps_the_chain_and_still_reads_as_a_key() {
    let authorities = generations(2);
    let current = &authorities[2];
    let loaded = Authority::load(current.cert_pem(), &current.key_file()).unwrap();
    assert_eq!(loaded.key_pem(), current.key_pem());
    assert!(accepts(&authorities[0], &issue(&loaded).cert_pem));

    // Earlier releases pass the whole file to this function.
    let key = KeyPair::from_pem(&current.key_file()).unwrap();
    assert_eq!(key.public_key_pem(), current.key().unwrap().public_key_pem());
}
