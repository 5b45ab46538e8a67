//! Response wrappers: pages of lists, and resources with an ETag.

use axum::http::{HeaderName, HeaderValue, header};
use hearth_api::{Json, Pagination, etag_of};
use hearth_types::PageToken;
use serde::Serialize;

/// A page of a list whose type in `plasmavmc-client` has no token. Without `limit` it holds all items.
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
pub(super) type Tagged<T> = ([(HeaderName, HeaderValue); 1], Json<T>);

/// The ETag header for the settings of a resource. Status is left out, so that a report of a node fails no `If-Match`.
pub(super) fn etag(settings: &impl Serialize) -> [(HeaderName, HeaderValue); 1] {
    [(header::ETAG, etag_of(settings))]
}
