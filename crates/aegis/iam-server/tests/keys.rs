//! API keys over HTTP: creating, using, listing and revoking them, and what a leaked key cannot do.
//!
//! A key's `limit` restricts the key to the permissions of one role on one scope. Creating a credential
//! needs an access token for the audience `hearth-credentials`. `bootstrapped` and `create_user` return
//! such tokens.

use std::time::{Duration, SystemTime};

use crate::common::browser::Browser;
use crate::common::{DOMAIN, PASSWORD, RequestAuth, Server, TestResponse, URL, bootstrapped, memory_store};
use iam_authn::token::TokenError;
use iam_client::{AuthnError, Authorizer, AuthorizerConfig, Snapshot};
use iam_server::store::Commit;
use serde_json::{Value, json};

async fn create_key(server: &Server, token: &str, body: Value) -> TestResponse {
    server.post("/v1/keys", Some(token), &body).await
}

async fn revoke(server: &Server, token: &str, id: &str) -> u16 {
    let auth = RequestAuth::Token(token.to_owned());
    let path = format!("/v1/keys/{id}");
    let response = server.send_without_body("DELETE", &path, &auth).await;
    response.status.as_u16()
}

#[tokio::test]
async fn key_is_shown_once_and_authenticates_until_revoked() {
    let (server, root) = bootstrapped().await;
    let created = create_key(&server, &root, json!({"name": "laptop", "days": 2})).await;
    assert_eq!(created.status, 201);
    assert_eq!(created.headers["cache-control"], "no-store");
    let secret = created.str("/secret");
    let id = created.str("/key/id");
    assert!(secret.starts_with("hearth-ak."));

    let identity = server.get("/v1/whoami", &secret).await;
    assert_eq!(identity.str("/subject"), "user/root");
    assert_eq!(server.get("/v1/users", &secret).await.status, 200);
    let same_name = create_key(&server, &root, json!({"name": "laptop"})).await;
    assert_eq!(same_name.status, 409);

    let listed = server.get("/v1/keys", &root).await;
    assert_eq!(listed.json()["items"][0]["name"], "laptop");
    assert!(!listed.text.contains(&secret), "{}", listed.text);

    check_secret_is_not_recorded(&server, &root, &secret, &id).await;
    check_key_creates_no_credentials(&server, &secret).await;

    assert_eq!(revoke(&server, &root, &id).await, 204);
    let after_revocation = server.get("/v1/whoami", &secret).await;
    assert_eq!(after_revocation.status, 401, "{}", after_revocation.text);
    assert_eq!(revoke(&server, &root, &id).await, 404);

    check_invalid_keys_are_refused(&server, &root).await;
}

/// Neither the store nor the audit log contains the secret. The audit log names the key that was used.
async fn check_secret_is_not_recorded(server: &Server, root: &str, secret: &str, id: &str) {
    let random_part = secret.rsplit('.').next().unwrap();
    let dump = server.store.dump();
    assert!(
        dump.iter()
            .all(|stored| !String::from_utf8_lossy(&stored.value).contains(random_part))
    );
    // Creating a project with the key adds an entry to the audit log.
    server.create_project(secret, "made").await;
    let audit_log = server.get("/v1/audit?limit=2", root).await;
    assert_eq!(audit_log.json()["items"][0]["credential"], format!("key/{id}"));
    assert!(!audit_log.text.contains("digest"), "{}", audit_log.text);
}

/// A leaked key cannot be used to obtain a credential that outlives it.
async fn check_key_creates_no_credentials(server: &Server, secret: &str) {
    for (path, body) in [
        ("/v1/keys", json!({"name": "second"})),
        (
            "/v1/whoami/password",
            json!({"old_password": PASSWORD, "new_password": "another fine phrase"}),
        ),
    ] {
        let refused = server.post(path, Some(secret), &body).await;
        assert_eq!(refused.status, 403, "{path}: {}", refused.text);
    }
    assert_eq!(server.get("/v1/whoami/sessions", secret).await.status, 403);
}

/// Invalid lifetimes and limits are rejected.
async fn check_invalid_keys_are_refused(server: &Server, root: &str) {
    for (body, status) in [
        (json!({"name": "a", "days": 0}), 400),
        (json!({"name": "a", "days": 366}), 400),
        (
            json!({"name": "a", "limit": {"role": "nothing", "on": "root"}}),
            400,
        ),
        (
            json!({"name": "a", "limit": {"role": "viewer", "on": "project/nope"}}),
            404,
        ),
    ] {
        assert_eq!(
            create_key(server, root, body.clone()).await.status,
            status,
            "{body}"
        );
    }
}

