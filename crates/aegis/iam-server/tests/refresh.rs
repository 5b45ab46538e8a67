//! A session's refresh tokens: rotation, retries after a lost response, and reuse.

use serde_json::json;

use crate::common::program::edit_records;
use crate::common::{Server, bootstrapped};

/// Redeems a refresh token. Returns its successor, or `None` if the session has ended.
async fn refresh(server: &Server, token: &str) -> Option<String> {
    let form = format!("grant_type=refresh_token&refresh_token={token}");
    let answer = server.form("/oauth2/token", &form).await;
    if answer.status == 200 {
        return Some(answer.str("/refresh_token"));
    }
    assert_eq!(answer.str("/error"), "invalid_grant");
    None
}

/// Simulates the passing of `seconds` by moving the deadlines of every stored rotation back.
async fn pass(server: &Server, seconds: i64) {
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
async fn rotated() -> (Server, String, String) {
    let (server, _) = bootstrapped().await;
    let first = server.tokens("root").await.str("/refresh_token");
    let second = refresh(&server, &first).await.unwrap();
    (server, first, second)
}

async fn ends_the_session(server: &Server, reused: &str, current: &str) {
    assert_eq!(refresh(server, reused).await, None);
    assert_eq!(refresh(server, current).await, None);
}

#[tokio::test]
async fn a_session_survives_a_lost_response_in_every_rotation() {
    let (server, _, mut token) = rotated().await;
    for _ in 0..4 {
        refresh(&server, &token).await.unwrap();
        pass(&server, 200).await;
        token = refresh(&server, &token).await.unwrap();
    }
}

#[tokio::test]
async fn a_superseded_successor_ends_the_session() {
    let (server, first, owners) = rotated().await;
    pass(&server, 11).await;
    let thiefs = refresh(&server, &first).await.unwrap();
    ends_the_session(&server, &owners, &thiefs).await;
}

#[tokio::test]
async fn the_third_late_retry_ends_the_session() {
    let (server, first, mut current) = rotated().await;
    for _ in 0..2 {
        pass(&server, 11).await;
        current = refresh(&server, &first).await.unwrap();
    }
    pass(&server, 11).await;
    ends_the_session(&server, &first, &current).await;
}

#[tokio::test]
async fn a_retry_does_not_extend_the_five_minutes() {
    let (server, first, _) = rotated().await;
    pass(&server, 200).await;
    let current = refresh(&server, &first).await.unwrap();
    pass(&server, 101).await;
    ends_the_session(&server, &first, &current).await;
}

#[tokio::test]
async fn a_client_that_lost_the_response_can_sign_out() {
    let (server, first, lost) = rotated().await;
    server.form("/oauth2/revoke", &format!("token={first}")).await;
    assert_eq!(refresh(&server, &lost).await, None);
}

#[tokio::test]
async fn signing_out_with_a_superseded_token_ends_the_thiefs_session() {
    let (server, first, owners) = rotated().await;
    pass(&server, 11).await;
    let thiefs = refresh(&server, &first).await.unwrap();
    server.form("/oauth2/revoke", &format!("token={owners}")).await;
    assert_eq!(refresh(&server, &thiefs).await, None);
}
