//! Token exchange (RFC 8693), and service accounts that authenticate with a private key (RFC 7523).

use std::process::{Command, Stdio};

use crate::common;
use crate::common::{RequestAuth, Server, TestResponse, bootstrapped};
use serde_json::json;

const ACCESS_TOKEN_TYPE: &str = "urn%3Aietf%3Aparams%3Aoauth%3Atoken-type%3Aaccess_token";

/// Exchanges `token` for an access token. `extra_params` is appended to the form, so it must be URL-encoded
/// and start with `&`, or be empty.
async fn exchange(server: &Server, token: &str, extra_params: &str) -> TestResponse {
    let form = format!(
        "grant_type=urn%3Aietf%3Aparams%3Aoauth%3Agrant-type%3Atoken-exchange&subject_token_type={ACCESS_TOKEN_TYPE}\
         &subject_token={token}{extra_params}"
    );
    server.post_form("/oauth2/token", &form).await
}

#[tokio::test]
async fn exchange_never_extends_permissions_or_lifetime() {
    let (server, root) = bootstrapped().await;

    check_lifetime_is_not_extended(&server, &root).await;

    // An API key of root that is limited to the role `operator` in one project.
    let body = json!({"name": "ci", "limit": {"role": "operator", "on": "project/default"}});
    let key = server.post("/v1/keys", Some(&root), &body).await.str("/secret");

    let token = exchange_limited_key(&server, &key).await;
    check_scope_only_narrows(&server, &token).await;
    check_exchanged_token_creates_no_keys(&server, &root).await;
    check_untyped_token_is_refused(&server, &root).await;
}

/// A token that has used 500 of its 600 seconds gains no time.
async fn check_lifetime_is_not_extended(server: &Server, root: &str) {
    let id = server.get("/v1/whoami", root).await.str("/id").parse().unwrap();
    let issued_at = std::time::SystemTime::now() - std::time::Duration::from_secs(500);
    // A token must carry its user's current epoch, which is 1 until the user's credentials are revoked.
    let credential_epoch = 1;
    let client_id = "test";
    let aged_token = server
        .aegis
        .access_token_at(id, credential_epoch, client_id, issued_at)
        .unwrap();
    let remaining_s = exchange(server, &aged_token, "").await.json()["expires_in"]
        .as_u64()
        .unwrap();
    assert!(
        remaining_s <= 100,
        "a token with 100 s left became one of {remaining_s} s"
    );
}

/// Exchanging an API key gives a short-lived token with the key's permissions, so an application need not
/// see the key. Returns that token.
async fn exchange_limited_key(server: &Server, key: &str) -> String {
    let exchanged = exchange(server, key, "").await;
    assert_eq!(exchanged.status, 200, "{}", exchanged.text);
    assert_eq!(exchanged.headers["cache-control"], "no-store");
    assert!(exchanged.str("/issued_token_type").ends_with(":access_token"));
    assert!(exchanged.json()["expires_in"].as_u64().unwrap() <= 600);
    let token = exchanged.str("/access_token");
    assert_eq!(
        server.get("/v1/whoami", &token).await.str("/subject"),
        "user/root"
    );
    assert_eq!(
        server.get("/v1/users", &token).await.status,
        403,
        "the token must have the key's limit"
    );
    token
}

/// The scope can be narrowed, but not widened again. `token` is limited to `operator` in the default project.
async fn check_scope_only_narrows(server: &Server, token: &str) {
    let restricted = exchange(server, token, "&scope=viewer%40project%2Fdefault").await;
    assert_eq!(restricted.str("/scope"), "viewer@project/default");
    let restricted = restricted.str("/access_token");

    for (token, extra_params, error) in [
        // These scopes are wider than those of the tokens.
        (
            restricted.as_str(),
            "&scope=operator%40project%2Fdefault",
            "invalid_scope",
        ),
        (token, "&scope=admin%40root", "invalid_scope"),
        // A scope is `ROLE@PATH`, with a role that exists.
        (token, "&scope=viewer", "invalid_scope"),
        (token, "&scope=nobody%40root", "invalid_scope"),
        // Other audiences, resources and delegation are not supported.
        (token, "&audience=https%3A%2F%2Fevil.test", "invalid_target"),
        (token, "&resource=https%3A%2F%2Fevil.test", "invalid_target"),
        (token, "&actor_token=x", "invalid_request"),
        // The token itself is invalid.
        ("nonsense", "", "invalid_request"),
        ("", "", "invalid_request"),
    ] {
        let refused = exchange(server, token, extra_params).await;
        assert_eq!(refused.status, 400, "{extra_params}");
        assert_eq!(refused.str("/error"), error, "{extra_params}");
    }
}

/// Even the token for an unrestricted key cannot create new keys.
async fn check_exchanged_token_creates_no_keys(server: &Server, root: &str) {
    let key = server.post("/v1/keys", Some(root), &json!({"name": "all"})).await;
    let token = exchange(server, &key.str("/secret"), "")
        .await
        .str("/access_token");
    assert_eq!(server.get("/v1/users", &token).await.status, 200);
    let another = server
        .post("/v1/keys", Some(&token), &json!({"name": "more"}))
        .await;
    assert_eq!(another.status, 403, "{}", another.text);
}

/// `subject_token_type` is required.
async fn check_untyped_token_is_refused(server: &Server, root: &str) {
    let untyped = server
        .post_form(
            "/oauth2/token",
            &format!("grant_type=urn:ietf:params:oauth:grant-type:token-exchange&subject_token={root}"),
        )
        .await;
    assert_eq!(untyped.str("/error"), "invalid_request");
}

