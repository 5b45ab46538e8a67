//! Preserves unknown fields and values across a read-modify-write.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use serde_json::Value;

use super::Received;

/// Maximum number of resources whose last response a client caches. Above it, the oldest entry is evicted.
const MAX_READS: usize = 4096;

/// Describes a part of a request that has the same type as a part of a GET response. Callers typically read
/// that part, modify it and send it back.
#[derive(Clone, Copy, Debug)]
pub struct WriteBack {
    /// The request's path, as in the OpenAPI document.
    pub write_path: &'static str,
    /// The request's method, if the path has several methods with different bodies.
    pub method: Option<&'static str>,
    /// The JSON pointer to the part in the request.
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
        self.method.is_none_or(|only| only == method) && matches(self.write_path, path)
    }

    /// Returns the GET path of the resource that a request to `path` modifies.
    fn resource_of(&self, path: &str) -> String {
        let mut given = path.split('/');
        let segments = self.read_path.split('/').map(|segment| {
            let value = given.next().filter(|_| is_parameter(segment));
            value.unwrap_or(segment)
        });
        Vec::from_iter(segments).join("/")
    }
}

fn is_parameter(segment: &str) -> bool {
    segment.starts_with('{')
}

/// Returns whether `path` matches an OpenAPI path template.
pub(super) fn matches(template: &str, path: &str) -> bool {
    let mut pairs = template.split('/').zip(path.split('/'));
    template.split('/').count() == path.split('/').count()
        && pairs.all(|(expected, given)| is_parameter(expected) || expected == given)
}

struct Read {
    path: String,
    response: Received,
}

/// The latest GET response of each resource, if that response had unknown parts.
#[derive(Default)]
pub(super) struct Reads(Mutex<VecDeque<Read>>);

impl Reads {
    pub(super) fn remember(&self, path: &str, response: Received) {
        let mut reads = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        reads.retain(|read| read.path != path);
        if response.known == response.sent {
            return;
        }
        if reads.len() == MAX_READS {
            reads.pop_front();
        }
        reads.push_back(Read {
            path: path.to_owned(),
            response,
        });
    }

    /// Adds to the `body` of a request for `path` the unknown parts that were hidden from the caller when it
    /// read the resource.
    pub(super) fn restore(&self, rule: &WriteBack, path: &str, body: &mut Value) {
        let resource = rule.resource_of(path);
        let reads = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(read) = reads.iter().find(|read| read.path == resource)
            && let Some(known) = read.response.known.pointer(rule.response_part)
            && let Some(sent) = read.response.sent.pointer(rule.response_part)
            && let Some(part) = body.pointer_mut(rule.request_part)
        {
            restore(part, known, sent);
        }
    }
}

/// Performs a three-way merge. `sent` is the server's response, `known` is the part of it that this version
/// understood, and `current` is the caller's modified copy of `known`. Wherever the caller changed nothing,
/// `current` is reset to `sent`.
///
/// Array items have no identity, so a changed item counts as a new one and nothing is restored in it. The
/// same applies to an object whose `protocol` changed, such as a replaced health check.
pub fn restore(current: &mut Value, known: &Value, sent: &Value) {
    match (current, known, sent) {
        (Value::Object(current), Value::Object(known), Value::Object(sent)) => {
            if current.get("protocol") != known.get("protocol") {
                return;
            }
            for (name, sent) in sent {
                match (current.get_mut(name), known.get(name)) {
                    (Some(current), Some(known)) => restore(current, known, sent),
                    (None, None) => drop(current.insert(name.clone(), sent.clone())),
                    // The caller has set or removed the field.
                    _ => {}
                }
            }
        }
        (Value::Array(current), Value::Array(known), Value::Array(sent)) if known.len() == sent.len() => {
            let mut unmatched = VecDeque::from_iter(known.iter().zip(sent));
            for item in current {
                let index = unmatched.iter().position(|(known, _)| **known == *item);
                if let Some((known, sent)) = index.and_then(|index| unmatched.remove(index)) {
                    restore(item, known, sent);
                }
            }
        }
        (current, known, sent) => {
            if *current == *known {
                current.clone_from(sent);
            }
        }
    }
}
