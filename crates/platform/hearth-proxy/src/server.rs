//! The API proxy's startup, its own endpoints, and the dispatch of all other requests to the services on this
//! node (the *backends*).

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{ConnectInfo, Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::health::Health;
use hearth_service::server::{BindError, Listener, PROXY_IDENTITY, ServeOptions, serve};
use hearth_service::tasks::{Kind, RoleFuture, Tasks};
use hearth_service::tls::{ClientAuth, Identity, TlsError};
use http::{HeaderMap, StatusCode, Uri, header};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use serde_json::{Value, json};

use crate::backend::Backend;
use crate::catalog::Catalog;
use crate::certificate::CertificateFiles;
use crate::client_address::{self, FORWARDED_FOR};
use crate::cluster::{Cluster, Status};
use crate::config::{Api, Config};
use crate::console::{self, Asset};
use crate::floating::{Candidate, Eligibility, Serve, SharedStatus};
use crate::forward::{Forwarder, unavailable};
use crate::merge::merge;
use crate::routes::{DEFAULT_BACKEND, SERVICE_PREFIX};
use crate::session::{self, AEGIS, Session};
use crate::tls::{PublicCertificate, server_config};

/// An error that prevents the proxy from starting.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The `[api]` table is inconsistent.
    #[error("invalid [api] table: {0}")]
    Config(&'static str),
    /// The cluster certificate cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The certificate does not have the proxy's identity. Services treat only that identity as anonymous, so
    /// with any other they would grant the certificate's permissions to every forwarded request.
    #[error("the certificate has the identity `{0}`; the API proxy needs one for `{PROXY_IDENTITY}`")]
    Identity(String),
    /// The port is in use.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// A Chainfire endpoint is invalid.
    #[error(transparent)]
    Chainfire(#[from] chainfire_client::Error),
}

struct Proxy {
    api: Api,
    identity: Identity,
    /// The operator's own certificate for the cluster's public name.
    public_certificate: Option<Arc<PublicCertificate>>,
    backends: Vec<Backend>,
    console: &'static [Asset],
    /// The services' OpenAPI documents, from which the routes are learned.
    catalog: Catalog,
    cluster: Cluster,
    /// `None` if the cluster has no floating address.
    floating_address: Option<SharedStatus>,
    forwarder: Forwarder,
    health: Health,
    /// Counts forwarded requests by the labels `service` and `code`.
    requests: Family<[(&'static str, String); 2], Counter>,
}

/// Where a request is forwarded to.
struct Destination<'a> {
    /// The index in `Proxy::backends`.
    index: usize,
    /// Set if no known route matches the path exactly while this service's OpenAPI document has not been
    /// fetched yet. The path may then belong to this service.
    missing_service: Option<&'a str>,
}

type ProxyState = State<Arc<Proxy>>;

/// Starts the proxy in the task group and returns once it is listening.
///
/// An unusable public certificate is not an error. It only makes the proxy report itself as not ready, so
/// that clients can still reach the node by its address.
pub fn run(config: Config, tasks: Tasks) -> RoleFuture<ServerError> {
    run_with_console(config, tasks, &[])
}

/// Like [`run`], but also serves `console` as the web console.
pub fn run_with_console(config: Config, tasks: Tasks, console: &'static [Asset]) -> RoleFuture<ServerError> {
    Box::pin(async move {
        let identity = Identity::load(&config.tls)?;
        let api = config.api;
        if identity.local_identity().path != PROXY_IDENTITY {
            return Err(ServerError::Identity(identity.local_identity().path));
        }
        if api.backends.is_empty() {
            return Err(ServerError::Config("`backends` is empty"));
        }

        let public_certificate = load_public_certificate(&api)?;
        let tls = server_config(identity.clone(), public_certificate.clone()).map_err(TlsError::Setup)?;
        let listener = Listener::bind_with(api.listen, config.service.address).await?;
        let new_backend = |config| Backend::new(config, &identity, &tasks);
        let backends = api.backends.iter().map(new_backend).collect();
        let chainfire = match &config.chainfire_client {
            Some(client_config) => Some(chainfire_client::Client::connect(
                client_config,
                Some(identity.clone()),
            )?),
            None => None,
        };
        let proxy = Arc::new(Proxy {
            backends,
            catalog: Catalog::default(),
            cluster: Cluster::new(chainfire.clone()),
            floating_address: api.public_address.map(SharedStatus::new),
            forwarder: Forwarder::new(&tasks),
            health: Health::new(&config.service.name),
            requests: Family::default(),
            identity: identity.clone(),
            console,
            public_certificate,
            api,
        });
        proxy.health.register(|registry| {
            let help = "Forwarded requests by service and HTTP status";
            registry.register("api_requests", help, proxy.requests.clone());
        });

        if let Some(status) = proxy.floating_address.clone() {
            let (Some(own_address), Some(chainfire)) = (config.service.address, chainfire) else {
                return Err(ServerError::Config(
                    "`public_address` needs `service.address` and `[chainfire_client]`",
                ));
            };
            // A listener on all addresses covers the floating one too.
            let needs_listener = !proxy.api.listen.ip().is_unspecified();
            let candidate = Candidate {
                floating: SocketAddr::new(status.get().address, proxy.api.listen.port()),
                own_address,
                chainfire,
                status,
                serve: needs_listener.then(|| serve_later(&proxy, tls.clone(), &tasks)),
            };
            spawn_candidate(&proxy, candidate, &tasks);
        }

        let router = router(&proxy);
        let options = ServeOptions::tls(identity, ClientAuth::Optional);
        let stop = tasks.clone();
        tasks.spawn("port", Kind::Critical, async move {
            serve(listener.with_tls_config(tls), router, options, stop).await?;
            proxy.backends.iter().for_each(Backend::close_pool);
            Ok(())
        });
        Ok(())
    })
}

/// Returns a function that serves the API on a further listener.
fn serve_later(proxy: &Arc<Proxy>, tls: Arc<rustls::ServerConfig>, tasks: &Tasks) -> Serve {
    let router = router(proxy);
    let options = ServeOptions::tls(proxy.identity.clone(), ClientAuth::Optional);
    let tasks = tasks.clone();
    Box::new(move |listener: Listener| {
        let serving = serve(listener.with_tls_config(tls), router, options, tasks.clone());
        tasks.spawn("floating-port", Kind::Critical, async move { Ok(serving.await?) });
    })
}

fn spawn_candidate(proxy: &Arc<Proxy>, candidate: Candidate, tasks: &Tasks) {
    // A restore drill is a trial copy of the cluster, and must not take the original's address.
    if proxy.identity.is_drill() {
        return;
    }
    let proxy = proxy.clone();
    let eligibility = Eligibility {
        floating: candidate.floating,
        own_address: candidate.own_address,
        identity: proxy.identity.clone(),
        readiness: Box::new(move || {
            let proxy = proxy.clone();
            Box::pin(async move { proxy.status().await })
        }),
    };
    let stop = tasks.clone();
    tasks.spawn("floating-address", Kind::Background, async move {
        candidate.run(eligibility, stop).await;
        Ok(())
    });
}

fn router(proxy: &Arc<Proxy>) -> Router {
    Router::new()
        .route("/.well-known/hearth", get(discovery))
        .route("/openapi.json", get(openapi))
        .route("/healthz", get(livez))
        .route("/livez", get(livez))
        .route("/health", get(readyz))
        .route("/readyz", get(readyz))
        .route("/metrics", get(metrics))
        .route("/version", get(version))
        .merge(crate::downloads::router(proxy.api.downloads_dir.clone()))
        .fallback(dispatch)
        .with_state(proxy.clone())
}

/// Loads the operator's certificate, if one is configured.
fn load_public_certificate(api: &Api) -> Result<Option<Arc<PublicCertificate>>, ServerError> {
    let Some(certificate) = &api.certificate else {
        if api.key.is_some() {
            return Err(ServerError::Config("`key` is set without `certificate`"));
        }
        return Ok(None);
    };
    let files = CertificateFiles {
        certificate: certificate.clone(),
        // By default, the key is in the certificate's file.
        key: api.key.as_ref().unwrap_or(certificate).clone(),
        name: api.public_name.clone(),
    };
    Ok(Some(Arc::new(PublicCertificate::new(files))))
}

async fn livez() -> &'static str {
    "ok\n"
}

async fn version() -> Json<Value> {
    Json(json!({ "service": "api", "version": hearth_service::version() }))
}

async fn readyz(State(proxy): ProxyState) -> Response {
    let status = proxy.status().await;
    if status.problems.is_empty() {
        return "ok\n".into_response();
    }
    let headers = [(hearth_service::health::WAITING_FOR, status.waiting_for.join(","))];
    let body = format!("not ready: {}\n", status.problems.join("; "));
    (StatusCode::SERVICE_UNAVAILABLE, headers, body).into_response()
}

/// Serves metrics to collectors on this node only, because the port may be exposed to the internet.
async fn metrics(
    State(proxy): ProxyState,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    headers: HeaderMap,
) -> Response {
    // A reverse proxy on this host also connects from loopback, but sets `X-Forwarded-For`.
    if !peer.ip().to_canonical().is_loopback() || headers.contains_key(FORWARDED_FOR) {
        return no_metrics().into_response();
    }
    let content_type = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    ([(header::CONTENT_TYPE, content_type)], proxy.health.metrics()).into_response()
}

fn no_metrics() -> ApiError {
    ApiError::new(
        ErrorKind::NotFound,
        "metrics are not served at the cluster's address",
    )
    .hint("scrape each service's own port, or use `hearth metrics`")
}

/// Tells a client the cluster's URL, CA certificate, services and control-plane nodes.
async fn discovery(State(proxy): ProxyState) -> Result<Json<Value>, ApiError> {
    let status = proxy.status().await;
    let port = proxy.api.listen.port();
    let ca = tokio::fs::read_to_string(&proxy.identity.files().ca)
        .await
        .map_err(|error| ApiError::internal("reading the CA certificate", error))?;
    let services: Vec<_> = proxy.backends.iter().map(|backend| &backend.name).collect();
    let mut body = json!({
        "ready": status.problems.is_empty(),
        "services": services,
        "ca": ca,
    });
    let default_url = proxy
        .api
        .public_name
        .as_ref()
        .map(|name| format!("https://{name}:{port}"));
    if let Some(url) = proxy.api.public_url.clone().or(default_url) {
        body["url"] = url.into();
    }
    if let Some(floating) = &proxy.floating_address {
        body["floating_address"] = json!(floating.get());
    }
    if let Some(nodes) = status.nodes {
        let url = |ip| format!("https://{}", SocketAddr::new(ip, port));
        body["nodes"] = nodes.into_iter().map(url).collect();
    }
    Ok(Json(body))
}

/// Serves the merged OpenAPI document. Fails while any service's document is missing, because a client
/// generated from the rest would silently lack that service.
async fn openapi(State(proxy): ProxyState) -> Result<Json<Value>, ApiError> {
    let snapshot = proxy.catalog.refresh_if_stale(&proxy.backends).await;
    let mut documents = vec![];
    for (index, backend) in proxy.backends.iter().enumerate() {
        let document = snapshot
            .document(index)
            .ok_or_else(|| unavailable(&backend.name))?;
        documents.push((backend.name.as_str(), document));
    }
    Ok(Json(merge(&documents)))
}

/// Handles every request without a route of its own: serves a console file, or forwards the request to a
/// service.
async fn dispatch(
    State(proxy): ProxyState,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    request: Request,
) -> Result<Response, ApiError> {
    if let Some(file) = console::serve(
        proxy.console,
        request.method(),
        request.uri().path(),
        request.headers(),
    ) {
        return Ok(file);
    }

    // Neither gRPC nor a request without a path, such as `OPTIONS *`, is forwarded.
    let content_type = request.headers().get(header::CONTENT_TYPE);
    let is_grpc = content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"));
    let target = request
        .uri()
        .path_and_query()
        .map_or("", |target| target.as_str());
    if is_grpc || !target.starts_with('/') {
        return Ok(StatusCode::NOT_FOUND.into_response());
    }
    let client = client_address::resolve(peer.ip(), request.headers(), &proxy.api.trusted_proxies)?;

    // `/services/NAME/PATH` goes to `/PATH` on the backend `NAME`. Other paths use the documented routes.
    let (destination, target) = match target.strip_prefix(SERVICE_PREFIX) {
        Some(rest) => {
            let name_end = rest.find('/').unwrap_or(rest.len());
            let (name, target) = rest.split_at(name_end);
            let destination = Destination {
                index: proxy.backend_index(name)?,
                missing_service: None,
            };
            (destination, target)
        }
        None => (proxy.route(request.uri().path()).await?, target),
    };
    let Destination {
        index,
        missing_service,
    } = destination;
    let (Some(backend), Ok(target)) = (proxy.backends.get(index), target.parse::<Uri>()) else {
        return Ok(StatusCode::NOT_FOUND.into_response());
    };

    // Two of a service's own paths are not forwarded.
    match target.path() {
        "/metrics" => return Err(no_metrics()),
        "/openapi.json" => return proxy.service_document(index, &backend.name).await,
        _ => {}
    }

    let response = proxy.forward(backend, target, client, request).await;
    let response = response.unwrap_or_else(IntoResponse::into_response);
    let labels = [
        ("service", backend.name.clone()),
        ("code", response.status().as_str().to_owned()),
    ];
    proxy.requests.get_or_create(&labels).inc();
    // A 404 is not conclusive if the path may belong to a service whose routes are still unknown.
    match missing_service {
        Some(service) if response.status() == StatusCode::NOT_FOUND => Err(unavailable(service)),
        _ => Ok(response),
    }
}

impl Proxy {
    /// Forwards a request, first exchanging its browser session, if any, for an access token.
    async fn forward(
        &self,
        backend: &Backend,
        target: Uri,
        client: IpAddr,
        request: Request,
    ) -> Result<Response, ApiError> {
        let aegis = self.backends.iter().find(|backend| backend.name == AEGIS);
        let session = Session::from_request(&request, target.path(), self.api.public_url.as_deref())?;
        let (Some(aegis), Some(session)) = (aegis, session) else {
            return self.forwarder.forward(backend, target, client, request).await;
        };
        let send = |mut request: Request| {
            let session = session.clone();
            let target = target.clone();
            async move {
                let method = request.method().clone();
                let headers = request.headers_mut();
                session
                    .authenticate(aegis, &backend.name, &method, target.path(), client, headers)
                    .await?;
                self.forwarder.forward(backend, target, client, request).await
            }
        };

        // The signing key may be replaced between the exchange and the service's check, and the console takes
        // a 401 for the end of its session. So a read gets a second token. Bodies are not kept for that.
        let (head, body) = request.into_parts();
        let is_repeatable = head.method.is_safe() && !head.headers.contains_key(header::CONTENT_LENGTH);
        let head_copy = is_repeatable.then(|| head.clone());
        let mut response = send(Request::from_parts(head, body)).await?;
        if response.status() == StatusCode::UNAUTHORIZED
            && let Some(head) = head_copy
        {
            response = send(Request::from_parts(head, Body::empty())).await?;
        }
        session::add_security_headers(&mut response);
        Ok(response)
    }

    async fn status(&self) -> Status {
        let mut status = self.cluster.status(&self.backends).await;
        if let Some(certificate) = &self.public_certificate
            && let Some(problem) = certificate.problem()
        {
            status.problems.push(problem);
        }
        status
    }

    fn backend_name(&self, backend: usize) -> &str {
        self.backends.get(backend).map_or("", |backend| &backend.name)
    }

    fn backend_index(&self, name: &str) -> Result<usize, ApiError> {
        let index = self.backends.iter().position(|backend| backend.name == name);
        index.ok_or_else(|| {
            ApiError::new(
                ErrorKind::NotFound,
                format!("this node has no service `{name:.60}`"),
            )
            .hint("`/.well-known/hearth` lists its services")
        })
    }

    /// Chooses the backend for `path` from the services' documents.
    async fn route(&self, path: &str) -> Result<Destination<'_>, ApiError> {
        let mut snapshot = self.catalog.current();
        // Documents are fetched on demand, so refresh them unless the cached ones settle the route.
        if snapshot.document(DEFAULT_BACKEND).is_none() || !snapshot.routes.find(path).exact {
            snapshot = self.catalog.refresh_if_stale(&self.backends).await;
        }
        // The default backend wins paths that several services have, so no route is certain without its
        // document.
        if snapshot.document(DEFAULT_BACKEND).is_none() {
            return Err(unavailable(self.backend_name(DEFAULT_BACKEND)));
        }
        let route_match = snapshot.routes.find(path);
        let missing_backend = if route_match.exact {
            None
        } else {
            snapshot.first_missing()
        };
        Ok(Destination {
            index: route_match.backend,
            missing_service: missing_backend.map(|index| self.backend_name(index)),
        })
    }

    /// Serves one service's OpenAPI document, with the base URL at which the proxy offers that service.
    async fn service_document(&self, index: usize, name: &str) -> Result<Response, ApiError> {
        let snapshot = self.catalog.refresh_if_stale(&self.backends).await;
        let mut document = snapshot.document(index).ok_or_else(|| unavailable(name))?.clone();
        document["servers"] = json!([{ "url": format!("{SERVICE_PREFIX}{name}") }]);
        Ok(Json(document).into_response())
    }
}
