//! Deletes old idempotency records, operations, incidents and usage records.

use std::collections::BTreeMap;

use chainfire_client::wire::etcdserverpb::RangeRequest;
use chainfire_client::{Compare, KeyValue, Op, Txn, prefix_end};

use super::codec::{Record, decode};
use super::error::{StoreError, while_doing};
use super::store::Store;

/// Number of records read per range request.
const PAGE_SIZE: i64 = 500;
/// Records deleted in one transaction (etcd allows 128 operations).
const DELETE_BATCH_SIZE: usize = 100;

/// Retention policy for one kind of record.
#[derive(Clone, Copy, Debug)]
pub struct Retention {
    /// Records of at least this age are deleted.
    pub max_age_ms: i64,
    /// Above this number of records, the oldest are deleted early.
    pub max_count: usize,
    /// Records younger than this are never deleted early.
    pub min_age_ms: i64,
}

/// An incrementally updated cache of the end times of one kind of record.
#[derive(Debug, Default)]
pub struct EndTimes {
    /// Unix times in milliseconds. A record that has not ended yet has `None`.
    pub(crate) by_key: BTreeMap<Vec<u8>, Option<i64>>,
    /// The first revision that has not been read yet.
    next_revision: i64,
}

impl Store {
    /// Brings `times` up to date, reading only the records below `prefix` that have changed since the last
    /// call.
    pub async fn read_end_times<T: Record>(
        &self,
        prefix: &str,
        ended_at_ms: fn(&T) -> Option<i64>,
        times: &mut EndTimes,
    ) -> Result<(), StoreError> {
        let mut start = prefix.as_bytes().to_vec();
        let mut first_page_revision = None;
        loop {
            let range = RangeRequest {
                key: start.clone().into(),
                range_end: prefix_end(prefix.as_bytes()),
                limit: PAGE_SIZE,
                min_mod_revision: times.next_revision,
                ..Default::default()
            };
            let page = self
                .client()
                .range(range)
                .await
                .map_err(while_doing("reading changed records"))?;

            // Keep the revision of the first page, so that the next call sees changes made during this one.
            if first_page_revision.is_none() {
                first_page_revision = page.header.map(|header| header.revision);
            }
            for kv in page.kvs {
                let kv = KeyValue::from(kv);
                // Appending a zero byte gives the smallest key after this one.
                start = [&kv.key[..], &[0]].concat();
                let record = decode::<T>(&kv)?.value;
                times.by_key.insert(kv.key.to_vec(), ended_at_ms(&record));
            }
            if !page.more {
                times.next_revision = first_page_revision.map_or(0, |revision| revision + 1);
                return Ok(());
            }
        }
    }

    /// Deletes the records that `retention` does not keep, and returns their number. `is_leader` is the
    /// condition that this server still leads the cluster; the deletion stops once it fails.
    pub async fn trim(
        &self,
        times: &mut EndTimes,
        retention: Retention,
        now_ms: i64,
        is_leader: &Compare,
    ) -> Result<u64, StoreError> {
        let mut ended = Vec::new();
        for (key, ended_at_ms) in &times.by_key {
            if let Some(ended_at_ms) = *ended_at_ms {
                ended.push(EndedRecord {
                    ended_at_ms,
                    key: key.clone(),
                });
            }
        }
        let keys = keys_to_delete(ended, retention, now_ms);
        let mut trimmed = 0;
        for batch in keys.chunks(DELETE_BATCH_SIZE) {
            let txn = Txn::new()
                .when([is_leader.clone()])
                .then(batch.iter().map(Op::delete));
            if !self.txn("trimming old records", txn).await?.succeeded {
                break;
            }
            for key in batch {
                if times.by_key.remove(key).is_some() {
                    trimmed += 1;
                }
            }
        }
        Ok(trimmed)
    }
}

/// The derived order puts the oldest record first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct EndedRecord {
    ended_at_ms: i64,
    key: Vec<u8>,
}

impl EndedRecord {
    fn age_ms(&self, now_ms: i64) -> i64 {
        now_ms - self.ended_at_ms
    }

