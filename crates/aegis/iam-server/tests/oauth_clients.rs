//! The default behaviour of OAuth clients, their settings, and the attacks that those settings could enable.

use axum::body::Body;
use axum::http::{HeaderMap, Request};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use iam_authn::assertion::ClientKey;
use iam_authn::token::Expectation;
use iam_client::wire::DEVICE_GRANT;
use iam_server::store::Commit;
use serde_json::{Value, json};
use tower::ServiceExt as _;

use crate::common::browser::{Browser, field, form, parameter, redirect_target};
use crate::common::relying_party::{
    CALLBACK, RelyingParty, VERIFIER, call, claims, create_user_with_profile, jwt_header,
};
use crate::common::{Server, TestResponse, URL, bootstrapped, memory_store};

/// Changes for `authorize_path` that remove the PKCE parameters from the authorization request.
const NO_PKCE: [(&str, Option<&str>); 2] = [("code_challenge", None), ("code_challenge_method", None)];

/// Sends an authorization request, which must redirect back to the client. Returns the redirect's `error`
/// parameter, or `None` if the request has succeeded.
async fn authorization_error(server: &Server, browser: &mut Browser, request: &str) -> Option<String> {
    let response = browser.get(server, request).await;
    let redirect = redirect_target(&response).unwrap_or_else(|| panic!("{}", response.text));
    parameter(&redirect, "error")
}

async fn send_with_headers(
    server: &Server,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: String,
) -> (u16, HeaderMap) {
    let mut request = Request::builder()
        .method(method)
        .uri(path)
        .header("content-type", "application/x-www-form-urlencoded");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let response = server
        .router
        .clone()
        .oneshot(request.body(Body::from(body)).unwrap())
        .await
        .unwrap();
    (response.status().as_u16(), response.headers().clone())
}

async fn published_jwks(server: &Server) -> TestResponse {
    let no_token = "";
    server.get("/jwks.json", no_token).await
}

/// Returns whether a key of the published JWKS verifies an ID token for the client `wiki`.
async fn is_valid_id_token(server: &Server, token: &str) -> bool {
    let jwks = published_jwks(server).await.json();
    let keys: Vec<_> = jwks["keys"]
        .as_array()
        .unwrap()
        .iter()
        .filter_map(ClientKey::from_jwk)
        .collect();
    let expect = Expectation {
        issuer: URL,
        audience: "wiki",
    };
    // The token is verified as of 1970, so it cannot have expired.
    let now_s = 0;
    iam_authn::federation::verify(token, &keys, expect, now_s).is_ok()
}

/// Returns the format version of the stored record of the client `wiki`.
fn client_record_version(server: &Server) -> Value {
    let stored = server
        .store
        .dump()
        .into_iter()
        .find(|record| record.key.ends_with("/clients/wiki"));
    stored.unwrap().read::<Value>().unwrap()["v"].clone()
}

#[tokio::test]
async fn new_clients_get_rs256_and_older_ones_keep_es256_and_pkce() {
    let (server, root) = bootstrapped().await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    let mut browser = Browser::default();
    let first_id_token = wiki.sign_in(&server, &mut browser).await.str("/id_token");
    assert_eq!(jwt_header(&first_id_token)["alg"], "RS256");
    assert!(is_valid_id_token(&server, &first_id_token).await);
    // The record has format version 2, which an older release rejects. That release would otherwise ignore
    // the settings that restrict access.
    assert_eq!(client_record_version(&server), 2);

    check_rsa_key_rotation(&server, &root, &first_id_token).await;
    let new_id_token = wiki.sign_in(&server, &mut browser).await.str("/id_token");
    assert!(is_valid_id_token(&server, &new_id_token).await);

    // Without its options record, the client looks as if an older release had created it. Such a client gets
    // ES256 tokens and must use PKCE.
    let delete_options = Commit {
        delete_prefixes: vec!["/aegis/v1/secret/client-options/".to_owned()],
        ..Commit::default()
    };
    memory_store(&server).commit(delete_options).await.unwrap();
    // In every release, a write to a client is also a change of the policy.
    let root = server.sign_in("root").await;
    server.create_project(&root, "later").await;
    let token = wiki.sign_in(&server, &mut browser).await.str("/id_token");
    assert_eq!(jwt_header(&token)["alg"], "ES256");
    assert_eq!(
        authorization_error(&server, &mut browser, &wiki.authorize_path(&NO_PKCE))
            .await
            .unwrap(),
        "invalid_request"
    );
}

