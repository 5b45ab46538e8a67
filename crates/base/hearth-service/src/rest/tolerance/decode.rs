//! Decodes a response into a strict type by removing or replacing whatever the type rejects as unknown.
//!
//! The deserializer borrows its strings from the document, and reports an unknown one by its memory address.

use serde::de::{DeserializeOwned, Error as _};
use serde_json::Value;

use super::deserializer::{Error, ValueDeserializer};
use super::{LIST_MAPS, TEXT_MAPS, UnknownValue};

/// Maximum number of distinct unknown fields and values in one response. Each costs one more pass.
const MAX_REPAIRS: usize = 1000;

/// A JSON response that is repaired step by step until it decodes.
pub(super) struct Document {
    json: Value,
    fallback_values: &'static [&'static str],
    pub(super) unknown_values: Vec<UnknownValue>,
}

enum PathSegment {
    Field(String),
    /// Matches every item of an array, so that a long list needs no more passes than a single item.
    Items,
}

/// The position of an unknown string: a key of the object at `path` if `is_key` is set, otherwise the value
/// at `path`.
struct Location {
    path: Vec<PathSegment>,
    is_key: bool,
}

impl Document {
    pub(super) const fn new(json: Value, fallback_values: &'static [&'static str]) -> Self {
        Self {
            json,
            fallback_values,
            unknown_values: Vec::new(),
        }
    }

    pub(super) fn decode<T: DeserializeOwned>(&mut self) -> serde_json::Result<T> {
        for _ in 0..MAX_REPAIRS {
            match T::deserialize(ValueDeserializer(&self.json)) {
                Ok(value) => return Ok(value),
                Err(error) => self.repair(&error)?,
            }
        }
        Err(serde_json::Error::custom("too many unknown fields and values"))
    }

    /// Removes or replaces the part of the document that caused `error`. Fails if the error is not caused by
    /// unknown data.
    fn repair(&mut self, error: &Error) -> serde_json::Result<()> {
        let decode_error = || serde_json::Error::custom(error);
        let Error::Unknown {
            text,
            address,
            expected,
        } = error
        else {
            // A map entry of an unknown type causes an ordinary type error, which has no position.
            let is_repaired = remove_unknown_entries(&mut self.json);
            return if is_repaired { Ok(()) } else { Err(decode_error()) };
        };

        // An unknown field is removed.
        let location = locate(&self.json, *address).ok_or_else(decode_error)?;
        if location.is_key {
            for_each_match(&mut self.json, &location.path, &|object| {
                if let Value::Object(fields) = object {
                    fields.retain(|key, _| key != text);
                }
            });
            return Ok(());
        }

        // An unknown enum value is replaced by a known one.
        let preferred = self
            .fallback_values
            .iter()
            .find(|candidate| expected.contains(candidate));
        let fallback = *preferred.or(expected.first()).ok_or_else(decode_error)?;
        for_each_match(&mut self.json, &location.path, &|value| {
            if value.as_str() == Some(text) {
                *value = fallback.into();
            }
        });
        // Report the value under the name of the innermost field that contains it.
        let field = location.path.into_iter().rev().find_map(|step| match step {
            PathSegment::Field(name) => Some(name),
            PathSegment::Items => None,
        });
        self.unknown_values.push(UnknownValue {
            field: field.unwrap_or_default(),
            value: text.clone(),
            fallback,
        });
        Ok(())
    }
}

/// Removes the entries that have the wrong type from the maps named in [`TEXT_MAPS`] and [`LIST_MAPS`].
/// Returns whether there were any.
fn remove_unknown_entries(json: &mut Value) -> bool {
    let mut is_changed = false;
    match json {
        Value::Array(items) => {
            for item in items {
                is_changed |= remove_unknown_entries(item);
            }
        }
        Value::Object(fields) => {
            for (name, value) in fields {
                if TEXT_MAPS.contains(&name.as_str()) {
                    is_changed |= retain_entries(value, Value::is_string);
                } else if LIST_MAPS.contains(&name.as_str()) {
                    is_changed |= retain_entries(value, Value::is_array);
                } else {
                    is_changed |= remove_unknown_entries(value);
                }
            }
        }
        _ => {}
    }
    is_changed
}

/// Removes the entries of `map` whose value fails `is_known`, and returns whether there were any.
fn retain_entries(map: &mut Value, is_known: fn(&Value) -> bool) -> bool {
    let Value::Object(entries) = map else {
        return false;
    };
    let count = entries.len();
    entries.retain(|_, entry| is_known(entry));
    entries.len() < count
}

/// Finds the key or string value whose bytes are stored at the memory address `address`.
fn locate(json: &Value, address: usize) -> Option<Location> {
    // All empty strings share one address, so the address cannot identify them.
    let is_target = |text: &str| !text.is_empty() && text.as_ptr().addr() == address;
    let current_location = |is_key| Location {
        path: Vec::new(),
        is_key,
    };
    let prepend = |step, mut location: Location| {
        location.path.insert(0, step);
        location
    };
    match json {
        Value::String(text) => is_target(text).then(|| current_location(false)),
        Value::Array(items) => {
            let location = items.iter().find_map(|item| locate(item, address))?;
            Some(prepend(PathSegment::Items, location))
        }
        Value::Object(fields) => fields.iter().find_map(|(key, value)| {
            if is_target(key) {
                return Some(current_location(true));
            }
            let location = locate(value, address)?;
            Some(prepend(PathSegment::Field(key.clone()), location))
        }),
        _ => None,
    }
}

/// Applies `change` to every value that `path` matches.
fn for_each_match(json: &mut Value, path: &[PathSegment], change: &dyn Fn(&mut Value)) {
    match path.split_first() {
        None => change(json),
        Some((PathSegment::Field(name), rest)) => {
            if let Some(value) = json.get_mut(name) {
                for_each_match(value, rest, change);
            }
        }
        Some((PathSegment::Items, rest)) => {
            for item in json.as_array_mut().into_iter().flatten() {
                for_each_match(item, rest, change);
            }
        }
    }
}
