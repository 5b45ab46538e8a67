//! Self-registration, with a real SMTP server. Messages arrive in order, so a test shows that one was not sent by
//! receiving a later one.

use iam_authn::{Secret, SecretKind};
use iam_server::store::Commit;
use serde_json::{Value, json};

use super::import::{import, outcomes};
use super::links::Mailbox;
use super::mfa::is_signed_in;
use super::{Api, NEW_PASSWORD, sign_in};
use crate::common::browser::{Browser, field, parameter, redirect_target, unescape};
use crate::common::relying_party::{RelyingParty, claims, edit_records};
use crate::common::{Server, TestResponse, URL, bootstrapped, memory_store};

const EMAIL: &str = "ada@example.org";
const PENDING: &str = "/aegis/v1/secret/registrations/";
const MINUTE_MS: u64 = 60_000;

pub(super) async fn open_registration(api: Api<'_>) {
    api.change_settings(json!({"self_registration": true})).await;
}

/// Starts a server with open registration. Returns it with root's token and the SMTP server.
async fn start() -> Option<(Server, String, Mailbox)> {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let mailbox = Mailbox::start(api).await?;
    open_registration(api).await;
    Some((server, root, mailbox))
}

async fn request(server: &Server, email: &str) -> TestResponse {
    Browser::default()
        .submit(server, "/account/register", &[("email", email)])
        .await
}

pub(super) async fn registration_link(server: &Server, mailbox: &mut Mailbox, email: &str) -> String {
    assert_eq!(request(server, email).await.status, 200);
    mailbox.link_for(email).await
}

async fn submit_account(server: &Server, browser: &mut Browser, link: &str, password: &str) -> TestResponse {
    let token = parameter(link, "token").unwrap();
    let fields = [
        ("token", token.as_str()),
        // The form has no such field, and the server must ignore it.
        ("username", "jdoe"),
        ("given_name", "Ada"),
        ("family_name", "Lovelace"),
        ("new_password", password),
        ("repeated", password),
    ];
    browser.submit(server, "/account/create", &fields).await
}

pub(super) async fn create_account(server: &Server, link: &str) -> TestResponse {
    submit_account(server, &mut Browser::default(), link, NEW_PASSWORD).await
}

/// Makes all pending registrations older.
async fn pass(server: &Server, minutes: u64) {
    edit_records(server, "registrations/", |record| {
        for time in ["sent_ms", "end_ms"] {
            record[time] = json!(record[time].as_u64().unwrap() - minutes * MINUTE_MS);
        }
    })
    .await;
}

#[tokio::test]
async fn a_visitor_registers_and_returns_to_the_application() {
    let Some((server, root, mut mailbox)) = start().await else {
        return;
    };
    let api = Api::new(&server, &root);
    api.expect(200, "PUT /v1/groups/customers", json!({"members": []}))
        .await;
    api.change_settings(json!({"default_groups": ["customers"]}))
        .await;
    let shop = RelyingParty::confidential(&server, &root, "shop").await;

    let mut browser = Browser::default();
    let sign_in_page = browser
        .get(
            &server,
            &shop.authorize_path(&[("scope", Some("openid profile email groups"))]),
        )
        .await;
    let (_, rest) = sign_in_page.text.split_once("href=\"/account/register").unwrap();
    let query = unescape(rest.split('"').next().unwrap());
    let page = browser.get(&server, &format!("/account/register{query}")).await;
    let then = field(&page.text, "then").unwrap();
    browser
        .submit(&server, "/account/register", &[("email", EMAIL), ("then", &then)])
        .await;

    // Neither the request nor opening the link creates anything.
    let link = mailbox.link_for(EMAIL).await;
    assert!(
        browser
            .get(&server, link.strip_prefix(URL).unwrap())
            .await
            .text
            .contains(EMAIL)
    );
    assert!(browser.cookie.is_none());
    assert_eq!(api.get("/v1/users").await["items"].as_array().unwrap().len(), 1);

    let consent_page = submit_account(&server, &mut browser, &link, NEW_PASSWORD).await;
    let redirect = browser.consent(&server, &consent_page, "agree").await;
    let code = parameter(&redirect_target(&redirect).unwrap(), "code").unwrap();
    let id_claims = claims(&shop.redeem(&server, &code).await.str("/id_token"));
    assert_eq!(id_claims["preferred_username"], EMAIL);
    assert_eq!(id_claims["name"], "Ada Lovelace");
    assert_eq!(id_claims["email_verified"], true);
    assert_eq!(id_claims["groups"], json!(["customers"]));
    assert_eq!(sign_in(&server, EMAIL, NEW_PASSWORD).await.status, 200);

    // The link works once, even if its address becomes free again.
    api.expect(204, &format!("DELETE /v1/users/{EMAIL}"), Value::Null)
        .await;
    assert_eq!(create_account(&server, &link).await.status, 404);
}

