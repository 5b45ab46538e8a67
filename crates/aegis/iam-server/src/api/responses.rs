//! Responses to writes. They carry the revision of the change in a header.

use axum::response::{IntoResponse, Response};
use iam_app::WithRevision;

/// A `201 Created` response with the new resource and the revision of the change.
pub(super) struct Created<T>(pub(super) WithRevision<T>);

impl<T: serde::Serialize> IntoResponse for Created<T> {
    fn into_response(self) -> Response {
        (axum::http::StatusCode::CREATED, self.0).into_response()
    }
}

/// A `204 No Content` response with the revision of the change.
pub(super) struct NoContent(pub(super) WithRevision<()>);

impl IntoResponse for NoContent {
    fn into_response(self) -> Response {
        let revision = [(iam_client::wire::REVISION_HEADER, self.0.revision.to_string())];
        (axum::http::StatusCode::NO_CONTENT, revision).into_response()
    }
}
