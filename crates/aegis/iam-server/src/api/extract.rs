//! What handlers learn of a request besides its parameters, and the pages of lists.

use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use axum::extract::{ConnectInfo, FromRequestParts};
use axum::http::header;
use axum::http::request::Parts;
use axum::http::uri::Authority;
use hearth_api::{Json, Pagination};
use hearth_service::error::ApiError;
use hearth_service::server::RequestId;
use hearth_types::MAX_PAGE_SIZE;
use iam_client::wire::Page;
use serde::Deserialize;
use utoipa::IntoParams;

pub(super) use crate::app::Caller;
use crate::app::{Aegis, Origin};

/// The host and port that the client has addressed: `:authority` in HTTP/2, `Host` in HTTP/1.
pub(super) fn host(parts: &Parts) -> Option<&str> {
    let header = || parts.headers.get(header::HOST)?.to_str().ok();
    parts.uri.authority().map(Authority::as_str).or_else(header)
}

/// Aegis as the issuer that the request addresses. Handlers take this instead of `State`.
impl FromRequestParts<Self> for Aegis {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, aegis: &Self) -> Result<Self, ApiError> {
        // The frame evaluates `If-Match` by a GET, which must see what another replica has just written.
        if parts.headers.contains_key(header::IF_MATCH) {
            aegis.catch_up().await?;
        }
        Ok(host(parts).map_or_else(|| aegis.clone(), |host| aegis.for_host(host)))
    }
}

/// As the listener noted it.
impl<S: Send + Sync> FromRequestParts<S> for Caller {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        let address = parts
            .extensions
            .get::<ConnectInfo<SocketAddr>>()
            .map(|info| info.0.ip());
        // Without a listener in front (tests) there is no address: all share one.
        let address = address.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        let request_id = parts
            .extensions
            .get::<RequestId>()
            .cloned()
            .unwrap_or_else(|| RequestId(String::new()));
        Ok(Self {
            origin: Origin { address },
            request_id,
        })
    }
}

/// The filter of a list that has none, and rejects unknown parameters.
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

/// One page of `items`, sorted by `key`.
pub(super) fn page_of<T>(page: Pagination, items: Vec<T>, key: impl Fn(&T) -> String) -> Json<Page<T>> {
    let (items, next) = page.default_limit(MAX_PAGE_SIZE).select(items, key);
    let next_page = next.map(|token| token.to_string());
    Json(Page { items, next_page })
}
