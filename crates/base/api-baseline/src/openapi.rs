//! Finds breaking changes to routes, parameters, JSON fields and enum values by comparing two OpenAPI
//! documents.
//!
//! `old` is always a part of the released document, and `new` its counterpart in the current one. Indexing a
//! `Value` with a missing key yields `Value::Null`, so in this file `Null` means "absent".

use std::path::Path;

use anyhow::Result;
use serde_json::Value;

/// Returns the names of the services that have a document in `directory`.
///
/// # Errors
/// Fails if the directory cannot be listed or contains no document.
pub fn services(directory: &Path) -> Result<Vec<String>> {
    let files = crate::files(directory, "json")?;
    anyhow::ensure!(
        !files.is_empty(),
        "{} has no OpenAPI document",
        directory.display()
    );
    let names = files.iter().filter_map(|file| file.file_stem()?.to_str());
    Ok(names.map(str::to_owned).collect())
}

/// Reads a service's document from `directory`, and strips its descriptions and summaries.
///
/// # Errors
/// Fails if the file cannot be read or is not JSON.
pub fn load(directory: &Path, service: &str) -> Result<Value> {
    let mut document = serde_json::from_str(&crate::read(&directory.join(format!("{service}.json")))?)?;
    remove_prose(&mut document);
    Ok(document)
}

fn remove_prose(value: &mut Value) {
    match value {
        Value::Object(object) => {
            // A field that is named `description` has a schema as its value, and must stay.
            object.retain(|key, value| {
                !(matches!(key.as_str(), "description" | "summary") && value.is_string())
            });
            object.values_mut().for_each(remove_prose);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_prose),
        _ => {}
    }
}

/// Returns the breaking changes: everything that `new` has removed from `old` or newly requires of clients.
#[must_use]
pub fn breaks(old: &Value, new: &Value) -> Vec<String> {
    let documents = Documents { old, new };
    let mut breaks = vec![];
    // Generated clients name their types after the schemas.
    for (name, _) in entries(&old["components"]["schemas"]) {
        if new["components"]["schemas"][name].is_null() {
            breaks.push(format!("schema `{name}` is gone"));
        }
    }
    for (path, methods) in entries(&old["paths"]) {
        for (method, operation) in entries(methods) {
            let location = format!("{} {path}", method.to_uppercase());
            match &new["paths"][path][method] {
                Value::Null => breaks.push(format!("{location} is gone")),
                current => breaks.extend(documents.compare_operation(&location, operation, current)),
            }
        }
    }
    breaks
}

/// Whether a schema describes what the client sends or what it receives.
#[derive(Clone, Copy, PartialEq)]
enum Direction {
    Request,
    Response,
}

/// The two documents being compared. References in a schema are resolved in the document that it comes from.
struct Documents<'a> {
    old: &'a Value,
    new: &'a Value,
}

