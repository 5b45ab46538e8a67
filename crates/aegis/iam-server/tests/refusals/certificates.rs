//! Access to certificates and seal keys, and revocation of database certificates. Seal keys encrypt the
//! secrets that Aegis stores.

use std::time::SystemTime;

use axum::Extension;
use hearth_service::config::TlsConfig;
use hearth_service::machines::{self, PeerNames};
use hearth_service::pki::{Authority, signing_request};
use hearth_service::tls::Identity;
use iam_server::app::KeyFiles;
use serde_json::{Value, json};

use super::{expect, set_principal_field};
use crate::common::{DOMAIN, RequestAuth, Server, bootstrapped, tls};

/// Requests a certificate for the identity `path` on the machine `node02`, and returns the status. `caller`
/// is the identity in the requester's own certificate.
async fn issue(server: &Server, caller: &'static str, path: &str) -> u16 {
    let (_, csr) = signing_request(path).unwrap();
    let body = json!({"path": path, "machine": "node02", "address": "10.0.0.2", "csr": csr});
    let caller = RequestAuth::Certificate(caller);
    let response = server
        .send_json("POST", "/v1/certificates", &caller, body.to_string())
        .await;
    response.status.as_u16()
}

#[tokio::test]
async fn only_the_aegis_of_a_member_reads_the_seal_keys() {
    let (server, _) = bootstrapped().await;
    // Only the service Kindling, which joins nodes to the cluster, may request certificates. It may not
    // request the operator's certificate. The successful request makes node02 a member of the cluster.
    assert_eq!(issue(&server, "service/kindling", "operator/root").await, 400);
    assert_eq!(issue(&server, "node/kindling", "service/aegis").await, 403);
    assert_eq!(issue(&server, "service/kindling", "service/aegis").await, 200);

    // The caller must be the service Aegis, and must run on a member.
    for (caller, machine, status) in [
        ("service/aegis", "node02", 200),
        ("service/aegis", "node03", 403),
        ("service/plasmavmc", "node02", 403),
        ("node/aegis", "node02", 403),
    ] {
        // The machine is named in the caller's certificate. The extension stands in for the TLS layer.
        let names = PeerNames {
            dns: vec![machines::dns_name(machine, DOMAIN)],
            ips: Vec::new(),
        };
        let mut server = server.clone();
        server.router = server.router.layer(Extension(names));
        let auth = RequestAuth::Certificate(caller);
        let response = server
            .send_without_body("GET", "/v1/key-rotation/keyring", &auth)
            .await;
        assert_eq!(response.status, status, "{caller} on {machine}");
    }
}

async fn rotate_keys(server: &Server, caller: &'static str, force: bool) -> u16 {
    let caller = RequestAuth::Certificate(caller);
    let body = json!({"force": force}).to_string();
    let response = server.send_json("POST", "/v1/key-rotation", &caller, body).await;
    response.status.as_u16()
}

#[tokio::test]
async fn plasmavmc_rotates_the_keys_only_to_lock_out_a_removed_machine() {
    const PLASMAVMC: &str = "service/plasmavmc";
    let (server, _) = bootstrapped().await;
    let directory = tempfile::tempdir().unwrap();
    let authority = Authority::load(&server.ca_cert, &server.ca_key).unwrap();
    let files = tls::issue(directory.path(), &authority, "aegis");
    server.aegis.set_key_files(KeyFiles {
        seal_key: directory.path().join("seal.key"),
        identity: Identity::load(&files).unwrap(),
        url: None,
    });
    let remove = |names: &str| std::fs::write(machines::refused_file(&files.ca), names).unwrap();

    // node02 has the keys but is a member, and node03 has never had them.
    assert_eq!(issue(&server, "service/kindling", "service/aegis").await, 200);
    remove("node03\n");
    assert_eq!(rotate_keys(&server, PLASMAVMC, false).await, 403);

    remove("node02\nnode03\n");
    assert_eq!(rotate_keys(&server, "service/flashdns", false).await, 403);
    assert_eq!(rotate_keys(&server, "node/plasmavmc", false).await, 403);
    assert_eq!(rotate_keys(&server, PLASMAVMC, true).await, 403);
    assert_eq!(rotate_keys(&server, PLASMAVMC, false).await, 200);
    let caller = RequestAuth::Certificate(PLASMAVMC);
    let status = server.send_without_body("GET", "/v1/key-rotation", &caller).await;
    assert_eq!(status.str("/phase"), "distributing_seal_key");
    assert_eq!(status.str("/exposed_to/0"), "node02");

    // A rotation in progress is reason enough, but never for `force`.
    remove("");
    assert_eq!(rotate_keys(&server, PLASMAVMC, false).await, 200);
    assert_eq!(rotate_keys(&server, PLASMAVMC, true).await, 403);
}

