//! TOTP as a second factor: it satisfies MFA conditions, and cannot be skipped, replayed or brute-forced.

mod refusals;

use std::time::SystemTime;

use crate::common;
use crate::common::browser::{Browser, field, has_sign_in_form, redirect_target};
use crate::common::{PASSWORD, RequestAuth, Server, TestResponse, bootstrapped};
use axum::http::StatusCode;
use iam_authn::totp;
use iam_server::store::Commit;
use serde_json::{Value, json};

/// A TOTP code has six digits, so this one is never right by chance.
const WRONG_CODE: &str = "12345";

/// The time for which a TOTP code is valid.
const TIME_STEP_S: u64 = 30;

/// Returns the key and value of the only stored factor record.
async fn factor_record(server: &Server) -> (String, Value) {
    let mut records = common::memory_store(server)
        .list("/aegis/v1/secret/factors/")
        .await
        .unwrap();
    let stored = records.pop().expect("no second factor is stored");
    (stored.key.clone(), stored.read().unwrap())
}

/// Returns the current TOTP code, computed from the secret in the store.
///
/// The server accepts only one code per time step. This function makes the server forget the last step that
/// was used, so that tests need not wait for the next step.
async fn current_code(server: &Server) -> String {
    let (store_key, mut factor) = factor_record(server).await;
    factor["used_step"] = json!(0);
    common::memory_store(server)
        .commit(Commit::default().put(store_key, &factor))
        .await
        .unwrap();
    let now = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap()
        .as_secs();
    let secret: Vec<u8> = serde_json::from_value(factor["key"].clone()).unwrap();
    // The step may end before the code is used. The server tolerates a code that is one step old.
    totp::code(&secret, now / TIME_STEP_S)
}

/// Submits a form of the account page, with the user's password. `act` is `begin`, `confirm` or `remove` for
/// TOTP, or `begin-passkey`. `code` is empty for an action that needs no code.
async fn submit_account_action(
    server: &Server,
    browser: &mut Browser,
    act: &str,
    code: &str,
) -> TestResponse {
    let page = browser.get(server, "/account").await;
    let csrf_token = field(&page.text, "token").unwrap_or_else(|| panic!("{}", page.text));
    let fields = [
        ("token", csrf_token.as_str()),
        ("act", act),
        ("password", PASSWORD),
        ("code", code),
    ];
    browser.submit(server, "/account", &fields).await
}

/// Enrols the user `name` in TOTP. Returns the signed-in browser and the recovery codes.
async fn enable_totp(server: &Server, name: &str) -> (Browser, Vec<String>) {
    let mut browser = Browser::default();
    let page = browser.get(server, "/account").await;
    browser.sign_in(server, &page, name).await;
    let setup_page = submit_account_action(server, &mut browser, "begin", "").await;
    assert!(
        setup_page.text.contains("<svg class=\"qr\""),
        "{}",
        setup_page.text
    );

    // Only a correct code completes the enrolment.
    let wrong = submit_account_action(server, &mut browser, "confirm", WRONG_CODE).await;
    assert_eq!(wrong.status, StatusCode::UNAUTHORIZED);
    let first_code = current_code(server).await;
    let response = submit_account_action(server, &mut browser, "confirm", &first_code).await;
    assert_eq!(response.status, StatusCode::OK, "{}", response.text);

    // The page lists the recovery codes, each as `<li><code>CODE</code>`.
    let list_items = response.text.split("<li><code>").skip(1);
    let codes: Vec<String> = list_items
        .map(|item| item.split('<').next().unwrap().to_owned())
        .collect();
    assert_eq!(codes.len(), 10);
    (browser, codes)
}

/// Submits `code` at the second-factor prompt of a sign-in.
async fn submit_code(server: &Server, browser: &mut Browser, code: &str) -> TestResponse {
    browser
        .submit(server, "/second-factor", &[("code", code), ("then", "/account")])
        .await
}

/// Signs in with the password in a new browser, and stops at the second-factor prompt.
async fn pass_first_factor(server: &Server, name: &str) -> Browser {
    let mut browser = Browser::default();
    let page = browser.get(server, "/account").await;
    let prompt = browser.sign_in(server, &page, name).await;
    assert!(prompt.text.contains("/second-factor"), "{}", prompt.text);
    browser
}

