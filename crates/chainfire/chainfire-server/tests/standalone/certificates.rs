//! Tests of standalone mode with certificates from the user's own CA.

use super::{CHAINFIRE_COMMAND, Member, WorkDir, wait_until};

/// Shell script that creates a CA and a server certificate, and defines the function `issue`.
pub(super) const CA_SCRIPT: &str = r#"
    # Without extensions, Debian 12's OpenSSL creates a version 1 certificate, but newer versions do not.
    # Other tools may put a newer version on PATH, so prefer the system's.
    PATH=/usr/bin:$PATH
    new_key='-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'

    # Writes NAME.key and NAME.crt. Only the first two arguments are required.
    issue() {
        local name=$1 subject=$2 extensions=${3:-} issuer=${4:-ca} days=${5:-1}
        local extension_flags=
        printf "$extensions" >extensions
        if [ -n "$extensions" ]; then
            extension_flags='-extfile extensions'
        fi
        openssl req -new $new_key -keyout $name.key -subj "$subject" |
            openssl x509 -req -CA $issuer.crt -CAkey $issuer.key -days $days -out $name.crt $extension_flags
    }

    openssl req -x509 $new_key -keyout ca.key -subj /CN=ca -out ca.crt
    issue server /CN=server subjectAltName=IP:127.0.0.1
"#;

/// Shell script that issues client certificates that must be accepted, although most of them are unusual. It
/// must run after `CA_SCRIPT`.
const ACCEPTED_CERTS_SCRIPT: &str = r#"
    issue root /CN=root extendedKeyUsage=clientAuth

    # No common name.
    issue nameless /O=example extendedKeyUsage=clientAuth

    # A URI as the alternative name.
    issue uri /CN=root subjectAltName=URI:https://example.org/app
    issue spiffe /CN=alice subjectAltName=URI:spiffe://hearth.internal/operator/root

    # Version 1.
    issue v1 /CN=root

    # An intermediate CA, and a certificate that it signed.
    issue sub /CN=sub basicConstraints=critical,CA:TRUE
    issue chained /CN=root '' sub
    cat sub.crt >>chained.crt

    # Valid for any purpose.
    issue any /CN=root extendedKeyUsage=anyExtendedKeyUsage
"#;

/// Shell script that issues client certificates that must be refused. It must run after
/// `ACCEPTED_CERTS_SCRIPT`.
const REFUSED_CERTS_SCRIPT: &str = r#"
    # Another CA, and a certificate that it signed.
    openssl req -x509 $new_key -keyout foreign.key -subj /CN=ca -out foreign.crt
    issue foreign-v1 /CN=root '' foreign

    # Valid for zero days, so it has expired a second later.
    issue expired-v1 /CN=root '' ca 0
    sleep 1

    # Signed by v1, which is not a CA.
    issue below-leaf /CN=root '' v1
    cat v1.crt >>below-leaf.crt

    # Not valid for clients.
    issue server-only /CN=root 'basicConstraints=CA:TRUE\nextendedKeyUsage=serverAuth'

    # Listed in crl.pem. To write that list, `openssl ca` needs a minimal configuration and a database file.
    issue revoked /CN=root extendedKeyUsage=clientAuth
    printf '[ca]\ndefault_ca=d\n[d]\ndatabase=index\ndefault_md=sha256\ndefault_crl_days=1\n' >ca.cnf
    touch index
    openssl ca -config ca.cnf -cert ca.crt -keyfile ca.key -revoke revoked.crt
    openssl ca -config ca.cnf -cert ca.crt -keyfile ca.key -gencrl -out crl.pem
"#;

