//! Browser session lifecycle: re-authentication, step-up, logout, back-channel logout and revocation.

use std::sync::{Arc, Mutex};

use axum::http::StatusCode;
use hearth_service::clock::now_s;
use iam_authn::totp;
use iam_server::store::Commit;
use iam_server::store::records::{FactorRecord, factor_key};
use serde_json::{Value, json};

use crate::common::browser::{Browser, field, form, onward, parameter};
use crate::common::program::{Program, call, claims, edit_records, jwt_part};
use crate::common::{Answer, Server, URL, bootstrapped, memory};
use crate::oauth_clients::approve_device;

const LOGIN: [(&str, Option<&str>); 1] = [("prompt", Some("login"))];

async fn is_live(server: &Server, tokens: &Answer) -> bool {
    server
        .get("/oauth2/userinfo", &tokens.str("/access_token"))
        .await
        .status
        == 200
}

/// Enrols a TOTP factor for `root` and returns an unused code.
async fn fresh_code(server: &Server, root: &str) -> String {
    let key = factor_key(server.get("/v1/whoami", root).await.str("/id").parse().unwrap());
    let factor = FactorRecord {
        v: 1,
        key: vec![7; 20],
        confirmed: true,
        ..FactorRecord::default()
    };
    memory(server)
        .commit(Commit::default().put(key, &factor))
        .await
        .unwrap();
    totp::code(&factor.key, now_s() / 30)
}

#[tokio::test]
async fn signing_in_again_keeps_the_other_applications_signed_in() {
    let (server, root) = bootstrapped().await;
    server.user(&root, "ada").await;
    let wiki = Program::new(&server, &root, "wiki", false).await;
    let chat = Program::new(&server, &root, "chat", false).await;
    let mut browser = Browser::default();
    let first = wiki.signed_in(&server, &mut browser).await;
    for changes in [LOGIN, [("max_age", Some("0"))]] {
        edit_records(&server, "browsers/", |session| {
            session["proof"]["at_s"] = json!(now_s() - 100)
        })
        .await;
        let mut before = browser.clone();
        let begun = now_s();
        let tokens = chat
            .redeem(&server, &chat.code(&server, &mut browser, &changes).await)
            .await;
        let id_claims = claims(&tokens.str("/id_token"));
        assert!(id_claims["auth_time"].as_u64().unwrap() >= begun);
        assert_eq!(id_claims["sid"], claims(&first.str("/id_token"))["sid"]);
        assert!(is_live(&server, &first).await);
        assert!(
            field(&before.get(&server, "/device").await.text, "then").is_some(),
            "the old cookie must no longer be valid"
        );
    }
    let page = browser
        .get(&server, &chat.request(&[("max_age", Some("0"))]))
        .await;
    assert!(
        field(&page.text, "then").is_some(),
        "max_age=0 must prompt even within the same second"
    );

    browser.sign_in(&server, &page, "ada").await;
    assert!(
        !is_live(&server, &first).await,
        "signing in as another user must end the session"
    );
    wiki.code(&server, &mut browser, &[]).await;
    let hint = first.str("/id_token");
    let silent = wiki.request(&[("prompt", Some("none")), ("id_token_hint", Some(&hint))]);
    let to = onward(&browser.get(&server, &silent).await).unwrap();
    assert_eq!(parameter(&to, "error").unwrap(), "login_required");
}

#[tokio::test]
async fn a_client_that_requires_mfa_gets_no_code_without_it() {
    let (server, root) = bootstrapped().await;
    let wiki = Program::new(&server, &root, "wiki", false).await;
    let vault = Program::new(&server, &root, "vault", false).await;
    let mut browser = Browser::default();
    let first = wiki.signed_in(&server, &mut browser).await;
    let earlier = vault.signed_in(&server, &mut browser).await;
    vault
        .configure(&server, &root, json!({"require_mfa": true}))
        .await;
    assert!(!is_live(&server, &earlier).await);
    assert_eq!(approve_device(&server, &vault, &mut browser).await.1.status, 401);
    for request in [vault.request(&[]), wiki.request(&[("acr_values", Some("2"))])] {
        let page = browser.get(&server, &request).await;
        let page = browser.sign_in(&server, &page, "root").await;
        assert!(
            onward(&page).is_none() && page.text.contains("wo-factor"),
            "{}",
            page.text
        );
    }

    let code = fresh_code(&server, &root).await;
    let page = browser.get(&server, &vault.request(&[])).await;
    let then = field(&browser.sign_in(&server, &page, "root").await.text, "then").unwrap();
    // Until the second factor is entered, the session keeps its single-factor level.
    wiki.code(&server, &mut browser, &[("prompt", Some("none"))])
        .await;
    let to = onward(
        &browser
            .get(&server, &vault.request(&[("prompt", Some("none"))]))
            .await,
    )
    .unwrap();
    assert_eq!(parameter(&to, "error").unwrap(), "login_required");
    let done = browser
        .submit(&server, "/second-factor", &[("code", &code), ("then", &then)])
        .await;
    let tokens = vault
        .redeem(&server, &parameter(&onward(&done).unwrap(), "code").unwrap())
        .await;
    assert_eq!(claims(&tokens.str("/id_token"))["acr"], "2");
    assert!(is_live(&server, &first).await);
}

