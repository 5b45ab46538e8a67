//! Conventions shared by every REST API: extractors, paging, filters and order of lists, IDs in place of names,
//! errors, timestamps, idempotency keys, ETags, size limits, audit records, closing streams when access is
//! revoked, and the OpenAPI document.
//!
//! This crate does not know any service's resources or permissions. Its behaviour for a route is derived from
//! the route's OpenAPI operation, so the document and the behaviour cannot disagree.
//!
//! Entry points: [`Api`] wraps a service's routes; handlers use [`Json`], [`OptionalJson`], [`Form`],
//! [`Query`], [`Path`] and [`ListQuery`]; [`lint`] checks the document in a test.
//!
//! ```text
//! fn api() -> Api<App> {
//!     Api::new("FlashDNS", "DNS zones and records.", OpenApiRouter::new().routes(routes!(list_zones)))
//!         .public("/v1/join")
//!         .protocol("/api/")
//!         .timestamp("created_ms", TimeUnit::Milliseconds, "created_at")
//!         .alias("next_page", "next_page_token")
//! }
//! let requests = RequestStore::new(&chainfire, "/flashdns/v1/requests/", &tasks, move |parts| authorizer.caller_scope(parts));
//! let router = api().into_router(app, requests, grpc_and_health_routes);
//! ```
//!
//! Invariants:
//! - A mutation with an idempotency key runs at most once per caller, whichever server receives it.
//! - If several concurrent updates carry the same `If-Match`, at most one changes the resource.
//! - A list applies or refuses every parameter that looks like a filter.
//! - Nothing is written to Chainfire for a request that fails authentication.
//! - A change is acknowledged only once its audit record is in Chainfire, unless Chainfire is full.
//! - If an operation declares `Idempotency-Key` or `If-Match` itself, or belongs to a foreign protocol, its
//!   handler is responsible for those headers.

mod api;
pub mod audit;
mod derived;
mod dispatch;
mod document;
pub mod dry_run;
mod enforcement;
mod etag;
mod extract;
mod handler;
mod idempotency;
pub mod labels;
mod lint;
mod lists;
mod middleware;
mod operation;
mod paging;
mod record_budget;
pub mod references;
mod request_body;
mod request_store;
mod response_body;
mod routes;
mod rules;
mod schema;
mod streams;

pub use api::Api;
pub use derived::TimeUnit;
pub use etag::etag_of;
pub use extract::{Form, Json, OptionalJson, Path, Query};
pub use handler::BoxedHandler;
pub use idempotency::IdempotencyKey;
pub use labels::LabeledJson;
pub use lint::lint;
pub use paging::{ListQuery, NoFilter, PageAlias, PageSizeAlias, Pagination};
pub use request_body::too_large;
pub use request_store::RequestStore;
pub use streams::OpenStream;

/// The regular expression that a [`hearth_types::Name`] matches, for use in schemas.
pub const NAME_PATTERN: &str = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$";