/// Signs in as the CLI does, with the password and an optional TOTP or recovery code.
async fn api_sign_in_as_ada(server: &Server, code: Option<&str>) -> TestResponse {
    let mut body = json!({"username": "ada", "password": PASSWORD});
    if let Some(code) = code {
        body["code"] = json!(code);
    }
    server.post("/v1/sessions", None, &body).await
}

async fn may_list_vms(server: &Server, token: &str) -> bool {
    let request = json!({"action": "vmc.vm.list", "on": "project/default"});
    server.post("/v1/check", Some(token), &request).await.json()["allowed"] == true
}

#[tokio::test]
async fn password_alone_is_not_enough_once_totp_is_enabled() {
    let (server, root) = bootstrapped().await;
    let password_only_token = server.create_user(&root, "ada").await;

    // Ada may view the project only within 15 minutes of using a second factor.
    let grant = json!({"subject": "user/ada", "role": "viewer", "on": "project/default",
        "condition": {"mfa_within_s": 900}});
    let created = server.post("/v1/bindings", Some(&root), &grant).await;
    assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
    assert!(
        !may_list_vms(&server, &password_only_token).await,
        "the token has no second factor"
    );
    let (_, recovery_codes) = enable_totp(&server, "ada").await;

    let totp_code = check_browser_sign_in_needs_a_code(&server).await;
    check_used_or_missing_code_is_refused(&server, &totp_code).await;
    check_recovery_code_works_once(&server, &recovery_codes).await;
}

/// The browser is signed in only after a correct code, and then gets a new cookie. Returns the code that has
/// been used.
async fn check_browser_sign_in_needs_a_code(server: &Server) -> String {
    let mut browser = pass_first_factor(server, "ada").await;
    for page in ["/account", "/device"] {
        let mut browser_copy = browser.clone();
        assert!(
            has_sign_in_form(&browser_copy.get(server, page).await),
            "the first factor alone must not sign in"
        );
    }
    assert_eq!(
        submit_code(server, &mut browser, WRONG_CODE).await.status,
        StatusCode::UNAUTHORIZED
    );

    let totp_code = current_code(server).await;
    let partial_cookie = browser.cookie.clone();
    let response = submit_code(server, &mut browser, &totp_code).await;
    assert_eq!(
        redirect_target(&response).as_deref(),
        Some("/account"),
        "{}",
        response.text
    );
    assert_ne!(browser.cookie, partial_cookie);
    let account_page = browser.get(server, "/account").await;
    assert!(account_page.text.contains("<strong>ada</strong>"));
    totp_code
}

/// A code that has been used is rejected in another browser and on the command line. Without a code, the
/// error names the CLI's option for it.
async fn check_used_or_missing_code_is_refused(server: &Server, totp_code: &str) {
    let mut other_browser = pass_first_factor(server, "ada").await;
    assert_eq!(
        submit_code(server, &mut other_browser, totp_code).await.status,
        StatusCode::UNAUTHORIZED
    );
    assert_eq!(
        api_sign_in_as_ada(server, Some(totp_code)).await.status,
        StatusCode::UNAUTHORIZED
    );
    let without_code = api_sign_in_as_ada(server, None).await;
    assert_eq!(without_code.status, StatusCode::UNAUTHORIZED);
    assert!(without_code.text.contains("--code"), "{}", without_code.text);
}

/// A recovery code works once, regardless of case and separators.
async fn check_recovery_code_works_once(server: &Server, recovery_codes: &[String]) {
    let typed = recovery_codes[0].to_lowercase().replace('-', " ");
    let tokens = api_sign_in_as_ada(server, Some(&typed)).await;
    assert_eq!(tokens.status, StatusCode::OK, "{}", tokens.text);
    assert!(
        may_list_vms(server, &tokens.str("/access_token")).await,
        "the binding that requires MFA must apply"
    );

    let refresh_form = format!(
        "grant_type=refresh_token&refresh_token={}",
        tokens.str("/refresh_token")
    );
    let refreshed = server.post_form("/oauth2/token", &refresh_form).await;
    assert!(
        may_list_vms(server, &refreshed.str("/access_token")).await,
        "a refreshed token must keep the MFA status"
    );

    // The second use fails.
    assert_eq!(
        api_sign_in_as_ada(server, Some(&recovery_codes[0])).await.status,
        StatusCode::UNAUTHORIZED
    );
}

