//! Keyspace handles, and the limit on their keys.

use std::sync::Mutex;

use crate::error::EngineError;
use crate::mutex::lock;

/// Maximum length of a key.
pub const MAX_KEY_BYTES: usize = 65_535;

/// The names that this process has used. A program has a few fixed names, so they are never freed.
static NAMES: Mutex<Vec<&'static str>> = Mutex::new(Vec::new());

/// A named part of an engine. Cheap to clone, and valid for every engine that has opened the name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Keyspace {
    name: &'static str,
    /// The position of `name` in [`NAMES`]. It differs between runs, so no result may depend on its order.
    index: usize,
}

impl Keyspace {
    pub(crate) fn named(name: &str) -> Result<Keyspace, EngineError> {
        let allowed = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_' || b == b'-';
        if name.is_empty() || name.len() > 64 || !name.bytes().all(allowed) {
            return Err(EngineError::Name(name.to_owned()));
        }
        let mut names = lock(&NAMES);
        if let Some((index, &name)) = names.iter().enumerate().find(|(_, known)| **known == name) {
            return Ok(Keyspace { name, index });
        }
        let index = names.len();
        let name: &'static str = name.to_owned().leak();
        names.push(name);
        Ok(Keyspace { name, index })
    }

    pub fn name(&self) -> &str {
        self.name
    }

    pub(crate) fn not_open(&self) -> EngineError {
        EngineError::NoKeyspace(self.name.to_owned())
    }
}

/// A map from keyspaces to `T` whose look-up is an array access.
#[derive(Clone, Debug)]
pub(crate) struct KeyspaceMap<T> {
    slots: Vec<Option<(Keyspace, T)>>,
}

impl<T> Default for KeyspaceMap<T> {
    fn default() -> Self {
        KeyspaceMap { slots: Vec::new() }
    }
}

impl<T> KeyspaceMap<T> {
    pub(crate) fn get(&self, keyspace: &Keyspace) -> Option<&T> {
        let (_, value) = self.slots.get(keyspace.index)?.as_ref()?;
        Some(value)
    }

    fn slot(&mut self, keyspace: &Keyspace) -> &mut Option<(Keyspace, T)> {
        if self.slots.len() <= keyspace.index {
            self.slots.resize_with(keyspace.index + 1, || None);
        }
        &mut self.slots[keyspace.index]
    }

    pub(crate) fn get_or_default(&mut self, keyspace: &Keyspace) -> &mut T
    where
        T: Default,
    {
        let slot = self.slot(keyspace);
        let (_, value) = slot.get_or_insert_with(|| (keyspace.clone(), T::default()));
        value
    }

    pub(crate) fn insert(&mut self, keyspace: &Keyspace, value: T) -> Option<T> {
        let (_, old) = self.slot(keyspace).replace((keyspace.clone(), value))?;
        Some(old)
    }

    pub(crate) fn remove(&mut self, keyspace: &Keyspace) {
        *self.slot(keyspace) = None;
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Keyspace, &T)> {
        self.slots
            .iter()
            .flatten()
            .map(|(keyspace, value)| (keyspace, value))
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &T> {
        self.iter().map(|(_, value)| value)
    }
}
