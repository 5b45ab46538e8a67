//! How clients read the responses of later releases.
//!
//! Wire types are strict, because servers read requests and stored records with them, and they cannot gain a field or
//! a variant for unknown data without breaking programs. So the client is tolerant, and not the type:
//!
//! - An unknown field is left out, and an unknown enum value is read as a known one, its stand-in.
//! - A request that sends back a part of an earlier response gets both back ([`WriteBack`]).
//! - A program that shows responses can [`observe`] them as they were sent.

mod decode;
mod deserializer;
mod write_back;

use std::sync::OnceLock;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use self::decode::Document;
use self::write_back::{Reads, matches};
pub use self::write_back::{WriteBack, restore};

/// The JSON fields that map names to text. Any name is valid in a map, so an entry counts as unknown if it has another type.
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

/// What the client of one service needs to know to tolerate later releases.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tolerance {
    /// An unknown enum value is read as the first of these words that the enum has, or else as its first variant. List
    /// a word if the first variant would claim that something is ready, finished or private.
    pub stand_ins: &'static [&'static str],
    /// The requests that send back a part of a response.
    pub write_backs: &'static [WriteBack],
}

/// An enum value that this version does not know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnknownValue {
    /// The name of the JSON field.
    pub field: String,
    /// What the server sent.
    pub value: String,
    /// What the typed response has in its place.
    pub stand_in: &'static str,
}

/// A response, before and after it was read.
#[derive(Clone, Debug)]
pub struct Received {
    /// What the server sent.
    pub sent: Value,
    /// The typed response, as JSON again.
    pub known: Value,
    /// The values that were replaced by stand-ins.
    pub unknown_values: Vec<UnknownValue>,
}

static OBSERVER: OnceLock<fn(&Received)> = OnceLock::new();

/// Passes every response that a client of this process reads to `observer`. Only the first call has an effect.
pub fn observe(observer: fn(&Received)) {
    OBSERVER.get_or_init(|| observer);
}

impl Tolerance {
    /// Reads JSON that is not the response to a request, such as an event.
    ///
    /// # Errors
    /// When `body` is not JSON, lacks a required field or has a value of another type.
    pub fn decode<T: DeserializeOwned + Serialize>(&self, body: &[u8]) -> serde_json::Result<T> {
        self.decode_and_keep(body, None)
    }

    fn decode_and_keep<T: DeserializeOwned + Serialize>(
        &self,
        body: &[u8],
        keep: Option<&dyn Fn(Received)>,
    ) -> serde_json::Result<T> {
        let mut document = Document::new(parse(body)?, self.stand_ins);
        let typed = document.decode()?;
        if keep.is_some() || OBSERVER.get().is_some() {
            let received = Received {
                sent: parse(body)?,
                known: parse(&serde_json::to_vec(&typed)?)?,
                unknown_values: document.unknown_values,
            };
            if let Some(observer) = OBSERVER.get() {
                observer(&received);
            }
            if let Some(keep) = keep {
                keep(received);
            }
        }
        Ok(typed)
    }
}

/// Not generic, so that the parser is compiled once.
fn parse(body: &[u8]) -> serde_json::Result<Value> {
    serde_json::from_slice(body)
}

/// The state that a client and its clones share.
#[derive(Default)]
pub(super) struct Decoder {
    tolerance: Tolerance,
    reads: Reads,
}

impl Decoder {
    pub(super) fn new(tolerance: Tolerance) -> Self {
        Self {
            tolerance,
            reads: Reads::default(),
        }
    }

    /// Reads a response. `read_path` is the path of the request, if that was a GET.
    pub(super) fn decode<T: DeserializeOwned + Serialize>(
        &self,
        read_path: Option<&str>,
        body: &[u8],
    ) -> serde_json::Result<T> {
        let mut rules = self.tolerance.write_backs.iter();
        match read_path.filter(|path| rules.any(|rule| matches(rule.read_path, path))) {
            Some(path) => {
                let remember = |response| self.reads.remember(path, response);
                self.tolerance.decode_and_keep(body, Some(&remember))
            }
            None => self.tolerance.decode(body),
        }
    }

    /// The body of a request for `path` with the unknown parts of its resource, if there are any.
    pub(super) fn complete(&self, method: &str, path: &str, body: &[u8]) -> Option<Vec<u8>> {
        let rules = self.tolerance.write_backs.iter();
        let mut rules = rules.filter(|rule| rule.applies_to(method, path)).peekable();
        rules.peek()?;
        let given = parse(body).ok()?;
        let mut completed = given.clone();
        for rule in rules {
            self.reads.restore(rule, path, &mut completed);
        }
        (completed != given).then(|| completed.to_string().into_bytes())
    }
}

#[cfg(test)]
mod tests;
