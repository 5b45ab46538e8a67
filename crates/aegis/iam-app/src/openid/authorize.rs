//! The authorization endpoint (RFC 6749 section 4.1.1, OpenID Connect Core section 3.1.2). It validates a
//! client's request, has the user sign in and consent, and issues an authorization code.

use std::time::Duration;

use chainfire_client::Retry;
use hearth_service::clock::{now_ms, now_s};
use hearth_service::error::{ApiError, ErrorKind};
use iam_authn::assertion::claimed_client;
use iam_authn::{Secret, SecretKind, pkce, redirect};
use serde::Deserialize;
use utoipa::IntoParams;
use uuid::Uuid;

use super::client_settings::AccessError;
use super::clients::Client;
use super::origins::origin_of;
use super::scopes::Scopes;
use crate::aegis::Aegis;
use crate::caller::Caller;
use crate::crypto::random_bytes;
use crate::sessions::browser::Browser;
use crate::store::openid_records::{ClientRecord, CodeRecord, ConsentsRecord, Grant, code_key, consents_key};
use crate::store::records::VERSION;
use crate::store::{ABSENT_REVISION, Commit, StoreError};
use crate::time::duration_ms;

/// RFC 6749 section 4.1.2 recommends at most ten minutes.
const CODE_LIFETIME: Duration = Duration::from_secs(60);
/// Maximum length of `state` and `nonce`.
const MAX_PARAMETER_BYTES: usize = 2048;
/// Attempts to store a consent when it conflicts with concurrent consents of the same user.
const MAX_CONSENT_ATTEMPTS: u32 = 4;
/// Maximum number of consents stored per user. Above it, the consent for the oldest client is dropped, and
/// that client has to ask the user again.
const MAX_CONSENTS: usize = 1000;

/// The parameter of an authorization request that names the realm whose endpoint it came to.
pub(crate) const REALM_PARAMETER: &str = "hearth_realm";
/// A user who gives consent within this time after signing in counts as having signed in for the request.
const CONSENT_AFTER_SIGN_IN_S: u64 = 300;

/// An authorization request. Unknown parameters are ignored; repeated ones are rejected.
#[derive(Clone, Debug, Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default)]
pub struct AuthorizationRequest {
    /// The OAuth client's name.
    pub client_id: String,
    /// A registered redirect URI.
    pub redirect_uri: String,
    /// Must be `code`.
    pub response_type: String,
    /// Space-separated: `openid`, `profile`, `email`, `groups`, `offline_access` and client scopes. Without `openid` there is no ID token.
    pub scope: String,
    /// Returned unchanged. At most 2048 bytes.
    pub state: Option<String>,
    /// Returned in the ID token. At most 2048 bytes.
    pub nonce: Option<String>,
    /// The PKCE challenge. Required of public clients.
    pub code_challenge: Option<String>,
    /// Must be `S256`.
    pub code_challenge_method: Option<String>,
    /// `none`, `login`, `consent` or `select_account`.
    pub prompt: Option<String>,
    /// Maximum seconds since the user last signed in.
    pub max_age: Option<u64>,
    /// `query` (the default), `form_post`, or `fragment` if the client allows it.
    pub response_mode: Option<String>,
    /// Fills in the username.
    pub login_hint: Option<String>,
    /// An earlier ID token. Only its user can complete the request.
    pub id_token_hint: Option<String>,
    /// Space-separated. With `2` and without `1`, a second factor is required.
    pub acr_values: Option<String>,
    /// Not supported.
    pub request: Option<String>,
    /// Not supported.
    pub request_uri: Option<String>,
    /// The realm, which its own endpoint `/realms/NAME/protocol/openid-connect/auth` adds.
    pub hearth_realm: Option<String>,
}

