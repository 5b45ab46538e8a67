//! The scalar fields of a list's items, by which the list can be filtered and sorted.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Requirement;
use serde_json::Value;

use crate::schema::{self, has_type};

/// Maximum number of segments in a field's name, such as `usage.cpus_used`.
const MAX_DEPTH: usize = 3;

/// The values that a field can have.
#[derive(Debug)]
enum Domain {
    Text,
    Number,
    Boolean,
    Enum(BTreeSet<String>),
}

#[derive(Debug, Default)]
pub(super) struct Fields(BTreeMap<String, Domain>);

impl Fields {
    /// Collects the fields of the schema at the JSON pointer `item_schema`.
    pub(super) fn of(document: &Value, item_schema: &str) -> Self {
        let mut fields = Self::default();
        fields.collect(document, item_schema, &[]);
        fields
    }

    fn collect(&mut self, document: &Value, pointer: &str, path: &[&str]) {
        if !path.is_empty() {
            for (_, variant) in schema::variants(document, pointer) {
                if let Some(domain) = Domain::of(variant) {
                    self.add(path.join("."), domain);
                }
            }
        }
        if path.len() < MAX_DEPTH {
            for (name, pointer) in schema::properties(document, pointer) {
                self.collect(document, &pointer, &[path, &[name.as_str()]].concat());
            }
        }
    }

    /// Adds a field. One that is in several variants of a schema can have the values of all of them.
    fn add(&mut self, name: String, domain: Domain) {
        let merged = match (self.0.remove(&name), domain) {
            (None, domain) => domain,
            (Some(Domain::Enum(known)), Domain::Enum(more)) => Domain::Enum(&known | &more),
            (Some(Domain::Number), Domain::Number) => Domain::Number,
            (Some(Domain::Boolean), Domain::Boolean) => Domain::Boolean,
            _ => Domain::Text,
        };
        self.0.insert(name, merged);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Fails unless the items have the field `name`, which the query parameter `parameter` has named.
    pub(super) fn check_name(&self, parameter: &str, name: &str) -> Result<(), ApiError> {
        if self.contains(name) {
            return Ok(());
        }
        let message = format!("invalid `{parameter}`: the items of this list have no field `{name:.80}`");
        let names: Vec<&str> = self.names().collect();
        Err(ApiError::new(ErrorKind::InvalidArgument, message)
            .hint(format!("use one of {}", names.join(", "))))
    }

    /// Fails if a condition names a field or a value that no item can have. A misspelling, as in
    /// `state!=runing`, would otherwise select everything.
    pub(super) fn check_requirement(&self, requirement: &Requirement) -> Result<(), ApiError> {
        let name = &requirement.key;
        self.check_name("field_selector", name)?;
        for value in requirement.values.iter().flatten() {
            let expected = match self.0.get(name) {
                Some(Domain::Number) if value.parse::<f64>().is_err() => "a number".to_owned(),
                Some(Domain::Boolean) if value.parse::<bool>().is_err() => "true or false".to_owned(),
                Some(Domain::Enum(values)) if !values.contains(value) => {
                    let values: Vec<&str> = values.iter().map(String::as_str).collect();
                    format!("one of {}", values.join(", "))
                }
                _ => continue,
            };
            let message = format!("invalid `field_selector`: the field `{name}` is never `{value:.80}`");
            return Err(ApiError::new(ErrorKind::InvalidArgument, message).hint(format!("use {expected}")));
        }
        Ok(())
    }

    /// Returns an item's value of a field. Responses omit many flags while they are false.
    pub(super) fn value<'a>(&self, item: &'a Value, name: &str) -> &'a Value {
        let value = name.split('.').fold(item, |object, segment| &object[segment]);
        if value.is_null() && matches!(self.0.get(name), Some(Domain::Boolean)) {
            return &Value::Bool(false);
        }
        value
    }

    pub(super) fn matches(&self, item: &Value, requirement: &Requirement) -> bool {
        let text: Option<Cow<'_, str>> = match self.value(item, &requirement.key) {
            Value::String(text) => Some(text.into()),
            Value::Bool(flag) => Some(flag.to_string().into()),
            Value::Number(number) => {
                // A number has several spellings, such as `2` and `2.0`. Take the one in the condition.
                let mut values = requirement.values.iter().flatten();
                let spelling = values.find(|value| value.parse::<f64>().ok() == number.as_f64());
                Some(spelling.map_or_else(|| number.to_string().into(), Cow::from))
            }
            _ => None,
        };
        requirement.matches(text.as_deref())
    }
}

impl Domain {
    /// Returns `None` unless the schema itself describes a scalar.
    fn of(schema: &Value) -> Option<Self> {
        if has_type(schema, "boolean") {
            return Some(Self::Boolean);
        }
        if has_type(schema, "integer") || has_type(schema, "number") {
            return Some(Self::Number);
        }
        if !has_type(schema, "string") {
            return None;
        }
        let Some(values) = schema["enum"].as_array() else {
            return Some(Self::Text);
        };
        let values = values.iter().filter_map(Value::as_str);
        Some(Self::Enum(values.map(str::to_owned).collect()))
    }
}
