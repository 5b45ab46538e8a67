//! Events that revoke a user's credentials, and account changes that a restricted credential may not make.
//!
//! A user's epoch is a counter that each credential records. Raising it revokes all earlier credentials.
//! A restricted token is an access token that is limited to one role on one scope.

use iam_server::store::Commit;
use serde_json::{Value, json};

use super::{browser_for_user, expect, is_signed_in, set_principal_field};
use crate::common::browser::{Browser, field, parameter, redirect_target};
use crate::common::relying_party::{POST_LOGOUT_URI, RelyingParty, edit_records};
use crate::common::{PASSWORD, Server, bootstrapped, memory_store};

/// An epoch above that of a new user. Setting it revokes the user's credentials.
const RAISED_EPOCH: u64 = 9;
/// The number of credentials in [`Credentials`], which is every field except `wiki`.
const CREDENTIAL_COUNT: usize = 7;

/// One credential of each kind that `root` can obtain by signing in.
struct Credentials {
    /// The OAuth client to which the client tokens and the code belong.
    wiki: RelyingParty,
    /// Holds the session cookie.
    browser: Browser,
    access_token: String,
    refresh_token: String,
    api_key: String,
    client_access_token: String,
    client_refresh_token: String,
    /// An authorization code for `wiki` that has not been redeemed.
    code: String,
}

impl Credentials {
    async fn create(server: &Server, root: &str) -> Self {
        let wiki = RelyingParty::confidential(server, root, "wiki").await;
        let mut browser = Browser::default();
        let client_tokens = wiki.sign_in(server, &mut browser).await;
        let session = server.session_tokens("root").await;
        let key = expect(server, root, 201, "POST /v1/keys", json!({"name": "ci"})).await;
        Self {
            access_token: session.str("/access_token"),
            refresh_token: session.str("/refresh_token"),
            api_key: key.str("/secret"),
            client_access_token: client_tokens.str("/access_token"),
            client_refresh_token: client_tokens.str("/refresh_token"),
            code: wiki.authorization_code(server, &mut browser, &[]).await,
            wiki,
            browser,
        }
    }

    /// Returns the names of the credentials that the server still accepts.
    async fn accepted(&self, server: &Server) -> Vec<&'static str> {
        let user_info = server.get("/oauth2/userinfo", &self.client_access_token).await;
        let responses = [
            ("access token", server.get("/v1/whoami", &self.access_token).await),
            ("API key", server.get("/v1/whoami", &self.api_key).await),
            (
                "refresh token",
                server.token_for_credentials(&self.refresh_token).await,
            ),
            ("client's access token", user_info),
            (
                "client's refresh token",
                self.wiki.refresh(server, &self.client_refresh_token).await,
            ),
            ("code", self.wiki.redeem(server, &self.code).await),
        ];
        let working = responses.iter().filter(|(_, response)| response.status == 200);
        let mut kinds: Vec<_> = working.map(|(kind, _)| *kind).collect();
        if is_signed_in(server, &self.browser).await {
            kinds.push("cookie");
        }
        kinds
    }
}

#[tokio::test]
async fn being_disabled_and_a_new_epoch_each_end_every_credential() {
    for (field, value, expected_count) in [
        // The control case changes nothing, so all credentials work.
        ("disabled", json!(false), CREDENTIAL_COUNT),
        ("disabled", json!(true), 0),
        ("epoch", json!(RAISED_EPOCH), 0),
    ] {
        let (server, root) = bootstrapped().await;
        let credentials = Credentials::create(&server, &root).await;
        set_principal_field(&server, "root", field, value).await;
        let accepted = credentials.accepted(&server).await;
        assert_eq!(accepted.len(), expected_count, "{field}: {accepted:?}");
    }
}

#[tokio::test]
async fn a_new_mfa_requirement_ends_the_sessions_without_it() {
    let (server, root) = bootstrapped().await;
    let credentials = Credentials::create(&server, &root).await;
    expect(
        &server,
        &root,
        200,
        "PATCH /v1/users/root",
        json!({"require_mfa": true}),
    )
    .await;
    // The access token lasts until it expires, and an API key belongs to no session.
    assert_eq!(credentials.accepted(&server).await, ["access token", "API key"]);
}

