//! The builder that turns a service's routes into its router and its OpenAPI document.

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::http::{Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use hearth_service::error::{ApiError, ErrorKind};
use serde_json::Value;
use utoipa_axum::router::OpenApiRouter;

use crate::derived::{Conversion, DerivedField, TimeUnit};
use crate::document::{self, Conventions};
use crate::dry_run::{self, DryRunState, DryRunner};
use crate::extract::DOCUMENT_HINT;
use crate::frame::Frame;
use crate::request_store::RequestStore;
use crate::routes::Routes;
use crate::rules::Exceptions;
use crate::streams::Streams;

/// A service's REST API.
#[derive(Debug)]
#[must_use]
pub struct Api<S> {
    router: Router<S>,
    document: Value,
    conventions: Conventions,
}

impl<S: Clone + Send + Sync + 'static> Api<S> {
    /// Wraps `routes`.
    pub fn new(title: &str, description: &str, routes: OpenApiRouter<S>) -> Self {
        let (router, openapi) = routes.split_for_parts();
        Self {
            router,
            document: document::start(title, description, &openapi),
            conventions: Conventions::default(),
        }
    }

    /// Sets the largest request body; a larger one gets 413. The default is 64 KiB.
    pub const fn body_limit(mut self, bytes: usize) -> Self {
        self.conventions.exceptions.body_limit = Some(bytes as u64);
        self
    }

    /// Gives some operations another limit. Here and below, they are named by ID or by the prefix of their path.
    pub fn body_limit_of(mut self, operations: &'static [&'static str], bytes: u64) -> Self {
        self.conventions.exceptions.limits.push((operations, bytes));
        self
    }

    /// Writes no audit record for these operations. The document gives the reason.
    pub fn unaudited(mut self, operations: &'static [&'static str], reason: &'static str) -> Self {
        self.conventions.exceptions.unaudited.push((operations, reason));
        self
    }

    /// Treats these operations as streams. WebSockets, event streams and binary transfers need no mention.
    pub fn streams(mut self, operations: &'static [&'static str]) -> Self {
        self.conventions.exceptions.streams.push((operations, true));
        self
    }

    /// Lets these operations write to Chainfire's reserve, so that they work in a nearly full store. Reads and deletions always may.
    pub fn essential(mut self, operations: &'static [&'static str]) -> Self {
        self.conventions.exceptions.essential.push((operations, true));
        self
    }

    /// Excepts these operations from an earlier [`Self::essential`].
    pub fn inessential(mut self, operations: &'static [&'static str]) -> Self {
        self.conventions.exceptions.essential.push((operations, false));
        self
    }

    /// Marks short operations on a tenant's data, which are neither audited nor counted as streams.
    pub fn data_plane(mut self, operations: &'static [&'static str]) -> Self {
        self.conventions.exceptions.streams.push((operations, false));
        self.unaudited(operations, "data plane")
    }

    /// Lets `route` try these operations. Their handlers must have no effect but through the [`DryRunState`].
    pub fn dry_runs(mut self, route: &'static [&'static str], operations: &'static [&'static str]) -> Self {
        self.conventions.exceptions.dry_runs = operations;
        self.unaudited(route, dry_run::AUDIT_EXEMPTION)
            .body_limit_of(route, dry_run::MAX_BODY_BYTES)
    }

    /// What the handler of that route calls.
    pub fn into_dry_runner(mut self) -> DryRunner<S>
    where
        S: DryRunState,
    {
        let routes = document::finish(&mut self.document, &self.conventions);
        DryRunner::new(self.router.layer(DefaultBodyLimit::disable()), routes)
    }

    /// Marks the paths with this prefix as needing no bearer token. Without a caller they take no idempotency key.
    pub fn public(mut self, prefix: &'static str) -> Self {
        self.conventions.public.push(prefix);
        self
    }

    /// Marks the paths with this prefix as following a foreign protocol (OAuth, HTML pages, PowerDNS): their requests,
    /// responses and operations stay as the handlers define them.
    pub fn protocol(mut self, prefix: &'static str) -> Self {
        self.conventions.protocols.push(prefix);
        self
    }

    /// Adds no derived fields to the responses of the paths with this prefix, for example because they are signed.
    pub fn verbatim(mut self, prefix: &'static str) -> Self {
        self.conventions.verbatim.push(prefix);
        self
    }

    /// Wherever a response schema has `field`, a time since the Unix epoch, adds `name` with the same time in RFC 3339.
    pub fn timestamp(self, field: &'static str, unit: TimeUnit, name: &'static str) -> Self {
        self.derive(field, name, Conversion::Timestamp(unit))
    }

    /// Wherever a response schema has `field`, adds `name` with the same value.
    pub fn alias(self, field: &'static str, name: &'static str) -> Self {
        self.derive(field, name, Conversion::Copy)
    }

    fn derive(mut self, source: &'static str, name: &'static str, conversion: Conversion) -> Self {
        self.conventions.derived.push(DerivedField {
            source,
            name,
            conversion,
        });
        self
    }

    /// Changes the document in ways that utoipa's attributes cannot express.
    pub fn edit_document(mut self, edit: impl FnOnce(&mut Value)) -> Self {
        edit(&mut self.document);
        self
    }

    /// The OpenAPI document.
    #[must_use]
    pub fn into_document(mut self) -> Value {
        document::finish(&mut self.document, &self.conventions);
        self.document
    }

    /// The OpenAPI document as it is committed in `openapi/`.
    #[must_use]
    pub fn into_document_text(self) -> String {
        format!("{:#}\n", self.into_document())
    }

    /// The router: the API, `/openapi.json`, and `others` (gRPC, health, static files) beside them.
    pub fn into_router(mut self, state: S, requests: RequestStore, others: Router) -> Router {
        let routes = document::finish(&mut self.document, &self.conventions);
        let api = self.router.with_state(state);
        assemble(
            api,
            others,
            &self.document,
            routes,
            requests,
            &self.conventions.exceptions,
        )
    }
}

/// The part of [`Api::into_router`] that is compiled once for all services.
fn assemble(
    api: Router,
    others: Router,
    document: &Value,
    routes: Routes,
    requests: RequestStore,
    exceptions: &Exceptions,
) -> Router {
    debug_assert_eq!(exceptions.unused_selector(document), None);
    let text = axum::body::Bytes::from(document.to_string());
    let serve_document = async move || ([("content-type", "application/json")], text);
    let handlers = api
        .route("/openapi.json", axum::routing::get(serve_document))
        .method_not_allowed_fallback(method_not_allowed)
        // The frame applies each operation's own limit.
        .layer(DefaultBodyLimit::max(
            usize::try_from(exceptions.largest_limit()).unwrap_or(usize::MAX),
        ))
        .merge(others)
        // Last, because gRPC routes bring a fallback of their own.
        .fallback(not_found);
    Frame {
        handlers,
        routes,
        requests,
        body_limit: exceptions.default_limit(),
        limits: exceptions.limits.clone(),
        streams: Streams::default(),
    }
    .into_router()
}

async fn not_found(method: Method, uri: Uri) -> ApiError {
    let message = format!("no route matches `{method} {:.200}`", uri.path());
    ApiError::new(ErrorKind::NotFound, message).hint(DOCUMENT_HINT)
}

async fn method_not_allowed(method: Method) -> Response {
    let error = ApiError::new(
        ErrorKind::Unimplemented,
        format!("this path does not support {method}"),
    );
    (
        StatusCode::METHOD_NOT_ALLOWED,
        error.hint("the `Allow` header lists its methods"),
    )
        .into_response()
}
