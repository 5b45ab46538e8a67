//! Browser session lifecycle: re-authentication, step-up, logout, back-channel logout and revocation.
//!
//! The form field `then` is the path to continue at after signing in. The claim `sid` identifies the browser
//! session. In the store, `browsers` are browser sessions, `chains` are the refresh tokens of OAuth clients,
//! and `logouts` are back-channel logouts that may have to be delivered.

use std::sync::{Arc, Mutex};

use axum::http::StatusCode;
use hearth_service::clock::now_s;
use iam_authn::totp;
use iam_server::store::Commit;
use iam_server::store::records::{FactorRecord, factor_key};
use serde_json::{Value, json};

use crate::common::browser::{Browser, field, form, has_sign_in_form, parameter, redirect_target};
use crate::common::relying_party::{RelyingParty, call, claims, edit_records, jwt_header};
use crate::common::{Server, TestResponse, URL, bootstrapped, memory_store};
use crate::oauth_clients::approve_device;

/// A query parameter of an authorization request. `None` would remove the parameter from the request.
type Parameter = (&'static str, Option<&'static str>);

const PROMPT_LOGIN: Parameter = ("prompt", Some("login"));
const PROMPT_NONE: Parameter = ("prompt", Some("none"));
const MAX_AGE_ZERO: Parameter = ("max_age", Some("0"));
/// The `acr` value of a sign-in with two factors.
const TWO_FACTOR_ACR: &str = "2";
const TOTP_PERIOD_S: u64 = 30;

async fn is_access_token_valid(server: &Server, tokens: &TestResponse) -> bool {
    server
        .get("/oauth2/userinfo", &tokens.str("/access_token"))
        .await
        .status
        == 200
}

/// Writes a confirmed TOTP factor for root into the store, and returns an unused code.
async fn enrol_totp(server: &Server, root_token: &str) -> String {
    let root_id = server.get("/v1/whoami", root_token).await.str("/id");
    let store_key = factor_key(root_id.parse().unwrap());
    let factor = FactorRecord {
        v: 1,
        key: vec![7; 20],
        confirmed: true,
        ..FactorRecord::default()
    };
    memory_store(server)
        .commit(Commit::default().put(store_key, &factor))
        .await
        .unwrap();
    totp::code(&factor.key, now_s() / TOTP_PERIOD_S)
}

#[tokio::test]
async fn signing_in_again_keeps_the_other_applications_signed_in() {
    let (server, root) = bootstrapped().await;
    server.create_user(&root, "ada").await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    let chat = RelyingParty::confidential(&server, &root, "chat").await;
    let mut browser = Browser::default();
    let wiki_tokens = wiki.sign_in(&server, &mut browser).await;

    // `chat` demands a new sign-in in two ways. The session continues with a new cookie, so `wiki` stays
    // signed in.
    for sign_in_demand in [PROMPT_LOGIN, MAX_AGE_ZERO] {
        // Backdate the last sign-in, so that a new `auth_time` can be told from it.
        edit_records(&server, "browsers/", |session| {
            session["proof"]["at_s"] = json!(now_s() - 100)
        })
        .await;
        let mut browser_with_old_cookie = browser.clone();
        let started_at_s = now_s();
        let code = chat
            .authorization_code(&server, &mut browser, &[sign_in_demand])
            .await;
        let tokens = chat.redeem(&server, &code).await;
        let id_claims = claims(&tokens.str("/id_token"));
        assert!(id_claims["auth_time"].as_u64().unwrap() >= started_at_s);
        assert_eq!(id_claims["sid"], claims(&wiki_tokens.str("/id_token"))["sid"]);
        assert!(is_access_token_valid(&server, &wiki_tokens).await);
        assert!(
            has_sign_in_form(&browser_with_old_cookie.get(&server, "/device").await),
            "the old cookie must no longer be valid"
        );
    }

    // `chat` demands yet another sign-in, and this time Ada signs in instead of root.
    let page = browser.get(&server, &chat.authorize_path(&[MAX_AGE_ZERO])).await;
    assert!(
        has_sign_in_form(&page),
        "max_age=0 must prompt even within the same second"
    );

    browser.sign_in(&server, &page, "ada").await;
    assert!(
        !is_access_token_valid(&server, &wiki_tokens).await,
        "signing in as another user must end the session"
    );

    // Ada consents to `wiki`. A silent request then fails only because its hint names root.
    wiki.authorization_code(&server, &mut browser, &[]).await;
    let root_id_token = wiki_tokens.str("/id_token");
    let silent_request = wiki.authorize_path(&[PROMPT_NONE, ("id_token_hint", Some(&root_id_token))]);
    let location = redirect_target(&browser.get(&server, &silent_request).await).unwrap();
    assert_eq!(parameter(&location, "error").unwrap(), "login_required");
}

