//! Raft snapshots: the complete content of a region as a stream of frames.
//!
//! ```text
//!   kind (1) | key length (4) | value length (4) | key | value
//!
//!   kind 0:      the region's description (first frame)
//!   kind 1 to 4: a pair of the table raw, lock, write or default
//!   kind 255:    end of the snapshot
//! ```
//!
//! A snapshot is installed in a single engine batch. Its size is bounded, because a region grows only
//! slightly beyond the size at which it is split.

use std::ops::Bound;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use flaredb_core::region::Region;
use kv_engine::{Batch, Keyspace, Range, Snapshot};
use prost::Message;
use raft_host::{MachineError, SnapshotSink, SnapshotSource};

use crate::live_locks::TableBatch;
use crate::lock_cache::LockEdit;
use crate::registry::RegionRegistry;
use crate::tables::{StorageError, Tables, as_slices};

const KIND_DESCRIPTION: u8 = 0;
/// The kind of the first data table's frames. The other tables follow in the order of `Tables::data_tables`.
const KIND_FIRST_TABLE: usize = 1;
const KIND_LOCK: usize = KIND_FIRST_TABLE + 1;
const KIND_END: u8 = 255;
const FRAME_HEADER_BYTES: usize = 9;

struct Frame {
    kind: u8,
    key: Bytes,
    value: Bytes,
}

fn damaged() -> StorageError {
    StorageError::Corrupt("snapshot")
}

fn write_frame(out: &mut BytesMut, kind: u8, key: &[u8], value: &[u8]) {
    out.put_u8(kind);
    out.put_u32(u32::try_from(key.len()).unwrap_or(u32::MAX));
    out.put_u32(u32::try_from(value.len()).unwrap_or(u32::MAX));
    out.put_slice(key);
    out.put_slice(value);
}

/// The pairs of one table that have yet to be serialized.
struct TableCursor {
    frame_kind: u8,
    pairs: Range,
}

/// Serializes a region from an engine snapshot.
pub(crate) struct RegionSnapshotSource {
    tables: Tables,
    snapshot: Snapshot,
    region: Region,
    has_written_description: bool,
    next_table_index: usize,
    current_table: Option<TableCursor>,
    finished: bool,
    /// If set to n, every n-th pair is omitted. Tests inject this bug to prove that it is detected.
    skip_every: Option<u64>,
    /// Number of pairs read so far, for `skip_every`.
    pairs_read: u64,
}

impl RegionSnapshotSource {
    pub(crate) fn new(
        tables: Tables,
        snapshot: Snapshot,
        region: Region,
        skip_every: Option<u64>,
    ) -> RegionSnapshotSource {
        RegionSnapshotSource {
            tables,
            snapshot,
            region,
            has_written_description: false,
            next_table_index: 0,
            current_table: None,
            finished: false,
            skip_every,
            pairs_read: 0,
        }
    }

    /// Appends frames until `out` has at least `target_bytes` bytes or the snapshot ends.
    fn fill(&mut self, out: &mut BytesMut, target_bytes: usize) -> Result<(), StorageError> {
        if !self.has_written_description {
            write_frame(out, KIND_DESCRIPTION, &[], &self.region.encode_to_vec());
            self.has_written_description = true;
        }
        while out.len() < target_bytes && !self.finished {
            let Some(table) = &mut self.current_table else {
                self.open_next_table_or_finish(out)?;
                continue;
            };
            let Some(pair) = table.pairs.next() else {
                self.current_table = None;
                continue;
            };
            let (key, value) = pair?;
            self.pairs_read += 1;
            let is_skipped = self.skip_every.is_some_and(|n| self.pairs_read.is_multiple_of(n));
            if !is_skipped {
                write_frame(out, table.frame_kind, &key, &value);
            }
        }
        Ok(())
    }

    fn open_next_table_or_finish(&mut self, out: &mut BytesMut) -> Result<(), StorageError> {
        let table_index = self.next_table_index;
        match self.tables.data_tables().get(table_index) {
            None => {
                write_frame(out, KIND_END, &[], &[]);
                self.finished = true;
            }
            Some((keyspace, has_encoded_keys)) => {
                let bounds = Tables::table_bounds(&self.region.start, &self.region.end, *has_encoded_keys);
                let pairs = self.snapshot.range(keyspace, as_slices(&bounds))?;
                // There are only four tables, so the conversion cannot fail.
                let frame_kind = u8::try_from(KIND_FIRST_TABLE + table_index).unwrap_or(KIND_END);
                self.current_table = Some(TableCursor { frame_kind, pairs });
                self.next_table_index += 1;
            }
        }
        Ok(())
    }
}

impl SnapshotSource for RegionSnapshotSource {
    fn next_chunk(&mut self, target_bytes: usize) -> Result<Option<Bytes>, MachineError> {
        if self.finished {
            return Ok(None);
        }
        // Leave room for the last frame, which may go past `target_bytes`.
        let mut out = BytesMut::with_capacity(target_bytes + target_bytes / 4);
        self.fill(&mut out, target_bytes)?;
        Ok(Some(out.freeze()))
    }
}

