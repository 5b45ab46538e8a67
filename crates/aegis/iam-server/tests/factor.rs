//! TOTP as a second factor: it satisfies MFA conditions, and cannot be skipped, replayed or brute-forced.

mod refusals;

use std::time::SystemTime;

use crate::common;
use crate::common::browser::{Browser, field, onward};
use crate::common::{Answer, As, PASSWORD, Server, bootstrapped};
use axum::http::StatusCode;
use iam_authn::totp;
use iam_server::store::Commit;
use serde_json::{Value, json};

/// Returns the key and value of the only stored factor record.
async fn record(server: &Server) -> (String, Value) {
    let mut all = common::memory(server)
        .list("/aegis/v1/secret/factors/")
        .await
        .unwrap();
    let one = all.pop().expect("no second factor is stored");
    (one.key.clone(), one.read().unwrap())
}

/// Returns the current TOTP code. It also resets the replay protection, because the tests would otherwise
/// wait 30 seconds for each code. At most one time step passes before the code is used, which the server
/// tolerates.
async fn code(server: &Server) -> String {
    let (key, mut factor) = record(server).await;
    factor["used_step"] = json!(0);
    common::memory(server)
        .commit(Commit::default().put(key, &factor))
        .await
        .unwrap();
    let now = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap()
        .as_secs();
    let secret: Vec<u8> = serde_json::from_value(factor["key"].clone()).unwrap();
    totp::code(&secret, now / 30)
}

async fn act(server: &Server, browser: &mut Browser, act: &str, code: &str) -> Answer {
    let page = browser.get(server, "/account").await;
    let token = field(&page.text, "token").unwrap_or_else(|| panic!("{}", page.text));
    let fields = [
        ("token", token.as_str()),
        ("act", act),
        ("password", PASSWORD),
        ("code", code),
    ];
    browser.submit(server, "/account", &fields).await
}

/// Turns on a factor for `name` and returns the recovery codes.
async fn turn_on(server: &Server, name: &str) -> (Browser, Vec<String>) {
    let mut browser = Browser::default();
    let page = browser.get(server, "/account").await;
    browser.sign_in(server, &page, name).await;
    let begun = act(server, &mut browser, "begin", "").await;
    assert!(begun.text.contains("<svg class=\"qr\""), "{}", begun.text);
    let wrong = act(server, &mut browser, "confirm", "12345").await;
    assert_eq!(wrong.status, StatusCode::UNAUTHORIZED);
    let first = code(server).await;
    let done = act(server, &mut browser, "confirm", &first).await;
    assert_eq!(done.status, StatusCode::OK, "{}", done.text);
    let codes = done.text.split("<li><code>").skip(1);
    let codes: Vec<String> = codes
        .map(|rest| rest.split('<').next().unwrap().to_owned())
        .collect();
    assert_eq!(codes.len(), 10);
    (browser, codes)
}

async fn second(server: &Server, browser: &mut Browser, code: &str) -> Answer {
    browser
        .submit(server, "/second-factor", &[("code", code), ("then", "/account")])
        .await
}

/// Signs in with the password in a new browser, and stops at the second-factor prompt.
async fn half(server: &Server, name: &str) -> Browser {
    let mut browser = Browser::default();
    let page = browser.get(server, "/account").await;
    let asked = browser.sign_in(server, &page, name).await;
    assert!(asked.text.contains("/second-factor"), "{}", asked.text);
    browser
}

async fn by_password(server: &Server, code: Option<&str>) -> Answer {
    let mut body = json!({"username": "ada", "password": PASSWORD});
    if let Some(code) = code {
        body["code"] = json!(code);
    }
    server.post("/v1/sessions", None, &body).await
}

