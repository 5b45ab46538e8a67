//! Tests that the verifier enforces revocation lists and allow-lists.

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, IsCa, Issuer, KeyIdMethod,
    KeyPair, RevokedCertParams, SerialNumber, date_time_ymd,
};

use super::*;

const INTERMEDIATE_SERIAL: u64 = 2;
const LEAF_SERIAL: u64 = 3;
const OTHER_SERIAL: u64 = 4;

fn params(name: &str, serial: u64) -> CertificateParams {
    let mut params = CertificateParams::new(vec![format!("{name}.test")]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params.serial_number = Some(SerialNumber::from(serial));
    params
}

fn ca_params(name: &str, serial: u64) -> CertificateParams {
    let mut params = params(name, serial);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

/// A root, an intermediate CA, and a leaf with the common name `app` for the host `app.test`.
struct Chain {
    directory: tempfile::TempDir,
    root: Issuer<'static, KeyPair>,
    intermediates: [CertificateDer<'static>; 1],
    leaf: CertificateDer<'static>,
}

impl Chain {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let root_key = KeyPair::generate().unwrap();
        let intermediate_key = KeyPair::generate().unwrap();
        let leaf_key = KeyPair::generate().unwrap();
        let root_params = ca_params("root", 1);
        let root_cert = root_params.self_signed(&root_key).unwrap();
        std::fs::write(directory.path().join("ca.crt"), root_cert.pem()).unwrap();
        let root = Issuer::new(root_params, root_key);
        let intermediate_params = ca_params("intermediate", INTERMEDIATE_SERIAL);
        let intermediate = intermediate_params.signed_by(&intermediate_key, &root).unwrap();
        let issuer = Issuer::new(intermediate_params, intermediate_key);
        let leaf = params("app", LEAF_SERIAL).signed_by(&leaf_key, &issuer).unwrap();
        Self {
            directory,
            root,
            intermediates: [intermediate.der().clone()],
            leaf: leaf.der().clone(),
        }
    }

    fn crl_revoking(&self, serial: u64) -> String {
        let revoked = RevokedCertParams {
            serial_number: SerialNumber::from(serial),
            revocation_time: date_time_ymd(2024, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(2024, 1, 1),
            next_update: date_time_ymd(2025, 1, 1),
            crl_number: SerialNumber::from(1_u64),
            issuing_distribution_point: None,
            revoked_certs: vec![revoked],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&self.root).unwrap().pem().unwrap()
    }

    fn verifier(&self, mut settings: TlsSettings) -> Result<Verifier, ExternalTlsError> {
        settings.ca = Some(self.directory.path().join("ca.crt"));
        Verifier::load(
            &settings,
            &Arc::new(rustls::crypto::aws_lc_rs::default_provider()),
        )
    }

    fn passes_as_client(&self, verifier: &Verifier) -> bool {
        verifier
            .verify_client_cert(&self.leaf, &self.intermediates, UnixTime::now())
            .is_ok()
    }

    fn passes_as_server(&self, verifier: &Verifier, host: &str) -> bool {
        let name = server_name(host).unwrap();
        verifier
            .verify_server_cert(&self.leaf, &self.intermediates, &name, &[], UnixTime::now())
            .is_ok()
    }
}

#[test]
fn a_revoked_leaf_or_intermediate_is_refused_on_both_sides() {
    let chain = Chain::new();
    let path = chain.directory.path().join("crl.pem");
    let settings = TlsSettings {
        crl: Some(path.clone()),
        ..TlsSettings::default()
    };
    // A missing or malformed list is an error, so that it cannot pass for an empty list.
    assert!(chain.verifier(settings.clone()).is_err());
    std::fs::write(&path, "no list").unwrap();
    assert!(chain.verifier(settings.clone()).is_err());

    for (serial, passes) in [
        (OTHER_SERIAL, true),
        (LEAF_SERIAL, false),
        (INTERMEDIATE_SERIAL, false),
    ] {
        // Every CRL in the file must be read, not only the first.
        let lists = [chain.crl_revoking(OTHER_SERIAL), chain.crl_revoking(serial)];
        std::fs::write(&path, lists.concat()).unwrap();
        let verifier = chain.verifier(settings.clone()).unwrap();
        assert_eq!(chain.passes_as_client(&verifier), passes, "{serial}");
        assert_eq!(chain.passes_as_server(&verifier, "app.test"), passes, "{serial}");
    }
}

#[test]
fn a_client_must_be_on_each_allow_list() {
    let chain = Chain::new();
    for (names, hosts, passes) in [
        ("", "", true),
        ("other app", "", true),
        ("", "other.test app.test", true),
        ("other", "", false),
        ("", "other.test", false),
        ("", "not/a/host", false),
        ("app", "other.test", false),
        ("other", "app.test", false),
    ] {
        let settings = TlsSettings {
            allowed_common_names: names.split_whitespace().map(str::to_owned).collect(),
            allowed_hosts: hosts.split_whitespace().map(str::to_owned).collect(),
            ..TlsSettings::default()
        };
        let verifier = chain.verifier(settings).unwrap();
        assert_eq!(chain.passes_as_client(&verifier), passes, "{names}; {hosts}");
    }
}

#[test]
fn a_server_needs_the_trusted_ca_and_the_requested_name() {
    let chain = Chain::new();
    let verifier = chain.verifier(TlsSettings::default()).unwrap();
    assert!(chain.passes_as_server(&verifier, "app.test"));
    assert!(!chain.passes_as_server(&verifier, "other.test"));
    // This chain has the same names, but another root.
    assert!(!Chain::new().passes_as_server(&verifier, "app.test"));
}
