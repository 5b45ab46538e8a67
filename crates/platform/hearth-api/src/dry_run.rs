//! Dry runs: a sequence of requests is sent through a service's real handlers, on a copy of its state whose
//! writes stay in memory.
//!
//! A dry run has its own endpoint instead of being an option of each request, because an older server could
//! ignore the option and make the change.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{ConnectInfo, Request};
use axum::http::request::Parts;
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use futures::future::BoxFuture;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::server::RequestId;
use hearth_service::tls::PeerIdentity;
use iam_client::OpContext;
use iam_client::access::RequestAccess;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::{Mutex, Semaphore};
use tracing::Instrument;
use utoipa::ToSchema;

use crate::audit::{AuditedCall, target};
use crate::dispatch::Handlers;
use crate::enforcement::{body_too_large_response, request_metadata};
use crate::extract::invalid_input;
use crate::references::MakeResolver;
use crate::request_store::RequestStore;
use crate::routes::Routes;

/// Maximum size of the request body of a dry run.
pub(crate) const MAX_BODY_BYTES: u64 = 8 << 20;
const MAX_REQUESTS: usize = 256;
/// Maximum total size of all response bodies in one dry run.
const MAX_RESPONSE_BYTES: usize = 16 << 20;
/// Maximum number of dry runs that one process executes at a time. Further ones wait.
const MAX_CONCURRENT: usize = 4;
/// Maximum number of dry runs that one caller may have in progress. They are executed one at a time.
const MAX_PER_CALLER: usize = 8;
const TIMEOUT: Duration = Duration::from_secs(25);

/// Requests to try in order. Each sees the effects of those before it, as if their operations had ended.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DryRun {
    /// The requests.
    #[schema(min_items = 1, max_items = 256)]
    requests: Vec<DryRunRequest>,
}

/// A request to this service.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct DryRunRequest {
    /// The HTTP method, such as `POST`.
    method: String,
    /// The path and query, beginning with `/v1/`.
    path: String,
    /// The JSON body.
    #[schema(value_type = Option<Object>)]
    body: Option<Value>,
}

/// What the requests would return now. IDs, nodes and addresses that the server chooses differ in a real request.
#[derive(Debug, Serialize, ToSchema)]
pub struct DryRunResult {
    /// One response for each request. A refused request does not stop the later ones.
    responses: Vec<DryRunResponse>,
}

/// The response to one request.
#[derive(Debug, Serialize, ToSchema)]
struct DryRunResponse {
    /// The HTTP status; 501 if the operation has no dry run.
    status: u16,
    /// The JSON body.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    body: Option<Value>,
}

/// Service state that can be copied for a dry run.
pub trait DryRunState: Clone + Send + Sync + 'static {
    /// Returns a copy of the state that uses [`chainfire_client::Client::for_dry_run`] and has its own copy
    /// of every cache that handlers write to.
    fn for_dry_run(&self) -> BoxFuture<'_, Result<Self, ApiError>>;

    /// Applies to the copy the changes that nodes and background tasks would make after a request.
    fn simulate_background_work(&self) -> BoxFuture<'_, Result<(), ApiError>>;
}

/// Runs the dry runs of a service; see [`crate::Api::into_dry_runner`].
#[derive(Debug)]
pub struct DryRunner<S> {
    handlers: Router<S>,
    routes: Routes,
    make_resolver: Option<MakeResolver<S>>,
    slots: Semaphore,
    caller_locks: Mutex<HashMap<String, Arc<Mutex<()>>>>,
}

impl<S: DryRunState> DryRunner<S> {
    pub(crate) fn new(handlers: Router<S>, routes: Routes, make_resolver: Option<MakeResolver<S>>) -> Self {
        Self {
            handlers,
            routes,
            make_resolver,
            slots: Semaphore::new(MAX_CONCURRENT),
            caller_locks: Mutex::default(),
        }
    }

