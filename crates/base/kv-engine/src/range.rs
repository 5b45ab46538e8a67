//! Iteration over keys in order.

use bytes::Bytes;

use crate::EngineError;
use crate::disk::DiskRange;
use crate::memory::MemoryRange;

/// A double-ended iterator over key-value pairs in key order.
#[derive(Debug)]
pub struct Range {
    kind: Kind,
}

#[derive(Debug)]
enum Kind {
    Empty,
    Disk(DiskRange),
    Memory(MemoryRange),
}

impl Range {
    pub(crate) fn empty() -> Range {
        Range { kind: Kind::Empty }
    }

    pub(crate) fn disk(range: DiskRange) -> Range {
        Range {
            kind: Kind::Disk(range),
        }
    }

    pub(crate) fn memory(range: MemoryRange) -> Range {
        Range {
            kind: Kind::Memory(range),
        }
    }
}

impl Iterator for Range {
    type Item = Result<(Bytes, Bytes), EngineError>;

    fn next(&mut self) -> Option<Self::Item> {
        match &mut self.kind {
            Kind::Empty => None,
            Kind::Disk(range) => range.next(),
            Kind::Memory(range) => range.next().map(Ok),
        }
    }
}

impl DoubleEndedIterator for Range {
    fn next_back(&mut self) -> Option<Self::Item> {
        match &mut self.kind {
            Kind::Empty => None,
            Kind::Disk(range) => range.next_back(),
            Kind::Memory(range) => range.next_back().map(Ok),
        }
    }
}
