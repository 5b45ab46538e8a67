//! Logout at the request of a client (OpenID Connect RP-Initiated Logout 1.0).

use hearth_service::error::{ApiError, ErrorKind};
use iam_authn::openid::{IdTokenHint, verify_hint};
use iam_authn::redirect;
use serde::Deserialize;
use utoipa::IntoParams;

use crate::aegis::Aegis;
use crate::caller::Caller;
use crate::sessions::browser::Browser;

const MAX_STATE_BYTES: usize = 2048;

/// An RP-initiated logout request.
#[derive(Clone, Debug, Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default)]
pub struct LogoutRequest {
    /// An ID token that was issued to the client.
    pub id_token_hint: Option<String>,
    /// The OAuth client's name.
    pub client_id: Option<String>,
    /// A registered logout URI.
    pub post_logout_redirect_uri: Option<String>,
    /// Returned unchanged. At most 2048 bytes.
    pub state: Option<String>,
}

/// A validated logout request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ValidatedLogout {
    /// Where to redirect the user afterwards, if anywhere.
    pub redirect_url: Option<String>,
    /// Whether the ID token hint names this browser's session. If not, the user must confirm the logout,
    /// because any site can send a browser here.
    pub hint_matches_session: bool,
    /// The session that a valid `id_token_hint` names.
    pub hint: Option<IdTokenHint>,
}

impl Aegis {
    /// Verifies an ID token that Aegis has issued, and returns its user (`sub`), client (`aud`) and browser
    /// session (`sid`).
    pub(super) async fn verify_id_token_hint(&self, text: &str) -> Option<IdTokenHint> {
        let (issuer, rsa_keys) = match self.claimed_client(text).await.ok()? {
            Some(claimed) => {
                let rsa_keys = self.rsa_keys_for(&claimed.client, &claimed.issuer).await.ok()?;
                (claimed.issuer, rsa_keys)
            }
            None => (self.expected_issuer(text), self.rsa_keys().await),
        };
        let rsa_keys: Vec<_> = rsa_keys.iter().map(AsRef::as_ref).collect();
        verify_hint(text, self.authorizer().snapshot().keys(), &rsa_keys, &issuer).ok()
    }

    /// Ends the session that an ID token names. The request needs no cookie, so an application's server can
    /// send it.
    pub async fn sign_out_by_hint(&self, hint: &IdTokenHint, caller: &Caller) -> Result<(), ApiError> {
        let session = self.browser_session(&hint.sid).await?;
        if session.is_some_and(|session| session.principal == hint.sub) {
            let detail = format!("requested by {}", hint.aud);
            self.end_browser_session(hint.sub, &hint.sid, &self.user_actor(hint.sub, caller), &detail)
                .await?;
        }
        Ok(())
    }

    /// Validates a logout request without ending any session.
    ///
    /// # Errors
    /// 400 if the redirect URI is not registered for the client. The browser must not be redirected to it.
    pub async fn check_sign_out(
        &self,
        request: &LogoutRequest,
        browser: Option<&Browser>,
    ) -> Result<ValidatedLogout, ApiError> {
        // A hint that cannot be verified, such as one signed with a retired key, is ignored, and the user is
        // asked to confirm.
        let hint = match &request.id_token_hint {
            Some(text) => self.verify_id_token_hint(text).await,
            None => None,
        };

        // The request names its client by `client_id`, by the hint, or by both, which must then agree.
        let named_client = request.client_id.as_deref();
        let hinted_client = hint.as_ref().map(|hint| hint.aud.as_str());
        if named_client.is_some() && hinted_client.is_some() && named_client != hinted_client {
            let message = "the ID token belongs to another application";
            return Err(ApiError::new(ErrorKind::InvalidArgument, message));
        }
        let client_id = named_client.or(hinted_client);

        let state = request.state.as_deref();
        let redirect_url = match &request.post_logout_redirect_uri {
            Some(uri) => Some(self.post_logout_url(client_id, uri, state).await?),
            None => None,
        };
        let hint_matches_session = hint
            .as_ref()
            .zip(browser)
            .is_some_and(|(hint, browser)| hint.sub == browser.principal && hint.sid == browser.handle);
        Ok(ValidatedLogout {
            redirect_url,
            hint_matches_session,
            hint,
        })
    }

    /// Checks that `uri` is a registered logout URI of the client, and returns it with `state` appended.
    async fn post_logout_url(
        &self,
        client_id: Option<&str>,
        uri: &str,
        state: Option<&str>,
    ) -> Result<String, ApiError> {
        let client = match client_id {
            Some(client_id) => self.find_client(client_id).await?,
            None => None,
        };
        let is_registered = client.is_some_and(|(_, client)| {
            client
                .logout_uris
                .iter()
                .any(|registered| redirect::matches(registered, uri))
        });
        let is_state_too_long = state.is_some_and(|state| state.len() > MAX_STATE_BYTES);
        if !is_registered || is_state_too_long {
            let message = "the redirect URI is not registered for this application";
            return Err(ApiError::new(ErrorKind::InvalidArgument, message));
        }

        let mut parameters = Vec::new();
        if let Some(state) = state {
            parameters.push(("state", state));
        }
        Ok(redirect::with_parameters(uri, &parameters))
    }
}
