//! Lets clients decode responses from newer releases.
//!
//! Wire types are strict, because servers also use them to read requests and stored records. They cannot gain
//! a field or variant for unknown data without breaking existing programs. The tolerance is therefore
//! implemented in the client instead of the types:
//!
//! - An unknown field is dropped, and an unknown enum value is replaced by a known fallback value.
//! - When a request sends back part of an earlier response, the dropped fields and replaced values are
//!   restored ([`WriteBack`]).
//! - A program that displays responses can [`observe`] them as the server sent them.

mod decode;
mod deserializer;
mod write_back;

use std::sync::OnceLock;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use self::decode::Document;
use self::write_back::{ReadCache, matches_template};
pub use self::write_back::{WriteBack, restore};

/// The JSON fields that are maps from names to strings. Any key is valid in a map, so an entry counts as
/// unknown only if its value has another type.
pub const TEXT_MAPS: [&str; 9] = [
    "env",
    "includes",
    "labels",
    "node_interfaces",
    "node_selector",
    "not_tags",
    "packages",
    "selector",
    "tags",
];
/// The JSON fields that map names to lists.
pub const LIST_MAPS: [&str; 1] = ["attributes"];

/// One service's rules for decoding responses from newer releases.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tolerance {
    /// Preferred replacements for unknown enum values. An unknown value is decoded as the first of these that
    /// the enum has, or else as the enum's first variant. List a value here if the first variant would
    /// wrongly claim that something is ready, finished or private.
    pub fallback_values: &'static [&'static str],
    /// The requests that send back a part of a response.
    pub write_backs: &'static [WriteBack],
}

/// An enum value that this version does not know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnknownValue {
    /// The name of the JSON field.
    pub field: String,
    /// The value that the server sent.
    pub value: String,
    /// The value that replaces it in the typed response.
    pub fallback: &'static str,
}

/// A response, both as the server sent it and as this version decoded it.
#[derive(Clone, Debug)]
pub struct DecodedResponse {
    /// The JSON that the server sent.
    pub original: Value,
    /// The typed response, serialized back to JSON.
    pub decoded: Value,
    /// The enum values that were replaced by fallbacks.
    pub unknown_values: Vec<UnknownValue>,
}

static OBSERVER: OnceLock<fn(&DecodedResponse)> = OnceLock::new();

/// Registers `observer` to be called with every response that a client in this process decodes. Only the
/// first call has an effect.
pub fn observe(observer: fn(&DecodedResponse)) {
    OBSERVER.get_or_init(|| observer);
}

impl Tolerance {
    /// Decodes JSON that is not the response to a request, such as an event.
    ///
    /// # Errors
    /// Fails if `body` is not JSON, lacks a required field or has a value of the wrong type.
    pub fn decode<T: DeserializeOwned + Serialize>(&self, body: &[u8]) -> serde_json::Result<T> {
        self.decode_and_report(body, None)
    }

    /// Decodes `body`, and passes the result to the process's observer and to `remember`, if they exist.
    fn decode_and_report<T: DeserializeOwned + Serialize>(
        &self,
        body: &[u8],
        remember: Option<&dyn Fn(DecodedResponse)>,
    ) -> serde_json::Result<T> {
        let mut document = Document::new(parse(body)?, self.fallback_values);
        let typed = document.decode()?;
        if remember.is_some() || OBSERVER.get().is_some() {
            let response = DecodedResponse {
                // Decoding has changed the document, so the body is parsed again.
                original: parse(body)?,
                decoded: parse(&serde_json::to_vec(&typed)?)?,
                unknown_values: document.unknown_values,
            };
            if let Some(observer) = OBSERVER.get() {
                observer(&response);
            }
            if let Some(remember) = remember {
                remember(response);
            }
        }
        Ok(typed)
    }
}

/// Parses JSON. This function is not generic, so its generic callers share one compiled copy of the parser.
fn parse(body: &[u8]) -> serde_json::Result<Value> {
    serde_json::from_slice(body)
}

/// Decodes responses and remembers their unknown parts. Shared by a client and its clones.
#[derive(Default)]
pub(super) struct Decoder {
    tolerance: Tolerance,
    read_cache: ReadCache,
}

impl Decoder {
    pub(super) fn new(tolerance: Tolerance) -> Self {
        Self {
            tolerance,
            read_cache: ReadCache::default(),
        }
    }

    /// Decodes a response. `read_path` is the path of the request if it was a GET.
    pub(super) fn decode<T: DeserializeOwned + Serialize>(
        &self,
        read_path: Option<&str>,
        body: &[u8],
    ) -> serde_json::Result<T> {
        let rules = self.tolerance.write_backs;
        // Only the responses that a later request may send back are remembered.
        if let Some(path) = read_path
            && rules.iter().any(|rule| matches_template(rule.read_path, path))
        {
            let remember = |response| self.read_cache.remember(path, response);
            return self.tolerance.decode_and_report(body, Some(&remember));
        }
        self.tolerance.decode(body)
    }

    /// Returns the request `body` with the unknown parts from the last read of its resource restored, or
    /// `None` if there is nothing to restore.
    pub(super) fn restore_unknown_parts(&self, method: &str, path: &str, body: &[u8]) -> Option<Vec<u8>> {
        let all_rules = self.tolerance.write_backs.iter();
        let rules: Vec<&WriteBack> = all_rules.filter(|rule| rule.applies_to(method, path)).collect();
        // Most requests have no rule, and their bodies need not be parsed.
        if rules.is_empty() {
            return None;
        }
        let original = parse(body).ok()?;
        let mut restored = original.clone();
        for rule in rules {
            self.read_cache.restore(rule, path, &mut restored);
        }
        if restored == original {
            return None;
        }
        Some(restored.to_string().into_bytes())
    }
}

#[cfg(test)]
mod tests;
