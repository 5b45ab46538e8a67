//! User sign-in through an external provider: the authorization code flow with PKCE, with Aegis as the client
//! (OpenID Connect Core section 3.1).
//!
//! Nothing is stored on the server until the callback. The login state is kept in an encrypted cookie, which
//! binds the provider's response to the browser that started the sign-in.

use std::time::Instant;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hearth_service::error::{ApiError, ErrorKind};
use iam_authn::assertion::unverified_claims;
use iam_authn::pkce;
use iam_authn::redirect::{encode, with_parameters};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::SEALED_FOR;
use super::claims::Claims;
use super::links::is_sub;
use super::upstream::{Endpoints, fetch};
use crate::app::openid::{Browser, SignedIn};
use crate::app::paths::no_such;
use crate::app::signin::refuse_when_limited;
use crate::app::{Aegis, Caller, now_ms, random};
use crate::seal::SealError;
use crate::store::Commit;
use crate::store::trust_records::{ProviderRecord, RegistrationRecord};

/// How long the user has to complete the sign-in at the provider.
const AWAY_S: u64 = 600;
/// The `max_age` requested from the provider. Aegis treats a federated sign-in as fresh (which allows
/// creating credentials, for example), so the authentication at the provider must be recent too.
const MAX_AGE_S: u64 = 300;

/// The redirect that starts a federated sign-in.
#[expect(
    missing_debug_implementations,
    reason = "it carries a secret, which no log shall have"
)]
pub struct Departure {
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
pub struct Return {
    state: Option<String>,
    code: Option<String>,
    error: Option<String>,
    iss: Option<String>,
}

/// A verified ID token, and the access token that came with it.
struct Identity {
    sub: String,
    id_token: Map<String, Value>,
    access_token: Option<String>,
}

/// The state of a sign-in in progress. It is stored in a cookie, encrypted and bound to the provider's ID.
#[derive(Serialize, Deserialize)]
struct Journey {
    state: String,
    nonce: String,
    /// The PKCE code verifier.
    verifier: String,
    /// Where to send the user after the sign-in.
    then: String,
    begun_s: u64,
}

pub(super) fn refused(message: impl Into<String>) -> ApiError {
    ApiError::new(ErrorKind::Unauthenticated, message)
}

fn client_of(provider: &ProviderRecord) -> Result<&RegistrationRecord, ApiError> {
    provider
        .client
        .as_ref()
        .ok_or_else(|| no_such("provider", provider.name.as_str()))
}

/// Returns the `scope` parameter. `email` and `groups` depend on what the provider advertises, because some
/// providers reject unknown scopes.
fn scopes(provider: &ProviderRecord, endpoints: &Endpoints) -> String {
    let offers = |scope: &str| {
        endpoints
            .scopes_supported
            .as_ref()
            .map(|all| all.iter().any(|one| one == scope))
    };
    let mut scopes = vec!["openid", "profile"];
    scopes.extend(offers("email").unwrap_or(true).then_some("email"));
    let maps_groups = !provider.rules.group_mappings.is_empty();
    scopes.extend((maps_groups && offers("groups").unwrap_or(false)).then_some("groups"));
    for scope in &provider.rules.extra_scopes {
        if !scopes.contains(&scope.as_str()) {
            scopes.push(scope);
        }
    }
    scopes.join(" ")
}

impl Aegis {
    /// Starts a sign-in at a provider. `then` is handed back when the sign-in completes.
    ///
    /// # Errors
    /// 404 for an unknown provider; 503 if the provider is unreachable.
    pub async fn depart(&self, provider: &str, then: String) -> Result<Departure, ApiError> {
        let provider = self.provider(provider).await?;
        let client = client_of(&provider)?;
        let fresh = || random::<32>().map(|bytes| URL_SAFE_NO_PAD.encode(bytes));
        let journey = Journey {
            state: fresh()?,
            nonce: fresh()?,
            verifier: fresh()?,
            then,
            begun_s: now_ms() / 1000,
        };
        let published = self.inner.upstream.published(&provider).await?;
        let url = with_parameters(
            &published.endpoints.authorization_endpoint,
            &[
                ("response_type", "code"),
                ("client_id", &client.id),
                ("redirect_uri", &Self::redirect_uri(self.issuer(), &provider)),
                ("scope", &scopes(&provider, &published.endpoints)),
                ("state", &journey.state),
                ("nonce", &journey.nonce),
                ("max_age", &MAX_AGE_S.to_string()),
                ("code_challenge", &pkce::challenge_of(&journey.verifier)),
                ("code_challenge_method", pkce::METHOD),
            ],
        );
        let text = serde_json::to_vec(&journey).ok();
        let sealed = text.and_then(|text| self.inner.sealer.seal(provider.id.as_bytes(), &text));
        let sealed =
            sealed.ok_or_else(|| ApiError::internal("beginning the sign-in", SealError::Seal("cookie")))?;
        Ok(Departure {
            url,
            cookie: URL_SAFE_NO_PAD.encode(sealed),
        })
    }

