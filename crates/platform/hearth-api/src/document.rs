//! Completes a service's OpenAPI document with the shared conventions, and derives the middleware's route
//! table from it.

use axum::http::{Method, StatusCode};
use hearth_types::{ErrorKind, ErrorReason};
use serde_json::{Value, json};

use crate::derived::{self, DerivedField};
use crate::idempotency::{KEY_PATTERN, MAX_KEY_LENGTH};
use crate::lists;
use crate::operation::{add_parameter, is_parameter, method_key};
use crate::references::{self, Kind, PROJECT, ReferencePlan};
use crate::routes::{Precondition, Route, Routes};
use crate::rules::RuleOverrides;
use crate::schema::escape;

const JSON: &str = "application/json";
const METHODS: [Method; 6] = [
    Method::GET,
    Method::HEAD,
    Method::POST,
    Method::PUT,
    Method::PATCH,
    Method::DELETE,
];

/// The settings that a service has made through the [`crate::Api`] builder.
#[derive(Debug, Default)]
pub(crate) struct Conventions {
    /// Path prefixes that need no bearer token.
    pub(crate) public: Vec<&'static str>,
    /// Path prefixes that follow a foreign protocol, such as OAuth or the PowerDNS API.
    pub(crate) protocols: Vec<&'static str>,
    /// Path prefixes whose responses get no derived fields.
    pub(crate) verbatim: Vec<&'static str>,
    pub(crate) derived: Vec<DerivedField>,
    /// The service's kinds of resources that have IDs, apart from projects.
    pub(crate) kinds: &'static [Kind],
    /// The IDs of the operations whose handlers resolve IDs themselves.
    pub(crate) unresolved: &'static [&'static str],
    pub(crate) overrides: RuleOverrides,
}

/// Converts utoipa's document to JSON and fills in its `info` section.
pub(crate) fn initial_document(title: &str, description: &str, openapi: &utoipa::openapi::OpenApi) -> Value {
    let mut document = json!(openapi);
    document["info"] = json!({
        "title": title,
        "description": description,
        "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        "version": hearth_service::VERSION,
    });
    document
}

/// Returns the path and method of every operation.
pub(crate) fn operations(document: &Value) -> Vec<(String, Method)> {
    let mut operations = Vec::new();
    for (path, item) in document["paths"].as_object().into_iter().flatten() {
        for method in METHODS {
            if item.get(method_key(&method)).is_some() {
                operations.push((path.clone(), method));
            }
        }
    }
    operations
}

/// Adds the shared components, parameters and responses to `document`, and returns the route table.
pub(crate) fn finish(document: &mut Value, conventions: &Conventions) -> Routes {
    add_components(&mut document["components"]);
    document["security"] = json!([{"bearer": []}]);
    let operations = operations(document).into_iter();
    Routes::new(
        operations
            .map(|(path, method)| finish_operation(document, path, method, conventions))
            .collect(),
    )
}

/// Applies the conventions to one operation in `document`, and returns its entry for the route table.
fn finish_operation(document: &mut Value, path: String, method: Method, conventions: &Conventions) -> Route {
    let has_prefix_in = |prefixes: &[&str]| prefixes.iter().any(|prefix| path.starts_with(prefix));
    let is_public = has_prefix_in(&conventions.public);
    let is_foreign_protocol = has_prefix_in(&conventions.protocols);
    let resource_precondition = precondition_for(&document["paths"], &path);
    // A POST creates a resource if its path is a collection, that is, if a path `PATH/{id}` exists too.
    let member_prefix = format!("{path}/{{");
    let mut paths = document["paths"].as_object().into_iter().flatten();
    let is_create = method == Method::POST && paths.any(|(other, _)| other.starts_with(&member_prefix));

    let operation = &mut document["paths"][&path][method_key(&method)];
    normalize_descriptions(operation);
    if is_public && operation.get("security").is_none() {
        operation["security"] = json!([]);
    }

    // The middleware handles these two headers for a mutation by an authenticated caller, unless the
    // operation declares them itself.
    let is_managed_mutation = !method.is_safe() && !is_public && !is_foreign_protocol;
    let accepts_idempotency_key = is_managed_mutation && !declares_parameter(operation, "Idempotency-Key");
    let precondition = if is_managed_mutation && !declares_parameter(operation, "If-Match") {
        resource_precondition
    } else {
        // The middleware ignores `If-Match`.
        Precondition::Handler
    };
    if accepts_idempotency_key {
        add_parameter(operation, idempotency_key_parameter());
    }
    // The middleware evaluates `If-Match` for a POST too, but the document does not list the header there.
    if matches!(precondition, Precondition::Resource(_)) && method != Method::POST {
        add_parameter(operation, if_match_parameter());
    }

    // In a JSON pointer, `~1` stands for `/`.
    let is_upload = operation
        .pointer("/requestBody/content/application~1octet-stream")
        .is_some();
    let rules = conventions.overrides.apply(operation, &method, &path, is_upload);

    // Plan the response fields that are computed from others, such as RFC 3339 timestamps.
    let mut derived = Vec::new();
    if !is_foreign_protocol {
        let statuses = finish_responses(&mut operation["responses"], &method);
        if !has_prefix_in(&conventions.verbatim) {
            for status in statuses {
                let pointer = response_schema_pointer(&path, &method, &status);
                derived.extend(derived::plan(document, &pointer, &conventions.derived));
            }
        }
    }

    // A list can also be filtered and sorted by its derived fields, so it is planned after them.
    let mut list = None;
    if method == Method::GET && !is_foreign_protocol {
        list = lists::plan(document, &path);
    }
    let mut references = ReferencePlan::default();
    if !is_foreign_protocol && !is_public && !conventions.unresolved.contains(&rules.operation_id.as_str()) {
        let kinds = [&[PROJECT], conventions.kinds].concat();
        references = references::plan(document, &path, &method, &kinds);
    }
    Route {
        method,
        template: path,
        is_foreign_protocol,
        is_public,
        is_create,
        rules,
        accepts_idempotency_key,
        is_upload,
        precondition,
        derived,
        list,
        references,
    }
}