/// The RSA key for ID tokens rotates together with the cluster's signing key.
async fn check_rsa_key_rotation(server: &Server, root: &str, earlier_id_token: &str) {
    let rotate = async |options: Value| {
        let rotated = server.post("/v1/signing-keys", Some(root), &options).await;
        assert!(rotated.status.is_success(), "{}", rotated.text);
    };
    let rsa_key_count = async || published_jwks(server).await.text.matches("\"RSA\"").count();

    // A gradual rotation publishes the new key beside the old key, so earlier ID tokens stay valid.
    rotate(json!({"at_once": false})).await;
    assert_eq!(rsa_key_count().await, 2);
    assert!(is_valid_id_token(server, earlier_id_token).await);

    // An immediate rotation withdraws all earlier keys.
    rotate(json!({"at_once": true})).await;
    assert_eq!(rsa_key_count().await, 1);
    assert!(!is_valid_id_token(server, earlier_id_token).await);
}

#[tokio::test]
async fn pkce_is_optional_with_a_secret_and_cannot_be_stripped() {
    let (server, root) = bootstrapped().await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    let mut browser = Browser::default();
    let code = wiki.authorization_code(&server, &mut browser, &NO_PKCE).await;

    // `redeem` sends a PKCE verifier, but this code has no challenge. That is refused, because an attacker
    // may have stripped the challenge from the authorization request.
    assert_eq!(wiki.redeem(&server, &code).await.str("/error"), "invalid_grant");

    // Without a verifier, the same code is accepted.
    let fields = [
        ("grant_type", "authorization_code"),
        ("code", &code),
        ("redirect_uri", CALLBACK),
    ];
    assert_eq!(wiki.token(&server, &fields).await.status, 200);

    // A challenge without a method means `plain`, which is not supported.
    let plain = wiki.authorize_path(&[
        ("code_challenge", Some(VERIFIER)),
        ("code_challenge_method", None),
    ]);
    assert_eq!(
        authorization_error(&server, &mut browser, &plain).await.unwrap(),
        "invalid_request"
    );

    // A setting makes PKCE mandatory for this client too.
    wiki.configure(&server, &root, json!({"require_pkce": true}))
        .await;
    assert_eq!(
        authorization_error(&server, &mut browser, &wiki.authorize_path(&NO_PKCE))
            .await
            .unwrap(),
        "invalid_request"
    );
}

#[tokio::test]
async fn scopes_release_the_profile_and_the_email_address() {
    let (server, root) = bootstrapped().await;
    create_user_with_profile(
        &server,
        &root,
        "Jane.Doe@example.org",
        "Jane Doe",
        "jane@example.org",
    )
    .await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    wiki.configure(&server, &root, json!({"first_party": true})).await;
    let mut browser = Browser::default();

    // The login hint fills in the user name, and its quote does not end the HTML attribute.
    let page = browser
        .get(&server, &wiki.authorize_path(&[("login_hint", Some("jane\"<"))]))
        .await;
    assert_eq!(field(&page.text, "username").unwrap(), "jane\"<");
    let signed_in = browser.sign_in(&server, &page, "Jane.Doe@example.org").await;
    assert!(
        redirect_target(&signed_in).is_some(),
        "a first party needs no consent: {}",
        signed_in.text
    );

    let profile_claims = json!({"preferred_username": "Jane.Doe@example.org", "name": "Jane Doe"});
    let email_claims = json!({"email": "jane@example.org", "email_verified": true});
    let no_claims = json!({});
    for (scope, default_scopes, expected_besides_sub) in [
        ("openid profile", json!([]), &profile_claims),
        ("openid email phone", json!([]), &email_claims),
        ("openid", json!([]), &no_claims),
        // The client's default scopes are added to the requested ones.
        ("openid", json!(["email"]), &email_claims),
        // Without `openid` there is no ID token, but the userinfo endpoint still answers.
        ("profile", json!([]), &profile_claims),
    ] {
        wiki.configure(&server, &root, json!({"default_scopes": default_scopes}))
            .await;

        // The server must treat the parameters that have no value as omitted.
        let changes = [
            ("max_age", Some("")),
            ("response_mode", Some("")),
            ("request", Some("")),
            ("request_uri", Some("")),
            ("scope", Some(scope)),
        ];
        let code = wiki.authorization_code(&server, &mut browser, &changes).await;
        let tokens = wiki.redeem(&server, &code).await;

        // The ID token and the userinfo endpoint release the same claims.
        let userinfo_form = form(&[("access_token", &tokens.str("/access_token"))]);
        let mut userinfo = server.post_form("/oauth2/userinfo", &userinfo_form).await.json();
        let id_claims = tokens.json()["id_token"].as_str().map(claims);
        assert_eq!(id_claims.is_some(), scope.contains("openid"));
        if let Some(id_claims) = &id_claims {
            for name in ["sub", "preferred_username", "name", "email", "email_verified"] {
                assert_eq!(id_claims[name], userinfo[name], "{name} with {scope}");
            }
        }
        userinfo.as_object_mut().unwrap().remove("sub");
        assert_eq!(&userinfo, expected_besides_sub, "{scope}");
    }
}

