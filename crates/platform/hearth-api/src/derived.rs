//! Response fields that are computed from other fields: RFC 3339 timestamps and aliases.
//!
//! They are added to the JSON rather than to the client crates' structs, because a new struct field would
//! break the struct literals in existing programs. The response's schema determines where they are added, so
//! user-supplied JSON is never modified.

use std::time::Duration;

use serde_json::{Value, json};

use crate::schema::{COMBINATIONS, escape};

/// The JSON Schema keywords for the elements of an array and the values of a map.
const CONTAINERS: [&str; 2] = ["items", "additionalProperties"];

/// The unit of a numeric time since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeUnit {
    Seconds,
    Milliseconds,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Conversion {
    Copy,
    Timestamp(TimeUnit),
}

/// A response field `name` that is computed from its sibling field `source`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DerivedField {
    pub(crate) source: &'static str,
    pub(crate) name: &'static str,
    pub(crate) conversion: Conversion,
}

impl DerivedField {
    /// Computes the field's value from the value of its source. An invalid time gives `null`.
    fn value(self, source: &Value) -> Value {
        let Conversion::Timestamp(unit) = self.conversion else {
            return source.clone();
        };
        let to_duration = match unit {
            TimeUnit::Seconds => Duration::from_secs,
            TimeUnit::Milliseconds => Duration::from_millis,
        };
        let time = source.as_u64().map(to_duration);
        time.and_then(hearth_service::clock::rfc3339).into()
    }

    /// Returns the field's schema, given the schema of its source.
    fn schema(self, source: &Value) -> Value {
        let (mut schema, description) = match self.conversion {
            Conversion::Copy => (source.clone(), format!("Same as `{}`.", self.source)),
            Conversion::Timestamp(_) => (
                json!({"type": ["string", "null"], "format": "date-time"}),
                format!("`{}` in RFC 3339.", self.source),
            ),
        };
        schema["description"] = description.into();
        schema["readOnly"] = true.into();
        schema
    }
}

/// One step of a plan for adding derived fields to a JSON value.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Adds the field to the current object.
    Add(DerivedField),
    /// Applies the nested steps to the named field.
    Field(String, Vec<Step>),
    /// Applies the nested steps to every element of an array or every value of a map.
    Each(Vec<Step>),
}

/// Adds the derived fields to the schema at the JSON pointer `location` and to the schemas that it refers to.
/// Returns the steps that add those fields to a value of that schema.
pub(crate) fn plan(document: &mut Value, location: &str, fields: &[DerivedField]) -> Vec<Step> {
    plan_schema(document, location, fields, &mut Vec::new())
}

/// Implements [`plan`]. `ancestors` holds the pointers of the enclosing schemas, which stops the recursion
/// for recursive types.
fn plan_schema(
    document: &mut Value,
    location: &str,
    fields: &[DerivedField],
    ancestors: &mut Vec<String>,
) -> Vec<Step> {
    if ancestors.iter().any(|ancestor| ancestor == location) {
        return Vec::new();
    }
    let Some(schema) = document.pointer_mut(location).filter(|schema| schema.is_object()) else {
        return Vec::new();
    };

    // Add the derived fields to this schema's own properties.
    let mut steps = Vec::new();
    let mut nested_properties = Vec::new();
    if let Some(properties) = schema.get_mut("properties").and_then(Value::as_object_mut) {
        for (name, property) in properties.iter() {
            if has_subschemas(property) {
                nested_properties.push(name.clone());
            }
        }
        for field in fields {
            if let Some(source) = properties.get(field.source) {
                let derived = field.schema(source);
                properties.entry(field.name).or_insert(derived);
                steps.push(Step::Add(*field));
            }
        }
    }

    // Collect the locations of the subschemas first, because visiting one changes the document.
    let reference = schema
        .get("$ref")
        .and_then(Value::as_str)
        .and_then(|target| target.strip_prefix('#'));
    // A referenced or combined schema describes the same value as this one.
    let mut same_value_schemas = Vec::new();
    if let Some(pointer) = reference {
        same_value_schemas.push(pointer.to_owned());
    }
    for keyword in COMBINATIONS {
        let count = schema.get(keyword).and_then(Value::as_array).map_or(0, Vec::len);
        same_value_schemas.extend((0..count).map(|index| format!("{location}/{keyword}/{index}")));
    }
    let mut containers = CONTAINERS.to_vec();
    containers.retain(|keyword| schema.get(keyword).is_some_and(has_subschemas));

    // Visit the subschemas.
    ancestors.push(location.to_owned());
    for pointer in same_value_schemas {
        steps.extend(plan_schema(document, &pointer, fields, ancestors));
    }
    for name in nested_properties {
        let pointer = format!("{location}/properties/{}", escape(&name));
        let inner = plan_schema(document, &pointer, fields, ancestors);
        if !inner.is_empty() {
            steps.push(Step::Field(name, inner));
        }
    }
    for keyword in containers {
        let inner = plan_schema(document, &format!("{location}/{keyword}"), fields, ancestors);
        if !inner.is_empty() {
            steps.push(Step::Each(inner));
        }
    }
    ancestors.pop();
    steps
}

/// Returns whether `schema` contains or refers to other schemas. Planning runs at every server start, so it
/// skips those that do not, which are the majority.
fn has_subschemas(schema: &Value) -> bool {
    let mut keywords = ["$ref", "properties"]
        .iter()
        .chain(&COMBINATIONS)
        .chain(&CONTAINERS);
    keywords.any(|keyword| schema.get(keyword).is_some())
}

/// Adds derived fields to `value`, following the steps that [`plan`] has returned for its schema.
pub(crate) fn apply(steps: &[Step], value: &mut Value) {
    for step in steps {
        match (step, &mut *value) {
            (Step::Add(field), Value::Object(object)) => {
                if let Some(source) = object.get(field.source) {
                    let derived = field.value(source);
                    object.entry(field.name).or_insert(derived);
                }
            }
            (Step::Field(name, steps), Value::Object(object)) => {
                if let Some(inner) = object.get_mut(name) {
                    apply(steps, inner);
                }
            }
            (Step::Each(steps), Value::Object(object)) => {
                object.values_mut().for_each(|inner| apply(steps, inner))
            }
            (Step::Each(steps), Value::Array(items)) => {
                items.iter_mut().for_each(|inner| apply(steps, inner))
            }
            // The step does not apply to this value, which may be `null` or another variant of the schema.
            _ => {}
        }
    }
}
