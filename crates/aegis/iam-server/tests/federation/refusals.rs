//! Federated sign-ins that are refused because they fail exactly one check.
//!
//! A *link* maps an external identity to a local account. A successful sign-in ends with a redirect (303).

use serde_json::json;

use super::{DEFAULT_SUB, FakeProvider, ROBOT, configure_corp, exchange, link, server_with_accounts};
use crate::common::bootstrapped;
use crate::common::browser::{Browser, encode};
use crate::refusals::set_principal_field;

#[tokio::test]
async fn a_callback_needs_its_state_its_issuer_and_an_enabled_user() {
    let (server, root) = bootstrapped().await;
    let corp = FakeProvider::start_registered("corp", &server, &root).await;
    assert_eq!(link(&server, &root, "user/root", "corp", DEFAULT_SUB).await, 204);
    let correct_issuer = format!("&iss={}", encode(&corp.url));

    // The callback URL ends with the state, so the suffix "x" corrupts it.
    for (suffix, status) in [
        ("x", 401),
        ("&iss=https://other.example", 401),
        (&correct_issuer, 303),
    ] {
        let mut browser = Browser::default();
        let callback = corp.begin_sign_in("corp", &server, &mut browser, json!({})).await;
        let response = browser.get(&server, &format!("{callback}{suffix}")).await;
        assert_eq!(response.status, status, "{suffix}");
    }

    // The ID token names another issuer.
    let other_issuer = json!({"iss": "https://other.example"});
    let (_, response) = corp.complete_sign_in("corp", &server, other_issuer).await;
    assert_eq!(response.status, 401);

    // Everything is valid, but the user is disabled.
    set_principal_field(&server, "root", "disabled", json!(true)).await;
    let (_, response) = corp.complete_sign_in("corp", &server, json!({})).await;
    assert_eq!(response.status, 401);
}

#[tokio::test]
async fn a_link_is_for_one_provider_and_an_enabled_account() {
    let (server, root) = server_with_accounts().await;
    let ci = FakeProvider::start_registered("ci", &server, &root).await;
    let other = FakeProvider::start_registered("other", &server, &root).await;
    assert_eq!(link(&server, &root, ROBOT, "ci", DEFAULT_SUB).await, 204);

    // Both providers issue tokens with the same `sub`, but only that of `ci` is linked.
    assert_eq!(exchange(&server, &other.token(&[]), ROBOT).await.status, 400);
    assert_eq!(exchange(&server, &ci.token(&[]), ROBOT).await.status, 200);

    set_principal_field(&server, "robot", "disabled", json!(true)).await;
    assert_eq!(exchange(&server, &ci.token(&[]), ROBOT).await.status, 401);
}

#[tokio::test]
async fn an_email_address_that_aegis_has_not_verified_links_no_account() {
    let (server, root) = bootstrapped().await;
    let corp = FakeProvider::start_registered("corp", &server, &root).await;
    super::create_user_with_profile(&server, &root, "ada", "Ada", "ada@corp.example").await;
    assert_eq!(
        configure_corp(&server, &root, json!({"link_by_email": true})).await,
        200
    );

    // The provider always reports the address as verified. Only Aegis's own flag changes.
    for (is_verified, user) in [(false, None), (true, Some("ada"))] {
        let update = json!({"email_verified": is_verified});
        let response = super::call(&server, &root, "PATCH", "/v1/users/ada", update).await;
        assert_eq!(response.status, 200);
        let claims =
            json!({"preferred_username": "ada", "email": "ada@corp.example", "email_verified": true});
        assert_eq!(corp.try_sign_in("corp", &server, claims).await.as_deref(), user);
    }
}

#[tokio::test]
async fn an_external_id_that_two_users_have_links_neither() {
    let (server, root) = bootstrapped().await;
    let corp = FakeProvider::start_registered("corp", &server, &root).await;
    for (name, external_id) in [("ada", "shared"), ("bob", "shared"), ("eve", "unique")] {
        let user = json!({"userName": name, "externalId": external_id});
        assert_eq!(
            server.post("/scim/v2/Users", Some(&root), &user).await.status,
            201
        );
    }
    assert_eq!(
        configure_corp(&server, &root, json!({"external_id_claim": "oid"})).await,
        200
    );

    // The user is found by the claim `oid`. The preferred username plays no part.
    for (external_id, user) in [("shared", None), ("unique", Some("eve"))] {
        let claims = json!({"sub": external_id, "preferred_username": "ada", "oid": external_id});
        assert_eq!(corp.try_sign_in("corp", &server, claims).await.as_deref(), user);
    }
}
