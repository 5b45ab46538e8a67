//! Storage of audit records. The newest records are in Chainfire, where they were committed with their
//! actions. Older ones are moved to FlareDB's keyspace `iam`, whose capacity grows with its disks (decision
//! 0062).
//!
//! ```text
//!   block of 256 records ── copy to FlareDB ──> one Chainfire transaction replaces the records with a pointer
//! ```
//!
//! A block's keys in FlareDB contain the hash of its last record. A repeated copy therefore writes the same
//! data. After a restore from a backup, new records reuse the numbers of the records that were lost, but
//! their blocks have other hashes and do not overwrite the old ones.
//!
//! A crash between the copy and the transaction leaves the records in Chainfire, and the next sweep copies
//! them again.
//!
//! Readers look for records in Chainfire first and for pointers second. A block that is archived between the
//! two reads is therefore still found.

use flaredb_client::{Pair, Raw};
use iam_authn::trail::Hash;

use crate::store::records::{AUDIT_BLOCKS, AUDIT_RECORDS, AuditBlockRecord, VERSION, audit_record_key};
use crate::store::{ABSENT_REVISION, Commit, Store, StoreError, StoredEntry};

/// Number of records that are archived and expired together. Their keys differ only in the last two hex
/// digits.
pub(crate) const RECORDS_PER_BLOCK: usize = 256;
/// Maximum number of blocks that one sweep archives. The next sweep continues with the rest.
const MAX_BLOCKS_PER_SWEEP: usize = 256;
/// Maximum size of one write to FlareDB.
const MAX_PUT_BYTES: usize = 1 << 20;

/// The TTL of a FlareDB value that never expires.
const NO_TTL: u64 = 0;

/// Access to audit records, whether they are in Chainfire or in FlareDB.
#[derive(Debug)]
pub(crate) struct Archive {
    store: Store,
    /// The FlareDB keyspace. If `None`, all records stay in Chainfire.
    database: Option<Raw>,
}

/// Returns the key prefix that all records in the block of `record_key` share: the key without its last two
/// hex digits.
fn block_prefix(record_key: &str) -> &str {
    record_key
        .get(..record_key.len().saturating_sub(2))
        .unwrap_or(record_key)
}

/// Returns the Chainfire key of the pointer to the block of `record_key`.
fn pointer_key(record_key: &str) -> String {
    block_prefix(record_key).replacen(AUDIT_RECORDS, AUDIT_BLOCKS, 1)
}

/// Returns the key prefix of a block in FlareDB. Each key continues with the record's number.
fn archive_prefix(pointer: &AuditBlockRecord) -> String {
    format!("trail/{}/", pointer.last)
}

impl Archive {
    pub(crate) const fn new(store: Store, database: Option<Raw>) -> Self {
        Self { store, database }
    }

    fn database(&self) -> Result<&Raw, StoreError> {
        self.database.as_ref().ok_or(StoreError::NoArchive)
    }

    /// Reads the block that `pointer` refers to from FlareDB, and restores the records' Chainfire keys.
    async fn fetch_block(&self, pointer: &StoredEntry) -> Result<Vec<StoredEntry>, StoreError> {
        let start = archive_prefix(&pointer.read()?);
        // `~` sorts after every hex digit, so the range covers all keys with the prefix.
        let end = format!("{start}~");
        let pairs = self
            .database()?
            .scan(start.as_bytes(), end.as_bytes(), RECORDS_PER_BLOCK)
            .await?;
        if pairs.len() < RECORDS_PER_BLOCK {
            return Err(StoreError::LostBlock(pointer.key.clone()));
        }
        let to_stored = |pair: Pair| StoredEntry {
            key: String::from_utf8_lossy(&pair.key).replacen(&start, AUDIT_RECORDS, 1),
            value: pair.value.into(),
            mod_revision: pointer.mod_revision,
        };
        Ok(pairs.into_iter().map(to_stored).collect())
    }

    /// Writes a block to FlareDB, where it expires after `ttl_s` unless that is [`NO_TTL`].
    async fn put_block(
        &self,
        pointer: &AuditBlockRecord,
        block: &[StoredEntry],
        ttl_s: u64,
    ) -> Result<(), StoreError> {
        let pair = |stored: &StoredEntry| Pair {
            key: stored
                .key
                .replacen(AUDIT_RECORDS, &archive_prefix(pointer), 1)
                .into(),
            value: stored.value.clone().into(),
        };
        let pairs: Vec<Pair> = block.iter().map(pair).collect();
        // Size the batches by the largest record. A record that lists a group's members can reach 120 KiB.
        let largest = pairs.iter().map(|pair| pair.value.len()).max().unwrap_or(0);
        let records_per_batch = (MAX_PUT_BYTES / (largest + 1)).max(1);
        for batch in pairs.chunks(records_per_batch) {
            self.database()?.put_all(batch, ttl_s).await?;
        }
        Ok(())
    }

    /// Returns the records from `number` on, in order, up to the size of one block.
    pub(crate) async fn records_from(&self, number: u64) -> Result<Vec<StoredEntry>, StoreError> {
        let key = audit_record_key(number);
        let mut records = self
            .store
            .list_from(AUDIT_RECORDS, &key, RECORDS_PER_BLOCK)
            .await?;
        // Archived blocks are older than all records in Chainfire. If a block at or after `key` is archived,
        // it holds the earliest of the requested records, and is returned instead.
        let pointers = self.store.list_from(AUDIT_BLOCKS, &pointer_key(&key), 1).await?;
        if let Some(pointer) = pointers.first() {
            records = self.fetch_block(pointer).await?;
            records.retain(|record| record.key >= key);
        }
        Ok(records)
    }

