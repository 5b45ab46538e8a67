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
            first_page_revision = first_page_revision.or_else(|| page.header.map(|header| header.revision));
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

    /// Deletes the records whose retention has expired and returns their number. Stops if the `leader` guard
    /// fails.
    pub async fn trim(
        &self,
        times: &mut EndTimes,
        retention: Retention,
        now_ms: i64,
        leader: &Compare,
    ) -> Result<u64, StoreError> {
        let mut ended = Vec::new();
        for (key, ended_at_ms) in &times.by_key {
            if let Some(ended_at_ms) = ended_at_ms {
                ended.push((*ended_at_ms, key.clone()));
            }
        }
        let expired = keys_to_delete(ended, retention, now_ms);
        let mut trimmed = 0;
        for batch in expired.chunks(DELETE_BATCH_SIZE) {
            let txn = Txn::new()
                .when([leader.clone()])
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

/// Chooses which of the `ended` records, each an end time and a key, to delete.
///
/// All records past the maximum age are deleted. While too many remain, the project that has the most loses
/// its oldest one, so that a busy project cannot displace the records of other projects.
fn keys_to_delete(mut ended: Vec<(i64, Vec<u8>)>, retention: Retention, now_ms: i64) -> Vec<Vec<u8>> {
    ended.sort_unstable();
    let expired_count =
        ended.partition_point(|(ended_at_ms, _)| now_ms - ended_at_ms >= retention.max_age_ms);
    let (expired, unexpired) = ended.split_at(expired_count);

    // Rank each record by the number of newer ones in its project. A key ends in `PROJECT/ID`.
    let mut count_by_project: BTreeMap<&[u8], usize> = BTreeMap::new();
    let mut ranked = Vec::new();
    for (ended_at_ms, key) in unexpired.iter().rev() {
        let project = key.rsplit(|byte| *byte == b'/').nth(1).unwrap_or_default();
        let newer_count = count_by_project.entry(project).or_default();
        ranked.push(RankedRecord {
            newer_in_project: *newer_count,
            age_ms: now_ms - ended_at_ms,
            key,
        });
        *newer_count += 1;
    }
    ranked.sort_unstable();

    // The first `max_count` ranked records are kept. The rest are deleted, unless they are too young.
    let mut keys: Vec<Vec<u8>> = expired.iter().map(|(_, key)| key.clone()).collect();
    for surplus in ranked.into_iter().skip(retention.max_count).rev() {
        if surplus.age_ms >= retention.min_age_ms {
            keys.push(surplus.key.to_vec());
        }
    }
    keys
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

    #[test]
    fn trimming_deletes_expired_and_surplus_records_but_not_recent_ones() {
        // The time is 1000, and each record's key is its age.
        let ended = |ages: &[i64]| ages.iter().map(|age| (1000 - age, vec![*age as u8])).collect();
        let retention = Retention {
            max_age_ms: 100,
            max_count: 2,
            min_age_ms: 10,
        };
        let check = |ages: &[i64], deleted: &[u8]| {
            let deleted: Vec<_> = deleted.iter().map(|age| vec![*age]).collect();
            assert_eq!(keys_to_delete(ended(ages), retention, 1000), deleted, "{ages:?}");
        };
        check(&[], &[]);
        // A record expires at the age of 100.
        check(&[5, 99], &[]);
        check(&[5, 100], &[100]);
        // Only the two newest are kept.
        check(&[20, 30, 40, 50], &[50, 40]);
        // Records younger than 10 stay even above that count.
        check(&[1, 2, 3, 4], &[]);
        check(&[1, 2, 3, 11], &[11]);
        check(&[120, 110, 1], &[120, 110]);

        // The busy project loses its record, although the quiet project has an older one.
        let flooded = [
            (910, "/quiet/a"),
            (950, "/busy/a"),
            (998, "/busy/b"),
            (999, "/busy/c"),
        ];
        assert_eq!(
            keys_to_delete(flooded.map(|(at, key)| (at, key.into())).into(), retention, 1000),
            [b"/busy/a"]
        );
    }
}
