//! Reads the JSON schemas of an OpenAPI document. A schema is identified by its JSON pointer.

use serde_json::Value;

/// The JSON Schema keywords that list several schemas for one value.
pub(crate) const COMBINATIONS: [&str; 3] = ["allOf", "anyOf", "oneOf"];

/// Escapes one segment of a JSON pointer (RFC 6901).
pub(crate) fn escape(segment: &str) -> String {
    segment.replace('~', "~0").replace('/', "~1")
}

/// Returns the schema at `pointer`, and all that it refers to or combines. They describe the same value.
pub(crate) fn variants<'a>(document: &'a Value, pointer: &str) -> Vec<(String, &'a Value)> {
    let mut found: Vec<(String, &Value)> = Vec::new();
    let mut pending = vec![pointer.to_owned()];
    while let Some(pointer) = pending.pop() {
        let is_known = found.iter().any(|(known, _)| *known == pointer);
        let Some(schema) = document.pointer(&pointer).filter(|_| !is_known) else {
            continue;
        };
        if let Some(target) = schema["$ref"].as_str() {
            pending.push(target.trim_start_matches('#').to_owned());
        }
        for keyword in COMBINATIONS {
            let count = schema[keyword].as_array().map_or(0, Vec::len);
            pending.extend((0..count).map(|index| format!("{pointer}/{keyword}/{index}")));
        }
        found.push((pointer, schema));
    }
    found
}

/// Returns the name and the pointer of each property. A name is repeated if several variants have it.
pub(crate) fn properties(document: &Value, pointer: &str) -> Vec<(String, String)> {
    let mut properties = Vec::new();
    for (pointer, schema) in variants(document, pointer) {
        for (name, _) in schema["properties"].as_object().into_iter().flatten() {
            properties.push((name.clone(), format!("{pointer}/properties/{}", escape(name))));
        }
    }
    properties
}

/// Returns the pointer of the elements' schema, if the value is an array.
pub(crate) fn elements(document: &Value, pointer: &str) -> Option<String> {
    let mut variants = variants(document, pointer).into_iter();
    let (array, _) = variants.find(|(_, schema)| schema["items"].is_object())?;
    Some(format!("{array}/items"))
}

/// Returns whether the schema itself allows the JSON type `name`.
pub(crate) fn has_type(schema: &Value, name: &str) -> bool {
    match &schema["type"] {
        Value::Array(names) => names.iter().any(|other| other == name),
        single => single == name,
    }
}