#[tokio::test]
async fn a_client_that_requires_mfa_gets_no_code_without_it() {
    let (server, root) = bootstrapped().await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    let vault = RelyingParty::confidential(&server, &root, "vault").await;
    let mut browser = Browser::default();
    let wiki_tokens = wiki.sign_in(&server, &mut browser).await;
    let vault_tokens = vault.sign_in(&server, &mut browser).await;

    // Requiring MFA ends the client's earlier tokens, and a password alone gets no new ones.
    vault
        .configure(&server, &root, json!({"require_mfa": true}))
        .await;
    assert!(!is_access_token_valid(&server, &vault_tokens).await);
    let (_, approval) = approve_device(&server, &vault, &mut browser).await;
    assert_eq!(approval.status, 401);

    // A client demands MFA through its settings or in its request. The sign-in then stops at a second page.
    for request in [
        vault.authorize_path(&[]),
        wiki.authorize_path(&[("acr_values", Some(TWO_FACTOR_ACR))]),
    ] {
        let page = browser.get(&server, &request).await;
        let page = browser.sign_in(&server, &page, "root").await;
        assert!(redirect_target(&page).is_none(), "{}", page.text);
        // Matches both "Two-factor" and "two-factor".
        assert!(page.text.contains("wo-factor"), "{}", page.text);
    }

    // Root gets a factor and enters the password again, but not yet the code.
    let totp_code = enrol_totp(&server, &root).await;
    let page = browser.get(&server, &vault.authorize_path(&[])).await;
    let second_factor_page = browser.sign_in(&server, &page, "root").await;
    let return_path = field(&second_factor_page.text, "then").unwrap();

    // Until the TOTP code is entered, the session keeps its single-factor level. `wiki` still gets an
    // authorization code without a prompt, but `vault` does not.
    wiki.authorization_code(&server, &mut browser, &[PROMPT_NONE])
        .await;
    let silent_request = vault.authorize_path(&[PROMPT_NONE]);
    let location = redirect_target(&browser.get(&server, &silent_request).await).unwrap();
    assert_eq!(parameter(&location, "error").unwrap(), "login_required");

    // The TOTP code raises the same session to two factors.
    let fields = [("code", totp_code.as_str()), ("then", &return_path)];
    let response = browser.submit(&server, "/second-factor", &fields).await;
    let code = parameter(&redirect_target(&response).unwrap(), "code").unwrap();
    let tokens = vault.redeem(&server, &code).await;
    assert_eq!(claims(&tokens.str("/id_token"))["acr"], TWO_FACTOR_ACR);
    assert!(is_access_token_valid(&server, &wiki_tokens).await);
}

