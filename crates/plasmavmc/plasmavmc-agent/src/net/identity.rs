//! The metadata service's endpoints that issue identity tokens to a guest.
//!
//! As in EC2's IMDSv2, a client first creates a session with a PUT request and then sends its secret in a
//! header. This defends against server-side request forgery: a program in the guest that is tricked into
//! fetching a URL does neither.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::{Query, State};
use axum::http::{HeaderMap, StatusCode};
use axum::routing::{get, put};
use plasmavmc_client::agent::VmTokenRequest;
use serde::Deserialize;
use tokio::sync::Mutex;

use super::guest::Guest;
use crate::hub_client::CurrentHub;

const SESSION_HEADER: &str = "x-aws-ec2-metadata-token";
const SESSION_TTL_HEADER: &str = "x-aws-ec2-metadata-token-ttl-seconds";
const MAX_SESSION_TTL_S: u64 = 21_600;
/// Maximum number of sessions per guest. Above it, the oldest session is evicted.
const MAX_SESSIONS: usize = 64;
/// Minimum interval between two token requests that one guest causes to the control plane.
const MIN_REQUEST_INTERVAL: Duration = Duration::from_millis(100);

/// The state of one guest's identity endpoints.
struct IdentityState {
    /// The request for this guest's tokens, without the audience.
    request_template: VmTokenRequest,
    /// The connection to the control plane (the hub), which issues the tokens. The lock is held during a
    /// token request, so that the guest's requests run one at a time and can be rate limited.
    hub: Mutex<Option<CurrentHub>>,
    /// The secret and expiry time of each session, newest first.
    sessions: Mutex<VecDeque<(String, Instant)>>,
}

#[derive(Deserialize)]
struct TokenQuery {
    #[serde(default)]
    audience: String,
}

type HandlerResult = Result<String, (StatusCode, String)>;

pub(super) fn router(guest: &Guest, hub: Option<CurrentHub>) -> Router {
    let request_template = VmTokenRequest {
        vm_id: guest.vm_id.to_string(),
        project: guest.project.clone(),
        audience: String::new(),
    };
    Router::new()
        .route("/latest/api/token", put(create_session))
        .route("/latest/identity/token", get(issue_token))
        .with_state(Arc::new(IdentityState {
            request_template,
            hub: Mutex::new(hub),
            sessions: Mutex::default(),
        }))
}

async fn create_session(State(state): State<Arc<IdentityState>>, headers: HeaderMap) -> HandlerResult {
    if headers.contains_key("x-forwarded-for") || headers.contains_key("forwarded") {
        return Err((StatusCode::FORBIDDEN, "not through a proxy\n".to_owned()));
    }
    let requested_ttl_s: Option<u64> = headers
        .get(SESSION_TTL_HEADER)
        .and_then(|value| value.to_str().ok())
        .and_then(|text| text.parse().ok());
    let Some(ttl_s @ 1..=MAX_SESSION_TTL_S) = requested_ttl_s else {
        return Err((
            StatusCode::BAD_REQUEST,
            format!("{SESSION_TTL_HEADER} must be 1 to {MAX_SESSION_TTL_S}\n"),
        ));
    };
    let secret = hex::encode(rand::random::<[u8; 16]>());
    let mut sessions = state.sessions.lock().await;
    sessions.push_front((secret.clone(), Instant::now() + Duration::from_secs(ttl_s)));
    sessions.truncate(MAX_SESSIONS);
    Ok(secret)
}

async fn issue_token(
    State(state): State<Arc<IdentityState>>,
    Query(TokenQuery { audience }): Query<TokenQuery>,
    headers: HeaderMap,
) -> HandlerResult {
    let is_valid_session = |(secret, expires_at): &(String, Instant)| {
        headers
            .get(SESSION_HEADER)
            .is_some_and(|presented| presented == secret)
            && Instant::now() < *expires_at
    };
    if !state.sessions.lock().await.iter().any(is_valid_session) {
        return Err((
            StatusCode::UNAUTHORIZED,
            format!("PUT /latest/api/token first, and send its answer as {SESSION_HEADER}\n"),
        ));
    }

    // Sleeping with the lock held spaces the guest's requests.
    let hub = state.hub.lock().await;
    tokio::time::sleep(MIN_REQUEST_INTERVAL).await;
    let hub = hub.as_ref().ok_or((StatusCode::NOT_FOUND, String::new()))?;
    hub.vm_token(VmTokenRequest {
        audience,
        ..state.request_template.clone()
    })
    .await
    .map_err(|status| {
        let code = match status.code() {
            tonic::Code::InvalidArgument => StatusCode::BAD_REQUEST,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        (code, format!("{}\n", status.message()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_token_requires_a_known_unexpired_session() {
        let state = Arc::new(IdentityState {
            request_template: VmTokenRequest::default(),
            hub: Mutex::new(None),
            sessions: Mutex::default(),
        });
        let headers = |fields: &[(&'static str, &str)]| {
            let mut headers = HeaderMap::new();
            for (name, value) in fields {
                headers.insert(*name, value.parse().unwrap());
            }
            headers
        };
        let start_session = async |fields: &[(&'static str, &str)]| {
            create_session(State(state.clone()), headers(fields)).await
        };
        let token_status = async |secret: &str| {
            let query = Query(TokenQuery {
                audience: String::new(),
            });
            let response =
                issue_token(State(state.clone()), query, headers(&[(SESSION_HEADER, secret)])).await;
            response.unwrap_err().0
        };

        // A session is refused through a proxy, and without a valid lifetime.
        for proxy in ["x-forwarded-for", "forwarded"] {
            let result = start_session(&[(SESSION_TTL_HEADER, "60"), (proxy, "192.0.2.1")]).await;
            assert_eq!(result.unwrap_err().0, StatusCode::FORBIDDEN);
        }
        assert_eq!(
            start_session(&[(SESSION_TTL_HEADER, "21601")])
                .await
                .unwrap_err()
                .0,
            StatusCode::BAD_REQUEST
        );
        assert_eq!(start_session(&[]).await.unwrap_err().0, StatusCode::BAD_REQUEST);
        assert_eq!(
            start_session(&[(SESSION_TTL_HEADER, "0")]).await.unwrap_err().0,
            StatusCode::BAD_REQUEST
        );

        // A token is refused for an evicted session, an empty secret, and a missing header.
        let evicted = start_session(&[(SESSION_TTL_HEADER, "21600")]).await.unwrap();
        for _ in 0..MAX_SESSIONS {
            start_session(&[(SESSION_TTL_HEADER, "60")]).await.unwrap();
        }
        assert_eq!(token_status(&evicted).await, StatusCode::UNAUTHORIZED);
        assert_eq!(token_status("").await, StatusCode::UNAUTHORIZED);
        let query = Query(TokenQuery {
            audience: String::new(),
        });
        let without_session = issue_token(State(state.clone()), query, HeaderMap::new()).await;
        assert_eq!(without_session.unwrap_err().0, StatusCode::UNAUTHORIZED);

        let secret = start_session(&[(SESSION_TTL_HEADER, "60")]).await.unwrap();
        // Without a hub, an accepted session gets 404.
        assert_eq!(token_status(&secret).await, StatusCode::NOT_FOUND);
        assert_eq!(token_status("another").await, StatusCode::UNAUTHORIZED);

        // The newest session expires.
        state.sessions.lock().await[0].1 -= Duration::from_secs(60);
        assert_eq!(token_status(&secret).await, StatusCode::UNAUTHORIZED);
    }
}
