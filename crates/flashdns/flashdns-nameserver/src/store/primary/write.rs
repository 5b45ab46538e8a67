//! Commits a change of a primary zone, and removes the runs of changes that never committed. A run is an
//! immutable batch of records, stored in parts. The head is the zone's metadata record, which lists its runs.
//! To keep that list short, a new run *absorbs* the small runs before it: it takes over their rows.
//!
//! The compare-and-swap of the head is the commit point. The same transaction writes the new run's last part
//! and deletes the absorbed runs, so a head never refers to an incomplete run. A crash before that point
//! leaves only unreferenced parts, which [`remove_orphans`] deletes.

use std::collections::BTreeSet;

use chainfire_client::{Client, Compare, Op, Txn, wire::etcdserverpb::RangeRequest};

use super::{
    Head, PrimaryError, RUNS_PREFIX, Run, head_key, new_id,
    run::{self, Rows},
    run_prefix,
};

/// A run up to this size is always absorbed by the next one.
const ALWAYS_ABSORBED_BYTES: usize = 1024;
/// Age at which a run that no head refers to is deleted. No commit takes that long.
const ORPHAN_AGE_MS: u64 = 3_600_000;

/// A change to a zone, which is applied atomically.
#[derive(Debug)]
pub struct Commit {
    pub id: String,
    /// The revision of the head that this one replaces; 0 creates the zone.
    pub base_revision: i64,
    pub head: Head,
    /// The names that change, with their new data.
    pub rows: Rows,
    /// Cached contents of single-part runs, by run ID, which saves reading them from Chainfire.
    pub cached_runs: Vec<(String, bytes::Bytes)>,
    /// Whether to merge all runs, which frees the space of deleted records.
    pub compact: bool,
    /// Additional conditions (`when`) and operations (`then`) for the same transaction.
    pub when: Vec<Compare>,
    pub then: Vec<Op>,
}

/// Removes and returns the trailing runs that a new run of size `bytes` absorbs, newest first. Each remaining
/// run is more than twice as large as the next.
fn take_absorbed(runs: &mut Vec<Run>, mut bytes: usize) -> Vec<Run> {
    let mut absorbed = Vec::new();
    while let Some(last) = runs.pop_if(|last| last.bytes <= ALWAYS_ABSORBED_BYTES.max(2 * bytes)) {
        bytes += last.bytes;
        absorbed.push(last);
    }
    absorbed
}

impl Commit {
    /// Commits the change and returns its revision. Returns `None`, and changes nothing, if a condition
    /// failed or a concurrent change won.
    #[hearth_service::boxed]
    pub async fn run(mut self, client: &Client) -> Result<Option<i64>, PrimaryError> {
        let mut staged_prefix = None;
        self.head.version = super::VERSION;
        if self.compact || !self.rows.is_empty() {
            let found_all_runs = self.absorb(client).await?;
            if !found_all_runs {
                return Ok(None);
            }
            staged_prefix = self.stage(client).await?;
        }
        let key = head_key(&self.id);
        self.when
            .push(Compare::mod_revision(&key).equal(self.base_revision));
        // The head is written last, so that a watcher already has the run when it sees the head.
        self.then.push(Op::put(&key, serde_json::to_vec(&self.head)?));
        let txn = Txn::new().when(self.when).then(self.then);
        // If a condition fails, the same transaction deletes the parts that were already written.
        let cleanup = staged_prefix.map(Op::delete_prefix);
        let response = client.txn(txn.otherwise(cleanup)).await?;
        Ok(response.succeeded.then_some(response.revision))
    }

    /// Merges older runs into the rows. Returns `false` if a concurrent change has removed one of those runs.
    async fn absorb(&mut self, client: &Client) -> Result<bool, PrimaryError> {
        // To compact, treat the new run as if it were as large as the whole zone. It then absorbs all others.
        let new_run_bytes = if self.compact {
            self.head.stored_bytes()
        } else {
            run::size(&self.rows)
        };
        for old in take_absorbed(&mut self.head.runs, new_run_bytes) {
            let prefix = run_prefix(&self.id, &old.id);
            let parts = match self.cached_runs.iter().find(|(id, _)| *id == old.id) {
                Some((_, part)) => vec![part.clone()],
                None => client
                    .list(&prefix)
                    .await?
                    .kvs
                    .into_iter()
                    .map(|kv| kv.value)
                    .collect(),
            };
            if parts.len() != old.parts {
                return Ok(false);
            }
            for part in parts {
                for (name, data) in run::read_part(part)? {
                    // The runs are visited newest first, so a row that is already present wins.
                    self.rows.entry(name).or_insert(data);
                }
            }
            self.then.push(Op::delete_prefix(prefix));
        }
        // The oldest run needs no tombstones (rows with empty data), because it overrides nothing.
        if self.head.runs.is_empty() {
            self.rows.retain(|_, data| !data.is_empty());
        }
        Ok(true)
    }

