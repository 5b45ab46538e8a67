//! User sign-in through an external provider: the authorization code flow with PKCE, with Aegis as the client
//! (OpenID Connect Core section 3.1).
//!
//! Nothing is stored on the server until the callback. The login state is kept in an encrypted cookie, which
//! binds the provider's response to the browser that started the sign-in.

use std::time::Instant;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hearth_service::clock::now_s;
use hearth_service::error::ApiError;
use iam_authn::assertion::unverified_claims;
use iam_authn::pkce;
use iam_authn::redirect::{encode, with_parameters};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::accounts::sign_in_error;
use super::claims::Claims;
use super::links::is_valid_sub;
use super::providers::CLIENT_SECRET_PURPOSE;
use crate::aegis::Aegis;
use crate::caller::Caller;
use crate::crypto::random_bytes;
use crate::errors::no_such;
use crate::limiter::refuse_when_limited;
use crate::seal::SealError;
use crate::sessions::browser::Browser;
use crate::sign_in::browser::{AuthenticatedUser, BrowserSignIn};
use crate::state::provider_cache::{Endpoints, fetch};
use crate::store::Commit;
use crate::store::trust_records::{ProviderRecord, RegistrationRecord};

/// How long the user has to complete the sign-in at the provider.
const LOGIN_TIMEOUT_S: u64 = 600;
/// The `max_age` requested from the provider. Aegis treats a federated sign-in as fresh (which allows
/// creating credentials, for example), so the authentication at the provider must be recent too.
const MAX_AGE_S: u64 = 300;

/// The redirect that starts a federated sign-in.
#[expect(
    missing_debug_implementations,
    reason = "it carries a secret, which no log shall have"
)]
pub struct FederationRedirect {
    /// The provider's authorization URL.
    pub url: String,
    /// The encrypted login state, which the browser must present as a cookie at the callback.
    pub cookie: String,
}

/// The query parameters of the provider's authorization response.
#[derive(Deserialize)]
#[expect(
    missing_debug_implementations,
    reason = "it carries a secret, which no log shall have"
)]
pub struct FederationCallback {
    state: Option<String>,
    code: Option<String>,
    error: Option<String>,
    iss: Option<String>,
}

impl FederationCallback {
    /// Returns the authorization code, or an error if the provider refused or another provider answered.
    fn authorization_code(&self, provider: &ProviderRecord) -> Result<&str, ApiError> {
        // Check the `iss` parameter to prevent mix-up attacks (RFC 9207).
        if self.iss.as_ref().is_some_and(|issuer| *issuer != provider.issuer) {
            return Err(sign_in_error(format!(
                "this response is not from `{}`",
                provider.name
            )));
        }
        self.code.as_deref().ok_or_else(|| {
            let error = self.error.as_deref().unwrap_or("no code");
            sign_in_error(format!("`{}` did not sign you in ({error:.60})", provider.name))
        })
    }
}

/// A verified ID token, and the access token that came with it.
struct Identity {
    sub: String,
    id_token: Map<String, Value>,
    access_token: Option<String>,
}

/// The state of a sign-in in progress. It is stored in a cookie, encrypted and bound to the provider's ID.
#[derive(Serialize, Deserialize)]
struct FederationLoginState {
    state: String,
    nonce: String,
    /// The PKCE code verifier.
    verifier: String,
    /// Where to send the user after the sign-in.
    #[serde(rename = "then")]
    return_to: String,
    #[serde(rename = "begun_s")]
    started_at_s: u64,
}

/// Returns Aegis's OAuth client registration at the provider. A provider without a registration cannot sign
/// users in, so it is reported as unknown.
fn client_registration(provider: &ProviderRecord) -> Result<&RegistrationRecord, ApiError> {
    provider
        .client
        .as_ref()
        .ok_or_else(|| no_such("provider", provider.name.as_str()))
}

/// Returns the `scope` parameter. `email` and `groups` depend on what the provider advertises, because some
/// providers reject unknown scopes.
fn scopes(provider: &ProviderRecord, endpoints: &Endpoints) -> String {
    // Returns `None` if the provider does not publish its scopes.
    let is_advertised = |scope: &str| {
        let supported_scopes = endpoints.scopes_supported.as_ref()?;
        Some(supported_scopes.iter().any(|supported| supported == scope))
    };
    let mut scopes = vec!["openid", "profile"];
    // `email` is a standard scope, so it is requested when in doubt. `groups` is not standard.
    if is_advertised("email").unwrap_or(true) {
        scopes.push("email");
    }
    let maps_groups = !provider.rules.group_mappings.is_empty();
    if maps_groups && is_advertised("groups").unwrap_or(false) {
        scopes.push("groups");
    }
    for scope in &provider.rules.extra_scopes {
        if !scopes.contains(&scope.as_str()) {
            scopes.push(scope);
        }
    }
    scopes.join(" ")
}

