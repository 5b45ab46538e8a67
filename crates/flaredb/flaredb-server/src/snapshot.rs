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

use bytes::{Buf, BufMut, Bytes, BytesMut};
use flaredb_core::region::Region;
use kv_engine::{Batch, Range, Snapshot};
use prost::Message;
use raft_host::{MachineError, SnapshotSink, SnapshotSource};

use crate::tables::{StorageError, Tables, borrow};

const DESCRIPTION: u8 = 0;
const END: u8 = 255;
const HEAD: usize = 9;

fn frame(out: &mut BytesMut, kind: u8, key: &[u8], value: &[u8]) {
    out.put_u8(kind);
    out.put_u32(u32::try_from(key.len()).unwrap_or(u32::MAX));
    out.put_u32(u32::try_from(value.len()).unwrap_or(u32::MAX));
    out.put_slice(key);
    out.put_slice(value);
}

/// Serializes a region from an engine snapshot.
pub(crate) struct Source {
    tables: Tables,
    picture: Snapshot,
    region: Region,
    /// Index of the next table to read, or `None` until the description has been written.
    next: Option<usize>,
    /// The frame kind and iterator of the table being read.
    open: Option<(u8, Range)>,
    ended: bool,
    /// For a planted bug: omits every n-th pair.
    lose_every: Option<u64>,
    pairs: u64,
}

impl Source {
    pub(crate) fn new(tables: Tables, picture: Snapshot, region: Region, lose_every: Option<u64>) -> Source {
        Source {
            tables,
            picture,
            region,
            next: None,
            open: None,
            ended: false,
            lose_every,
            pairs: 0,
        }
    }

    fn fill(&mut self, out: &mut BytesMut, max: usize) -> Result<(), StorageError> {
        if self.next.is_none() {
            frame(out, DESCRIPTION, &[], &self.region.encode_to_vec());
            self.next = Some(0);
        }
        while out.len() < max && !self.ended {
            if let Some((kind, range)) = &mut self.open {
                match range.next() {
                    Some(pair) => {
                        let (key, value) = pair?;
                        self.pairs += 1;
                        if self.lose_every.is_some_and(|n| self.pairs.is_multiple_of(n)) {
                            continue;
                        }
                        frame(out, *kind, &key, &value);
                        continue;
                    }
                    None => self.open = None,
                }
            }
            let place = self.next.unwrap_or(0);
            match self.tables.data().get(place) {
                None => {
                    frame(out, END, &[], &[]);
                    self.ended = true;
                }
                Some((keyspace, encoded)) => {
                    let range = Tables::range_in(&self.region.start, &self.region.end, *encoded);
                    let range = self.picture.range(keyspace, borrow(&range))?;
                    self.open = Some((u8::try_from(place + 1).unwrap_or(END), range));
                    self.next = Some(place + 1);
                }
            }
        }
        Ok(())
    }
}

impl SnapshotSource for Source {
    fn next_chunk(&mut self, max: usize) -> Result<Option<Bytes>, MachineError> {
        if self.ended {
            return Ok(None);
        }
        let mut out = BytesMut::with_capacity(max + max / 4);
        self.fill(&mut out, max)?;
        Ok(Some(out.freeze()))
    }
}

/// Receives a snapshot. Its chunks are staged in the `incoming` table, so the replica is unchanged until
/// [`Sink::install`].
pub(crate) struct Sink {
    tables: Tables,
    region: u64,
    pieces: u64,
}

fn piece_key(region: u64, number: u64) -> Vec<u8> {
    [region.to_be_bytes(), number.to_be_bytes()].concat()
}

impl Sink {
    pub(crate) fn new(tables: Tables, region: u64) -> Result<Sink, StorageError> {
        let sink = Sink {
            tables,
            region,
            pieces: 0,
        };
        let mut batch = Batch::new();
        sink.clear(&mut batch);
        sink.tables.engine.write(batch)?;
        Ok(sink)
    }

    fn clear(&self, batch: &mut Batch) {
        let from = piece_key(self.region, 0);
        let to = piece_key(self.region, u64::MAX);
        batch.delete_range(
            &self.tables.incoming,
            (Bound::Included(from.as_slice()), Bound::Included(to.as_slice())),
        );
    }

    /// Returns the region description from the first frame of the staged snapshot.
    fn told(&self) -> Result<Region, StorageError> {
        let picture = self.tables.engine.snapshot()?;
        let mut rest = BytesMut::new();
        for piece in picture.prefix(&self.tables.incoming, &self.region.to_be_bytes())? {
            rest.extend_from_slice(&piece?.1);
            if let Some((kind, _, value)) = take(&mut rest) {
                let told = Region::decode(value).ok();
                let told = told.filter(|told| kind == DESCRIPTION && told.id == self.region);
                return told.ok_or(StorageError::Damaged("snapshot"));
            }
        }
        Err(StorageError::Damaged("snapshot"))
    }

