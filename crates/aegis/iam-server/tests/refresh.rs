//! A session's refresh tokens: rotation, retries after a lost response, and reuse.
//!
//! A refresh replaces the token with a successor, which is called a rotation. For 10 seconds, the replaced
//! token returns the same successor. After that, and within five minutes of the rotation, the replaced token
//! may be retried twice. Each such late retry returns a new successor and supersedes the earlier successor.

use serde_json::json;

use crate::common::relying_party::edit_records;
use crate::common::{Server, bootstrapped};

/// Long enough for a retry to count as late.
const PAST_GRACE_PERIOD_S: i64 = 11;

/// Redeems a refresh token. Returns its successor, or `None` if the session has ended.
async fn refresh(server: &Server, token: &str) -> Option<String> {
    let form = format!("grant_type=refresh_token&refresh_token={token}");
    let response = server.post_form("/oauth2/token", &form).await;
    if response.status == 200 {
        return Some(response.str("/refresh_token"));
    }
    assert_eq!(response.str("/error"), "invalid_grant");
    None
}

/// Simulates the passing of `seconds` by moving the deadlines of every stored rotation back.
async fn advance_time(server: &Server, seconds: i64) {
    edit_records(server, "sessions/", |session| {
        if let Some(rotation) = session.get_mut("rotation") {
            for field in ["until_ms", "retry_until_ms"] {
                rotation[field] = json!(rotation[field].as_i64().unwrap() - seconds * 1000);
            }
        }
    })
    .await;
}

/// Starts a session and refreshes it once. Returns the server, the first refresh token and its successor.
async fn rotated_session() -> (Server, String, String) {
    let (server, _) = bootstrapped().await;
    let first = server.session_tokens("root").await.str("/refresh_token");
    let second = refresh(&server, &first).await.unwrap();
    (server, first, second)
}

/// Asserts that `reused` is refused, and that the session's `current` token has stopped working as a result.
async fn assert_reuse_ends_session(server: &Server, reused: &str, current: &str) {
    assert_eq!(refresh(server, reused).await, None);
    assert_eq!(refresh(server, current).await, None);
}

#[tokio::test]
async fn a_session_survives_a_lost_response_in_every_rotation() {
    let (server, _, mut token) = rotated_session().await;
    // The limit of two late retries applies to each rotation, not to the whole session.
    for _ in 0..4 {
        let _lost_successor = refresh(&server, &token).await.unwrap();
        advance_time(&server, 200).await;
        token = refresh(&server, &token).await.unwrap();
    }
}

#[tokio::test]
async fn a_superseded_successor_ends_the_session() {
    let (server, first, owner_token) = rotated_session().await;
    advance_time(&server, PAST_GRACE_PERIOD_S).await;
    // A thief's late retry supersedes the successor that the owner holds.
    let thief_token = refresh(&server, &first).await.unwrap();
    assert_reuse_ends_session(&server, &owner_token, &thief_token).await;
}

#[tokio::test]
async fn the_third_late_retry_ends_the_session() {
    let (server, first, mut current) = rotated_session().await;
    for _ in 0..2 {
        advance_time(&server, PAST_GRACE_PERIOD_S).await;
        current = refresh(&server, &first).await.unwrap();
    }
    advance_time(&server, PAST_GRACE_PERIOD_S).await;
    assert_reuse_ends_session(&server, &first, &current).await;
}

#[tokio::test]
async fn a_retry_does_not_extend_the_retry_window() {
    let (server, first, _) = rotated_session().await;
    advance_time(&server, 200).await;
    let current = refresh(&server, &first).await.unwrap();
    // The rotation is now 301 seconds old and so past its five minutes, although the retry is only 101.
    advance_time(&server, 101).await;
    assert_reuse_ends_session(&server, &first, &current).await;
}

#[tokio::test]
async fn a_client_that_lost_the_response_can_sign_out() {
    let (server, first, lost) = rotated_session().await;
    server
        .post_form("/oauth2/revoke", &format!("token={first}"))
        .await;
    assert_eq!(refresh(&server, &lost).await, None);
}

#[tokio::test]
async fn signing_out_with_a_superseded_token_ends_the_thiefs_session() {
    let (server, first, owner_token) = rotated_session().await;
    advance_time(&server, PAST_GRACE_PERIOD_S).await;
    let thief_token = refresh(&server, &first).await.unwrap();
    server
        .post_form("/oauth2/revoke", &format!("token={owner_token}"))
        .await;
    assert_eq!(refresh(&server, &thief_token).await, None);
}