    /// Turns the rows into a new run, and adds the run to the head. All parts except the last are *staged*:
    /// they are written at once. The last part is added to the head's transaction.
    ///
    /// Returns the run's key prefix if any part was staged.
    pub(super) async fn stage(&mut self, client: &Client) -> Result<Option<String>, PrimaryError> {
        let bytes = run::size(&self.rows);
        let parts = run::split_into_parts(std::mem::take(&mut self.rows));
        let id = new_id()?;
        let count = parts.len();
        let prefix = run_prefix(&self.id, &id);
        let key = |index: usize| format!("{prefix}{index:06}");
        for (index, part) in parts.into_iter().enumerate() {
            if index + 1 < count {
                client.put(key(index), part).await?;
            } else {
                self.then.push(Op::put(key(index), part));
            }
        }
        let has_staged_parts = count > 1;
        if has_staged_parts {
            // Fail the commit if `remove_orphans` has deleted the staged parts in the meantime.
            self.when.push(Compare::exists(key(0)));
        }
        self.head.runs.push(Run {
            id,
            parts: count,
            bytes,
        });
        Ok(has_staged_parts.then_some(prefix))
    }
}

/// Returns the zone ID and the run ID in the key of a run's part.
fn parse_part_key(key: &[u8]) -> Option<(&str, &str)> {
    let path = std::str::from_utf8(key).ok()?.strip_prefix(RUNS_PREFIX)?;
    let mut segments = path.split('/');
    let zone = segments.next()?;
    let run = segments.next()?;
    Some((zone, run))
}

/// Deletes old runs that no head refers to. Their writer failed or was killed before it committed.
#[hearth_service::boxed]
pub async fn remove_orphans(client: &Client, now_ms: u64) -> Result<(), chainfire_client::Error> {
    let request = RangeRequest {
        key: RUNS_PREFIX.into(),
        range_end: chainfire_client::prefix_end(RUNS_PREFIX.as_bytes()),
        keys_only: true,
        ..RangeRequest::default()
    };
    let reply = client.range(request).await?;
    let is_old =
        |run: &str| super::id_time_ms(run).is_some_and(|written_ms| written_ms + ORPHAN_AGE_MS < now_ms);
    let old_runs: BTreeSet<_> = reply
        .kvs
        .iter()
        .filter_map(|kv| parse_part_key(&kv.key))
        .filter(|(_, run)| is_old(run))
        .collect();
    for (zone, run) in old_runs {
        let stored_head = client.get(head_key(zone)).await?;
        // If the head cannot be parsed, for example because it has a newer format, all its runs are kept.
        let is_referenced = |value: &[u8]| {
            Head::parse(value).map_or(true, |head| head.runs.iter().any(|listed| listed.id == run))
        };
        if stored_head.as_ref().is_some_and(|kv| is_referenced(&kv.value)) {
            continue;
        }
        // The comparison prevents the deletion of a run that a head has started to refer to since the read.
        let unchanged =
            Compare::mod_revision(head_key(zone)).equal(stored_head.map_or(0, |kv| kv.mod_revision));
        let delete = Op::delete_prefix(run_prefix(zone, run));
        client.txn(Txn::new().when([unchanged]).then([delete])).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_stay_few_and_small_changes_rewrite_little() {
        const CHANGES: usize = 100_000;
        const CHANGE_BYTES: usize = 40;
        let mut runs = Vec::new();
        let mut written = 0;
        for _ in 0..CHANGES {
            let absorbed = take_absorbed(&mut runs, CHANGE_BYTES);
            let absorbed_bytes: usize = absorbed.iter().map(|run| run.bytes).sum();
            let bytes = CHANGE_BYTES + absorbed_bytes;
            written += bytes;
            runs.push(Run {
                id: String::new(),
                parts: 1,
                bytes,
            });
            // Each run is more than twice as large as the next, so their number is logarithmic.
            assert!(runs.len() <= 14, "{runs:?}");
        }
        assert!(written / CHANGES < 2048, "{written}");
    }
}
