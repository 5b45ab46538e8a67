//! Restores fields and enum values from newer servers in a command's output.
//!
//! The client types drop unknown fields and replace unknown enum values with fallback values. So each
//! response has two forms: the *original* JSON that the server sent, and the JSON of the *decoded* value.
//! [`record`] caches both. When a command prints a decoded response, or a part of it, the JSON of that part
//! is looked up in the cache to find its original.

use std::collections::HashMap;
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};

use hearth_service::rest::tolerance::{DecodedResponse, UnknownValue, restore};
use serde::{Serialize, Serializer};
use serde_json::Value;

/// Maximum number of cached response parts, which bounds memory in commands that follow a stream. Above it,
/// the cache is cleared.
const MAX_CACHED_PARTS: usize = 200_000;

#[derive(Default)]
struct ResponseCache {
    /// Maps decoded JSON to the original JSON, for each object and array in which the two differ.
    originals: HashMap<Value, Value>,
    /// Each unknown enum value that this process has received.
    unknown_values: Vec<UnknownValue>,
}

static RESPONSES: LazyLock<Mutex<ResponseCache>> = LazyLock::new(Mutex::default);

fn responses() -> MutexGuard<'static, ResponseCache> {
    RESPONSES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Caches a response, and warns once about each unknown enum value.
pub(crate) fn record(response: &DecodedResponse) {
    let mut responses = responses();
    if responses.originals.len() > MAX_CACHED_PARTS {
        responses.originals.clear();
    }
    responses.insert(&response.decoded, &response.original);
    for unknown in &response.unknown_values {
        if !responses.unknown_values.contains(unknown) {
            super::note(format!(
                "warning: this version of `hearth` does not know the {} `{}`, and treats it as `{}`; upgrade `hearth`",
                unknown.field, unknown.value, unknown.fallback
            ));
            responses.unknown_values.push(unknown.clone());
        }
    }
}

impl ResponseCache {
    /// Caches the original of `decoded`, and of every object and array inside it.
    fn insert(&mut self, decoded: &Value, original: &Value) {
        match (decoded, original) {
            (Value::Object(fields), Value::Object(_)) if !fields.is_empty() => {
                for (name, field) in fields {
                    self.insert(field, &original[name]);
                }
            }
            (Value::Array(items), Value::Array(original_items)) if !items.is_empty() => {
                for (item, original_item) in items.iter().zip(original_items) {
                    self.insert(item, original_item);
                }
            }
            // Scalars and empty containers are too common to identify a part of a response.
            _ => return,
        }
        if decoded == original {
            // An earlier response with a different original may have decoded to this value. The latest wins.
            self.originals.remove(decoded);
        } else {
            self.originals.insert(decoded.clone(), original.clone());
        }
    }

    /// Restores `value` if it is a cached part of a response, or else the cached parts inside it.
    fn restore_parts(&self, value: &mut Value) {
        if let Some((decoded, original)) = self.originals.get_key_value(value) {
            restore(value, decoded, original);
            return;
        }
        match value {
            Value::Object(fields) => fields.values_mut().for_each(|field| self.restore_parts(field)),
            Value::Array(items) => items.iter_mut().for_each(|item| self.restore_parts(item)),
            _ => {}
        }
    }
}

/// Serializes `value` to JSON, with every part that came from a server restored to what the server sent.
pub(crate) fn as_sent<T: Serialize + ?Sized>(value: &T) -> serde_json::Result<Value> {
    parse_and_restore(&serde_json::to_vec(value)?)
}

fn parse_and_restore(json: &[u8]) -> serde_json::Result<Value> {
    let mut value = serde_json::from_slice(json)?;
    responses().restore_parts(&mut value);
    Ok(value)
}

/// Serializer for a response that is `flatten`ed into a command's own struct. Its fields are then mixed with
/// the struct's, so [`as_sent`] would not find the response in the cache.
pub(crate) fn flattened<T: Serialize, S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
    as_sent(value)
        .map_err(serde::ser::Error::custom)?
        .serialize(serializer)
}

pub(super) fn has_unknown_values() -> bool {
    !responses().unknown_values.is_empty()
}

