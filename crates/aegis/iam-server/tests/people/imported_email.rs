//! Sign-in with an address that comes from a Keycloak realm and is not verified.

use serde_json::{Value, json};

use super::import::{import, outcomes};
use super::links::{Mailbox, request_password_reset};
use super::{Api, NEW_PASSWORD, set_feature_level, sign_in};
use crate::common::{PASSWORD, Server, TestResponse, bootstrapped};

const EMAIL: &str = "moved@example.org";

/// Imports a realm that has `settings` and the user `moved`.
async fn import_realm(api: Api<'_>, mut settings: Value) -> TestResponse {
    let password = json!({"type": "password", "value": NEW_PASSWORD});
    settings["realm"] = json!("example");
    settings["users"] =
        json!([{"username": "moved", "enabled": true, "email": EMAIL, "credentials": [password]}]);
    let report = import(api, "", &settings.to_string()).await;
    assert_eq!(report.status, 200, "{}", report.text);
    report
}

async fn signs_in(server: &Server, name: &str) -> bool {
    let status = sign_in(server, name, NEW_PASSWORD).await.status;
    assert!(status == 200 || status == 401, "{status}");
    status == 200
}

async fn set_unverified_email(api: Api<'_>, user: &str, email: &str) {
    let update = json!({"email": email, "email_verified": false});
    api.expect(200, &format!("PATCH /v1/users/{user}"), update).await;
}

#[tokio::test]
async fn the_address_signs_in_while_the_realm_allows_it() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    for (settings, is_allowed) in [
        (json!({}), true),
        (json!({"loginWithEmailAllowed": false}), false),
        (
            json!({"loginWithEmailAllowed": true, "duplicateEmailsAllowed": false}),
            true,
        ),
        (json!({"duplicateEmailsAllowed": true}), false),
    ] {
        import_realm(api, settings.clone()).await;
        assert_eq!(
            signs_in(&server, "Moved@Example.org").await,
            is_allowed,
            "{settings}"
        );
        assert_eq!(api.get("/v1/users/moved").await["email_verified"], false);
    }
}

#[tokio::test]
async fn a_repeated_import_gives_it_to_users_of_an_earlier_one() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    // Before the upgrade is finalized, the import writes what the previous release wrote.
    set_feature_level(&server, 1).await;
    let report = import_realm(api, json!({})).await;
    assert!(report.text.contains("finalize the upgrade"), "{}", report.text);
    assert!(!signs_in(&server, EMAIL).await);

    set_feature_level(&server, 2).await;
    assert_eq!(outcomes(&import_realm(api, json!({})).await), ["updated"]);
    assert!(signs_in(&server, EMAIL).await);
    assert_eq!(outcomes(&import_realm(api, json!({})).await), ["unchanged"]);
}

#[tokio::test]
async fn a_changed_address_does_not_sign_in() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    import_realm(api, json!({})).await;
    set_unverified_email(api, "moved", "other@example.org").await;
    assert!(!signs_in(&server, EMAIL).await);
    assert!(!signs_in(&server, "other@example.org").await);
    set_unverified_email(api, "moved", EMAIL).await;
    assert!(!signs_in(&server, EMAIL).await);
}

#[tokio::test]
async fn the_address_yields_to_every_other_user() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    import_realm(api, json!({})).await;
    server.create_user(&root, "ada").await;

    set_unverified_email(api, "ada", EMAIL).await;
    assert!(!signs_in(&server, EMAIL).await);
    for update in [
        json!({"email": EMAIL}),
        json!({"email": "ada@example.org", "username": EMAIL}),
    ] {
        api.expect(200, "PATCH /v1/users/ada", update).await;
        assert!(!signs_in(&server, EMAIL).await);
        assert_eq!(sign_in(&server, EMAIL, PASSWORD).await.status, 200);
    }
    api.expect(204, &format!("DELETE /v1/users/{EMAIL}"), Value::Null)
        .await;
    assert!(signs_in(&server, EMAIL).await);
}

#[tokio::test]
async fn the_address_gets_no_reset_link() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let Some(mut mailbox) = Mailbox::start(api).await else {
        return;
    };
    import_realm(api, json!({})).await;
    api.expect(200, "PATCH /v1/users/root", json!({"email": "root@example.org"}))
        .await;
    for name in [EMAIL, "moved", "root"] {
        request_password_reset(&server, name).await;
    }
    // Messages arrive in order, so none was sent for the first two requests.
    mailbox.link_for("root@example.org").await;
}

#[tokio::test]
async fn an_export_keeps_who_signs_in_with_an_address() {
    for has_shared_address in [false, true] {
        let (server, root) = bootstrapped().await;
        let api = Api::new(&server, &root);
        import_realm(api, json!({})).await;
        server.create_user(&root, "ada").await;
        set_unverified_email(api, "ada", "ada@example.org").await;
        if has_shared_address {
            set_unverified_email(api, "root", "ada@example.org").await;
        }
        let export = api
            .expect(200, "POST /v1/user-exports", json!({"credentials": true}))
            .await;

        let (other, other_root) = bootstrapped().await;
        import(Api::new(&other, &other_root), "", &export.str("/document")).await;
        assert!(signs_in(&other, EMAIL).await, "{has_shared_address}");
        assert_eq!(sign_in(&other, "ada", PASSWORD).await.status, 200);
        assert_eq!(sign_in(&other, "ada@example.org", PASSWORD).await.status, 401);
    }
}
