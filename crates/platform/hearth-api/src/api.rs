//! The builder that turns a service's routes into its router and its OpenAPI document.

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::http::{Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use hearth_service::error::{ApiError, ErrorKind};
use serde_json::Value;
use utoipa_axum::router::OpenApiRouter;

use crate::derived::{Conversion, DerivedField, TimeUnit};
use crate::dispatch::Handlers;
use crate::document::{self, Conventions};
use crate::dry_run::{self, DryRunState, DryRunner};
use crate::extract::DOCUMENT_HINT;
use crate::middleware::ApiMiddleware;
use crate::references::{Kind, MakeResolver};
use crate::request_store::RequestStore;
use crate::routes::Routes;
use crate::rules::{DRY_RUN_AUDIT_EXEMPTION, RuleOverrides};
use crate::streams::StreamLimiter;

/// Builder for a service's REST API.
///
/// Methods that take `operations` select them by operation ID or by path prefix, unless stated otherwise.
#[derive(Debug)]
#[must_use]
pub struct Api<S> {
    router: Router<S>,
    document: Value,
    conventions: Conventions,
    make_resolver: Option<MakeResolver<S>>,
}

impl<S: Clone + Send + Sync + 'static> Api<S> {
    /// Creates an API from `routes`. `title` and `description` go into the OpenAPI document.
    pub fn new(title: &str, description: &str, routes: OpenApiRouter<S>) -> Self {
        let (router, openapi) = routes.split_for_parts();
        Self {
            router,
            document: document::initial_document(title, description, &openapi),
            conventions: Conventions::default(),
            make_resolver: None,
        }
    }

    /// Sets the maximum size of a request body. Larger requests get 413. The default is 64 KiB.
    pub const fn body_limit(mut self, bytes: usize) -> Self {
        self.conventions.overrides.body_limit = Some(bytes as u64);
        self
    }

    /// Overrides the body size limit for these operations.
    pub fn body_limit_of(mut self, operations: &'static [&'static str], bytes: u64) -> Self {
        self.conventions.overrides.limits.push((operations, bytes));
        self
    }

    /// Disables audit records for these operations. `reason` is published in the OpenAPI document.
    pub fn unaudited(mut self, operations: &'static [&'static str], reason: &'static str) -> Self {
        self.conventions.overrides.unaudited.push((operations, reason));
        self
    }

    /// Treats these operations as streams, which are long-lived requests whose number is limited. WebSockets,
    /// event streams and binary transfers are detected automatically.
    pub fn streams(mut self, operations: &'static [&'static str]) -> Self {
        let is_stream = true;
        self.conventions.overrides.streams.push((operations, is_stream));
        self
    }

    /// Lets these operations write to the reserved space of Chainfire, the cluster's key-value store, so that
    /// they work when the store is nearly full. Reads and deletions may always use that space.
    pub fn essential(mut self, operations: &'static [&'static str]) -> Self {
        let is_essential = true;
        self.conventions
            .overrides
            .essential
            .push((operations, is_essential));
        self
    }

    /// Excludes these operations from an earlier call to [`Self::essential`].
    pub fn inessential(mut self, operations: &'static [&'static str]) -> Self {
        let is_essential = false;
        self.conventions
            .overrides
            .essential
            .push((operations, is_essential));
        self
    }

    /// Marks short operations on a tenant's data, which are neither audited nor counted as streams.
    pub fn data_plane(mut self, operations: &'static [&'static str]) -> Self {
        let is_stream = false;
        self.conventions.overrides.streams.push((operations, is_stream));
        self.unaudited(operations, "data plane")
    }

    /// Lets requests name the resources of these kinds by their IDs; see [`crate::references`]. A kind must
    /// follow the kinds that contain it.
    pub fn references(mut self, kinds: &'static [Kind], make_resolver: MakeResolver<S>) -> Self {
        self.conventions.kinds = kinds;
        self.make_resolver = Some(make_resolver);
        self
    }

    /// Leaves the IDs in requests for `operations`, given by ID, to their handlers.
    pub const fn unresolved(mut self, operations: &'static [&'static str]) -> Self {
        self.conventions.unresolved = operations;
        self
    }

    /// Enables dry runs of `operations`, given by ID. Their handlers must have no side effects except through
    /// the [`DryRunState`]. `endpoint` selects the operation that accepts the dry runs.
    pub fn dry_runs(
        mut self,
        endpoint: &'static [&'static str],
        operations: &'static [&'static str],
    ) -> Self {
        self.conventions.overrides.dry_runs = operations;
        self.unaudited(endpoint, DRY_RUN_AUDIT_EXEMPTION)
            .body_limit_of(endpoint, dry_run::MAX_BODY_BYTES)
    }

    /// Returns the runner that the handler of the dry-run endpoint calls.
    pub fn into_dry_runner(mut self) -> DryRunner<S>
    where
        S: DryRunState,
    {
        let routes = document::finish(&mut self.document, &self.conventions);
        // The runner checks each operation's body limit itself.
        let router = self.router.layer(DefaultBodyLimit::disable());
        DryRunner::new(router, routes, self.make_resolver)
    }

    /// Marks the paths with this prefix as needing no bearer token. They do not support idempotency keys,
    /// because keys are scoped to an authenticated caller.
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

    /// Adds no derived fields ([`Self::timestamp`], [`Self::alias`]) to the responses of the paths with this
    /// prefix, for example because those responses are signed.
    pub fn verbatim(mut self, prefix: &'static str) -> Self {
        self.conventions.verbatim.push(prefix);
        self
    }

    /// Adds a response field `name` next to every field `field`, which must hold a time since the Unix epoch.
    /// The new field holds the same time in RFC 3339.
    pub fn timestamp(self, field: &'static str, unit: TimeUnit, name: &'static str) -> Self {
        self.add_derived_field(field, name, Conversion::Timestamp(unit))
    }

    /// Adds a response field `name` with the same value next to every field `field`.
    pub fn alias(self, field: &'static str, name: &'static str) -> Self {
        self.add_derived_field(field, name, Conversion::Copy)
    }

    fn add_derived_field(mut self, source: &'static str, name: &'static str, conversion: Conversion) -> Self {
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

    /// Returns the finished OpenAPI document.
    #[must_use]
    pub fn into_document(mut self) -> Value {
        document::finish(&mut self.document, &self.conventions);
        self.document
    }

    /// Returns the OpenAPI document formatted as it is committed in `openapi/`.
    #[must_use]
    pub fn into_document_text(self) -> String {
        format!("{:#}\n", self.into_document())
    }

    /// Builds the router, which serves the API, `/openapi.json`, and the routes in `others` (gRPC, health,
    /// static files).
    pub fn into_router(mut self, state: S, requests: RequestStore, others: Router) -> Router {
        let routes = document::finish(&mut self.document, &self.conventions);
        let api = Handlers {
            resolver: self.make_resolver.map(|make| make(&state)),
            router: self.router.with_state(state),
        };
        assemble(
            api,
            others,
            &self.document,
            routes,
            requests,
            &self.conventions.overrides,
        )
    }
}

/// The non-generic part of [`Api::into_router`], split out so that it is compiled only once for all services.
fn assemble(
    api: Handlers,
    others: Router,
    document: &Value,
    routes: Routes,
    requests: RequestStore,
    overrides: &RuleOverrides,
) -> Router {
    // A selector that matches no operation is a mistake in the service.
    debug_assert_eq!(overrides.unused_selector(document), None);
    let text = axum::body::Bytes::from(document.to_string());
    let serve_document = async move || ([("content-type", "application/json")], text);
    let router = api
        .router
        .route("/openapi.json", axum::routing::get(serve_document))
        .method_not_allowed_fallback(method_not_allowed)
        // The middleware enforces each operation's own limit, so axum only needs the largest.
        .layer(DefaultBodyLimit::max(
            usize::try_from(overrides.largest_limit()).unwrap_or(usize::MAX),
        ))
        .merge(others)
        // Set the fallback last, because the gRPC routes in `others` have a fallback of their own.
        .fallback(not_found);
    ApiMiddleware {
        handlers: Handlers {
            router,
            resolver: api.resolver,
        },
        routes,
        requests,
        body_limit: overrides.default_limit(),
        limit_overrides: overrides.limits.clone(),
        streams: StreamLimiter::default(),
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