#[tokio::test]
async fn registration_needs_its_setting_and_an_smtp_server() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let is_offered = async || {
        Browser::default()
            .get(&server, "/account")
            .await
            .text
            .contains("/account/register")
    };
    api.expect(
        412,
        "PATCH /v1/sign-in-settings",
        json!({"self_registration": true}),
    )
    .await;
    let Some(mut mailbox) = Mailbox::start(api).await else {
        return;
    };
    assert!(!is_offered().await);
    assert_eq!(request(&server, EMAIL).await.status, 404);

    open_registration(api).await;
    assert!(is_offered().await);
    let link = registration_link(&server, &mut mailbox, EMAIL).await;
    api.change_settings(json!({"self_registration": false})).await;
    assert_eq!(create_account(&server, &link).await.status, 404);

    open_registration(api).await;
    api.expect(204, "DELETE /v1/smtp", Value::Null).await;
    assert!(!is_offered().await);
    assert_eq!(request(&server, "kim@example.org").await.status, 404);
}

#[tokio::test]
async fn a_forged_or_expired_link_is_refused() {
    let Some((server, _, mut mailbox)) = start().await else {
        return;
    };
    let expired = registration_link(&server, &mut mailbox, "late@example.org").await;
    pass(&server, 60).await;
    let link = registration_link(&server, &mut mailbox, EMAIL).await;
    let token = Secret::parse(SecretKind::UserLink, &parameter(&link, "token").unwrap()).unwrap();
    let forged = format!(
        "?token={}",
        Secret::new(SecretKind::UserLink, token.handle(), &[1; 32]).reveal()
    );
    assert_eq!(create_account(&server, &expired).await.status, 404);
    assert_eq!(create_account(&server, &forged).await.status, 404);
    assert_eq!(create_account(&server, &link).await.status, 303);
}

#[tokio::test]
async fn only_the_message_says_that_an_address_is_taken() {
    let Some((server, root, mut mailbox)) = start().await else {
        return;
    };
    let api = Api::new(&server, &root);
    api.expect(
        201,
        "POST /v1/users",
        json!({"name": "kim", "email": "kim@example.org"}),
    )
    .await;
    let taken = request(&server, "kim@example.org").await;
    assert_eq!(
        mailbox.link_for("kim@example.org").await,
        format!("{URL}/account/forgot")
    );
    let free = request(&server, EMAIL).await;
    assert_eq!((taken.status, taken.text), (free.status, free.text));

    // The address gets an account before the link is used.
    let link = mailbox.link_for(EMAIL).await;
    api.expect(201, "POST /v1/users", json!({"name": EMAIL})).await;
    assert_eq!(create_account(&server, &link).await.status, 412);
}

#[tokio::test]
async fn a_refused_password_leaves_the_link_valid() {
    let Some((server, _, mut mailbox)) = start().await else {
        return;
    };
    let link = registration_link(&server, &mut mailbox, EMAIL).await;
    let refused = submit_account(&server, &mut Browser::default(), &link, "password123").await;
    assert_eq!(refused.status, 400, "{}", refused.text);
    assert_eq!(create_account(&server, &link).await.status, 303);
}