    /// Handles the provider's callback: signs the browser in as the linked user, and returns the session with
    /// the address that was passed to `depart`.
    ///
    /// # Errors
    /// - 401 if the response is rejected, or 429 after too many failures from one address
    /// - 503 if the provider is unreachable or rejects the code
    pub async fn arrive(
        &self,
        provider: &str,
        brought: &Return,
        cookie: &str,
        before: Option<&Browser>,
        caller: &Caller,
    ) -> Result<(SignedIn, String), ApiError> {
        const LIMITED: &str = "(another provider)";
        let provider = self.provider(provider).await?;
        let journey = self
            .journey(&provider, cookie)
            .filter(|journey| brought.state.as_ref() == Some(&journey.state));
        let journey =
            journey.ok_or_else(|| refused("this sign-in has expired or was not started in this browser"))?;
        // Check the `iss` parameter to prevent mix-up attacks (RFC 9207).
        if brought
            .iss
            .as_ref()
            .is_some_and(|issuer| *issuer != provider.issuer)
        {
            return Err(refused(format!("this response is not from `{}`", provider.name)));
        }
        let code = brought.code.as_deref().ok_or_else(|| {
            let error = brought.error.as_deref().unwrap_or("no code");
            refused(format!("`{}` did not sign you in ({error:.60})", provider.name))
        })?;
        let failures = &self.inner.failures;
        let address = caller.origin.address;
        refuse_when_limited(failures.wait(address, LIMITED, Instant::now()))?;
        let identity = self.redeem(&provider, code, &journey).await;
        let identity = identity.inspect_err(|_| failures.failed(address, LIMITED, Instant::now()))?;
        let linked = self.linked_user(&provider, &identity.sub).await?;
        let claims = self.claims(&provider, &identity, linked.is_none()).await?;
        let principal = match linked {
            Some(principal) => principal,
            None => {
                self.link_identity(&provider, &identity.sub, &claims, caller)
                    .await?
            }
        };
        let epoch = self
            .authorizer()
            .snapshot()
            .world()
            .principal(principal)
            .map(|one| one.epoch);
        let person = self.current(principal, epoch.unwrap_or_default())?;
        let person = person.ok_or_else(|| refused("this account is disabled"))?;
        self.sync_user(&provider, principal, &claims, caller).await?;
        let how = format!("by the provider {}", provider.name);
        let signed_in = if provider.trust_mfa && claims.is_mfa(&provider.rules) {
            let user = (principal, &person);
            let how = format!("{how}, with its second factor");
            let started =
                self.start_session(user, (&["fed", "mfa"], &how), before, Commit::default(), caller);
            SignedIn::Wholly(started.await?)
        } else {
            self.after_first_factor(principal, &person, ("fed", &how), before, caller)
                .await?
        };
        Ok((signed_in, journey.then))
    }