impl Documents<'_> {
    fn compare_operation(&self, location: &str, old: &Value, new: &Value) -> Vec<String> {
        let mut breaks = vec![];
        // An operation id may change if several operations shared it, because that made the old document
        // invalid.
        let operations = entries(&self.old["paths"]).flat_map(|(_, methods)| entries(methods));
        let operations_with_id = operations.filter(|(_, other)| other["operationId"] == old["operationId"]);
        let id_was_unique = operations_with_id.count() == 1;
        if id_was_unique && old["operationId"] != new["operationId"] {
            breaks.push(format!("{location}: operation id {} is gone", old["operationId"]));
        }

        breaks.extend(self.compare_parameters(location, old, new));
        breaks.extend(self.compare_request_and_responses(location, old, new));
        breaks
    }

    /// Every parameter of the operation must remain, and none may become required.
    fn compare_parameters(&self, location: &str, old: &Value, new: &Value) -> Vec<String> {
        let mut breaks = vec![];
        for parameter in items(&old["parameters"]) {
            let location = format!("{location} parameter {}", parameter["name"]);
            match find_parameter(new, parameter) {
                Some(current) => {
                    breaks.extend(self.compare_root_schema(
                        &location,
                        &without_null(&parameter["schema"]),
                        &current["schema"],
                        Direction::Request,
                    ));
                }
                None => breaks.push(format!("{location} is gone")),
            }
        }
        for parameter in items(&new["parameters"]).filter(|parameter| parameter["required"] == true) {
            let was_required = find_parameter(old, parameter).is_some_and(|old| old["required"] == true);
            if !was_required {
                breaks.push(format!(
                    "{location} parameter {} is now required",
                    parameter["name"]
                ));
            }
        }

        breaks
    }

    fn compare_request_and_responses(&self, location: &str, old: &Value, new: &Value) -> Vec<String> {
        let mut breaks = vec![];
        let old_body = &old["requestBody"];
        let new_body = &new["requestBody"];
        if new_body["required"] == true && old_body["required"] != true {
            breaks.push(format!("{location} request is now required"));
        }
        breaks.extend(self.compare_body(
            &format!("{location} request"),
            old_body,
            new_body,
            Direction::Request,
        ));
        for (status, response) in entries(&old["responses"]) {
            let location = format!("{location} response {status}");
            match &new["responses"][status] {
                Value::Null => breaks.push(format!("{location} is gone")),
                current => {
                    breaks.extend(self.compare_body(&location, response, current, Direction::Response))
                }
            }
        }
        breaks
    }

    fn compare_body(&self, location: &str, old: &Value, new: &Value, direction: Direction) -> Vec<String> {
        let mut breaks = vec![];
        for (header, _) in entries(&old["headers"]) {
            if new["headers"][header].is_null() {
                breaks.push(format!("{location} header {header} is gone"));
            }
        }
        for (media_type, content) in entries(&old["content"]) {
            match &new["content"][media_type] {
                Value::Null => breaks.push(format!("{location} as {media_type} is gone")),
                // Raw bytes are the same on the wire, whatever schema describes them.
                _ if media_type == "application/octet-stream" => {}
                current => {
                    let old_schema = match direction {
                        Direction::Request => without_null(&content["schema"]),
                        Direction::Response => content["schema"].clone(),
                    };
                    breaks.extend(self.compare_root_schema(
                        location,
                        &old_schema,
                        &current["schema"],
                        direction,
                    ));
                }
            }
        }
        breaks
    }

    /// Compares the outermost schemas of a parameter or a body.
    fn compare_root_schema(
        &self,
        location: &str,
        old: &Value,
        new: &Value,
        direction: Direction,
    ) -> Vec<String> {
        let ancestors = [];
        self.compare_schema(location, old, new, direction, &ancestors)
    }

    /// Returns the breaking changes between two schemas. `ancestors` lists the references that are already
    /// being compared further up the call stack, which stops the recursion for recursive types.
    fn compare_schema(
        &self,
        location: &str,
        old: &Value,
        new: &Value,
        direction: Direction,
        ancestors: &[&Value],
    ) -> Vec<String> {
        if old.is_null() || ancestors.contains(&old) {
            return vec![];
        }

        // Follow the references on both sides.
        if old["$ref"].is_string() {
            let ancestors = [ancestors, &[old]].concat();
            return self.compare_schema(location, resolve(self.old, old), new, direction, &ancestors);
        }
        let new = resolve(self.new, new);

        // Split up alternatives, until one plain schema is left on each side.
        if old["oneOf"].is_array() {
            // Every old variant must still match the new schema.
            let variants = items(&old["oneOf"]);
            return variants
                .flat_map(|variant| self.compare_schema(location, variant, new, direction, ancestors))
                .collect();
        }
        if new["oneOf"].is_array() && old["type"].is_array() {
            // The old schema lists several types, such as `["string", "null"]`. Each of them must match one
            // of the new variants.
            let compare_single_type = |kind: &Value| {
                // The `null` type has none of the old fields or enum values, so it starts from an empty schema.
                let mut schema = if kind == "null" { Value::Null } else { old.clone() };
                schema["type"] = kind.clone();
                self.compare_schema(location, &schema, new, direction, ancestors)
            };
            return items(&old["type"]).flat_map(compare_single_type).collect();
        }
        if new["oneOf"].is_array() {
            // The old schema needs to match only one variant, so report the closest.
            let per_variant = items(&new["oneOf"])
                .map(|variant| self.compare_schema(location, old, variant, direction, ancestors));
            return per_variant.min_by_key(Vec::len).unwrap_or_default();
        }

        let mut breaks = compare_constraints(location, old, new, direction);
        breaks.extend(self.compare_children(location, old, new, direction, ancestors));
        breaks
    }

    /// Compares the schemas that are nested in two resolved schemas.
    fn compare_children(
        &self,
        location: &str,
        old: &Value,
        new: &Value,
        direction: Direction,
        ancestors: &[&Value],
    ) -> Vec<String> {
        let mut breaks = vec![];
        for (name, field) in entries(&old["properties"]) {
            let location = format!("{location} .{name}");
            match &new["properties"][name] {
                Value::Null => breaks.push(format!("{location} is gone")),
                current => {
                    breaks.extend(self.compare_schema(&location, field, current, direction, ancestors))
                }
            }
        }
        // Compare the elements of an array, or the values of a map.
        for inner in ["items", "additionalProperties"] {
            if old[inner].is_object() {
                breaks.extend(self.compare_schema(
                    &format!("{location}[]"),
                    &old[inner],
                    &new[inner],
                    direction,
                    ancestors,
                ));
            }
        }
        breaks
    }
}