#[tokio::test]
async fn basic_credentials_are_form_decoded() {
    let (server, root) = bootstrapped().await;
    let secret = RelyingParty::confidential(&server, &root, "my-wiki")
        .await
        .secret
        .unwrap();
    let plain = format!("my-wiki:{secret}");
    let encoded_secret = secret.replace('-', "%2D").replace('.', "%2E").replace('_', "%5F");
    let percent_encoded = format!("my%2Dwiki:{encoded_secret}");
    let not_utf8 = format!("{plain}%FF");
    let repeated_credentials = format!("&client_id=my-wiki&client_secret={secret}");

    for (name_and_secret, extra_params, status) in [
        (&percent_encoded, "", 200),
        // The form may repeat the credentials or leave them empty, but not contradict them.
        (&plain, repeated_credentials.as_str(), 200),
        (&plain, "&client_id=&client_secret=", 200),
        (&plain, "&client_secret=other", 400),
        (&not_utf8, "", 401),
    ] {
        let basic = format!("Basic {}", STANDARD.encode(name_and_secret));
        let headers = [("authorization", basic.as_str())];
        let body = format!("token=x{extra_params}");
        let (actual_status, _) =
            send_with_headers(&server, "POST", "/oauth2/introspect", &headers, body).await;
        assert_eq!(actual_status, status, "{name_and_secret}{extra_params}");
    }
}

/// Returns the origin that CORS allows for a request from `origin`, or `None` if CORS allows none. Asserts
/// that the preflight and the request itself get the same answer.
async fn allowed_origin(server: &Server, path: &str, origin: &str) -> Option<String> {
    let allowed_for = async |method: &str| {
        let request_headers = [("origin", origin), ("access-control-request-method", "POST")];
        let (_, headers) = send_with_headers(server, method, path, &request_headers, String::new()).await;
        assert!(!headers.contains_key("access-control-allow-credentials"));
        headers
            .get("access-control-allow-origin")
            .map(|value| value.to_str().unwrap().to_owned())
    };
    let by_preflight = allowed_for("OPTIONS").await;
    let by_request = allowed_for("POST").await;
    assert_eq!(by_preflight, by_request, "{path}");
    by_request
}

