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

const SESSION: &str = "x-aws-ec2-metadata-token";
const LIFE: &str = "x-aws-ec2-metadata-token-ttl-seconds";
const MAX_LIFE_S: u64 = 21_600;
/// Maximum number of sessions per guest. Above it, the oldest session is evicted.
const MAX_SESSIONS: usize = 64;
/// Minimum interval between two token requests that one guest causes to the control plane.
const PACE: Duration = Duration::from_millis(100);

/// The state of one guest's identity endpoints.
struct Desk {
    /// The request for this guest's tokens, without the audience.
    who: VmTokenRequest,
    /// The lock is held during a token request, which serializes the guest's requests for rate limiting.
    hub: Mutex<Option<CurrentHub>>,
    /// The secret and expiry time of each session, newest first.
    sessions: Mutex<VecDeque<(String, Instant)>>,
}

#[derive(Deserialize)]
struct For {
    #[serde(default)]
    audience: String,
}

type Answer = Result<String, (StatusCode, String)>;

pub(super) fn router(guest: &Guest, hub: Option<CurrentHub>) -> Router {
    let who = VmTokenRequest {
        vm_id: guest.instance.to_string(),
        project: guest.project.clone(),
        audience: String::new(),
    };
    Router::new()
        .route("/latest/api/token", put(session))
        .route("/latest/identity/token", get(token))
        .with_state(Arc::new(Desk {
            who,
            hub: Mutex::new(hub),
            sessions: Mutex::default(),
        }))
}

async fn session(State(desk): State<Arc<Desk>>, headers: HeaderMap) -> Answer {
    if headers.contains_key("x-forwarded-for") || headers.contains_key("forwarded") {
        return Err((StatusCode::FORBIDDEN, "not through a proxy\n".to_owned()));
    }
    let life_s = headers
        .get(LIFE)
        .and_then(|life| life.to_str().ok()?.parse().ok());
    let life_s = life_s.filter(|life_s| (1..=MAX_LIFE_S).contains(life_s));
    let life_s = life_s.ok_or_else(|| {
        (
            StatusCode::BAD_REQUEST,
            format!("{LIFE} must be 1 to {MAX_LIFE_S}\n"),
        )
    })?;
    let secret = hex::encode(rand::random::<[u8; 16]>());
    let mut sessions = desk.sessions.lock().await;
    sessions.push_front((secret.clone(), Instant::now() + Duration::from_secs(life_s)));
    sessions.truncate(MAX_SESSIONS);
    Ok(secret)
}

async fn token(
    State(desk): State<Arc<Desk>>,
    Query(For { audience }): Query<For>,
    headers: HeaderMap,
) -> Answer {
    let is_shown = |(secret, end): &(String, Instant)| {
        headers.get(SESSION).is_some_and(|shown| shown == secret) && Instant::now() < *end
    };
    if !desk.sessions.lock().await.iter().any(is_shown) {
        return Err((
            StatusCode::UNAUTHORIZED,
            format!("PUT /latest/api/token first, and send its answer as {SESSION}\n"),
        ));
    }
    let hub = desk.hub.lock().await;
    tokio::time::sleep(PACE).await;
    let hub = hub.as_ref().ok_or((StatusCode::NOT_FOUND, String::new()))?;
    hub.vm_token(VmTokenRequest {
        audience,
        ..desk.who.clone()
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
    async fn a_token_needs_a_session_that_is_the_guests_own_and_has_not_expired() {
        let desk = Arc::new(Desk {
            who: VmTokenRequest::default(),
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
        let begin =
            async |fields: &[(&'static str, &str)]| session(State(desk.clone()), headers(fields)).await;
        let status = async |secret: &str| {
            let query = Query(For {
                audience: String::new(),
            });
            let response = token(State(desk.clone()), query, headers(&[(SESSION, secret)])).await;
            response.unwrap_err().0
        };
        for proxy in ["x-forwarded-for", "forwarded"] {
            let refused = begin(&[(LIFE, "60"), (proxy, "192.0.2.1")]).await;
            assert_eq!(refused.unwrap_err().0, StatusCode::FORBIDDEN);
        }
        assert_eq!(
            begin(&[(LIFE, "21601")]).await.unwrap_err().0,
            StatusCode::BAD_REQUEST
        );

        assert_eq!(begin(&[]).await.unwrap_err().0, StatusCode::BAD_REQUEST);
        assert_eq!(
            begin(&[(LIFE, "0")]).await.unwrap_err().0,
            StatusCode::BAD_REQUEST
        );

        let displaced = begin(&[(LIFE, "21600")]).await.unwrap();
        for _ in 0..MAX_SESSIONS {
            begin(&[(LIFE, "60")]).await.unwrap();
        }
        assert_eq!(status(&displaced).await, StatusCode::UNAUTHORIZED);
        assert_eq!(status("").await, StatusCode::UNAUTHORIZED);
        let query = Query(For {
            audience: String::new(),
        });
        let without_session = token(State(desk.clone()), query, HeaderMap::new()).await;
        assert_eq!(without_session.unwrap_err().0, StatusCode::UNAUTHORIZED);

        let secret = begin(&[(LIFE, "60")]).await.unwrap();
        // Without a hub, an accepted session gets 404.
        assert_eq!(status(&secret).await, StatusCode::NOT_FOUND);
        assert_eq!(status("another").await, StatusCode::UNAUTHORIZED);
        desk.sessions.lock().await[0].1 -= Duration::from_secs(60);
        assert_eq!(status(&secret).await, StatusCode::UNAUTHORIZED);
    }
}