    /// Returns the lock that serializes the caller's dry runs. Every dry run in progress holds a reference to
    /// the lock, so its reference count enforces `MAX_PER_CALLER`.
    async fn caller_lock(&self, ctx: &OpContext) -> Result<Arc<Mutex<()>>, ApiError> {
        let mut locks = self.caller_locks.lock().await;
        // The map itself holds one reference. A lock with no other reference is unused.
        locks.retain(|_, caller_mutex| Arc::strong_count(caller_mutex) > 1);
        let caller_mutex = locks.entry(format!("{:?}", ctx.actor().subject())).or_default();
        let runs_in_progress = Arc::strong_count(caller_mutex) - 1;
        if runs_in_progress >= MAX_PER_CALLER {
            let message = format!("you already have {MAX_PER_CALLER} dry runs in progress");
            return Err(ApiError::new(ErrorKind::Unavailable, message).hint("try again when one has ended"));
        }
        Ok(Arc::clone(caller_mutex))
    }

    /// Runs the requests with the credentials in `caller`, the head of the HTTP request that submitted them.
    ///
    /// # Errors
    /// Fails if the dry run is malformed or exceeds a limit.
    pub async fn run(
        &self,
        state: &S,
        ctx: &OpContext,
        caller: &Parts,
        run: DryRun,
    ) -> Result<DryRunResult, ApiError> {
        if !(1..=MAX_REQUESTS).contains(&run.requests.len()) {
            return Err(invalid_input(
                "dry run",
                &format!("it must have 1 to {MAX_REQUESTS} requests"),
            ));
        }
        let work = async {
            let _caller_guard = self.caller_lock(ctx).await?.lock_owned().await;
            let _slot = self.slots.acquire().await;
            let state = state.for_dry_run().await?;
            let handlers = Handlers {
                router: self.handlers.clone().with_state(state.clone()),
                resolver: self.make_resolver.map(|make| make(&state)),
            };
            self.run_in_order(&state, &handlers, caller, run.requests).await
        };
        // The span marks everything that the handlers log as part of a dry run. It has the level `error` only
        // so that it is enabled at every log level.
        let result = tokio::time::timeout(TIMEOUT, work.instrument(tracing::error_span!("dry_run"))).await;
        result.map_err(|_| limit_error(ErrorKind::DeadlineExceeded, "timed out"))?
    }

    /// Sends each request to `handlers`, which use the copied `state`.
    async fn run_in_order(
        &self,
        state: &S,
        handlers: &Handlers,
        caller: &Parts,
        requests: Vec<DryRunRequest>,
    ) -> Result<DryRunResult, ApiError> {
        let mut responses = Vec::new();
        let mut remaining_bytes = MAX_RESPONSE_BYTES;
        let mut previous_request_wrote = false;
        for request in requests {
            if previous_request_wrote {
                state.simulate_background_work().await?;
            }
            let is_read = request.method == "GET";
            let request = request.into_http(caller)?;
            let response = dispatch(handlers, &self.routes, caller, request).await;
            let (head, body) = response.into_parts();
            let body = axum::body::to_bytes(body, remaining_bytes).await;
            let body =
                body.map_err(|_| limit_error(ErrorKind::ResourceExhausted, "has too large responses"))?;
            remaining_bytes -= body.len();
            previous_request_wrote = !is_read && head.status.is_success();
            responses.push(DryRunResponse {
                status: head.status.as_u16(),
                body: serde_json::from_slice(&body).ok(),
            });
        }
        Ok(DryRunResult { responses })
    }
}

fn limit_error(kind: ErrorKind, problem: &str) -> ApiError {
    ApiError::new(kind, format!("the dry run {problem}")).hint("try again, or send fewer requests")
}

