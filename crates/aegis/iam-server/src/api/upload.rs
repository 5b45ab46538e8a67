//! File uploads in request bodies.

use axum::body::{Body, Bytes};
use hearth_service::error::{ApiError, ErrorKind};
use utoipa::ToSchema;

/// The content of a file.
#[derive(ToSchema)]
#[schema(value_type = String, format = Binary, as = UploadedFile)]
pub(super) struct File(#[expect(dead_code, reason = "it only describes the body")] Vec<u8>);

/// Reads a body that may exceed the API's usual size limit. Check a permission first: the upload is then
/// aborted if the caller loses that permission.
pub(super) async fn read(body: Body, limit: usize) -> Result<Bytes, ApiError> {
    let too_large = |_| {
        ApiError::new(
            ErrorKind::InvalidArgument,
            format!(
                "the request body is incomplete or larger than {} KiB",
                limit >> 10
            ),
        )
    };
    axum::body::to_bytes(body, limit).await.map_err(too_large)
}
