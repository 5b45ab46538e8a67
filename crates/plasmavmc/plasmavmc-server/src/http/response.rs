//! Response wrappers: pages of lists, and resources with an ETag.

use axum::http::{HeaderName, HeaderValue, header};
use hearth_api::{Json, Pagination, etag_of};
use hearth_types::PageToken;
use serde::Serialize;

/// A page of a list, for list types in `plasmavmc-client` that have no page token. If the request has no
/// `limit`, the page holds all items.
#[derive(Serialize)]
pub(super) struct Page<T> {
    pub(super) items: Vec<T>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) next_page_token: Option<PageToken>,
}

/// Selects the requested page of `items`, ordered by their unique `key`.
pub(super) fn page_of<T>(page: &Pagination, items: Vec<T>, key: impl Fn(&T) -> String) -> Json<Page<T>> {
    let (items, next_page_token) = page.select(items, key);
    Json(Page {
        items,
        next_page_token,
    })
}

/// A resource and its ETag.
pub(super) type WithEtag<T> = ([(HeaderName, HeaderValue); 1], Json<T>);

/// Returns the ETag header for the settings of a resource. Callers leave out the status, so that a node's
/// status report does not make a client's `If-Match` fail.
pub(super) fn etag(settings: &impl Serialize) -> [(HeaderName, HeaderValue); 1] {
    [(header::ETAG, etag_of(settings))]
}