#[tokio::test]
async fn a_database_certificate_is_revoked_with_its_creators_permission_or_credential() {
    let (server, root) = bootstrapped().await;
    let ada = server.create_user(&root, "ada").await;
    let binding = server.bind(&root, "user/ada", "admin", "project/default").await;
    let key = expect(&server, &ada, 201, "POST /v1/keys", json!({"name": "ci"})).await;

    // Ada creates one certificate with her session and one with her API key.
    for token in [&ada, &key.str("/secret")] {
        let (_, csr) = signing_request("client").unwrap();
        let body = json!({"database": "shop", "project": "default", "generation": 1, "days": 1, "csr": csr});
        let response = server.post("/v1/certificates/database", Some(token), &body).await;
        assert!(response.status.is_success(), "{}", response.text);
    }
    let revoked_count = async || server.aegis.revoked_grants().await.unwrap().len();
    let delete =
        async |path: String| expect(&server, &root, 204, &format!("DELETE {path}"), Value::Null).await;
    assert_eq!(revoked_count().await, 0);

    // Both certificates count as revoked for as long as she lacks either permission, whether through a deny
    // policy or through the loss of her binding.
    for action in ["db.key.read", "db.key.write"] {
        let policy = json!({"on": "project/default", "actions": [action]});
        let deny = expect(&server, &root, 201, "POST /v1/denies", policy).await;
        assert_eq!(revoked_count().await, 2, "{action}");
        delete(format!("/v1/denies/{}", deny.str("/id"))).await;
    }
    delete(format!("/v1/bindings/{binding}")).await;
    assert_eq!(revoked_count().await, 2);
    server.bind(&root, "user/ada", "admin", "project/default").await;
    assert_eq!(revoked_count().await, 0);

    // Deleting the key revokes its certificate. Raising Ada's epoch, the counter that all her credentials
    // must match, revokes the other certificate too.
    delete(format!("/v1/keys/{}", key.str("/key/id"))).await;
    assert_eq!(revoked_count().await, 1);
    set_principal_field(&server, "ada", "epoch", json!(9)).await;
    assert_eq!(revoked_count().await, 2);
}

#[tokio::test]
async fn a_database_certificate_does_not_outlive_its_api_key() {
    let (server, root) = bootstrapped().await;
    let key = expect(
        &server,
        &root,
        201,
        "POST /v1/keys",
        json!({"name": "ci", "days": 2}),
    )
    .await;
    let directory = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| {
        let path = directory.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    };

    // Both requests ask for 30 days, but the API key expires in two.
    for (token, expected_days) in [(&root, 30), (&key.str("/secret"), 2)] {
        let (private_key, csr) = signing_request("client").unwrap();
        let body = json!({"database": "shop", "project": "default", "generation": 1, "days": 30, "csr": csr});
        let issued = server.post("/v1/certificates/database", Some(token), &body).await;
        let files = TlsConfig {
            ca: write("ca", &issued.str("/ca")),
            cert: write("cert", &issued.str("/certificate")),
            key: write("key", &private_key),
        };
        let (_, not_after) = Identity::load(&files).unwrap().validity();
        let remaining_s = not_after.duration_since(SystemTime::now()).unwrap().as_secs();
        assert_eq!(remaining_s.div_ceil(24 * 3600), expected_days);
    }
}

/// Only a signed-in user may export credentials. The operator's certificate has an administrator's
/// permissions and is no API key, so it fails only the check that the caller is a user.
#[tokio::test]
async fn the_operators_certificate_exports_users_but_not_their_credentials() {
    let (server, _) = bootstrapped().await;
    let export = async |credentials: bool| {
        let options = json!({"credentials": credentials}).to_string();
        let caller = RequestAuth::Certificate("operator/root");
        server
            .send_json("POST", "/v1/user-exports", &caller, options)
            .await
    };
    let plain = export(false).await;
    assert_eq!(plain.status, 200, "{}", plain.text);
    let refusal = export(true).await;
    assert_eq!(refusal.status, 403);
    assert!(refusal.text.contains("only a signed-in user"), "{}", refusal.text);
}