#[tokio::test]
async fn a_disabled_user_has_no_password_and_no_link() {
    let (server, root) = bootstrapped().await;
    let ada = json!({"name": "ada", "password": PASSWORD});
    expect(&server, &root, 201, "POST /v1/users", ada).await;
    let new_link = "POST /v1/users/ada/password-link";
    let link = expect(&server, &root, 201, new_link, json!({})).await.str("/url");
    let token = parameter(&link, "token").unwrap();
    let sign_in = json!({"username": "ada", "password": PASSWORD});
    for (disabled, status) in [(true, 401), (false, 200)] {
        set_principal_field(&server, "ada", "disabled", json!(disabled)).await;
        assert_eq!(server.post("/v1/sessions", None, &sign_in).await.status, status);
        assert_eq!(server.aegis.password_link_user(&token).await.is_err(), disabled);
    }
}

#[tokio::test]
async fn a_password_link_lasts_only_while_its_creator_could_create_it() {
    let (server, root) = bootstrapped().await;
    let desk = server.create_user(&root, "desk").await;
    expect(&server, &root, 201, "POST /v1/users", json!({"name": "ada"})).await;
    let role = json!({"name": "help-desk", "actions": ["iam.user.update"]});
    expect(&server, &root, 201, "POST /v1/roles", role).await;
    let desk_binding = server.bind(&root, "user/desk", "help-desk", "root").await;
    let link = expect(&server, &desk, 201, "POST /v1/users/ada/password-link", json!({})).await;
    let token = parameter(&link.str("/url"), "token").unwrap();
    let link_is_valid = async || server.aegis.password_link_user(&token).await.is_ok();
    let unbind = async |id: &str| {
        expect(
            &server,
            &root,
            204,
            &format!("DELETE /v1/bindings/{id}"),
            Value::Null,
        )
        .await;
    };

    // Every use of the link checks its creator's permissions again. The help desk created it for Ada.
    let ada_binding = server.bind(&root, "user/ada", "viewer", "project/default").await;
    assert!(
        !link_is_valid().await,
        "the user now has permissions that the link's creator lacks"
    );
    unbind(&ada_binding).await;
    assert!(link_is_valid().await);

    unbind(&desk_binding).await;
    assert!(!link_is_valid().await, "the creator has lost the permission");
    server.bind(&root, "user/desk", "help-desk", "root").await;
    assert!(link_is_valid().await);

    set_principal_field(&server, "desk", "epoch", json!(RAISED_EPOCH)).await;
    assert!(!link_is_valid().await, "the creator's credentials were revoked");
}

/// Uses `token` to request a token that is restricted to `role` on `scope`. Asserts `status`, and returns the
/// response body.
async fn request_restricted_token(
    server: &Server,
    token: &str,
    status: u16,
    role: &str,
    scope: &str,
) -> Value {
    let limit = json!({"role": role, "on": scope});
    expect(server, token, status, "POST /v1/whoami/tokens", limit)
        .await
        .json()
}

#[tokio::test]
async fn a_restricted_token_and_an_api_key_do_not_manage_their_account() {
    let (server, root) = bootstrapped().await;
    let key = expect(&server, &root, 201, "POST /v1/keys", json!({"name": "ci"})).await;
    // The restriction takes no permission away, so only the kind of credential can cause the refusals.
    let response = request_restricted_token(&server, &root, 200, "admin", "root").await;
    let restricted = response["access_token"].as_str().unwrap();
    let api_key = key.str("/secret");

    // Only root's unrestricted token gets past the check. It then finds no item with the ID `ghost`.
    for (request, body, unrestricted_status) in [
        ("GET /v1/whoami/sessions", Value::Null, 200),
        ("DELETE /v1/whoami/sessions/ghost", Value::Null, 404),
        ("PATCH /v1/whoami/profile", json!({"display_name": "Root"}), 200),
        ("DELETE /v1/whoami/ssh-keys/ghost", Value::Null, 404),
        ("POST /v1/users/root/password-link", json!({}), 201),
        ("POST /v1/keys", json!({"name": "more"}), 201),
    ] {
        expect(&server, restricted, 403, request, body.clone()).await;
        expect(&server, &api_key, 403, request, body.clone()).await;
        expect(&server, &root, unrestricted_status, request, body).await;
    }
    let revoke = format!("DELETE /v1/keys/{}", key.str("/key/id"));
    expect(&server, restricted, 403, &revoke, Value::Null).await;
    expect(&server, &root, 204, &revoke, Value::Null).await;
}