#[tokio::test]
async fn a_user_without_a_second_factor_sets_one_up_for_a_client() {
    let (server, root) = bootstrapped().await;
    let vault = RelyingParty::confidential(&server, &root, "vault").await;
    vault
        .configure(&server, &root, json!({"require_mfa": true, "first_party": true}))
        .await;

    // The password leads to the enrolment page. Its new TOTP key is already in the store, unconfirmed.
    let mut browser = Browser::default();
    let page = browser.get(&server, &vault.authorize_path(&[])).await;
    let page = browser.sign_in(&server, &page, "root").await;
    let csrf_token = field(&page.text, "token").unwrap();
    let totp_key = field(&page.text, "key").unwrap();
    let return_path = field(&page.text, "then").unwrap();
    let stored = memory_store(&server)
        .list("/aegis/v1/secret/factors/")
        .await
        .unwrap();
    let factor: FactorRecord = stored[0].read().unwrap();
    let totp_code = totp::code(&factor.key, now_s() / TOTP_PERIOD_S);
    let submit_enrolment = async |browser: &mut Browser, csrf_token: &str| {
        let fields = [
            ("token", csrf_token),
            ("key", totp_key.as_str()),
            ("then", return_path.as_str()),
            ("code", totp_code.as_str()),
        ];
        browser.submit(&server, "/second-factor/enrol", &fields).await
    };

    // The form needs its CSRF token.
    let refused = submit_enrolment(&mut browser, "forged").await;
    assert_eq!(refused.status, 401, "{}", refused.text);
    let response = submit_enrolment(&mut browser, &csrf_token).await;
    assert_eq!(response.status, 200, "{}", response.text);

    // The authorization request then continues with two factors.
    let location = redirect_target(&browser.get(&server, &return_path).await).unwrap();
    let tokens = vault
        .redeem(&server, &parameter(&location, "code").unwrap())
        .await;
    assert_eq!(claims(&tokens.str("/id_token"))["acr"], TWO_FACTOR_ACR);
}

#[tokio::test]
async fn an_id_token_ends_its_session_without_a_cookie() {
    let (server, root) = bootstrapped().await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    let other_session_tokens = wiki.sign_in(&server, &mut Browser::default()).await;
    for method in ["GET", "POST"] {
        let mut browser = Browser::default();
        let tokens = wiki.sign_in(&server, &mut browser).await;
        let code = wiki
            .authorization_code(&server, &mut browser, &[("scope", Some("openid offline_access"))])
            .await;
        // The sign-out comes from a new browser, so only the ID token identifies the session.
        let logout = async |hint: &str| {
            let query = form(&[("id_token_hint", hint)]);
            let path = format!("/oauth2/logout?{query}");
            Browser::default().send(&server, method, &path, None, query).await
        };
        let id_token = tokens.str("/id_token");
        let other_id_token = other_session_tokens.str("/id_token");

        // An ID token with another token's signature ends nothing.
        let (signed_part, _) = id_token.rsplit_once('.').unwrap();
        let (_, other_signature) = other_id_token.rsplit_once('.').unwrap();
        let forged = format!("{signed_part}.{other_signature}");
        assert!(!logout(&forged).await.text.contains("Signed out"));
        assert!(is_access_token_valid(&server, &tokens).await);

        // The genuine ID token ends the refresh token, the unredeemed code and the browser session.
        logout(&id_token).await;
        let response = wiki.refresh(&server, &tokens.str("/refresh_token")).await;
        assert_eq!(response.str("/error"), "invalid_grant");
        assert_eq!(wiki.redeem(&server, &code).await.str("/error"), "invalid_grant");
        assert!(has_sign_in_form(
            &browser.get(&server, &wiki.authorize_path(&[])).await
        ));
    }

    // Other sessions are unaffected, and a request with neither a hint nor a cookie signs nobody out.
    assert!(is_access_token_valid(&server, &other_session_tokens).await);
    let page = Browser::default().get(&server, "/oauth2/logout").await;
    assert!(!page.text.contains("Signed out"));
}

