//! A cluster changes its issuer one node at a time. The issuer is Aegis's public URL, which tokens name.
//! Servers accept tokens of all the issuers that are published in the store.
//!
//! A running server keeps publishing its own issuer. These tests publish it themselves, so that they can
//! choose the time.

use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use iam_client::{AuthnError, Authorizer, AuthorizerConfig, Snapshot};
use serde_json::{Value, json};

use crate::common::browser::{Browser, field, form, parameter, redirect_target};
use crate::common::relying_party::RelyingParty;
use crate::common::{DOMAIN, PASSWORD, RequestAuth, Server, URL as OLD_ISSUER, bootstrapped};

const NEW_ISSUER: &str = "https://cloud.test:8440";
const DAY_S: u64 = 24 * 3600;

fn now_s() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs()
}

fn issuer_of(token: &str) -> String {
    let claims = URL_SAFE_NO_PAD.decode(token.split('.').nth(1).unwrap()).unwrap();
    let claims: Value = serde_json::from_slice(&claims).unwrap();
    claims["iss"].as_str().unwrap().to_owned()
}

/// Authenticates `token` as another service would. That service has the cluster's current policy and is
/// configured with `service_issuer`. Returns the name of the token's user.
fn authenticate_at_service(
    cluster: &Server,
    service_issuer: &str,
    token: &str,
) -> Result<String, AuthnError> {
    let snapshot = Snapshot::clone(&cluster.aegis.authorizer().snapshot());
    let service = Authorizer::from_snapshot(
        AuthorizerConfig::new(service_issuer, DOMAIN),
        snapshot,
        Duration::ZERO,
    );
    let actor = service.authenticate(token, SystemTime::now())?;
    Ok(actor.name().to_owned())
}

/// The result of [`authenticate_at_service`] for a token whose issuer is not accepted.
const REJECTED: Result<String, AuthnError> = Err(AuthnError::Token(iam_authn::token::TokenError::Issuer));

async fn publish_own_issuer(server: &Server) {
    publish_own_issuer_at(server, now_s()).await;
}

/// Publishes the server's issuer as if the time were `time_s`. This also deletes the expired issuers.
async fn publish_own_issuer_at(server: &Server, time_s: u64) {
    let legacy_issuer = None;
    server.aegis.publish_issuer(legacy_issuer, time_s).await.unwrap();
}

/// Starts a second node on the store of `old_node`, and publishes its issuer, `NEW_ISSUER`.
async fn start_new_node(old_node: &Server) -> Server {
    let new_node = old_node.replica(NEW_ISSUER).await;
    publish_own_issuer(&new_node).await;
    new_node
}

async fn published_issuers(server: &Server, root: &str) -> Vec<String> {
    let list = server.get("/v1/issuers", root).await.json();
    let urls = list["items"].as_array().unwrap().iter();
    urls.map(|issuer| issuer["url"].as_str().unwrap().to_owned())
        .collect()
}

#[tokio::test]
async fn credentials_survive_the_change_and_every_verifier_accepts_both_issuers() {
    let (old_node, root) = bootstrapped().await;
    publish_own_issuer(&old_node).await;
    let old_tokens = old_node.session_tokens("root").await;
    let api_key = old_node
        .post("/v1/keys", Some(&root), &json!({"name": "ci"}))
        .await;

    // A second node starts with the new issuer. Other services reject its tokens at first.
    let new_node = old_node.replica(NEW_ISSUER).await;
    let new_token = new_node.session_tokens("root").await.str("/access_token");
    assert_eq!(issuer_of(&new_token), NEW_ISSUER);
    assert_eq!(
        authenticate_at_service(&old_node, OLD_ISSUER, &new_token),
        REJECTED,
        "not published yet"
    );

    // Once the new issuer is published, credentials of both are valid everywhere.
    publish_own_issuer(&new_node).await;
    for service_issuer in [OLD_ISSUER, NEW_ISSUER] {
        for token in [
            &old_tokens.str("/access_token"),
            &new_token,
            &api_key.str("/secret"),
        ] {
            assert_eq!(
                authenticate_at_service(&new_node, service_issuer, token).as_deref(),
                Ok("root")
            );
        }
    }

    // An old session continues, with tokens of the new issuer.
    let refresh_form = format!(
        "grant_type=refresh_token&refresh_token={}",
        old_tokens.str("/refresh_token")
    );
    let refreshed = new_node.post_form("/oauth2/token", &refresh_form).await;
    assert_eq!(issuer_of(&refreshed.str("/access_token")), NEW_ISSUER);

    // The audit log records the new issuer, but not the cluster's first one.
    let log = new_node.get("/v1/audit?action=issuer.*", &root).await.json();
    assert_eq!(log["items"].as_array().unwrap().len(), 1, "{log}");
    assert_eq!(log["items"][0]["detail"], NEW_ISSUER);

    check_deleting_issuers(&new_node, &root, &old_tokens.str("/access_token")).await;
    check_adding_issuers(&new_node, &root, &old_tokens.str("/access_token")).await;
}

