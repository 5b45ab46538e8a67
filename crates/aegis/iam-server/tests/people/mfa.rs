//! Required MFA, and setting up a second factor during the sign-in.

use iam_authn::totp;
use iam_server::store::Commit;
use serde_json::json;

use super::{Api, NEW_PASSWORD, open_browser, sign_in, submit_account_form};
use crate::common::browser::{Browser, field};
use crate::common::{PASSWORD, Server, TestResponse, bootstrapped, memory_store};

const TOTP_PERIOD_S: u64 = 30;
/// A TOTP code has six digits, so this code is never right.
const WRONG_CODE: &str = "12345";

/// Returns the current TOTP code for the only factor in the store.
pub(super) async fn current_totp_code(server: &Server) -> String {
    let stored = memory_store(server)
        .list("/aegis/v1/secret/factors/")
        .await
        .unwrap()
        .pop()
        .unwrap();
    let record: iam_server::store::records::FactorRecord = stored.read().unwrap();
    totp::code(&record.key, hearth_service::clock::now_s() / TOTP_PERIOD_S)
}

/// Submits `code` on the enrolment page `page`, whose form carries the new TOTP key in the field `key`.
pub(super) async fn enrol(
    server: &Server,
    browser: &mut Browser,
    page: &TestResponse,
    code: &str,
) -> TestResponse {
    let token = field(&page.text, "token").unwrap();
    let key = field(&page.text, "key").unwrap();
    let fields = [
        ("token", token.as_str()),
        ("key", &key),
        ("then", "/account"),
        ("code", code),
    ];
    browser.submit(server, "/second-factor/enrol", &fields).await
}

pub(super) async fn is_signed_in(server: &Server, browser: &Browser) -> bool {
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

    // MFA can be required for a user, for a group that contains the user, or for all users. Each time, the
    // password and the earlier browser session stop working until the requirement is lifted.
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
    let retry_page = enrol(server, &mut browser, &page, WRONG_CODE).await;
    assert_eq!(retry_page.status, 401, "a wrong code must not change the key");
    assert_eq!(
        field(&retry_page.text, "key"),
        field(&page.text, "key"),
        "a wrong code must not change the key"
    );

    // The right code completes the sign-in, and the page offers the recovery codes.
    let code = current_totp_code(server).await;
    let enrolled = enrol(server, &mut browser, &retry_page, &code).await;
    assert!(enrolled.text.contains("recovery-codes.txt"), "{}", enrolled.text);
    assert!(enrolled.text.contains("href=\"/account\""), "{}", enrolled.text);
    assert!(is_signed_in(server, &browser).await);
}

/// Kim has enrolled a factor by now. After a reset, the refusal still tells her to add `--code`.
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

    // The thief reaches the enrolment page, and then the owner registers a passkey. The requirement is lifted
    // meanwhile, so that the owner can sign in without enrolling TOTP.
    let (mut thief, enrolment_page) = open_browser(&server, "kim").await;
    let mut owner = Browser::default();
    api.expect(200, "PATCH /v1/users/kim", json!({"require_mfa": false}))
        .await;
    let form = owner.get(&server, "/account").await;
    owner.sign_in(&server, &form, "kim").await;
    crate::passkeys::Device::register(&server, &mut owner, "laptop").await;
    api.expect(200, "PATCH /v1/users/kim", json!({"require_mfa": true}))
        .await;

    // The thief cannot finish that enrolment, and is not offered another.
    let code = current_totp_code(&server).await;
    enrol(&server, &mut thief, &enrolment_page, &code).await;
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

    // Root signs in and then loses the password, so that only the recent sign-in can authorize the setup.
    let store = memory_store(&server);
    let password = store.list("/aegis/v1/secret/passwords/").await.unwrap().remove(0);
    store
        .commit(Commit::default().delete(password.key))
        .await
        .unwrap();

    // The action `begin` starts the TOTP setup and shows a new key. After a wrong code, the page shows the
    // key again only if the submitted form contained the key.
    let page = submit_account_form(&server, &mut browser, &[("act", "begin")]).await;
    let key = field(&page.text, "key").unwrap();
    for (submitted_key, expected) in [(key.as_str(), Some(key.clone())), ("", None)] {
        let fields = [("act", "confirm"), ("code", WRONG_CODE), ("key", submitted_key)];
        let retry_page = submit_account_form(&server, &mut browser, &fields).await;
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
