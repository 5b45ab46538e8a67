//! Parses the bodies and query parameters of SCIM requests.

use hearth_service::error::ApiError;
use serde_json::Value;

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
    if value.is_null() {
        return Ok(None);
    }
    // The value is a number in a request body, and a string in a query string.
    let number = match value.as_str() {
        Some(text) => text.parse::<i64>().ok(),
        None => value.as_i64(),
    };
    let number =
        number.ok_or_else(|| ScimType::InvalidValue.error(format!("`{name}` must be an integer")))?;
    Ok(Some(usize::try_from(number).unwrap_or(0)))
}

/// Reads a parameter that lists attribute paths, as a JSON array or separated by commas.
fn paths_parameter(query: &Value, name: &str) -> Result<Vec<Path>, ApiError> {
    items(&query[name])
        .iter()
        .filter_map(Value::as_str)
        .flat_map(|list| list.split(','))
        .filter(|path| !path.trim().is_empty())
        .map(Path::parse)
        .collect()
}

/// The attributes to return, from `attributes` or `excludedAttributes` (RFC 7644 section 3.9).
pub(super) struct Projection {
    paths: Vec<Path>,
    /// Whether `paths` lists the attributes to omit, rather than the attributes to return.
    excludes: bool,
}

impl Projection {
    pub(super) fn new(query: &Value) -> Result<Self, ApiError> {
        let included = paths_parameter(query, "attributes")?;
        if !included.is_empty() {
            return Ok(Self {
                paths: included,
                excludes: false,
            });
        }
        // With neither parameter, nothing is excluded.
        Ok(Self {
            paths: paths_parameter(query, "excludedAttributes")?,
            excludes: true,
        })
    }

    pub(super) fn apply(&self, mut resource: Value) -> Value {
        if let Some(fields) = resource.as_object_mut() {
            fields.retain(|name, value| self.project_attribute(name, value));
        }
        resource
    }

    fn keeps(&self, is_listed: bool) -> bool {
        if self.excludes { !is_listed } else { is_listed }
    }

    /// Returns whether the attribute stays, and removes its unwanted sub-attributes.
    fn project_attribute(&self, name: &str, value: &mut Value) -> bool {
        // These attributes are always returned.
        if matches!(name, "id" | "schemas") {
            return true;
        }
        let paths: Vec<_> = self.paths.iter().filter(|path| path.attribute == name).collect();
        let is_listed_whole = paths.iter().any(|path| path.sub.is_none());
        if paths.is_empty() || is_listed_whole {
            return self.keeps(is_listed_whole);
        }

        // Only sub-attributes are listed.
        let is_listed = |sub: &str| paths.iter().any(|path| path.sub.as_deref() == Some(sub));
        let values = match value {
            Value::Array(list) => list.as_mut_slice(),
            single => std::slice::from_mut(single),
        };
        for fields in values.iter_mut().filter_map(Value::as_object_mut) {
            fields.retain(|sub, _| self.keeps(is_listed(sub)));
        }
        true
    }
}
