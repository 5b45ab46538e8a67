//! Parses the bodies and query parameters of SCIM requests.

use hearth_service::error::ApiError;
use serde_json::{Map, Value};

use super::error::ScimType;
use super::filter::{Path, items};
use super::schema::canonicalize;

/// Parses a request body and canonicalizes its attribute names. Fails with 400 unless it is a JSON object.
pub fn parse_body(bytes: &[u8]) -> Result<Value, ApiError> {
    let body = serde_json::from_slice(bytes).ok().filter(Value::is_object);
    body.map(canonicalize)
        .ok_or_else(|| ScimType::InvalidSyntax.error("the request body is not a JSON object"))
}

/// Converts a query string to the JSON form of a search request.
#[must_use]
pub fn parse_query(query: &str) -> Value {
    let pairs = url::form_urlencoded::parse(query.as_bytes());
    canonicalize(
        pairs
            .map(|(name, value)| (name.into_owned(), Value::from(value)))
            .collect(),
    )
}

/// Reads an integer parameter. A negative number counts as 0 (RFC 7644 section 3.4.2.4).
pub(super) fn integer_parameter(query: &Value, name: &str) -> Result<Option<usize>, ApiError> {
    let value = &query[name];
    match value.as_i64().or_else(|| value.as_str()?.parse().ok()) {
        None if !value.is_null() => Err(ScimType::InvalidValue.error(format!("`{name}` must be an integer"))),
        parsed => Ok(parsed.map(|number| usize::try_from(number).unwrap_or(0))),
    }
}

/// The attributes to return, from `attributes` or `excludedAttributes` (RFC 7644 section 3.9).
pub(super) struct Projection {
    paths: Vec<Path>,
    excludes: bool,
}

impl Projection {
    pub(super) fn new(query: &Value) -> Result<Self, ApiError> {
        let paths = |name: &str| {
            let names = items(&query[name])
                .iter()
                .filter_map(Value::as_str)
                .flat_map(|list| list.split(','));
            names
                .filter(|name| !name.trim().is_empty())
                .map(Path::parse)
                .collect::<Result<Vec<_>, _>>()
        };
        let included = paths("attributes")?;
        let excludes = included.is_empty();
        Ok(Self {
            paths: if excludes {
                paths("excludedAttributes")?
            } else {
                included
            },
            excludes,
        })
    }

    pub(super) fn apply(&self, mut resource: Value) -> Value {
        let keep = |name: &String, value: &mut Value| {
            let sub_attributes: Vec<_> = self
                .paths
                .iter()
                .filter(|path| path.attribute == *name)
                .map(|path| path.sub.as_ref())
                .collect();
            if matches!(name.as_str(), "id" | "schemas") {
                return true;
            }
            if sub_attributes.is_empty() || sub_attributes.contains(&None) {
                return sub_attributes.is_empty() == self.excludes;
            }
            let narrow = |fields: &mut Map<String, Value>| {
                fields.retain(|sub, _| sub_attributes.contains(&Some(sub)) != self.excludes)
            };
            match value {
                Value::Array(list) => list.iter_mut().filter_map(Value::as_object_mut).for_each(narrow),
                other => other.as_object_mut().into_iter().for_each(narrow),
            }
            true
        };
        if let Some(fields) = resource.as_object_mut() {
            fields.retain(keep);
        }
        resource
    }
}
