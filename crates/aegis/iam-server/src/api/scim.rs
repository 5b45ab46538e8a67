//! SCIM 2.0 over HTTP (RFC 7644 section 3). SCIM has its own discovery endpoints, so its routes are not in
//! the OpenAPI document.

use axum::Router;
use axum::body::Body;
use axum::http::{HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::any;
use hearth_api::Path;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::chain;
use iam_app::Aegis;
use iam_app::scim::{Kind, ScimProvider, ScimType, Write, parse_body, parse_query};
use iam_client::OpContext;
use serde_json::{Value, json};

use super::upload;

const MAX_BODY_BYTES: usize = 1 << 20;
/// Enough for a group with all its members.
pub(super) const MAX_GROUP_BODY_BYTES: usize = 16 << 20;
const CONTENT_TYPE: HeaderValue = HeaderValue::from_static("application/scim+json");

pub(super) fn router() -> Router<Aegis> {
    Router::new().route("/scim/v2/{*path}", any(serve))
}

fn respond(status: StatusCode, body: &Value) -> Response {
    (status, [(header::CONTENT_TYPE, CONTENT_TYPE)], body.to_string()).into_response()
}

fn respond_ok(body: Value) -> Response {
    respond(StatusCode::OK, &body)
}

fn error_body(status: StatusCode, scim_type: Option<String>, detail: &str) -> Value {
    let mut body = json!({
        "schemas": ["urn:ietf:params:scim:api:messages:2.0:Error"],
        "status": status.as_str(),
        "detail": detail
    });
    if let Some(scim_type) = scim_type {
        body["scimType"] = scim_type.into();
    }
    body
}

/// Returns the `scimType` that classifies `error`, if SCIM has one for its kind.
fn scim_type_of(error: &ApiError) -> Option<String> {
    match error.kind {
        ErrorKind::InvalidArgument => {
            // The application can name a more precise type by attaching it as the error's source.
            let attached_type = error
                .source
                .as_ref()
                .and_then(|source| source.downcast_ref::<ScimType>());
            Some(attached_type.unwrap_or(&ScimType::InvalidValue).to_string())
        }
        ErrorKind::AlreadyExists => Some("uniqueness".to_owned()),
        ErrorKind::FailedPrecondition => Some(ScimType::Mutability.to_string()),
        _ => None,
    }
}

/// Builds an error response with a SCIM error body (section 3.12). Its status and headers are those that the
/// rest of the API sends for `error`.
fn error_response(mut error: ApiError) -> Response {
    let scim_type = scim_type_of(&error);
    // A failed precondition is normally sent as 412. SCIM reserves that for `If-Match`, so send 400 instead.
    if error.kind == ErrorKind::FailedPrecondition {
        error.kind = ErrorKind::InvalidArgument;
    }

    // Build the ordinary error response, and replace its body.
    let detail = error.to_string();
    let (mut parts, _) = error.into_response().into_parts();
    // That response carries the error in its extensions. The server's middleware would log the error and
    // replace the SCIM body with the ordinary one, so take the error out and log it here.
    if let Some(error) = parts.extensions.remove::<ApiError>()
        && parts.status.is_server_error()
    {
        tracing::warn!(error = %chain(&error), "a SCIM request failed");
    }
    parts.headers.insert(header::CONTENT_TYPE, CONTENT_TYPE);
    parts.headers.remove(header::CONTENT_LENGTH);
    let body = error_body(parts.status, scim_type, &detail);
    Response::from_parts(parts, body.to_string().into())
}

fn method_not_allowed() -> Response {
    let status = StatusCode::METHOD_NOT_ALLOWED;
    respond(
        status,
        &error_body(status, None, "this endpoint does not support the method"),
    )
}

/// Handles every SCIM request. The extractors' errors are taken as arguments, so that they also get a SCIM
/// error body.
async fn serve(
    aegis: Aegis,
    context: Result<OpContext, ApiError>,
    path: Result<Path<String>, ApiError>,
    method: Method,
    uri: Uri,
    body: Body,
) -> Response {
    let response = async {
        let context = context?;
        let Path(path) = path?;
        let query = parse_query(uri.query().unwrap_or_default());
        route(ScimProvider::new(&aegis), &context, &path, &method, &query, body).await
    };
    response.await.unwrap_or_else(error_response)
}

/// A request body that has not been read yet, with its size limit.
struct UnreadBody {
    body: Body,
    max_bytes: usize,
}

impl UnreadBody {
    async fn read_json(self) -> Result<Value, ApiError> {
        let bytes = upload::read(self.body, self.max_bytes).await?;
        parse_body(&bytes)
    }
}

/// Only a caller who may update groups can make the server buffer a large body.
fn max_body_bytes(context: &OpContext, endpoint: &str, method: &Method) -> usize {
    let allows_large_body = endpoint == "Groups"
        && method != Method::GET
        && context
            .check("iam.group.update", &iam_client::ResourceRef::Root)
            .is_ok();
    if allows_large_body {
        MAX_GROUP_BODY_BYTES
    } else {
        MAX_BODY_BYTES
    }
}

/// A request for `/scim/v2/ENDPOINT` or `/scim/v2/ENDPOINT/ID`.
struct ScimRequest<'a> {
    method: &'a Method,
    endpoint: &'a str,
    id: Option<&'a str>,
    query: &'a Value,
    body: UnreadBody,
}