/// A server cannot delete its own issuer. Deleting the old issuer invalidates that issuer's tokens.
async fn check_deleting_issuers(new_node: &Server, root: &str, old_token: &str) {
    let admin = RequestAuth::Token(root.to_owned());
    let delete = async |url: &str| {
        let path = format!("/v1/issuers?{}", form(&[("url", url)]));
        new_node.send_without_body("DELETE", &path, &admin).await.status
    };
    assert_eq!(delete(NEW_ISSUER).await, 412);
    assert_eq!(delete(OLD_ISSUER).await, 204);
    assert_eq!(delete(OLD_ISSUER).await, 404);
    assert_eq!(authenticate_at_service(new_node, NEW_ISSUER, old_token), REJECTED);
}

/// An issuer must be an HTTPS origin. Adding the deleted old issuer makes its tokens valid again.
async fn check_adding_issuers(new_node: &Server, root: &str, old_token: &str) {
    for (url, status) in [
        ("http://aegis.test", 400),
        ("https://aegis.test/x", 400),
        ("https://", 400),
        (OLD_ISSUER, 200),
    ] {
        let added = new_node
            .post("/v1/issuers", Some(root), &json!({"url": url}))
            .await;
        assert_eq!(added.status, status, "{url}: {}", added.text);
    }
    assert!(authenticate_at_service(new_node, NEW_ISSUER, old_token).is_ok());
}

#[tokio::test]
async fn an_issuer_expires_90_days_after_its_last_use() {
    let (old_node, root) = bootstrapped().await;
    let token = old_node.session_tokens("root").await.str("/access_token");

    // A service with the new issuer accepts the old one for less than 90 days after it was last published.
    publish_own_issuer_at(&old_node, now_s() - 90 * DAY_S).await;
    assert_eq!(authenticate_at_service(&old_node, NEW_ISSUER, &token), REJECTED);
    publish_own_issuer_at(&old_node, now_s() - 89 * DAY_S).await;
    assert!(
        authenticate_at_service(&old_node, NEW_ISSUER, &token).is_ok(),
        "renewed while it is in use"
    );

    let new_node = start_new_node(&old_node).await;
    assert_eq!(
        published_issuers(&new_node, &root).await,
        [OLD_ISSUER, NEW_ISSUER]
    );

    // Publishing again after an hour writes nothing.
    let revision = new_node.aegis.authorizer().revision();
    publish_own_issuer_at(&new_node, now_s() + 3600).await;
    assert_eq!(
        new_node.aegis.authorizer().revision(),
        revision,
        "renewed only daily"
    );

    // Two days on, the old issuer was last published 91 days ago, so it is deleted.
    publish_own_issuer_at(&new_node, now_s() + 2 * DAY_S).await;
    assert_eq!(published_issuers(&new_node, &root).await, [NEW_ISSUER]);
}

#[tokio::test]
async fn a_cluster_that_is_upgraded_and_renamed_at_once_keeps_its_old_issuer() {
    let (old_node, root) = bootstrapped().await;

    // An older release published no issuers. The new node therefore learns the old issuer from its
    // configuration, and publishes it together with its own.
    let legacy_issuer = Some(OLD_ISSUER);
    let new_node = old_node.replica(NEW_ISSUER).await;
    new_node
        .aegis
        .publish_issuer(legacy_issuer, now_s())
        .await
        .unwrap();
    assert_eq!(
        published_issuers(&new_node, &root).await,
        [OLD_ISSUER, NEW_ISSUER]
    );

    // Once the old issuer has expired, the configuration does not bring it back.
    for _restart in 0..2 {
        new_node
            .aegis
            .publish_issuer(legacy_issuer, now_s() + 91 * DAY_S)
            .await
            .unwrap();
        assert_eq!(published_issuers(&new_node, &root).await, [NEW_ISSUER]);
    }
}