/// Sends one request of a dry run to its handler, and writes an audit record if the request is denied.
async fn dispatch(
    handlers: &Handlers,
    routes: &Routes,
    caller: &Parts,
    request: Request<String>,
) -> Response {
    let method = request.method();
    let path = request.uri().path();
    let Some(route) = routes
        .find(method, path)
        .filter(|route| route.rules.supports_dry_run)
    else {
        return ApiError::new(
            ErrorKind::Unimplemented,
            format!("`{:.20} {path:.200}` has no dry run", method.as_str()),
        )
        .hint("`GET /openapi.json` marks the operations that have one with `x-dry-run`")
        .into_response();
    };
    if request.body().len() as u64 > route.rules.body_limit {
        return body_too_large_response(route);
    }

    let created_name = if route.is_create {
        target::name_from_body(request.body().as_bytes())
    } else {
        None
    };
    let store = caller.extensions.get::<RequestStore>();
    let access = RequestAccess::default();
    if let Some(store) = store {
        // The lookup of IDs and the audit record need the caller. Ignore a failure here, because the handler
        // reports it.
        let _ = access.observe(async { (store.authenticate)(caller) }).await;
    }
    let request = match handlers
        .resolve_uri(route, &access, request.map(Body::from))
        .await
    {
        Ok(request) => request,
        Err(error) => return error.into_response(),
    };
    let Some(outbox) = store.and_then(|store| store.outbox_for(route)) else {
        // This route is not audited.
        return handlers.call(route, request).await;
    };

    let project =
        target::project(&route.template, request.uri().path()).and_then(|name| access.project_named(&name));
    let record = AuditedCall::new(outbox, access.clone(), request_metadata(route, &request, project));
    if let Some(name) = created_name {
        record.created_name().get_or_init(|| name);
    }
    // The handler runs under `access.observe`, not `record.observe`. It therefore cannot see `record`, and
    // cannot commit it as a success.
    let response = access.observe(handlers.call(route, request)).await;
    record.finish_dry_run(response.status()).await;
    response
}

impl DryRunRequest {
    fn into_http(self, caller: &Parts) -> Result<Request<String>, ApiError> {
        fn copy_extension<T: Clone + Send + Sync + 'static>(from: &Parts, to: &mut Request<String>) {
            if let Some(value) = from.extensions.get::<T>() {
                to.extensions_mut().insert(value.clone());
            }
        }
        if !self.path.starts_with('/') {
            return Err(invalid_input("dry run", "each path must begin with `/`"));
        }
        let body = self.body.map(|body| body.to_string()).unwrap_or_default();
        let request = Request::builder()
            .method(self.method.as_str())
            .uri(self.path)
            .body(body);
        let mut request = request.map_err(|error| invalid_input("dry run", &error.to_string()))?;
        let headers = request.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        for name in [header::AUTHORIZATION, header::USER_AGENT] {
            if let Some(value) = caller.headers.get(&name) {
                headers.append(name, value.clone());
            }
        }
        copy_extension::<ConnectInfo<SocketAddr>>(caller, &mut request);
        copy_extension::<PeerIdentity>(caller, &mut request);
        copy_extension::<RequestId>(caller, &mut request);
        Ok(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A grant or a denial may depend on the caller's address.
    #[test]
    fn dry_run_request_inherits_the_callers_token_and_address() {
        let source = SocketAddr::from(([192, 0, 2, 1], 1));
        let caller = Request::builder()
            .header(header::AUTHORIZATION, "Bearer token")
            .extension(ConnectInfo(source));
        let (caller, ()) = caller.body(()).unwrap().into_parts();
        let dry_run_request = DryRunRequest {
            method: "GET".to_owned(),
            path: "/v1/things".to_owned(),
            body: None,
        };
        let request = dry_run_request.into_http(&caller).unwrap();
        assert_eq!(request.headers()[header::AUTHORIZATION], "Bearer token");
        assert_eq!(
            request.extensions().get::<ConnectInfo<SocketAddr>>().unwrap().0,
            source
        );
    }
}
