//! OpenID Connect sign-in for OAuth clients: the authorization code flow, and the attacks on it.
//!
//! A token family is all the tokens that descend from one authorization code. The store keeps one record for
//! each family under `chains/`.
//!
//! `authorize_path` builds an authorization request with the state `a&b`, the nonce `n-1`, a PKCE challenge
//! and the scope `openid profile groups`. Its argument replaces parameters, or removes them with `None`. The
//! consent and sign-out pages have two hidden fields: `request`, and the CSRF token `token`.

use crate::common;
use crate::common::browser::{Browser, encode, field, form, has_sign_in_form, parameter, redirect_target};
use crate::common::relying_party::{
    CALLBACK, CHALLENGE, POST_LOGOUT_URI, RelyingParty, VERIFIER, claims, edit_records,
};
use crate::common::{RequestAuth, Server, TestResponse, URL, bootstrapped};
use axum::http::StatusCode;
use serde_json::{Value, json};

/// Posts `body` to `path` as a page at `origin` would.
async fn post_from(
    server: &Server,
    browser: &mut Browser,
    origin: &str,
    path: &str,
    body: String,
) -> TestResponse {
    browser.send(server, "POST", path, Some(origin), body).await
}

async fn user_info(server: &Server, token: &str) -> TestResponse {
    server.get("/oauth2/userinfo", token).await
}

#[tokio::test]
async fn client_learns_the_users_identity_but_gets_no_api_access() {
    let (server, root) = bootstrapped().await;
    let group = json!({"members": ["user/root"]}).to_string();
    let auth = RequestAuth::Token(root.clone());
    server.send_json("PUT", "/v1/groups/ops", &auth, group).await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    let mut browser = Browser::default();

    // The user signs in and consents. The pages name the client, its origin and what it will learn.
    let page = browser.get(&server, &wiki.authorize_path(&[])).await;
    assert!(page.text.contains("<strong>wiki</strong>"), "{}", page.text);
    let page = browser.sign_in(&server, &page, "root").await;
    assert!(page.text.contains("your group memberships"), "{}", page.text);
    assert!(
        page.text.contains("<code>https://wiki.example</code>"),
        "{}",
        page.text
    );
    let redirect = redirect_target(&browser.consent(&server, &page, "agree").await).unwrap();
    assert!(
        redirect.starts_with("https://wiki.example/cb?code="),
        "{redirect}"
    );
    assert_eq!(parameter(&redirect, "state").unwrap(), "a&b");
    assert_eq!(parameter(&redirect, "iss").unwrap(), URL);

    // The client redeems the code. The ID token and the userinfo endpoint identify the user.
    let tokens = wiki.redeem(&server, &parameter(&redirect, "code").unwrap()).await;
    assert_eq!(tokens.status, StatusCode::OK, "{}", tokens.text);
    assert_eq!(tokens.headers["cache-control"], "no-store");
    let id_claims = claims(&tokens.str("/id_token"));
    assert_eq!(id_claims["iss"], URL);
    assert_eq!(id_claims["aud"], "wiki");
    assert_eq!(id_claims["nonce"], "n-1");
    assert_eq!(id_claims["amr"], json!(["pwd"]));
    assert_eq!(id_claims["acr"], "1");
    assert_eq!(id_claims["preferred_username"], "root");
    assert_eq!(id_claims["groups"], json!(["ops"]));
    assert!(id_claims["auth_time"].is_u64());

    let access = tokens.str("/access_token");
    let info = user_info(&server, &access).await;
    assert_eq!(info.json()["sub"], id_claims["sub"]);
    assert_eq!(info.str("/preferred_username"), "root");

    // The client cannot act as the user, and the userinfo endpoint rejects the cluster's own tokens.
    assert_eq!(
        server.get("/v1/whoami", &access).await.status,
        StatusCode::UNAUTHORIZED
    );
    assert_eq!(user_info(&server, &root).await.status, StatusCode::UNAUTHORIZED);

    check_silent_sign_in_with_minimal_scope(&server, &wiki, &mut browser).await;
}

/// A second request needs no prompt, and a smaller scope releases fewer claims.
async fn check_silent_sign_in_with_minimal_scope(
    server: &Server,
    wiki: &RelyingParty,
    browser: &mut Browser,
) {
    let code = wiki
        .authorization_code(
            server,
            browser,
            &[("prompt", Some("none")), ("scope", Some("openid"))],
        )
        .await;
    let minimal_tokens = wiki.redeem(server, &code).await;
    let id_claims = claims(&minimal_tokens.str("/id_token"));
    assert!(id_claims.get("preferred_username").is_none(), "{id_claims}");
    assert!(id_claims.get("groups").is_none(), "{id_claims}");
    let minimal_info = user_info(server, &minimal_tokens.str("/access_token"))
        .await
        .json();
    assert_eq!(
        minimal_info.as_object().unwrap().len(),
        1,
        "only `sub` is released"
    );
}