#[tokio::test]
async fn revocation_fails_for_tokens_that_it_cannot_revoke() {
    let (server, root) = bootstrapped().await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    let cli = RelyingParty {
        name: "hearth-cli",
        secret: None,
    };
    let wiki_tokens = wiki.sign_in(&server, &mut Browser::default()).await;
    let cli_tokens = server.session_tokens("root").await;
    let api_key = server
        .post("/v1/keys", Some(&root), &json!({"name": "ci"}))
        .await
        .str("/secret");
    for (client, token, error) in [
        (&cli, api_key.clone(), "unsupported_token_type"),
        (&wiki, api_key, "unsupported_token_type"),
        (&cli, cli_tokens.str("/access_token"), "unsupported_token_type"),
        (&wiki, wiki_tokens.str("/id_token"), "unsupported_token_type"),
        // Each of these refresh tokens belongs to the other client.
        (&wiki, cli_tokens.str("/refresh_token"), "invalid_grant"),
        (&cli, wiki_tokens.str("/refresh_token"), "invalid_grant"),
    ] {
        let response = client.post(&server, "/oauth2/revoke", &[("token", &token)]).await;
        assert_eq!(response.str("/error"), error, "{token}");
    }

    // A refresh token that was just rotated is still usable, so revoking it must end the session.
    let refreshed = wiki.refresh(&server, &wiki_tokens.str("/refresh_token")).await;
    // Keep the old token's grace period from ending during the test.
    edit_records(&server, "chains/", |chain| {
        chain["rotation"]["until_ms"] = json!(u64::MAX)
    })
    .await;

    // An unknown token is answered with 200 too, but ends nothing.
    let revoke = async |token: &str| wiki.post(&server, "/oauth2/revoke", &[("token", token)]).await;
    assert!(is_access_token_valid(&server, &refreshed).await);
    assert_eq!(revoke("unknown").await.status, 200);
    assert!(is_access_token_valid(&server, &refreshed).await);

    let rotated_token = wiki_tokens.str("/refresh_token");
    assert_eq!(revoke(&rotated_token).await.status, 200);
    assert!(!is_access_token_valid(&server, &refreshed).await);
}

/// The state of a client's back-channel logout endpoint.
struct LogoutInbox {
    response_status: StatusCode,
    tokens: Vec<String>,
}

/// Starts a back-channel logout endpoint that responds with 503 at first. Returns its URI and its state.
async fn start_failing_logout_endpoint() -> (String, Arc<Mutex<LogoutInbox>>) {
    let inbox = Arc::new(Mutex::new(LogoutInbox {
        response_status: StatusCode::SERVICE_UNAVAILABLE,
        tokens: Vec::new(),
    }));
    let shared = Arc::clone(&inbox);
    let receive = move |body: String| async move {
        let mut inbox = shared.lock().unwrap();
        inbox
            .tokens
            .push(body.strip_prefix("logout_token=").unwrap().to_owned());
        inbox.response_status
    };
    let uri = crate::common::tls::serve_plain(axum::Router::new().fallback(receive)).await;
    (uri, inbox)
}

/// Delivers the logout tokens that are due, and returns those that the client has received.
async fn deliver_logout_tokens(server: &Server, inbox: &Mutex<LogoutInbox>) -> Vec<String> {
    server.aegis.send_logout_tokens().await.unwrap();
    std::mem::take(&mut inbox.lock().unwrap().tokens)
}

/// Signs Ada in to `client` in a new browser. Returns her ID token.
async fn sign_in_ada(server: &Server, client: &RelyingParty) -> String {
    let mut browser = Browser::default();
    let page = browser.get(server, "/device").await;
    browser.sign_in(server, &page, "ada").await;
    client.sign_in(server, &mut browser).await.str("/id_token")
}

#[tokio::test]
async fn clients_get_a_logout_token_whenever_a_session_is_ended() {
    let (uri, inbox) = start_failing_logout_endpoint().await;

    let (server, root) = bootstrapped().await;
    server.create_user(&root, "ada").await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    wiki.configure(&server, &root, json!({"backchannel_logout_uri": uri}))
        .await;

    check_logout_is_delivered_with_retries(&server, &wiki, &inbox).await;
    check_session_deletion_is_reported(&server, &root, &wiki, &inbox).await;
    check_expiry_is_not_reported(&server, &wiki, &inbox).await;
    check_disabling_the_user_is_reported(&server, &root, &wiki, &inbox).await;

    // No record of a delivery is left behind.
    let records = server.store.dump();
    let has_pending_delivery = records.iter().any(|entry| entry.key.contains("/logouts/"));
    assert!(!has_pending_delivery);
}

