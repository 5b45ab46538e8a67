//! Every stored credential expires. Each test moves a single stored deadline into the past, so that nothing
//! else can cause the rejection.

use iam_client::{CREDENTIALS_AUDIENCE, DEFAULT_AUDIENCE};
use serde_json::{Value, json};

use crate::common::browser::{Browser, has_sign_in_form};
use crate::common::relying_party::{RelyingParty, claims, edit_records};
use crate::common::{Server, TestResponse, bootstrapped};

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
const DEVICE_GRANT: &str = "urn:ietf:params:oauth:grant-type:device_code";

/// A deadline field of the records under a prefix, and the maximum lifetime that it may allow.
#[derive(Clone, Copy, Debug)]
struct Deadline {
    prefix: &'static str,
    field: &'static str,
    lifetime_ms: u64,
}

impl Deadline {
    const fn new(prefix: &'static str, field: &'static str, lifetime_ms: u64) -> Self {
        Self {
            prefix,
            field,
            lifetime_ms,
        }
    }

    /// Moves the deadline of all existing records back by the whole lifetime.
    async fn expire(self, server: &Server) {
        edit_records(server, self.prefix, |record| {
            record[self.field] = json!(record[self.field].as_u64().unwrap() - self.lifetime_ms);
        })
        .await;
    }
}

const CODE: Deadline = Deadline::new("codes/", "end_ms", MINUTE_MS);
const BROWSER: Deadline = Deadline::new("browsers/", "end_ms", 12 * HOUR_MS);
const SESSION: Deadline = Deadline::new("sessions/", "end_ms", 30 * DAY_MS);
const SESSION_IDLE: Deadline = Deadline::new("sessions/", "idle_end_ms", 7 * DAY_MS);
/// A family is all the tokens that descend from one grant to an OAuth client.
const FAMILY: Deadline = Deadline::new("chains/", "end_ms", 90 * DAY_MS);
const FAMILY_IDLE: Deadline = Deadline::new("chains/", "idle_end_ms", 14 * DAY_MS);
const DEVICE: Deadline = Deadline::new("devices/", "end_ms", 10 * MINUTE_MS);
const CLIENT_DEVICE: Deadline = Deadline::new("client-devices/", "end_ms", 10 * MINUTE_MS);

fn error(response: &TestResponse) -> Value {
    response.json()["error"].clone()
}

async fn server_with_client() -> (Server, RelyingParty) {
    let (server, root) = bootstrapped().await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    (server, wiki)
}

/// Whether the user info endpoint, introspection and the refresh grant accept a client's tokens.
async fn accepted(server: &Server, client: &RelyingParty, tokens: &TestResponse) -> [bool; 3] {
    let refresh_token = tokens.str("/refresh_token");
    let user_info = server.get("/oauth2/userinfo", &tokens.str("/access_token")).await;
    let introspection = client
        .post(server, "/oauth2/introspect", &[("token", &refresh_token)])
        .await;
    let refreshed = client.refresh(server, &refresh_token).await;
    [
        user_info.status == 200,
        introspection.json()["active"] == true,
        refreshed.status == 200,
    ]
}

#[tokio::test]
async fn an_authorization_code_expires() {
    let (server, wiki) = server_with_client().await;
    let mut browser = Browser::default();
    let expired = wiki.authorization_code(&server, &mut browser, &[]).await;
    CODE.expire(&server).await;
    let fresh = wiki.authorization_code(&server, &mut browser, &[]).await;
    assert_eq!(error(&wiki.redeem(&server, &expired).await), "invalid_grant");
    assert_eq!(wiki.redeem(&server, &fresh).await.status, 200);
}

#[tokio::test]
async fn a_clients_tokens_expire_with_their_family() {
    let (server, wiki) = server_with_client().await;
    let mut browser = Browser::default();
    for deadline in [FAMILY, FAMILY_IDLE] {
        let expired = wiki.sign_in(&server, &mut browser).await;
        deadline.expire(&server).await;
        let fresh = wiki.sign_in(&server, &mut browser).await;
        assert_eq!(
            accepted(&server, &wiki, &expired).await,
            [false; 3],
            "{deadline:?}"
        );
        assert_eq!(accepted(&server, &wiki, &fresh).await, [true; 3], "{deadline:?}");
    }
}

