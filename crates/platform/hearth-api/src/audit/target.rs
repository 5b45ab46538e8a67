//! Derives the target of an audit record, that is, the resource that a request acts on, from the request's
//! path and body.

use percent_encoding::percent_decode_str;
use serde::Deserialize;

use crate::operation::is_parameter;

const MAX_NAME_BYTES: usize = 253;
const MIN_SECRET_BYTES: usize = 32;

/// Returns the value of each path parameter, paired with the preceding template segment, which names its
/// collection. For `/vms/{vm}` and `/vms/web`, that is `("vms", "web")`.
fn parameters<'a>(template: &'a str, path: &str) -> Vec<(&'a str, String)> {
    let mut parameters = Vec::new();
    let mut previous_segment = "";
    for (segment, value) in template.split('/').zip(path.split('/')) {
        if is_parameter(segment) {
            let decoded = percent_decode_str(value).decode_utf8_lossy();
            parameters.push((previous_segment, sanitize(&decoded)));
        }
        previous_segment = segment;
    }
    parameters
}

/// Prepares user input for the audit log: limits its length, replaces control characters, and redacts a
/// credential that was passed in place of its ID.
fn sanitize(name: &str) -> String {
    if is_credential(name) {
        return "REDACTED".to_owned();
    }
    // A DNS name is logged the same with or without its trailing dot.
    let truncated = name
        .trim_end_matches('.')
        .char_indices()
        .take_while(|(offset, _)| *offset < MAX_NAME_BYTES);
    truncated
        .map(|(_, character)| if character.is_control() { '?' } else { character })
        .collect()
}

/// Returns whether `text` has the form of a credential, `hearth-KIND.ID.SECRET`.
fn is_credential(text: &str) -> bool {
    let parts: Vec<&str> = text.split('.').collect();
    let [kind, _id, secret] = parts[..] else {
        return false;
    };
    kind.starts_with("hearth-") && secret.len() >= MIN_SECRET_BYTES
}

fn singular(collection: &str) -> &str {
    match collection {
        "addresses" => "address",
        "denies" => "deny",
        "directories" => "directory",
        other => other.strip_suffix('s').unwrap_or(other),
    }
}

pub(crate) fn project(template: &str, path: &str) -> Option<String> {
    parameters(template, path)
        .into_iter()
        .find(|(collection, _)| *collection == "projects")
        .map(|(_, name)| name)
}

/// Returns the resource that the path names, such as `vm/web/snapshot/monday`. For a creation the result ends
/// in the resource kind, and the new name is appended later.
pub(crate) fn resource(template: &str, path: &str, is_create: bool) -> String {
    let last = template.rsplit('/').next().unwrap_or_default();
    let mut parts = Vec::new();
    for (collection, name) in parameters(template, path) {
        // The project has its own field in the record, and the PowerDNS API's server is always `localhost`.
        if matches!(collection, "projects" | "servers") {
            continue;
        }
        if is_parameter(collection) {
            // This parameter directly follows another parameter, so it has no collection.
            parts.push(name);
        } else {
            parts.push(format!("{}/{name}", singular(collection)));
        }
    }
    if is_create {
        parts.push(singular(last).to_owned());
    }
    if parts.is_empty() {
        // The path names no resource. Fall back to its project, or else to its last segment.
        return match project(template, path) {
            Some(name) => format!("project/{name}"),
            None => last.to_owned(),
        };
    }
    parts.join("/")
}

/// Returns the `name` or `id` field of a JSON body. Nothing else from a body is logged.
pub(crate) fn name_from_body(body: &[u8]) -> Option<String> {
    #[derive(Deserialize)]
    struct NameFields {
        name: Option<String>,
        id: Option<String>,
    }
    // Accept only an object, because serde would also fill the struct from an array by position.
    if !body.trim_ascii_start().starts_with(b"{") {
        return None;
    }
    let fields: NameFields = serde_json::from_slice(body).ok()?;
    fields.name.or(fields.id).map(|name| sanitize(&name))
}
