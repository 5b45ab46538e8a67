//! Finds the references in an OpenAPI operation, and documents that they take an ID.

use axum::http::Method;
use serde_json::Value;

use super::Kind;
use crate::operation::{is_parameter, method_key};
use crate::schema::{self, escape, has_type};

const ID_PATTERN: &str = "^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$";
/// Marks a parameter or a field that takes a name or an ID.
const MARK: &str = "x-accepts-id";
/// Maximum number of nested objects and arrays around a reference. It ends the search in a recursive schema.
const MAX_DEPTH: usize = 5;

/// The places in which one operation's requests name resources.
#[derive(Debug, Default)]
pub(crate) struct ReferencePlan {
    /// Segments of the path, by their index.
    pub(super) segments: Vec<(usize, Kind)>,
    pub(super) parameters: Vec<(String, Kind)>,
    /// Fields of the body, in the order of their kinds. Each is a list of names that passes through arrays.
    pub(super) fields: Vec<(Vec<String>, Kind)>,
    pub(super) body: BodyType,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum BodyType {
    #[default]
    Absent,
    Json,
    /// A file or a stream, which is not buffered.
    Other,
}

impl ReferencePlan {
    pub(super) fn is_empty(&self) -> bool {
        self.segments.is_empty() && self.parameters.is_empty() && self.fields.is_empty()
    }
}

/// Plans the references to `kinds` in one operation. The body of a stream is not searched.
pub(crate) fn plan(document: &mut Value, path: &str, method: &Method, kinds: &[Kind]) -> ReferencePlan {
    let mut plan = ReferencePlan::default();
    let operation = &mut document["paths"][path][method_key(method)];
    let segments: Vec<&str> = path.split('/').collect();
    let parameters = operation.get_mut("parameters").and_then(Value::as_array_mut);
    for parameter in parameters.into_iter().flatten() {
        let name = parameter["name"].as_str().unwrap_or_default().to_owned();
        let is_this = |segment: &&str| is_parameter(segment) && segment.trim_matches(['{', '}']) == name;
        if parameter["in"] == "path"
            && let Some(index) = segments.iter().position(is_this)
            && let Some(kind) = kinds
                .iter()
                .find(|kind| kind.collection == Some(segments[index - 1]))
        {
            plan.segments.push((index, *kind));
        } else if parameter["in"] == "query"
            && let Some(kind) = kind_of_field(kinds, &name)
            && holds_names(&parameter["schema"])
        {
            plan.parameters.push((name, kind));
        } else {
            continue;
        }
        mark(parameter);
        allow_id(&mut parameter["schema"]);
    }
    plan.segments.sort_by_key(|(index, _)| *index);

    let content = &operation["requestBody"]["content"];
    let is_only_json = content
        .as_object()
        .is_some_and(|types| types.keys().eq(["application/json"]));
    plan.body = match content {
        Value::Null => BodyType::Absent,
        _ if is_only_json && operation["x-stream"] != true => BodyType::Json,
        _ => BodyType::Other,
    };

    if plan.body == BodyType::Json {
        let operation = format!("/paths/{}/{}", escape(path), method_key(method));
        let body = format!("{operation}/requestBody/content/application~1json/schema");
        find_fields(document, &body, &[], kinds, &mut plan.fields);
        plan.fields
            .sort_by_key(|(_, kind)| kinds.iter().position(|other| other == kind));
    }
    plan
}

fn kind_of_field(kinds: &[Kind], name: &str) -> Option<Kind> {
    kinds.iter().find(|kind| kind.fields.contains(&name)).copied()
}

/// Adds the references below the schema at `pointer`, which describes the field `path` of the body.
fn find_fields(
    document: &mut Value,
    pointer: &str,
    path: &[String],
    kinds: &[Kind],
    found: &mut Vec<(Vec<String>, Kind)>,
) {
    if path.len() == MAX_DEPTH {
        return;
    }
    for (name, property) in schema::properties(document, pointer) {
        let in_parent = || kind_of_field(kinds, &format!("{}.{name}", path.last()?));
        let kind = kind_of_field(kinds, &name).or_else(in_parent);
        let path = [path, &[name]].concat();
        let value = schema::elements(document, &property).unwrap_or_else(|| property.clone());
        let variants = schema::variants(document, &value);
        let is_reference = variants.iter().any(|(_, variant)| holds_names(variant));
        let Some(kind) = kind.filter(|_| is_reference) else {
            find_fields(document, &value, &path, kinds, found);
            continue;
        };
        if let Some(schema) = document.pointer_mut(&property) {
            mark(schema);
        }
        if let Some(schema) = document.pointer_mut(&value) {
            allow_id(schema);
        }
        // Several variants of a schema may have the same field.
        if !found.iter().any(|(known, _)| *known == path) {
            found.push((path, kind));
        }
    }
}

/// Returns whether a schema describes free text. A field that takes only IDs must keep them.
fn holds_names(schema: &Value) -> bool {
    has_type(schema, "string") && schema["format"] != "uuid" && schema["enum"].is_null()
}

fn mark(described: &mut Value) {
    described[MARK] = true.into();
    if let Some(Value::String(description)) = described.get_mut("description")
        && let Some(rest) = description.strip_prefix("Name of ")
    {
        *description = format!("Name or ID of {rest}");
    }
}

fn allow_id(schema: &mut Value) {
    if let Some(Value::String(pattern)) = schema.get_mut("pattern")
        && !pattern.ends_with(ID_PATTERN)
    {
        *pattern = format!("{pattern}|{ID_PATTERN}");
    }
}
