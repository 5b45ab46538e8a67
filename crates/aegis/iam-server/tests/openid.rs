//! OpenID Connect sign-in for OAuth clients: the authorization code flow, and the attacks on it.

use crate::common;
use crate::common::browser::{Browser, encode, field, form, onward, parameter};
use crate::common::program::{AFTER, CALLBACK, CHALLENGE, Program, VERIFIER, claims, edit_records};
use crate::common::{Answer, As, Server, URL, bootstrapped};
use axum::http::StatusCode;
use serde_json::{Value, json};

async fn user_info(server: &Server, token: &str) -> Answer {
    server.get("/oauth2/userinfo", token).await
}

#[tokio::test]
async fn a_program_learns_who_signed_in_and_nothing_else_opens_for_it() {
    let (server, root) = bootstrapped().await;
    let group = json!({"members": ["user/root"]}).to_string();
    let who = As::Token(root.clone());
    server
        .send("PUT", "/v1/groups/ops", &who, "application/json", group)
        .await;
    let wiki = Program::new(&server, &root, "wiki", false).await;
    let mut browser = Browser::default();

    let page = browser.get(&server, &wiki.request(&[])).await;
    assert!(page.text.contains("<strong>wiki</strong>"), "{}", page.text);
    let page = browser.sign_in(&server, &page, "root").await;
    assert!(page.text.contains("your group memberships"), "{}", page.text);
    assert!(
        page.text.contains("<code>https://wiki.example</code>"),
        "{}",
        page.text
    );
    let back = onward(&browser.consent(&server, &page, "agree").await).unwrap();
    assert!(back.starts_with("https://wiki.example/cb?code="), "{back}");
    assert_eq!(parameter(&back, "state").unwrap(), "a&b");
    assert_eq!(parameter(&back, "iss").unwrap(), URL);

    let tokens = wiki.redeem(&server, &parameter(&back, "code").unwrap()).await;
    assert_eq!(tokens.status, StatusCode::OK, "{}", tokens.text);
    assert_eq!(tokens.headers["cache-control"], "no-store");
    let id = claims(&tokens.str("/id_token"));
    assert_eq!(
        (&id["iss"], &id["aud"], &id["nonce"]),
        (&json!(URL), &json!("wiki"), &json!("n-1"))
    );
    assert_eq!((&id["amr"], &id["acr"]), (&json!(["pwd"]), &json!("1")));
    assert_eq!(
        (&id["preferred_username"], &id["groups"]),
        (&json!("root"), &json!(["ops"]))
    );
    assert!(id["auth_time"].is_u64());

    let access = tokens.str("/access_token");
    let known = user_info(&server, &access).await;
    assert_eq!(
        (&known.json()["sub"], known.str("/preferred_username")),
        (&id["sub"], "root".to_owned())
    );
    // The client cannot act as the user, and the userinfo endpoint rejects the cluster's own tokens.
    assert_eq!(
        server.get("/v1/whoami", &access).await.status,
        StatusCode::UNAUTHORIZED
    );
    assert_eq!(user_info(&server, &root).await.status, StatusCode::UNAUTHORIZED);

    // A second request needs no prompt, and a smaller scope releases fewer claims.
    let code = wiki
        .code(
            &server,
            &mut browser,
            &[("prompt", Some("none")), ("scope", Some("openid"))],
        )
        .await;
    let less = wiki.redeem(&server, &code).await;
    let id = claims(&less.str("/id_token"));
    assert!(
        id.get("preferred_username").is_none() && id.get("groups").is_none(),
        "{id}"
    );
    assert_eq!(
        user_info(&server, &less.str("/access_token"))
            .await
            .json()
            .as_object()
            .unwrap()
            .len(),
        1
    );
}