#[tokio::test]
async fn a_restricted_token_stays_within_its_scope_and_ends_with_its_source() {
    let (server, root) = bootstrapped().await;
    let token_of = |response: Value| response["access_token"].as_str().unwrap().to_owned();
    let session = server.session_tokens("root").await;
    let key = expect(&server, &root, 201, "POST /v1/keys", json!({"name": "ci"})).await;

    // Derive one restricted token from a session and another from an API key.
    let access_token = session.str("/access_token");
    let response = request_restricted_token(&server, &access_token, 200, "operator", "project/default").await;
    let from_session = token_of(response);
    let response = request_restricted_token(&server, &key.str("/secret"), 200, "viewer", "root").await;
    let from_key = token_of(response);

    // A restricted token can be narrowed further, but gets neither a wider scope nor a higher role.
    request_restricted_token(&server, &from_session, 403, "operator", "root").await;
    request_restricted_token(&server, &from_session, 403, "admin", "project/default").await;
    request_restricted_token(&server, &from_session, 200, "viewer", "project/default").await;

    // Ending the session revokes only the token that came from it.
    let revoke = format!("token={}", session.str("/refresh_token"));
    assert_eq!(server.post_form("/oauth2/revoke", &revoke).await.status, 200);
    assert_eq!(server.get("/v1/whoami", &from_session).await.status, 401);
    let introspector = RelyingParty::confidential(&server, &root, "gateway").await;
    for (token, is_active) in [(&from_session, false), (&from_key, true)] {
        let response = introspector
            .post(&server, "/oauth2/introspect", &[("token", token)])
            .await;
        assert_eq!(response.json()["active"], is_active);
    }

    // The token that came from the API key ends when that key expires. Move the expiry into the past.
    let store = memory_store(&server);
    let stored = store.list("/aegis/v1/public/api-keys/").await.unwrap().remove(0);
    let mut record: Value = stored.read().unwrap();
    record["expires_s"] = json!(1);
    store
        .commit(Commit::default().put(stored.key, &record))
        .await
        .unwrap();
    assert_eq!(server.get("/v1/whoami", &from_key).await.status, 401);
}

#[tokio::test]
async fn the_account_page_needs_its_form_token_and_the_password() {
    let (server, _) = bootstrapped().await;
    let mut browser = browser_for_user(&server, "root").await;
    let valid_form_token = field(&browser.get(&server, "/account").await.text, "token").unwrap();
    // The form field `act` selects the action: setting up an authenticator app, or a passkey.
    for act in ["begin", "begin-passkey"] {
        for (form_token, password, status) in [
            ("x", PASSWORD, 403),
            (&valid_form_token, "wrong", 401),
            (&valid_form_token, PASSWORD, 200),
        ] {
            let fields = [("token", form_token), ("act", act), ("password", password)];
            let response = browser.submit(&server, "/account", &fields).await;
            assert_eq!(response.status, status, "{act} with {password}");
        }
    }
}

/// Opens the authorization request `path` in `browser`. Returns the OAuth error in the redirect back to the
/// client, if there is one.
async fn authorize(server: &Server, browser: &mut Browser, path: &str) -> Result<(), String> {
    let response = browser.get(server, path).await;
    let redirect = redirect_target(&response).unwrap();
    match parameter(&redirect, "error") {
        Some(error) => Err(error),
        None => Ok(()),
    }
}

#[tokio::test]
async fn consent_and_hints_are_for_one_client_scope_and_session() {
    let (server, root) = bootstrapped().await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    let other = RelyingParty::confidential(&server, &root, "other").await;

    // Root has consented to `wiki` only. Ada is signed in to her own browser and has consented to nothing.
    let mut root_browser = Browser::default();
    let id_token = wiki.sign_in(&server, &mut root_browser).await.str("/id_token");
    server.create_user(&root, "ada").await;
    let mut ada_browser = browser_for_user(&server, "ada").await;

    // A silent request shows no page, so it fails if the user would have to sign in or to consent.
    let silent = ("prompt", Some("none"));
    let login_required = Err("login_required".to_owned());
    let consent_required = Err("consent_required".to_owned());

    // The hint names root, so it works only in root's browser.
    let path = wiki.authorize_path(&[silent, ("id_token_hint", Some(id_token.as_str()))]);
    assert_eq!(authorize(&server, &mut root_browser, &path).await, Ok(()));
    assert_eq!(authorize(&server, &mut ada_browser, &path).await, login_required);

    // Root's consent covers neither another user, another client nor a wider scope.
    let path = wiki.authorize_path(&[silent]);
    assert_eq!(
        authorize(&server, &mut ada_browser, &path).await,
        consent_required
    );
    let path = other.authorize_path(&[silent]);
    assert_eq!(
        authorize(&server, &mut root_browser, &path).await,
        consent_required
    );
    let path = wiki.authorize_path(&[silent, ("scope", Some("openid email"))]);
    assert_eq!(
        authorize(&server, &mut root_browser, &path).await,
        consent_required
    );

    // Root has signed in with only one factor.
    let demand_two_factors = ("acr_values", Some("2"));
    let path = wiki.authorize_path(&[silent, demand_two_factors]);
    assert_eq!(authorize(&server, &mut root_browser, &path).await, login_required);

    check_logout_hint(&server, &mut root_browser, &id_token).await;
}

