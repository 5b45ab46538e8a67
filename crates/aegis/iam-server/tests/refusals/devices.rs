//! Refusals in the device authorization flow, for the CLI and for registered clients.

use iam_authn::SecretKind;
use serde_json::{Value, json};

use super::secrets::forge_secret;
use super::{browser_for_user, expect, set_principal_field};
use crate::common::browser::{Browser, field};
use crate::common::relying_party::{RelyingParty, edit_records};
use crate::common::{Server, TestResponse, bootstrapped};

const CLI: RelyingParty = RelyingParty {
    name: "hearth-cli",
    secret: None,
};

/// Starts a device request. The response has the `device_code` for polling and the `user_code` for the user.
async fn begin(server: &Server, client: &RelyingParty, fields: &[(&str, &str)]) -> TestResponse {
    client.post(server, "/oauth2/device_authorization", fields).await
}

async fn poll(server: &Server, client: &RelyingParty, code: &str) -> TestResponse {
    let grant = ("grant_type", "urn:ietf:params:oauth:grant-type:device_code");
    client.token(server, &[grant, ("device_code", code)]).await
}

/// Opens the device page for `request`, submits `decision`, and returns the response status.
async fn decide(server: &Server, browser: &mut Browser, request: &TestResponse, decision: &str) -> u16 {
    let code = request.str("/user_code");
    let page = browser.get(server, &format!("/device?user_code={code}")).await;
    let token = field(&page.text, "token").unwrap();
    let fields = [
        ("user_code", code.as_str()),
        ("token", &token),
        ("decision", decision),
    ];
    browser.submit(server, "/device", &fields).await.status.as_u16()
}

#[tokio::test]
async fn a_device_code_is_for_its_client_and_is_decided_once() {
    for is_cli in [true, false] {
        // Use a new server for each client, because a server limits the number of invalid user codes per
        // address.
        let (server, root) = bootstrapped().await;
        let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
        let other = RelyingParty::confidential(&server, &root, "other").await;
        let mut browser = browser_for_user(&server, "root").await;
        let client = if is_cli { &CLI } else { &wiki };
        let request = begin(&server, client, &[]).await;
        let code = request.str("/device_code");

        // An approved request cannot be decided again. A forged code and another client get no tokens.
        assert_eq!(decide(&server, &mut browser, &request, "approve").await, 200);
        assert_eq!(decide(&server, &mut browser, &request, "approve").await, 404);
        let wrong_code = forge_secret(SecretKind::DeviceCode, &code);
        assert_eq!(
            poll(&server, client, &wrong_code).await.str("/error"),
            "expired_token"
        );
        assert_eq!(poll(&server, &other, &code).await.str("/error"), "expired_token");
        assert_eq!(poll(&server, client, &code).await.status, 200);

        // A denied request cannot be approved afterwards.
        let request = begin(&server, client, &[]).await;
        assert_eq!(decide(&server, &mut browser, &request, "deny").await, 200);
        assert_eq!(decide(&server, &mut browser, &request, "approve").await, 404);
        let denied = poll(&server, client, &request.str("/device_code")).await;
        assert_eq!(denied.str("/error"), "access_denied");
    }
}