impl Aegis {
    /// Starts a sign-in at a provider. `return_to` is handed back when the sign-in completes.
    ///
    /// # Errors
    /// 404 for an unknown provider; 503 if the provider is unreachable.
    pub async fn start_federated_login(
        &self,
        provider: &str,
        return_to: String,
    ) -> Result<FederationRedirect, ApiError> {
        let provider = self.provider(provider).await?;
        let client = client_registration(&provider)?;
        let random_token = || random_bytes::<32>().map(|bytes| URL_SAFE_NO_PAD.encode(bytes));
        let login_state = FederationLoginState {
            state: random_token()?,
            nonce: random_token()?,
            verifier: random_token()?,
            return_to,
            started_at_s: now_s(),
        };
        let metadata = self.inner.provider_cache.metadata(&provider).await?;
        let url = with_parameters(
            &metadata.endpoints.authorization_endpoint,
            &[
                ("response_type", "code"),
                ("client_id", &client.id),
                ("redirect_uri", &Self::redirect_uri(self.issuer(), &provider)),
                ("scope", &scopes(&provider, &metadata.endpoints)),
                ("state", &login_state.state),
                ("nonce", &login_state.nonce),
                ("max_age", &MAX_AGE_S.to_string()),
                ("code_challenge", &pkce::challenge_of(&login_state.verifier)),
                ("code_challenge_method", pkce::METHOD),
            ],
        );

        Ok(FederationRedirect {
            url,
            cookie: self.encrypt_login_state(&provider, &login_state)?,
        })
    }

    /// Handles the provider's callback: signs the browser in as the linked user, and returns the session with
    /// the address that was passed to `start_federated_login`.
    ///
    /// # Errors
    /// - 401 if the response is rejected, or 429 after too many failures from one address
    /// - 503 if the provider is unreachable or rejects the code
    pub async fn finish_federated_login(
        &self,
        provider: &str,
        callback: &FederationCallback,
        cookie: &str,
        previous_session: Option<&Browser>,
        caller: &Caller,
    ) -> Result<(BrowserSignIn, String), ApiError> {
        // Takes the place of the username in the limiter, because the user is not known yet.
        const RATE_LIMIT_KEY: &str = "(another provider)";
        let provider = self.provider(provider).await?;

        // The callback must carry the `state` from this browser's cookie.
        let login_state = self
            .decrypt_login_state(&provider, cookie)
            .filter(|login_state| callback.state.as_ref() == Some(&login_state.state))
            .ok_or_else(|| sign_in_error("this sign-in has expired or was not started in this browser"))?;
        let code = callback.authorization_code(&provider)?;

        // Redeem the code at the provider. A failure counts towards the rate limit of the caller's address.
        let failures = &self.inner.failure_limiter;
        let address = caller.origin.address;
        refuse_when_limited(failures.wait_time(address, RATE_LIMIT_KEY, Instant::now()))?;
        let identity = self
            .redeem_authorization_code(&provider, code, &login_state)
            .await
            .inspect_err(|_| failures.record_failure(address, RATE_LIMIT_KEY, Instant::now()))?;

        // Find or create the local user, and update it from the claims.
        let linked_user = self.linked_user(&provider, &identity.sub).await?;
        let is_new_identity = linked_user.is_none();
        let claims = self.fetch_claims(&provider, &identity, is_new_identity).await?;
        let principal = match linked_user {
            Some(principal) => principal,
            None => {
                self.link_identity(&provider, &identity.sub, &claims, caller)
                    .await?
            }
        };
        let Some(account) = self.enabled_principal(principal)? else {
            return Err(sign_in_error("this account is disabled"));
        };
        self.sync_user(&provider, principal, &claims, caller).await?;

        // Start the session. Aegis applies its own MFA rules unless it trusts the provider's second factor.
        // `fed` (federated) and `mfa` become the session's `amr` values.
        let audit_detail = format!("by the provider {}", provider.name);
        let user = AuthenticatedUser {
            principal,
            account: &account,
            remember: false,
        };
        let signed_in = if provider.trust_mfa && claims.is_mfa(&provider.rules) {
            let audit_detail = format!("{audit_detail}, with its second factor");
            let no_other_writes = Commit::default();
            let started = self.start_session(
                user,
                &["fed", "mfa"],
                &audit_detail,
                previous_session,
                no_other_writes,
                caller,
            );
            BrowserSignIn::Complete(started.await?)
        } else {
            self.after_first_factor(user, "fed", &audit_detail, previous_session, caller)
                .await?
        };
        Ok((signed_in, login_state.return_to))
    }