#[tokio::test]
async fn browsers_are_redirected_only_to_registered_uris() {
    let (server, root) = bootstrapped().await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    let mut browser = Browser::default();
    // The user has signed in and consented, so a valid request would be redirected at once.
    wiki.sign_in(&server, &mut browser).await;
    for address in [
        "https://wiki.example/cb/",
        "https://wiki.example/cb?x=1",
        "https://wiki.example/CB",
        "https://wiki.example:443/cb",
        "https://wiki.example/x/../cb",
        "https://wiki.example/cb#",
        "https://wiki.example/c%62",
        "https://wiki.example.evil.example/cb",
        "https://wiki.example@evil.example/cb",
        "https://evil.example/cb",
        "http://wiki.example/cb",
        "http://127.0.0.1:80@evil.example/cb",
        "//evil.example/cb",
        "javascript:alert(1)",
        "",
    ] {
        let response = browser
            .get(&server, &wiki.authorize_path(&[("redirect_uri", Some(address))]))
            .await;
        assert_eq!(response.status, StatusCode::BAD_REQUEST, "{address}");
        assert_eq!(redirect_target(&response), None, "{address}");
    }

    // A repeated redirect URI, an unknown client and an empty request are rejected too.
    let repeated_uri = format!(
        "{}&redirect_uri={}",
        wiki.authorize_path(&[]),
        encode("https://evil.example/")
    );
    let unknown = wiki.authorize_path(&[("client_id", Some("nobody"))]);
    for request in [repeated_uri, unknown, "/oauth2/authorize".to_owned()] {
        let response = browser.get(&server, &request).await;
        assert_eq!(response.status, StatusCode::BAD_REQUEST, "{request}");
        assert_eq!(redirect_target(&response), None, "{request}");
    }

    // A native application on the user's computer gets its port from the OS, so any loopback port is
    // accepted.
    let local = wiki.authorize_path(&[("redirect_uri", Some("http://127.0.0.1:51004/cb"))]);
    let redirect = redirect_target(&browser.get(&server, &local).await).unwrap();
    assert!(
        redirect.starts_with("http://127.0.0.1:51004/cb?code="),
        "{redirect}"
    );
}

/// Every error is returned to the client with the issuer, to prevent mix-up attacks (RFC 9207).
#[tokio::test]
async fn unsupported_requests_return_an_error_to_the_client() {
    let (server, root) = bootstrapped().await;
    let wiki = RelyingParty::public(&server, &root, "wiki").await;
    let mut browser = Browser::default();

    for (changes, error) in [
        (
            vec![("response_type", Some("token"))],
            "unsupported_response_type",
        ),
        (
            vec![("response_type", Some("code id_token"))],
            "unsupported_response_type",
        ),
        (vec![("response_mode", Some("fragment"))], "invalid_request"),
        (vec![("request", Some("x"))], "request_not_supported"),
        (
            vec![("request_uri", Some("https://127.0.0.1/"))],
            "request_uri_not_supported",
        ),
        (vec![("id_token_hint", Some("x"))], "invalid_request"),
        // PKCE cannot be left out or weakened.
        (
            vec![("code_challenge", None), ("code_challenge_method", None)],
            "invalid_request",
        ),
        (
            vec![
                ("code_challenge", Some(VERIFIER)),
                ("code_challenge_method", Some("plain")),
            ],
            "invalid_request",
        ),
        (vec![("code_challenge_method", None)], "invalid_request"),
        (vec![("code_challenge", Some("short"))], "invalid_request"),
        (vec![("prompt", Some("none"))], "login_required"),
        (vec![("prompt", Some("none login"))], "invalid_request"),
    ] {
        let response = browser.get(&server, &wiki.authorize_path(&changes)).await;
        let redirect = redirect_target(&response).unwrap_or_else(|| panic!("{changes:?}: {}", response.text));
        assert!(redirect.starts_with(CALLBACK), "{redirect}");
        let returned = ["error", "state", "iss"].map(|name| parameter(&redirect, name).unwrap());
        assert_eq!(returned, [error, "a&b", URL], "{changes:?}");
        assert!(parameter(&redirect, "code").is_none());
    }

    check_unsupported_grants(&server, &wiki).await;
    check_denied_consent(&server, &wiki, &mut browser).await;
}

async fn check_unsupported_grants(server: &Server, wiki: &RelyingParty) {
    for grant in ["password", "implicit", ""] {
        let response = wiki
            .token(
                server,
                &[("grant_type", grant), ("username", "root"), ("password", "x")],
            )
            .await;
        assert_eq!(response.str("/error"), "unsupported_grant_type", "{grant}");
    }
}

/// When the user refuses consent, the client gets `access_denied` and the next request needs consent again.
async fn check_denied_consent(server: &Server, wiki: &RelyingParty, browser: &mut Browser) {
    let page = browser.get(server, &wiki.authorize_path(&[])).await;
    let page = browser.sign_in(server, &page, "root").await;
    let redirect = redirect_target(&browser.consent(server, &page, "refuse").await).unwrap();
    assert_eq!(parameter(&redirect, "error").unwrap(), "access_denied");
    let silent_request = wiki.authorize_path(&[("prompt", Some("none"))]);
    let redirect = redirect_target(&browser.get(server, &silent_request).await).unwrap();
    assert_eq!(
        parameter(&redirect, "error").unwrap(),
        "consent_required",
        "a refusal must not be stored as consent"
    );
}