/// Returns a new P-256 key in PEM format.
fn generate_private_key() -> String {
    let output = Command::new("openssl")
        .args([
            "genpkey",
            "-algorithm",
            "EC",
            "-pkeyopt",
            "ec_paramgen_curve:P-256",
        ])
        .output()
        .unwrap();
    String::from_utf8(output.stdout).unwrap()
}

fn public_key_of(private_pem: &str) -> String {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("key"), private_pem).unwrap();
    let output = Command::new("openssl")
        .args(["pkey", "-pubout", "-in"])
        .arg(dir.path().join("key"))
        .output()
        .unwrap();
    String::from_utf8(output.stdout).unwrap()
}

/// Signs a client assertion with Debian's authlib. Returns `None` if authlib is not installed.
fn sign_assertion(key: &str, client: &str, audience: &str) -> Option<String> {
    let script = "import sys; from authlib.oauth2.rfc7523 import private_key_jwt_sign as sign; \
                  print(sign(sys.argv[1], sys.argv[2], sys.argv[3], alg='ES256').decode())";
    let output = Command::new("/usr/bin/python3")
        .args(["-c", script, key, client, audience])
        .stderr(Stdio::null())
        .output()
        .ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}

/// Returns the form of a token request that authenticates with `assertion`.
fn assertion_form(assertion: &str) -> String {
    format!(
        "grant_type=client_credentials&client_assertion={assertion}\
         &client_assertion_type=urn%3Aietf%3Aparams%3Aoauth%3Aclient-assertion-type%3Ajwt-bearer"
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn assertion_is_single_use_and_requires_a_registered_key() {
    let (server, root) = bootstrapped().await;

    // Create a service account. Only the public half of a key can be registered for it.
    let accounts = "/v1/projects/default/service-accounts";
    let created = server
        .post(accounts, Some(&root), &json!({"name": "robot"}))
        .await;
    let account_id = created.str("/id");
    let private_key = generate_private_key();
    let public_key = public_key_of(&private_key);
    let set_keys = async |keys: serde_json::Value| {
        let auth = RequestAuth::Token(root.clone());
        let path = format!("{accounts}/robot/public-keys");
        let body = json!({ "keys": keys }).to_string();
        server.send_json("PUT", &path, &auth, body).await.status.as_u16()
    };
    assert_eq!(
        set_keys(json!([private_key])).await,
        400,
        "a private key must be rejected"
    );
    assert_eq!(set_keys(json!([public_key])).await, 204);

    let endpoint = format!("{}/oauth2/token", common::URL);
    let Some(assertion) = sign_assertion(&private_key, &account_id, &endpoint) else {
        println!("SKIPPED: authlib is not installed (apt install python3-authlib)");
        return;
    };
    check_assertion_is_single_use(&server, &assertion).await;

    // An assertion must be addressed to Aegis, and cannot be combined with a secret.
    let wrong_audience = sign_assertion(&private_key, &account_id, "https://evil.test").unwrap();
    let response = server
        .post_form("/oauth2/token", &assertion_form(&wrong_audience))
        .await;
    assert_eq!(response.status, 401);
    let unused_assertion = sign_assertion(&private_key, &account_id, common::URL).unwrap();
    let with_secret = assertion_form(&unused_assertion) + "&client_secret=x";
    let response = server.post_form("/oauth2/token", &with_secret).await;
    assert_eq!(response.str("/error"), "invalid_request");

    // Setting the same key again keeps issued tokens valid. Removing the key revokes them.
    let issue_token = async || {
        let assertion = sign_assertion(&private_key, &account_id, common::URL).unwrap();
        let response = server
            .post_form("/oauth2/token", &assertion_form(&assertion))
            .await;
        response.str("/access_token")
    };
    let issued = issue_token().await;
    assert_eq!(set_keys(json!([public_key])).await, 204);
    assert_eq!(server.get("/v1/whoami", &issued).await.status, 200);
    assert_eq!(set_keys(json!([])).await, 204);
    assert_eq!(server.get("/v1/whoami", &issued).await.status, 401);

    // Without a registered key, even an unused assertion is refused. A new registration restores access.
    assert_eq!(
        server
            .post_form("/oauth2/token", &assertion_form(&unused_assertion))
            .await
            .status,
        401
    );
    assert_eq!(set_keys(json!([public_key])).await, 204);
    assert_eq!(server.get("/v1/whoami", &issue_token().await).await.status, 200);
}

/// Of concurrent requests with the same assertion, exactly one succeeds.
async fn check_assertion_is_single_use(server: &Server, assertion: &str) {
    let mut attempts = tokio::task::JoinSet::new();
    for _ in 0..16 {
        let router = server.router.clone();
        let form = assertion_form(assertion);
        attempts.spawn(async move {
            use tower::ServiceExt as _;
            let request = axum::http::Request::post("/oauth2/token")
                .header("content-type", "application/x-www-form-urlencoded")
                .body(axum::body::Body::from(form))
                .unwrap();
            router.oneshot(request).await.unwrap().status().as_u16()
        });
    }
    let statuses = attempts.join_all().await;
    let successes = statuses.iter().filter(|status| **status == 200).count();
    assert_eq!(successes, 1, "{statuses:?}");
    assert!(
        statuses.iter().all(|status| [200, 401].contains(status)),
        "{statuses:?}"
    );
}