/// Receives a snapshot. Its chunks are staged in the `incoming` table, so the replica is unchanged until
/// the [`Installation`] is written.
pub(crate) struct RegionSnapshotSink {
    tables: Tables,
    registry: Arc<RegionRegistry>,
    region_id: u64,
    chunk_count: u64,
    /// Whether the snapshot's range is reserved, which it stays until the sink is dropped.
    is_accepted: bool,
    absorbs_regions: bool,
}

/// The replacement of a replica by a snapshot.
pub(crate) struct Installation {
    /// All changes, so that a crash leaves either the old replica or the new one.
    pub(crate) batch: TableBatch,
    pub(crate) region: Region,
    /// The IDs of the local regions that `region` has absorbed in merges.
    pub(crate) absorbed: Vec<u64>,
}

fn chunk_key(region_id: u64, number: u64) -> Vec<u8> {
    [region_id.to_be_bytes(), number.to_be_bytes()].concat()
}

impl RegionSnapshotSink {
    pub(crate) fn new(tables: Tables, registry: Arc<RegionRegistry>, region_id: u64) -> RegionSnapshotSink {
        RegionSnapshotSink {
            tables,
            registry,
            region_id,
            chunk_count: 0,
            is_accepted: false,
            absorbs_regions: false,
        }
    }

    /// Deletes this region's staged chunks.
    pub(crate) fn discard(&self) -> Result<(), StorageError> {
        let mut batch = Batch::new();
        self.delete_staged_chunks(&mut batch);
        Ok(self.tables.engine.write(batch)?)
    }

    /// Reserves the snapshot's range. Returns false if a local region or another accepted snapshot is in the
    /// way.
    fn accept(&mut self) -> Result<bool, StorageError> {
        if self.is_accepted {
            return Ok(true);
        }
        let description = self.staged_region()?;
        // Locked first, so that a snapshot which is being installed shows either here or in the tables.
        let mut accepted = self.registry.accepted_snapshots();
        let Some(absorbed) = self.absorbed_regions(&description)? else {
            return Ok(false);
        };
        let overlaps = |other: &Region| other.overlaps(&description.start, &description.end);
        let is_being_replaced = |region: &Region| accepted.contains_key(&region.id);
        if accepted.values().any(overlaps) || absorbed.iter().any(is_being_replaced) {
            return Ok(false);
        }
        accepted.insert(self.region_id, description);
        self.is_accepted = true;
        self.absorbs_regions = !absorbed.is_empty();
        Ok(true)
    }

    /// Adds the deletion of this region's staged chunks to `batch`.
    fn delete_staged_chunks(&self, batch: &mut Batch) {
        let from = chunk_key(self.region_id, 0);
        let to = chunk_key(self.region_id, u64::MAX);
        batch.delete_range(
            &self.tables.incoming,
            (Bound::Included(from.as_slice()), Bound::Included(to.as_slice())),
        );
    }

    /// Decodes a snapshot's first frame, which must describe the region that this sink receives.
    fn decode_description(&self, frame: Frame) -> Result<Region, StorageError> {
        if frame.kind != KIND_DESCRIPTION {
            return Err(damaged());
        }
        let description = Region::decode(frame.value).map_err(|_| damaged())?;
        if description.id != self.region_id {
            return Err(damaged());
        }
        Ok(description)
    }

    /// Returns the region description from the first frame of the staged snapshot.
    fn staged_region(&self) -> Result<Region, StorageError> {
        let snapshot = self.tables.engine.snapshot()?;
        let mut buffer = BytesMut::new();
        for chunk in snapshot.prefix(&self.tables.incoming, &self.region_id.to_be_bytes())? {
            let (_, chunk_bytes) = chunk?;
            buffer.extend_from_slice(&chunk_bytes);
            if let Some(frame) = take_frame(&mut buffer) {
                return self.decode_description(frame);
            }
        }
        Err(damaged())
    }

    /// Returns the local regions that the incoming region, `description`, has absorbed in merges.
    ///
    /// Returns `None` if any other local region overlaps the incoming one. That region must be updated or
    /// removed before the snapshot can be installed.
    fn absorbed_regions(&self, description: &Region) -> Result<Option<Vec<Region>>, StorageError> {
        let mut absorbed = Vec::new();
        for local in self.tables.regions()? {
            if local.id == description.id {
                continue;
            }
            let is_merging_into_incoming = local.merging.is_some_and(|merge| merge.target == description.id);
            if is_merging_into_incoming && description.absorbed.contains(&local.id) {
                absorbed.push(local);
            } else if local.overlaps(&description.start, &description.end) {
                return Ok(None);
            }
        }
        Ok(Some(absorbed))
    }

