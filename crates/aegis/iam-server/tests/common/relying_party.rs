//! An OAuth client that signs users in through Aegis, and helpers for JWTs and test records.

use axum::http::StatusCode;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use iam_server::store::Commit;
use serde_json::{Value, json};

use super::browser::{Browser, field, form, has_sign_in_form, parameter, redirect_target};
use super::{RequestAuth, Server, TestResponse, memory_store};

/// The PKCE example from RFC 7636 appendix B.
pub(crate) const VERIFIER: &str = "dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk";
pub(crate) const CHALLENGE: &str = "E9Melhoa2OwvFrEMTJguCHaoeK1t8URWbuGJSstw-cM";
pub(crate) const CALLBACK: &str = "https://wiki.example/cb";
pub(crate) const POST_LOGOUT_URI: &str = "https://wiki.example/bye";

/// Decodes one part of a JWT without verifying it: index 0 is the header, 1 the claims.
fn jwt_part(token: &str, index: usize) -> Value {
    serde_json::from_slice(
        &URL_SAFE_NO_PAD
            .decode(token.split('.').nth(index).unwrap())
            .unwrap(),
    )
    .unwrap()
}

pub(crate) fn jwt_header(token: &str) -> Value {
    jwt_part(token, 0)
}

pub(crate) fn claims(token: &str) -> Value {
    jwt_part(token, 1)
}

/// Sends a JSON request with a bearer token.
pub(crate) async fn call(
    server: &Server,
    token: &str,
    method: &str,
    path: &str,
    body: Value,
) -> TestResponse {
    server
        .send_json(
            method,
            path,
            &RequestAuth::Token(token.to_owned()),
            body.to_string(),
        )
        .await
}

/// Creates a user with a display name, an email address and `PASSWORD`.
pub(crate) async fn create_user_with_profile(
    server: &Server,
    root: &str,
    name: &str,
    display_name: &str,
    email: &str,
) {
    let body =
        json!({"name": name, "password": super::PASSWORD, "display_name": display_name, "email": email});
    let created = server.post("/v1/users", Some(root), &body).await;
    assert_eq!(created.status, 201, "{}", created.text);
}

/// Applies `edit` to every record whose key starts with `/aegis/v1/secret/{prefix}`. Tests change timestamps
/// in this way instead of waiting for time to pass.
pub(crate) async fn edit_records(server: &Server, prefix: &str, edit: impl Fn(&mut Value)) {
    let store = memory_store(server);
    for stored in store.list(&format!("/aegis/v1/secret/{prefix}")).await.unwrap() {
        let mut record: Value = stored.read().unwrap();
        edit(&mut record);
        store
            .commit(Commit::default().put(&stored.key, &record))
            .await
            .unwrap();
    }
}

/// An OAuth client that is registered with Aegis.
pub(crate) struct RelyingParty {
    pub(crate) name: &'static str,
    /// `None` for a public client.
    pub(crate) secret: Option<String>,
}

impl RelyingParty {
    /// Registers a client that authenticates with a secret.
    pub(crate) async fn confidential(server: &Server, root: &str, name: &'static str) -> Self {
        Self::register(server, root, name, false).await
    }

    /// Registers a client that has no secret.
    pub(crate) async fn public(server: &Server, root: &str, name: &'static str) -> Self {
        Self::register(server, root, name, true).await
    }

    async fn register(server: &Server, root: &str, name: &'static str, public: bool) -> Self {
        let body = json!({"name": name, "public": public, "redirect_uris": [CALLBACK, "http://127.0.0.1/cb"],
            "logout_uris": [POST_LOGOUT_URI]});
        let created = server.post("/v1/clients", Some(root), &body).await;
        assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
        assert_eq!(created.headers["cache-control"], "no-store");
        let secret = created.json()["client_secret"].as_str().map(str::to_owned);
        assert_eq!(secret.is_none(), public);
        Self { name, secret }
    }

    pub(crate) async fn configure(&self, server: &Server, root: &str, settings: Value) {
        let path = format!("/v1/clients/{}", self.name);
        let updated = call(server, root, "PATCH", &path, json!({"settings": settings})).await;
        assert_eq!(updated.status, StatusCode::OK, "{}", updated.text);
    }

    /// Returns the path and query of an authorization request. Each entry of `changes` overrides a default
    /// parameter, or removes it if the value is `None`.
    pub(crate) fn authorize_path(&self, changes: &[(&str, Option<&str>)]) -> String {
        let defaults = [
            ("client_id", self.name),
            ("redirect_uri", CALLBACK),
            ("response_type", "code"),
            ("scope", "openid profile groups"),
            ("state", "a&b"),
            ("nonce", "n-1"),
            ("code_challenge", CHALLENGE),
            ("code_challenge_method", "S256"),
        ];
        let is_changed = |name: &str| changes.iter().any(|(changed, _)| *changed == name);
        let mut fields: Vec<(&str, &str)> = defaults
            .into_iter()
            .filter(|(name, _)| !is_changed(name))
            .collect();
        for (name, value) in changes {
            if let Some(value) = value {
                fields.push((name, value));
            }
        }
        format!("/oauth2/authorize?{}", form(&fields))
    }

    pub(crate) async fn token(&self, server: &Server, fields: &[(&str, &str)]) -> TestResponse {
        self.post(server, "/oauth2/token", fields).await
    }

    /// Posts a form with the client's credentials added.
    pub(crate) async fn post(&self, server: &Server, path: &str, fields: &[(&str, &str)]) -> TestResponse {
        let mut fields = fields.to_vec();
        fields.push(("client_id", self.name));
        if let Some(secret) = &self.secret {
            fields.push(("client_secret", secret));
        }
        server.post_form(path, &form(&fields)).await
    }

    pub(crate) async fn redeem(&self, server: &Server, code: &str) -> TestResponse {
        let fields = [
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", CALLBACK),
            ("code_verifier", VERIFIER),
        ];
        self.token(server, &fields).await
    }

    pub(crate) async fn refresh(&self, server: &Server, token: &str) -> TestResponse {
        let fields = [("grant_type", "refresh_token"), ("refresh_token", token)];
        self.token(server, &fields).await
    }

    /// Runs the authorization flow in `browser` and returns the code. Signs in as `root` and gives consent if
    /// prompted.
    pub(crate) async fn authorization_code(
        &self,
        server: &Server,
        browser: &mut Browser,
        changes: &[(&str, Option<&str>)],
    ) -> String {
        let mut response = browser.get(server, &self.authorize_path(changes)).await;
        if has_sign_in_form(&response) {
            response = browser.sign_in(server, &response, "root").await;
        }
        let has_consent_form = field(&response.text, "request").is_some();
        if has_consent_form {
            response = browser.consent(server, &response, "agree").await;
        }
        let location = redirect_target(&response).unwrap_or_else(|| panic!("{}", response.text));
        parameter(&location, "code").unwrap_or_else(|| panic!("{location}"))
    }

    /// Runs the authorization code flow and returns the token response.
    pub(crate) async fn sign_in(&self, server: &Server, browser: &mut Browser) -> TestResponse {
        let code = self.authorization_code(server, browser, &[]).await;
        let tokens = self.redeem(server, &code).await;
        assert_eq!(tokens.status, StatusCode::OK, "{}", tokens.text);
        tokens
    }
}
