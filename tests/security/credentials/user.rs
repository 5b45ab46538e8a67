//! A test administrator who has a CLI session, a browser session and an API key, and the ways to revoke them.

use anyhow::{Context, Result, ensure};
use hearth_tests::Cmd;
use hearth_tests::machines::Machine;
use serde_json::{Value, json};

const PASSWORD: &str = "a-long-and-unusual-passphrase";
const NEW_PASSWORD: &str = "another-long-and-unusual-one";
pub(super) const AEGIS_PORT: u16 = 8443;

/// The authentication with which a credential is obtained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    /// The session of a CLI sign-in, which has access and refresh tokens.
    Session,
    /// The session of a browser, which has a cookie.
    Browser,
    ApiKey,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Revocation {
    EndSession,
    SignOut,
    ReuseRefreshToken,
    RevokeApiKey,
    ChangePassword,
    ResetPassword,
    DisableUser,
    DeleteUser,
    RemoveBinding,
}

impl Revocation {
    pub(super) const ALL: [Self; 9] = [
        Self::EndSession,
        Self::SignOut,
        Self::ReuseRefreshToken,
        Self::RevokeApiKey,
        Self::ChangePassword,
        Self::ResetPassword,
        Self::DisableUser,
        Self::DeleteUser,
        Self::RemoveBinding,
    ];
}

pub(super) fn text(value: &Value) -> Result<String> {
    Ok(value
        .as_str()
        .with_context(|| format!("{value} is not a string"))?
        .to_owned())
}

/// Builds a request to a local port. `route` is a method and a path, such as `GET /v1/keys`.
pub(super) fn curl(node: &Machine, port: u16, route: &str) -> Cmd {
    let origin = format!("https://127.0.0.1:{port}");
    node.run("curl")
        .words(&format!(
            "-sS --http1.1 --fail-with-body --noproxy * -H origin:{origin} -X"
        ))
        .words(&route.replacen(' ', &format!(" {origin}"), 1))
        .arg("--cacert")
        .arg(node.data().join("pki/ca.crt"))
}

/// Sends a request that must succeed. A null `body` sends none, and a response without JSON returns null.
pub(super) fn call(node: &Machine, bearer: &str, port: u16, route: &str, body: &Value) -> Result<Value> {
    let mut request = curl(node, port, route).arg("--oauth2-bearer").arg(bearer);
    if !body.is_null() {
        request = request.arg("--json").arg(body.to_string());
    }
    Ok(request.ok()?.json().unwrap_or_default())
}

/// Builds a request that trades the refresh token in `tokens` for new tokens, valid for `audience`.
fn refresh(node: &Machine, tokens: &Value, audience: &str) -> Result<Cmd> {
    let token = text(&tokens["refresh_token"])?;
    Ok(curl(node, AEGIS_PORT, "POST /oauth2/token").words(&format!(
        "-d grant_type=refresh_token -d refresh_token={token} -d audience={audience}"
    )))
}

pub(super) struct User<'a> {
    pub(super) node: &'a Machine,
    pub(super) name: &'a str,
    /// Another administrator's API key.
    admin_key: &'a str,
    binding_id: String,
    /// The tokens of the CLI sign-in. The next two fields hold successive refreshes of the same session, so
    /// this refresh token has already been used.
    sign_in_tokens: Value,
    /// Tokens that only Aegis accepts, and that may create long-lived credentials there.
    aegis_tokens: Value,
    /// Tokens that may create TSIG keys. They hold the session's current refresh token.
    dns_tokens: Value,
    /// The browser session's cookie.
    cookie: String,
    /// The response that created the user's own API key.
    api_key: Value,
}

impl<'a> User<'a> {
    pub(super) fn create(node: &'a Machine, admin_key: &'a str, name: &'a str) -> Result<Self> {
        call(
            node,
            admin_key,
            AEGIS_PORT,
            "POST /v1/users",
            &json!({"name": name, "password": PASSWORD}),
        )?;
        let request = json!({"subject": format!("user/{name}"), "role": "admin", "on": "root"});
        let binding = call(node, admin_key, AEGIS_PORT, "POST /v1/bindings", &request)?;
        let binding_id = text(&binding["id"])?;

        // The CLI session, and the tokens for creating credentials that derive from it.
        let sign_in = json!({"username": name, "password": PASSWORD}).to_string();
        let sign_in_tokens = curl(node, AEGIS_PORT, "POST /v1/sessions")
            .arg("--json")
            .arg(sign_in)
            .ok()?
            .json()?;
        let aegis_tokens = refresh(node, &sign_in_tokens, "hearth-credentials")?
            .ok()?
            .json()?;
        let dns_tokens = refresh(node, &aegis_tokens, "hearth-dns-keys")?.ok()?.json()?;
        let api_key = call(
            node,
            &text(&aegis_tokens["access_token"])?,
            AEGIS_PORT,
            "POST /v1/keys",
            &json!({"name": "own"}),
        )?;

        // The browser session.
        let page = curl(node, AEGIS_PORT, "POST /sign-in")
            .words(&format!(
                "-i -d then=/account -d username={name} -d password={PASSWORD}"
            ))
            .ok()?
            .stdout;
        let cookie = page
            .split_once("__Host-hearth=")
            .and_then(|(_, rest)| rest.split(';').next());
        let cookie = cookie.context("no session cookie")?.to_owned();
        Ok(Self {
            node,
            name,
            admin_key,
            binding_id,
            sign_in_tokens,
            aegis_tokens,
            dns_tokens,
            cookie,
            api_key,
        })
    }