    /// Returns the project from the key, which ends in `PROJECT/ID`.
    fn project(&self) -> &[u8] {
        self.key.rsplit(|byte| *byte == b'/').nth(1).unwrap_or_default()
    }
}

/// Chooses which of the `ended` records to delete.
///
/// All records past the maximum age are deleted. While too many remain, the project that has the most loses
/// its oldest one, so that a busy project cannot displace the records of other projects.
fn keys_to_delete(mut ended: Vec<EndedRecord>, retention: Retention, now_ms: i64) -> Vec<Vec<u8>> {
    ended.sort_unstable();
    let expired_count = ended.partition_point(|record| record.age_ms(now_ms) >= retention.max_age_ms);
    let (expired, unexpired) = ended.split_at(expired_count);
    let mut keys: Vec<Vec<u8>> = expired.iter().map(|record| record.key.clone()).collect();

    // The first `max_count` ranked records are kept. The rest are deleted, unless they are too young.
    let ranked = rank_by_worth(unexpired, now_ms);
    for surplus in ranked.into_iter().skip(retention.max_count).rev() {
        if surplus.age_ms >= retention.min_age_ms {
            keys.push(surplus.key.to_vec());
        }
    }
    keys
}

/// Returns the records with those that are most worth keeping first.
fn rank_by_worth(oldest_first: &[EndedRecord], now_ms: i64) -> Vec<RankedRecord<'_>> {
    let mut count_by_project: BTreeMap<&[u8], usize> = BTreeMap::new();
    let mut ranked = Vec::new();
    for record in oldest_first.iter().rev() {
        let newer_count = count_by_project.entry(record.project()).or_default();
        ranked.push(RankedRecord {
            newer_in_project: *newer_count,
            age_ms: record.age_ms(now_ms),
            key: &record.key,
        });
        *newer_count += 1;
    }
    ranked.sort_unstable();
    ranked
}

/// The derived order puts the records that are most worth keeping first: the newest of each project, then the
/// second newest of each, and so on.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RankedRecord<'a> {
    newer_in_project: usize,
    age_ms: i64,
    key: &'a [u8],
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: i64 = 1000;
    const RETENTION: Retention = Retention {
        max_age_ms: 100,
        max_count: 2,
        min_age_ms: 10,
    };

    fn record(key: &[u8], age_ms: u8) -> EndedRecord {
        EndedRecord {
            ended_at_ms: NOW_MS - i64::from(age_ms),
            key: key.to_vec(),
        }
    }

    /// Given records of one project with these ages, returns the ages of those that are deleted.
    fn deleted_ages(ages_ms: &[u8]) -> Vec<u8> {
        // Each record's key is one byte, its age.
        let records = ages_ms.iter().map(|&age_ms| record(&[age_ms], age_ms)).collect();
        keys_to_delete(records, RETENTION, NOW_MS).concat()
    }

    #[test]
    fn trimming_deletes_expired_and_surplus_records_but_not_recent_ones() {
        let nothing: [u8; 0] = [];
        assert_eq!(deleted_ages(&[]), nothing);
        // A record expires at the age of 100.
        assert_eq!(deleted_ages(&[5, 99]), nothing);
        assert_eq!(deleted_ages(&[5, 100]), [100]);
        // Only the two newest are kept.
        assert_eq!(deleted_ages(&[20, 30, 40, 50]), [50, 40]);
        // Records younger than 10 stay even above that count.
        assert_eq!(deleted_ages(&[1, 2, 3, 4]), nothing);
        assert_eq!(deleted_ages(&[1, 2, 3, 11]), [11]);
        assert_eq!(deleted_ages(&[120, 110, 1]), [120, 110]);

        // The busy project loses its record, although the quiet project has an older one.
        let two_projects = vec![
            record(b"/quiet/a", 90),
            record(b"/busy/a", 50),
            record(b"/busy/b", 2),
            record(b"/busy/c", 1),
        ];
        assert_eq!(keys_to_delete(two_projects, RETENTION, NOW_MS), [b"/busy/a"]);
    }
}
