//! Password authentication and the auth token that Chainfire issues.
//!
//! The token is requested before the first call, shared by all clones of the client, and sent as `token`
//! metadata. It is requested again when a server rejects it: tokens expire, and every change to users, roles
//! or permissions invalidates them.

use std::sync::{Arc, PoisonError, RwLock};

use tokio::sync::Mutex;
use tonic::{
    Request, Status,
    metadata::MetadataValue,
    service::{Interceptor, interceptor::InterceptedService},
    transport::Channel,
};

use crate::wire::etcdserverpb::{AuthenticateRequest, auth_client::AuthClient};

/// Metadata key for the auth token.
const TOKEN_METADATA_KEY: &str = "token";
/// Error messages for a rejected token. In both cases the call was not applied.
const STALE_TOKEN_ERRORS: &[&str] = &[
    "etcdserver: invalid auth token",
    "etcdserver: revision of auth store is old",
];
/// Error message for a call without a token, as when authentication was enabled only after the sign-in.
const NO_TOKEN_ERROR: &str = "etcdserver: user name is empty";
/// Error message for a sign-in while authentication is disabled.
const AUTH_DISABLED_ERROR: &str = "etcdserver: authentication is not enabled";

type Token = MetadataValue<tonic::metadata::Ascii>;

/// A channel that adds the auth token, if there is one, to each request.
pub(crate) type AuthChannel = InterceptedService<Channel, TokenInterceptor>;

/// Adds the token to a request.
#[derive(Clone, Debug, Default)]
pub(crate) struct TokenInterceptor(Option<Arc<Login>>);

impl Interceptor for TokenInterceptor {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = self.0.as_ref().and_then(|login| login.token()) {
            request.metadata_mut().insert(TOKEN_METADATA_KEY, token);
        }
        Ok(request)
    }
}

/// A user's credentials and current auth token.
pub(crate) struct Login {
    name: String,
    password: String,
    token: RwLock<Option<Token>>,
    /// Serializes sign-ins, so that concurrent calls with a stale token sign in only once.
    sign_in_lock: Mutex<()>,
}

impl std::fmt::Debug for Login {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Login")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

impl Login {
    pub(crate) fn new(name: String, password: String) -> Login {
        Login {
            name,
            password,
            token: RwLock::default(),
            sign_in_lock: Mutex::default(),
        }
    }

    fn token(&self) -> Option<Token> {
        self.token.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set_token(&self, token: Option<Token>) {
        *self.token.write().unwrap_or_else(PoisonError::into_inner) = token;
    }

    /// Signs in unless there already is a token. Succeeds without a token if authentication is disabled.
    async fn ensure_token(&self, channel: Channel) -> Result<(), Status> {
        if self.token().is_some() {
            return Ok(());
        }
        let _guard = self.sign_in_lock.lock().await;
        // Another call may have signed in while this one waited for the lock.
        if self.token().is_some() {
            return Ok(());
        }
        let request = AuthenticateRequest {
            name: self.name.clone(),
            password: self.password.clone(),
        };
        let token = match AuthClient::new(channel).authenticate(request).await {
            Ok(reply) => reply.into_inner().token,
            Err(status) if status.message() == AUTH_DISABLED_ERROR => return Ok(()),
            Err(status) => return Err(status),
        };
        let token = MetadataValue::try_from(token)
            .map_err(|_| Status::internal("the server gave a token that is no metadata"))?;
        self.set_token(Some(token));
        Ok(())
    }
}

/// Signs in if the client has credentials, and returns a channel that sends the token.
pub(crate) async fn sign_in(login: Option<&Arc<Login>>, channel: Channel) -> Result<AuthChannel, Status> {
    if let Some(login) = login {
        login.ensure_token(channel.clone()).await?;
    }
    Ok(auth_channel(login, channel))
}

/// Returns a channel that sends the current token, if any, without signing in.
pub(crate) fn auth_channel(login: Option<&Arc<Login>>, channel: Channel) -> AuthChannel {
    InterceptedService::new(channel, TokenInterceptor(login.cloned()))
}

/// Discards the token if the error `message` says that it is stale or missing. Returns whether to retry the
/// call with a new token, which is never the case for a client without credentials.
pub(crate) fn discard_rejected_token(login: Option<&Arc<Login>>, message: &str) -> bool {
    let Some(login) = login else {
        return false;
    };
    let is_stale = STALE_TOKEN_ERRORS.contains(&message);
    let is_missing = message == NO_TOKEN_ERROR && login.token().is_none();
    let needs_sign_in = is_stale || is_missing;
    if needs_sign_in {
        login.set_token(None);
    }
    needs_sign_in
}
