//! Filters and pagination for list endpoints.

use hearth_api::{Json, Pagination};
use hearth_types::MAX_PAGE_SIZE;
use iam_client::wire::Page;
use serde::Deserialize;
use utoipa::IntoParams;

/// The filter type of a list without filters. It rejects unknown query parameters.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Unfiltered {}

/// The filter of a list by scope.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct ScopeFilter {
    /// Path of the scope. Default: `root`.
    #[param(pattern = "^(root|(organisation|folder|project)/.+)$")]
    on: Option<String>,
}

impl ScopeFilter {
    pub(super) fn scope(&self) -> &str {
        self.on.as_deref().unwrap_or("root")
    }
}

/// Sorts `items` by `key` and returns the requested page.
pub(super) fn page_of<T>(page: Pagination, items: Vec<T>, key: impl Fn(&T) -> String) -> Json<Page<T>> {
    let (items, next) = page.default_limit(MAX_PAGE_SIZE).select(items, key);
    let next_page = next.map(|token| token.to_string());
    Json(Page { items, next_page })
}
