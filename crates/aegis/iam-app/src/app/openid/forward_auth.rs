//! Forward auth: Aegis as the OAuth client of an application that has none.
//!
//! It runs the code flow with PKCE, and keeps the refresh token in a cookie of the application's own host. The token is never
//! rotated, and is useless at the token endpoint without the client's secret. So an application that reads its users' cookies
//! gets into no application on another host. Browsers return only to the client's registered origin, whatever a request says.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hearth_service::error::ApiError;
use iam_authn::{Secret, SecretKind, pkce, redirect};

use super::{Client, GrantError, Scopes, UserInfo};
use crate::app::paths::no_such;
use crate::app::users::groups_of;
use crate::app::{Aegis, Caller, invalid, random};
use crate::store::openid_records::Grant;

/// The path of the redirect URI.
pub const CALLBACK_PATH: &str = "/.hearth/callback";
const SCOPE: &str = "profile email groups";
/// A longer one would not fit into nginx's default buffer for the redirect.
const MAX_ENCODED_PATH: usize = 2048;

impl Client {
    pub(super) fn callback(&self) -> Option<String> {
        Some(format!(
            "{}{CALLBACK_PATH}",
            self.tokens.forward_auth_url.as_ref()?
        ))
    }
}

/// A client with forward auth.
pub struct ProtectedApplication<'a> {
    aegis: &'a Aegis,
    client: Client,
    origin: String,
}

/// A path that stays on an origin when appended to it.
fn local_path(path: &str) -> &str {
    let is_plain =
        path.bytes().all(|byte| byte.is_ascii_graphic()) && redirect::encode(path).len() <= MAX_ENCODED_PATH;
    if is_plain && path.starts_with('/') && !path.starts_with("/.hearth/") {
        path
    } else {
        "/"
    }
}

impl Aegis {
    /// Cookies do not tell ports apart, so such an application would receive its users' sessions of the cluster.
    pub(super) fn refuse_own_host(&self, client: &Client) -> Result<(), ApiError> {
        let host = |url: &str| {
            Some(
                url::Url::parse(url)
                    .ok()
                    .filter(|url| url.scheme() == "https")?
                    .host_str()?
                    .to_owned(),
            )
        };
        match client.tokens.forward_auth_url.as_deref().and_then(host) {
            Some(name) if name != "127.0.0.1" && host(self.issuer()).as_ref() == Some(&name) => Err(invalid(
                format!("an application on `{name}` would receive Hearth's own cookies"),
            )
            .hint("give it a host name of its own")),
            _ => Ok(()),
        }
    }

    /// The application of a client.
    ///
    /// # Errors
    /// 404 unless the client has forward auth.
    pub async fn protected_application(&self, name: &str) -> Result<ProtectedApplication<'_>, ApiError> {
        let found = self
            .load_client(name)
            .await?
            .and_then(|client| Some((client.tokens.forward_auth_url.clone()?, client)));
        let (origin, client) = found.ok_or_else(|| no_such("client with forward auth", name))?;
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

    pub(crate) fn url(&self, path: &str) -> String {
        format!("{}{}", self.origin, local_path(path))
    }

    /// The URL that signs a browser in and returns it to `path`, and the PKCE verifier that the browser must keep. Its tabs share one.
    pub(crate) fn begin(&self, path: &str, verifier: Option<&str>) -> Result<(String, String), ApiError> {
        let verifier = match verifier.filter(|text| pkce::is_challenge(text)) {
            Some(kept) => kept.to_owned(),
            None => URL_SAFE_NO_PAD.encode(random::<32>()?),
        };
        let callback = self.client.callback().unwrap_or_default();
        let challenge = pkce::challenge_of(&verifier);
        let parameters = [
            ("client_id", self.client.id()),
            ("redirect_uri", &callback),
            ("response_type", "code"),
            ("scope", SCOPE),
            ("state", local_path(path)),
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
        // Without one, a code that was requested without PKCE would sign this browser in as somebody else.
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

    async fn session(&self, cookie: &str) -> Result<Option<(Secret, Grant)>, ApiError> {
        let Ok(secret) = Secret::parse(SecretKind::AppRefresh, cookie) else {
            return Ok(None);
        };
        let Some((_, mut chain)) = self.aegis.chain(secret.handle()).await? else {
            return Ok(None);
        };
        // A user can add `offline_access` to the request; the session ends with the sign-in all the same.
        chain.offline = false;
        let is_live =
            chain.current.matches(&secret.hash()) && self.aegis.is_live(&self.client, &chain).await?;
        Ok(is_live.then_some((secret, chain.grant)))
    }

    /// The user who may use the application with this cookie, and the user's roles.
    pub(crate) async fn user(&self, cookie: &str) -> Result<Option<(UserInfo, Vec<String>)>, ApiError> {
        Ok(self.session(cookie).await?.map(|(_, grant)| {
            let snapshot = self.aegis.authorizer().snapshot();
            let roles = self
                .client
                .roles_of(&groups_of(&snapshot, grant.principal).into_iter().collect());
            (
                UserInfo::of(&snapshot, grant.principal, Scopes::parse(SCOPE)),
                roles.into_iter().map(str::to_owned).collect(),
            )
        }))
    }

    /// Ends the application's session, and the whole sign-in if the user `is_asking`. Otherwise the returned page asks first.
    pub(crate) async fn sign_out(
        &self,
        cookie: &str,
        is_asking: bool,
        caller: &Caller,
    ) -> Result<String, ApiError> {
        if let Some((secret, grant)) = self.session(cookie).await? {
            if is_asking {
                let (by, detail) = (
                    self.aegis.person(grant.principal, caller),
                    format!("requested by {}", self.name()),
                );
                self.aegis
                    .end_browser_session(grant.principal, &grant.browser, &by, &detail)
                    .await?;
            }
            self.aegis
                .end_chain(secret.handle(), &grant, "client.revoke", caller)
                .await?;
        }
        Ok(format!("{}/oauth2/logout", self.aegis.base_url()))
    }
}