/// As a hint for signing out, an ID token works only for its own client and its own browser session.
/// `id_token` was issued to `wiki` in `root_browser`. Both clients have registered [`POST_LOGOUT_URI`].
async fn check_logout_hint(server: &Server, root_browser: &mut Browser, id_token: &str) {
    let logout_path = |client: &str| {
        format!(
            "/oauth2/logout?id_token_hint={id_token}&client_id={client}&post_logout_redirect_uri={POST_LOGOUT_URI}"
        )
    };
    assert_eq!(root_browser.get(server, &logout_path("other")).await.status, 400);
    let mut second_browser = browser_for_user(server, "root").await;
    second_browser.get(server, &logout_path("wiki")).await;
    assert!(
        is_signed_in(server, &second_browser).await,
        "the hint names another session"
    );
}

#[tokio::test]
async fn an_expired_session_is_not_listed() {
    let (server, root) = bootstrapped().await;
    let browser_session_count = async || {
        let sessions = server.get("/v1/whoami/sessions", &root).await;
        sessions.text.matches("\"browser\"").count()
    };
    browser_for_user(&server, "root").await;
    assert_eq!(browser_session_count().await, 1);
    edit_records(&server, "browsers/", |record| record["end_ms"] = json!(1)).await;
    assert_eq!(browser_session_count().await, 0);
}

#[tokio::test]
async fn an_administrator_with_a_boundary_cannot_change_sign_in_settings() {
    let (server, root) = bootstrapped().await;
    let ada = server.create_user(&root, "ada").await;
    server.bind(&root, "user/ada", "admin", "root").await;
    let role = json!({"name": "sso", "actions": ["iam.provider.set"]});
    expect(&server, &root, 201, "POST /v1/roles", role).await;
    let change = "PATCH /v1/sign-in-settings";
    expect(&server, &ada, 200, change, json!({})).await;

    // A boundary caps a user's permissions. This one still includes the permission that these settings need,
    // so only the boundary's existence causes the refusal.
    let boundary = json!({"subject": "user/ada", "limit": {"role": "sso", "on": "root"}});
    expect(&server, &root, 200, "PUT /v1/boundaries", boundary).await;
    expect(&server, &ada, 200, "GET /v1/sign-in-settings", Value::Null).await;
    expect(&server, &ada, 403, change, json!({})).await;
}

#[tokio::test]
async fn a_restored_project_gets_only_the_bindings_that_the_caller_could_create() {
    let (server, root) = bootstrapped().await;
    let ada = server.create_user(&root, "ada").await;
    expect(&server, &root, 201, "POST /v1/users", json!({"name": "kim"})).await;
    let kim_role = json!({"name": "getter", "actions": ["vmc.vm.get"]});
    expect(&server, &root, 201, "POST /v1/roles", kim_role).await;
    let ada_role = json!({"name": "restorer", "actions": ["iam.project.create"]});
    expect(&server, &root, 201, "POST /v1/roles", ada_role).await;
    server.bind(&root, "user/ada", "restorer", "root").await;

    // Root deletes a project in which Kim has a binding, and Ada restores the project. The binding returns
    // only if Ada may create bindings and holds the permission that the binding grants.
    for (project, mut ada_actions, is_restored) in [
        ("a", vec!["vmc.vm.get"], false),
        ("b", vec!["iam.binding.create"], false),
        ("c", vec!["iam.binding.create", "vmc.vm.get"], true),
    ] {
        ada_actions.push("iam.project.create");
        let ada_role = json!({"actions": ada_actions});
        expect(&server, &root, 200, "PUT /v1/roles/restorer", ada_role).await;
        server.create_project(&root, project).await;
        server
            .bind(&root, "user/kim", "getter", &format!("project/{project}"))
            .await;

        let delete = format!("DELETE /v1/projects/{project}");
        expect(&server, &root, 204, &delete, Value::Null).await;
        let restore = format!("POST /v1/projects/{project}/undelete");
        expect(&server, &ada, 200, &restore, Value::Null).await;
        let bindings = server
            .get(&format!("/v1/bindings?on=project/{project}"), &root)
            .await;
        assert_eq!(bindings.text.contains("user/kim"), is_restored, "{project}");
    }
}
