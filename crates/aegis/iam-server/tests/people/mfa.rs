//! Required MFA, and setting up a second factor during the sign-in.

use iam_authn::totp;
use iam_server::store::Commit;
use serde_json::json;

use super::{Api, NEW_PASSWORD, open_browser, sign_in, submit_account_form};
use crate::common::browser::{Browser, field};
use crate::common::{PASSWORD, Server, TestResponse, bootstrapped, memory_store};

/// Returns the current TOTP code for the only factor in the store.
async fn current_totp_code(server: &Server) -> String {
    let stored = memory_store(server)
        .list("/aegis/v1/secret/factors/")
        .await
        .unwrap()
        .pop()
        .unwrap();
    let record: iam_server::store::records::FactorRecord = stored.read().unwrap();
    totp::code(&record.key, hearth_service::clock::now_s() / 30)
}

async fn enrol(server: &Server, browser: &mut Browser, page: &TestResponse, code: &str) -> TestResponse {
    let token = field(&page.text, "token").unwrap();
    let key = field(&page.text, "key").unwrap();
    browser
        .submit(
            server,
            "/second-factor/enrol",
            &[
                ("token", &token),
                ("key", &key),
                ("then", "/account"),
                ("code", code),
            ],
        )
        .await
}

async fn is_signed_in(server: &Server, browser: &Browser) -> bool {
    browser
        .clone()
        .get(server, "/account")
        .await
        .text
        .contains("You are signed in")
}

#[tokio::test]
async fn a_password_alone_is_refused_once_mfa_is_required() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    api.expect(
        201,
        "POST /v1/users",
        json!({"name": "kim", "password": PASSWORD}),
    )
    .await;
    api.expect(200, "PUT /v1/groups/inner", json!({"members": ["user/kim"]}))
        .await;
    api.expect(200, "PUT /v1/groups/outer", json!({"members": ["group/inner"]}))
        .await;
    let (earlier_browser, _) = open_browser(&server, "kim").await;

    // MFA can be required for a user, for a group that contains the user, or for all users.
    for path in ["/v1/users/kim", "/v1/groups/outer", "/v1/sign-in-settings"] {
        assert!(is_signed_in(&server, &earlier_browser).await);
        api.expect(200, &format!("PATCH {path}"), json!({"require_mfa": true}))
            .await;
        assert_eq!(sign_in(&server, "kim", PASSWORD).await.status, 401, "{path}");
        assert!(!is_signed_in(&server, &earlier_browser).await);
        api.expect(200, &format!("PATCH {path}"), json!({"require_mfa": false}))
            .await;
    }

    check_enrolment_during_sign_in(&server, api).await;
    check_password_reset_keeps_the_factor(&server, api).await;
}

/// A user without a factor must enrol one to complete the sign-in.
async fn check_enrolment_during_sign_in(server: &Server, api: Api<'_>) {
    api.expect(200, "PATCH /v1/groups/outer", json!({"require_mfa": true}))
        .await;
    let (mut browser, page) = open_browser(server, "kim").await;
    assert!(!is_signed_in(server, &browser).await);
    let retry_page = enrol(server, &mut browser, &page, "12345").await;
    assert_eq!(retry_page.status, 401, "a wrong code must not change the key");
    assert_eq!(
        field(&retry_page.text, "key"),
        field(&page.text, "key"),
        "a wrong code must not change the key"
    );
    let enrolled = enrol(
        server,
        &mut browser,
        &retry_page,
        &current_totp_code(server).await,
    )
    .await;
    assert!(enrolled.text.contains("recovery-codes.txt"), "{}", enrolled.text);
    assert!(enrolled.text.contains("href=\"/account\""), "{}", enrolled.text);
    assert!(is_signed_in(server, &browser).await);
}

async fn check_password_reset_keeps_the_factor(server: &Server, api: Api<'_>) {
    let link = api
        .expect(201, "POST /v1/users/kim/password-link", json!({}))
        .await
        .str("/url");
    super::links::set_password(server, &link, NEW_PASSWORD).await;
    let refused = sign_in(server, "kim", NEW_PASSWORD).await;
    assert!(
        refused.text.contains("--code"),
        "a password reset must keep the factor: {}",
        refused.text
    );
}

#[tokio::test]
async fn a_stolen_password_cannot_enrol_a_factor_once_a_passkey_exists() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let new_user = json!({"name": "kim", "password": PASSWORD, "require_mfa": true});
    let id = api.expect(201, "POST /v1/users", new_user).await.str("/id");

    // The thief reaches the enrolment page, and then the owner registers a passkey.
    let (mut thief, page) = open_browser(&server, "kim").await;
    let mut owner = Browser::default();
    api.expect(200, "PATCH /v1/users/kim", json!({"require_mfa": false}))
        .await;
    let form = owner.get(&server, "/account").await;
    owner.sign_in(&server, &form, "kim").await;
    crate::passkeys::Device::register(&server, &mut owner, "laptop").await;
    api.expect(200, "PATCH /v1/users/kim", json!({"require_mfa": true}))
        .await;

    // The thief cannot finish that enrolment, and is not offered another.
    enrol(&server, &mut thief, &page, &current_totp_code(&server).await).await;
    assert!(!is_signed_in(&server, &thief).await);
    assert!(!server.aegis.has_factor(id.parse().unwrap()).await.unwrap());
    let (_, prompt) = open_browser(&server, "kim").await;
    assert!(prompt.text.contains("Use a passkey"), "{}", prompt.text);
    assert!(field(&prompt.text, "key").is_none(), "{}", prompt.text);
}

#[tokio::test]
async fn a_user_without_a_password_sets_up_a_factor_after_a_recent_sign_in() {
    let (server, _) = bootstrapped().await;
    let (mut browser, _) = open_browser(&server, "root").await;
    let store = memory_store(&server);
    let password = store.list("/aegis/v1/secret/passwords/").await.unwrap().remove(0);
    store
        .commit(Commit::default().delete(password.key))
        .await
        .unwrap();

    // After a wrong code, the page shows the key again only if the form contained it.
    let page = submit_account_form(&server, &mut browser, &[("act", "begin")]).await;
    let key = field(&page.text, "key").unwrap();
    for (submitted_key, expected) in [(key.as_str(), Some(key.clone())), ("", None)] {
        let retry_page = submit_account_form(
            &server,
            &mut browser,
            &[("act", "confirm"), ("code", "12345"), ("key", submitted_key)],
        )
        .await;
        assert_eq!(field(&retry_page.text, "key"), expected);
    }

    // A sign-in from more than ten minutes ago is too old.
    let session = store.list("/aegis/v1/secret/browsers/").await.unwrap().remove(0);
    let mut record: serde_json::Value = session.read().unwrap();
    record["proof"]["at_s"] = json!(hearth_service::clock::now_s() - 601);
    store
        .commit(Commit::default().put(session.key, &record))
        .await
        .unwrap();
    let response = submit_account_form(&server, &mut browser, &[("act", "begin")]).await;
    assert_eq!(response.status, 401);
}