#[tokio::test]
async fn browsers_are_sent_nowhere_but_to_registered_addresses() {
    let (server, root) = bootstrapped().await;
    let wiki = Program::new(&server, &root, "wiki", false).await;
    let mut browser = Browser::default();
    wiki.signed_in(&server, &mut browser).await;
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
        let answer = browser
            .get(&server, &wiki.request(&[("redirect_uri", Some(address))]))
            .await;
        assert_eq!(
            (answer.status, onward(&answer)),
            (StatusCode::BAD_REQUEST, None),
            "{address}"
        );
    }
    // A repeated redirect URI, an unknown client and an empty request are rejected too.
    let twice = format!(
        "{}&redirect_uri={}",
        wiki.request(&[]),
        encode("https://evil.example/")
    );
    let unknown = wiki.request(&[("client_id", Some("nobody"))]);
    for request in [twice, unknown, "/oauth2/authorize".to_owned()] {
        let answer = browser.get(&server, &request).await;
        assert_eq!(
            (answer.status, onward(&answer)),
            (StatusCode::BAD_REQUEST, None),
            "{request}"
        );
    }
    // A native application on the user's computer gets its port from the OS, so any loopback port is
    // accepted.
    let local = wiki.request(&[("redirect_uri", Some("http://127.0.0.1:51004/cb"))]);
    let to = onward(&browser.get(&server, &local).await).unwrap();
    assert!(to.starts_with("http://127.0.0.1:51004/cb?code="), "{to}");
}

/// Every error is returned to the client with the issuer, to prevent mix-up attacks (RFC 9207).
#[tokio::test]
async fn what_is_not_offered_is_refused_to_the_program() {
    let (server, root) = bootstrapped().await;
    let wiki = Program::new(&server, &root, "wiki", true).await;
    let mut browser = Browser::default();
    let none: Option<&str> = None;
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
            vec![("code_challenge", none), ("code_challenge_method", none)],
            "invalid_request",
        ),
        (
            vec![
                ("code_challenge", Some(VERIFIER)),
                ("code_challenge_method", Some("plain")),
            ],
            "invalid_request",
        ),
        (vec![("code_challenge_method", none)], "invalid_request"),
        (vec![("code_challenge", Some("short"))], "invalid_request"),
        (vec![("prompt", Some("none"))], "login_required"),
        (vec![("prompt", Some("none login"))], "invalid_request"),
    ] {
        let answer = browser.get(&server, &wiki.request(&changes)).await;
        let to = onward(&answer).unwrap_or_else(|| panic!("{changes:?}: {}", answer.text));
        assert!(to.starts_with(CALLBACK), "{to}");
        let told = ["error", "state", "iss"].map(|name| parameter(&to, name).unwrap());
        assert_eq!(told, [error, "a&b", URL], "{changes:?}");
        assert!(parameter(&to, "code").is_none());
    }
    for grant in ["password", "implicit", ""] {
        let answer = wiki
            .token(
                &server,
                &[("grant_type", grant), ("username", "root"), ("password", "x")],
            )
            .await;
        assert_eq!(answer.str("/error"), "unsupported_grant_type", "{grant}");
    }
    // The user denies consent.
    let page = browser.get(&server, &wiki.request(&[])).await;
    let page = browser.sign_in(&server, &page, "root").await;
    let to = onward(&browser.consent(&server, &page, "refuse").await).unwrap();
    assert_eq!(parameter(&to, "error").unwrap(), "access_denied");
    let to = onward(
        &browser
            .get(&server, &wiki.request(&[("prompt", Some("none"))]))
            .await,
    )
    .unwrap();
    assert_eq!(
        parameter(&to, "error").unwrap(),
        "consent_required",
        "a refusal must not be stored as consent"
    );
}