/// Expects the endpoint to be failing with 503, and switches it to 200 for the later checks.
async fn check_logout_is_delivered_with_retries(
    server: &Server,
    wiki: &RelyingParty,
    inbox: &Mutex<LogoutInbox>,
) {
    let id_token = sign_in_ada(server, wiki).await;
    assert_eq!(deliver_logout_tokens(server, inbox).await.len(), 0);

    // The sign-out causes one attempt, which the endpoint records and answers with 503.
    Browser::default()
        .get(server, &format!("/oauth2/logout?id_token_hint={id_token}"))
        .await;
    assert_eq!(deliver_logout_tokens(server, inbox).await.len(), 1);

    // That delivery has failed. It is not repeated before it is due.
    edit_records(server, "logouts/", |record| record["retry_ms"] = json!(u64::MAX)).await;
    assert_eq!(deliver_logout_tokens(server, inbox).await.len(), 0);

    // Once it is due, any server repeats it.
    edit_records(server, "logouts/", |record| record["retry_ms"] = json!(0)).await;
    inbox.lock().unwrap().response_status = StatusCode::OK;
    let other_replica = server.replica("https://other.test").await;
    let delivered = deliver_logout_tokens(&other_replica, inbox).await;
    check_logout_token(server, &delivered[0], &id_token).await;
}

/// The logout token must name the same session, user and client as `id_token`.
async fn check_logout_token(server: &Server, logout_token: &str, id_token: &str) {
    let logout_claims = claims(logout_token);
    let id_claims = claims(id_token);
    for name in ["sid", "sub", "aud"] {
        assert_eq!(logout_claims[name], id_claims[name], "{name}");
    }
    assert_eq!(logout_claims["iss"], URL);
    assert_eq!(
        logout_claims["events"],
        json!({"http://schemas.openid.net/event/backchannel-logout": {}})
    );
    assert!(logout_claims.get("nonce").is_none());
    assert!(jwt_header(logout_token)["typ"] == "logout+jwt");
    let as_hint = Browser::default()
        .get(server, &format!("/oauth2/logout?id_token_hint={logout_token}"))
        .await;
    assert_eq!(
        as_hint.status, 400,
        "a logout token must not be accepted as an ID token"
    );
}

async fn check_session_deletion_is_reported(
    server: &Server,
    root: &str,
    wiki: &RelyingParty,
    inbox: &Mutex<LogoutInbox>,
) {
    sign_in_ada(server, wiki).await;
    let sessions = server.get("/v1/users/ada/sessions", root).await.json();
    let newest = sessions["items"].as_array().unwrap().last().unwrap();
    // For the session of an OAuth client, `program` is the client's name.
    assert_eq!(newest["program"], "wiki");
    let path = format!("/v1/users/ada/sessions/{}", newest["id"].as_str().unwrap());
    call(server, root, "DELETE", &path, Value::Null).await;
    assert_eq!(deliver_logout_tokens(server, inbox).await.len(), 1);
}

async fn check_expiry_is_not_reported(server: &Server, wiki: &RelyingParty, inbox: &Mutex<LogoutInbox>) {
    sign_in_ada(server, wiki).await;
    edit_records(server, "browsers/", |session| session["end_ms"] = json!(0)).await;
    assert_eq!(deliver_logout_tokens(server, inbox).await.len(), 0);
}

async fn check_disabling_the_user_is_reported(
    server: &Server,
    root: &str,
    wiki: &RelyingParty,
    inbox: &Mutex<LogoutInbox>,
) {
    sign_in_ada(server, wiki).await;
    call(server, root, "PATCH", "/v1/users/ada", json!({"disabled": true})).await;
    assert_eq!(deliver_logout_tokens(server, inbox).await.len(), 1);
}