#[tokio::test]
async fn a_clients_settings_hold_at_every_step_of_the_device_flow() {
    let (server, root) = bootstrapped().await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    let mut browser = browser_for_user(&server, "root").await;
    expect(
        &server,
        &root,
        200,
        "PUT /v1/groups/staff",
        json!({"members": []}),
    )
    .await;

    // The settings are checked at the approval, even if they have changed since the request began. Root is
    // not in `staff` and has signed in with a password only.
    let request = begin(&server, &wiki, &[]).await;
    wiki.configure(&server, &root, json!({"allowed_groups": ["staff"]}))
        .await;
    assert_eq!(decide(&server, &mut browser, &request, "approve").await, 403);
    wiki.configure(&server, &root, json!({"allowed_groups": [], "require_mfa": true}))
        .await;
    assert_eq!(decide(&server, &mut browser, &request, "approve").await, 401);
    wiki.configure(&server, &root, json!({"require_mfa": false}))
        .await;
    assert_eq!(decide(&server, &mut browser, &request, "approve").await, 200);

    // Turning the device flow off refuses new requests, and the poll for the approved request too.
    let code = request.str("/device_code");
    wiki.configure(&server, &root, json!({"device_flow": false}))
        .await;
    assert_eq!(
        begin(&server, &wiki, &[]).await.str("/error"),
        "unauthorized_client"
    );
    assert_eq!(
        poll(&server, &wiki, &code).await.str("/error"),
        "unauthorized_client"
    );
    wiki.configure(&server, &root, json!({"device_flow": true})).await;
    assert_eq!(poll(&server, &wiki, &code).await.status, 200);

    check_max_age(&server, &wiki, &mut browser).await;
    check_recreated_client(&server, &root, &wiki, &mut browser).await;
}

/// A sign-in from ten minutes ago satisfies only the longer `max_age`.
async fn check_max_age(server: &Server, wiki: &RelyingParty, browser: &mut Browser) {
    edit_records(server, "browsers/", |record| {
        let signed_in_at_s = record["proof"]["at_s"].as_u64().unwrap();
        record["proof"]["at_s"] = json!(signed_in_at_s - 600);
    })
    .await;
    for (max_age, status) in [("300", 401), ("3600", 200)] {
        let request = begin(server, wiki, &[("max_age", max_age)]).await;
        assert_eq!(decide(server, browser, &request, "approve").await, status);
    }
}

/// A new client of the same name does not inherit the request.
async fn check_recreated_client(server: &Server, root: &str, wiki: &RelyingParty, browser: &mut Browser) {
    let request = begin(server, wiki, &[]).await;
    expect(server, root, 204, "DELETE /v1/clients/wiki", Value::Null).await;
    RelyingParty::confidential(server, root, "wiki").await;
    assert_eq!(decide(server, browser, &request, "approve").await, 404);
}

#[tokio::test]
async fn an_approval_ends_with_the_users_epoch() {
    let (server, root) = bootstrapped().await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    let mut browser = browser_for_user(&server, "root").await;
    let cli_request = begin(&server, &CLI, &[]).await;
    let wiki_request = begin(&server, &wiki, &[]).await;
    for request in [&cli_request, &wiki_request] {
        assert_eq!(decide(&server, &mut browser, request, "approve").await, 200);
    }

    // The epoch is a counter that each credential records. Raising it revokes everything from the user's
    // earlier sign-ins.
    set_principal_field(&server, "root", "epoch", json!(9)).await;

    let denied = poll(&server, &wiki, &wiki_request.str("/device_code")).await;
    assert_eq!(denied.str("/error"), "access_denied");

    // The CLI still gets tokens, but they are already revoked.
    let tokens = poll(&server, &CLI, &cli_request.str("/device_code")).await;
    let response = server.get("/v1/whoami", &tokens.str("/access_token")).await;
    assert_eq!(response.status, 401);
    let response = server.token_for_credentials(&tokens.str("/refresh_token")).await;
    assert_eq!(response.status, 400);
}

#[tokio::test]
async fn only_one_of_two_concurrent_decisions_succeeds() {
    let (server, _) = bootstrapped().await;
    let mut browser = browser_for_user(&server, "root").await;
    let mut second_browser = browser.clone();
    let request = begin(&server, &CLI, &[]).await;
    let (denial, approval) = tokio::join!(
        decide(&server, &mut browser, &request, "deny"),
        decide(&server, &mut second_browser, &request, "approve"),
    );
    let is_denied = denial == 200;
    let is_approved = approval == 200;
    assert_ne!(is_denied, is_approved, "{denial} and {approval}");
    let tokens = poll(&server, &CLI, &request.str("/device_code")).await;
    assert_eq!(tokens.status == 200, is_approved);
}