    /// Combines the ID token with the provider's userinfo, where OpenID Connect Core section 5.4 puts the
    /// profile. A userinfo failure is fatal only if group mappings or the linking of a new identity depend on
    /// the claims.
    async fn fetch_claims(
        &self,
        provider: &ProviderRecord,
        identity: &Identity,
        is_new_identity: bool,
    ) -> Result<Claims, ApiError> {
        let mut claims = Claims {
            id_token: identity.id_token.clone(),
            ..Claims::default()
        };
        let metadata = self.inner.provider_cache.metadata(provider).await?;
        let Some(url) = &metadata.endpoints.userinfo_endpoint else {
            return Ok(claims);
        };
        let Some(access_token) = &identity.access_token else {
            return Ok(claims);
        };

        let rules = &provider.rules;
        let links_by_claims =
            provider.creates_users() || rules.link_by_email || rules.external_id_claim.is_some();
        let needs_userinfo = !rules.group_mappings.is_empty() || (is_new_identity && links_by_claims);
        let request = metadata.http.get(url).bearer_auth(access_token);
        match fetch::<Map<String, Value>>(request).await {
            // Section 5.3.2: the userinfo's `sub` must match the ID token's.
            Ok(userinfo) if userinfo.get("sub").is_none_or(|sub| *sub != identity.sub) => {
                return Err(sign_in_error(format!(
                    "the userinfo from `{}` is about another user",
                    provider.name
                )));
            }
            Ok(userinfo) => claims.userinfo = userinfo,
            Err(error) if needs_userinfo => return Err(error),
            Err(error) => {
                tracing::warn!(provider = %provider.name, %error, "cannot read userinfo; using the ID token")
            }
        }
        Ok(claims)
    }

    /// Encrypts the login state into the value of a cookie that is valid only for `provider`.
    fn encrypt_login_state(
        &self,
        provider: &ProviderRecord,
        login_state: &FederationLoginState,
    ) -> Result<String, ApiError> {
        let seal_error = || ApiError::internal("beginning the sign-in", SealError::Seal("cookie"));
        let json = serde_json::to_vec(login_state).map_err(|_| seal_error())?;
        let sealer = &self.inner.sealer;
        let sealed = sealer
            .seal(provider.id.as_bytes(), &json)
            .ok_or_else(seal_error)?;
        Ok(URL_SAFE_NO_PAD.encode(sealed))
    }

    /// Decrypts the login state. Returns `None` if the cookie is invalid, expired or for another provider.
    fn decrypt_login_state(&self, provider: &ProviderRecord, cookie: &str) -> Option<FederationLoginState> {
        let sealed = URL_SAFE_NO_PAD.decode(cookie).ok()?;
        let json = self.inner.sealer.open_current(provider.id.as_bytes(), &sealed)?;
        let login_state: FederationLoginState = serde_json::from_slice(&json).ok()?;
        if now_s() >= login_state.started_at_s + LOGIN_TIMEOUT_S {
            return None;
        }
        Some(login_state)
    }

    /// Exchanges the authorization code for tokens, and verifies that the ID token belongs to this sign-in.
    async fn redeem_authorization_code(
        &self,
        provider: &ProviderRecord,
        code: &str,
        login_state: &FederationLoginState,
    ) -> Result<Identity, ApiError> {
        #[derive(Deserialize)]
        struct Tokens {
            id_token: String,
            access_token: Option<String>,
        }

        let client = client_registration(provider)?;
        let secret = client
            .secret
            .open(&self.inner.sealer, CLIENT_SECRET_PURPOSE)
            .map_err(|error| ApiError::internal("reading the secret", error))?;
        let secret = String::from_utf8_lossy(&secret);
        let metadata = self.inner.provider_cache.metadata(provider).await?;

        // Request the tokens. The secret goes into the form only if the provider offers that but not Basic.
        let redirect_uri = Self::redirect_uri(self.issuer(), provider);
        let mut form = vec![
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", &redirect_uri),
            ("code_verifier", &login_state.verifier),
        ];
        let mut request = metadata.http.post(&metadata.endpoints.token_endpoint);
        let methods = metadata
            .endpoints
            .token_endpoint_auth_methods_supported
            .as_deref()
            .unwrap_or_default();
        let offers = |method: &str| methods.iter().any(|supported| supported == method);
        if offers("client_secret_post") && !offers("client_secret_basic") {
            form.extend([("client_id", client.id.as_str()), ("client_secret", &secret)]);
        } else {
            request = request.basic_auth(encode(&client.id), Some(encode(&secret)));
        }
        let tokens: Tokens = fetch(request.form(&form)).await?;

        // Verify the ID token's signature, issuer, audience and lifetime.
        let verified_claims = self
            .inner
            .provider_cache
            .verify(provider, &tokens.id_token, &client.id)
            .await?;
        let mismatch_error = || {
            sign_in_error(format!(
                "the response from `{}` does not match this sign-in",
                provider.name
            ))
        };
        let claims = verified_claims.ok_or_else(mismatch_error)?;

        // Check that the token answers this sign-in. Twice the maximum age is allowed, to tolerate clock
        // skew.
        let is_recent = |at_s: u64| login_state.started_at_s.saturating_sub(at_s) <= 2 * MAX_AGE_S;
        let matches_sign_in = claims.nonce.as_ref() == Some(&login_state.nonce)
            && claims.auth_time.is_none_or(is_recent)
            && is_valid_sub(&claims.sub);
        if !matches_sign_in {
            return Err(mismatch_error());
        }

        // The token was verified above. It is decoded again to obtain the provider's non-standard claims.
        let id_token = unverified_claims(&tokens.id_token).ok_or_else(mismatch_error)?;
        Ok(Identity {
            sub: claims.sub,
            id_token,
            access_token: tokens.access_token,
        })
    }
}