#[tokio::test]
async fn browser_session_expiry_ends_all_tokens_except_offline_ones() {
    let (server, wiki) = server_with_client().await;
    let mut browser = Browser::default();
    let online = wiki.sign_in(&server, &mut browser).await;
    let code = wiki
        .authorization_code(&server, &mut browser, &[("scope", Some("openid offline_access"))])
        .await;
    let offline = wiki.redeem(&server, &code).await;
    let unused_code = wiki.authorization_code(&server, &mut browser, &[]).await;
    let cookie = browser.cookie.clone().unwrap();
    assert!(server.aegis.browser(&cookie).await.unwrap().is_some());

    BROWSER.expire(&server).await;
    assert!(server.aegis.browser(&cookie).await.unwrap().is_none());
    assert!(
        has_sign_in_form(&browser.get(&server, "/account").await),
        "no sign-in form"
    );
    assert_eq!(error(&wiki.redeem(&server, &unused_code).await), "invalid_grant");
    assert_eq!(accepted(&server, &wiki, &online).await, [false; 3]);
    assert_eq!(accepted(&server, &wiki, &offline).await, [true; 3]);
}

#[tokio::test]
async fn a_session_of_the_cli_expires() {
    let (server, _) = bootstrapped().await;
    for deadline in [SESSION, SESSION_IDLE] {
        let expired = server.session_tokens("root").await.str("/refresh_token");
        deadline.expire(&server).await;
        let fresh = server.session_tokens("root").await.str("/refresh_token");
        assert_eq!(
            error(&server.token_for_credentials(&expired).await),
            "invalid_grant",
            "{deadline:?}"
        );
        assert_eq!(server.token_for_credentials(&fresh).await.status, 200);
    }
}

#[tokio::test]
async fn a_device_code_and_its_user_code_expire() {
    let (server, wiki) = server_with_client().await;
    let cli = RelyingParty {
        name: "hearth-cli",
        secret: None,
    };
    let mut browser = Browser::default();
    for (client, deadline) in [(&cli, DEVICE), (&wiki, CLIENT_DEVICE)] {
        let begin = async || client.post(&server, "/oauth2/device_authorization", &[]).await;
        let poll = async |request: &TestResponse| {
            let code = request.str("/device_code");
            error(
                &client
                    .token(&server, &[("grant_type", DEVICE_GRANT), ("device_code", &code)])
                    .await,
            )
        };

        let expired = begin().await;
        deadline.expire(&server).await;
        let fresh = begin().await;
        assert_eq!(poll(&expired).await, "expired_token", "{deadline:?}");
        assert_eq!(poll(&fresh).await, "authorization_pending");
        let refused = browser
            .submit_device_decision(&server, &expired.str("/user_code"), "approve")
            .await;
        assert_eq!(refused.status, 404, "{deadline:?}: {}", refused.text);
        let response = browser
            .submit_device_decision(&server, &fresh.str("/user_code"), "approve")
            .await;
        assert_eq!(response.status, 200);

        // An approved code expires too.
        let approved = begin().await;
        let approval = browser
            .submit_device_decision(&server, &approved.str("/user_code"), "approve")
            .await;
        assert_eq!(approval.status, 200, "{deadline:?}: {}", approval.text);
        deadline.expire(&server).await;
        assert_eq!(poll(&approved).await, "expired_token", "{deadline:?}");
    }
}

#[tokio::test]
async fn the_console_creates_credentials_only_soon_after_a_sign_in() {
    let (server, _) = bootstrapped().await;
    let mut browser = Browser::default();
    let page = browser.get(&server, "/account").await;
    browser.sign_in(&server, &page, "root").await;
    let audience = async || {
        let session = server
            .aegis
            .browser(browser.cookie.as_ref().unwrap())
            .await
            .unwrap()
            .unwrap();
        let token = server
            .aegis
            .console_token(&session, Some(CREDENTIALS_AUDIENCE))
            .unwrap();
        claims(&token)["aud"].clone()
    };
    assert_eq!(audience().await, CREDENTIALS_AUDIENCE);
    edit_records(&server, "browsers/", |record| {
        record["proof"]["at_s"] = json!(record["proof"]["at_s"].as_u64().unwrap() - 15 * 60);
    })
    .await;
    assert_eq!(audience().await, DEFAULT_AUDIENCE);
}
