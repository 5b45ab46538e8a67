//! Point-in-time views of an engine.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use crate::backend::BackendSnapshot;
use crate::buffer::Layers;
use crate::error::EngineError;
use crate::export::Export;
use crate::keyspace::Keyspace;
use crate::range::Range;
use crate::span::Span;

/// A consistent point-in-time view of an engine. Cheap to clone.
#[derive(Clone)]
pub struct Snapshot {
    view: Arc<View>,
}

pub(crate) struct View {
    pub(crate) layers: Layers,
    pub(crate) backend: BackendSnapshot,
}

impl std::fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Snapshot").finish_non_exhaustive()
    }
}

impl Snapshot {
    pub(crate) fn new(layers: Layers, backend: BackendSnapshot) -> Snapshot {
        Snapshot {
            view: Arc::new(View { layers, backend }),
        }
    }

    /// Returns the value of `key`.
    pub fn get(&self, keyspace: &Keyspace, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        match self.view.layers.get(keyspace, key) {
            Some(value) => Ok(value),
            None => self.view.backend.get(keyspace, key),
        }
    }

    /// Iterates over the pairs in `bounds` in ascending order; use `.rev()` for descending order. The range
    /// is empty if its start is after its end.
    pub fn range<'a>(
        &self,
        keyspace: &Keyspace,
        bounds: (Bound<&'a [u8]>, Bound<&'a [u8]>),
    ) -> Result<Range, EngineError> {
        self.span(keyspace, Span::new(bounds))
    }

    /// Iterates over the pairs whose key starts with `prefix`, in ascending order.
    pub fn prefix(&self, keyspace: &Keyspace, prefix: &[u8]) -> Result<Range, EngineError> {
        self.span(keyspace, Span::with_prefix(prefix))
    }

    fn span(&self, keyspace: &Keyspace, span: Span) -> Result<Range, EngineError> {
        if !self.view.backend.is_open(keyspace) {
            return Err(keyspace.not_open());
        }
        Ok(Range::new(self.view.clone(), keyspace.clone(), span))
    }

    /// Exports `keyspaces` as a checksummed byte stream.
    pub fn export(&self, keyspaces: &[Keyspace]) -> Export {
        Export::new(self.clone(), keyspaces)
    }
}