#[tokio::test]
async fn code_guessing_is_throttled() {
    let (server, root) = bootstrapped().await;
    server.create_user(&root, "ada").await;
    let (_, recovery_codes) = enable_totp(&server, "ada").await;
    let browser = pass_first_factor(&server, "ada").await;

    let mut rejected = 0;
    let mut throttled = 0;
    let guesses = 12;
    let guesses_before_throttling = 5;
    for _ in 0..guesses {
        let mut browser_copy = browser.clone();
        match submit_code(&server, &mut browser_copy, WRONG_CODE).await.status {
            StatusCode::UNAUTHORIZED => rejected += 1,
            StatusCode::TOO_MANY_REQUESTS => throttled += 1,
            other => panic!("{other}"),
        }
    }
    assert_eq!(rejected, guesses_before_throttling);
    assert_eq!(throttled, guesses - guesses_before_throttling);

    // The failure count is in the store, so it also throttles other endpoints and servers, even for a correct
    // code.
    let response = api_sign_in_as_ada(&server, Some(&recovery_codes[1])).await;
    assert_eq!(
        response.status,
        StatusCode::TOO_MANY_REQUESTS,
        "{}",
        response.text
    );

    // After the delay, a correct code is accepted and resets the count.
    let (store_key, mut factor) = factor_record(&server).await;
    factor["wait_until_ms"] = json!(0);
    common::memory_store(&server)
        .commit(Commit::default().put(store_key, &factor))
        .await
        .unwrap();
    assert_eq!(
        api_sign_in_as_ada(&server, Some(&recovery_codes[1])).await.status,
        StatusCode::OK
    );
    let (_, factor) = factor_record(&server).await;
    assert_eq!(factor["failures"], 0);
}

#[tokio::test]
async fn factor_can_be_removed_by_its_user_or_an_administrator() {
    let (server, root) = bootstrapped().await;
    let ada = server.create_user(&root, "ada").await;
    let (mut browser, recovery_codes) = enable_totp(&server, "ada").await;

    // A second enrolment is refused while a factor exists.
    let response = submit_account_action(&server, &mut browser, "begin", "").await;
    assert_eq!(response.status, StatusCode::PRECONDITION_FAILED);

    // This session started before the factor existed, so it may not add a passkey.
    let response = submit_account_action(&server, &mut browser, "begin-passkey", "").await;
    assert_eq!(response.status, StatusCode::PRECONDITION_FAILED);

    // The user needs a valid code to remove the factor.
    let response = submit_account_action(&server, &mut browser, "remove", WRONG_CODE).await;
    assert_eq!(response.status, StatusCode::UNAUTHORIZED);
    let response = submit_account_action(&server, &mut browser, "remove", &recovery_codes[0]).await;
    assert_eq!(response.status, StatusCode::OK);
    assert_eq!(api_sign_in_as_ada(&server, None).await.status, StatusCode::OK);

    // Only an administrator can reset it without a code.
    enable_totp(&server, "ada").await;
    let reset = async |token: &str| {
        let auth = RequestAuth::Token(token.to_owned());
        server
            .send_without_body("DELETE", "/v1/users/ada/factor", &auth)
            .await
            .status
    };
    assert_eq!(reset(&ada).await, StatusCode::FORBIDDEN);
    assert_eq!(reset(&root).await, StatusCode::NO_CONTENT);
    assert_eq!(api_sign_in_as_ada(&server, None).await.status, StatusCode::OK);

    let audit_log = server.get("/v1/audit", &root).await.text;
    for action in ["factor.on", "factor.off", "factor.reset"] {
        assert!(audit_log.contains(action), "{action}");
    }
}
