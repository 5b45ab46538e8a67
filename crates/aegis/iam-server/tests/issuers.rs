//! A cluster changes its issuer one node at a time. The issuer is Aegis's public URL, which every token names.
//! Servers accept tokens of all the issuers that are published in the store.

use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use iam_client::{AuthnError, Authorizer, AuthorizerConfig, Snapshot};
use serde_json::{Value, json};

use crate::common::browser::{Browser, field, form, parameter, redirect_target};
use crate::common::relying_party::RelyingParty;
use crate::common::{DOMAIN, PASSWORD, RequestAuth, Server, URL as OLD, bootstrapped};

const NEW: &str = "https://cloud.test:8440";
const DAY_S: u64 = 24 * 3600;

fn now_s() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs()
}

fn issuer_of(token: &str) -> String {
    let claims = URL_SAFE_NO_PAD.decode(token.split('.').nth(1).unwrap()).unwrap();
    let claims: Value = serde_json::from_slice(&claims).unwrap();
    claims["iss"].as_str().unwrap().to_owned()
}

/// Authenticates `token` as another service that is configured with `issuer` would.
fn verify(cluster: &Server, issuer: &str, token: &str) -> Result<String, AuthnError> {
    let snapshot = Snapshot::clone(&cluster.aegis.authorizer().snapshot());
    let service = Authorizer::from_snapshot(AuthorizerConfig::new(issuer, DOMAIN), snapshot, Duration::ZERO);
    let actor = service.authenticate(token, SystemTime::now())?;
    Ok(actor.name().to_owned())
}

const REJECTED: Result<String, AuthnError> = Err(AuthnError::Token(iam_authn::token::TokenError::Issuer));

async fn with_published_issuer(server: Server) -> Server {
    server.aegis.publish_issuer(None, now_s()).await.unwrap();
    server
}

async fn published_issuers(server: &Server, root: &str) -> Vec<String> {
    let list = server.get("/v1/issuers", root).await.json();
    let urls = list["items"].as_array().unwrap().iter();
    urls.map(|issuer| issuer["url"].as_str().unwrap().to_owned())
        .collect()
}

#[tokio::test]
async fn credentials_survive_the_change_and_every_verifier_accepts_both_issuers() {
    let (old, root) = bootstrapped().await;
    let old = with_published_issuer(old).await;
    let before = old.session_tokens("root").await;
    let key = old.post("/v1/keys", Some(&root), &json!({"name": "ci"})).await;

    let new = old.replica(NEW).await;
    let after = new.session_tokens("root").await.str("/access_token");
    assert_eq!(issuer_of(&after), NEW);
    assert_eq!(verify(&old, OLD, &after), REJECTED, "not published yet");

    // Once the new issuer is published, credentials of both are valid everywhere.
    let new = with_published_issuer(new).await;
    for configured in [OLD, NEW] {
        for token in [&before.str("/access_token"), &after, &key.str("/secret")] {
            assert_eq!(verify(&new, configured, token).as_deref(), Ok("root"));
        }
    }
    let refresh = format!(
        "grant_type=refresh_token&refresh_token={}",
        before.str("/refresh_token")
    );
    assert_eq!(
        issuer_of(
            &new.post_form("/oauth2/token", &refresh)
                .await
                .str("/access_token")
        ),
        NEW
    );
    let log = new.get("/v1/audit?action=issuer.*", &root).await.json();
    assert_eq!(log["items"].as_array().unwrap().len(), 1, "{log}");
    assert_eq!(log["items"][0]["detail"], NEW);

    // A server cannot delete its own issuer. Deleting the old one invalidates its tokens.
    let admin = RequestAuth::Token(root.clone());
    let delete = async |url: &str| {
        let path = format!("/v1/issuers?{}", form(&[("url", url)]));
        new.send_without_body("DELETE", &path, &admin).await.status
    };
    assert_eq!(delete(NEW).await, 412);
    assert_eq!(delete(OLD).await, 204);
    assert_eq!(delete(OLD).await, 404);
    assert_eq!(verify(&new, NEW, &before.str("/access_token")), REJECTED);

    // Adding it again makes them valid again. An issuer must be an HTTPS origin.
    for (url, status) in [
        ("http://aegis.test", 400),
        ("https://aegis.test/x", 400),
        ("https://", 400),
        (OLD, 200),
    ] {
        let added = new.post("/v1/issuers", Some(&root), &json!({"url": url})).await;
        assert_eq!(added.status, status, "{url}: {}", added.text);
    }
    assert!(verify(&new, NEW, &before.str("/access_token")).is_ok());
}

#[tokio::test]
async fn an_issuer_expires_90_days_after_its_last_use() {
    let (old, root) = bootstrapped().await;
    let token = old.session_tokens("root").await.str("/access_token");
    old.aegis
        .publish_issuer(None, now_s() - 90 * DAY_S)
        .await
        .unwrap();
    assert_eq!(verify(&old, NEW, &token), REJECTED);
    old.aegis
        .publish_issuer(None, now_s() - 89 * DAY_S)
        .await
        .unwrap();
    assert!(verify(&old, NEW, &token).is_ok(), "renewed while it is in use");

    let new = with_published_issuer(old.replica(NEW).await).await;
    assert_eq!(published_issuers(&new, &root).await, [OLD, NEW]);
    let revision = new.aegis.authorizer().revision();
    new.aegis.publish_issuer(None, now_s() + 3600).await.unwrap();
    assert_eq!(new.aegis.authorizer().revision(), revision, "renewed only daily");
    // Two days on, the old issuer was last used 91 days ago.
    new.aegis.publish_issuer(None, now_s() + 2 * DAY_S).await.unwrap();
    assert_eq!(published_issuers(&new, &root).await, [NEW]);
}

