//! Bootstrap, sign-in, tokens and the device flow, including races and stolen tokens.
//!
//! The prefix of a secret names its kind: `hearth-rt` is a refresh token, `hearth-sa` a service account's
//! secret and `hearth-dc` a device code. A refresh returns a new refresh token, the *successor*.

use std::time::Duration;

use crate::common;
use crate::common::browser::{Browser, field, form, redirect_target};
use crate::common::{PASSWORD, RequestAuth, Server, TOKEN, bootstrapped, server};
use axum::http::StatusCode;
use serde_json::json;

#[tokio::test]
async fn only_one_of_several_concurrent_bootstraps_succeeds() {
    let server = server().await;

    // A bootstrap creates the first administrator. It needs the bootstrap token and a strong password.
    let wrong_token = json!({"token": "wrong", "username": "eve", "password": PASSWORD});
    let response = server.post("/v1/bootstrap", None, &wrong_token).await;
    assert_eq!(response.status, StatusCode::FORBIDDEN, "{}", response.text);
    let weak_password = json!({"token": TOKEN, "username": "root", "password": "short"});
    assert_eq!(
        server.post("/v1/bootstrap", None, &weak_password).await.status,
        StatusCode::BAD_REQUEST
    );

    // Eight valid requests for different usernames race.
    let bootstrap_request =
        |n: u32| json!({"token": TOKEN, "username": format!("root{n}"), "password": PASSWORD});
    let bodies: Vec<_> = (0..8).map(bootstrap_request).collect();
    let racing = bodies.iter().map(|body| server.post("/v1/bootstrap", None, body));

    let mut successes = 0;
    for response in join_all(racing).await {
        match response.status {
            StatusCode::CREATED => successes += 1,
            other => assert_eq!(other, StatusCode::PRECONDITION_FAILED, "{}", response.text),
        }
    }
    assert_eq!(successes, 1);

    // A restart neither allows another bootstrap nor initializes the cluster again.
    let restarted = restart_without_bootstrap_secrets(&server).await;
    let unused_username = bootstrap_request(9);
    assert_eq!(
        restarted
            .post("/v1/bootstrap", None, &unused_username)
            .await
            .status,
        StatusCode::PRECONDITION_FAILED
    );

    assert_eq!(count_records(&server, "/public/principals/"), 1);
}

/// Counts the records in the store whose key contains `key_part`.
fn count_records(server: &Server, key_part: &str) -> usize {
    let records = server.store.dump();
    records
        .iter()
        .filter(|stored| stored.key.contains(key_part))
        .count()
}

/// Opens the store of `server` again, without the CA key and the bootstrap token that the first start needed.
async fn restart_without_bootstrap_secrets(server: &Server) -> Server {
    let secrets = iam_server::app::Secrets {
        ca_cert: server.ca_cert.clone(),
        ca_key: None,
        bootstrap_token: None,
        ..common::secrets()
    };
    let reopened = iam_server::app::Aegis::open(
        server.store.clone().into_store(),
        server.aegis.authorizer().clone(),
        common::settings(),
        &secrets,
    )
    .await
    .unwrap();
    let router = common::router(&reopened);
    Server {
        aegis: reopened,
        router,
        store: server.store.clone(),
        ca_key: String::new(),
        ca_cert: String::new(),
    }
}

/// Polls the futures concurrently and returns their outputs in order.
async fn join_all<T>(futures: impl Iterator<Item = impl Future<Output = T>>) -> Vec<T> {
    // Each future is paired with its output, which is `None` until the future has finished.
    let mut slots: Vec<_> = futures.map(|future| (Box::pin(future), None)).collect();
    std::future::poll_fn(|context| {
        let mut is_any_pending = false;
        for (future, output) in &mut slots {
            if output.is_none() {
                match future.as_mut().poll(context) {
                    std::task::Poll::Ready(value) => *output = Some(value),
                    std::task::Poll::Pending => is_any_pending = true,
                }
            }
        }
        if is_any_pending {
            std::task::Poll::Pending
        } else {
            std::task::Poll::Ready(())
        }
    })
    .await;
    slots.into_iter().filter_map(|(_, output)| output).collect()
}

