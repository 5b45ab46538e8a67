//! Second-factor requests that are refused because they fail exactly one check.

use serde_json::json;

use super::{act, code, half, second, turn_on};
use crate::common::browser::field;
use crate::common::program::edit_records;
use crate::common::{PASSWORD, bootstrapped};
use crate::refusals::{browser_of, is_signed_in, set_principal_field};

#[tokio::test]
async fn the_second_step_of_a_sign_in_expires_and_ends_with_the_epoch() {
    let (server, _) = bootstrapped().await;
    turn_on(&server, "root").await;
    let mut expired = half(&server, "root").await;
    edit_records(&server, "half-browsers/", |record| {
        record["end_ms"] = json!(record["end_ms"].as_u64().unwrap() - 5 * 60_000);
    })
    .await;
    assert_eq!(
        second(&server, &mut expired, &code(&server).await).await.status,
        401
    );

    let mut revoked = half(&server, "root").await;
    set_principal_field(&server, "root", "epoch", json!(9)).await;
    assert_eq!(
        second(&server, &mut revoked, &code(&server).await).await.status,
        401
    );

    let mut fresh = half(&server, "root").await;
    let mut copy = fresh.clone();
    assert_eq!(
        second(&server, &mut fresh, &code(&server).await).await.status,
        303
    );
    assert_eq!(second(&server, &mut copy, &code(&server).await).await.status, 401);
}

#[tokio::test]
async fn a_session_without_the_factor_cannot_replace_it() {
    let (server, _) = bootstrapped().await;
    let (mut browser, _) = turn_on(&server, "root").await;
    assert_eq!(act(&server, &mut browser, "begin", "").await.status, 412);
    assert_eq!(act(&server, &mut browser, "begin-passkey", "").await.status, 412);
    let again = act(&server, &mut browser, "confirm", &code(&server).await).await;
    assert_eq!(
        again.status, 401,
        "confirming again would reveal new recovery codes"
    );

    let token = field(&browser.get(&server, "/account").await.text, "token").unwrap();
    let right = code(&server).await;
    for (password, code, status) in [
        ("wrong", right.as_str(), 401),
        (PASSWORD, "12345", 401),
        (PASSWORD, &right, 200),
    ] {
        let fields = [
            ("token", token.as_str()),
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
async fn a_factor_counts_only_after_its_enrolment() {
    let (server, root) = bootstrapped().await;
    let required = json!({"require_mfa": true});
    crate::common::program::call(&server, &root, "PATCH", "/v1/users/root", required).await;
    let mut browser = browser_of(&server, "root").await;
    let code = code(&server).await;
    assert_eq!(second(&server, &mut browser, &code).await.status, 401);

    let fields = [
        ("token", "x"),
        ("key", ""),
        ("then", "/account"),
        ("code", code.as_str()),
    ];
    assert_eq!(
        browser
            .submit(&server, "/second-factor/enrol", &fields)
            .await
            .status,
        401
    );
    assert!(!is_signed_in(&server, &browser).await);
}

#[tokio::test]
async fn a_code_completes_only_one_of_two_concurrent_sign_ins() {
    let (server, _) = bootstrapped().await;
    turn_on(&server, "root").await;
    let mut one = half(&server, "root").await;
    let mut other = half(&server, "root").await;
    let code = code(&server).await;
    let (of_one, of_other) = tokio::join!(
        second(&server, &mut one, &code),
        second(&server, &mut other, &code)
    );
    assert_ne!(of_one.status == 303, of_other.status == 303);
}