/// Replaces fallback values in a row's `cells` with the unknown values that `item`, a result of [`as_sent`],
/// contains. Returns the unknown values for which no cell was found.
pub(super) fn restore_in_cells(item: &Value, headings: &[&str], cells: &mut [String]) -> Vec<UnknownValue> {
    let unknown_values = responses().unknown_values.clone();
    // The item is the root of the JSON, so it is not the value of any field.
    let no_field = "";
    let mut without_cell = Vec::new();
    for unknown in unknown_values {
        if !contains_unknown(item, no_field, &unknown) {
            continue;
        }
        let has_cell = restore_in_cell(&unknown, item, headings, cells);
        if !has_cell {
            without_cell.push(unknown);
        }
    }
    without_cell
}

/// Returns whether `unknown` occurs at any depth in `json`, which is the value of the field `field`.
fn contains_unknown(json: &Value, field: &str, unknown: &UnknownValue) -> bool {
    match json {
        Value::String(text) => field == unknown.field && *text == unknown.value,
        Value::Array(items) => items.iter().any(|item| contains_unknown(item, field, unknown)),
        Value::Object(fields) => fields
            .iter()
            .any(|(name, value)| contains_unknown(value, name, unknown)),
        _ => false,
    }
}

/// Writes `unknown` into the cell whose heading is the field's name, or else into the only cell that equals
/// the fallback value. Returns whether there is such a cell.
fn restore_in_cell(unknown: &UnknownValue, item: &Value, headings: &[&str], cells: &mut [String]) -> bool {
    // If the item's top-level field of this name does not have the unknown value, the value belongs to a
    // nested object. A cell with this heading shows the top-level field, and must stay as it is.
    let top_level_field = item.get(&unknown.field);
    if top_level_field.is_some_and(|value| !contains_unknown(value, &unknown.field, unknown)) {
        return false;
    }

    let matches_field = |heading: &&str| heading.replace(' ', "_") == unknown.field;
    if let Some(cell) = headings
        .iter()
        .position(matches_field)
        .and_then(|index| cells.get_mut(index))
    {
        // The cell may have more text around the fallback value, which is kept.
        *cell = if cell.contains(unknown.fallback) {
            cell.replacen(unknown.fallback, &unknown.value, 1)
        } else {
            unknown.value.clone()
        };
        return true;
    }

    // No heading matches, so find the cell by its contents.
    let mut candidates = cells.iter_mut().filter(|cell| **cell == unknown.fallback);
    let Some(cell) = candidates.next() else {
        return false;
    };
    if candidates.next().is_some() {
        return false;
    }
    cell.clone_from(&unknown.value);
    true
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn response_parts_are_restored_from_the_latest_response() {
        let decoded = json!({"name": "web", "state": "pending", "settings": {"bus": "virtio"}});
        let original = json!({"name": "web", "state": "paused", "settings": {"bus": "nvme", "later": 1}});
        let unknown = |field: &str, value: &str, fallback| UnknownValue {
            field: field.to_owned(),
            value: value.to_owned(),
            fallback,
        };
        record(&DecodedResponse {
            decoded: json!({"items": [decoded]}),
            original: json!({"items": [original]}),
            unknown_values: vec![
                unknown("state", "paused", "pending"),
                unknown("bus", "nvme", "virtio"),
            ],
        });
        assert_eq!(as_sent(&json!({"vm": decoded})).unwrap(), json!({"vm": original}));

        // The `name` cell only happens to equal the fallback value, so it stays. `bus` has no cell.
        let mut cells = ["pending", "pending (1 s)"].map(str::to_owned);
        let without_cell = restore_in_cells(&original, &["name", "state"], &mut cells);
        assert_eq!(cells, ["pending", "paused (1 s)"]);
        assert_eq!(without_cell, [unknown("bus", "nvme", "virtio")]);

        // A later response that really has these values replaces the cached original.
        record(&DecodedResponse {
            decoded: decoded.clone(),
            original: decoded.clone(),
            unknown_values: vec![],
        });
        assert_eq!(as_sent(&decoded).unwrap(), decoded);
    }
}