#[tokio::test]
async fn reuse_of_a_refresh_token_after_its_successor_ends_the_session() {
    let (server, _) = bootstrapped().await;
    let first_token = server.session_tokens("root").await.str("/refresh_token");
    let refresh = async |token: &str| {
        server
            .post_form(
                "/oauth2/token",
                &format!("grant_type=refresh_token&client_id=hearth-cli&refresh_token={token}"),
            )
            .await
    };

    // The user refreshes twice, so the first token's successor has been used too.
    let response = refresh(&first_token).await;
    assert_eq!(response.status, StatusCode::OK, "{}", response.text);
    assert_eq!(response.headers["cache-control"], "no-store");
    let second_token = response.str("/refresh_token");
    assert_eq!(
        server
            .get("/v1/whoami", &response.str("/access_token"))
            .await
            .status,
        StatusCode::OK
    );
    let third_token = refresh(&second_token).await.str("/refresh_token");

    // A thief replays the first token, which ends the session for both the thief and the user.
    let stolen = refresh(&first_token).await;
    assert_eq!(stolen.status, StatusCode::BAD_REQUEST);
    assert_eq!(stolen.str("/error"), "invalid_grant");
    assert_eq!(refresh(&third_token).await.str("/error"), "invalid_grant");
    let audit_log = server.get("/v1/audit", &server.sign_in("root").await).await;
    assert!(
        audit_log.text.contains("session.refresh-reuse"),
        "{}",
        audit_log.text
    );

    // Malformed tokens, secrets of another kind and altered tokens get the same error.
    for invalid_token in [
        "",
        "x",
        "hearth-rt.a.b",
        &first_token.replace("hearth-rt", "hearth-sa"),
        &format!("{first_token}x"),
    ] {
        assert_eq!(
            refresh(invalid_token).await.str("/error"),
            "invalid_grant",
            "{invalid_token}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_refreshes_get_the_same_successor() {
    let (server, _) = bootstrapped().await;

    // In each round, 64 requests redeem the same refresh token at once.
    for _ in 0..10 {
        let token = server.session_tokens("root").await.str("/refresh_token");
        let form = format!("grant_type=refresh_token&refresh_token={token}");
        let mut requests = tokio::task::JoinSet::new();
        for _ in 0..64 {
            let router = server.router.clone();
            let form = form.clone();
            requests.spawn(async move {
                use tower::ServiceExt as _;
                let request = axum::http::Request::post("/oauth2/token")
                    .header("content-type", "application/x-www-form-urlencoded")
                    .body(axum::body::Body::from(form))
                    .unwrap();
                let response = router.oneshot(request).await.unwrap();
                assert_eq!(response.status(), StatusCode::OK);
                let body = axum::body::to_bytes(response.into_body(), 1 << 20).await.unwrap();
                let tokens: serde_json::Value = serde_json::from_slice(&body).unwrap();
                tokens["refresh_token"].clone()
            });
        }

        let mut successors = requests.join_all().await;
        successors.dedup();
        assert_eq!(successors.len(), 1, "the session has forked");
    }
}

#[tokio::test]
async fn revoking_ends_the_session() {
    let (server, _) = bootstrapped().await;
    let token = server.session_tokens("root").await.str("/refresh_token");
    let response = server
        .post_form("/oauth2/revoke", &format!("token={token}"))
        .await;
    assert_eq!(response.status, StatusCode::OK);
    let response = server
        .post_form(
            "/oauth2/token",
            &format!("grant_type=refresh_token&refresh_token={token}"),
        )
        .await;
    assert_eq!(response.str("/error"), "invalid_grant");
}

#[tokio::test]
async fn disabling_a_user_revokes_tokens_and_sessions_immediately() {
    let (server, root) = bootstrapped().await;
    server.create_user(&root, "ada").await;
    let tokens = server.session_tokens("ada").await;
    let access_token = tokens.str("/access_token");
    let refresh_token = tokens.str("/refresh_token");

    // Disables or enables ada. Returns the revision of the policy that contains the change.
    let set_disabled = async |disabled: bool| {
        let body = json!({"disabled": disabled}).to_string();
        let response = server
            .send_json("PATCH", "/v1/users/ada", &RequestAuth::Token(root.clone()), body)
            .await;
        assert_eq!(response.status, StatusCode::OK, "{}", response.text);
        response.headers["hearth-revision"]
            .to_str()
            .unwrap()
            .parse::<i64>()
            .unwrap()
    };

    // When the request returns, the server already applies the change.
    let revision = set_disabled(true).await;
    assert!(server.aegis.authorizer().revision() >= revision);
    assert_eq!(
        server.get("/v1/whoami", &access_token).await.status,
        StatusCode::UNAUTHORIZED
    );
    let sign_in = json!({"username": "ada", "password": PASSWORD});
    assert_eq!(
        server.post("/v1/sessions", None, &sign_in).await.status,
        StatusCode::UNAUTHORIZED
    );

    // Enabling the user again allows new sign-ins only.
    set_disabled(false).await;
    assert_eq!(
        server.get("/v1/whoami", &access_token).await.status,
        StatusCode::UNAUTHORIZED,
        "old tokens stay invalid"
    );
    let response = server
        .post_form(
            "/oauth2/token",
            &format!("grant_type=refresh_token&refresh_token={refresh_token}"),
        )
        .await;
    assert_eq!(response.str("/error"), "invalid_grant", "old sessions stay ended");
    let response = server.get("/v1/whoami", &server.sign_in("ada").await).await;
    assert_eq!(response.status, StatusCode::OK);

    // Users cannot disable themselves.
    let body = json!({"disabled": true}).to_string();
    let self_disable = server
        .send_json("PATCH", "/v1/users/root", &RequestAuth::Token(root.clone()), body)
        .await;
    assert_eq!(self_disable.status, StatusCode::PRECONDITION_FAILED);
}

#[tokio::test]
async fn a_changed_password_ends_other_sign_ins() {
    let (server, root) = bootstrapped().await;
    let ada = server.create_user(&root, "ada").await;
    let change = json!({"old_password": PASSWORD, "new_password": "another fine phrase"});
    let wrong = json!({"old_password": "not it at all", "new_password": "another fine phrase"});
    let response = server.post("/v1/whoami/password", Some(&ada), &wrong).await;
    assert_eq!(response.status, StatusCode::UNAUTHORIZED);

    // The change revokes the existing token and the old password.
    let response = server.post("/v1/whoami/password", Some(&ada), &change).await;
    assert_eq!(response.status, StatusCode::NO_CONTENT, "{}", response.text);
    assert_eq!(
        server.get("/v1/whoami", &ada).await.status,
        StatusCode::UNAUTHORIZED
    );
    let old = json!({"username": "ada", "password": PASSWORD});
    assert_eq!(
        server.post("/v1/sessions", None, &old).await.status,
        StatusCode::UNAUTHORIZED
    );
    let new = json!({"username": "ada", "password": "another fine phrase"});
    assert_eq!(
        server.post("/v1/sessions", None, &new).await.status,
        StatusCode::OK
    );
}

#[tokio::test]
async fn password_guessing_is_throttled_and_reveals_nothing() {
    let (server, _) = bootstrapped().await;
    let guess = async |name: &str| {
        server
            .post(
                "/v1/sessions",
                None,
                &json!({"username": name, "password": "wrong wrong"}),
            )
            .await
    };

    // The response does not reveal whether the user exists.
    let known = guess("root").await;
    let unknown = guess("nobody-here").await;
    assert_eq!(known.status, unknown.status);
    assert_eq!(known.text, unknown.text);

    // Throttling starts after six failures, so the seventh guess for root is throttled.
    let mut last_response = known;
    for _ in 0..6 {
        last_response = guess("root").await;
    }
    assert_eq!(
        last_response.status,
        StatusCode::TOO_MANY_REQUESTS,
        "{}",
        last_response.text
    );
    assert!(last_response.text.contains("wait"), "{}", last_response.text);

    // The correct password is throttled too, so the response does not reveal whether a guess was right.
    let right = json!({"username": "root", "password": PASSWORD});
    assert_eq!(
        server.post("/v1/sessions", None, &right).await.status,
        StatusCode::TOO_MANY_REQUESTS
    );
}

/// Starts a device flow and returns its device code and user code.
async fn begin_device_flow(server: &Server) -> (String, String) {
    let response = server
        .post_form("/oauth2/device_authorization", "client_id=hearth-cli")
        .await;
    assert_eq!(response.status, StatusCode::OK, "{}", response.text);
    assert_eq!(
        response.str("/verification_uri"),
        format!("{}/device", common::URL)
    );
    (response.str("/device_code"), response.str("/user_code"))
}

/// Asks the token endpoint, as the device does, whether the user has approved the device code `code`.
async fn poll_for_tokens(server: &Server, code: &str) -> common::TestResponse {
    let form = format!(
        "grant_type=urn%3Aietf%3Aparams%3Aoauth%3Agrant-type%3Adevice_code&client_id=hearth-cli&device_code={code}"
    );
    server.post_form("/oauth2/token", &form).await
}

#[tokio::test]
async fn user_approves_a_device() {
    let (server, _) = bootstrapped().await;
    let (device_code, user_code) = begin_device_flow(&server).await;

    // A second poll within the polling interval is told to slow down.
    assert_eq!(
        poll_for_tokens(&server, &device_code).await.str("/error"),
        "authorization_pending"
    );
    assert_eq!(
        poll_for_tokens(&server, &device_code).await.str("/error"),
        "slow_down"
    );

    // The browser is not signed in, so the link leads to the sign-in form. That form's field `then` holds the
    // path to return to, so the user code from the link survives the sign-in.
    let mut browser = Browser::default();
    let page = browser
        .get(&server, &format!("/device?user_code={user_code}"))
        .await;
    assert_eq!(
        field(&page.text, "then").unwrap(),
        format!("/device?user_code={user_code}")
    );
    let page = browser.sign_in(&server, &page, "root").await;
    let page = browser.get(&server, &redirect_target(&page).unwrap()).await;
    assert_eq!(field(&page.text, "user_code").as_ref(), Some(&user_code));

    check_invalid_device_decisions(&server, &mut browser, &user_code).await;

    // Case and separators in the code do not matter.
    let typed = user_code.to_lowercase().replace('-', " ");
    let approved = browser.submit_device_decision(&server, &typed, "approve").await;
    assert_eq!(approved.status, StatusCode::OK, "{}", approved.text);
    let response = browser
        .submit_device_decision(&server, &user_code, "approve")
        .await;
    assert_eq!(
        response.status,
        StatusCode::NOT_FOUND,
        "a code can be approved only once"
    );

    // After the polling interval of two seconds, the device gets its tokens.
    tokio::time::sleep(Duration::from_millis(2100)).await;
    let tokens = poll_for_tokens(&server, &device_code).await;
    assert_eq!(tokens.status, StatusCode::OK, "{}", tokens.text);
    let response = server.get("/v1/whoami", &tokens.str("/access_token")).await;
    assert_eq!(response.str("/subject"), "user/root");
    assert_eq!(
        poll_for_tokens(&server, &device_code).await.str("/error"),
        "expired_token",
        "a code gives tokens once"
    );
}

/// Unknown codes and decisions are rejected, and markup in a code is escaped.
async fn check_invalid_device_decisions(server: &Server, browser: &mut Browser, user_code: &str) {
    let response = browser
        .submit_device_decision(server, "BCDF-GHJK", "approve")
        .await;
    assert_eq!(response.status, StatusCode::NOT_FOUND);
    let injection = browser
        .submit_device_decision(server, "\"><script>", "approve")
        .await;
    assert!(injection.text.contains("&lt;script&gt;"), "{}", injection.text);
    let response = browser.submit_device_decision(server, user_code, "perhaps").await;
    assert_eq!(response.status, StatusCode::BAD_REQUEST);
}

#[tokio::test]
async fn user_denies_a_device_and_other_sites_cannot_approve_it() {
    let (server, _) = bootstrapped().await;
    let (device_code, user_code) = begin_device_flow(&server).await;
    let mut browser = Browser::default();
    let response = browser.submit_device_decision(&server, &user_code, "deny").await;
    assert_eq!(response.status, StatusCode::OK);
    // The device learns of the denial once. After that, its code is gone.
    assert_eq!(
        poll_for_tokens(&server, &device_code).await.str("/error"),
        "access_denied"
    );
    assert_eq!(
        poll_for_tokens(&server, &device_code).await.str("/error"),
        "expired_token"
    );

    // Invalid device codes look like expired ones.
    for invalid_token in ["", "x", "hearth-dc.a.b"] {
        assert_eq!(
            poll_for_tokens(&server, invalid_token).await.str("/error"),
            "expired_token"
        );
    }

    // An unknown client cannot start a flow.
    let response = server
        .post_form("/oauth2/device_authorization", "client_id=evil")
        .await;
    assert_eq!(response.str("/error"), "invalid_client");

    check_forged_approvals_are_refused(&server, &mut browser).await;
}

/// An approval needs Aegis's origin, the CSRF token and a session. `browser` must be signed in.
async fn check_forged_approvals_are_refused(server: &Server, browser: &mut Browser) {
    let (_, user_code) = begin_device_flow(server).await;
    let page = browser.get(server, "/device").await;
    let csrf_token = field(&page.text, "token").unwrap();
    let approve = |csrf_token: &str| {
        form(&[
            ("user_code", &user_code),
            ("token", csrf_token),
            ("decision", "approve"),
        ])
    };
    for (origin, csrf_token) in [
        // The origin is foreign, opaque or missing.
        (Some("https://evil.test"), csrf_token.as_str()),
        (Some("null"), &csrf_token),
        (None, &csrf_token),
        // The CSRF token is wrong.
        (Some(common::URL), "x"),
    ] {
        let response = browser
            .send(server, "POST", "/device", origin, approve(csrf_token))
            .await;
        assert_eq!(response.status, StatusCode::FORBIDDEN, "{origin:?}");
    }

    // The origin and the token are right, but this browser has no session.
    let anonymous = Browser::default()
        .send(server, "POST", "/device", Some(common::URL), approve(&csrf_token))
        .await;
    assert_eq!(anonymous.status, StatusCode::UNAUTHORIZED);
}

#[tokio::test]
async fn guessing_user_codes_is_slowed_down() {
    let (server, _) = bootstrapped().await;
    let (_, user_code) = begin_device_flow(&server).await;
    let mut browser = Browser::default();

    // Make seven wrong guesses: `BBBB-ZZZZ`, `CCCC-ZZZZ` and so on.
    let mut statuses = Vec::new();
    for letter in "BCDFGHJ".chars() {
        let guess = format!("{letter}{letter}{letter}{letter}-ZZZZ");
        let response = browser.submit_device_decision(&server, &guess, "approve").await;
        statuses.push(response.status);
    }
    assert_eq!(statuses.first(), Some(&StatusCode::NOT_FOUND));
    assert_eq!(
        statuses.last(),
        Some(&StatusCode::TOO_MANY_REQUESTS),
        "{statuses:?}"
    );

    // The correct code is throttled too, so the response does not reveal whether a guess was right.
    let response = browser
        .submit_device_decision(&server, &user_code, "approve")
        .await;
    assert_eq!(response.status, StatusCode::TOO_MANY_REQUESTS);
}

async fn sign_in_with_secret(server: &Server, id: &str, secret: &str) -> common::TestResponse {
    server
        .post_form(
            "/oauth2/token",
            &format!("grant_type=client_credentials&client_id={id}&client_secret={secret}"),
        )
        .await
}

#[tokio::test]
async fn service_accounts_sign_in_with_their_secret() {
    let (server, root) = bootstrapped().await;

    // Create a service account with a role and a secret.
    let created = server
        .post(
            "/v1/projects/default/service-accounts",
            Some(&root),
            &json!({"name": "robot"}),
        )
        .await;
    assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
    server
        .bind(
            &root,
            "service-account/default/robot",
            "operator",
            "project/default",
        )
        .await;
    let created_secret = server
        .post(
            "/v1/projects/default/service-accounts/robot/secrets",
            Some(&root),
            &json!({}),
        )
        .await;
    assert_eq!(created_secret.status, StatusCode::CREATED);
    assert_eq!(
        created_secret.headers["cache-control"].to_str().unwrap(),
        "no-store"
    );
    let id = created_secret.str("/client_id");
    let client_secret = created_secret.str("/client_secret");

    // The secret yields an access token, but no refresh token.
    let tokens = sign_in_with_secret(&server, &id, &client_secret).await;
    assert_eq!(tokens.status, StatusCode::OK, "{}", tokens.text);
    assert!(tokens.json().get("refresh_token").is_none());
    let access_token = tokens.str("/access_token");
    let identity = server.get("/v1/whoami", &access_token).await;
    assert_eq!(identity.str("/subject"), "service-account/default/robot");
    assert_eq!(identity.str("/bindings/0/role"), "operator");

    // The ID and the secret must both be right.
    let roots_id = server.get("/v1/whoami", &root).await.str("/id");
    for (id, secret) in [
        (roots_id.as_str(), client_secret.as_str()),
        (&id, "wrong"),
        ("x", &client_secret),
        (&id, &client_secret.replace("hearth-sa", "hearth-rt")),
    ] {
        let response = sign_in_with_secret(&server, id, secret).await;
        assert_eq!(response.status, StatusCode::UNAUTHORIZED);
        assert_eq!(response.str("/error"), "invalid_client");
    }

    check_service_account_deletion(&server, &root, &access_token, &id, &client_secret).await;
}

/// Deleting the account revokes its tokens and removes its secrets.
async fn check_service_account_deletion(
    server: &Server,
    root: &str,
    access_token: &str,
    id: &str,
    client_secret: &str,
) {
    let auth = RequestAuth::Token(root.to_owned());
    let deleted = server
        .send_without_body("DELETE", "/v1/projects/default/service-accounts/robot", &auth)
        .await;
    assert_eq!(deleted.status, StatusCode::NO_CONTENT, "{}", deleted.text);
    assert_eq!(
        server.get("/v1/whoami", access_token).await.status,
        StatusCode::UNAUTHORIZED
    );
    assert_eq!(
        sign_in_with_secret(server, id, client_secret).await.str("/error"),
        "invalid_client"
    );
    let remaining: Vec<_> = server
        .store
        .dump()
        .into_iter()
        .filter(|stored| stored.key.contains("/service-accounts/"))
        .collect();
    assert!(remaining.is_empty(), "{remaining:?}");
}

#[tokio::test]
async fn ended_sessions_and_devices_are_swept_and_live_ones_stay() {
    let (server, _) = bootstrapped().await;
    begin_device_flow(&server).await;
    assert_eq!(server.aegis.sweep().await.unwrap(), 0);

    // Expire root's session, which `bootstrapped` opened, and the device request.
    let store = server.store.clone().into_store();
    for prefix in ["/aegis/v1/secret/sessions/", "/aegis/v1/secret/devices/"] {
        for stored in store.list(prefix).await.unwrap() {
            let mut record: serde_json::Value = stored.read().unwrap();
            record["end_ms"] = json!(1);
            store
                .commit(iam_server::store::Commit::default().put(&stored.key, &record))
                .await
                .unwrap();
        }
    }

    // To prevent replays, the server keeps a record of each client assertion until the assertion expires. A
    // sweep runs at most 500 transactions, but it deletes these records in batches. One sweep therefore
    // removes all 600.
    let expired_record = json!({"v": 1, "end_ms": 1});
    let mut used_assertions = iam_server::store::Commit::default();
    let expired_assertions = 600;
    for n in 0..expired_assertions {
        used_assertions = used_assertions.put(format!("/aegis/v1/secret/assertions/{n}"), &expired_record);
    }
    store.commit(used_assertions).await.unwrap();

    let session_and_device = 2;
    assert_eq!(
        server.aegis.sweep().await.unwrap(),
        expired_assertions + session_and_device
    );

    assert_eq!(count_records(&server, "/sessions/"), 0);
    assert_eq!(count_records(&server, "/devices/"), 0);
    assert_eq!(count_records(&server, "/user-codes/"), 0);
}
