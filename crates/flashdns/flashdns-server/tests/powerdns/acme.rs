//! Tests that lego and certbot obtain certificates from Pebble, which verifies their DNS-01 challenges
//! against FlashDNS.

use std::{
    path::Path,
    process::{Command, Output},
};

use serde_json::json;

use super::{Daemon, PowerDnsFixture, SERVER_PATH, has_programs};
use crate::common::{Response, free_port};

/// The names in each certificate. The wildcard and `apps.example.org` share one challenge name.
const NAMES: [&str; 3] = ["www.example.org", "*.apps.example.org", "apps.example.org"];

/// Builds a command that does not inherit the host's proxy or CA settings. It trusts `ca.crt` in `directory`.
fn isolated_command(program: &str, directory: &Path) -> Command {
    let mut command = Command::new(program);
    command
        .env_clear()
        .env("PATH", "/usr/bin:/bin")
        .current_dir(directory);
    for variable in ["SSL_CERT_FILE", "LEGO_CA_CERTIFICATES", "REQUESTS_CA_BUNDLE"] {
        command.env(variable, directory.join("ca.crt"));
    }
    command
}

fn combined_output(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

/// Runs an ACME client, then checks its certificate and that it removed its challenge records.
fn obtain_certificate(fixture: &PowerDnsFixture, client: &mut Command, certificate: &Path) {
    let output = client.output().unwrap();
    assert!(output.status.success(), "{}", combined_output(&output));
    let openssl_output = Command::new("openssl")
        .args(["x509", "-noout", "-text", "-in"])
        .arg(certificate)
        .output()
        .unwrap();
    let certificate_text = combined_output(&openssl_output);
    assert!(
        certificate_text.contains("Pebble Intermediate CA"),
        "{certificate_text}"
    );
    for name in NAMES {
        assert!(
            certificate_text.contains(&format!("DNS:{name}")),
            "{certificate_text}"
        );
        let challenge = format!("_acme-challenge.{}", name.trim_start_matches("*."));
        assert_eq!(fixture.server.dig(&[&challenge, "TXT"]).answer, [""; 0]);
    }
}

/// Starts Pebble, an ACME server for tests. Returns the process and the URL of its ACME directory.
async fn start_pebble(fixture: &PowerDnsFixture) -> (Daemon, String) {
    let directory = fixture.cluster.pki.dir.path();
    let port = free_port();
    let tls = fixture.cluster.pki.issue("service/pebble");
    let config = json!({"pebble": {"listenAddress": format!("127.0.0.1:{port}"), "certificate": tls.cert, "privateKey": tls.key}});
    std::fs::write(directory.join("pebble.json"), config.to_string()).unwrap();
    let mut pebble = isolated_command("pebble", directory);
    pebble.args([
        "-config",
        "pebble.json",
        "-dnsserver",
        &fixture.server.dns.to_string(),
    ]);
    // By default, Pebble delays validations and rejects some nonces at random.
    pebble.envs([("PEBBLE_VA_NOSLEEP", "1"), ("PEBBLE_WFE_NONCEREJECT", "0")]);
    (
        Daemon::start(&mut pebble, port).await,
        format!("https://localhost:{port}/dir"),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn lego_and_certbot_get_certificates_with_a_limited_key() {
    if test_env::requires_full("certificates from Pebble") || !has_programs(&["pebble", "lego", "certbot"]) {
        return;
    }
    let Some(fixture) = PowerDnsFixture::new().await else {
        return;
    };
    create_zone(&fixture).await;

    // The key may change only the TXT records of the two challenges.
    let challenges = [
        "_acme-challenge.www.example.org",
        "_acme-challenge.apps.example.org",
    ];
    let key = fixture
        .create_project_admin_key(json!({"name": "acme", "names": challenges, "types": ["TXT"]}))
        .await;
    // The same key serves as an API key (`NAME:SECRET`) and as a TSIG key.
    let secret = key.strip_prefix("acme:").unwrap();
    let directory = fixture.cluster.pki.dir.path();
    let dns = fixture.server.dns.to_string();
    let (_pebble, acme_url) = start_pebble(&fixture).await;
    let api_url = format!("https://localhost:{}", fixture.server.api.port());

    // lego works through both the PowerDNS API and dynamic updates.
    let lego = |provider: &str, names: &[&str]| {
        let mut lego = isolated_command("lego", directory);
        lego.args([
            "--accept-tos",
            "--email",
            "ops@example.org",
            "--server",
            &acme_url,
            "--path",
            provider,
        ]);
        // The propagation check would query the zone's name servers on port 53.
        lego.args(["--dns", provider, "--dns.resolvers", &dns, "--dns.disable-cp"]);
        lego.args(names.iter().flat_map(|name| ["-d", name])).arg("run");
        lego.envs([
            ("PDNS_API_URL", api_url.as_str()),
            ("PDNS_API_KEY", &key),
            ("RFC2136_NAMESERVER", &dns),
        ]);
        lego.envs([("RFC2136_TSIG_KEY", "acme"), ("RFC2136_TSIG_SECRET", secret)]);
        lego.envs([
            ("RFC2136_TSIG_ALGORITHM", "hmac-sha256."),
            ("RFC2136_SEQUENCE_INTERVAL", "1"),
        ]);
        lego
    };
    for provider in ["pdns", "rfc2136"] {
        let certificate = directory.join(provider).join("certificates/www.example.org.crt");
        obtain_certificate(&fixture, &mut lego(provider, &NAMES), &certificate);
    }

    // A name outside the key's limits gets no certificate.
    let refused = lego("pdns", &["mail.example.org"]).output().unwrap();
    assert!(
        !refused.status.success() && combined_output(&refused).contains("403"),
        "{}",
        combined_output(&refused)
    );
    check_certbot(&fixture, directory, &acme_url, secret);
    fixture.server.stop().await;
}

async fn create_zone(fixture: &PowerDnsFixture) {
    let zone = json!({"name": "example.org.", "kind": "Native", "nameservers": ["ns1.example.net."]});
    let Response { status, body } = fixture
        .call(
            &fixture.project_admin_key,
            "POST",
            &format!("{SERVER_PATH}/zones"),
            Some(zone),
        )
        .await;
    assert_eq!(status, 201, "{body}");
}

/// certbot uses dynamic updates.
fn check_certbot(fixture: &PowerDnsFixture, directory: &Path, acme_url: &str, secret: &str) {
    let credentials = format!(
        "dns_rfc2136_server = 127.0.0.1\ndns_rfc2136_port = {}\ndns_rfc2136_name = acme.\n\
         dns_rfc2136_secret = {secret}\ndns_rfc2136_algorithm = HMAC-SHA256\n",
        fixture.server.dns.port()
    );
    std::fs::write(directory.join("rfc2136.ini"), credentials).unwrap();
    let mut certbot = isolated_command("certbot", directory);
    let options = "certonly -n --agree-tos --register-unsafely-without-email --config-dir certbot --work-dir certbot \
        --logs-dir certbot --dns-rfc2136 --dns-rfc2136-credentials rfc2136.ini --dns-rfc2136-propagation-seconds 0";
    certbot
        .args(options.split(' '))
        .args(["--server", acme_url, "-d", &NAMES.join(",")]);
    obtain_certificate(
        fixture,
        &mut certbot,
        &directory.join("certbot/live/www.example.org/cert.pem"),
    );
}
