//! Session lifetimes as settings, and "Remember me". The tests let time pass by moving stored times back.

use hearth_service::clock::now_ms;
use serde_json::{Value, json};

use super::mfa::{current_totp_code, enrol, is_signed_in};
use super::{Api, open_browser, set_feature_level};
use crate::common::browser::Browser;
use crate::common::relying_party::{RelyingParty, edit_records};
use crate::common::{PASSWORD, Server, TestResponse, bootstrapped, memory_store};

const MINUTE_S: u64 = 60;
const HOUR_S: u64 = 60 * MINUTE_S;
const DAY_S: u64 = 24 * HOUR_S;

/// Makes all browser sessions older by `seconds`.
async fn pass(server: &Server, seconds: u64) {
    edit_records(server, "browsers/", |record| {
        record["end_ms"] = json!(record["end_ms"].as_u64().unwrap() - seconds * 1000);
        record["proof"]["at_s"] = json!(record["proof"]["at_s"].as_u64().unwrap() - seconds);
    })
    .await;
}

async fn submit_password(server: &Server, browser: &mut Browser, remember: &str) -> TestResponse {
    let fields = [
        ("then", "/account"),
        ("username", "root"),
        ("password", PASSWORD),
        ("remember", remember),
    ];
    browser.submit(server, "/sign-in", &fields).await
}

fn cookie_lifetime_s(response: &TestResponse) -> Option<u64> {
    let cookie = response.headers["set-cookie"].to_str().unwrap();
    Some(cookie.split_once("Max-Age=")?.1.parse().unwrap())
}

#[tokio::test]
async fn lifetimes_have_defaults_and_limits() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let defaults = api.get("/v1/sign-in-settings").await;
    for (field, default_s, min_s) in [
        ("session_lifetime_s", 12 * HOUR_S, 300),
        ("session_idle_timeout_s", 0, 300),
        ("remember_me_lifetime_s", 30 * DAY_S, 300),
        ("cli_session_lifetime_s", 30 * DAY_S, 900),
        ("cli_session_idle_timeout_s", 7 * DAY_S, 900),
    ] {
        assert_eq!(defaults[field], default_s, "{field}");
        for refused in [min_s - 1, 365 * DAY_S + 1, u64::MAX] {
            api.expect(400, "PATCH /v1/sign-in-settings", json!({field: refused}))
                .await;
        }
        for accepted in [min_s, 365 * DAY_S, default_s] {
            assert_eq!(
                api.change_settings(json!({field: accepted})).await[field],
                accepted
            );
        }
    }
}

#[tokio::test]
async fn settings_that_a_rollback_would_lose_need_a_finalized_upgrade() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    set_feature_level(&server, 1).await;
    api.change_settings(json!({"organisation_name": "Example", "remember_me": false}))
        .await;
    for settings in [json!({"session_lifetime_s": 3600}), json!({"remember_me": true})] {
        let refused = api.expect(412, "PATCH /v1/sign-in-settings", settings).await;
        assert!(refused.text.contains("--finalize"), "{}", refused.text);
    }
}

#[tokio::test]
async fn use_renews_the_idle_timeout_until_the_lifetime_ends() {
    let (server, root) = bootstrapped().await;
    let settings = json!({"session_lifetime_s": HOUR_S, "session_idle_timeout_s": 30 * MINUTE_S});
    Api::new(&server, &root).change_settings(settings).await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    let (unused, _) = open_browser(&server, "root").await;
    let (used, _) = open_browser(&server, "root").await;
    let tokens = wiki.sign_in(&server, &mut Browser::default()).await;

    let mut refresh_token = tokens.str("/refresh_token");
    for _ in 0..2 {
        pass(&server, 25 * MINUTE_S).await;
        assert!(is_signed_in(&server, &used).await);
        refresh_token = wiki.refresh(&server, &refresh_token).await.str("/refresh_token");
    }
    assert!(!is_signed_in(&server, &unused).await);

    pass(&server, 10 * MINUTE_S).await;
    assert!(!is_signed_in(&server, &used).await);
    assert_eq!(wiki.refresh(&server, &refresh_token).await.status, 400);
}

#[tokio::test]
async fn a_changed_lifetime_applies_to_existing_sessions() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let (browser, _) = open_browser(&server, "root").await;
    api.change_settings(json!({"session_lifetime_s": 2 * DAY_S}))
        .await;
    assert!(is_signed_in(&server, &browser).await);
    pass(&server, DAY_S).await;
    assert!(is_signed_in(&server, &browser).await);

    api.change_settings(json!({"session_lifetime_s": HOUR_S})).await;
    assert!(!is_signed_in(&server, &browser).await);
    // The session stays ended.
    api.change_settings(json!({"session_lifetime_s": 2 * DAY_S}))
        .await;
    assert!(!is_signed_in(&server, &browser).await);
}