#[tokio::test]
async fn a_code_is_good_for_one_program_with_its_proof_once() {
    let (server, root) = bootstrapped().await;
    let wiki = Program::new(&server, &root, "wiki", false).await;
    let other = Program::new(&server, &root, "other", false).await;
    let mut browser = Browser::default();
    let code = wiki.code(&server, &mut browser, &[]).await;
    let usual = [("grant_type", "authorization_code"), ("code", code.as_str())];
    let with = |more: &[(&'static str, &'static str)]| [&usual[..], more].concat();

    assert_eq!(
        other.redeem(&server, &code).await.str("/error"),
        "invalid_grant",
        "another client's code"
    );
    for (fields, error) in [
        (with(&[("redirect_uri", CALLBACK)]), "invalid_request"),
        (
            with(&[("redirect_uri", CALLBACK), ("code_verifier", "")]),
            "invalid_grant",
        ),
        (
            with(&[("redirect_uri", CALLBACK), ("code_verifier", CHALLENGE)]),
            "invalid_grant",
        ),
        (
            with(&[("redirect_uri", AFTER), ("code_verifier", VERIFIER)]),
            "invalid_grant",
        ),
    ] {
        assert_eq!(
            wiki.token(&server, &fields).await.str("/error"),
            error,
            "{fields:?}"
        );
    }
    let without_uri = wiki.token(&server, &with(&[("code_verifier", VERIFIER)])).await;
    assert_eq!(without_uri.str("/error"), "invalid_request");
    let thief = Program {
        name: "wiki",
        secret: None,
    };
    let refused = thief.redeem(&server, &code).await;
    assert_eq!(
        (refused.status, refused.str("/error")),
        (StatusCode::UNAUTHORIZED, "invalid_client".to_owned())
    );
    assert!(refused.headers.contains_key("www-authenticate"));

    let tokens = wiki.redeem(&server, &code).await;
    assert_eq!(tokens.status, StatusCode::OK, "{}", tokens.text);
    // A replayed code means that one of the two requests is an attacker's, so the first one's tokens are
    // revoked too.
    assert_eq!(wiki.redeem(&server, &code).await.str("/error"), "invalid_grant");
    assert_eq!(
        user_info(&server, &tokens.str("/access_token")).await.status,
        StatusCode::UNAUTHORIZED
    );
    assert_eq!(
        wiki.refresh(&server, &tokens.str("/refresh_token"))
            .await
            .str("/error"),
        "invalid_grant"
    );
    let trail = server.get("/v1/audit", &root).await;
    assert!(trail.text.contains("client.code-reuse"), "{}", trail.text);
}

async fn end_grace(server: &Server) {
    edit_records(server, "chains/", |chain| {
        chain["rotation"]["until_ms"] = json!(0);
        chain["rotation"]["retry_until_ms"] = json!(0);
    })
    .await;
}

