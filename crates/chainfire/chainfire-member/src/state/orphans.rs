//! Deletes the events that a crash left beyond the stored revision.
//!
//! A checkpoint may write its `revisions` records, and then its `history` records, before the metadata that
//! makes them visible. Replaying the log writes them again. Until then, they must not get into a snapshot or a
//! backup, and after a rebase their revisions belong to other changes.

use chainfire_core::EventRevision;
use kv_engine::Batch;

use crate::state::{
    error::StorageError,
    layout::{encode_revision, history_key},
    tables::Tables,
};

/// Deletes every event after the stored revision, with its `history` record. Tables without metadata have
/// never completed a checkpoint, so all of their events are deleted.
///
/// The deletion need not be durable, because every start repeats it.
pub(crate) fn delete_orphaned_events(tables: &Tables) -> Result<(), StorageError> {
    let first_orphan = EventRevision {
        main: tables.meta()?.map_or(0, |meta| meta.revision.saturating_add(1)),
        sub: 0,
    };
    // One batch deletes both records, because a `history` record can be found only through its event.
    let mut batch = Batch::new();
    for pair in tables.events_in(&tables.engine.snapshot()?, first_orphan)? {
        let (position, event) = pair?;
        batch.delete(&tables.revisions, encode_revision(position));
        batch.delete(&tables.history, history_key(&event.kv.key, position));
    }
    if !batch.is_empty() {
        tables.engine.write(batch)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kv_engine::{Engine, MemoryDisk};
    use prost::Message;

    use super::*;
    use crate::state::{
        clock::Clock,
        machine::{Machine, RING_BYTES},
        migrate::LAYOUT,
        record::{EventRecord, META_KEY, MetaRecord},
        storage::stage_event,
    };

    /// Buffers an event at `revision`, with the metadata that makes it visible.
    fn write_revision(tables: &Tables, revision: i64) {
        let position = EventRevision {
            main: revision,
            sub: 0,
        };
        let mut event = EventRecord::default().into_event(position);
        // The key is long enough for both records to be written ahead of their checkpoint.
        event.kv.key = Bytes::from(vec![b'k'; 100]);
        let meta = MetaRecord {
            revision,
            compacted: -1,
            layout: LAYOUT,
            ..MetaRecord::default()
        };
        let mut batch = Batch::new();
        stage_event(&mut batch, tables, position, &event);
        batch.put(&tables.meta, META_KEY, meta.encode_to_vec());
        tables.engine.write(batch).unwrap();
    }

    #[test]
    fn opening_the_state_deletes_the_events_of_an_unfinished_checkpoint() {
        // A checkpoint is three writes: `revisions`, `history`, and the rest.
        for surviving_writes in 0..=6 {
            let disk = MemoryDisk::new();
            let tables = Tables::open(Engine::memory_buffered(&disk, 0)).unwrap();
            tables.engine.persist().unwrap();
            write_revision(&tables, 2);
            write_revision(&tables, 3);
            assert_eq!(disk.unsynced(), 6);
            disk.crash(surviving_writes);

            let engine = Engine::memory(&disk);
            Machine::open(engine.clone(), Clock::start(), RING_BYTES).unwrap();
            let snapshot = engine.snapshot().unwrap();
            for keyspace in [&tables.revisions, &tables.history] {
                let records = snapshot.prefix(keyspace, b"").unwrap().count();
                assert_eq!(
                    records,
                    surviving_writes / 3,
                    "{surviving_writes} writes survived"
                );
            }
        }
    }
}
