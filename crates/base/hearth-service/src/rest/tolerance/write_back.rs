//! Preserves unknown fields and values across a read-modify-write.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use serde_json::{Map, Value};

use super::DecodedResponse;

/// Maximum number of resources whose last response a client caches. Above it, the oldest entry is evicted.
const MAX_CACHED_READS: usize = 4096;

/// Describes a part of a request that has the same type as a part of a GET response. Callers typically read
/// that part, modify it and send it back.
#[derive(Clone, Copy, Debug)]
pub struct WriteBack {
    /// The request's path, as in the OpenAPI document.
    pub write_path: &'static str,
    /// The request's method, if the path has several methods with different bodies.
    pub method: Option<&'static str>,
    /// The JSON pointer to the part in the request. The empty pointer means the whole body.
    pub request_part: &'static str,
    /// The path of the GET. Its parameters are at the same positions as those of `write_path`.
    pub read_path: &'static str,
    /// The JSON pointer to the part in the response.
    pub response_part: &'static str,
}

impl WriteBack {
    /// Creates a rule for a request to `path` whose whole body is the part `response_part` of the resource at
    /// the same path.
    #[must_use]
    pub const fn body(path: &'static str, response_part: &'static str) -> Self {
        Self {
            write_path: path,
            method: None,
            request_part: "",
            read_path: path,
            response_part,
        }
    }

    /// Creates a rule for a request to `path` that has the field at `pointer` in common with the resource at
    /// the same path.
    #[must_use]
    pub const fn field(path: &'static str, pointer: &'static str) -> Self {
        Self {
            request_part: pointer,
            ..Self::body(path, pointer)
        }
    }

    /// Sets the path from which the resource is read, if it differs from the request's path.
    #[must_use]
    pub const fn read_at(self, read_path: &'static str) -> Self {
        Self { read_path, ..self }
    }

    /// Restricts the rule to requests with this method.
    #[must_use]
    pub const fn only(self, method: &'static str) -> Self {
        Self {
            method: Some(method),
            ..self
        }
    }

    /// Returns whether this rule applies to a request.
    #[must_use]
    pub fn applies_to(&self, method: &str, path: &str) -> bool {
        self.method.is_none_or(|rule_method| rule_method == method) && matches_template(self.write_path, path)
    }

    /// Returns the GET path of the resource that a request to `path` modifies: `read_path`, with each
    /// parameter replaced by the segment at the same position in `path`.
    fn resource_path(&self, path: &str) -> String {
        let mut request_segments = path.split('/');
        let mut segments = Vec::new();
        for template_segment in self.read_path.split('/') {
            match request_segments.next() {
                Some(value) if is_parameter(template_segment) => segments.push(value),
                _ => segments.push(template_segment),
            }
        }
        segments.join("/")
    }
}

fn is_parameter(segment: &str) -> bool {
    segment.starts_with('{')
}

/// Returns whether `path` matches an OpenAPI path template.
pub(super) fn matches_template(template: &str, path: &str) -> bool {
    let mut pairs = template.split('/').zip(path.split('/'));
    template.split('/').count() == path.split('/').count()
        && pairs.all(|(expected, actual)| is_parameter(expected) || expected == actual)
}

struct CachedRead {
    path: String,
    response: DecodedResponse,
}

/// The latest GET response of each resource, if that response had unknown parts.
#[derive(Default)]
pub(super) struct ReadCache(Mutex<VecDeque<CachedRead>>);

impl ReadCache {
    pub(super) fn remember(&self, path: &str, response: DecodedResponse) {
        let mut reads = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        reads.retain(|read| read.path != path);
        if response.decoded == response.original {
            return;
        }
        if reads.len() == MAX_CACHED_READS {
            reads.pop_front();
        }
        reads.push_back(CachedRead {
            path: path.to_owned(),
            response,
        });
    }

    /// Adds to the `body` of a request for `path` the unknown parts that were hidden from the caller when it
    /// read the resource.
    pub(super) fn restore(&self, rule: &WriteBack, path: &str, body: &mut Value) {
        let resource = rule.resource_path(path);
        let reads = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(read) = reads.iter().find(|read| read.path == resource)
            && let Some(decoded) = read.response.decoded.pointer(rule.response_part)
            && let Some(original) = read.response.original.pointer(rule.response_part)
            && let Some(part) = body.pointer_mut(rule.request_part)
        {
            restore(part, decoded, original);
        }
    }
}

/// Performs a three-way merge. `original` is the server's response, `decoded` is the part of it that this
/// version understood, and `current` is the caller's modified copy of `decoded`. Wherever the caller changed
/// nothing, `current` is reset to `original`.
pub fn restore(current: &mut Value, decoded: &Value, original: &Value) {
    match (current, decoded, original) {
        (Value::Object(current), Value::Object(decoded), Value::Object(original)) => {
            restore_fields(current, decoded, original);
        }
        // Decoded and original items can be paired by position only if the lengths are equal.
        (Value::Array(current), Value::Array(decoded), Value::Array(original))
            if decoded.len() == original.len() =>
        {
            restore_items(current, decoded, original);
        }
        // Any other value is restored as a whole, or not at all.
        (current, decoded, original) => {
            if *current == *decoded {
                current.clone_from(original);
            }
        }
    }
}

fn restore_fields(
    current: &mut Map<String, Value>,
    decoded: &Map<String, Value>,
    original: &Map<String, Value>,
) {
    // In objects such as health checks, `protocol` determines which other fields are valid. If the caller
    // changed it, the object counts as a new one, and the old unknown fields are left out.
    if current.get("protocol") != decoded.get("protocol") {
        return;
    }
    for (name, original_value) in original {
        match (current.get_mut(name), decoded.get(name)) {
            (Some(current_value), Some(decoded_value)) => {
                restore(current_value, decoded_value, original_value);
            }
            // Decoding dropped this field, so the caller never saw it.
            (None, None) => {
                current.insert(name.clone(), original_value.clone());
            }
            // The caller has set or removed the field.
            _ => {}
        }
    }
}

/// Array items have no identity, so an item is recognized only if it equals a decoded item, at any position.
/// A changed item counts as a new one, and nothing is restored in it.
fn restore_items(current: &mut [Value], decoded: &[Value], original: &[Value]) {
    let mut unmatched = VecDeque::from_iter(decoded.iter().zip(original));
    for item in current {
        if let Some(index) = unmatched
            .iter()
            .position(|(decoded_item, _)| **decoded_item == *item)
            && let Some((decoded_item, original_item)) = unmatched.remove(index)
        {
            restore(item, decoded_item, original_item);
        }
    }
}
