//! The discovery documents that describe the supported subset of SCIM's core schema (RFC 7643 sections 5 to
//! 7).

use serde_json::{Value, json};

pub(super) const USER: &str = "urn:ietf:params:scim:schemas:core:2.0:User";
pub(super) const GROUP: &str = "urn:ietf:params:scim:schemas:core:2.0:Group";
/// Maximum number of resources in one response.
pub(super) const MAX_RESULTS: usize = 1000;

/// The attribute names whose canonical spelling is not all lower case.
const MIXED_CASE: [&str; 10] = [
    "lastModified",
    "userName",
    "displayName",
    "givenName",
    "familyName",
    "externalId",
    "resourceType",
    "Operations",
    "startIndex",
    "excludedAttributes",
];

/// Returns the canonical spelling of an attribute name. Names are case-insensitive (RFC 7643 section 2.1).
pub(super) fn canonical(name: &str) -> String {
    let known = MIXED_CASE
        .into_iter()
        .find(|known| known.eq_ignore_ascii_case(name));
    known.map_or_else(|| name.to_ascii_lowercase(), str::to_owned)
}

/// Gives every key its canonical spelling.
pub(super) fn canonicalize(value: Value) -> Value {
    match value {
        Value::Object(fields) => fields
            .into_iter()
            .map(|(name, value)| (canonical(&name), canonicalize(value)))
            .collect(),
        Value::Array(items) => items.into_iter().map(canonicalize).collect(),
        other => other,
    }
}

/// Describes an attribute that is optional, writable and single-valued, unless `characteristics` override
/// that.
fn attribute(name: &str, kind: &str, characteristics: Value) -> Value {
    let mut attribute = json!({"name": name, "type": kind, "multiValued": false, "required": false, "caseExact": false,
        "mutability": "readWrite", "returned": "default", "uniqueness": "none"});
    for (key, value) in characteristics.as_object().into_iter().flatten() {
        attribute[key] = value.clone();
    }
    attribute
}

fn string_attribute(name: &str) -> Value {
    attribute(name, "string", Value::Null)
}

/// Describes a list of links to resources of the given `types`. `mutability` applies to the list, and
/// `sub_mutability` to the fields of its items.
fn reference_list_attribute(name: &str, types: &[&str], mutability: &str, sub_mutability: &str) -> Value {
    let mut sub_attributes = vec![
        attribute("value", "string", json!({"mutability": sub_mutability})),
        attribute(
            "$ref",
            "reference",
            json!({"mutability": sub_mutability, "referenceTypes": types}),
        ),
        attribute("display", "string", json!({"mutability": "readOnly"})),
    ];
    if types.len() > 1 {
        sub_attributes.push(attribute(
            "type",
            "string",
            json!({"mutability": sub_mutability, "canonicalValues": types}),
        ));
    }
    attribute(
        name,
        "complex",
        json!({"multiValued": true, "mutability": mutability, "subAttributes": sub_attributes}),
    )
}

/// Adds `schemas` and `meta` to the fields of the discovery document that is served at `path`.
fn document(base_url: &str, kind: &str, path: &str, mut fields: Value) -> Value {
    fields["schemas"] = json!([format!("urn:ietf:params:scim:schemas:core:2.0:{kind}")]);
    fields["meta"] = json!({"resourceType": kind, "location": format!("{base_url}/{path}")});
    fields
}

pub(super) fn schemas(base_url: &str) -> Vec<Value> {
    let unique = json!({"required": true, "uniqueness": "server"});
    let email = [
        string_attribute("value"),
        attribute(
            "type",
            "string",
            json!({"canonicalValues": ["work", "home", "other"]}),
        ),
        attribute("primary", "boolean", Value::Null),
    ];
    let user = vec![
        attribute("userName", "string", unique.clone()),
        attribute(
            "name",
            "complex",
            json!({"subAttributes": [string_attribute("givenName"), string_attribute("familyName")]}),
        ),
        string_attribute("displayName"),
        attribute(
            "emails",
            "complex",
            json!({"multiValued": true, "subAttributes": email}),
        ),
        attribute("active", "boolean", Value::Null),
        reference_list_attribute("groups", &["Group"], "readOnly", "readOnly"),
    ];
    let group = vec![
        attribute("displayName", "string", unique),
        reference_list_attribute("members", &["User", "Group"], "readWrite", "immutable"),
    ];
    let schema = |id: &str, name: &str, attributes: Vec<Value>| {
        document(
            base_url,
            "Schema",
            &format!("Schemas/{id}"),
            json!({"id": id, "name": name, "attributes": attributes}),
        )
    };
    vec![schema(USER, "User", user), schema(GROUP, "Group", group)]
}

pub(super) fn resource_types(base_url: &str) -> Vec<Value> {
    let resource_type = |name: &str, schema: &str| {
        let fields = json!({"id": name, "name": name, "endpoint": format!("/{name}s"), "schema": schema});
        document(base_url, "ResourceType", &format!("ResourceTypes/{name}"), fields)
    };
    vec![resource_type("User", USER), resource_type("Group", GROUP)]
}

pub(super) fn service_provider_config(base_url: &str) -> Value {
    let unsupported = json!({"supported": false});
    let fields = json!({
        "patch": {"supported": true},
        "filter": {"supported": true, "maxResults": MAX_RESULTS},
        "bulk": {"supported": false, "maxOperations": 0, "maxPayloadSize": 0},
        "changePassword": unsupported,
        "sort": unsupported,
        "etag": unsupported,
        "authenticationSchemes": [{"type": "oauthbearertoken", "name": "API key", "description": "A service account's API key as a bearer token"}],
    });
    document(base_url, "ServiceProviderConfig", "ServiceProviderConfig", fields)
}