#[tokio::test]
async fn an_address_that_cannot_be_a_username_is_refused() {
    let Some((server, _, _mailbox)) = start().await else {
        return;
    };
    for email in ["Service-Account-shop@example.org", "client/shop@example.org"] {
        assert_eq!(request(&server, email).await.status, 400, "{email}");
    }
}

#[tokio::test]
async fn a_later_import_does_not_adopt_a_visitors_account() {
    let Some((server, root, mut mailbox)) = start().await else {
        return;
    };
    let link = registration_link(&server, &mut mailbox, EMAIL).await;
    assert_eq!(create_account(&server, &link).await.status, 303);
    let csv = "username,email,groups\njdoe,jdoe@corp.example,admins\n";
    let report = import(Api::new(&server, &root), "", csv).await;
    assert_eq!(outcomes(&report), ["created"], "{}", report.text);
    assert_eq!(sign_in(&server, "jdoe", NEW_PASSWORD).await.status, 401);
}

#[tokio::test]
async fn a_new_user_must_set_up_a_required_second_factor() {
    let Some((server, root, mut mailbox)) = start().await else {
        return;
    };
    let link = registration_link(&server, &mut mailbox, EMAIL).await;
    Api::new(&server, &root)
        .change_settings(json!({"require_mfa": true}))
        .await;
    let mut browser = Browser::default();
    let page = submit_account(&server, &mut browser, &link, NEW_PASSWORD).await;
    assert!(page.text.contains("/second-factor/enrol"), "{}", page.text);
    assert!(!is_signed_in(&server, &browser).await);
}

#[tokio::test]
async fn a_mailbox_gets_few_messages() {
    let Some((server, _, mut mailbox)) = start().await else {
        return;
    };
    for round in 0..3 {
        registration_link(&server, &mut mailbox, EMAIL).await;
        for repeated in [EMAIL, "ADA+tag@example.org"] {
            assert_eq!(request(&server, repeated).await.status, 200);
        }
        registration_link(&server, &mut mailbox, &format!("other{round}@example.org")).await;
        pass(&server, 2).await;
    }
    // The fourth message has to wait until the third link has expired.
    request(&server, EMAIL).await;
    registration_link(&server, &mut mailbox, "last@example.org").await;
    pass(&server, 58).await;
    registration_link(&server, &mut mailbox, EMAIL).await;
}

#[tokio::test]
async fn a_client_address_gets_few_requests() {
    let Some((server, _, _mailbox)) = start().await else {
        return;
    };
    for _ in 0..30 {
        assert_eq!(request(&server, EMAIL).await.status, 200);
    }
    assert_eq!(request(&server, "kim@example.org").await.status, 429);
}

#[tokio::test]
async fn pending_registrations_are_bounded_and_swept() {
    let Some((server, _, mut mailbox)) = start().await else {
        return;
    };
    registration_link(&server, &mut mailbox, EMAIL).await;
    let store = memory_store(&server);
    let record: Value = store.list(PENDING).await.unwrap()[0].read().unwrap();
    let copies = (2..1000).fold(Commit::default(), |commit, n| {
        commit.put(format!("{PENDING}{n}"), &record)
    });
    store.commit(copies).await.unwrap();
    registration_link(&server, &mut mailbox, "last@example.org").await;
    assert_eq!(request(&server, "kim@example.org").await.status, 429);

    pass(&server, 60).await;
    server.aegis.sweep().await.unwrap();
    registration_link(&server, &mut mailbox, "kim@example.org").await;
}

#[tokio::test]
async fn a_message_that_was_not_sent_does_not_count() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let closed_port = test_env::reserve_port().unwrap();
    api.expect(
        200,
        "PUT /v1/smtp",
        json!({"host": "127.0.0.1", "port": closed_port, "from": "id@example.org"}),
    )
    .await;
    open_registration(api).await;
    assert_eq!(request(&server, "no address").await.status, 400);
    let failed = request(&server, EMAIL).await;
    assert_eq!(failed.status, 503);
    assert!(!failed.text.contains("127.0.0.1"), "{}", failed.text);

    let Some(mut mailbox) = Mailbox::start(api).await else {
        return;
    };
    registration_link(&server, &mut mailbox, EMAIL).await;
}