#[tokio::test]
async fn only_registered_origins_read_responses() {
    let (server, root) = bootstrapped().await;

    let wiki_origin = "https://wiki.example";
    assert_eq!(allowed_origin(&server, "/oauth2/token", wiki_origin).await, None);

    // The OAuth endpoints allow the origins in `allowed_origins` and those of the client's redirect URIs.
    // `RelyingParty::public` registers a redirect URI at `wiki_origin`.
    let client = RelyingParty::public(&server, &root, "wiki").await;
    client
        .configure(
            &server,
            &root,
            json!({"allowed_origins": ["https://Docs.example:443/"]}),
        )
        .await;
    for path in ["/oauth2/token", "/oauth2/userinfo", "/oauth2/revoke"] {
        for origin in [wiki_origin, "https://docs.example"] {
            assert_eq!(
                allowed_origin(&server, path, origin).await.as_deref(),
                Some(origin)
            );
        }
        for other in [
            "null",
            "http://wiki.example",
            "https://wiki.example:444",
            "https://wiki.example.evil.example",
        ] {
            assert_eq!(allowed_origin(&server, path, other).await, None, "{other}");
        }
    }

    // Those origins cannot read pages or the API. Every origin can read the key set.
    for path in [
        "/oauth2/authorize",
        "/oauth2/introspect",
        "/account",
        "/sign-in",
        "/v1/sessions",
    ] {
        assert_eq!(allowed_origin(&server, path, wiki_origin).await, None, "{path}");
    }
    assert_eq!(
        allowed_origin(&server, "/jwks.json", "https://any.example")
            .await
            .as_deref(),
        Some("*")
    );

    // Deleting the client withdraws its origins.
    call(&server, &root, "DELETE", "/v1/clients/wiki", Value::Null).await;
    assert_eq!(allowed_origin(&server, "/oauth2/token", wiki_origin).await, None);
}

#[tokio::test]
async fn form_post_carries_the_response_as_text() {
    let (server, root) = bootstrapped().await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    let mut browser = Browser::default();
    let state = "\"><script>alert(1)</script>";
    let request = |extra_param| {
        wiki.authorize_path(&[
            ("response_mode", Some("form_post")),
            ("state", Some(state)),
            extra_param,
        ])
    };

    // An error is returned in a form too. The browser has not signed in yet.
    let page = browser.get(&server, &request(("prompt", Some("none")))).await;
    assert_eq!(field(&page.text, "error").unwrap(), "login_required");

    // The form posts to the callback, and the markup in `state` arrives as text.
    wiki.sign_in(&server, &mut browser).await;
    let page = browser.get(&server, &request(("prompt", None))).await;
    assert!(
        page.text.contains(&format!("action=\"{CALLBACK}\"")),
        "{}",
        page.text
    );
    assert_eq!(field(&page.text, "state").unwrap(), state);
    assert_eq!(field(&page.text, "iss").unwrap(), URL);
    let response = wiki.redeem(&server, &field(&page.text, "code").unwrap()).await;
    assert_eq!(response.status, 200);

    // No form is shown that would post to an unregistered URI.
    let unregistered_uri = browser
        .get(&server, &request(("redirect_uri", Some("https://evil.example/"))))
        .await;
    assert_eq!(unregistered_uri.status, 400);
    assert!(!unregistered_uri.text.contains("<form"));
}

/// Starts a device request, and lets the browser's user approve it. Returns the device code and the page
/// that answers the approval.
pub(crate) async fn approve_device(
    server: &Server,
    client: &RelyingParty,
    browser: &mut Browser,
) -> (String, TestResponse) {
    let authorization = client
        .post(
            server,
            "/oauth2/device_authorization",
            &[("scope", "openid groups")],
        )
        .await;
    let user_code = authorization.str("/user_code");

    // The first submission only leads to a review page, even though it says `approve`. That page names the
    // client and the device's address, which is `0.0.0.0` because the harness uses no socket.
    let review = browser
        .submit_device_decision(server, &user_code, "approve")
        .await;
    let client_label = format!("<strong>{}</strong> at <code>0.0.0.0</code>", client.name);
    assert!(review.text.contains(&client_label), "{}", review.text);
    assert!(review.text.contains("group memberships"), "{}", review.text);

    // Submitting the review page approves the device.
    let csrf_token = field(&review.text, "token").unwrap();
    let fields = [
        ("user_code", user_code.as_str()),
        ("token", &csrf_token),
        ("decision", "approve"),
    ];
    let device_code = authorization.str("/device_code");
    let result_page = browser.submit(server, "/device", &fields).await;
    (device_code, result_page)
}