#[tokio::test]
async fn a_user_without_a_second_factor_sets_one_up_for_a_client() {
    let (server, root) = bootstrapped().await;
    let vault = Program::new(&server, &root, "vault", false).await;
    vault
        .configure(&server, &root, json!({"require_mfa": true, "first_party": true}))
        .await;
    let mut browser = Browser::default();
    let page = browser.get(&server, &vault.request(&[])).await;
    let page = browser.sign_in(&server, &page, "root").await;
    let [token, key, then] = ["token", "key", "then"].map(|name| field(&page.text, name).unwrap());
    let stored = memory(&server).list("/aegis/v1/secret/factors/").await.unwrap();
    let code = totp::code(&stored[0].read::<FactorRecord>().unwrap().key, now_s() / 30);
    let fields = [
        ("token", token.as_str()),
        ("key", &key),
        ("then", &then),
        ("code", &code),
    ];
    let forged = [&[("token", "forged")], &fields[1..]].concat();
    let refused = browser.submit(&server, "/second-factor/enrol", &forged).await;
    assert_eq!(refused.status, 401, "{}", refused.text);
    let done = browser.submit(&server, "/second-factor/enrol", &fields).await;
    assert_eq!(done.status, 200, "{}", done.text);
    let to = onward(&browser.get(&server, &then).await).unwrap();
    let tokens = vault.redeem(&server, &parameter(&to, "code").unwrap()).await;
    assert_eq!(claims(&tokens.str("/id_token"))["acr"], "2");
}

#[tokio::test]
async fn an_id_token_ends_its_session_without_a_cookie() {
    let (server, root) = bootstrapped().await;
    let wiki = Program::new(&server, &root, "wiki", false).await;
    let elsewhere = wiki.signed_in(&server, &mut Browser::default()).await;
    for method in ["GET", "POST"] {
        let mut browser = Browser::default();
        let tokens = wiki.signed_in(&server, &mut browser).await;
        let code = wiki
            .code(&server, &mut browser, &[("scope", Some("openid offline_access"))])
            .await;
        let logout = async |hint: &str| {
            let query = form(&[("id_token_hint", hint)]);
            let path = format!("/oauth2/logout?{query}");
            Browser::default().ask(&server, method, &path, None, query).await
        };
        let hint = tokens.str("/id_token");
        let other = elsewhere.str("/id_token");
        let forged = format!(
            "{}.{}",
            hint.rsplit_once('.').unwrap().0,
            other.rsplit_once('.').unwrap().1
        );
        assert!(!logout(&forged).await.text.contains("Signed out"));
        assert!(is_live(&server, &tokens).await);

        logout(&hint).await;
        assert_eq!(
            wiki.refresh(&server, &tokens.str("/refresh_token"))
                .await
                .str("/error"),
            "invalid_grant"
        );
        assert_eq!(wiki.redeem(&server, &code).await.str("/error"), "invalid_grant");
        assert!(field(&browser.get(&server, &wiki.request(&[])).await.text, "then").is_some());
    }
    assert!(is_live(&server, &elsewhere).await);
    assert!(
        !Browser::default()
            .get(&server, "/oauth2/logout")
            .await
            .text
            .contains("Signed out")
    );
}

