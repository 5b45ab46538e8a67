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

/// A field with a deadline in the stored records under `prefix`, and the longest lifetime that the server may
/// give these records.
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

// A deadline named `_IDLE` limits the time between two uses. The others limit the total lifetime.
const AUTHORIZATION_CODE: Deadline = Deadline::new("codes/", "end_ms", MINUTE_MS);
const BROWSER_SESSION: Deadline = Deadline::new("browsers/", "end_ms", 12 * HOUR_MS);
const CLI_SESSION: Deadline = Deadline::new("sessions/", "end_ms", 30 * DAY_MS);
const CLI_SESSION_IDLE: Deadline = Deadline::new("sessions/", "idle_end_ms", 7 * DAY_MS);
/// A family is all the tokens that descend from one grant to an OAuth client.
const FAMILY: Deadline = Deadline::new("chains/", "end_ms", 90 * DAY_MS);
const FAMILY_IDLE: Deadline = Deadline::new("chains/", "idle_end_ms", 14 * DAY_MS);
const CLI_DEVICE_CODE: Deadline = Deadline::new("devices/", "end_ms", 10 * MINUTE_MS);
const CLIENT_DEVICE_CODE: Deadline = Deadline::new("client-devices/", "end_ms", 10 * MINUTE_MS);

fn oauth_error(response: &TestResponse) -> Value {
    response.json()["error"].clone()
}

async fn server_with_client() -> (Server, RelyingParty) {
    let (server, root) = bootstrapped().await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    (server, wiki)
}

/// Results of `check_tokens`.
const ALL_ACCEPTED: [bool; 3] = [true; 3];
const ALL_REJECTED: [bool; 3] = [false; 3];

/// Returns whether the user info endpoint, introspection and the refresh grant each accept a client's tokens.
async fn check_tokens(server: &Server, client: &RelyingParty, tokens: &TestResponse) -> [bool; 3] {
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
    AUTHORIZATION_CODE.expire(&server).await;
    let fresh = wiki.authorization_code(&server, &mut browser, &[]).await;
    assert_eq!(
        oauth_error(&wiki.redeem(&server, &expired).await),
        "invalid_grant"
    );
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
            check_tokens(&server, &wiki, &expired).await,
            ALL_REJECTED,
            "{deadline:?}"
        );
        assert_eq!(
            check_tokens(&server, &wiki, &fresh).await,
            ALL_ACCEPTED,
            "{deadline:?}"
        );
    }
}

#[tokio::test]
async fn browser_session_expiry_ends_all_tokens_except_offline_ones() {
    let (server, wiki) = server_with_client().await;

    // One browser session yields ordinary tokens, tokens with the scope `offline_access`, and an unused code.
    let mut browser = Browser::default();
    let online = wiki.sign_in(&server, &mut browser).await;
    let code = wiki
        .authorization_code(&server, &mut browser, &[("scope", Some("openid offline_access"))])
        .await;
    let offline = wiki.redeem(&server, &code).await;
    let unused_code = wiki.authorization_code(&server, &mut browser, &[]).await;
    let cookie = browser.cookie.clone().unwrap();
    assert!(server.aegis.browser(&cookie).await.unwrap().is_some());

    BROWSER_SESSION.expire(&server).await;
    assert!(server.aegis.browser(&cookie).await.unwrap().is_none());
    assert!(
        has_sign_in_form(&browser.get(&server, "/account").await),
        "no sign-in form"
    );
    assert_eq!(
        oauth_error(&wiki.redeem(&server, &unused_code).await),
        "invalid_grant"
    );
    assert_eq!(check_tokens(&server, &wiki, &online).await, ALL_REJECTED);
    assert_eq!(check_tokens(&server, &wiki, &offline).await, ALL_ACCEPTED);
}

#[tokio::test]
async fn a_session_of_the_cli_expires() {
    let (server, _) = bootstrapped().await;
    for deadline in [CLI_SESSION, CLI_SESSION_IDLE] {
        let expired = server.session_tokens("root").await.str("/refresh_token");
        deadline.expire(&server).await;
        let fresh = server.session_tokens("root").await.str("/refresh_token");
        assert_eq!(
            oauth_error(&server.token_for_credentials(&expired).await),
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
    // The built-in CLI and registered clients keep their device codes in different records.
    for (client, deadline) in [(&cli, CLI_DEVICE_CODE), (&wiki, CLIENT_DEVICE_CODE)] {
        let begin = async || client.post(&server, "/oauth2/device_authorization", &[]).await;
        let poll_error = async |request: &TestResponse| {
            let code = request.str("/device_code");
            let fields = [("grant_type", DEVICE_GRANT), ("device_code", code.as_str())];
            oauth_error(&client.token(&server, &fields).await)
        };

        // An expired request can be neither polled nor approved, while a fresh request can.
        let expired = begin().await;
        deadline.expire(&server).await;
        let fresh = begin().await;
        assert_eq!(poll_error(&expired).await, "expired_token", "{deadline:?}");
        assert_eq!(poll_error(&fresh).await, "authorization_pending");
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
        assert_eq!(poll_error(&approved).await, "expired_token", "{deadline:?}");
    }
}

#[tokio::test]
async fn the_console_creates_credentials_only_soon_after_a_sign_in() {
    let (server, _) = bootstrapped().await;
    let mut browser = Browser::default();
    let page = browser.get(&server, "/account").await;
    browser.sign_in(&server, &page, "root").await;

    // The console asks for a token that can create credentials. This returns the audience that it gets.
    let audience = async || {
        let cookie = browser.cookie.as_ref().unwrap();
        let session = server.aegis.browser(cookie).await.unwrap().unwrap();
        let token = server
            .aegis
            .console_token(&session, Some(CREDENTIALS_AUDIENCE))
            .unwrap();
        claims(&token)["aud"].clone()
    };
    assert_eq!(audience().await, CREDENTIALS_AUDIENCE);

    // Backdate the sign-in by 15 minutes. The console then gets only an ordinary token.
    edit_records(&server, "browsers/", |record| {
        record["proof"]["at_s"] = json!(record["proof"]["at_s"].as_u64().unwrap() - 15 * 60);
    })
    .await;
    assert_eq!(audience().await, DEFAULT_AUDIENCE);
}