#[tokio::test]
async fn keys_are_restrictable_limited_in_number_and_revoked_by_a_password_change() {
    let (server, root) = bootstrapped().await;
    let ada = server.create_user(&root, "ada").await;
    server.bind(&root, "user/ada", "admin", "project/default").await;

    // Ada is an admin, but her restricted key can only read.
    let limit = json!({"role": "viewer", "on": "project/default"});
    let created = create_key(&server, &ada, json!({"name": "less", "limit": limit})).await;
    let restricted = created.str("/secret");
    let accounts_path = "/v1/projects/default/service-accounts";
    assert_eq!(server.get(accounts_path, &restricted).await.status, 200);
    let response = server
        .post(accounts_path, Some(&restricted), &json!({"name": "x"}))
        .await;
    assert_eq!(response.status, 403);

    // A user can have ten keys, and Ada already has one.
    for n in 1..10 {
        let response = create_key(&server, &ada, json!({"name": format!("key-{n}")})).await;
        assert_eq!(response.status, 201);
    }
    assert_eq!(
        create_key(&server, &ada, json!({"name": "more"})).await.status,
        429
    );

    // A password change revokes all of her keys.
    let change = json!({"old_password": PASSWORD, "new_password": "another fine phrase"});
    let response = server.post("/v1/whoami/password", Some(&ada), &change).await;
    assert_eq!(response.status, 204);
    assert_eq!(server.get(accounts_path, &restricted).await.status, 401);
    let listed = server.get("/v1/keys?subject=user/ada", &root).await.json();
    assert_eq!(listed["items"], json!([]), "revoked keys must not be listed");
}

#[tokio::test]
async fn service_account_keys_need_the_same_permissions_as_secrets() {
    let (server, root) = bootstrapped().await;
    server.create_project(&root, "alpha").await;
    let accounts = "/v1/projects/alpha/service-accounts";
    server
        .post(accounts, Some(&root), &json!({"name": "robot"}))
        .await;
    let robot = "service-account/alpha/robot";
    let anna = server.create_user(&root, "anna").await;
    let outsider = server.create_user(&root, "sten").await;
    server.bind(&root, "user/anna", "admin", "project/alpha").await;

    // Anna is an admin of the project, so she can create a key for its service account.
    let robot_key = |name: &str| json!({"name": name, "subject": robot});
    let created = create_key(&server, &anna, robot_key("ci")).await;
    let secret = created.str("/secret");
    let id = created.str("/key/id");
    assert_eq!(server.get("/v1/whoami", &secret).await.str("/subject"), robot);

    // A user without access cannot even tell whether the account or the key exists.
    let hidden = create_key(&server, &outsider, robot_key("x")).await;
    let missing = create_key(
        &server,
        &outsider,
        json!({"name": "x", "subject": "service-account/alpha/nobody"}),
    )
    .await;
    assert_eq!(hidden.status, 404);
    assert_eq!(hidden.text.replace("robot", "nobody"), missing.text);
    assert_eq!(revoke(&server, &outsider, &id).await, 404);

    // Not even root can create a key for another user.
    let response = create_key(&server, &root, json!({"name": "x", "subject": "user/anna"})).await;
    assert_eq!(response.status, 403);

    // Anna cannot create a key once the account has more permissions than she does.
    let binding = server.bind(&root, robot, "viewer", "root").await;
    assert_eq!(create_key(&server, &anna, robot_key("more")).await.status, 403);

    // Once that binding is deleted, she can replace the key.
    let auth = RequestAuth::Token(root.clone());
    let path = format!("/v1/bindings/{binding}");
    server.send_without_body("DELETE", &path, &auth).await;
    assert_eq!(revoke(&server, &anna, &id).await, 204);
    let robot_secret = create_key(&server, &anna, robot_key("ci")).await.str("/secret");

    // As a project admin, the account can use its key to create secrets for other accounts, but not for
    // itself: those would outlive a leaked key.
    server.bind(&anna, robot, "admin", "project/alpha").await;
    let other = json!({"name": "other"});
    assert_eq!(
        server.post(accounts, Some(&robot_secret), &other).await.status,
        201
    );
    for (name, status) in [("other", 201), ("robot", 403)] {
        let path = format!("{accounts}/{name}/secrets");
        let secret = server.post(&path, Some(&robot_secret), &json!({})).await;
        assert_eq!(secret.status, status, "{name}: {}", secret.text);
    }

    // Deleting the account deletes its keys.
    let path = format!("{accounts}/robot");
    let response = server.send_without_body("DELETE", &path, &auth).await;
    assert_eq!(response.status, 204);
    assert_eq!(server.get("/v1/whoami", &robot_secret).await.status, 401);
    let remaining = server.store.dump();
    assert!(remaining.iter().all(|stored| !stored.key.contains("/api-keys/")));
}