#[tokio::test]
async fn revocation_reports_what_stays_valid() {
    let (server, root) = bootstrapped().await;
    let wiki = Program::new(&server, &root, "wiki", false).await;
    let cli = Program {
        name: "hearth-cli",
        secret: None,
    };
    let tokens = wiki.signed_in(&server, &mut Browser::default()).await;
    let session = server.tokens("root").await;
    let key = server
        .post("/v1/keys", Some(&root), &json!({"name": "ci"}))
        .await
        .str("/secret");
    for (client, token, error) in [
        (&cli, key.clone(), "unsupported_token_type"),
        (&wiki, key, "unsupported_token_type"),
        (&cli, session.str("/access_token"), "unsupported_token_type"),
        (&wiki, tokens.str("/id_token"), "unsupported_token_type"),
        (&wiki, session.str("/refresh_token"), "invalid_grant"),
        (&cli, tokens.str("/refresh_token"), "invalid_grant"),
    ] {
        assert_eq!(
            client
                .post(&server, "/oauth2/revoke", &[("token", &token)])
                .await
                .str("/error"),
            error,
            "{token}"
        );
    }
    // A refresh token that was just rotated is still usable, so revoking it must end the session.
    let next = wiki.refresh(&server, &tokens.str("/refresh_token")).await;
    edit_records(&server, "chains/", |chain| {
        chain["rotation"]["until_ms"] = json!(u64::MAX)
    })
    .await;
    for token in ["unknown", &tokens.str("/refresh_token")] {
        assert!(is_live(&server, &next).await);
        assert_eq!(
            wiki.post(&server, "/oauth2/revoke", &[("token", token)])
                .await
                .status,
            200
        );
    }
    assert!(!is_live(&server, &next).await);
}

#[tokio::test]
async fn clients_are_told_whatever_ends_a_sign_in() {
    // The status to respond with, and the logout tokens received.
    let inbox = Arc::new(Mutex::new((
        StatusCode::SERVICE_UNAVAILABLE,
        Vec::<String>::new(),
    )));
    let shared = Arc::clone(&inbox);
    let receive = move |body: String| async move {
        let mut inbox = shared.lock().unwrap();
        inbox
            .1
            .push(body.strip_prefix("logout_token=").unwrap().to_owned());
        inbox.0
    };
    let uri = crate::common::tls::serve_plain(axum::Router::new().fallback(receive)).await;
    let (server, root) = bootstrapped().await;
    server.user(&root, "ada").await;
    let wiki = Program::new(&server, &root, "wiki", false).await;
    wiki.configure(&server, &root, json!({"backchannel_logout_uri": uri}))
        .await;
    let sign_in = async || {
        let mut browser = Browser::default();
        let page = browser.get(&server, "/device").await;
        browser.sign_in(&server, &page, "ada").await;
        wiki.signed_in(&server, &mut browser).await.str("/id_token")
    };
    let send = async |server: &Server| {
        server.aegis.send_logout_tokens().await.unwrap();
        std::mem::take(&mut inbox.lock().unwrap().1)
    };

    let id_token = sign_in().await;
    assert_eq!(send(&server).await.len(), 0);
    Browser::default()
        .get(&server, &format!("/oauth2/logout?id_token_hint={id_token}"))
        .await;
    assert_eq!(send(&server).await.len(), 1);
    // The failed delivery is repeated when it is due, by any server, until it succeeds.
    edit_records(&server, "logouts/", |record| record["retry_ms"] = json!(u64::MAX)).await;
    assert_eq!(send(&server).await.len(), 0);
    edit_records(&server, "logouts/", |record| record["retry_ms"] = json!(0)).await;
    inbox.lock().unwrap().0 = StatusCode::OK;
    let token = send(&server.replica("https://other.test").await).await.remove(0);
    let logout = claims(&token);
    let id = claims(&id_token);
    assert_eq!(
        [&logout["sid"], &logout["sub"], &logout["aud"], &logout["iss"]],
        [&id["sid"], &id["sub"], &id["aud"], &json!(URL)]
    );
    assert_eq!(
        logout["events"],
        json!({"http://schemas.openid.net/event/backchannel-logout": {}})
    );
    assert!(logout.get("nonce").is_none() && jwt_part(&token, 0)["typ"] == "logout+jwt");
    let as_hint = Browser::default()
        .get(&server, &format!("/oauth2/logout?id_token_hint={token}"))
        .await;
    assert_eq!(
        as_hint.status, 400,
        "a logout token must not be accepted as an ID token"
    );

    sign_in().await;
    let sessions = server.get("/v1/users/ada/sessions", &root).await.json();
    let newest = sessions["items"].as_array().unwrap().last().unwrap();
    assert_eq!(newest["program"], "wiki");
    let path = format!("/v1/users/ada/sessions/{}", newest["id"].as_str().unwrap());
    call(&server, &root, "DELETE", &path, Value::Null).await;
    assert_eq!(send(&server).await.len(), 1);

    sign_in().await;
    edit_records(&server, "browsers/", |session| session["end_ms"] = json!(0)).await;
    assert_eq!(send(&server).await.len(), 0, "an expiry is not reported");

    sign_in().await;
    call(
        &server,
        &root,
        "PATCH",
        "/v1/users/ada",
        json!({"disabled": true}),
    )
    .await;
    assert_eq!(send(&server).await.len(), 1);
    assert!(
        !server
            .store
            .dump()
            .iter()
            .any(|one| one.key.contains("/logouts/"))
    );
}
