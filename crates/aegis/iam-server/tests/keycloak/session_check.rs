//! The endpoint that the session frame asks. `keycloak_js.rs` runs the frame itself.

use hearth_service::clock::now_ms;
use serde_json::json;

use crate::common::browser::{Browser, form};
use crate::common::relying_party::{RelyingParty, call, claims, edit_records};
use crate::common::{Server, bootstrapped};

const ORIGIN: &str = "https://wiki.example";

async fn status(server: &Server, browser: &mut Browser, origin: &str, session_state: &str) -> String {
    let query = form(&[
        ("client_id", "wiki"),
        ("origin", origin),
        ("session_state", session_state),
    ]);
    let path = format!("/oauth2/check-session/status?{query}");
    let response = browser
        .send(server, "GET", &path, Some(origin), String::new())
        .await;
    assert_eq!(response.status, 200, "{}", response.text);
    assert!(!response.headers.contains_key("access-control-allow-origin"));
    response.str("")
}

async fn allow_silent_sign_in(server: &Server, root: &str) {
    let change = json!({"protocol": {"silent_sign_in": true}});
    let changed = call(server, root, "PATCH", "/v1/clients/wiki", change).await;
    assert_eq!(changed.status, 200, "{}", changed.text);
}

#[tokio::test]
async fn only_the_origins_of_a_client_with_silent_sign_in_learn_about_the_session() {
    let (server, root) = bootstrapped().await;
    let client = RelyingParty::public(&server, &root, "wiki").await;
    let mut browser = Browser::default();
    let tokens = client.sign_in(&server, &mut browser).await;
    let id_claims = claims(&tokens.str("/id_token"));
    let session = id_claims["sid"].as_str().unwrap();
    assert_eq!(status(&server, &mut browser, ORIGIN, session).await, "refused");

    allow_silent_sign_in(&server, &root).await;
    for (origin, session_state, expected) in [
        (ORIGIN, session, "unchanged"),
        (ORIGIN, "another-session", "changed"),
        (ORIGIN, "", "changed"),
        ("https://wiki.example:8443", session, "refused"),
        ("null", session, "refused"),
    ] {
        let actual = status(&server, &mut browser, origin, session_state).await;
        assert_eq!(actual, expected, "{origin} {session_state}");
    }
    assert_eq!(
        status(&server, &mut Browser::default(), ORIGIN, session).await,
        "changed"
    );

    // The browser keeps its cookie when the session is ended from elsewhere.
    let logout = format!("/oauth2/logout?id_token_hint={}", tokens.str("/id_token"));
    Browser::default().get(&server, &logout).await;
    assert_eq!(status(&server, &mut browser, ORIGIN, session).await, "changed");
}

#[tokio::test]
async fn a_check_does_not_keep_an_idle_session_alive() {
    let (server, root) = bootstrapped().await;
    let settings = json!({"session_idle_timeout_s": 1800});
    let changed = call(&server, &root, "PATCH", "/v1/sign-in-settings", settings).await;
    assert_eq!(changed.status, 200, "{}", changed.text);
    let client = RelyingParty::public(&server, &root, "wiki").await;
    allow_silent_sign_in(&server, &root).await;
    let mut browser = Browser::default();
    let id_claims = claims(&client.sign_in(&server, &mut browser).await.str("/id_token"));
    let session = id_claims["sid"].as_str().unwrap();

    let end_ms = now_ms() + 600_000;
    edit_records(&server, "browsers/", |record| record["end_ms"] = json!(end_ms)).await;
    assert_eq!(status(&server, &mut browser, ORIGIN, session).await, "unchanged");
    edit_records(&server, "browsers/", |record| {
        assert_eq!(record["end_ms"], end_ms)
    })
    .await;
}