#[test]
fn certificates_accepted_by_etcd_work_and_refusals_are_logged() {
    let Some(work_dir) = WorkDir::new() else { return };
    work_dir.run(&format!(
        "{CA_SCRIPT}{ACCEPTED_CERTS_SCRIPT}{REFUSED_CERTS_SCRIPT}"
    ));
    let member = Member::new("one", "https");
    let flags = format!(
        "{} --peer-auto-tls --cert-file server.crt --key-file server.key --trusted-ca-file ca.crt --client-cert-auth \
         --client-crl-file crl.pem",
        member.flags()
    );
    check_validation_of_tls_files(&work_dir, &flags);

    // Every valid certificate works with both TLS versions.
    let mut server = work_dir.start(&format!("{CHAINFIRE_COMMAND} {flags}"));
    // This puts the key `a` (`YQ==` in base64) through the JSON gateway.
    let curl = format!(
        "curl -sSf --cacert ca.crt {}/v3/kv/put -d '{{\"key\":\"YQ==\"}}'",
        member.client
    );
    let put_with_cert_and_flags = |name: &str, extra_flags: &str| {
        work_dir.try_run(&format!(
            "{curl} --cert {name}.crt --key {name}.key {extra_flags}"
        ))
    };
    let put_with_cert = |name: &str| put_with_cert_and_flags(name, "");
    for name in [
        "root", "nameless", "uri", "spiffe", "v1", "sub", "chained", "any", "ca",
    ] {
        for version in ["--tlsv1.3", "--tls-max 1.2"] {
            let outcome = put_with_cert_and_flags(name, version);
            assert!(outcome.is_ok(), "{name} {version}: {outcome:?}");
        }
    }

    // Each refusal is logged with its reason.
    for (name, reason) in [
        ("foreign", "not signed by a trusted CA"),
        ("foreign-v1", "not signed by a trusted CA"),
        ("below-leaf", "not signed by a trusted CA"),
        // Matches both `expired` and `Expired`.
        ("expired-v1", "xpired"),
        ("server-only", "InvalidPurpose"),
        ("revoked", "Revoked"),
    ] {
        assert!(put_with_cert(name).is_err(), "{name}");
        server.wait_for_log(reason);
    }
    // A request without a certificate and a request without TLS are also refused and logged.
    assert!(work_dir.try_run(&curl).is_err());
    assert!(work_dir.try_run(&curl.replace("https:", "http:")).is_err());
    server.wait_for_log("sent no certificate");
    server.wait_for_log("plain text to a TLS port");

    // With authentication enabled, the gateway also takes the user from the certificate.
    enable_auth_and_check_common_names(&work_dir, &member);
    assert!(put_with_cert("root").is_ok());
    // A browser sends its certificate on behalf of any web page. A request with an `Origin` header is
    // therefore not authenticated by its certificate.
    assert!(put_with_cert_and_flags("root", "-H 'Origin: https://example.org'").is_err());

    // Replace the CA, the server's certificate and `root`. The server uses the new files without a restart.
    work_dir.run(&format!(
        "mkdir new; cd new\n{CA_SCRIPT}\nissue root /CN=root; mv *.crt *.key .."
    ));
    wait_until("the new certificate is served", || put_with_cert("root").is_ok());
    // `v1` was signed by the old CA.
    assert!(put_with_cert("v1").is_err());
}

fn check_validation_of_tls_files(work_dir: &WorkDir, flags: &str) {
    work_dir.assert_fails_with(
        &format!("{CHAINFIRE_COMMAND} check {flags} --key-file root.key"),
        "is not the key of the first certificate",
    );
    work_dir.assert_fails_with(
        &format!("{CHAINFIRE_COMMAND} check {flags} --trusted-ca-file ca.key"),
        "has no PEM certificate",
    );
    assert!(
        work_dir
            .run(&format!("{CHAINFIRE_COMMAND} check {flags}"))
            .contains("is valid")
    );
}

/// Enables authentication, and checks that only a certificate's common name identifies the user. Expects
/// that the store has exactly one key.
fn enable_auth_and_check_common_names(work_dir: &WorkDir, member: &Member) {
    let etcdctl = |name: &str| {
        format!(
            "{} --cacert ca.crt --cert {name}.crt --key {name}.key",
            member.etcdctl()
        )
    };
    // The certificate `v1` has the common name `root`.
    let root = etcdctl("v1");
    // Hearth reserves `/aegis/` for one of its services, but standalone mode reserves no keys.
    work_dir.run(&format!("{root} put /aegis/x 1"));
    let deleted_count = work_dir.run(&format!("{root} del --prefix ''"));
    assert_eq!(deleted_count, "2");

    work_dir.run(&format!("{root} user add root --no-password"));
    work_dir.run(&format!("{root} auth enable"));
    work_dir.run(&format!("{root} put a 1"));
    // `spiffe` has the URI of Hearth's root operator, but its common name `alice` has no permissions.
    work_dir.assert_fails_with(&format!("{} get a", etcdctl("spiffe")), "permission denied");
    work_dir.assert_fails_with(&format!("{} get a", etcdctl("nameless")), "user name is empty");
}

#[test]
fn a_hearth_member_with_a_foreign_certificate_is_pointed_to_standalone_mode() {
    let Some(work_dir) = WorkDir::new() else { return };
    work_dir.run(CA_SCRIPT);
    let dir = work_dir.dir.path().display();
    let text = format!(
        "service = {{ name = 'a', data_dir = '{dir}/a' }}\n\
         tls = {{ ca = '{dir}/ca.crt', cert = '{dir}/server.crt', key = '{dir}/server.key' }}\n\
         [chainfire]\nmember = 'a'\ncluster = 'a'\nlisten_client = '127.0.0.1:1'\nlisten_peer = '127.0.0.1:2'\n\
         members = [{{ name = 'a', client = '127.0.0.1:1', peer = '127.0.0.1:2' }}]\n"
    );
    let error = chainfire_server::check(&hearth_service::format::parse_toml(&text).unwrap()).unwrap_err();
    assert!(error.to_string().contains("use `hearthd etcd`"), "{error}");
}
