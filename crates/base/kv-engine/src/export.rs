//! Export of keyspaces as a byte stream, and import from one.
//!
//! The stream is a sequence of frames, `length u32 | crc32 u32 | payload`. Integers are little-endian, and
//! the length and checksum cover the payload. A payload starts with its kind:
//! - 1, pairs: `name length u8 | name | (key length u32 | value length u32 | key | value)*`
//! - 2, end: `number of pairs u64`
//!
//! The receiver may get the stream split at any byte.

use std::ops::Bound;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::backend::Replace;
use crate::buffer::Buffer;
use crate::error::EngineError;
use crate::keyspace::Keyspace;
use crate::range::Range;
use crate::snapshot::Snapshot;

/// Size of a frame's length and checksum.
const HEADER_BYTES: usize = 8;
/// A longer frame is treated as corruption.
const MAX_FRAME_BYTES: usize = 1 << 30;
const KIND_PAIRS: u8 = 1;
const KIND_END: u8 = 2;

/// An export in progress. See [`Snapshot::export`].
#[derive(Debug)]
pub struct Export {
    snapshot: Snapshot,
    /// The keyspaces that remain to be exported, in reverse order.
    keyspaces: Vec<Keyspace>,
    /// The keyspace being exported and its iterator.
    current: Option<(Keyspace, Range)>,
    pair_count: u64,
    ended: bool,
}

impl Export {
    pub(crate) fn new(snapshot: Snapshot, keyspaces: &[Keyspace]) -> Export {
        let keyspaces = keyspaces.iter().rev().cloned().collect();
        Export {
            snapshot,
            keyspaces,
            current: None,
            pair_count: 0,
            ended: false,
        }
    }

    /// Returns the next frame, of about `max_bytes` (a single pair may exceed that), or `None` after the end
    /// frame.
    pub fn next_chunk(&mut self, max_bytes: usize) -> Result<Option<Bytes>, EngineError> {
        if self.ended {
            return Ok(None);
        }
        loop {
            if let Some(frame) = self.next_pairs_frame(max_bytes)? {
                return Ok(Some(frame));
            }

            // Move on to the next keyspace, or end the stream after the last one.
            self.current = None;
            let Some(keyspace) = self.keyspaces.pop() else {
                self.ended = true;
                let mut payload = BytesMut::new();
                payload.put_u8(KIND_END);
                payload.put_u64_le(self.pair_count);
                return Ok(Some(encode_frame(&payload)));
            };
            let range = self
                .snapshot
                .range(&keyspace, (Bound::Unbounded, Bound::Unbounded))?;
            self.current = Some((keyspace, range));
        }
    }

    /// Returns a frame with the next pairs of the current keyspace. Returns `None` if that keyspace has no
    /// more pairs, or if there is no current keyspace yet.
    fn next_pairs_frame(&mut self, max_bytes: usize) -> Result<Option<Bytes>, EngineError> {
        let Some((keyspace, range)) = &mut self.current else {
            return Ok(None);
        };
        let mut payload = BytesMut::new();
        payload.put_u8(KIND_PAIRS);
        payload.put_u8(u8::try_from(keyspace.name().len()).unwrap_or(u8::MAX));
        payload.put_slice(keyspace.name().as_bytes());

        // A frame takes at least one pair, however small `max_bytes` is.
        let mut has_pairs = false;
        while !has_pairs || payload.len() < max_bytes {
            let Some(pair) = range.next() else { break };
            let (key, value) = pair?;
            payload.put_u32_le(u32::try_from(key.len()).map_err(|_| EngineError::Key(key.len()))?);
            payload.put_u32_le(u32::try_from(value.len()).map_err(|_| EngineError::Key(value.len()))?);
            payload.put_slice(&key);
            payload.put_slice(&value);
            self.pair_count += 1;
            has_pairs = true;
        }
        if !has_pairs {
            return Ok(None);
        }
        Ok(Some(encode_frame(&payload)))
    }
}

fn encode_frame(payload: &[u8]) -> Bytes {
    let mut framed = BytesMut::with_capacity(HEADER_BYTES + payload.len());
    framed.put_u32_le(u32::try_from(payload.len()).unwrap_or(u32::MAX));
    framed.put_u32_le(crc32fast::hash(payload));
    framed.put_slice(payload);
    framed.freeze()
}

/// Parses and verifies an export without an engine. Feed it every byte, then check
/// [`ExportReader::is_complete`].
#[derive(Debug, Default)]
pub struct ExportReader {
    buffer: BytesMut,
    pair_count: u64,
    ended: bool,
}

/// Pairs of one keyspace, in the order of the export.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExportedPairs {
    pub keyspace: String,
    pub pairs: Vec<(Bytes, Bytes)>,
}