#[tokio::test]
async fn a_cluster_that_is_upgraded_and_renamed_at_once_keeps_its_old_issuer() {
    let (old, root) = bootstrapped().await;
    let new = old.replica(NEW).await;
    new.aegis.publish_issuer(Some(OLD), now_s()).await.unwrap();
    assert_eq!(published_issuers(&new, &root).await, [OLD, NEW]);

    // Once it has expired, the configuration does not bring it back.
    for _restart in 0..2 {
        new.aegis
            .publish_issuer(Some(OLD), now_s() + 91 * DAY_S)
            .await
            .unwrap();
        assert_eq!(published_issuers(&new, &root).await, [NEW]);
    }
}

#[tokio::test]
async fn oidc_client_gets_the_issuer_of_the_host_that_it_uses() {
    let (old, root) = bootstrapped().await;
    let old = with_published_issuer(old).await;
    let wiki = RelyingParty::confidential(&old, &root, "wiki").await;
    let mut browser = Browser::default();
    let first = wiki.sign_in(&old, &mut browser).await;
    let new = with_published_issuer(old.replica(NEW).await).await;

    let mut refresh = first.str("/refresh_token");
    for (server, issuer) in [
        (new.with_host("aegis.test"), OLD),
        (new.with_host("AEGIS.test:443"), OLD),
        (new.with_host("cloud.test:8440"), NEW),
        (old.with_host("cloud.test:8440"), NEW),
        (new.with_host("elsewhere.test"), NEW),
    ] {
        let discovery = server.get("/.well-known/openid-configuration", "").await;
        assert_eq!(discovery.str("/issuer"), issuer);
        assert_eq!(discovery.str("/token_endpoint"), format!("{issuer}/oauth2/token"));

        let redirect = redirect_target(&browser.get(&server, &wiki.authorize_path(&[])).await).unwrap();
        assert_eq!(parameter(&redirect, "iss").unwrap(), issuer);
        let tokens = wiki.redeem(&server, &parameter(&redirect, "code").unwrap()).await;
        assert_eq!(issuer_of(&tokens.str("/id_token")), issuer);

        let refreshed = wiki.refresh(&server, &refresh).await;
        assert_eq!(issuer_of(&refreshed.str("/id_token")), issuer);
        refresh = refreshed.str("/refresh_token");
        let info = server.get("/oauth2/userinfo", &first.str("/access_token")).await;
        assert_eq!(info.str("/preferred_username"), "root");

        let device = server
            .post_form("/oauth2/device_authorization", "client_id=hearth-cli")
            .await;
        assert_eq!(device.str("/verification_uri"), format!("{issuer}/device"));
    }

    let logout = format!("/oauth2/logout?id_token_hint={}", first.str("/id_token"));
    browser.get(&new, &logout).await;
    assert!(
        browser.cookie.is_none(),
        "the old issuer's ID token is a valid hint"
    );
}

#[tokio::test]
async fn forms_are_accepted_on_any_node_but_only_from_their_own_origin() {
    let (old, _) = bootstrapped().await;
    let old = with_published_issuer(old).await;
    let new = with_published_issuer(old.replica(NEW).await).await;
    let sign_in = form(&[("then", "/account"), ("username", "root"), ("password", PASSWORD)]);
    for (host, origin, status) in [
        ("cloud.test:8440", NEW, 303),
        ("aegis.test", OLD, 303),
        ("10.0.0.2:8440", "https://10.0.0.2:8440", 303),
        // A reverse proxy has rewritten the host.
        ("10.0.0.2:8440", NEW, 303),
        // The origin has another name, port, scheme or address than the host.
        ("cloud.test:8440", OLD, 403),
        ("cloud.test:8440", "https://cloud.test", 403),
        ("10.0.0.2:8440", "http://10.0.0.2:8440", 403),
        ("10.0.0.2:8440", "https://10.0.0.3:8440", 403),
    ] {
        let server = new.with_host(host);
        let mut browser = Browser::default();
        let page = browser
            .send(&server, "POST", "/sign-in", Some(origin), sign_in.clone())
            .await;
        assert_eq!(page.status, status, "{origin} at {host}");
        let account = browser.get(&server, "/account").await;
        let is_signed_in = field(&account.text, "token").is_some();
        assert_eq!(is_signed_in, status == 303);
    }
}

#[tokio::test]
async fn a_vm_token_of_the_old_issuer_can_still_be_exchanged() {
    let (old, root) = bootstrapped().await;
    let old = with_published_issuer(old).await;
    let vm = "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d";
    let account = "service-account/default/robot";
    let accounts = "/v1/projects/default/service-accounts";
    old.post(accounts, Some(&root), &json!({"name": "robot"})).await;
    let link = json!({"subject": account, "provider": "vm", "sub": vm});
    assert_eq!(old.post("/v1/links", Some(&root), &link).await.status, 204);
    let request = json!({"vm": vm, "name": "web", "project": "default"}).to_string();
    let plasmavmc = RequestAuth::Certificate("service/plasmavmc");
    let token = old.send_json("POST", "/v1/vm-tokens", &plasmavmc, request).await;

    let new = with_published_issuer(old.replica(NEW).await).await;
    let exchange = form(&[
        ("grant_type", iam_client::wire::EXCHANGE_GRANT),
        ("subject_token_type", iam_client::wire::JWT_TOKEN_TYPE),
        ("subject_token", &token.str("/token")),
        ("client_id", account),
    ]);
    assert_eq!(
        issuer_of(
            &new.post_form("/oauth2/token", &exchange)
                .await
                .str("/access_token")
        ),
        NEW
    );
}