    /// Returns the last `limit` records before `number`, newest first, or fewer if it reaches the start of
    /// the log. Without `number`, starts at the newest record.
    pub(crate) async fn records_before(
        &self,
        number: Option<u64>,
        limit: usize,
    ) -> Result<Vec<StoredEntry>, StoreError> {
        let end = audit_record_key(number.unwrap_or(u64::MAX));
        let mut records = self
            .store
            .list_descending(AUDIT_RECORDS, Some(&end), limit)
            .await?;

        // Continue in the archive, before the oldest record found so far.
        let archive_end = match records.last() {
            Some(oldest) => oldest.key.clone(),
            None => end,
        };
        // The listing's bound is exclusive. Appending `~` makes it include the block that contains
        // `archive_end`.
        let pointers_end = pointer_key(&archive_end) + "~";
        // The range may begin and end inside a block, which adds up to two blocks.
        let max_blocks = limit / RECORDS_PER_BLOCK + 2;
        let pointers = self
            .store
            .list_descending(AUDIT_BLOCKS, Some(&pointers_end), max_blocks)
            .await?;
        for pointer in pointers {
            if records.len() >= limit {
                break;
            }
            let block = self.fetch_block(&pointer).await?;
            let newest_first = block.into_iter().rev();
            records.extend(newest_first.filter(|record| record.key < archive_end));
        }
        records.truncate(limit);
        Ok(records)
    }

    /// Returns the block that starts at record `first`, or `None` if it is incomplete or has a gap.
    pub(crate) async fn block(&self, first: u64) -> Result<Option<Vec<StoredEntry>>, StoreError> {
        let records = self.records_from(first).await?;
        if !is_complete_block(&records, &audit_record_key(first)) {
            return Ok(None);
        }
        Ok(Some(records))
    }

    /// Returns the Chainfire writes that delete the block that starts at record `first`.
    ///
    /// If the block is archived, its copy in FlareDB is not deleted at once, because a backup of Chainfire
    /// may still point to it. This function rewrites the copy to expire after `grace_s`.
    ///
    /// The returned writes are guarded by the pointer's revision, so they fail if another server archives or
    /// deletes the block meanwhile.
    pub(crate) async fn prepare_removal(
        &self,
        first: u64,
        block: &[StoredEntry],
        grace_s: u64,
    ) -> Result<Commit, StoreError> {
        let key = audit_record_key(first);
        let pointer = self.store.get(&pointer_key(&key)).await?;
        if let Some(pointer) = &pointer {
            self.put_block(&pointer.read()?, block, grace_s).await?;
        }
        let pointer_revision = pointer.map_or(ABSENT_REVISION, |pointer| pointer.mod_revision);
        let mut commit = Commit::default()
            .guard(pointer_key(&key), pointer_revision)
            .delete(pointer_key(&key));
        commit.delete_prefixes.push(block_prefix(&key).to_owned());
        Ok(commit)
    }

    /// Moves the oldest complete blocks to FlareDB, and returns the number of records moved. At least one
    /// block's worth of records stays in Chainfire, so that recent records can be read while FlareDB is
    /// unavailable.
    pub(crate) async fn archive_old_blocks(&self) -> Result<usize, StoreError> {
        if self.database.is_none() {
            return Ok(0);
        }
        let mut moved = 0;
        while moved < MAX_BLOCKS_PER_SWEEP * RECORDS_PER_BLOCK {
            // Read two blocks: one to move, and one that must stay.
            let oldest = self
                .store
                .list_from(AUDIT_RECORDS, AUDIT_RECORDS, 2 * RECORDS_PER_BLOCK)
                .await?;
            if oldest.len() < 2 * RECORDS_PER_BLOCK {
                break;
            }
            let block = &oldest[..RECORDS_PER_BLOCK];
            let first = &block[0];
            let last = &block[RECORDS_PER_BLOCK - 1];
            if !is_complete_block(block, &first.key) {
                break;
            }

            let pointer = AuditBlockRecord {
                v: VERSION,
                last: Hash::of_record(&last.value),
            };
            self.put_block(&pointer, block, NO_TTL).await?;
            let key = pointer_key(&first.key);
            // The guards make the commit fail if the block was archived or deleted after it was read.
            let mut commit = Commit::default()
                .guard(&first.key, first.mod_revision)
                .guard_absent(&key)
                .put(&key, &pointer);
            commit.delete_prefixes.push(block_prefix(&first.key).to_owned());
            match self.store.commit(commit).await {
                Ok(_) => moved += RECORDS_PER_BLOCK,
                // Another server is working on the same block.
                Err(StoreError::Conflict) => break,
                Err(other) => return Err(other),
            }
        }
        Ok(moved)
    }
}

fn is_complete_block(records: &[StoredEntry], first_key: &str) -> bool {
    records.len() == RECORDS_PER_BLOCK
        && records
            .iter()
            .all(|record| block_prefix(&record.key) == block_prefix(first_key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_block_is_archived() {
        let record = |number: usize| StoredEntry {
            key: format!("/audit/{number:04x}"),
            value: Vec::new(),
            mod_revision: 1,
        };
        let records: Vec<StoredEntry> = (0..=RECORDS_PER_BLOCK).map(record).collect();
        assert!(is_complete_block(&records[..RECORDS_PER_BLOCK], &records[0].key));
        assert!(!is_complete_block(
            &records[..RECORDS_PER_BLOCK - 1],
            &records[0].key
        ));
        // Enough records, but the last one belongs to the next block.
        assert!(!is_complete_block(&records[1..], &records[1].key));
    }
}