#[tokio::test]
async fn code_is_single_use_and_bound_to_its_client_and_verifier() {
    let (server, root) = bootstrapped().await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    let other = RelyingParty::confidential(&server, &root, "other").await;
    let mut browser = Browser::default();
    let code = wiki.authorization_code(&server, &mut browser, &[]).await;
    let base_fields = [("grant_type", "authorization_code"), ("code", code.as_str())];
    let with_fields =
        |extra_fields: &[(&'static str, &'static str)]| [&base_fields[..], extra_fields].concat();

    assert_eq!(
        other.redeem(&server, &code).await.str("/error"),
        "invalid_grant",
        "another client's code"
    );

    // The verifier is missing, empty or wrong, or the redirect URI is missing or not the one of the request.
    for (fields, error) in [
        (with_fields(&[("redirect_uri", CALLBACK)]), "invalid_request"),
        (
            with_fields(&[("redirect_uri", CALLBACK), ("code_verifier", "")]),
            "invalid_grant",
        ),
        (
            with_fields(&[("redirect_uri", CALLBACK), ("code_verifier", CHALLENGE)]),
            "invalid_grant",
        ),
        (
            with_fields(&[("redirect_uri", POST_LOGOUT_URI), ("code_verifier", VERIFIER)]),
            "invalid_grant",
        ),
    ] {
        assert_eq!(
            wiki.token(&server, &fields).await.str("/error"),
            error,
            "{fields:?}"
        );
    }
    let without_uri = wiki
        .token(&server, &with_fields(&[("code_verifier", VERIFIER)]))
        .await;
    assert_eq!(without_uri.str("/error"), "invalid_request");

    // The client's name without its secret is not enough.
    let thief = RelyingParty {
        name: "wiki",
        secret: None,
    };
    let refused = thief.redeem(&server, &code).await;
    assert_eq!(refused.status, StatusCode::UNAUTHORIZED);
    assert_eq!(refused.str("/error"), "invalid_client");
    assert!(refused.headers.contains_key("www-authenticate"));

    // None of the failed attempts has used up the code.
    let tokens = wiki.redeem(&server, &code).await;
    assert_eq!(tokens.status, StatusCode::OK, "{}", tokens.text);

    // If a code is redeemed twice, either request may be an attacker's. The tokens of the first redemption
    // are therefore revoked too.
    assert_eq!(wiki.redeem(&server, &code).await.str("/error"), "invalid_grant");
    assert_eq!(
        user_info(&server, &tokens.str("/access_token")).await.status,
        StatusCode::UNAUTHORIZED
    );
    let response = wiki.refresh(&server, &tokens.str("/refresh_token")).await;
    assert_eq!(response.str("/error"), "invalid_grant");
    let audit_log = server.get("/v1/audit", &root).await;
    assert!(audit_log.text.contains("client.code-reuse"), "{}", audit_log.text);
}

/// Ends the period in which a replaced refresh token may still be used, in all token families.
async fn end_grace_period(server: &Server) {
    edit_records(server, "chains/", |family| {
        family["rotation"]["until_ms"] = json!(0);
        family["rotation"]["retry_until_ms"] = json!(0);
    })
    .await;
}

const CONCURRENT_REQUESTS: usize = 64;