/// What the browser must do next in an authorization request.
#[derive(Clone, Debug)]
pub enum AuthorizationOutcome {
    /// Redirect the browser to this URL.
    Redirect(String),
    /// Make the browser post the response to the client (OAuth 2.0 Form Post Response Mode).
    Post {
        /// The redirect URI.
        action: String,
        /// The response parameters.
        fields: Vec<(&'static str, String)>,
    },
    /// The client requires a second factor, and the user, who has just signed in, has none.
    SetUpFactor,
    /// The user must sign in first.
    SignIn {
        /// The client's ID.
        client: String,
    },
    /// The user must consent first.
    Consent {
        /// The client's ID.
        client: String,
        /// The redirect URI, for display on the consent page.
        redirect_uri: String,
        /// The scopes that the client requests.
        scopes: Scopes,
    },
}

/// How far the user has progressed with an authorization request. The variants are ordered by progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AuthorizationStage {
    /// The request has just arrived.
    Started,
    /// The user has just signed in for this request.
    SignedIn,
    /// The user has given consent.
    ConsentGiven,
    /// The user has denied consent.
    ConsentDenied,
}

/// Returns whether the user has authenticated for this request, and not earlier in the session.
fn has_signed_in_for_request(browser: &Browser, stage: AuthorizationStage) -> bool {
    match stage {
        AuthorizationStage::SignedIn => true,
        // The consent form does not say what came before it.
        AuthorizationStage::ConsentGiven => {
            now_s().saturating_sub(browser.proof.at_s) <= CONSENT_AFTER_SIGN_IN_S
        }
        _ => false,
    }
}

/// The `error` and `error_description` of an error response to the client (RFC 6749 section 4.1.2.1).
struct AuthorizationError {
    code: &'static str,
    description: &'static str,
}

impl AuthorizationError {
    const fn new(code: &'static str, description: &'static str) -> Self {
        Self { code, description }
    }
}

/// A request whose client and redirect URI are registered, so that it is safe to redirect to that URI.
struct ResolvedRequest<'a> {
    request: &'a AuthorizationRequest,
    client: Client,
}