/// Returns the minutes, rounded up, until each deadline of the newest CLI session.
async fn cli_deadlines(server: &Server) -> [u64; 2] {
    let mut sessions = memory_store(server)
        .list("/aegis/v1/secret/sessions/")
        .await
        .unwrap();
    let record: Value = sessions.pop().unwrap().read().unwrap();
    ["end_ms", "idle_end_ms"].map(|field| (record[field].as_u64().unwrap() - now_ms()).div_ceil(600_000) * 10)
}

#[tokio::test]
async fn cli_sessions_follow_their_settings() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    api.change_settings(json!({"cli_session_lifetime_s": 4 * HOUR_S, "cli_session_idle_timeout_s": HOUR_S}))
        .await;
    let refresh_token = server.session_tokens("root").await.str("/refresh_token");
    assert_eq!(cli_deadlines(&server).await, [240, 60]);

    api.change_settings(
        json!({"cli_session_lifetime_s": 3 * HOUR_S, "cli_session_idle_timeout_s": 2 * HOUR_S}),
    )
    .await;
    assert_eq!(server.token_for_credentials(&refresh_token).await.status, 200);
    assert_eq!(cli_deadlines(&server).await, [180, 120]);
}

#[tokio::test]
async fn remember_me_is_off_by_default() {
    let (server, _) = bootstrapped().await;
    let mut browser = Browser::default();
    assert!(
        !browser
            .get(&server, "/account")
            .await
            .text
            .contains("Remember me")
    );
    assert_eq!(
        cookie_lifetime_s(&submit_password(&server, &mut browser, "true").await),
        None
    );
    pass(&server, 12 * HOUR_S).await;
    assert!(!is_signed_in(&server, &browser).await);
}

#[tokio::test]
async fn a_remembered_session_has_its_own_lifetime() {
    let (server, root) = bootstrapped().await;
    let settings =
        json!({"remember_me": true, "remember_me_lifetime_s": 7 * DAY_S, "session_idle_timeout_s": HOUR_S});
    Api::new(&server, &root).change_settings(settings).await;
    let mut ordinary = Browser::default();
    let mut remembered = Browser::default();
    assert!(
        ordinary
            .get(&server, "/account")
            .await
            .text
            .contains("Remember me")
    );
    assert_eq!(
        cookie_lifetime_s(&submit_password(&server, &mut ordinary, "false").await),
        None
    );
    // Authenticating again without the checkbox keeps the session remembered.
    for remember in ["true", "false"] {
        let response = submit_password(&server, &mut remembered, remember).await;
        assert_eq!(cookie_lifetime_s(&response), Some(7 * DAY_S));
    }

    pass(&server, 6 * DAY_S).await;
    assert!(!is_signed_in(&server, &ordinary).await);
    assert!(is_signed_in(&server, &remembered).await);
    pass(&server, DAY_S).await;
    assert!(!is_signed_in(&server, &remembered).await);
}

#[tokio::test]
async fn turning_remember_me_off_shortens_remembered_sessions() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    api.change_settings(json!({"remember_me": true})).await;
    let mut browser = Browser::default();
    submit_password(&server, &mut browser, "true").await;
    pass(&server, DAY_S).await;
    assert!(is_signed_in(&server, &browser).await);
    api.change_settings(json!({"remember_me": false})).await;
    assert!(!is_signed_in(&server, &browser).await);
}

#[tokio::test]
async fn remember_me_survives_the_second_factor() {
    let (server, root) = bootstrapped().await;
    Api::new(&server, &root)
        .change_settings(json!({"remember_me": true, "require_mfa": true}))
        .await;

    let mut enrolling = Browser::default();
    let setup_page = submit_password(&server, &mut enrolling, "true").await;
    let enrolled = enrol(
        &server,
        &mut enrolling,
        &setup_page,
        &current_totp_code(&server).await,
    )
    .await;
    assert_eq!(cookie_lifetime_s(&enrolled), Some(30 * DAY_S));

    // Allow the current code once more.
    edit_records(&server, "factors/", |record| record["used_step"] = json!(0)).await;
    let mut returning = Browser::default();
    submit_password(&server, &mut returning, "true").await;
    let code = current_totp_code(&server).await;
    let signed_in = returning
        .submit(
            &server,
            "/second-factor",
            &[("then", "/account"), ("code", &code)],
        )
        .await;
    assert_eq!(cookie_lifetime_s(&signed_in), Some(30 * DAY_S));

    pass(&server, DAY_S).await;
    assert!(is_signed_in(&server, &enrolling).await);
    assert!(is_signed_in(&server, &returning).await);
}