    /// Combines the ID token with the provider's userinfo, where OpenID Connect Core section 5.4 puts the
    /// profile. A userinfo failure is fatal only if group mappings or the linking of a new identity depend on
    /// the claims.
    async fn claims(
        &self,
        provider: &ProviderRecord,
        identity: &Identity,
        is_new: bool,
    ) -> Result<Claims, ApiError> {
        let mut claims = Claims {
            id_token: identity.id_token.clone(),
            ..Claims::default()
        };
        let published = self.inner.upstream.published(provider).await?;
        let Some((url, token)) = published
            .endpoints
            .userinfo_endpoint
            .as_ref()
            .zip(identity.access_token.as_ref())
        else {
            return Ok(claims);
        };
        let rules = &provider.rules;
        let decides = !rules.group_mappings.is_empty()
            || is_new
                && (provider.creates_users() || rules.link_by_email || rules.external_id_claim.is_some());
        match fetch::<Map<String, Value>>(published.http.get(url).bearer_auth(token)).await {
            // Section 5.3.2: the userinfo's `sub` must match the ID token's.
            Ok(userinfo) if userinfo.get("sub").is_none_or(|sub| *sub != identity.sub) => {
                return Err(refused(format!(
                    "the userinfo from `{}` is about another user",
                    provider.name
                )));
            }
            Ok(userinfo) => claims.userinfo = userinfo,
            Err(error) if decides => return Err(error),
            Err(error) => {
                tracing::warn!(provider = %provider.name, %error, "cannot read userinfo; using the ID token")
            }
        }
        Ok(claims)
    }

    /// Decrypts the login state. Returns `None` if the cookie is invalid, expired or for another provider.
    fn journey(&self, provider: &ProviderRecord, cookie: &str) -> Option<Journey> {
        let text = self
            .inner
            .sealer
            .open_current(provider.id.as_bytes(), &URL_SAFE_NO_PAD.decode(cookie).ok()?)?;
        let journey: Journey = serde_json::from_slice(&text).ok()?;
        (now_ms() / 1000 < journey.begun_s + AWAY_S).then_some(journey)
    }

    /// Exchanges the authorization code for tokens, and verifies that the ID token belongs to this sign-in.
    async fn redeem(
        &self,
        provider: &ProviderRecord,
        code: &str,
        journey: &Journey,
    ) -> Result<Identity, ApiError> {
        #[derive(Deserialize)]
        struct Tokens {
            id_token: String,
            access_token: Option<String>,
        }
        let client = client_of(provider)?;
        let secret = client
            .secret
            .open(&self.inner.sealer, SEALED_FOR)
            .map_err(|error| ApiError::internal("reading the secret", error))?;
        let published = self.inner.upstream.published(provider).await?;
        let secret = String::from_utf8_lossy(&secret);
        let redirect_uri = Self::redirect_uri(self.issuer(), provider);
        let mut form = vec![
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", &redirect_uri),
            ("code_verifier", &journey.verifier),
        ];
        let mut request = published.http.post(&published.endpoints.token_endpoint);
        let methods = published
            .endpoints
            .token_endpoint_auth_methods_supported
            .as_deref()
            .unwrap_or_default();
        let offers = |method: &str| methods.iter().any(|one| one == method);
        if offers("client_secret_post") && !offers("client_secret_basic") {
            form.extend([("client_id", client.id.as_str()), ("client_secret", &secret)]);
        } else {
            request = request.basic_auth(encode(&client.id), Some(encode(&secret)));
        }
        let tokens: Tokens = fetch(request.form(&form)).await?;
        let said = self
            .inner
            .upstream
            .verify(provider, &tokens.id_token, &client.id)
            .await?;
        // Allow twice the maximum age, to tolerate clock skew.
        let is_recent = |at_s: u64| journey.begun_s.saturating_sub(at_s) <= 2 * MAX_AGE_S;
        let said = said.filter(|said| {
            said.nonce.as_ref() == Some(&journey.nonce)
                && said.auth_time.is_none_or(is_recent)
                && is_sub(&said.sub)
        });
        let (said, id_token) = said.zip(unverified_claims(&tokens.id_token)).ok_or_else(|| {
            refused(format!(
                "the response from `{}` does not match this sign-in",
                provider.name
            ))
        })?;
        Ok(Identity {
            sub: said.sub,
            id_token,
            access_token: tokens.access_token,
        })
    }
}
