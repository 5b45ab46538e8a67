//! Second-factor requests that are refused because they fail exactly one check.

use serde_json::json;

use super::{WRONG_CODE, current_code, enable_totp, pass_first_factor, submit_account_action, submit_code};
use crate::common::browser::field;
use crate::common::relying_party::edit_records;
use crate::common::{PASSWORD, bootstrapped};
use crate::refusals::{browser_for_user, is_signed_in, set_principal_field};

#[tokio::test]
async fn the_second_step_of_a_sign_in_expires_and_ends_with_the_epoch() {
    let (server, _) = bootstrapped().await;
    enable_totp(&server, "root").await;

    // A sign-in that waits for its second factor expires after five minutes.
    let mut expired = pass_first_factor(&server, "root").await;
    edit_records(&server, "half-browsers/", |record| {
        record["end_ms"] = json!(record["end_ms"].as_u64().unwrap() - 5 * 60_000);
    })
    .await;
    let response = submit_code(&server, &mut expired, &current_code(&server).await).await;
    assert_eq!(response.status, 401);

    // Raising a user's epoch revokes all earlier sign-ins, even unfinished ones. Any higher value will do.
    let mut revoked = pass_first_factor(&server, "root").await;
    set_principal_field(&server, "root", "epoch", json!(9)).await;
    let response = submit_code(&server, &mut revoked, &current_code(&server).await).await;
    assert_eq!(response.status, 401);

    // A sign-in can be completed only once. Success is a redirect (303).
    let mut fresh = pass_first_factor(&server, "root").await;
    let mut replay = fresh.clone();
    let response = submit_code(&server, &mut fresh, &current_code(&server).await).await;
    assert_eq!(response.status, 303);
    let response = submit_code(&server, &mut replay, &current_code(&server).await).await;
    assert_eq!(response.status, 401);
}

#[tokio::test]
async fn a_session_without_the_factor_cannot_replace_it() {
    let (server, _) = bootstrapped().await;
    let (mut browser, _) = enable_totp(&server, "root").await;

    // This browser signed in before the factor existed. It can add neither another factor nor a passkey.
    let response = submit_account_action(&server, &mut browser, "begin", "").await;
    assert_eq!(response.status, 412);
    let response = submit_account_action(&server, &mut browser, "begin-passkey", "").await;
    assert_eq!(response.status, 412);
    let reconfirmed =
        submit_account_action(&server, &mut browser, "confirm", &current_code(&server).await).await;
    assert_eq!(
        reconfirmed.status, 401,
        "confirming again would reveal new recovery codes"
    );

    // Removing the factor needs both the password and a valid code.
    let csrf_token = field(&browser.get(&server, "/account").await.text, "token").unwrap();
    let valid_code = current_code(&server).await;
    for (password, code, status) in [
        ("wrong", valid_code.as_str(), 401),
        (PASSWORD, WRONG_CODE, 401),
        (PASSWORD, &valid_code, 200),
    ] {
        let fields = [
            ("token", csrf_token.as_str()),
            ("act", "remove"),
            ("password", password),
            ("code", code),
        ];
        assert_eq!(
            browser.submit(&server, "/account", &fields).await.status,
            status,
            "{password} {code}"
        );
    }
}

#[tokio::test]
async fn a_factor_is_accepted_only_after_its_enrolment() {
    let (server, root) = bootstrapped().await;
    let required = json!({"require_mfa": true});
    crate::common::relying_party::call(&server, &root, "PATCH", "/v1/users/root", required).await;

    // A user who must use MFA and has no factor is asked to enrol during the sign-in. Until the enrolment is
    // confirmed, the ordinary code prompt rejects the new factor's codes.
    let mut browser = browser_for_user(&server, "root").await;
    let code = current_code(&server).await;
    assert_eq!(submit_code(&server, &mut browser, &code).await.status, 401);

    // An enrolment form with a forged CSRF token is rejected, even with the right code.
    let fields = [
        ("token", "x"),
        ("key", ""),
        ("then", "/account"),
        ("code", code.as_str()),
    ];
    let response = browser.submit(&server, "/second-factor/enrol", &fields).await;
    assert_eq!(response.status, 401);
    assert!(!is_signed_in(&server, &browser).await);
}

#[tokio::test]
async fn a_code_completes_only_one_of_two_concurrent_sign_ins() {
    let (server, _) = bootstrapped().await;
    enable_totp(&server, "root").await;
    let mut browser_a = pass_first_factor(&server, "root").await;
    let mut browser_b = pass_first_factor(&server, "root").await;
    let code = current_code(&server).await;
    let (response_a, response_b) = tokio::join!(
        submit_code(&server, &mut browser_a, &code),
        submit_code(&server, &mut browser_b, &code)
    );
    let a_signed_in = response_a.status == 303;
    let b_signed_in = response_b.status == 303;
    assert_ne!(a_signed_in, b_signed_in, "exactly one must succeed");
}