fn response_schema_pointer(path: &str, method: &Method, status: &str) -> String {
    let path = escape(path);
    let method = method_key(method);
    let json = escape(JSON);
    format!("/paths/{path}/{method}/responses/{status}/content/{json}/schema")
}

/// Finds the resource whose ETag guards a mutation of `path`. That is `path` itself if it has a GET.
/// Otherwise trailing fixed segments, such as `/stop`, are removed until the rest has a GET. The result holds
/// the number of removed segments.
fn precondition_for(paths: &Value, mut path: &str) -> Precondition {
    let mut trailing_segments = 0;
    while paths[path].get("get").is_none() {
        match path.rsplit_once('/') {
            Some((parent, last)) if !is_parameter(last) => {
                path = parent;
                trailing_segments += 1;
            }
            _ => return Precondition::Unsupported,
        }
    }
    Precondition::Resource(trailing_segments)
}

/// Removes the full stop from the summary, which is a title, and fills in missing response descriptions,
/// which OpenAPI requires.
fn normalize_descriptions(operation: &mut Value) {
    if let Some(Value::String(summary)) = operation.get_mut("summary") {
        summary.truncate(summary.trim_end_matches('.').len());
    }
    for (status, response) in operation["responses"].as_object_mut().into_iter().flatten() {
        let has_description = response["description"]
            .as_str()
            .is_some_and(|text| !text.is_empty());
        if !has_description {
            let reason = status
                .parse::<StatusCode>()
                .ok()
                .and_then(|status| status.canonical_reason());
            response["description"] = reason.unwrap_or("Response").into();
        }
    }
}

/// Adds the error responses and the `ETag` header. Returns the 2xx statuses that have a JSON body.
fn finish_responses(responses: &mut Value, method: &Method) -> Vec<String> {
    responses["4XX"]["description"] = "Client error".into();
    responses["5XX"]["description"] = "Server error".into();
    let mut successes = Vec::new();
    for (status, response) in responses.as_object_mut().into_iter().flatten() {
        let has_content = response.get("content").is_some();
        let has_json = response
            .get("content")
            .is_some_and(|types| types.get(JSON).is_some());
        if status.starts_with(['4', '5']) && !has_content {
            response["content"][JSON]["schema"]["$ref"] = "#/components/schemas/ErrorBody".into();
        } else if status.starts_with('2') && has_json {
            successes.push(status.clone());
            if method == Method::GET {
                response["headers"]["ETag"] = json!({
                    "description": "The version of the resource, for `If-Match`.",
                    "schema": {"type": "string"},
                });
            }
        }
    }
    successes
}

fn declares_parameter(operation: &Value, header: &str) -> bool {
    let mut parameters = operation["parameters"].as_array().into_iter().flatten();
    parameters.any(|parameter| {
        parameter["name"]
            .as_str()
            .is_some_and(|name| name.eq_ignore_ascii_case(header))
    })
}

fn idempotency_key_parameter() -> Value {
    json!({
        "name": "Idempotency-Key",
        "in": "header",
        "description": "Makes the request safe to retry: for 24 hours, the same key and request return the first response.",
        "required": false,
        "schema": {"type": "string", "minLength": 1, "maxLength": MAX_KEY_LENGTH, "pattern": KEY_PATTERN},
    })
}

fn if_match_parameter() -> Value {
    json!({
        "name": "If-Match",
        "in": "header",
        "description": "The `ETag` of the resource. The request fails with 412 if the resource has changed.",
        "required": false,
        "schema": {"type": "string"},
    })
}

fn add_components(components: &mut Value) {
    components["securitySchemes"]["bearer"] = json!({
        "type": "http",
        "scheme": "bearer",
        "description": "An access token or an API key issued by Aegis.",
    });
    components["schemas"]["ErrorBody"] = json!({
        "type": "object",
        "description": "The body of every error response.",
        "required": ["error"],
        "properties": {"error": {"$ref": "#/components/schemas/ErrorDetail"}},
    });
    let kinds = ErrorKind::ALL.map(|kind| format!("`{kind}`")).join(", ");
    let reasons = ErrorReason::ALL.map(|reason| format!("`{}`", reason.as_str()));
    let reason = format!(
        "A code for programs: {}, or else the same as `kind`. Later releases add codes.",
        reasons.join(", ")
    );
    components["schemas"]["ErrorDetail"] = json!({
        "type": "object",
        "description": "What failed, why, and what to do next.",
        "required": ["kind", "message"],
        "properties": {
            "hint": {"type": ["string", "null"], "description": "What to do next."},
            "kind": {"type": "string", "description": format!("One of {kinds}.")},
            "message": {"type": "string", "description": "What failed and why."},
            "reason": {"type": "string", "description": reason},
            "request_id": {"type": ["string", "null"], "description": "The id of the request in the server's log."},
        },
    });
}
