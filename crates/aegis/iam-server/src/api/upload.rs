//! Request bodies that are files.

use axum::body::{Body, Bytes};
use hearth_service::error::{ApiError, ErrorKind};
use utoipa::ToSchema;

/// The content of a file.
#[derive(ToSchema)]
#[schema(value_type = String, format = Binary, as = UploadedFile)]
pub(super) struct File(#[expect(dead_code, reason = "it only describes the body")] Vec<u8>);

/// Reads a body that may be larger than the API's usual limit. Call it after a permission check, whose loss then ends the upload.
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
