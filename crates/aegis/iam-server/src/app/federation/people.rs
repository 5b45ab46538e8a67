//! A person signs in at another issuer: the code flow with PKCE, Aegis being the client (OpenID Connect Core section 3.1).
//!
//! Nothing is stored until the person is back: what was asked travels in a sealed cookie, which ties the answer to this browser.

use std::time::Instant;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, PrincipalId};
use iam_authn::federation::Vouched;
use iam_authn::pkce;
use iam_authn::redirect::{encode, with_parameters};
use iam_authz::Subject;
use iam_client::records::principal_key;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::SEALED_FOR;
use super::upstream::fetch;
use crate::app::mutate::Plan;
use crate::app::openid::{Browser, SignedIn};
use crate::app::paths::no_such;
use crate::app::setup::user_record;
use crate::app::signin::{find_user, refuse_when_limited};
use crate::app::{Acting, Aegis, Caller, now_ms, random};
use crate::seal::SealError;
use crate::store::Commit;
use crate::store::records::VERSION;
use crate::store::trust_records::{LinkRecord, ProviderRecord, RegistrationRecord, link_key};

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

fn refused(message: impl Into<String>) -> ApiError {
    ApiError::new(ErrorKind::Unauthenticated, message)
}

fn client_of(provider: &ProviderRecord) -> Result<&RegistrationRecord, ApiError> {
    provider
        .client
        .as_ref()
        .ok_or_else(|| no_such("provider", provider.name.as_str()))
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
                ("scope", "openid profile"),
                ("state", &journey.state),
                ("nonce", &journey.nonce),
                ("max_age", &MAX_AGE_S.to_string()),
                ("code_challenge", &pkce::challenge_of(&journey.verifier)),
                ("code_challenge_method", pkce::METHOD),
            ],
        );
        let text = serde_json::to_vec(&journey).ok();
        let sealed = text.and_then(|text| self.inner.sealer.seal_bytes(provider.id.as_bytes(), &text));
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
        let code = brought
            .code
            .as_deref()
            .ok_or_else(|| refused(format!("`{}` did not sign you in", provider.name)))?;
        let (failures, address) = (&self.inner.failures, caller.origin.address);
        refuse_when_limited(failures.wait(address, LIMITED, Instant::now()))?;
        let said = self.redeem(&provider, code, &journey).await;
        let said = said.inspect_err(|_| failures.failed(address, LIMITED, Instant::now()))?;
        let principal = self.linked_user(&provider, &said, caller).await?;
        let epoch = self
            .authorizer()
            .snapshot()
            .world()
            .principal(principal)
            .map(|one| one.epoch);
        let person = self.current(principal, epoch.unwrap_or_default())?;
        let person = person.ok_or_else(|| refused("this account is disabled"))?;
        let how = format!("by the provider {}", provider.name);
        let signed_in = self
            .after_first_factor(principal, &person, ("fed", &how), before, caller)
            .await?;
        Ok((signed_in, journey.then))
    }

    fn journey(&self, provider: &ProviderRecord, cookie: &str) -> Option<Journey> {
        let text = self
            .inner
            .sealer
            .open_bytes(provider.id.as_bytes(), &URL_SAFE_NO_PAD.decode(cookie).ok()?)?;
        let journey: Journey = serde_json::from_slice(&text).ok()?;
        (now_ms() / 1000 < journey.begun_s + AWAY_S).then_some(journey)
    }

    async fn redeem(
        &self,
        provider: &ProviderRecord,
        code: &str,
        journey: &Journey,
    ) -> Result<Vouched, ApiError> {
        #[derive(Deserialize)]
        struct Tokens {
            id_token: String,
        }
        let client = client_of(provider)?;
        let secret = self
            .inner
            .sealer
            .open(SEALED_FOR, &client.secret)
            .map_err(|error| ApiError::internal("reading the secret", error))?;
        let published = self.inner.upstream.published(provider).await?;
        let request = published
            .http
            .post(&published.endpoints.token_endpoint)
            .basic_auth(
                encode(&client.id),
                Some(encode(&String::from_utf8_lossy(&secret))),
            )
            .form(&[
                ("grant_type", "authorization_code"),
                ("code", code),
                ("redirect_uri", &Self::redirect_uri(self.issuer(), provider)),
                ("code_verifier", &journey.verifier),
            ]);
        let tokens: Tokens = fetch(request).await?;
        let said = self
            .inner
            .upstream
            .verify(provider, &tokens.id_token, &client.id)
            .await?;
        // Twice the age, for clocks that differ.
        let is_recent = |at_s: u64| journey.begun_s.saturating_sub(at_s) <= 2 * MAX_AGE_S;
        said.filter(|said| {
            said.nonce.as_ref() == Some(&journey.nonce) && said.auth_time.is_none_or(is_recent)
        })
        .ok_or_else(|| {
            refused(format!(
                "the response from `{}` does not match this sign-in",
                provider.name
            ))
        })
    }

    /// Who the person is here: a new user, where the provider makes them.
    async fn linked_user(
        &self,
        provider: &ProviderRecord,
        said: &Vouched,
        caller: &Caller,
    ) -> Result<PrincipalId, ApiError> {
        let key = link_key(provider.id, &said.sub, None);
        if let Some(stored) = self.store().get(&key).await? {
            return Ok(stored.read::<LinkRecord>()?.principal);
        }
        let unlinked = || {
            refused(format!(
                "you have no account here; ask an administrator to link one to `{}` of `{}`",
                said.sub, provider.name
            ))
        };
        let wanted = said.preferred_username.as_deref().and_then(name_for);
        let creates_users = client_of(provider)?.creates_users;
        let name = wanted.filter(|_| creates_users).ok_or_else(unlinked)?;
        let principal = PrincipalId::from_uuid(Uuid::now_v7());
        let link = LinkRecord {
            v: VERSION,
            provider: provider.name.to_string(),
            sub: said.sub.clone(),
            principal,
        };
        let by = Acting::principal(&Subject::User(principal), name.as_str(), caller);
        let made = self.mutate_as(&by, |snapshot| {
            if find_user(snapshot, name.as_str()).is_some() {
                return Err(unlinked());
            }
            Ok(Plan {
                value: principal,
                commit: Commit::default()
                    .guard(&key, 0)
                    .put(&key, &link)
                    .put(principal_key(principal), &user_record(&name)),
                action: "iam.user.create",
                target: format!("user/{principal}"),
                detail: format!("{name}, who is {} of {}", said.sub, provider.name),
            })
        });
        Ok(made.await?.value)
    }
}

/// `ada-lovelace` for `Ada.Lovelace@example.org`.
fn name_for(preferred: &str) -> Option<Name> {
    preferred
        .split('@')
        .next()?
        .to_ascii_lowercase()
        .replace(['.', '_'], "-")
        .parse()
        .ok()
}
