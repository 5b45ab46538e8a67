//! A person signs in at another issuer: the code flow with PKCE, Aegis being the client (OpenID Connect Core section 3.1).
//!
//! Nothing is stored until the person is back: what was asked travels in a sealed cookie, which ties the answer to this browser.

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

/// So long may a person be away, in seconds.
const AWAY_S: u64 = 600;
/// A sign-in counts as new here, for making credentials among other things; the one there must not be older, in seconds.
const MAX_AGE_S: u64 = 300;

/// Where a browser goes, and the cookie that it has to come back with.
#[expect(
    missing_debug_implementations,
    reason = "it carries a secret, which no log shall have"
)]
pub struct Departure {
    /// The provider's page.
    pub url: String,
    /// The cookie's value.
    pub cookie: String,
}

/// What a browser brings back.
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

/// The cookie, before it is sealed for its provider.
#[derive(Serialize, Deserialize)]
struct Journey {
    state: String,
    nonce: String,
    verifier: String,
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

/// Some providers reject a scope that they do not know.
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
    /// Begins a sign-in at a provider. `then` comes back with the person.
    ///
    /// # Errors
    /// 404, or 503 when the provider does not answer.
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

    /// Ends it: signs the browser in as whom the person is linked to, and gives `then` back.
    ///
    /// # Errors
    /// 401, or 429 after too many of those from one address; 503 when the provider does not answer or refuses the code.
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
        // RFC 9207.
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

    /// Adds the provider's userinfo, where OpenID Connect Core section 5.4 puts the profile.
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
            // Section 5.3.2.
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

    fn journey(&self, provider: &ProviderRecord, cookie: &str) -> Option<Journey> {
        let text = self
            .inner
            .sealer
            .open_current(provider.id.as_bytes(), &URL_SAFE_NO_PAD.decode(cookie).ok()?)?;
        let journey: Journey = serde_json::from_slice(&text).ok()?;
        (now_ms() / 1000 < journey.begun_s + AWAY_S).then_some(journey)
    }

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
        // Twice the age, for clocks that differ.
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