impl ResolvedRequest<'_> {
    fn has_prompt(&self, value: &str) -> bool {
        self.request
            .prompt
            .as_deref()
            .is_some_and(|prompt| prompt.split(' ').any(|word| word == value))
    }

    /// Returns whether the response is posted as a form. That works only with an http(s) redirect URI.
    fn posts_response(&self) -> bool {
        self.request.response_mode.as_deref() == Some("form_post")
            && origin_of(&self.request.redirect_uri).is_some()
    }

    /// Returns whether the response is in the fragment of the redirect URI.
    fn responds_in_fragment(&self) -> bool {
        self.request.response_mode.as_deref() == Some("fragment")
            && self.client.tokens.protocol.browser.allow_fragment_response
    }

    /// Returns whether the client accepts the browser's existing sign-in, or demands a new one.
    fn accepts_earlier_sign_in(&self, browser: &Browser) -> bool {
        let max_age_s = self.request.max_age;
        if self.has_prompt("login") || self.has_prompt("select_account") || max_age_s == Some(0) {
            return false;
        }
        let age_s = now_s().saturating_sub(browser.proof.at_s);
        max_age_s.is_none_or(|max_age_s| age_s <= max_age_s)
    }

    /// Returns whether the client demands two factors. An `acr` value is the number of factors.
    fn requests_mfa(&self) -> bool {
        let acr_values = self.request.acr_values.as_deref().unwrap_or_default();
        let accepts = |acr: &str| acr_values.split(' ').any(|value| value == acr);
        accepts("2") && !accepts("1")
    }

    /// Returns whether the signed-in user matches `id_token_hint`, if there is one. The hint only narrows who
    /// can complete the request, so its signature is not checked, which also keeps it usable after key
    /// rotations.
    fn matches_id_token_hint(&self, browser: &Browser) -> bool {
        let hint = self.request.id_token_hint.as_deref();
        // `claimed_client` returns a JWT's unverified `sub`. In an ID token, that is the user's ID.
        hint.is_none_or(|hint| claimed_client(hint) == Some(browser.principal.to_string()))
    }

    /// Returns the PKCE challenge, or an empty string if the client is allowed to omit it and did (RFC 9700
    /// section 2.1.1).
    fn challenge(&self) -> Result<&str, AuthorizationError> {
        let challenge = &self.request.code_challenge;
        let method = &self.request.code_challenge_method;
        if challenge.is_none() && method.is_none() && !self.client.options.require_pkce {
            return Ok("");
        }
        if method.as_deref() != Some(pkce::METHOD) {
            return Err(AuthorizationError::new(
                "invalid_request",
                "PKCE is required, with code_challenge_method=S256",
            ));
        }
        let challenge = challenge.as_deref().filter(|text| pkce::is_challenge(text));
        challenge.ok_or(AuthorizationError::new(
            "invalid_request",
            "the code_challenge is not a valid S256 challenge",
        ))
    }

    /// Validates the remaining parameters and returns the PKCE challenge.
    fn check(&self) -> Result<&str, AuthorizationError> {
        let request = self.request;
        if request.request.is_some() {
            return Err(AuthorizationError::new(
                "request_not_supported",
                "request objects are not supported",
            ));
        }
        if request.request_uri.is_some() {
            return Err(AuthorizationError::new(
                "request_uri_not_supported",
                "request objects are not supported",
            ));
        }
        if request.response_type != "code" {
            return Err(AuthorizationError::new(
                "unsupported_response_type",
                "the only response_type is `code`",
            ));
        }
        let is_query_mode = matches!(request.response_mode.as_deref(), None | Some("query"));
        if !is_query_mode && !self.posts_response() && !self.responds_in_fragment() {
            return Err(AuthorizationError::new(
                "invalid_request",
                "the response_mode must be `query`, `form_post` with an http(s) redirect URI, or `fragment` if the client allows it",
            ));
        }

        let is_too_long =
            |text: &Option<String>| text.as_ref().is_some_and(|text| text.len() > MAX_PARAMETER_BYTES);
        if is_too_long(&request.nonce) {
            return Err(AuthorizationError::new(
                "invalid_request",
                "the nonce is too long",
            ));
        }
        if let Some(hint) = request.id_token_hint.as_deref()
            && claimed_client(hint).is_none()
        {
            return Err(AuthorizationError::new(
                "invalid_request",
                "the id_token_hint is not an ID token",
            ));
        }
        if self.has_prompt("none") && request.prompt.as_deref() != Some("none") {
            return Err(AuthorizationError::new(
                "invalid_request",
                "prompt=none cannot be combined with other values",
            ));
        }
        self.challenge()
    }

    /// Builds the response to the client. It includes `iss`, so that the client can check which server
    /// responded (RFC 9207).
    fn respond(&self, issuer: &str, response: &[(&'static str, &str)]) -> AuthorizationOutcome {
        let mut parameters = response.to_vec();
        if let Some(state) = &self.request.state {
            parameters.push(("state", state));
        }
        parameters.push(("iss", issuer));
        if self.posts_response() {
            return AuthorizationOutcome::Post {
                action: self.request.redirect_uri.clone(),
                fields: parameters
                    .iter()
                    .map(|&(name, value)| (name, value.to_owned()))
                    .collect(),
            };
        }
        let uri = &self.request.redirect_uri;
        AuthorizationOutcome::Redirect(if self.responds_in_fragment() {
            redirect::with_fragment(uri, &parameters)
        } else {
            redirect::with_parameters(uri, &parameters)
        })
    }

    fn respond_with_error(&self, issuer: &str, failure: &AuthorizationError) -> AuthorizationOutcome {
        let AuthorizationError { code, description } = failure;
        self.respond(issuer, &[("error", code), ("error_description", description)])
    }
}

impl Aegis {
    /// Looks up the client and checks the redirect URI. Errors here must not redirect the browser, because
    /// the URI is not trusted yet.
    async fn resolve_authorization_request<'a>(
        &self,
        request: &'a AuthorizationRequest,
    ) -> Result<ResolvedRequest<'a>, ApiError> {
        let invalid_request = |message: &str| {
            ApiError::new(ErrorKind::InvalidArgument, message)
                .hint("the application's administrator can check its settings with `hearth iam client show`")
        };
        let client = self
            .find_protocol_client(&request.client_id)
            .await?
            .ok_or_else(|| invalid_request("the application that sent you here is not registered"))?;
        let uris = &client.record.redirect_uris;
        // A client that protects an application behind a reverse proxy (forward auth) has an implicit
        // callback.
        let is_forward_auth_callback = client.callback().as_ref() == Some(&request.redirect_uri);
        let is_registered = uris
            .iter()
            .any(|uri| redirect::matches(uri, &request.redirect_uri));
        if !is_forward_auth_callback && !is_registered {
            return Err(invalid_request(
                "the redirect URI is not registered for this application",
            ));
        }
        if let Some(state) = &request.state
            && state.len() > MAX_PARAMETER_BYTES
        {
            return Err(invalid_request("the application's `state` parameter is too long"));
        }
        Ok(ResolvedRequest { request, client })
    }

    /// Advances an authorization request and returns what the browser must do next.
    ///
    /// # Errors
    /// If the client or the redirect URI is not registered. The browser must not be redirected in that case.
    pub async fn authorize(
        &self,
        request: &AuthorizationRequest,
        browser: Option<&Browser>,
        stage: AuthorizationStage,
        caller: &Caller,
    ) -> Result<AuthorizationOutcome, ApiError> {
        // The sign-in and consent pages are outside the realm's path, so the request names the realm.
        let aegis = self.in_realm(request.hearth_realm.as_deref());
        aegis.advance_authorization(request, browser, stage, caller).await
    }

    async fn advance_authorization(
        &self,
        request: &AuthorizationRequest,
        browser: Option<&Browser>,
        stage: AuthorizationStage,
        caller: &Caller,
    ) -> Result<AuthorizationOutcome, ApiError> {
        let resolved = self.resolve_authorization_request(request).await?;
        let issuer = &self.issuer_for(&resolved.client);
        let challenge = match resolved.check() {
            Ok(challenge) => challenge,
            Err(failure) => return Ok(resolved.respond_with_error(issuer, &failure)),
        };
        if !self.accepts_scopes(&resolved.client, &request.scope) {
            let failure =
                AuthorizationError::new("invalid_scope", "the client does not have one of these scopes");
            return Ok(resolved.respond_with_error(issuer, &failure));
        }
        if stage == AuthorizationStage::ConsentDenied {
            return Ok(resolved.respond_with_error(
                issuer,
                &AuthorizationError::new("access_denied", "the user denied the request"),
            ));
        }

        // The user must be signed in. With `prompt=none`, the client gets an error instead of any page.
        let client = &resolved.client;
        let forbids_pages = resolved.has_prompt("none");
        let login_required =
            |reason| resolved.respond_with_error(issuer, &AuthorizationError::new("login_required", reason));
        let sign_in = |reason| {
            let client = client.id().to_owned();
            if forbids_pages {
                login_required(reason)
            } else {
                AuthorizationOutcome::SignIn { client }
            }
        };
        let has_just_signed_in = stage >= AuthorizationStage::SignedIn;
        let acceptable_browser =
            browser.filter(|browser| has_just_signed_in || resolved.accepts_earlier_sign_in(browser));
        let Some(browser) = acceptable_browser else {
            return Ok(sign_in("the user is not signed in"));
        };
        if !resolved.matches_id_token_hint(browser) {
            let reason = "another user is signed in than the one in id_token_hint";
            // The user gets one chance to sign in with the other account. After that, the request fails.
            return Ok(if stage == AuthorizationStage::Started {
                sign_in(reason)
            } else {
                login_required(reason)
            });
        }

        // The user must be allowed to use the client.
        let access = client.check_access(&self.authorizer().snapshot(), browser.principal, &browser.proof);
        if access == Err(AccessError::NotInGroup) {
            tracing::info!(user = %browser.name(), client = %client.record.name, "the user is not in an allowed group");
            let reason = "the user is not in a group that may use this application";
            return Ok(resolved.respond_with_error(issuer, &AuthorizationError::new("access_denied", reason)));
        }
        // The only other access error is a missing second factor.
        let lacks_required_factor = access.is_err();
        let lacks_requested_factor = resolved.requests_mfa() && !browser.proof.is_mfa();
        if lacks_required_factor || lacks_requested_factor {
            return Ok(match stage {
                // The sign-in would have asked for a second factor if the user had one.
                AuthorizationStage::SignedIn => AuthorizationOutcome::SetUpFactor,
                _ => sign_in("the application requires two-factor authentication"),
            });
        }

        // The user must have consented to the scopes. A first-party client needs no consent.
        let scopes = client.scopes(&request.scope);
        let has_consent =
            client.options.first_party || self.has_consented(browser, &client.record, &scopes).await?;
        if stage == AuthorizationStage::ConsentGiven {
            self.store_consent(browser, &client.record, &scopes, caller)
                .await?;
        } else if !has_consent || resolved.has_prompt("consent") {
            return Ok(if forbids_pages {
                resolved.respond_with_error(
                    issuer,
                    &AuthorizationError::new("consent_required", "the user has not given consent"),
                )
            } else {
                AuthorizationOutcome::Consent {
                    client: client.id().to_owned(),
                    redirect_uri: request.redirect_uri.clone(),
                    scopes,
                }
            });
        }
        let mut grant = browser.grant(client, scopes.to_string());
        grant.reuses_session = client.realm.is_some() && !has_signed_in_for_request(browser, stage);
        let code = self.issue_authorization_code(&resolved, grant, challenge).await?;
        let mut response = vec![("code", code.as_str())];
        if client.tokens.protocol.browser.silent_sign_in {
            response.push(("session_state", browser.handle()));
        }
        Ok(resolved.respond(issuer, &response))
    }

    async fn issue_authorization_code(
        &self,
        resolved: &ResolvedRequest<'_>,
        grant: Grant,
        challenge: &str,
    ) -> Result<String, ApiError> {
        let handle = Uuid::now_v7().to_string();
        let code = Secret::new(SecretKind::AuthorizationCode, &handle, &random_bytes()?);
        let record = CodeRecord {
            v: VERSION,
            code: code.hash(),
            grant,
            redirect_uri: resolved.request.redirect_uri.clone(),
            challenge: challenge.to_owned(),
            nonce: resolved.request.nonce.clone(),
            end_ms: now_ms() + duration_ms(CODE_LIFETIME),
            chain: None,
        };
        let key = code_key(&handle);
        self.store()
            .commit(Commit::default().guard_absent(&key).put(&key, &record))
            .await?;
        Ok(code.reveal())
    }

    async fn has_consented(
        &self,
        browser: &Browser,
        client: &ClientRecord,
        scopes: &Scopes,
    ) -> Result<bool, ApiError> {
        let Some(stored) = self.store().get(&consents_key(browser.principal)).await? else {
            return Ok(false);
        };
        let record: ConsentsRecord = stored.read()?;
        let consented_scopes = record.scopes_by_client.get(&client.id);
        Ok(consented_scopes.is_some_and(|consented_scopes| Scopes::parse(consented_scopes).covers(scopes)))
    }

    async fn store_consent(
        &self,
        browser: &Browser,
        client: &ClientRecord,
        scopes: &Scopes,
        caller: &Caller,
    ) -> Result<(), ApiError> {
        let key = consents_key(browser.principal);
        let mut retry = Retry::with_limit(MAX_CONSENT_ATTEMPTS);
        while retry.attempt().await.is_ok() {
            let stored = self.store().get(&key).await?;
            let revision = stored
                .as_ref()
                .map_or(ABSENT_REVISION, |stored| stored.mod_revision);
            let mut record: ConsentsRecord = stored
                .map(|stored| stored.read())
                .transpose()?
                .unwrap_or_default();
            record.v = VERSION;
            let consented_scopes = record.scopes_by_client.entry(client.id).or_default();
            let previous = Scopes::parse(consented_scopes);
            if previous.covers(scopes) {
                return Ok(());
            }
            *consented_scopes = previous.union(scopes).to_string();
            let target = format!("client/{}", client.id);
            let detail = format!("{}: {consented_scopes}", client.name);
            if record.scopes_by_client.len() > MAX_CONSENTS {
                // Client IDs are ordered by creation time (UUIDv7), so the first entry is the oldest
                // client's.
                record.scopes_by_client.pop_first();
            }

            let commit = Commit::default().guard(&key, revision).put(&key, &record);
            let commit = commit.audit(&browser.audit_actor(caller), "client.consent", &target, &detail);
            match self.commit(commit).await {
                Ok(_) => return Ok(()),
                Err(StoreError::Conflict) => {}
                Err(other) => return Err(other.into()),
            }
        }
        Err(StoreError::Conflict.into())
    }
}
