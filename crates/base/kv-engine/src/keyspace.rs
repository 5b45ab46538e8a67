//! Keyspace handles, and the limit on their keys.

/// Maximum length of a key.
pub const MAX_KEY_BYTES: usize = 65_535;

/// A named part of an engine. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Keyspace {
    pub(crate) name: std::sync::Arc<str>,
}

impl Keyspace {
    pub fn name(&self) -> &str {
        &self.name
    }
}