    /// Returns the local regions that `told` has absorbed. Returns `None` if any other local region overlaps
    /// it; that region must be updated or removed before the snapshot can be installed.
    fn merged(&self, told: &Region) -> Result<Option<Vec<Region>>, StorageError> {
        let others = self.tables.regions()?.into_iter();
        let (merged, others): (Vec<Region>, Vec<Region>) =
            others.filter(|other| other.id != told.id).partition(|other| {
                let waits = other.merging.is_some_and(|merging| merging.target == told.id);
                waits && told.absorbed.contains(&other.id)
            });
        let blocked = others.iter().any(|other| other.overlaps(&told.start, &told.end));
        Ok((!blocked).then_some(merged))
    }

    /// Replaces the local replica with the snapshot and syncs it. Everything is written in one batch, so a
    /// crash leaves either the old replica or the new one. Returns the region and the IDs of the local
    /// regions that it has absorbed.
    pub(crate) fn install(
        &self,
        before: Option<&Region>,
        index: u64,
        sync: bool,
    ) -> Result<(Region, Vec<u64>), StorageError> {
        let damaged = || StorageError::Damaged("snapshot");
        let picture = self.tables.engine.snapshot()?;
        let prefix = self.region.to_be_bytes();
        let mut batch = Batch::new();
        let mut region: Option<Region> = None;
        let mut merged = Vec::new();
        let mut ended = false;
        let mut rest = BytesMut::new();
        for piece in picture.prefix(&self.tables.incoming, &prefix)? {
            rest.extend_from_slice(&piece?.1);
            while let Some((kind, key, value)) = take(&mut rest) {
                match (kind, &region) {
                    _ if ended => return Err(damaged()),
                    (DESCRIPTION, None) => {
                        let told = Region::decode(value).map_err(|_| damaged())?;
                        if told.id != self.region {
                            return Err(damaged());
                        }
                        if let Some(before) = before {
                            self.tables.delete_data(&mut batch, &before.start, &before.end);
                        }
                        self.tables.delete_data(&mut batch, &told.start, &told.end);
                        for gone in self.merged(&told)?.ok_or_else(damaged)? {
                            self.tables.delete_data(&mut batch, &gone.start, &gone.end);
                            self.tables.delete_region(&mut batch, &gone);
                            merged.push(gone.id);
                        }
                        region = Some(told);
                    }
                    (END, Some(_)) => ended = true,
                    (table_number, Some(_)) => {
                        let data = self.tables.data();
                        let table = usize::from(table_number).checked_sub(1).and_then(|i| data.get(i));
                        let (keyspace, _) = table.ok_or_else(damaged)?;
                        batch.put(keyspace, key, value);
                    }
                    (_, None) => return Err(damaged()),
                }
            }
        }
        let region = region.filter(|_| ended && rest.is_empty()).ok_or_else(damaged)?;
        self.tables.put_region(&mut batch, &region);
        self.tables.put_applied(&mut batch, region.id, index);
        self.tables.welcome(&mut batch, region.id);
        self.clear(&mut batch);
        self.tables.engine.write(batch)?;
        if sync {
            self.tables.engine.persist()?;
        }
        Ok((region, merged))
    }
}

/// Removes the first frame from the buffer and returns its kind, key and value. Returns `None` if the frame
/// is incomplete.
fn take(rest: &mut BytesMut) -> Option<(u8, Bytes, Bytes)> {
    let mut head = rest.get(..HEAD)?;
    let kind = head.get_u8();
    let key_len = head.get_u32() as usize;
    let value_len = head.get_u32() as usize;
    if rest.len() < HEAD + key_len + value_len {
        return None;
    }
    rest.advance(HEAD);
    let key = rest.split_to(key_len).freeze();
    let value = rest.split_to(value_len).freeze();
    Some((kind, key, value))
}

impl SnapshotSink for Sink {
    fn feed(&mut self, data: &[u8]) -> Result<(), MachineError> {
        let mut batch = Batch::new();
        batch.put(
            &self.tables.incoming,
            piece_key(self.region, self.pieces),
            Bytes::copy_from_slice(data),
        );
        self.pieces += 1;
        Ok(self.tables.engine.write(batch)?)
    }

    fn fits(&mut self) -> Result<bool, MachineError> {
        Ok(self.merged(&self.told()?)?.is_some())
    }
}