/// Sends the same token request 64 times concurrently and returns how many succeed.
async fn race(server: &Server, body: &str) -> usize {
    use tower::ServiceExt as _;
    let mut set = tokio::task::JoinSet::new();
    for _ in 0..64 {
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
    let app = Program::new(&server, &root, "app", true).await;
    let chains = || {
        let all = server.store.dump();
        all.iter()
            .filter(|one| one.key.contains("/secret/chains/"))
            .count()
    };
    for _ in 0..5 {
        let mut browser = Browser::default();
        let refresh = app.signed_in(&server, &mut browser).await.str("/refresh_token");
        assert_eq!(chains(), 1);
        let fields = [
            ("grant_type", "refresh_token"),
            ("client_id", "app"),
            ("refresh_token", &refresh),
        ];
        assert_eq!(race(&server, &form(&fields)).await, 64);
        assert_eq!(chains(), 1);
        end_grace(&server).await;
        assert_eq!(race(&server, &form(&fields)).await, 0);
        assert_eq!(chains(), 0, "a late reuse has ended the chain");
        let code = app.code(&server, &mut browser, &[]).await;
        let fields = [
            ("grant_type", "authorization_code"),
            ("client_id", "app"),
            ("code", &code),
            ("redirect_uri", CALLBACK),
            ("code_verifier", VERIFIER),
        ];
        assert_eq!(race(&server, &form(&fields)).await, 1);
        assert_eq!(chains(), 0, "reusing the code must end its chain");
    }
}

#[tokio::test]
async fn refresh_tokens_rotate_and_end_with_what_they_stand_on() {
    let (server, root) = bootstrapped().await;
    server.user(&root, "ada").await;
    let wiki = Program::new(&server, &root, "wiki", false).await;
    let other = Program::new(&server, &root, "other", true).await;
    let mut browser = Browser::default();
    let first = wiki.signed_in(&server, &mut browser).await;
    let refresh = first.str("/refresh_token");
    assert_eq!(
        other.refresh(&server, &refresh).await.str("/error"),
        "invalid_grant",
        "another client's token"
    );
    let second = wiki.refresh(&server, &refresh).await;
    assert_eq!(second.status, StatusCode::OK, "{}", second.text);
    let before = claims(&first.str("/id_token"));
    let after = claims(&second.str("/id_token"));
    assert_eq!(
        (&before["auth_time"], &before["sub"]),
        (&after["auth_time"], &after["sub"])
    );
    assert!(after.get("nonce").is_none());
    // Within the grace period the old token returns the same successor, so the chain never forks.
    edit_records(&server, "chains/", |chain| {
        chain["rotation"]["until_ms"] = json!(u64::MAX)
    })
    .await;
    assert_eq!(
        wiki.refresh(&server, &refresh).await.str("/refresh_token"),
        second.str("/refresh_token")
    );
    // After the grace period, reusing the old token ends the whole chain.
    end_grace(&server).await;
    assert_eq!(
        wiki.refresh(&server, &refresh).await.str("/error"),
        "invalid_grant"
    );
    assert_eq!(
        wiki.refresh(&server, &second.str("/refresh_token"))
            .await
            .str("/error"),
        "invalid_grant"
    );

    // After the browser signs out, only the chain with `offline_access` stays valid.
    let here = wiki.signed_in(&server, &mut browser).await;
    let offline = [("scope", Some("openid offline_access"))];
    let code = wiki.code(&server, &mut browser, &offline).await;
    let away = wiki.redeem(&server, &code).await;
    let page = browser.get(&server, "/oauth2/logout").await;
    let request = field(&page.text, "request").unwrap();
    let token = field(&page.text, "token").unwrap();
    browser
        .submit(&server, "/sign-out", &[("request", &request), ("token", &token)])
        .await;
    assert_eq!(browser.cookie, None);
    assert_eq!(
        user_info(&server, &here.str("/access_token")).await.status,
        StatusCode::UNAUTHORIZED
    );
    assert_eq!(
        wiki.refresh(&server, &here.str("/refresh_token"))
            .await
            .str("/error"),
        "invalid_grant"
    );
    let away = wiki.refresh(&server, &away.str("/refresh_token")).await;
    assert_eq!(away.status, StatusCode::OK, "{}", away.text);

    // Tokens also end when their client revokes them or is deleted.
    let revoke = async |program: &Program, token: &str| {
        let secret = program.secret.as_deref().unwrap_or_default();
        let fields = [
            ("token", token),
            ("client_id", program.name),
            ("client_secret", secret),
        ];
        server.form("/oauth2/revoke", &form(&fields)).await.status
    };
    assert_eq!(
        revoke(&other, &away.str("/refresh_token")).await,
        StatusCode::BAD_REQUEST
    );
    assert_eq!(
        user_info(&server, &away.str("/access_token")).await.status,
        StatusCode::OK,
        "a client cannot revoke another client's token"
    );
    assert_eq!(revoke(&wiki, &away.str("/refresh_token")).await, StatusCode::OK);
    assert_eq!(
        user_info(&server, &away.str("/access_token")).await.status,
        StatusCode::UNAUTHORIZED
    );
    let last = wiki.signed_in(&server, &mut browser).await;
    let who = As::Token(root.clone());
    let gone = server
        .send("DELETE", "/v1/clients/wiki", &who, "", String::new())
        .await;
    assert_eq!(gone.status, StatusCode::NO_CONTENT, "{}", gone.text);
    assert_eq!(
        user_info(&server, &last.str("/access_token")).await.status,
        StatusCode::UNAUTHORIZED
    );
    assert_eq!(
        wiki.refresh(&server, &last.str("/refresh_token"))
            .await
            .str("/error"),
        "invalid_client"
    );
    // A new client with the same name needs the user's consent again.
    let again = Program::new(&server, &root, "wiki", false).await;
    let page = browser.get(&server, &again.request(&[])).await;
    assert!(field(&page.text, "request").is_some(), "{}", page.text);
    assert_eq!(
        again
            .refresh(&server, &last.str("/refresh_token"))
            .await
            .str("/error"),
        "invalid_grant"
    );
}

#[tokio::test]
async fn a_disabled_person_is_signed_out_of_everything_at_once() {
    let (server, root) = bootstrapped().await;
    server.user(&root, "ada").await;
    let wiki = Program::new(&server, &root, "wiki", false).await;
    let mut browser = Browser::default();
    let page = browser.get(&server, &wiki.request(&[])).await;
    let page = browser.sign_in(&server, &page, "ada").await;
    let to = onward(&browser.consent(&server, &page, "agree").await).unwrap();
    let tokens = wiki.redeem(&server, &parameter(&to, "code").unwrap()).await;
    let waiting = onward(&browser.get(&server, &wiki.request(&[])).await).unwrap();
    for disabled in [true, false] {
        let body = json!({"disabled": disabled}).to_string();
        let who = As::Token(root.clone());
        server
            .send("PATCH", "/v1/users/ada", &who, "application/json", body)
            .await;
        assert_eq!(
            user_info(&server, &tokens.str("/access_token")).await.status,
            StatusCode::UNAUTHORIZED
        );
        let answer = browser.get(&server, &wiki.request(&[])).await;
        assert!(
            field(&answer.text, "then").is_some(),
            "must sign in again: {}",
            answer.text
        );
    }
    let code = parameter(&waiting, "code").unwrap();
    assert_eq!(wiki.redeem(&server, &code).await.str("/error"), "invalid_grant");
    assert_eq!(
        wiki.refresh(&server, &tokens.str("/refresh_token"))
            .await
            .str("/error"),
        "invalid_grant"
    );
}

/// A token of one type is not accepted as another, and the public key cannot be used as an HMAC secret.
#[tokio::test]
async fn algorithms_and_kinds_of_tokens_cannot_be_confused() {
    use base64::Engine as _;
    let (server, root) = bootstrapped().await;
    let wiki = Program::new(&server, &root, "wiki", false).await;
    let mut browser = Browser::default();
    let tokens = wiki.signed_in(&server, &mut browser).await;
    let access = tokens.str("/access_token");
    let id = tokens.str("/id_token");
    let keys = server.get("/jwks.json", &root).await.json();
    let key = &keys["keys"][0];
    let b64 = |text: &[u8]| base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(text);
    let forge = |token: &str, alg: &str| {
        let payload = token.split('.').nth(1).unwrap();
        let typ = if token == id { "JWT" } else { "at+jwt" };
        let header = b64(json!({"alg": alg, "typ": typ, "kid": key["kid"]})
            .to_string()
            .as_bytes());
        let signed = format!("{header}.{payload}");
        let secret = key["x"].as_str().unwrap().as_bytes();
        let hmac = aws_lc_rs::hmac::Key::new(aws_lc_rs::hmac::HMAC_SHA256, secret);
        let tag = aws_lc_rs::hmac::sign(&hmac, signed.as_bytes());
        let signature = if alg == "HS256" {
            b64(tag.as_ref())
        } else {
            String::new()
        };
        format!("{signed}.{signature}")
    };
    assert_eq!(user_info(&server, &access).await.status, StatusCode::OK);
    for wrong in [
        forge(&access, "HS256"),
        forge(&access, "none"),
        forge(&access, "ES256"),
        id.clone(),
    ] {
        assert_eq!(
            user_info(&server, &wrong).await.status,
            StatusCode::UNAUTHORIZED,
            "{wrong}"
        );
        assert_eq!(
            server.get("/v1/whoami", &wrong).await.status,
            StatusCode::UNAUTHORIZED
        );
    }
    // Invalid tokens are ignored as `id_token_hint`, so the user is asked to confirm the sign-out.
    for wrong in [
        forge(&id, "HS256"),
        forge(&id, "none"),
        forge(&id, "RS256"),
        access,
    ] {
        let page = browser
            .get(&server, &format!("/oauth2/logout?id_token_hint={wrong}"))
            .await;
        assert!(field(&page.text, "token").is_some(), "{}", page.text);
    }
    let page = browser
        .get(&server, &format!("/oauth2/logout?id_token_hint={id}"))
        .await;
    assert!(
        page.text.contains("Signed out") && browser.cookie.is_none(),
        "{}",
        page.text
    );
}

#[tokio::test]
async fn a_sign_out_leads_only_to_registered_addresses() {
    let (server, root) = bootstrapped().await;
    let wiki = Program::new(&server, &root, "wiki", false).await;
    let mut browser = Browser::default();
    let id = wiki.signed_in(&server, &mut browser).await.str("/id_token");
    let to = |uri: &str, more: &str| format!("/oauth2/logout?post_logout_redirect_uri={}{more}", encode(uri));
    for request in [
        to(AFTER, ""),
        to(AFTER, "&client_id=nobody"),
        to("https://evil.example/", "&client_id=wiki"),
        to("https://evil.example/", &format!("&id_token_hint={id}")),
        to(CALLBACK, "&client_id=wiki"),
        to("https://wiki.example/bye/../x", "&client_id=wiki"),
        to("//evil.example", "&client_id=wiki"),
        to(AFTER, &format!("&client_id=other&id_token_hint={id}")),
    ] {
        let answer = browser.get(&server, &request).await;
        assert_eq!(
            (answer.status, onward(&answer)),
            (StatusCode::BAD_REQUEST, None),
            "{request}"
        );
        assert!(browser.cookie.is_some(), "the user must stay signed in");
    }
    // A link from another site only shows the confirmation page, and a cross-site form is rejected.
    let page = browser.get(&server, &to(AFTER, "&client_id=wiki&state=s")).await;
    let request = field(&page.text, "request").unwrap();
    let token = field(&page.text, "token").unwrap();
    let forged = form(&[("request", &request), ("token", "x")]);
    let refused = browser
        .ask(
            &server,
            "POST",
            "/sign-out",
            Some("https://evil.example"),
            forged.clone(),
        )
        .await;
    assert_eq!(refused.status, StatusCode::FORBIDDEN);
    assert_eq!(
        browser
            .ask(&server, "POST", "/sign-out", Some(URL), forged)
            .await
            .status,
        StatusCode::FORBIDDEN
    );
    let other = form(&[("request", ""), ("token", &token)]);
    assert_eq!(
        browser
            .ask(&server, "POST", "/sign-out", Some(URL), other)
            .await
            .status,
        StatusCode::FORBIDDEN
    );
    let answer = browser
        .submit(&server, "/sign-out", &[("request", &request), ("token", &token)])
        .await;
    assert_eq!(onward(&answer).unwrap(), format!("{AFTER}?state=s"));
    assert!(browser.cookie.is_none());
    // A client may also POST a form. It arrives without the cookie, so it is redirected to the GET endpoint.
    let body = form(&[("client_id", "wiki"), ("post_logout_redirect_uri", AFTER)]);
    let answer = Browser::default()
        .ask(
            &server,
            "POST",
            "/oauth2/logout",
            Some("https://wiki.example"),
            body,
        )
        .await;
    assert!(
        onward(&answer)
            .unwrap()
            .starts_with("/oauth2/logout?client_id=wiki"),
        "{}",
        answer.text
    );
}

#[tokio::test]
async fn nobody_signs_somebody_in_or_agrees_for_them() {
    let (server, root) = bootstrapped().await;
    server.user(&root, "eve").await;
    let wiki = Program::new(&server, &root, "wiki", false).await;
    let mut browser = Browser::default();
    let page = browser.get(&server, &wiki.request(&[])).await;
    let then = field(&page.text, "then").unwrap();
    // Login CSRF: the attacker tries to sign the victim in to the attacker's account.
    let sign_in = form(&[
        ("then", &then),
        ("username", "eve"),
        ("password", common::PASSWORD),
    ]);
    for origin in [None, Some("https://evil.example"), Some("null")] {
        let refused = browser
            .ask(&server, "POST", "/sign-in", origin, sign_in.clone())
            .await;
        assert_eq!(
            (refused.status, browser.cookie.is_none()),
            (StatusCode::FORBIDDEN, true),
            "{origin:?}"
        );
    }
    // Session fixation: signing in replaces a cookie that the attacker has planted.
    let mut eve = Browser::default();
    let page = eve.get(&server, "/device").await;
    eve.sign_in(&server, &page, "eve").await;
    let prepared = eve.cookie.clone().unwrap();
    browser.cookie = Some(prepared.clone());
    let page = browser
        .get(&server, &wiki.request(&[("prompt", Some("login"))]))
        .await;
    let page = browser.sign_in(&server, &page, "root").await;
    assert_ne!(browser.cookie.as_ref(), Some(&prepared));
    assert!(
        field(&eve.get(&server, "/device").await.text, "then").is_some(),
        "the planted session must have ended"
    );
    for made_up in ["x", "hearth-bs.a.b", &prepared.replace("hearth-bs", "hearth-ar")] {
        let mut other = Browser {
            away: None,
            cookie: Some(made_up.to_owned()),
        };
        assert!(
            field(&other.get(&server, "/device").await.text, "then").is_some(),
            "{made_up}"
        );
    }
    // Forged consent: from another origin, without the CSRF token, or with the token of a different request.
    let request = field(&page.text, "request").unwrap();
    let token = field(&page.text, "token").unwrap();
    let agree =
        |request: &str, token: &str| form(&[("request", request), ("token", token), ("decision", "agree")]);
    let foreign = browser
        .ask(
            &server,
            "POST",
            "/consent",
            Some("https://evil.example"),
            agree(&request, &token),
        )
        .await;
    assert_eq!(foreign.status, StatusCode::FORBIDDEN);
    let more = request.replace("openid", "openid%20offline_access");
    assert_ne!(more, request);
    for (request, token) in [(request.as_str(), ""), (&request, "x"), (&more, &token)] {
        let answer = browser
            .ask(&server, "POST", "/consent", Some(URL), agree(request, token))
            .await;
        assert!(
            onward(&answer).is_none(),
            "consent must be requested again: {}",
            answer.text
        );
    }
    let answer = browser
        .ask(&server, "POST", "/consent", Some(URL), agree(&request, &token))
        .await;
    assert!(onward(&answer).unwrap().contains("code="));
}

#[tokio::test]
async fn a_program_can_insist_on_a_fresh_sign_in() {
    let (server, root) = bootstrapped().await;
    let wiki = Program::new(&server, &root, "wiki", false).await;
    let mut browser = Browser::default();
    wiki.signed_in(&server, &mut browser).await;
    for changes in [("prompt", Some("login")), ("prompt", Some("select_account"))] {
        let page = browser.get(&server, &wiki.request(&[changes])).await;
        let answer = browser.sign_in(&server, &page, "root").await;
        assert!(
            onward(&answer).unwrap().contains("code="),
            "{changes:?}: {}",
            answer.text
        );
    }
    // A sign-in from an hour ago satisfies `max_age=7200`, but not `max_age=600`.
    let earlier = |record: &mut Value| {
        record["proof"]["at_s"] = json!(record["proof"]["at_s"].as_u64().unwrap() - 3600)
    };
    edit_records(&server, "browsers/", earlier).await;
    let two_hours = browser
        .get(&server, &wiki.request(&[("max_age", Some("7200"))]))
        .await;
    assert!(onward(&two_hours).is_some());
    let silent = [("max_age", Some("600")), ("prompt", Some("none"))];
    let to = onward(&browser.get(&server, &wiki.request(&silent)).await).unwrap();
    assert_eq!(parameter(&to, "error").unwrap(), "login_required");
    let page = browser
        .get(&server, &wiki.request(&[("max_age", Some("0"))]))
        .await;
    let answer = browser.sign_in(&server, &page, "root").await;
    assert!(onward(&answer).unwrap().contains("code="), "{}", answer.text);
}

#[tokio::test]
async fn people_see_where_they_are_signed_in_and_end_it() {
    let (server, root) = bootstrapped().await;
    let ada = server.user(&root, "ada").await;
    let wiki = Program::new(&server, &root, "wiki", false).await;
    let mut browser = Browser::default();
    let tokens = wiki.signed_in(&server, &mut browser).await;
    let listed = server.get("/v1/whoami/sessions", &root).await.json();
    let of_kind = |kind: &str| {
        let all = listed["items"].as_array().unwrap();
        let found = all.iter().find(|one| one["kind"] == kind);
        found.unwrap_or_else(|| panic!("no {kind} in {listed}")).clone()
    };
    assert_eq!(of_kind("cluster")["program"], "hearth-cli");
    let id = of_kind("program")["id"].as_str().unwrap().to_owned();
    let end = async |path: String, token: &str| {
        let who = As::Token(token.to_owned());
        server.send("DELETE", &path, &who, "", String::new()).await.status
    };
    let own = format!("/v1/whoami/sessions/{id}");
    assert_eq!(
        end(own.clone(), &ada).await,
        StatusCode::NOT_FOUND,
        "the session belongs to another user"
    );
    assert_eq!(end(own, &root).await, StatusCode::NO_CONTENT);
    let refused = user_info(&server, &tokens.str("/access_token")).await;
    assert_eq!(refused.status, StatusCode::UNAUTHORIZED);
    let id = of_kind("browser")["id"].as_str().unwrap().to_owned();
    let by_administrator = format!("/v1/users/root/sessions/{id}");
    assert_eq!(end(by_administrator.clone(), &ada).await, StatusCode::FORBIDDEN);
    assert_eq!(end(by_administrator, &root).await, StatusCode::NO_CONTENT);
    let page = browser.get(&server, "/device").await;
    assert!(field(&page.text, "then").is_some(), "must sign in again");
}

#[tokio::test]
async fn programs_with_a_secret_ask_what_a_token_is() {
    let (server, root) = bootstrapped().await;
    let wiki = Program::new(&server, &root, "wiki", false).await;
    let gateway = Program::new(&server, &root, "gateway", false).await;
    Program::new(&server, &root, "app", true).await;
    let tokens = wiki.signed_in(&server, &mut Browser::default()).await;
    let ask = async |program: &Program, token: &str| {
        let secret = program.secret.as_deref().unwrap_or_default();
        let fields = [
            ("token", token),
            ("client_id", program.name),
            ("client_secret", secret),
        ];
        server.form("/oauth2/introspect", &form(&fields)).await
    };
    let access = tokens.str("/access_token");
    let refresh = tokens.str("/refresh_token");
    let answer = ask(&gateway, &access).await.json();
    assert_eq!(
        (
            &answer["active"],
            &answer["username"],
            &answer["client_id"],
            &answer["scope"]
        ),
        (
            &json!(true),
            &json!("root"),
            &json!("wiki"),
            &json!("openid profile groups")
        )
    );
    let clusters = server.tokens("root").await.str("/access_token");
    assert_eq!(ask(&gateway, &clusters).await.json()["aud"], "hearth");
    assert_eq!(
        ask(&gateway, &root).await.json()["active"],
        false,
        "the token's audience is Aegis only"
    );
    assert_eq!(ask(&wiki, &refresh).await.json()["active"], true);
    for (program, token) in [
        (&gateway, refresh.as_str()),
        (&wiki, "x"),
        (&wiki, &tokens.str("/id_token")),
    ] {
        assert_eq!(ask(program, token).await.text, "{\"active\":false}", "{token}");
    }
    for (name, secret) in [("app", None), ("wiki", Some("x".to_owned())), ("nobody", None)] {
        assert_eq!(
            ask(&Program { name, secret }, &access).await.status,
            StatusCode::UNAUTHORIZED,
            "{name}"
        );
    }
    // A new secret invalidates the old one immediately, unless `keep_old` is set.
    let new = async |keep_old: bool| {
        let made = server
            .post(
                "/v1/clients/wiki/secrets",
                Some(&root),
                &json!({"keep_old": keep_old}),
            )
            .await;
        Program {
            name: "wiki",
            secret: Some(made.str("/client_secret")),
        }
    };
    let second = new(false).await;
    assert_eq!(ask(&wiki, &access).await.status, StatusCode::UNAUTHORIZED);
    let third = new(true).await;
    for program in [&second, &third] {
        assert_eq!(ask(program, &access).await.status, StatusCode::OK);
    }
    let secrets = [&wiki, &second, &third].map(|program| program.secret.clone().unwrap());
    for stored in server.store.dump() {
        let text = String::from_utf8(stored.value).unwrap();
        let leaked = secrets
            .iter()
            .chain([&access, &refresh])
            .find(|secret| text.contains(secret.rsplit('.').next().unwrap()));
        assert_eq!(leaked, None, "{} holds a secret", stored.key);
    }
}

#[tokio::test]
async fn only_sensible_programs_are_registered() {
    let (server, root) = bootstrapped().await;
    Program::new(&server, &root, "wiki", false).await;
    let uris = |uri: &str| json!([uri]);
    for (name, uris, status) in [
        ("wiki", uris(CALLBACK), 409),
        ("hearth-cli", uris(CALLBACK), 409),
        ("a", json!([]), 400),
        ("a", uris("http://wiki.example/"), 400),
        ("a", uris("https://*.example/"), 400),
        ("a", uris("https://wiki.example/#x"), 400),
        ("a", json!(vec![CALLBACK; 21]), 400),
        ("../x", uris(CALLBACK), 400),
    ] {
        let body = json!({"name": name, "redirect_uris": uris});
        let answer = server.post("/v1/clients", Some(&root), &body).await;
        assert_eq!(answer.status, status, "{body}: {}", answer.text);
    }
    let none = server
        .post("/v1/clients/nobody/secrets", Some(&root), &json!({}))
        .await;
    assert_eq!(none.status, StatusCode::NOT_FOUND);
    Program::new(&server, &root, "app", true).await;
    let public = server
        .post("/v1/clients/app/secrets", Some(&root), &json!({}))
        .await;
    assert_eq!(public.status, StatusCode::PRECONDITION_FAILED);
}
