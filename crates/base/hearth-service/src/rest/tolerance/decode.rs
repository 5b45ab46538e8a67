//! Decodes a response into a strict type by removing or replacing whatever the type rejects as unknown.
//!
//! The deserializer stops at the first unknown key or enum value. Its strings are borrowed from the document,
//! so it reports the unknown string by its memory address. This module finds the string at that address,
//! repairs the document there, and tries again.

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

/// The position of an unknown string in the document.
struct Location {
    /// The path of the string value or, for a key, of the object that has the key.
    path: Vec<PathSegment>,
    kind: StringKind,
}

enum StringKind {
    Key,
    Value,
}

impl Location {
    const fn at_root(kind: StringKind) -> Self {
        Self {
            path: Vec::new(),
            kind,
        }
    }

    /// Returns the same location as seen from one level further out.
    fn below(mut self, parent: PathSegment) -> Self {
        self.path.insert(0, parent);
        self
    }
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
            // This ordinary type error has no position. It can be repaired only if a map has entries of a
            // type that this version does not know.
            let is_repaired = remove_unknown_entries(&mut self.json);
            return if is_repaired { Ok(()) } else { Err(decode_error()) };
        };

        let location = locate(&self.json, *address).ok_or_else(decode_error)?;
        match location.kind {
            StringKind::Key => self.remove_key(&location.path, text),
            StringKind::Value => {
                let fallback = self.choose_fallback(expected).ok_or_else(decode_error)?;
                self.replace_enum_value(&location.path, text, fallback);
            }
        }
        Ok(())
    }

    fn remove_key(&mut self, object_path: &[PathSegment], unknown_key: &str) {
        for_each_match(&mut self.json, object_path, &|object| {
            if let Value::Object(fields) = object {
                fields.retain(|key, _| key.as_str() != unknown_key);
            }
        });
    }

    /// Returns the first preferred fallback that is one of an enum's `variants`, or else its first variant.
    fn choose_fallback(&self, variants: &'static [&'static str]) -> Option<&'static str> {
        let preferred = self
            .fallback_values
            .iter()
            .find(|candidate| variants.contains(candidate));
        preferred.or(variants.first()).copied()
    }

    fn replace_enum_value(&mut self, path: &[PathSegment], unknown_value: &str, fallback: &'static str) {
        for_each_match(&mut self.json, path, &|value| {
            if value.as_str() == Some(unknown_value) {
                *value = fallback.into();
            }
        });
        // Report the value under the name of the innermost field that contains it.
        let field = path.iter().rev().find_map(|segment| match segment {
            PathSegment::Field(name) => Some(name.clone()),
            PathSegment::Items => None,
        });
        self.unknown_values.push(UnknownValue {
            field: field.unwrap_or_default(),
            value: unknown_value.to_owned(),
            fallback,
        });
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
    match json {
        Value::String(text) if is_target(text) => Some(Location::at_root(StringKind::Value)),
        Value::Array(items) => {
            let location = items.iter().find_map(|item| locate(item, address))?;
            Some(location.below(PathSegment::Items))
        }
        Value::Object(fields) => {
            for (key, value) in fields {
                if is_target(key) {
                    return Some(Location::at_root(StringKind::Key));
                }
                if let Some(location) = locate(value, address) {
                    return Some(location.below(PathSegment::Field(key.clone())));
                }
            }
            None
        }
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
