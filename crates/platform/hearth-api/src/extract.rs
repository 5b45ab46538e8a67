//! Wrappers around axum's extractors that reject invalid input with an [`ApiError`], so that the response has
//! the same body as every other error.

use axum::body::Bytes;
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::HeaderValue;
use axum::http::header::CONTENT_TYPE;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use hearth_service::error::{ApiError, ErrorKind};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub(crate) const DOCUMENT_HINT: &str = "`GET /openapi.json` describes the API";

pub(crate) fn invalid_input(subject: &str, reason: &str) -> ApiError {
    ApiError::new(
        ErrorKind::InvalidArgument,
        format!("invalid {subject}: {reason:.500}"),
    )
    .hint(DOCUMENT_HINT)
}

/// A JSON request or response body.
#[derive(Debug)]
pub struct Json<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for Json<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, _: &S) -> Result<Self, ApiError> {
        match axum::Json::from_request(request, &()).await {
            Ok(axum::Json(value)) => Ok(Self(value)),
            Err(rejection) => Err(invalid_input("request body", &rejection.body_text())),
        }
    }
}

impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        // Avoid `axum::Json`: it uses its own writer type, which would instantiate a second serializer for
        // every type that is also stored.
        json_response(serde_json::to_vec(&self.0))
    }
}

fn json_response(body: serde_json::Result<Vec<u8>>) -> Response {
    match body {
        Ok(body) => (
            [(CONTENT_TYPE, HeaderValue::from_static("application/json"))],
            body,
        )
            .into_response(),
        Err(error) => ApiError::internal("encoding the response", error).into_response(),
    }
}

/// A JSON request body that may be empty. An empty body yields `T::default()`.
#[derive(Debug)]
pub struct OptionalJson<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned + Default> FromRequest<S> for OptionalJson<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, _: &S) -> Result<Self, ApiError> {
        let bytes = Bytes::from_request(request, &()).await;
        let bytes = bytes.map_err(|rejection| invalid_input("request body", &rejection.body_text()))?;
        if bytes.is_empty() {
            return Ok(Self(T::default()));
        }
        match axum::Json::from_bytes(&bytes) {
            Ok(axum::Json(value)) => Ok(Self(value)),
            Err(rejection) => Err(invalid_input("request body", &rejection.body_text())),
        }
    }
}

/// A URL-encoded form.
#[derive(Debug)]
pub struct Form<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for Form<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, _: &S) -> Result<Self, ApiError> {
        match axum::Form::from_request(request, &()).await {
            Ok(axum::Form(value)) => Ok(Self(value)),
            Err(rejection) => Err(invalid_input("form", &rejection.body_text())),
        }
    }
}

/// The query string.
#[derive(Debug)]
pub struct Query<T>(pub T);

impl<T: DeserializeOwned> Query<T> {
    pub(crate) fn parse(uri: &axum::http::Uri) -> Result<T, ApiError> {
        match axum::extract::Query::try_from_uri(uri) {
            Ok(axum::extract::Query(value)) => Ok(value),
            Err(rejection) => Err(invalid_input("query string", &rejection.body_text())),
        }
    }
}

impl<S: Send + Sync, T: DeserializeOwned> FromRequestParts<S> for Query<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        Self::parse(&parts.uri).map(Self)
    }
}

/// The path parameters.
#[derive(Debug)]
pub struct Path<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned + Send> FromRequestParts<S> for Path<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        match axum::extract::Path::from_request_parts(parts, &()).await {
            Ok(axum::extract::Path(value)) => Ok(Self(value)),
            Err(rejection) => Err(invalid_input("path", &rejection.body_text())),
        }
    }
}