    /// Returns a bearer token that every service accepts.
    pub(super) fn bearer(&self, source: Source) -> Result<String> {
        match source {
            Source::Session => text(&self.sign_in_tokens["access_token"]),
            Source::ApiKey => text(&self.api_key["secret"]),
            Source::Browser => Ok(curl(self.node, AEGIS_PORT, "POST /session/token")
                .words(&format!("-H hearth-session:{}", self.cookie))
                .ok()?
                .stdout),
        }
    }

    /// Sends a request with a token that may create credentials at the service on `port`.
    pub(super) fn call(&self, source: Source, port: u16, route: &str, body: &Value) -> Result<Value> {
        let bearer = match source {
            Source::Session if port == AEGIS_PORT => text(&self.aegis_tokens["access_token"])?,
            // The other services all accept the tokens for TSIG keys.
            Source::Session => text(&self.dns_tokens["access_token"])?,
            Source::Browser | Source::ApiKey => self.bearer(source)?,
        };
        call(self.node, &bearer, port, route, body)
    }

    pub(super) fn revoke(&self, revocation: Revocation) -> Result<()> {
        let node = self.node;
        let user_path = format!("/v1/users/{}", self.name);
        let no_body = Value::Null;
        let call_as_admin =
            |route: String, body: &Value| call(node, self.admin_key, AEGIS_PORT, &route, body).map(drop);
        match revocation {
            Revocation::EndSession => {
                let call_as_user = |route: String| self.call(Source::Session, AEGIS_PORT, &route, &no_body);
                let listing = call_as_user(format!("GET {user_path}/sessions"))?;
                let sessions = listing["items"].as_array().context("no sessions")?;
                // The CLI session and the browser session.
                ensure!(sessions.len() == 2, "{listing}");
                // Delete the CLI session, which is the older one, last, because these requests use it.
                for session in sessions.iter().rev() {
                    let id = text(&session["id"])?;
                    call_as_user(format!("DELETE {user_path}/sessions/{id}"))?;
                }
                Ok(())
            }
            Revocation::SignOut => {
                // Sign out of both the CLI session and the browser session.
                let token = text(&self.dns_tokens["refresh_token"])?;
                curl(node, AEGIS_PORT, "POST /oauth2/revoke")
                    .words(&format!("-d token={token}"))
                    .ok()?;
                curl(node, AEGIS_PORT, "POST /session/sign-out")
                    .words(&format!("-d then= -H cookie:__Host-hearth={}", self.cookie))
                    .ok()
                    .map(drop)
            }
            Revocation::ReuseRefreshToken => {
                // Aegis treats a used refresh token as stolen, and ends its session.
                refresh(node, &self.sign_in_tokens, "hearth")?
                    .expect_failure()
                    .map(drop)
            }
            Revocation::RevokeApiKey => call_as_admin(
                format!("DELETE /v1/keys/{}", text(&self.api_key["key"]["id"])?),
                &no_body,
            ),
            Revocation::ChangePassword => {
                let change = json!({"old_password": PASSWORD, "new_password": NEW_PASSWORD});
                self.call(Source::Session, AEGIS_PORT, "POST /v1/whoami/password", &change)
                    .map(drop)
            }
            Revocation::ResetPassword => {
                call_as_admin(format!("PATCH {user_path}"), &json!({"password": NEW_PASSWORD}))
            }
            Revocation::DisableUser => {
                call_as_admin(format!("PATCH {user_path}"), &json!({"disabled": true}))
            }
            Revocation::DeleteUser => call_as_admin(format!("DELETE {user_path}"), &no_body),
            Revocation::RemoveBinding => {
                call_as_admin(format!("DELETE /v1/bindings/{}", self.binding_id), &no_body)
            }
        }
    }
}