/// Dispatches a request by its endpoint. `path` is `ENDPOINT` or `ENDPOINT/ID`.
async fn route(
    scim: ScimProvider<'_>,
    context: &OpContext,
    path: &str,
    method: &Method,
    query: &Value,
    body: Body,
) -> Result<Response, ApiError> {
    let path = path.trim_end_matches('/');
    let (endpoint, id) = match path.split_once('/') {
        Some((endpoint, id)) => (endpoint, Some(id)),
        None => (path, None),
    };
    let max_bytes = max_body_bytes(context, endpoint, method);
    let body = UnreadBody { body, max_bytes };
    let request = ScimRequest {
        method,
        endpoint,
        id,
        query,
        body,
    };

    match endpoint {
        "Users" => serve_resources(scim, context, Kind::User, request).await,
        "Groups" => serve_resources(scim, context, Kind::Group, request).await,
        ".search" if method == Method::POST && id.is_none() => {
            let search = request.body.read_json().await?;
            let results = scim.search(context, &[Kind::User, Kind::Group], &search).await?;
            Ok(respond_ok(results))
        }
        "Bulk" | "Me" => Err(ApiError::new(
            ErrorKind::Unimplemented,
            format!("/{endpoint} is not supported"),
        )),
        _ => {
            let Some(document) = scim.discovery(endpoint, id) else {
                return Err(ApiError::new(ErrorKind::NotFound, "no such SCIM endpoint"));
            };
            if method != Method::GET {
                return Ok(method_not_allowed());
            }
            Ok(respond_ok(document))
        }
    }
}

/// Dispatches a request for users or groups by its method.
async fn serve_resources(
    scim: ScimProvider<'_>,
    context: &OpContext,
    kind: Kind,
    request: ScimRequest<'_>,
) -> Result<Response, ApiError> {
    let ScimRequest {
        method,
        endpoint,
        id,
        query,
        body,
    } = request;
    match (method.as_str(), id) {
        ("GET", None) => scim.search(context, &[kind], query).await.map(respond_ok),
        ("GET", Some(id)) => scim.get(context, kind, id, query).await.map(respond_ok),
        ("POST", Some(".search")) => {
            let search = body.read_json().await?;
            scim.search(context, &[kind], &search).await.map(respond_ok)
        }
        ("POST", None) => {
            let input = body.read_json().await?;
            let resource = scim.write(context, kind, Write::Create, &input, query).await?;
            let new_id = resource["id"].as_str().unwrap_or_default();
            let location = format!("{}/{endpoint}/{new_id}", scim.base_url());
            let response = respond(StatusCode::CREATED, &resource);
            Ok(([(header::LOCATION, location)], response).into_response())
        }
        ("PUT", Some(id)) => {
            let input = body.read_json().await?;
            let resource = scim
                .write(context, kind, Write::Replace(id), &input, query)
                .await?;
            Ok(respond_ok(resource))
        }
        ("PATCH", Some(id)) => {
            let input = body.read_json().await?;
            let resource = scim.write(context, kind, Write::Patch(id), &input, query).await?;
            Ok(respond_ok(resource))
        }
        ("DELETE", Some(id)) => {
            scim.delete(context, kind, id).await?;
            Ok(StatusCode::NO_CONTENT.into_response())
        }
        _ => Ok(method_not_allowed()),
    }
}
