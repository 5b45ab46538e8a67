//! Forward auth: Aegis acts as the OAuth client for an application that has no sign-in of its own. The
//! application's reverse proxy asks Aegis whether to admit each request.
//!
//! Aegis runs the code flow with PKCE and stores the refresh token in a cookie on the application's host. The
//! token is never rotated. The token endpoint does not accept it without the client's secret, so an
//! application that reads its users' cookies gains no access to applications on other hosts.
//!
//! Browsers are only redirected to the client's registered origin, regardless of the request.

mod bearer;
mod identity;
mod long_links;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hearth_service::error::ApiError;
use iam_authn::{Secret, SecretKind, pkce, redirect};

pub(crate) use self::bearer::BearerDecision;
pub(crate) use self::identity::Identity;
use super::clients::Client;
use super::grant_error::GrantError;
use crate::aegis::Aegis;
use crate::caller::Caller;
use crate::crypto::random_bytes;
use crate::errors::{invalid, no_such};
use crate::store::openid_records::Grant;

/// The path of the redirect URI.
pub const CALLBACK_PATH: &str = "/.hearth/callback";
const SCOPE: &str = "profile email groups";

impl Client {
    /// Returns the redirect URI for forward auth, if that is enabled.
    pub(super) fn callback(&self) -> Option<String> {
        let origin = self.tokens.forward_auth_url.as_ref()?;
        Some(format!("{origin}{CALLBACK_PATH}"))
    }
}

/// An OAuth client that has forward auth enabled.
pub struct ProtectedApplication<'a> {
    aegis: &'a Aegis,
    client: Client,
    origin: String,
}

/// Returns `path` if it can safely be appended to an origin, and `/` otherwise.
fn local_path(path: &str) -> &str {
    let is_plain = path.bytes().all(|byte| byte.is_ascii_graphic());
    if is_plain && path.starts_with('/') && !path.starts_with("/.hearth/") {
        path
    } else {
        "/"
    }
}

/// Returns the host of an `https` URL, and `None` for any other URL.
fn https_host(url: &str) -> Option<String> {
    let url = url::Url::parse(url).ok()?;
    if url.scheme() != "https" {
        return None;
    }
    url.host_str().map(str::to_owned)
}

impl Aegis {
    /// Rejects forward auth for an application on Aegis's own host. Cookies are not isolated by port, so the
    /// application would receive its users' cluster session cookies.
    pub(super) fn refuse_own_host(&self, client: &Client) -> Result<(), ApiError> {
        // An application on plain HTTP never receives Aegis's cookies, because they are `Secure`.
        let Some(host) = client.tokens.forward_auth_url.as_deref().and_then(https_host) else {
            return Ok(());
        };
        let is_own_host = https_host(self.issuer()).as_ref() == Some(&host);
        let is_exempt = host == "127.0.0.1";
        if is_own_host && !is_exempt {
            let message = format!("an application on `{host}` would receive Hearth's own cookies");
            return Err(invalid(message).hint("give it a host name of its own"));
        }
        Ok(())
    }

    /// Returns the protected application of the client `name`. Fails with 404 unless the client has forward
    /// auth enabled.
    pub async fn protected_application(&self, name: &str) -> Result<ProtectedApplication<'_>, ApiError> {
        let not_found = || no_such("client with forward auth", name);
        let client = self.load_client(name).await?.ok_or_else(not_found)?;
        let origin = client.tokens.forward_auth_url.clone().ok_or_else(not_found)?;
        Ok(ProtectedApplication {
            aegis: self,
            client,
            origin,
        })
    }
}