/// Compares the types, enum values and required fields of two schemas.
fn compare_constraints(location: &str, old: &Value, new: &Value, direction: Direction) -> Vec<String> {
    let mut breaks = vec![];
    // The client was built against `old`, and the server implements `new`. The side that reads a message must
    // accept every type that the other side may write, and must get every field that it requires.
    let (writer, reader, problem) = match direction {
        Direction::Request => (old, new, "is now required"),
        Direction::Response => (new, old, "may now be missing"),
    };

    let accepted = types(reader);
    // A schema without a `type` accepts any value.
    let accepts_all = accepted.is_empty() || types(writer).iter().all(|kind| accepted.contains(kind));
    // The variants of an old `oneOf` are compared one by one, so `old` may be just its `null` variant. That
    // variant is preserved as long as `new` is nullable.
    let is_preserved_null_variant = types(old) == ["null"] && types(new).contains(&"null");
    if !accepts_all && !is_preserved_null_variant {
        breaks.push(format!(
            "{location} changed its type from {} to {}",
            old["type"], new["type"]
        ));
    }

    for name in missing(&reader["required"], &writer["required"]).filter_map(Value::as_str) {
        // A field that was removed altogether is reported by `compare_children`.
        let field_exists = !new["properties"][name].is_null();
        if field_exists {
            breaks.push(format!("{location} .{name} {problem}"));
        }
    }

    if new["enum"].is_array() {
        breaks.extend(
            missing(&old["enum"], &new["enum"]).map(|value| format!("{location} value {value} is gone")),
        );
    }
    breaks
}

/// Removes `null` from the schema of a parameter or request body. At that level it only meant "optional": no
/// server accepted it as a value.
fn without_null(schema: &Value) -> Value {
    let mut schema = schema.clone();
    for keyword in ["type", "oneOf"] {
        if let Some(Value::Array(choices)) = schema.get_mut(keyword) {
            choices.retain(|choice| choice != "null" && choice["type"] != "null");
        }
    }
    schema
}

fn find_parameter<'a>(operation: &'a Value, parameter: &Value) -> Option<&'a Value> {
    items(&operation["parameters"])
        .find(|other| other["name"] == parameter["name"] && other["in"] == parameter["in"])
}

/// Follows the schema's `$ref`, if it has one. A dangling reference yields `null`.
fn resolve<'a>(document: &'a Value, schema: &'a Value) -> &'a Value {
    let pointer = schema["$ref"]
        .as_str()
        .and_then(|target| target.strip_prefix('#'));
    match pointer {
        Some(pointer) => document.pointer(pointer).unwrap_or(&Value::Null),
        None => schema,
    }
}

/// Returns the schema's `type`, which may be one string or an array of them.
fn types(schema: &Value) -> Vec<&str> {
    match &schema["type"] {
        Value::String(kind) => vec![kind.as_str()],
        kinds => items(kinds).filter_map(Value::as_str).collect(),
    }
}

/// Returns the items of the array `all` that are not in the array `present`.
fn missing<'a>(all: &'a Value, present: &'a Value) -> impl Iterator<Item = &'a Value> {
    items(all).filter(move |item| !items(present).any(|other| other == *item))
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}
