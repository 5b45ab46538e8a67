//! Checks that every API operation and CLI command tolerates unknown fields and enum values from newer
//! releases. These tests are in the CLI because it links every client crate.
//!
//! A client drops the fields of a response that it does not know. If it then changes the object and sends it
//! back, the server would lose those fields. A `WriteBack` rule prevents that: it names a part of a GET
//! response and a part of a request, and the client copies the unknown fields from the first to the second.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use hearth_service::rest::tolerance::{LIST_MAPS, TEXT_MAPS, Tolerance, WriteBack};
use serde_json::Value;

/// Paths whose request shares a type with a GET response, but that need no `WriteBack` rule because no Rust
/// client does a read-modify-write on them.
const NOT_WRITTEN_BACK: [&str; 2] = [
    // PowerDNS's API, which our clients do not call.
    "/api/v1/servers/{server}/zones/{zone}",
    // The query string selects the resource, and the client has no call that reads it.
    "/v1/boundaries",
];

/// The JSON pointer to a whole body.
const WHOLE_BODY: &str = "";

/// The parts of a JSON body that are objects. Maps each part's JSON pointer to the `$ref` of its schema.
type BodyParts<'a> = BTreeMap<String, &'a str>;

fn workspace_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Returns the name and the OpenAPI document of each service.
fn openapi_documents() -> Vec<(String, Value)> {
    let directory = workspace_root().join("openapi");
    let mut documents = Vec::new();
    for service in api_baseline::openapi::services(&directory).unwrap() {
        let text = std::fs::read_to_string(directory.join(format!("{service}.json"))).unwrap();
        documents.push((service, serde_json::from_str(&text).unwrap()));
    }
    documents
}

fn tolerance_of(service: &str) -> Tolerance {
    match service {
        "aegis" => iam_client::TOLERANCE,
        "flashdns" => flashdns_client::TOLERANCE,
        "kindling" => kindling_client::TOLERANCE,
        "monitor" => monitor_client::TOLERANCE,
        "plasmavmc" => plasmavmc_client::TOLERANCE,
        _ => Tolerance::default(),
    }
}

/// Returns the `$ref` of the object schema that a field holds, whether directly, as array items or as a
/// nullable value.
fn object_schema<'a>(document: &'a Value, schema: &'a Value) -> Option<&'a str> {
    if let Some(reference) = schema["$ref"].as_str() {
        let target = document.pointer(reference.trim_start_matches('#'))?;
        let is_object = target.get("properties").is_some();
        return is_object.then_some(reference);
    }
    // A nullable value is a `oneOf` of null and the value's schema. An array has its schema in `items`.
    let alternatives = schema["oneOf"].as_array().into_iter().flatten();
    let mut nested = alternatives.chain(schema.get("items"));
    nested.find_map(|schema| object_schema(document, schema))
}

/// Returns the whole body and its top-level fields, as far as they are objects. The map is empty if there is
/// no JSON body.
fn body_parts<'a>(document: &'a Value, body: &'a Value) -> BodyParts<'a> {
    let Some(body_schema) = object_schema(document, &body["content"]["application/json"]["schema"]) else {
        return BTreeMap::new();
    };
    let mut parts = BTreeMap::from([(WHOLE_BODY.to_owned(), body_schema)]);
    let fields = &document.pointer(body_schema.trim_start_matches('#')).unwrap()["properties"];
    for (name, field) in fields.as_object().unwrap() {
        if let Some(schema) = object_schema(document, field) {
            parts.insert(format!("/{name}"), schema);
        }
    }
    parts
}

/// Returns the parts of the response to `GET path`.
fn response_parts<'a>(document: &'a Value, path: &str) -> BodyParts<'a> {
    body_parts(document, &document["paths"][path]["get"]["responses"]["200"])
}

/// A request that may send back what a client has read.
struct WriteRequest<'a> {
    method: &'static str,
    path: &'a str,
    path_has_get: bool,
    parts: BodyParts<'a>,
}

/// Returns the PUT, PATCH and POST requests that have a JSON object as their body.
fn write_requests(document: &Value) -> Vec<WriteRequest<'_>> {
    let mut requests = Vec::new();
    for (path, operations) in document["paths"].as_object().unwrap() {
        for method in ["PUT", "PATCH", "POST"] {
            let parts = body_parts(document, &operations[method.to_lowercase()]["requestBody"]);
            if !parts.is_empty() {
                requests.push(WriteRequest {
                    method,
                    path,
                    path_has_get: operations.get("get").is_some(),
                    parts,
                });
            }
        }
    }
    requests
}

