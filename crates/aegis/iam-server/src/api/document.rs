//! Completes the OpenAPI document with what cannot be derived from the handlers.
//!
//! Most routes follow the conventions of the crate `hearth-api`, which also documents their errors with the
//! common error body. The routes in [`PROTOCOLS`] follow an external protocol instead, such as OAuth or HTML
//! forms, so their errors are documented here.

use hearth_api::labels;
use iam_app::http::{authzen, oauth};
use serde_json::{Map, Value, json};

/// How the routes of an external protocol report errors.
#[derive(Clone, Copy)]
pub(super) enum ErrorFormat {
    /// RFC 6749 section 5.2.
    OAuth,
    /// An HTML page. A malformed URL or an internal failure gets the common error body instead.
    Page,
    /// The common error body.
    Common,
}

/// Path prefixes of external protocols, with their error formats. The first match applies.
pub(super) const PROTOCOLS: [(&str, ErrorFormat); 15] = [
    ("/oauth2/authorize", ErrorFormat::Page),
    ("/oauth2/logout", ErrorFormat::Page),
    ("/oauth2/userinfo", ErrorFormat::Common),
    ("/oauth2/", ErrorFormat::OAuth),
    ("/.well-known/", ErrorFormat::Common),
    ("/jwks.json", ErrorFormat::Common),
    ("/access/", ErrorFormat::Common),
    ("/account", ErrorFormat::Page),
    ("/consent", ErrorFormat::Page),
    ("/device", ErrorFormat::Page),
    ("/federation/", ErrorFormat::Page),
    ("/passkey", ErrorFormat::Page),
    ("/second-factor", ErrorFormat::Page),
    ("/sign-in", ErrorFormat::Page),
    ("/sign-out", ErrorFormat::Page),
];

/// Adds what cannot be derived from the handlers: the mutual TLS scheme, the `Condition` schema, the schemas
/// of the discovery documents and the error responses of protocol routes.
pub(super) fn complete(document: &mut Value) {
    document["components"]["securitySchemes"]["certificate"] = json!({
        "type": "mutualTLS",
        "description": "A certificate from the cluster's CA. Accepted only on Aegis's own port.",
    });

    // Client generators need one named type for conditions, so move the inline copies into one schema. Each
    // copy also allows null, which the named schema must not.
    let mut condition = Value::Null;
    extract_condition(document, &mut condition);
    condition["type"] = "object".into();
    document["components"]["schemas"]["Condition"] = condition;

    let labeled = [
        "NewProject",
        "NewServiceAccount",
        "ProjectView",
        "ServiceAccountView",
    ];
    labels::add_to_schemas(document, &labeled);
    // The schema of a page has its own copy of its items' schema.
    let schemas = &mut document["components"]["schemas"];
    for item in ["ProjectView", "ServiceAccountView"] {
        let labels = schemas[item]["properties"]["labels"].clone();
        schemas[format!("Page_{item}")]["properties"]["items"]["items"]["properties"]["labels"] = labels;
    }
    labels::add_patch_to_schema(document, "ProjectMove");
    add_discovery_schemas(document);
    add_protocol_errors(document);
}

/// Adds the schemas of the discovery documents, which are inferred from samples. Only the shape of a sample
/// matters, so its key and its issuer URL are empty.
fn add_discovery_schemas(document: &mut Value) {
    let jwk = iam_authn::token::PublicKey {
        kid: String::new(),
        x: String::new(),
        y: String::new(),
    };
    for (path, sample) in [
        ("/.well-known/openid-configuration", oauth::server_metadata("")),
        (
            "/.well-known/oauth-authorization-server",
            oauth::server_metadata(""),
        ),
        ("/.well-known/authzen-configuration", authzen::metadata("")),
        ("/jwks.json", json!({"keys": [jwk.to_jwk()]})),
    ] {
        let response = &mut document["paths"][path]["get"]["responses"]["200"];
        response["content"]["application/json"]["schema"] = schema_of(&sample);
    }

    // The sample key is an EC key. An RSA key has `n` and `e` in place of the coordinates, so only the
    // members that both kinds have are required.
    let response = &mut document["paths"]["/jwks.json"]["get"]["responses"]["200"];
    let key = &mut response["content"]["application/json"]["schema"]["properties"]["keys"]["items"];
    key["required"] = json!(["alg", "kid", "kty", "use"]);
    for member in ["n", "e"] {
        key["properties"][member] = json!({"type": "string"});
    }
}

fn add_protocol_errors(document: &mut Value) {
    for (path, methods) in entries(&mut document["paths"]) {
        let protocol = PROTOCOLS.iter().find(|(prefix, _)| path.starts_with(prefix));
        let Some(&(_, error_format)) = protocol else {
            continue;
        };
        for (_, operation) in entries(methods) {
            add_errors(&mut operation["responses"], error_format);
        }
    }
}

/// Searches `value` recursively, and replaces each inline copy of the condition schema with a nullable
/// reference. The copies are identical; the last one is left in `condition`.
fn extract_condition(value: &mut Value, condition: &mut Value) {
    // A condition is recognised by its field `not_tags`.
    if value.pointer("/properties/not_tags").is_some() {
        let reference = json!({"oneOf": [{"type": "null"}, {"$ref": "#/components/schemas/Condition"}]});
        *condition = std::mem::replace(value, reference);
    } else if let Value::Array(items) = value {
        for item in items {
            extract_condition(item, condition);
        }
    } else {
        for (_, inner) in entries(value) {
            extract_condition(inner, condition);
        }
    }
}

/// Iterates over the members of a JSON object. Any other value has none.
fn entries(object: &mut Value) -> impl Iterator<Item = (&String, &mut Value)> {
    object.as_object_mut().into_iter().flatten()
}

/// Adds the responses `4XX` and `5XX` to an operation, and the body schemas to its errors and HTML pages.
fn add_errors(responses: &mut Value, error_format: ErrorFormat) {
    let json_error_schema = match error_format {
        ErrorFormat::OAuth => "#/components/schemas/OAuthError",
        ErrorFormat::Page | ErrorFormat::Common => "#/components/schemas/ErrorBody",
    };
    responses["4XX"]["description"] = "Client error".into();
    responses["5XX"]["description"] = "Server error".into();
    for (status, response) in entries(responses) {
        let is_error = status.starts_with(['4', '5']);
        if is_error {
            response["content"]["application/json"]["schema"]["$ref"] = json_error_schema.into();
        }

        let is_error_page = is_error && matches!(error_format, ErrorFormat::Page);
        let is_declared_as_html = response
            .get("content")
            .is_some_and(|content| content.get("text/html").is_some());
        if is_error_page || is_declared_as_html {
            response["content"]["text/html"] = json!({"schema": {"type": "string"}});
        }
    }
}

/// Infers a JSON schema from a sample that consists of objects, arrays, booleans and strings.
fn schema_of(sample: &Value) -> Value {
    match sample {
        Value::Object(fields) => {
            let properties: Map<_, _> = fields
                .iter()
                .map(|(name, value)| (name.clone(), schema_of(value)))
                .collect();
            let required: Vec<_> = fields.keys().collect();
            json!({"type": "object", "required": required, "properties": properties})
        }
        Value::Array(items) => {
            let item_schema = items.first().map_or(json!({}), schema_of);
            json!({"type": "array", "items": item_schema})
        }
        Value::Bool(_) => json!({"type": "boolean"}),
        _ => json!({"type": "string"}),
    }
}