/// Sets the timestamp at `pointer` to an hour ago, in every record under the key prefix `prefix`.
async fn backdate(server: &Server, prefix: &str, pointer: &str) {
    let store = memory_store(server);
    for stored in store.list(prefix).await.unwrap() {
        let mut record: Value = stored.read().unwrap();
        *record.pointer_mut(pointer).unwrap() = json!(hearth_service::clock::now_s() - 3600);
        store
            .commit(Commit::default().put(&stored.key, &record))
            .await
            .unwrap();
    }
}

/// A server that receives a ten-minute access token must not be able to turn it into a key that lasts a year.
#[tokio::test]
async fn ordinary_token_cannot_create_longer_lived_credentials() {
    let (server, root) = bootstrapped().await;
    let accounts = "/v1/projects/default/service-accounts";
    server
        .post(accounts, Some(&root), &json!({"name": "robot"}))
        .await;
    server.create_user(&root, "ada").await;
    let tokens = server.session_tokens("root").await;
    let ordinary = tokens.str("/access_token");
    let refresh = tokens.str("/refresh_token");

    // Every request that creates or resets a credential is refused, and changes nothing.
    let before = server.store.dump();
    let robot_key = json!({"name": "ci", "subject": "service-account/default/robot"});
    for (method, path, body) in [
        ("POST", "/v1/keys".to_owned(), json!({"name": "mine"})),
        ("POST", "/v1/keys".to_owned(), robot_key),
        ("POST", format!("{accounts}/robot/secrets"), json!({})),
        (
            "PUT",
            format!("{accounts}/robot/public-keys"),
            json!({"keys": []}),
        ),
        (
            "POST",
            "/v1/users".to_owned(),
            json!({"name": "eve", "password": PASSWORD}),
        ),
        ("DELETE", "/v1/users/ada/factor".to_owned(), json!({})),
    ] {
        let auth = RequestAuth::Token(ordinary.clone());
        let refused = server.send_json(method, &path, &auth, body.to_string()).await;
        assert_eq!(refused.status, 401, "{method} {path}: {}", refused.text);
        assert!(refused.text.contains("hearth-credentials"), "{}", refused.text);
    }
    assert_eq!(server.store.dump(), before);

    // Other services reject a token for the audience `hearth-credentials`, so clients never send such a
    // token to them.
    let credentials_tokens = server.token_for_credentials(&refresh).await;
    let snapshot = Snapshot::clone(&server.aegis.authorizer().snapshot());
    let other_service =
        Authorizer::from_snapshot(AuthorizerConfig::new(URL, DOMAIN), snapshot, Duration::ZERO);
    let authenticate = |token: &str| other_service.authenticate(token, SystemTime::now()).map(|_| ());
    assert_eq!(authenticate(&ordinary), Ok(()));
    assert_eq!(
        authenticate(&credentials_tokens.str("/access_token")),
        Err(AuthnError::Token(TokenError::Audience))
    );

    check_old_sign_in_creates_no_credentials(&server, &credentials_tokens).await;
}

/// A session with an old sign-in gets no token for the audience `hearth-credentials`. The session can still
/// be refreshed for an ordinary token.
async fn check_old_sign_in_creates_no_credentials(server: &Server, credentials_tokens: &TestResponse) {
    backdate(server, "/aegis/v1/secret/sessions/", "/auth_at").await;
    let refresh = credentials_tokens.str("/refresh_token");
    let refused = server.token_for_credentials(&refresh).await;
    assert_eq!(refused.str("/error"), "insufficient_user_authentication");
    let form = format!("grant_type=refresh_token&refresh_token={refresh}");
    assert_eq!(server.post_form("/oauth2/token", &form).await.status, 200);

    // An unknown audience is refused with a different error.
    let response = server
        .post_form("/oauth2/token", &format!("{form}&audience=else"))
        .await;
    assert_eq!(response.str("/error"), "invalid_target");
}

#[tokio::test]
async fn a_device_can_ask_for_a_fresh_sign_in() {
    let (server, _) = bootstrapped().await;
    let mut browser = Browser::default();
    let page = browser.get(&server, "/account").await;
    browser.sign_in(&server, &page, "root").await;
    backdate(&server, "/aegis/v1/secret/browsers/", "/proof/at_s").await;

    // The device demands a sign-in from the last five minutes, so the user must sign in again to approve.
    let request_form = "client_id=hearth-cli&max_age=300";
    let authorization = server
        .post_form("/oauth2/device_authorization", request_form)
        .await;
    let code = authorization.str("/user_code");
    let page = browser.submit_device_decision(&server, &code, "approve").await;
    assert_eq!(page.status, 401, "{}", page.text);
    browser.sign_in(&server, &page, "root").await;
    let response = browser.submit_device_decision(&server, &code, "approve").await;
    assert_eq!(response.status, 200);
}
