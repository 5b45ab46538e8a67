//! Adds labels to a published wire type, which cannot gain a field without breaking its users.

use std::ops::Deref;

use hearth_types::Labels;
use serde::{Deserialize, Serialize};

/// A resource, or the request that creates one, with the field `labels` beside its own fields.
///
/// Deserializing it ignores unknown fields, so a server reads a request with `hearth_api::LabeledJson`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Labeled<T> {
    #[serde(flatten)]
    pub value: T,
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
}

impl<T> Labeled<T> {
    pub const fn new(value: T, labels: Labels) -> Self {
        Self { value, labels }
    }
}

impl<T> Deref for Labeled<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}
