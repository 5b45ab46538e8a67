//! Buffers the body of a response, so that the middleware can inspect or store it.

use axum::body::{Bytes, HttpBody};
use axum::response::{IntoResponse, Response};
use hearth_service::error::ApiError;

/// Splits a response whose body is already in memory into its head and bytes. `Err` holds the response to
/// send instead: the original if it is streamed, or an error if its body cannot be read.
pub(crate) async fn buffer_response(
    response: Response,
) -> Result<(axum::http::response::Parts, Bytes), Box<Response>> {
    if response.body().size_hint().exact().is_none() {
        return Err(Box::new(response));
    }
    let (parts, body) = response.into_parts();
    match axum::body::to_bytes(body, usize::MAX).await {
        Ok(body) => Ok((parts, body)),
        Err(error) => Err(Box::new(
            ApiError::internal("reading the response", error).into_response(),
        )),
    }
}