/// Sends copies of one token request concurrently and returns how many succeed.
async fn count_concurrent_successes(server: &Server, body: &str) -> usize {
    use tower::ServiceExt as _;
    let mut set = tokio::task::JoinSet::new();
    for _ in 0..CONCURRENT_REQUESTS {
        let router = server.router.clone();
        let body = body.to_owned();
        set.spawn(async move {
            let request = axum::http::Request::post("/oauth2/token")
                .header("content-type", "application/x-www-form-urlencoded")
                .body(axum::body::Body::from(body))
                .unwrap();
            router.oneshot(request).await.unwrap().status()
        });
    }
    let statuses = set.join_all().await;
    statuses
        .into_iter()
        .filter(|status| *status == StatusCode::OK)
        .count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn parallel_refreshes_share_one_family_and_a_raced_code_ends_its_own() {
    let (server, root) = bootstrapped().await;
    let app = RelyingParty::public(&server, &root, "app").await;
    let family_count = || {
        let records = server.store.dump();
        records
            .iter()
            .filter(|stored| stored.key.contains("/secret/chains/"))
            .count()
    };
    // Several rounds give the requests more chances to interleave.
    for _ in 0..5 {
        // Within the grace period, all concurrent refreshes with one token succeed and the family does not
        // fork.
        let mut browser = Browser::default();
        let refresh = app.sign_in(&server, &mut browser).await.str("/refresh_token");
        assert_eq!(family_count(), 1);
        let fields = [
            ("grant_type", "refresh_token"),
            ("client_id", "app"),
            ("refresh_token", &refresh),
        ];
        assert_eq!(
            count_concurrent_successes(&server, &form(&fields)).await,
            CONCURRENT_REQUESTS
        );
        assert_eq!(family_count(), 1);

        // After the grace period, the same token counts as stolen.
        end_grace_period(&server).await;
        assert_eq!(count_concurrent_successes(&server, &form(&fields)).await, 0);
        assert_eq!(family_count(), 0, "a late reuse has ended the family");

        // Of concurrent redemptions of one code, exactly one succeeds. The others count as reuse.
        let code = app.authorization_code(&server, &mut browser, &[]).await;
        let fields = [
            ("grant_type", "authorization_code"),
            ("client_id", "app"),
            ("code", &code),
            ("redirect_uri", CALLBACK),
            ("code_verifier", VERIFIER),
        ];
        assert_eq!(count_concurrent_successes(&server, &form(&fields)).await, 1);
        assert_eq!(family_count(), 0, "reusing the code must end its family");
    }
}

#[tokio::test]
async fn refresh_tokens_rotate_and_end_with_their_session_or_client() {
    let (server, root) = bootstrapped().await;
    server.create_user(&root, "ada").await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    let other = RelyingParty::public(&server, &root, "other").await;
    let mut browser = Browser::default();
    check_refresh_token_rotation(&server, &wiki, &other, &mut browser).await;
    let offline_tokens = sign_out_keeping_offline_tokens(&server, &wiki, &mut browser).await;
    check_only_own_client_revokes(&server, &wiki, &other, &offline_tokens).await;
    check_tokens_end_with_their_client(&server, &root, &wiki, &mut browser).await;
}

/// A refresh keeps the identity and the time of the sign-in, and replaces the refresh token.
async fn check_refresh_token_rotation(
    server: &Server,
    wiki: &RelyingParty,
    other: &RelyingParty,
    browser: &mut Browser,
) {
    let first = wiki.sign_in(server, browser).await;
    let refresh = first.str("/refresh_token");
    assert_eq!(
        other.refresh(server, &refresh).await.str("/error"),
        "invalid_grant",
        "another client's token"
    );

    let second = wiki.refresh(server, &refresh).await;
    assert_eq!(second.status, StatusCode::OK, "{}", second.text);
    let first_claims = claims(&first.str("/id_token"));
    let refreshed_claims = claims(&second.str("/id_token"));
    assert_eq!(first_claims["auth_time"], refreshed_claims["auth_time"]);
    assert_eq!(first_claims["sub"], refreshed_claims["sub"]);
    assert!(refreshed_claims.get("nonce").is_none());

    // Within the grace period the old token returns the same successor, so the family never forks. The
    // period is extended so that a slow test cannot miss it.
    edit_records(server, "chains/", |family| {
        family["rotation"]["until_ms"] = json!(u64::MAX)
    })
    .await;
    assert_eq!(
        wiki.refresh(server, &refresh).await.str("/refresh_token"),
        second.str("/refresh_token")
    );

    // After the grace period, reusing the old token ends the whole family.
    end_grace_period(server).await;
    assert_eq!(
        wiki.refresh(server, &refresh).await.str("/error"),
        "invalid_grant"
    );
    let response = wiki.refresh(server, &second.str("/refresh_token")).await;
    assert_eq!(response.str("/error"), "invalid_grant");
}

/// Starts two token families, one of them with `offline_access`, and signs the browser out. Checks that only
/// the offline family stays valid, and returns its refreshed tokens.
async fn sign_out_keeping_offline_tokens(
    server: &Server,
    wiki: &RelyingParty,
    browser: &mut Browser,
) -> TestResponse {
    let online_tokens = wiki.sign_in(server, browser).await;
    let offline = [("scope", Some("openid offline_access"))];
    let code = wiki.authorization_code(server, browser, &offline).await;
    let offline_tokens = wiki.redeem(server, &code).await;

    let page = browser.get(server, "/oauth2/logout").await;
    let request = field(&page.text, "request").unwrap();
    let token = field(&page.text, "token").unwrap();
    browser
        .submit(server, "/sign-out", &[("request", &request), ("token", &token)])
        .await;
    assert_eq!(browser.cookie, None);

    let response = user_info(server, &online_tokens.str("/access_token")).await;
    assert_eq!(response.status, StatusCode::UNAUTHORIZED);
    let response = wiki.refresh(server, &online_tokens.str("/refresh_token")).await;
    assert_eq!(response.str("/error"), "invalid_grant");
    let offline_tokens = wiki.refresh(server, &offline_tokens.str("/refresh_token")).await;
    assert_eq!(offline_tokens.status, StatusCode::OK, "{}", offline_tokens.text);
    offline_tokens
}

/// `offline_tokens` belong to `wiki`, so `other` cannot revoke them.
async fn check_only_own_client_revokes(
    server: &Server,
    wiki: &RelyingParty,
    other: &RelyingParty,
    offline_tokens: &TestResponse,
) {
    let revoke = async |client: &RelyingParty, token: &str| {
        let secret = client.secret.as_deref().unwrap_or_default();
        let fields = [
            ("token", token),
            ("client_id", client.name),
            ("client_secret", secret),
        ];
        server.post_form("/oauth2/revoke", &form(&fields)).await.status
    };
    assert_eq!(
        revoke(other, &offline_tokens.str("/refresh_token")).await,
        StatusCode::BAD_REQUEST
    );
    let response = user_info(server, &offline_tokens.str("/access_token")).await;
    assert_eq!(
        response.status,
        StatusCode::OK,
        "a client cannot revoke another client's token"
    );
    assert_eq!(
        revoke(wiki, &offline_tokens.str("/refresh_token")).await,
        StatusCode::OK
    );
    let response = user_info(server, &offline_tokens.str("/access_token")).await;
    assert_eq!(response.status, StatusCode::UNAUTHORIZED);
}

/// Deleting a client ends its tokens and the consents that users gave it.
async fn check_tokens_end_with_their_client(
    server: &Server,
    root: &str,
    wiki: &RelyingParty,
    browser: &mut Browser,
) {
    let tokens = wiki.sign_in(server, browser).await;
    let auth = RequestAuth::Token(root.to_owned());
    let deleted = server
        .send_without_body("DELETE", "/v1/clients/wiki", &auth)
        .await;
    assert_eq!(deleted.status, StatusCode::NO_CONTENT, "{}", deleted.text);
    assert_eq!(
        user_info(server, &tokens.str("/access_token")).await.status,
        StatusCode::UNAUTHORIZED
    );
    let response = wiki.refresh(server, &tokens.str("/refresh_token")).await;
    assert_eq!(response.str("/error"), "invalid_client");

    // A new client with the same name needs the user's consent again.
    let recreated = RelyingParty::confidential(server, root, "wiki").await;
    let page = browser.get(server, &recreated.authorize_path(&[])).await;
    assert!(field(&page.text, "request").is_some(), "{}", page.text);
    let response = recreated.refresh(server, &tokens.str("/refresh_token")).await;
    assert_eq!(response.str("/error"), "invalid_grant");
}

#[tokio::test]
async fn disabled_user_is_signed_out_everywhere_immediately() {
    let (server, root) = bootstrapped().await;
    server.create_user(&root, "ada").await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;

    // Ada gets a browser session, tokens, and a second authorization code that is not yet redeemed.
    let mut browser = Browser::default();
    let page = browser.get(&server, &wiki.authorize_path(&[])).await;
    let page = browser.sign_in(&server, &page, "ada").await;
    let redirect = redirect_target(&browser.consent(&server, &page, "agree").await).unwrap();
    let tokens = wiki.redeem(&server, &parameter(&redirect, "code").unwrap()).await;
    let pending_redirect = redirect_target(&browser.get(&server, &wiki.authorize_path(&[])).await).unwrap();

    // Disabling her ends the access token and the browser session. Enabling her again revives neither.
    for disabled in [true, false] {
        let body = json!({"disabled": disabled}).to_string();
        let auth = RequestAuth::Token(root.clone());
        server.send_json("PATCH", "/v1/users/ada", &auth, body).await;
        assert_eq!(
            user_info(&server, &tokens.str("/access_token")).await.status,
            StatusCode::UNAUTHORIZED
        );
        let response = browser.get(&server, &wiki.authorize_path(&[])).await;
        assert!(
            has_sign_in_form(&response),
            "must sign in again: {}",
            response.text
        );
    }

    // The pending code and the refresh token stay invalid too.
    let code = parameter(&pending_redirect, "code").unwrap();
    assert_eq!(wiki.redeem(&server, &code).await.str("/error"), "invalid_grant");
    let response = wiki.refresh(&server, &tokens.str("/refresh_token")).await;
    assert_eq!(response.str("/error"), "invalid_grant");
}

/// A token of one type is not accepted as another, and the public key cannot be used as an HMAC secret.
#[tokio::test]
async fn algorithms_and_kinds_of_tokens_cannot_be_confused() {
    use base64::Engine as _;
    let (server, root) = bootstrapped().await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    let mut browser = Browser::default();
    let tokens = wiki.sign_in(&server, &mut browser).await;
    let access_token = tokens.str("/access_token");
    let id_token = tokens.str("/id_token");

    // `forge` replaces the algorithm in a token's header. With HS256, it signs the token with the public key
    // as the HMAC secret. With any other algorithm, it leaves the signature empty.
    let keys = server.get("/jwks.json", &root).await.json();
    let key = &keys["keys"][0];
    let b64 = |text: &[u8]| base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(text);
    let forge = |token: &str, alg: &str| {
        let payload = token.split('.').nth(1).unwrap();
        let typ = if token == id_token { "JWT" } else { "at+jwt" };
        let header = json!({"alg": alg, "typ": typ, "kid": key["kid"]}).to_string();
        let signed = format!("{}.{payload}", b64(header.as_bytes()));
        if alg != "HS256" {
            return format!("{signed}.");
        }
        let public_key = key["x"].as_str().unwrap().as_bytes();
        let hmac = aws_lc_rs::hmac::Key::new(aws_lc_rs::hmac::HMAC_SHA256, public_key);
        let signature = b64(aws_lc_rs::hmac::sign(&hmac, signed.as_bytes()).as_ref());
        format!("{signed}.{signature}")
    };

    // Neither a forged access token nor a genuine ID token works as a bearer token.
    assert_eq!(user_info(&server, &access_token).await.status, StatusCode::OK);
    for invalid_token in [
        forge(&access_token, "HS256"),
        forge(&access_token, "none"),
        forge(&access_token, "ES256"),
        id_token.clone(),
    ] {
        assert_eq!(
            user_info(&server, &invalid_token).await.status,
            StatusCode::UNAUTHORIZED,
            "{invalid_token}"
        );
        assert_eq!(
            server.get("/v1/whoami", &invalid_token).await.status,
            StatusCode::UNAUTHORIZED
        );
    }

    // Invalid tokens are ignored as `id_token_hint`, so the user is asked to confirm the sign-out.
    for invalid_token in [
        forge(&id_token, "HS256"),
        forge(&id_token, "none"),
        forge(&id_token, "RS256"),
        access_token,
    ] {
        let page = browser
            .get(&server, &format!("/oauth2/logout?id_token_hint={invalid_token}"))
            .await;
        assert!(field(&page.text, "token").is_some(), "{}", page.text);
    }

    // The genuine ID token signs the user out without a confirmation.
    let page = browser
        .get(&server, &format!("/oauth2/logout?id_token_hint={id_token}"))
        .await;
    assert!(page.text.contains("Signed out"), "{}", page.text);
    assert!(browser.cookie.is_none(), "{}", page.text);
}

#[tokio::test]
async fn a_sign_out_leads_only_to_registered_addresses() {
    let (server, root) = bootstrapped().await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    let mut browser = Browser::default();
    let id_token = wiki.sign_in(&server, &mut browser).await.str("/id_token");
    let logout_url = |uri: &str, extra_params: &str| {
        format!(
            "/oauth2/logout?post_logout_redirect_uri={}{extra_params}",
            encode(uri)
        )
    };
    for request in [
        // The client is missing or unknown.
        logout_url(POST_LOGOUT_URI, ""),
        logout_url(POST_LOGOUT_URI, "&client_id=nobody"),
        // The URI is not one of the client's logout URIs.
        logout_url("https://evil.example/", "&client_id=wiki"),
        logout_url("https://evil.example/", &format!("&id_token_hint={id_token}")),
        logout_url(CALLBACK, "&client_id=wiki"),
        logout_url("https://wiki.example/bye/../x", "&client_id=wiki"),
        logout_url("//evil.example", "&client_id=wiki"),
        // The ID token was issued to another client.
        logout_url(
            POST_LOGOUT_URI,
            &format!("&client_id=other&id_token_hint={id_token}"),
        ),
    ] {
        let response = browser.get(&server, &request).await;
        assert_eq!(response.status, StatusCode::BAD_REQUEST, "{request}");
        assert_eq!(redirect_target(&response), None, "{request}");
        assert!(browser.cookie.is_some(), "the user must stay signed in");
    }

    // A link from another site only shows the confirmation page.
    let page = browser
        .get(&server, &logout_url(POST_LOGOUT_URI, "&client_id=wiki&state=s"))
        .await;
    check_sign_out_confirmation(&server, &mut browser, &page).await;
    check_sign_out_by_post(&server).await;
}

/// `page` asks to confirm a sign-out that the client `wiki` has requested with `state=s`.
async fn check_sign_out_confirmation(server: &Server, browser: &mut Browser, page: &TestResponse) {
    // A cross-site form is rejected, and so is a wrong CSRF token.
    let request = field(&page.text, "request").unwrap();
    let token = field(&page.text, "token").unwrap();
    let forged = form(&[("request", &request), ("token", "x")]);
    let refused = post_from(
        server,
        browser,
        "https://evil.example",
        "/sign-out",
        forged.clone(),
    )
    .await;
    assert_eq!(refused.status, StatusCode::FORBIDDEN);
    let refused = post_from(server, browser, URL, "/sign-out", forged).await;
    assert_eq!(refused.status, StatusCode::FORBIDDEN);

    // The CSRF token is valid only for its own sign-out request.
    let other_request = form(&[("request", ""), ("token", &token)]);
    let refused = post_from(server, browser, URL, "/sign-out", other_request).await;
    assert_eq!(refused.status, StatusCode::FORBIDDEN);

    // The unchanged form signs the user out and returns to the client.
    let response = browser
        .submit(server, "/sign-out", &[("request", &request), ("token", &token)])
        .await;
    assert_eq!(
        redirect_target(&response).unwrap(),
        format!("{POST_LOGOUT_URI}?state=s")
    );
    assert!(browser.cookie.is_none());
}

/// A client may also request the sign-out with a POST. Browsers send no session cookie with a cross-site
/// POST, so Aegis redirects to the GET endpoint, which does receive the cookie.
async fn check_sign_out_by_post(server: &Server) {
    let body = form(&[
        ("client_id", "wiki"),
        ("post_logout_redirect_uri", POST_LOGOUT_URI),
    ]);
    let mut browser = Browser::default();
    let response = post_from(
        server,
        &mut browser,
        "https://wiki.example",
        "/oauth2/logout",
        body,
    )
    .await;
    let redirect = redirect_target(&response).unwrap();
    assert!(
        redirect.starts_with("/oauth2/logout?client_id=wiki"),
        "{}",
        response.text
    );
}

#[tokio::test]
async fn login_csrf_session_fixation_and_forged_consent_are_rejected() {
    let (server, root) = bootstrapped().await;
    server.create_user(&root, "eve").await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    let mut browser = Browser::default();
    let page = browser.get(&server, &wiki.authorize_path(&[])).await;
    let return_to = field(&page.text, "then").unwrap();

    check_login_csrf(&server, &mut browser, &return_to).await;

    // Session fixation: signing in replaces a cookie that the attacker has planted.
    let mut eve = Browser::default();
    let page = eve.get(&server, "/device").await;
    eve.sign_in(&server, &page, "eve").await;
    let planted_cookie = eve.cookie.clone().unwrap();
    browser.cookie = Some(planted_cookie.clone());
    let page = browser
        .get(&server, &wiki.authorize_path(&[("prompt", Some("login"))]))
        .await;
    let consent_page = browser.sign_in(&server, &page, "root").await;
    assert_ne!(browser.cookie.as_ref(), Some(&planted_cookie));
    assert!(
        has_sign_in_form(&eve.get(&server, "/device").await),
        "the planted session must have ended"
    );

    check_forged_cookies(&server, &planted_cookie).await;
    check_forged_consent(&server, &mut browser, &consent_page).await;
}

/// Login CSRF: the attacker tries to sign the victim in to the attacker's account.
async fn check_login_csrf(server: &Server, browser: &mut Browser, return_to: &str) {
    let sign_in = form(&[
        ("then", return_to),
        ("username", "eve"),
        ("password", common::PASSWORD),
    ]);
    for origin in [None, Some("https://evil.example"), Some("null")] {
        let refused = browser
            .send(server, "POST", "/sign-in", origin, sign_in.clone())
            .await;
        assert_eq!(refused.status, StatusCode::FORBIDDEN, "{origin:?}");
        assert!(browser.cookie.is_none(), "{origin:?}");
    }
}

/// A malformed or unknown cookie signs nobody in. Neither does a cookie whose prefix `hearth-bs` (browser
/// session) is replaced with `hearth-ar` (an application's refresh token).
async fn check_forged_cookies(server: &Server, planted_cookie: &str) {
    for forged_cookie in [
        "x",
        "hearth-bs.a.b",
        &planted_cookie.replace("hearth-bs", "hearth-ar"),
    ] {
        let mut other = Browser {
            federation_cookie: None,
            cookie: Some(forged_cookie.to_owned()),
        };
        assert!(
            has_sign_in_form(&other.get(server, "/device").await),
            "{forged_cookie}"
        );
    }
}

/// Forged consent: from another origin, without the CSRF token, or with the token of a different request.
async fn check_forged_consent(server: &Server, browser: &mut Browser, page: &TestResponse) {
    let request = field(&page.text, "request").unwrap();
    let token = field(&page.text, "token").unwrap();
    let agree =
        |request: &str, token: &str| form(&[("request", request), ("token", token), ("decision", "agree")]);
    let forged = agree(&request, &token);
    let cross_site = post_from(server, browser, "https://evil.example", "/consent", forged).await;
    assert_eq!(cross_site.status, StatusCode::FORBIDDEN);

    let widened_request = request.replace("openid", "openid%20offline_access");
    assert_ne!(widened_request, request);
    for (request, token) in [
        (request.as_str(), ""),
        (&request, "x"),
        (&widened_request, &token),
    ] {
        let response = post_from(server, browser, URL, "/consent", agree(request, token)).await;
        assert!(
            redirect_target(&response).is_none(),
            "consent must be requested again: {}",
            response.text
        );
    }

    // The unchanged form is accepted.
    let response = post_from(server, browser, URL, "/consent", agree(&request, &token)).await;
    assert!(redirect_target(&response).unwrap().contains("code="));
}

#[tokio::test]
async fn client_can_require_a_fresh_sign_in() {
    let (server, root) = bootstrapped().await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    let mut browser = Browser::default();
    wiki.sign_in(&server, &mut browser).await;

    // These prompts show the sign-in form although the browser is signed in. `browser.sign_in` panics on a
    // page without that form.
    for changes in [("prompt", Some("login")), ("prompt", Some("select_account"))] {
        let page = browser.get(&server, &wiki.authorize_path(&[changes])).await;
        let response = browser.sign_in(&server, &page, "root").await;
        assert!(
            redirect_target(&response).unwrap().contains("code="),
            "{changes:?}: {}",
            response.text
        );
    }

    // A sign-in from an hour ago satisfies `max_age=7200`, but not `max_age=600`.
    let backdate = |record: &mut Value| {
        let signed_in_at_s = record["proof"]["at_s"].as_u64().unwrap();
        record["proof"]["at_s"] = json!(signed_in_at_s - 3600);
    };
    edit_records(&server, "browsers/", backdate).await;
    let two_hours = browser
        .get(&server, &wiki.authorize_path(&[("max_age", Some("7200"))]))
        .await;
    assert!(redirect_target(&two_hours).is_some());
    let silent = [("max_age", Some("600")), ("prompt", Some("none"))];
    let redirect = redirect_target(&browser.get(&server, &wiki.authorize_path(&silent)).await).unwrap();
    assert_eq!(parameter(&redirect, "error").unwrap(), "login_required");

    // `max_age=0` asks for a new sign-in, and accepts that sign-in instead of asking again.
    let page = browser
        .get(&server, &wiki.authorize_path(&[("max_age", Some("0"))]))
        .await;
    let response = browser.sign_in(&server, &page, "root").await;
    assert!(
        redirect_target(&response).unwrap().contains("code="),
        "{}",
        response.text
    );
}

#[tokio::test]
async fn users_list_and_end_their_sessions() {
    let (server, root) = bootstrapped().await;
    let ada = server.create_user(&root, "ada").await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    let mut browser = Browser::default();
    let tokens = wiki.sign_in(&server, &mut browser).await;
    let listed = server.get("/v1/whoami/sessions", &root).await.json();
    let session_of_kind = |kind: &str| {
        let sessions = listed["items"].as_array().unwrap();
        let matching = sessions.iter().find(|session| session["kind"] == kind);
        matching
            .unwrap_or_else(|| panic!("no {kind} in {listed}"))
            .clone()
    };
    // A session of the CLI has the kind `cluster`, and a session of an OAuth client has the kind `program`.
    // The field `program` holds the client's name in both cases.
    assert_eq!(session_of_kind("cluster")["program"], "hearth-cli");
    let id = session_of_kind("program")["id"].as_str().unwrap().to_owned();
    let end_session = async |path: String, token: &str| {
        let auth = RequestAuth::Token(token.to_owned());
        server.send_without_body("DELETE", &path, &auth).await.status
    };

    // Users end their own sessions.
    let own_path = format!("/v1/whoami/sessions/{id}");
    assert_eq!(
        end_session(own_path.clone(), &ada).await,
        StatusCode::NOT_FOUND,
        "the session belongs to another user"
    );
    assert_eq!(end_session(own_path, &root).await, StatusCode::NO_CONTENT);
    let refused = user_info(&server, &tokens.str("/access_token")).await;
    assert_eq!(refused.status, StatusCode::UNAUTHORIZED);

    // Ending another user's session needs a permission.
    let id = session_of_kind("browser")["id"].as_str().unwrap().to_owned();
    let by_administrator = format!("/v1/users/root/sessions/{id}");
    assert_eq!(
        end_session(by_administrator.clone(), &ada).await,
        StatusCode::FORBIDDEN
    );
    assert_eq!(end_session(by_administrator, &root).await, StatusCode::NO_CONTENT);
    let page = browser.get(&server, "/device").await;
    assert!(has_sign_in_form(&page), "must sign in again");
}

async fn introspect(server: &Server, client: &RelyingParty, token: &str) -> TestResponse {
    let secret = client.secret.as_deref().unwrap_or_default();
    let fields = [
        ("token", token),
        ("client_id", client.name),
        ("client_secret", secret),
    ];
    server.post_form("/oauth2/introspect", &form(&fields)).await
}

#[tokio::test]
async fn confidential_clients_introspect_tokens() {
    let (server, root) = bootstrapped().await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    let gateway = RelyingParty::confidential(&server, &root, "gateway").await;
    RelyingParty::public(&server, &root, "app").await;
    let tokens = wiki.sign_in(&server, &mut Browser::default()).await;

    // Any confidential client can introspect an access token.
    let access = tokens.str("/access_token");
    let refresh = tokens.str("/refresh_token");
    let response = introspect(&server, &gateway, &access).await.json();
    assert_eq!(response["active"], true);
    assert_eq!(response["username"], "root");
    assert_eq!(response["client_id"], "wiki");
    assert_eq!(response["scope"], "openid profile groups");
    let cluster_token = server.session_tokens("root").await.str("/access_token");
    assert_eq!(
        introspect(&server, &gateway, &cluster_token).await.json()["aud"],
        "hearth"
    );
    // `root` is a token for creating credentials, which is valid only at Aegis.
    assert_eq!(
        introspect(&server, &gateway, &root).await.json()["active"],
        false,
        "the token's audience is Aegis only"
    );

    // A refresh token is active only for its own client, and an ID token never is.
    assert_eq!(introspect(&server, &wiki, &refresh).await.json()["active"], true);
    for (client, token) in [
        (&gateway, refresh.as_str()),
        (&wiki, "x"),
        (&wiki, &tokens.str("/id_token")),
    ] {
        assert_eq!(
            introspect(&server, client, token).await.text,
            "{\"active\":false}",
            "{token}"
        );
    }

    check_introspection_needs_a_secret(&server, &access).await;
    check_secret_rotation_and_storage(&server, &root, &wiki, access, refresh).await;
}

/// The caller needs a valid client secret. A public client, a wrong secret and an unknown client are refused.
async fn check_introspection_needs_a_secret(server: &Server, access: &str) {
    for (name, secret) in [("app", None), ("wiki", Some("x".to_owned())), ("nobody", None)] {
        assert_eq!(
            introspect(server, &RelyingParty { name, secret }, access)
                .await
                .status,
            StatusCode::UNAUTHORIZED,
            "{name}"
        );
    }
}

async fn check_secret_rotation_and_storage(
    server: &Server,
    root: &str,
    wiki: &RelyingParty,
    access: String,
    refresh: String,
) {
    // A new secret invalidates the old one immediately, unless `keep_old` is set.
    let rotate_secret = async |options: Value| {
        let rotated = server
            .post("/v1/clients/wiki/secrets", Some(root), &options)
            .await;
        RelyingParty {
            name: "wiki",
            secret: Some(rotated.str("/client_secret")),
        }
    };
    let second = rotate_secret(json!({"keep_old": false})).await;
    assert_eq!(
        introspect(server, wiki, &access).await.status,
        StatusCode::UNAUTHORIZED
    );
    let third = rotate_secret(json!({"keep_old": true})).await;
    for client in [&second, &third] {
        assert_eq!(introspect(server, client, &access).await.status, StatusCode::OK);
    }

    // No secret or token is stored in plain text.
    let secrets = [wiki, &second, &third].map(|client| client.secret.clone().unwrap());
    for stored in server.store.dump() {
        let text = String::from_utf8(stored.value).unwrap();
        // The random part of a secret follows its last dot.
        let is_in_record = |secret: &str| text.contains(secret.rsplit('.').next().unwrap());
        let leaked = secrets
            .iter()
            .chain([&access, &refresh])
            .find(|secret| is_in_record(secret));
        assert_eq!(leaked, None, "{} holds a secret", stored.key);
    }
}

#[tokio::test]
async fn invalid_client_registrations_are_rejected() {
    let (server, root) = bootstrapped().await;
    RelyingParty::confidential(&server, &root, "wiki").await;
    let one_uri = |uri: &str| json!([uri]);
    for (name, uris, status) in [
        // The name is taken, or belongs to the built-in client.
        ("wiki", one_uri(CALLBACK), 409),
        ("hearth-cli", one_uri(CALLBACK), 409),
        // A client needs 1 to 20 redirect URIs, without plain HTTP, wildcards or fragments.
        ("a", json!([]), 400),
        ("a", one_uri("http://wiki.example/"), 400),
        ("a", one_uri("https://*.example/"), 400),
        ("a", one_uri("https://wiki.example/#x"), 400),
        ("a", json!(vec![CALLBACK; 21]), 400),
        // The name is invalid.
        ("../x", one_uri(CALLBACK), 400),
    ] {
        let body = json!({"name": name, "redirect_uris": uris});
        let response = server.post("/v1/clients", Some(&root), &body).await;
        assert_eq!(response.status, status, "{body}: {}", response.text);
    }

    // Only an existing confidential client can get a new secret.
    let missing = server
        .post("/v1/clients/nobody/secrets", Some(&root), &json!({}))
        .await;
    assert_eq!(missing.status, StatusCode::NOT_FOUND);
    RelyingParty::public(&server, &root, "app").await;
    let public = server
        .post("/v1/clients/app/secrets", Some(&root), &json!({}))
        .await;
    assert_eq!(public.status, StatusCode::PRECONDITION_FAILED);
}
