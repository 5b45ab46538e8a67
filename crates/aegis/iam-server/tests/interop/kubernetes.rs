//! kube-apiserver accepts Aegis's ID tokens. The test gets them through the device flow, as kubelogin does.

use iam_client::wire::DEVICE_GRANT;
use serde_json::{Value, json};

use super::Provider;
use super::process::{Process, find_program};
use crate::common::relying_party::RelyingParty;

/// Registers a public client `name`, signs the test's user in with the device flow, and returns the ID token.
async fn id_token(provider: &Provider, name: &'static str) -> String {
    provider
        .register(
            json!({"name": name, "public": true, "redirect_uris": [], "settings": {"device_flow": true}}),
        )
        .await;
    let client = RelyingParty { name, secret: None };
    let server = &provider.server;
    let authorization = client
        .post(server, "/oauth2/device_authorization", &[("scope", "openid")])
        .await;
    provider
        .new_browser()
        .sign_in(&authorization.str("/verification_uri_complete"))
        .await;
    let fields = [
        ("grant_type", DEVICE_GRANT),
        ("device_code", &authorization.str("/device_code")),
    ];
    client.token(server, &fields).await.str("/id_token")
}

#[tokio::test(flavor = "multi_thread")]
async fn accepts_an_id_token_with_its_defaults() {
    if test_env::requires_full("kube-apiserver") {
        return;
    }
    let (Some(mut etcd), Some(mut apiserver)) = (find_program("etcd"), find_program("kube-apiserver")) else {
        return;
    };
    let Some(mut openssl) = find_program("openssl") else {
        return;
    };
    let provider = Provider::start().await;
    // kube-apiserver does not start without a key for its own service accounts.
    Process::spawn(openssl.args(["genrsa", "-out", "accounts.key"]), provider.dir())
        .assert_succeeds()
        .await;
    let token = id_token(&provider, "kubernetes").await;
    let other_client_token = id_token(&provider, "other").await;

    // Start etcd, and then kube-apiserver.
    let etcd_port = test_env::reserve_port().unwrap();
    let peer_port = test_env::reserve_port().unwrap();
    let port = test_env::reserve_port().unwrap();
    let etcd_url = format!("http://127.0.0.1:{etcd_port}");
    let peer_url = format!("http://127.0.0.1:{peer_port}");
    etcd.args([
        "--listen-client-urls",
        &etcd_url,
        "--advertise-client-urls",
        &etcd_url,
        "--listen-peer-urls",
        &peer_url,
    ]);
    let mut etcd_process = Process::spawn(&mut etcd, provider.dir());
    etcd_process.wait_for_port(etcd_port).await;

    apiserver
        .args([
            "--oidc-issuer-url",
            &provider.issuer,
            "--oidc-client-id=kubernetes",
            "--oidc-ca-file=ca.crt",
        ])
        // The remaining flags are unrelated to OpenID Connect.
        .args(["--etcd-servers", &etcd_url, "--secure-port", &port.to_string()])
        .args([
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
        ])
        .args(["--tls-cert-file=aegis.crt", "--tls-private-key-file=aegis.key"])
        .args([
            "--service-account-key-file=accounts.key",
            "--service-account-signing-key-file=accounts.key",
        ])
        .arg("--service-account-issuer=kubernetes");
    let mut apiserver_process = Process::spawn(&mut apiserver, provider.dir());
    apiserver_process.wait_for_port(port).await;

    let http = provider.new_browser().http;
    let whoami = async |token: &str| review_self(&http, port, token).await;

    // kube-apiserver reads the discovery document a few seconds after it starts.
    apiserver_process
        .wait_for("the token to be accepted", async || {
            whoami(&token).await["kind"] == "SelfSubjectReview"
        })
        .await;

    // By default, the username is `ISSUER#SUB`. An ID token for another client is refused.
    assert_eq!(
        whoami(&token).await["status"]["userInfo"]["username"],
        format!("{}#{}", provider.issuer, provider.sub)
    );
    assert_eq!(whoami(&other_client_token).await["code"], 401);
}

/// Asks kube-apiserver whom `token` identifies.
async fn review_self(http: &reqwest::Client, port: u16, token: &str) -> Value {
    let request = http.post(format!(
        "https://127.0.0.1:{port}/apis/authentication.k8s.io/v1/selfsubjectreviews"
    ));
    let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"});
    request
        .bearer_auth(token)
        .json(&review)
        .send()
        .await
        .unwrap()
        .json::<Value>()
        .await
        .unwrap()
}
