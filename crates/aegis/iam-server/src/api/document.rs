//! Lists the routes that follow an external protocol, and completes the OpenAPI document where `hearth-api`
//! does not describe them.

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
    let mut condition = Value::Null;
    extract_condition(document, &mut condition);
    condition["type"] = "object".into();
    document["components"]["schemas"]["Condition"] = condition;

    add_discovery_schemas(document);
    add_protocol_errors(document);
}

/// Infers the schemas from sample documents. Only their shape matters, so the key and the issuer are empty.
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
    // The sample is an EC key; an RSA key has `n` and `e` in place of its coordinates.
    let response = &mut document["paths"]["/jwks.json"]["get"]["responses"]["200"];
    let key = &mut response["content"]["application/json"]["schema"]["properties"]["keys"]["items"];
    key["required"] = json!(["alg", "kid", "kty", "use"]);
    for member in ["n", "e"] {
        key["properties"][member] = json!({"type": "string"});
    }
}

fn add_protocol_errors(document: &mut Value) {
    for (path, methods) in entries(&mut document["paths"]) {
        if let Some((_, error_format)) = PROTOCOLS.iter().find(|(prefix, _)| path.starts_with(prefix)) {
            entries(methods)
                .for_each(|(_, operation)| add_errors(&mut operation["responses"], *error_format));
        }
    }
}

/// Replaces each inline copy of a condition's schema with a reference: client generators need one named type.
/// The schema itself is moved into `condition`.
fn extract_condition(value: &mut Value, condition: &mut Value) {
    // A condition is recognised by its field `not_tags`.
    if value.pointer("/properties/not_tags").is_some() {
        let reference = json!({"oneOf": [{"type": "null"}, {"$ref": "#/components/schemas/Condition"}]});
        *condition = std::mem::replace(value, reference);
    } else if let Value::Array(items) = value {
        items
            .iter_mut()
            .for_each(|item| extract_condition(item, condition));
    } else {
        entries(value).for_each(|(_, inner)| extract_condition(inner, condition));
    }
}

fn entries(object: &mut Value) -> impl Iterator<Item = (&String, &mut Value)> {
    object.as_object_mut().into_iter().flatten()
}

fn add_errors(responses: &mut Value, error_format: ErrorFormat) {
    let page = json!({"schema": {"type": "string"}});
    let body = match error_format {
        ErrorFormat::OAuth => "#/components/schemas/OAuthError",
        ErrorFormat::Page | ErrorFormat::Common => "#/components/schemas/ErrorBody",
    };
    responses["4XX"]["description"] = "Client error".into();
    responses["5XX"]["description"] = "Server error".into();
    for (status, response) in entries(responses) {
        let is_error = status.starts_with(['4', '5']);
        if is_error {
            response["content"]["application/json"]["schema"]["$ref"] = body.into();
        }
        let is_error_page = is_error && matches!(error_format, ErrorFormat::Page);
        // In a JSON pointer, `~1` stands for a slash.
        if is_error_page || response.pointer("/content/text~1html").is_some() {
            response["content"]["text/html"] = page.clone();
        }
    }
}

/// Infers a JSON schema from a sample that consists of objects, arrays, booleans and strings.
fn schema_of(sample: &Value) -> Value {
    match sample {
        Value::Object(fields) => {
            let schemas = fields
                .iter()
                .map(|(name, value)| (name.clone(), schema_of(value)));
            let required: Vec<_> = fields.keys().collect();
            json!({"type": "object", "required": required, "properties": schemas.collect::<Map<_, _>>()})
        }
        Value::Array(items) => json!({"type": "array", "items": items.first().map_or(json!({}), schema_of)}),
        Value::Bool(_) => json!({"type": "boolean"}),
        _ => json!({"type": "string"}),
    }
}
