//! The hidden frames with which a browser application watches the user's session: the `check_session_iframe`
//! of OpenID Connect Session Management, and the cookie check that keycloak-js runs before it.
//!
//! The session cookie is `HttpOnly`, so the frame asks [`status`] instead of reading it. The cookie is also
//! `SameSite=Lax`, so this works only for applications on Aegis's site. Elsewhere the cookie check reports
//! `unsupported`, and keycloak-js uses redirects.
//!
//! Any page may embed the frames, because they show nothing and take no input. The frame passes on the origin
//! that the browser reports for a message. Other origins cannot read [`status`], which has no CORS headers.

use askama::Template;
use aws_lc_rs::digest::{SHA256, digest};
use axum::http::{HeaderMap, Uri, header};
use axum::response::{Html, IntoResponse as _, Response};
use axum::routing::get;
use axum::{Json, Router};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hearth_service::error::{ApiError, ErrorKind};
use iam_app::Aegis;
use iam_app::http::oauth::no_store;
use iam_app::http::pages::cookie;
use serde::{Deserialize, Serialize};

use super::request::{parse_query, raw_query};

const SCRIPT: &str = include_str!("session_check.js");

#[derive(Template)]
#[template(path = "session_check.html")]
struct FramePage {
    /// Selects what the script does: `cookies` or `session`.
    frame: &'static str,
}

#[derive(Deserialize)]
struct StatusQuery {
    client_id: String,
    /// The origin of the page that asked the frame.
    origin: String,
    /// Absent if the application has no tokens yet.
    session_state: Option<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
enum SessionStatus {
    /// The browser still has the session that the application knows.
    Unchanged,
    Changed,
    /// The client does not allow checks from this origin. The frame does not answer.
    Refused,
}

pub(crate) fn router() -> Router<Aegis> {
    let cookie_frame = get(async || frame_page("cookies"));
    let session_frame = get(async || frame_page("session"));
    Router::new()
        .route("/oauth2/check-session", session_frame.clone())
        .route("/oauth2/check-session/status", get(status))
        .route(
            "/realms/{realm}/protocol/openid-connect/login-status-iframe.html",
            session_frame,
        )
        .route(
            "/realms/{realm}/protocol/openid-connect/3p-cookies/step1.html",
            cookie_frame,
        )
}

fn frame_page(frame: &'static str) -> Result<Response, ApiError> {
    let page = FramePage { frame }
        .render()
        .map_err(|error| ApiError::internal("rendering the page", error))?;
    let policy = format!(
        "default-src 'none'; script-src 'sha256-{}'; connect-src 'self'; form-action 'none'; base-uri 'none'",
        STANDARD.encode(digest(&SHA256, SCRIPT.as_bytes()))
    );
    let headers = [
        (header::CONTENT_SECURITY_POLICY, policy.as_str()),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    Ok(no_store((headers, Html(page)).into_response()))
}

/// Responds with 200 for every [`SessionStatus`], because another origin can tell success from failure.
async fn status(aegis: Aegis, headers: HeaderMap, uri: Uri) -> Result<Response, ApiError> {
    let query = parse_query(raw_query(&uri)).ok_or_else(|| {
        ApiError::new(
            ErrorKind::InvalidArgument,
            "a session check needs one `client_id` and one `origin`",
        )
    })?;
    let status = session_status(&aegis, &query, cookie(&headers)).await?;
    let headers = [(header::X_CONTENT_TYPE_OPTIONS, "nosniff")];
    Ok(no_store((headers, Json(status)).into_response()))
}

async fn session_status(
    aegis: &Aegis,
    query: &StatusQuery,
    cookie: Option<&str>,
) -> Result<SessionStatus, ApiError> {
    if !aegis
        .allows_silent_sign_in(&query.client_id, &query.origin)
        .await?
    {
        return Ok(SessionStatus::Refused);
    }
    let (Some(cookie), Some(session_state)) = (cookie, &query.session_state) else {
        return Ok(SessionStatus::Changed);
    };
    if aegis.is_browser_session(cookie, session_state).await? {
        Ok(SessionStatus::Unchanged)
    } else {
        Ok(SessionStatus::Changed)
    }
}