impl ProtectedApplication<'_> {
    pub(crate) fn name(&self) -> &str {
        self.client.record.name.as_str()
    }

    pub(crate) fn is_https(&self) -> bool {
        self.origin.starts_with("https:")
    }

    /// Returns whether scripts of `origin` may call the application.
    pub(crate) fn allows_origin(&self, origin: &str) -> bool {
        self.client
            .options
            .allowed_origins
            .iter()
            .any(|allowed| allowed == origin)
    }

    /// Returns the URL at which the sign-in with this OAuth `state` started.
    pub(crate) async fn return_url(&self, state: &str) -> String {
        let path = self.path_of_state(state).await;
        format!("{}{}", self.origin, local_path(&path))
    }

    /// Starts a sign-in that returns to `path`. Returns the authorization URL and the PKCE verifier that the
    /// browser must store. An existing verifier is reused, because all tabs of a browser share it.
    pub(crate) async fn begin(
        &self,
        path: &str,
        verifier: Option<&str>,
        caller: &Caller,
    ) -> Result<(String, String), ApiError> {
        // The verifiers that are generated below have the format of a challenge (32 bytes in base64url), so
        // `is_challenge` can validate them.
        let verifier = match verifier.filter(|text| pkce::is_challenge(text)) {
            Some(existing) => existing.to_owned(),
            None => URL_SAFE_NO_PAD.encode(random_bytes::<32>()?),
        };
        let callback = self.client.callback().unwrap_or_default();
        let challenge = pkce::challenge_of(&verifier);
        let state = self.state_for_path(local_path(path), caller).await;
        let parameters = [
            ("client_id", self.client.id()),
            ("redirect_uri", &callback),
            ("response_type", "code"),
            ("scope", SCOPE),
            ("state", &state),
            ("code_challenge", &challenge),
            ("code_challenge_method", pkce::METHOD),
        ];
        let endpoint = format!("{}/oauth2/authorize", self.aegis.base_url());
        Ok((redirect::with_parameters(&endpoint, &parameters), verifier))
    }

    /// Exchanges a code for the value of the session cookie.
    pub(crate) async fn finish(
        &self,
        code: &str,
        verifier: Option<&str>,
        caller: &Caller,
    ) -> Result<String, GrantError> {
        // Require a verifier. Otherwise a code that an attacker requested without PKCE could sign this
        // browser in as the attacker.
        let verifier = verifier
            .filter(|text| !text.is_empty())
            .ok_or(GrantError::Invalid)?;
        let callback = self.client.callback().unwrap_or_default();
        let tokens = self
            .aegis
            .redeem_code(&self.client, code, &callback, Some(verifier), caller)
            .await?;
        tokens.refresh_token.ok_or(GrantError::Invalid)
    }

    /// Returns the cookie's refresh token and its grant, if its chain (the tokens of one sign-in) is valid.
    async fn session(&self, cookie: &str) -> Result<Option<(Secret, Grant)>, ApiError> {
        let Ok(secret) = Secret::parse(SecretKind::AppRefresh, cookie) else {
            return Ok(None);
        };
        let Some((_, mut chain)) = self.aegis.chain(secret.handle()).await? else {
            return Ok(None);
        };
        // An offline chain outlives the user's browser session at Aegis. A user can get such a chain by
        // adding `offline_access` to the request, so the flag is ignored here.
        chain.offline = false;
        let is_live =
            chain.current.matches(&secret.hash()) && self.aegis.is_live(&self.client, &chain).await?;
        Ok(is_live.then_some((secret, chain.grant)))
    }

    /// Returns the user if the cookie grants access to the application.
    pub(crate) async fn user(&self, cookie: &str) -> Result<Option<Identity>, ApiError> {
        let Some((_, grant)) = self.session(cookie).await? else {
            return Ok(None);
        };
        let snapshot = self.aegis.authorizer().snapshot();
        Ok(Some(Identity::of_user(&snapshot, &self.client, grant.principal)))
    }

    /// Ends the application's session and returns the URL of the logout page. If the user initiated the
    /// request, the Aegis browser session is ended too; otherwise the logout page asks for confirmation.
    pub(crate) async fn sign_out(
        &self,
        cookie: &str,
        is_user_initiated: bool,
        caller: &Caller,
    ) -> Result<String, ApiError> {
        if let Some((secret, grant)) = self.session(cookie).await? {
            if is_user_initiated {
                let actor = self.aegis.user_actor(grant.principal, caller);
                let detail = format!("requested by {}", self.name());
                self.aegis
                    .end_browser_session(grant.principal, &grant.browser, &actor, &detail)
                    .await?;
            }
            self.aegis
                .end_chain(secret.handle(), &grant, "client.revoke", caller)
                .await?;
        }
        Ok(format!("{}/oauth2/logout", self.aegis.base_url()))
    }
}