async fn poll_for_tokens(server: &Server, client: &RelyingParty, code: &str) -> TestResponse {
    client
        .token(server, &[("grant_type", DEVICE_GRANT), ("device_code", code)])
        .await
}

#[tokio::test]
async fn a_device_code_gives_its_own_client_tokens_once_and_no_session() {
    let (server, root) = bootstrapped().await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    let other = RelyingParty::public(&server, &root, "other").await;
    let (device_code, page) = approve_device(&server, &wiki, &mut Browser::default()).await;
    assert!(page.text.contains("Device approved"), "{}", page.text);

    // To any other client the code looks expired. Its own client must present the secret.
    let without_secret = |name| RelyingParty { name, secret: None };
    for (client, error) in [
        (&other, "expired_token"),
        (&without_secret("hearth-cli"), "expired_token"),
        (&without_secret("wiki"), "invalid_client"),
    ] {
        assert_eq!(
            poll_for_tokens(&server, client, &device_code).await.str("/error"),
            error,
            "{}",
            client.name
        );
    }

    // The client gets its tokens once. The access token is not valid for the cluster's API.
    let tokens = poll_for_tokens(&server, &wiki, &device_code).await;
    assert!(is_valid_id_token(&server, &tokens.str("/id_token")).await);
    let response = server.get("/v1/whoami", &tokens.str("/access_token")).await;
    assert_eq!(response.status, 401);
    assert_eq!(
        poll_for_tokens(&server, &wiki, &device_code).await.str("/error"),
        "expired_token"
    );

    // A setting turns the device flow off for a client.
    other
        .configure(&server, &root, json!({"device_flow": false}))
        .await;
    let refused = other.post(&server, "/oauth2/device_authorization", &[]).await;
    assert_eq!(refused.str("/error"), "unauthorized_client");
}

async fn put_group(server: &Server, root: &str, name: &str, members: Value) -> TestResponse {
    let path = format!("/v1/groups/{name}");
    call(server, root, "PUT", &path, json!({"members": members})).await
}

#[tokio::test]
async fn allowed_groups_apply_to_every_grant() {
    let (server, root) = bootstrapped().await;
    let set_members = async |members: Value| {
        let response = put_group(&server, &root, "ops", members).await;
        assert!(response.status.is_success(), "{}", response.text);
    };
    set_members(json!(["user/root"])).await;
    put_group(&server, &root, "staff", json!(["group/ops"])).await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    wiki.configure(&server, &root, json!({"allowed_groups": ["staff"]}))
        .await;

    // Get tokens, an authorization code and a device code while root is a member through `ops`.
    let mut browser = Browser::default();
    let tokens = wiki.sign_in(&server, &mut browser).await;
    let code = wiki.authorization_code(&server, &mut browser, &[]).await;
    let (device_code, _) = approve_device(&server, &wiki, &mut browser).await;

    // After root has left the group, none of them works and no new ones are issued.
    set_members(json!([])).await;
    assert_eq!(
        authorization_error(&server, &mut browser, &wiki.authorize_path(&[]))
            .await
            .unwrap(),
        "access_denied"
    );
    let response = server.get("/oauth2/userinfo", &tokens.str("/access_token")).await;
    assert_eq!(response.status, 401);
    let response = wiki.refresh(&server, &tokens.str("/refresh_token")).await;
    assert_eq!(response.str("/error"), "invalid_grant");
    assert_eq!(wiki.redeem(&server, &code).await.str("/error"), "invalid_grant");
    assert_eq!(
        poll_for_tokens(&server, &wiki, &device_code).await.str("/error"),
        "access_denied"
    );
    let (_, page) = approve_device(&server, &wiki, &mut browser).await;
    assert_eq!(page.status, 403);

    // Neither deleting the group nor creating another with the same name gives access to the client.
    let response = call(&server, &root, "DELETE", "/v1/groups/staff", Value::Null).await;
    assert_eq!(response.status, 204);
    put_group(&server, &root, "staff", json!(["user/root"])).await;
    assert_eq!(
        authorization_error(&server, &mut browser, &wiki.authorize_path(&[]))
            .await
            .unwrap(),
        "access_denied"
    );

    // An empty list admits every user.
    wiki.configure(&server, &root, json!({"allowed_groups": []}))
        .await;
    assert_eq!(
        authorization_error(&server, &mut browser, &wiki.authorize_path(&[])).await,
        None
    );
}