#[tokio::test]
async fn oidc_client_gets_the_issuer_of_the_host_that_it_uses() {
    let (old_node, root) = bootstrapped().await;
    publish_own_issuer(&old_node).await;
    let wiki = RelyingParty::confidential(&old_node, &root, "wiki").await;
    let mut browser = Browser::default();
    let first_tokens = wiki.sign_in(&old_node, &mut browser).await;
    let new_node = start_new_node(&old_node).await;

    // Every endpoint uses the issuer that matches the `Host` header, or else the node's own issuer.
    let mut refresh_token = first_tokens.str("/refresh_token");
    for (server, issuer) in [
        (new_node.with_host("aegis.test"), OLD_ISSUER),
        (new_node.with_host("AEGIS.test:443"), OLD_ISSUER),
        (new_node.with_host("cloud.test:8440"), NEW_ISSUER),
        (old_node.with_host("cloud.test:8440"), NEW_ISSUER),
        (new_node.with_host("elsewhere.test"), NEW_ISSUER),
    ] {
        let no_token = "";
        let discovery = server.get("/.well-known/openid-configuration", no_token).await;
        assert_eq!(discovery.str("/issuer"), issuer);
        assert_eq!(discovery.str("/token_endpoint"), format!("{issuer}/oauth2/token"));

        // A new authorization code flow.
        let authorization = browser.get(&server, &wiki.authorize_path(&[])).await;
        let redirect = redirect_target(&authorization).unwrap();
        assert_eq!(parameter(&redirect, "iss").unwrap(), issuer);
        let tokens = wiki.redeem(&server, &parameter(&redirect, "code").unwrap()).await;
        assert_eq!(issuer_of(&tokens.str("/id_token")), issuer);

        // The tokens from before the change still work.
        let refreshed = wiki.refresh(&server, &refresh_token).await;
        assert_eq!(issuer_of(&refreshed.str("/id_token")), issuer);
        refresh_token = refreshed.str("/refresh_token");
        let info = server
            .get("/oauth2/userinfo", &first_tokens.str("/access_token"))
            .await;
        assert_eq!(info.str("/preferred_username"), "root");

        let device = server
            .post_form("/oauth2/device_authorization", "client_id=hearth-cli")
            .await;
        assert_eq!(device.str("/verification_uri"), format!("{issuer}/device"));
    }

    // An ID token from before the change can still end the browser's session.
    let logout = format!("/oauth2/logout?id_token_hint={}", first_tokens.str("/id_token"));
    browser.get(&new_node, &logout).await;
    assert!(
        browser.cookie.is_none(),
        "the old issuer's ID token is a valid hint"
    );
}

#[tokio::test]
async fn forms_are_accepted_on_any_node_but_only_from_their_own_origin() {
    let (old_node, _) = bootstrapped().await;
    publish_own_issuer(&old_node).await;
    let new_node = start_new_node(&old_node).await;
    let sign_in = form(&[("then", "/account"), ("username", "root"), ("password", PASSWORD)]);
    let accepted = 303;
    let forbidden = 403;
    for (host, origin, status) in [
        // The origin matches the host.
        ("cloud.test:8440", NEW_ISSUER, accepted),
        ("aegis.test", OLD_ISSUER, accepted),
        ("10.0.0.2:8440", "https://10.0.0.2:8440", accepted),
        // A reverse proxy has rewritten the host.
        ("10.0.0.2:8440", NEW_ISSUER, accepted),
        // The origin has another name, port, scheme or address than the host.
        ("cloud.test:8440", OLD_ISSUER, forbidden),
        ("cloud.test:8440", "https://cloud.test", forbidden),
        ("10.0.0.2:8440", "http://10.0.0.2:8440", forbidden),
        ("10.0.0.2:8440", "https://10.0.0.3:8440", forbidden),
    ] {
        let server = new_node.with_host(host);
        let mut browser = Browser::default();
        let page = browser
            .send(&server, "POST", "/sign-in", Some(origin), sign_in.clone())
            .await;
        assert_eq!(page.status, status, "{origin} at {host}");
        let account = browser.get(&server, "/account").await;
        // Only the account page has a CSRF token. The sign-in form that is shown instead has none.
        let is_signed_in = field(&account.text, "token").is_some();
        assert_eq!(is_signed_in, status == accepted);
    }
}

#[tokio::test]
async fn a_vm_token_of_the_old_issuer_can_still_be_exchanged() {
    let (old_node, root) = bootstrapped().await;
    publish_own_issuer(&old_node).await;

    // Link a VM to a service account, and get the VM's identity token from the old node.
    let vm = "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d";
    let account = "service-account/default/robot";
    let accounts = "/v1/projects/default/service-accounts";
    old_node
        .post(accounts, Some(&root), &json!({"name": "robot"}))
        .await;
    let link = json!({"subject": account, "provider": "vm", "sub": vm});
    assert_eq!(old_node.post("/v1/links", Some(&root), &link).await.status, 204);
    let request = json!({"vm": vm, "name": "web", "project": "default"}).to_string();
    let plasmavmc = RequestAuth::Certificate("service/plasmavmc");
    let issued = old_node
        .send_json("POST", "/v1/vm-tokens", &plasmavmc, request)
        .await;

    let new_node = start_new_node(&old_node).await;
    let exchange = form(&[
        ("grant_type", iam_client::wire::EXCHANGE_GRANT),
        ("subject_token_type", iam_client::wire::JWT_TOKEN_TYPE),
        ("subject_token", &issued.str("/token")),
        ("client_id", account),
    ]);
    let exchanged = new_node.post_form("/oauth2/token", &exchange).await;
    assert_eq!(issuer_of(&exchanged.str("/access_token")), NEW_ISSUER);
}