/// Asserts that `rule` connects a part of the request and a part of a response that have the same schema.
fn assert_same_schema(document: &Value, request: &WriteRequest<'_>, rule: &WriteBack) {
    let response = response_parts(document, rule.read_path);
    assert!(request.parts.contains_key(rule.request_part), "{rule:?}");
    assert_eq!(
        request.parts.get(rule.request_part),
        response.get(rule.response_part),
        "{rule:?}"
    );
}

/// Returns the JSON pointers of the request's parts that a client may have read with a GET before.
fn written_back_pointers<'a>(document: &Value, request: &'a WriteRequest<'_>) -> Vec<&'a str> {
    // A POST to a path that has a GET creates an item in a collection, so nothing was read before.
    let is_create = request.method == "POST" && request.path_has_get;
    if is_create || NOT_WRITTEN_BACK.contains(&request.path) {
        return Vec::new();
    }
    // If a path has no GET, its resource is read at the parent path.
    let (parent, _) = request.path.rsplit_once('/').unwrap();
    let resource_path = if request.path_has_get {
        request.path
    } else {
        parent
    };
    let resource_parts = response_parts(document, resource_path);

    let mut pointers = Vec::new();
    for (pointer, schema) in &request.parts {
        if resource_parts
            .values()
            .any(|resource_schema| resource_schema == schema)
        {
            pointers.push(pointer.as_str());
        }
    }
    pointers
}

/// A request may be a read-modify-write if a part of its body has the same schema as a part of the resource's
/// GET response. This test finds all such requests in the OpenAPI documents.
#[test]
fn every_read_modify_write_request_has_a_write_back_rule() {
    let mut missing = Vec::new();
    for (service, document) in openapi_documents() {
        let rules = tolerance_of(&service).write_backs;
        let mut matched_rules = BTreeSet::new();
        for request in write_requests(&document) {
            let WriteRequest { method, path, .. } = request;
            let mut covered_pointers = BTreeSet::new();
            for (index, rule) in rules.iter().enumerate() {
                if rule.write_path == path && rule.applies_to(method, path) {
                    assert_same_schema(&document, &request, rule);
                    matched_rules.insert(index);
                    covered_pointers.insert(rule.request_part);
                }
            }
            if covered_pointers.contains(WHOLE_BODY) {
                continue;
            }
            for pointer in written_back_pointers(&document, &request) {
                if !covered_pointers.contains(pointer) {
                    missing.push(format!("{service}: `{pointer}` of {method} {path}"));
                }
            }
        }
        assert_eq!(
            matched_rules.len(),
            rules.len(),
            "{service} has a rule that matches no operation"
        );
    }
    assert!(
        missing.is_empty(),
        "add a `WriteBack` to the client's tolerance.rs: {missing:#?}"
    );
}

/// Adds to `names` every field in `schema`, at any depth, that is a map with values of the JSON type
/// `entry_type`.
fn collect_maps(schema: &Value, entry_type: &str, names: &mut BTreeSet<String>) {
    for item in schema.as_array().into_iter().flatten() {
        collect_maps(item, entry_type, names);
    }
    for (name, field) in schema.as_object().into_iter().flatten() {
        if field["additionalProperties"]["type"] == entry_type {
            names.insert(name.clone());
        }
        collect_maps(field, entry_type, names);
    }
}

/// In JSON, a map looks like an object with unknown fields. So the decoder has lists of the fields that are
/// maps, and those lists must agree with the OpenAPI documents.
#[test]
fn decoder_lists_every_map_field() {
    let mut text_maps = BTreeSet::new();
    let mut list_maps = BTreeSet::new();
    for (_, document) in openapi_documents() {
        collect_maps(&document["components"], "string", &mut text_maps);
        collect_maps(&document["components"], "array", &mut list_maps);
    }
    assert_eq!(Vec::from_iter(text_maps), TEXT_MAPS);
    assert_eq!(Vec::from_iter(list_maps), LIST_MAPS);
}

/// Searches the CLI's source for a bare `flatten` attribute, which would lose a response's unknown fields.
#[test]
fn flattened_responses_preserve_unknown_fields() {
    let mut paths = vec![
        workspace_root().join("bin/hearth/src/commands"),
        workspace_root().join("bin/hearth/src/cluster"),
    ];
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else {
            assert!(
                !std::fs::read_to_string(&path).unwrap().contains("serde(flatten)"),
                "{}: add `serialize_with = \"crate::output::unknown::flattened\"`",
                path.display()
            );
        }
    }
}

#[test]
fn a_trash_item_with_an_unknown_reason_is_not_purged_with_the_others() {
    use plasmavmc_client::trash::TrashReason;

    // `hearth trash purge --all` keeps superseded disks, so that is the safe fallback for an unknown reason.
    let reason: TrashReason = plasmavmc_client::TOLERANCE.decode(b"\"later\"").unwrap();
    assert_eq!(reason, TrashReason::Superseded);
}