async fn update_client(server: &Server, root: &str, name: &str, body: Value) -> TestResponse {
    call(server, root, "PATCH", &format!("/v1/clients/{name}"), body).await
}

#[tokio::test]
async fn client_updates_are_validated_and_atomic() {
    let (server, root) = bootstrapped().await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    RelyingParty::public(&server, &root, "app").await;

    check_invalid_update_changes_nothing(&server, &root).await;
    check_redirect_uris_are_replaced(&server, &root, &wiki).await;
    check_secret_rotation(&server, &root, &wiki).await;
}

/// An invalid setting also prevents the valid change of `logout_uris` in the same request.
async fn check_invalid_update_changes_nothing(server: &Server, root: &str) {
    let before = server.get("/v1/clients", root).await.text;
    for (name, settings, status) in [
        // A public client always needs PKCE.
        ("app", json!({"require_pkce": false}), 400),
        ("wiki", json!({"allowed_groups": ["nobody"]}), 404),
        (
            "wiki",
            json!({"allowed_origins": ["https://a.example/path"]}),
            400,
        ),
        ("wiki", json!({"allowed_origins": ["*"]}), 400),
        ("wiki", json!({"default_scopes": ["offline_access"]}), 400),
        ("wiki", json!({"id_token_algorithm": "HS256"}), 400),
        ("wiki", json!({"backchannel_logout_uri": "oc://logout"}), 400),
        (
            "wiki",
            json!({"backchannel_logout_uri": "http://wiki.example/"}),
            400,
        ),
        // A misspelt setting.
        ("wiki", json!({"require_mfaa": true}), 400),
    ] {
        let response = update_client(
            server,
            root,
            name,
            json!({"logout_uris": [], "settings": settings}),
        )
        .await;
        assert_eq!(response.status, status, "{settings}");
    }
    assert_eq!(server.get("/v1/clients", root).await.text, before);
}

/// These redirect URIs are accepted only with the setting `allow_http`. They replace the registered URIs.
async fn check_redirect_uris_are_replaced(server: &Server, root: &str, wiki: &RelyingParty) {
    let uris = json!([
        "oc://android.owncloud.com",
        "http://192.168.1.5/cb",
        "http://wiki.example/cb"
    ]);
    assert_eq!(
        update_client(server, root, "wiki", json!({"redirect_uris": uris}))
            .await
            .status,
        400
    );
    let updated = update_client(
        server,
        root,
        "wiki",
        json!({"redirect_uris": uris, "settings": {"allow_http": true}}),
    )
    .await;
    assert_eq!(updated.json()["redirect_uris"], uris);

    // The callback that `authorize_path` sends by default is no longer registered, but the new URIs are.
    let mut browser = Browser::default();
    assert_eq!(browser.get(server, &wiki.authorize_path(&[])).await.status, 400);
    wiki.authorization_code(
        server,
        &mut browser,
        &[("redirect_uri", Some("oc://android.owncloud.com"))],
    )
    .await;
}

/// Rotating the secret keeps the settings, here the `allow_http` that `check_redirect_uris_are_replaced` has
/// set. The old secret, which `wiki` still holds, works until it is revoked.
async fn check_secret_rotation(server: &Server, root: &str, wiki: &RelyingParty) {
    let rotated = server
        .post("/v1/clients/wiki/secrets", Some(root), &json!({"keep_old": true}))
        .await
        .json();
    crate::common::assert_readable_by_released_clients("ClientSettings", &rotated["client"]["settings"]);
    assert_eq!(rotated["client"]["has_old_secret"], true);
    assert_eq!(rotated["client"]["settings"]["allow_http"], true);
    let response = wiki.post(server, "/oauth2/introspect", &[("token", "x")]).await;
    assert_eq!(response.status, 200);
    update_client(server, root, "wiki", json!({"revoke_old_secret": true})).await;
    let response = wiki.post(server, "/oauth2/introspect", &[("token", "x")]).await;
    assert_eq!(response.status, 401);
}