#[tokio::test]
async fn the_password_alone_opens_nothing_any_more() {
    let (server, root) = bootstrapped().await;
    let before = server.user(&root, "ada").await;
    let grant = json!({"subject": "user/ada", "role": "viewer", "on": "project/default",
        "condition": {"mfa_within_s": 900}});
    let made = server.post("/v1/bindings", Some(&root), &grant).await;
    assert_eq!(made.status, StatusCode::CREATED, "{}", made.text);
    let may = async |token: &str| {
        let question = json!({"action": "vmc.vm.list", "on": "project/default"});
        server.post("/v1/check", Some(token), &question).await.json()["allowed"] == true
    };
    assert!(!may(&before).await, "the token has no second factor");
    let (_, recovery) = turn_on(&server, "ada").await;

    let mut browser = half(&server, "ada").await;
    for page in ["/account", "/device"] {
        let mut same = browser.clone();
        assert!(
            field(&same.get(&server, page).await.text, "then").is_some(),
            "the first factor alone must not sign in"
        );
    }
    assert_eq!(
        second(&server, &mut browser, "12345").await.status,
        StatusCode::UNAUTHORIZED
    );
    let now = code(&server).await;
    let half_cookie = browser.cookie.clone();
    let done = second(&server, &mut browser, &now).await;
    assert_eq!(onward(&done).as_deref(), Some("/account"), "{}", done.text);
    assert_ne!(browser.cookie, half_cookie);
    assert!(
        browser
            .get(&server, "/account")
            .await
            .text
            .contains("<strong>ada</strong>")
    );
    // The same code is rejected in another browser and on the command line.
    let mut other = half(&server, "ada").await;
    assert_eq!(
        second(&server, &mut other, &now).await.status,
        StatusCode::UNAUTHORIZED
    );
    assert_eq!(
        by_password(&server, Some(&now)).await.status,
        StatusCode::UNAUTHORIZED
    );
    let without = by_password(&server, None).await;
    assert_eq!(without.status, StatusCode::UNAUTHORIZED);
    assert!(without.text.contains("--code"), "{}", without.text);
    // A recovery code works once, regardless of case and separators.
    let typed = recovery[0].to_lowercase().replace('-', " ");
    let tokens = by_password(&server, Some(&typed)).await;
    assert_eq!(tokens.status, StatusCode::OK, "{}", tokens.text);
    assert!(
        may(&tokens.str("/access_token")).await,
        "the binding that requires MFA must apply"
    );
    let refresh = format!(
        "grant_type=refresh_token&refresh_token={}",
        tokens.str("/refresh_token")
    );
    let next = server.form("/oauth2/token", &refresh).await;
    assert!(
        may(&next.str("/access_token")).await,
        "a refreshed token must keep the MFA status"
    );
    assert_eq!(
        by_password(&server, Some(&recovery[0])).await.status,
        StatusCode::UNAUTHORIZED
    );
}

#[tokio::test]
async fn codes_are_not_guessed_however_many_try() {
    let (server, root) = bootstrapped().await;
    server.user(&root, "ada").await;
    let (_, recovery) = turn_on(&server, "ada").await;
    let browser = half(&server, "ada").await;
    let mut tried = 0;
    let mut refused = 0;
    for _ in 0..12 {
        let mut same = browser.clone();
        match second(&server, &mut same, "12345").await.status {
            StatusCode::UNAUTHORIZED => tried += 1,
            StatusCode::TOO_MANY_REQUESTS => refused += 1,
            other => panic!("{other}"),
        }
    }
    assert_eq!((tried, refused), (5, 7));
    // The failure count is in the store, so it also throttles other endpoints and servers, even for a correct
    // code.
    let waits = by_password(&server, Some(&recovery[1])).await;
    assert_eq!(waits.status, StatusCode::TOO_MANY_REQUESTS, "{}", waits.text);
    let (key, mut factor) = record(&server).await;
    factor["wait_until_ms"] = json!(0);
    common::memory(&server)
        .commit(Commit::default().put(key, &factor))
        .await
        .unwrap();
    assert_eq!(
        by_password(&server, Some(&recovery[1])).await.status,
        StatusCode::OK
    );
    assert_eq!(record(&server).await.1["failures"], 0);
}

#[tokio::test]
async fn a_factor_is_turned_off_by_its_person_or_an_administrator() {
    let (server, root) = bootstrapped().await;
    let ada = server.user(&root, "ada").await;
    let (mut browser, recovery) = turn_on(&server, "ada").await;
    assert_eq!(
        act(&server, &mut browser, "begin", "").await.status,
        StatusCode::PRECONDITION_FAILED
    );
    // This session started before the factor existed, so it may not add a passkey.
    assert_eq!(
        act(&server, &mut browser, "begin-passkey", "").await.status,
        StatusCode::PRECONDITION_FAILED
    );
    assert_eq!(
        act(&server, &mut browser, "remove", "12345").await.status,
        StatusCode::UNAUTHORIZED
    );
    assert_eq!(
        act(&server, &mut browser, "remove", &recovery[0]).await.status,
        StatusCode::OK
    );
    assert_eq!(by_password(&server, None).await.status, StatusCode::OK);
    turn_on(&server, "ada").await;
    let reset = async |token: &str| {
        let who = As::Token(token.to_owned());
        server
            .send("DELETE", "/v1/users/ada/factor", &who, "", String::new())
            .await
            .status
    };
    assert_eq!(reset(&ada).await, StatusCode::FORBIDDEN);
    assert_eq!(reset(&root).await, StatusCode::NO_CONTENT);
    assert_eq!(by_password(&server, None).await.status, StatusCode::OK);
    let trail = server.get("/v1/audit", &root).await.text;
    for act in ["factor.on", "factor.off", "factor.reset"] {
        assert!(trail.contains(act), "{act}");
    }
}