    /// Adds to `batch` the deletion of everything that the snapshot of `description` replaces: the data in
    /// the region's previous and new ranges, and the local regions that it has absorbed. Returns the IDs of
    /// those regions.
    fn delete_replaced(
        &self,
        batch: &mut TableBatch,
        previous: Option<&Region>,
        description: &Region,
    ) -> Result<Vec<u64>, StorageError> {
        if let Some(previous) = previous {
            self.tables.delete_data(batch, &previous.start, &previous.end);
        }
        self.tables
            .delete_data(batch, &description.start, &description.end);
        if !self.absorbs_regions {
            return Ok(Vec::new());
        }
        let absorbed = self.absorbed_regions(description)?.ok_or_else(damaged)?;
        for region in &absorbed {
            self.tables.delete_data(batch, &region.start, &region.end);
            self.tables.delete_region(batch, region);
        }
        Ok(absorbed.iter().map(|region| region.id).collect())
    }

    /// Returns the table that the pair in a frame of this kind belongs to.
    fn table_for_kind(&self, kind: u8) -> Result<&Keyspace, StorageError> {
        let data_tables = self.tables.data_tables();
        let table_index = usize::from(kind)
            .checked_sub(KIND_FIRST_TABLE)
            .ok_or_else(damaged)?;
        let &(keyspace, _) = data_tables.get(table_index).ok_or_else(damaged)?;
        Ok(keyspace)
    }

    /// Returns the changes that replace the local replica, `previous`, with the snapshot.
    pub(crate) fn prepare(
        &mut self,
        previous: Option<&Region>,
        applied_index: u64,
    ) -> Result<Installation, StorageError> {
        if !self.accept()? {
            return Err(damaged());
        }
        let snapshot = self.tables.engine.snapshot()?;
        let prefix = self.region_id.to_be_bytes();
        let mut batch = TableBatch::default();
        let mut region: Option<Region> = None;
        let mut absorbed = Vec::new();
        let mut saw_end = false;
        let mut buffer = BytesMut::new();

        // Stage the frames' changes. A frame may span several chunks.
        for chunk in snapshot.prefix(&self.tables.incoming, &prefix)? {
            let (_, chunk_bytes) = chunk?;
            buffer.extend_from_slice(&chunk_bytes);
            while let Some(frame) = take_frame(&mut buffer) {
                if saw_end {
                    return Err(damaged());
                }
                let is_first_frame = region.is_none();
                if is_first_frame {
                    let description = self.decode_description(frame)?;
                    absorbed = self.delete_replaced(&mut batch, previous, &description)?;
                    region = Some(description);
                } else if frame.kind == KIND_END {
                    saw_end = true;
                } else if usize::from(frame.kind) == KIND_LOCK {
                    // Copy both, because a lock stays in memory and would keep its whole chunk there.
                    let key = Bytes::copy_from_slice(&frame.key);
                    let lock = Bytes::copy_from_slice(&frame.value);
                    self.tables.edit_locks(&mut batch, LockEdit::Put(key, lock));
                } else {
                    batch.put(self.table_for_kind(frame.kind)?, frame.key, frame.value);
                }
            }
        }
        if !saw_end || !buffer.is_empty() {
            return Err(damaged());
        }

        let region = region.ok_or_else(damaged)?;
        self.tables.put_region(&mut batch, &region);
        self.tables.put_applied(&mut batch, region.id, applied_index);
        self.tables.clear_tombstone(&mut batch, region.id);
        self.delete_staged_chunks(&mut batch);
        batch.presort();
        Ok(Installation {
            batch,
            region,
            absorbed,
        })
    }
}

impl Drop for RegionSnapshotSink {
    fn drop(&mut self) {
        if self.is_accepted {
            self.registry.accepted_snapshots().remove(&self.region_id);
        }
    }
}

/// Removes the first frame from the buffer. Returns `None` if the frame is incomplete.
fn take_frame(buffer: &mut BytesMut) -> Option<Frame> {
    let mut header = buffer.get(..FRAME_HEADER_BYTES)?;
    let kind = header.get_u8();
    let key_len = header.get_u32() as usize;
    let value_len = header.get_u32() as usize;
    if buffer.len() < FRAME_HEADER_BYTES + key_len + value_len {
        return None;
    }
    buffer.advance(FRAME_HEADER_BYTES);
    let key = buffer.split_to(key_len).freeze();
    let value = buffer.split_to(value_len).freeze();
    Some(Frame { kind, key, value })
}

impl SnapshotSink for RegionSnapshotSink {
    fn feed(&mut self, data: &[u8]) -> Result<(), MachineError> {
        let mut batch = Batch::new();
        if self.chunk_count == 0 {
            // An abandoned transfer may have left chunks.
            self.delete_staged_chunks(&mut batch);
        }
        batch.put(
            &self.tables.incoming,
            chunk_key(self.region_id, self.chunk_count),
            Bytes::copy_from_slice(data),
        );
        self.chunk_count += 1;
        Ok(self.tables.engine.write(batch)?)
    }

    fn is_backlogged(&self) -> bool {
        self.tables.engine.is_backlogged()
    }

    fn can_restore(&mut self) -> Result<bool, MachineError> {
        Ok(self.accept()?)
    }

    fn ends_other_groups(&self) -> bool {
        self.absorbs_regions
    }
}