impl ExportReader {
    /// Consumes the next bytes and returns the pairs of the frames that they complete. Bytes after the end of
    /// the export remain in [`ExportReader::unconsumed`].
    pub fn feed(&mut self, bytes: &[u8]) -> Result<Vec<ExportedPairs>, EngineError> {
        self.buffer.extend_from_slice(bytes);
        let mut decoded = Vec::new();
        loop {
            if self.ended {
                return Ok(decoded);
            }
            let Some((mut header, _)) = self.buffer.split_at_checked(HEADER_BYTES) else {
                return Ok(decoded);
            };
            let length = header.get_u32_le() as usize;
            let crc = header.get_u32_le();
            if length > MAX_FRAME_BYTES {
                return Err(EngineError::Import("a frame has an impossible length"));
            }
            if self.buffer.len() < HEADER_BYTES + length {
                return Ok(decoded);
            }
            self.buffer.advance(HEADER_BYTES);
            let payload = self.buffer.split_to(length).freeze();
            if crc32fast::hash(&payload) != crc {
                return Err(EngineError::Import("a checksum is wrong"));
            }
            if let Some(pairs) = self.decode_frame(payload)? {
                decoded.push(pairs);
            }
        }
    }

    /// Whether the end frame has been read.
    pub fn is_complete(&self) -> bool {
        self.ended
    }

    /// Returns the bytes that were fed but not consumed: a partial frame, or data after the end of the
    /// export.
    pub fn unconsumed(&self) -> &[u8] {
        &self.buffer
    }

    /// Returns the number of pairs read so far.
    pub fn pair_count(&self) -> u64 {
        self.pair_count
    }

    /// Returns the pairs in a frame's payload, or `None` for the end frame.
    fn decode_frame(&mut self, mut payload: Bytes) -> Result<Option<ExportedPairs>, EngineError> {
        const TRUNCATED_FRAME: EngineError = EngineError::Import("a frame is too short");
        match payload.try_get_u8().map_err(|_| TRUNCATED_FRAME)? {
            KIND_END => {
                self.ended = true;
                let expected_count = payload.try_get_u64_le().map_err(|_| TRUNCATED_FRAME)?;
                if expected_count == self.pair_count {
                    Ok(None)
                } else {
                    Err(EngineError::Import("pairs are missing"))
                }
            }
            KIND_PAIRS => {
                let name_length = usize::from(payload.try_get_u8().map_err(|_| TRUNCATED_FRAME)?);
                if payload.len() < name_length {
                    return Err(TRUNCATED_FRAME);
                }
                let name = payload.split_to(name_length);
                let keyspace = String::from_utf8_lossy(&name).into_owned();
                let mut pairs = Vec::new();
                while payload.has_remaining() {
                    let key_length = payload.try_get_u32_le().map_err(|_| TRUNCATED_FRAME)? as usize;
                    let value_length = payload.try_get_u32_le().map_err(|_| TRUNCATED_FRAME)? as usize;
                    if payload.len() < key_length + value_length {
                        return Err(TRUNCATED_FRAME);
                    }
                    let key = payload.split_to(key_length);
                    let value = payload.split_to(value_length);
                    pairs.push((key, value));
                }
                self.pair_count += pairs.len() as u64;
                Ok(Some(ExportedPairs { keyspace, pairs }))
            }
            _ => Err(EngineError::Import("a frame of an unknown kind")),
        }
    }
}

/// An import in progress. Pass every byte of an export to [`Import::feed`], then call [`Import::finish`].
///
/// The keyspaces are unchanged until `finish`, and stay so if the import is dropped. No other import of the
/// same keyspaces may run at the same time. Writes to them during the import are lost when it finishes.
#[derive(Debug)]
pub struct Import {
    buffer: Arc<Buffer>,
    keyspaces: Vec<Keyspace>,
    target: Replace,
    reader: ExportReader,
}

impl Import {
    pub(crate) fn begin(buffer: Arc<Buffer>, keyspaces: &[Keyspace]) -> Result<Import, EngineError> {
        Ok(Import {
            target: buffer.backend.begin_replace(keyspaces)?,
            buffer,
            keyspaces: keyspaces.to_vec(),
            reader: ExportReader::default(),
        })
    }

    /// Consumes the next bytes of the export.
    pub fn feed(&mut self, bytes: &[u8]) -> Result<(), EngineError> {
        for ExportedPairs { keyspace, pairs } in self.reader.feed(bytes)? {
            self.target.put(&keyspace, pairs)?;
        }
        if self.reader.is_complete() && !self.reader.unconsumed().is_empty() {
            return Err(EngineError::Import("something follows its end"));
        }
        Ok(())
    }

    /// Replaces the keyspaces atomically and durably. This starts with a checkpoint.
    pub fn finish(self) -> Result<(), EngineError> {
        if !self.reader.is_complete() {
            return Err(EngineError::Import("its end is missing"));
        }
        self.buffer.replace(&self.keyspaces, self.target)
    }
}
