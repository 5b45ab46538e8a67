//! Tracks which project ID owns each built-in zone `PROJECT.DOMAIN`, because a project's name can be reused.
//!
//! When a project is deleted, its records and history move to an archive. When it is restored, they move from
//! the archive into the zone of the name that it is restored under.
//!
//! A zone's *marker* is its key under `owners/`, and names the zone's *recorded owner*. The zone's *live
//! owner* is the project that has the zone's name now. If the two differ, the zone is handed over: the data
//! of its former owners is archived, and the marker is updated.
//!
//! ```text
//! /flashdns/deleted/v1/PROJECT_ID/names/NAME    the records of a name, with NAME relative to the zone
//! /flashdns/deleted/v1/PROJECT_ID/history/ID    a history entry, whose names are also relative
//! /flashdns/owners/v1/ZONE                      the ID of the project whose records the zone holds
//! ```

use std::collections::{BTreeMap, BTreeSet};

use chainfire_client::{Compare, KeyValue, Op, Txn};
use flashdns_core::DnsName;
use flashdns_nameserver::store::{history, record};
use hearth_service::error::ApiError;
use hearth_types::ProjectId;
use iam_client::projects::service::{FormerName, current_name};

use super::app::{App, contended, store_error};

const ARCHIVES_PREFIX: &str = "/flashdns/deleted/v1/";
const OWNERS_PREFIX: &str = "/flashdns/owners/v1/";
/// A batch of operations is committed once it reaches either of these limits.
const MAX_BATCH_OPS: usize = 64;
const MAX_BATCH_BYTES: usize = 512 << 10;

pub(super) fn archive_prefix(project: ProjectId) -> String {
    format!("{ARCHIVES_PREFIX}{project}/")
}

pub(super) fn archived_names_prefix(project: ProjectId) -> String {
    format!("{}names/", archive_prefix(project))
}

fn archived_history_prefix(project: ProjectId) -> String {
    format!("{}history/", archive_prefix(project))
}

fn marker_key(zone: &DnsName) -> String {
    format!("{OWNERS_PREFIX}{zone}")
}

fn parse_owner(marker: &KeyValue) -> Option<ProjectId> {
    std::str::from_utf8(&marker.value).ok()?.parse().ok()
}

/// Returns an operation that records `project` as the owner of `zone`, if the zone has neither an owner nor
/// any history. [`App::sync_builtin_zones`] determines the owner of a zone that already has history.
pub(super) fn claim_zone_op(zone: &DnsName, project: ProjectId) -> Op {
    let is_new = [
        Compare::absent(marker_key(zone)),
        // No key has the prefix of the zone's history.
        Compare::create_revision(history::prefix(&zone.to_string()))
            .with_prefix()
            .equal(0),
    ];
    Op::txn(
        Txn::new()
            .when(is_new)
            .then([Op::put(marker_key(zone), project.to_string())]),
    )
}

/// Returns an upper bound on the time at which `owner` gave up a zone's name, in Unix milliseconds.
///
/// The name was free by the time that `next_owner` was created with it. Project IDs are UUIDs that contain
/// their creation time, so that time is the bound. Without a newer project, the result is `u64::MAX`.
fn released_by_ms(owner: ProjectId, next_owner: Option<ProjectId>) -> u64 {
    if let Some(next_owner) = next_owner
        && next_owner > owner
        && let Some(created) = next_owner.as_uuid().get_timestamp()
    {
        let (seconds, nanos) = created.to_unix();
        return seconds * 1000 + u64::from(nanos / 1_000_000);
    }
    u64::MAX
}

fn last_segment(kv: &KeyValue) -> String {
    kv.key_text().rsplit('/').next().unwrap_or_default().to_owned()
}

/// An operation with the size of the value that it moves, which counts towards [`MAX_BATCH_BYTES`].
struct BatchOp {
    op: Op,
    value_bytes: usize,
}

/// A project that used to have a zone's name.
struct FormerOwner {
    id: ProjectId,
    released_ms: u64,
}

/// What Chainfire holds about a zone, read at one revision.
struct ZoneState {
    revision: i64,
    recorded_owner: Option<ProjectId>,
    /// The marker's modification revision, or 0 if there is no marker.
    marker_revision: i64,
    /// The revision at which IAM's policy last changed.
    policy_revision: i64,
    /// Whether the zone has any records or history.
    has_data: bool,
}

/// Which kinds of a former owner's data are archived.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ArchiveContent {
    RecordsAndHistory,
    HistoryOnly,
}

/// How much of a zone's data belongs to a former owner.
#[derive(Clone, Copy)]
enum ArchiveBound {
    /// No project has used the zone since, so everything up to this revision belongs to the former owner.
    Revision(i64),
    /// Another project has used the zone since. The former owner's data ends with the last history entry that
    /// was written before it gave up the name.
    LastChangeBeforeRelease,
}

/// Returns a move that deletes `from` and writes `value` to `to`. It does nothing if `from` has changed since
/// it was read, or if any key in `must_be_absent` exists.
fn move_op(from: &KeyValue, to: &str, value: &[u8], must_be_absent: Vec<String>) -> BatchOp {
    let txn = Txn::new()
        .when([Compare::mod_revision(&from.key).equal(from.mod_revision)])
        .when(must_be_absent.into_iter().map(Compare::absent))
        .then([Op::put(to, value), Op::delete(&from.key)]);
    BatchOp {
        op: Op::txn(txn),
        value_bytes: value.len(),
    }
}

/// Like [`move_op`], for a history entry. The record names in the entry are rewritten with `rename`.
fn move_history_op(from: &KeyValue, to_prefix: &str, rename: &dyn Fn(&str) -> Option<String>) -> BatchOp {
    let to = format!("{to_prefix}{}", last_segment(from));
    // An entry that cannot be rewritten is moved unchanged.
    let renamed = history::with_names(&from.value, rename);
    let value = renamed.as_deref().unwrap_or(&from.value);
    let must_be_absent = Vec::new();
    move_op(from, &to, value, must_be_absent)
}

/// Returns the projects whose data may still be in a zone, oldest first. `deleted` are the deleted projects
/// that had the zone's name, also oldest first.
///
/// Projects older than the recorded owner are left out: their data was archived before the marker was
/// written.
fn owners_to_archive(
    deleted: &[&FormerName],
    recorded_owner: Option<ProjectId>,
    live_owner: Option<ProjectId>,
) -> Vec<FormerOwner> {
    let mut owners: Vec<FormerOwner> = deleted
        .iter()
        .map(|former| FormerOwner {
            id: former.id,
            released_ms: former.deleted_ms,
        })
        .collect();
    let Some(recorded_owner) = recorded_owner else {
        return owners;
    };
    if let Some(index) = owners.iter().position(|former| former.id == recorded_owner) {
        return owners.split_off(index);
    }

    // The recorded owner is not among the deleted projects. That has two possible causes:
    // - The owner was restored under another name.
    // - The owner was purged, and Chainfire was then restored from an earlier backup.
    // Treat it as the oldest former owner anyway. Project IDs sort by creation time.
    owners.retain(|former| former.id > recorded_owner);
    let next_owner = owners.first().map(|former| former.id).or(live_owner);
    let oldest = FormerOwner {
        id: recorded_owner,
        released_ms: released_by_ms(recorded_owner, next_owner),
    };
    owners.insert(0, oldest);
    owners
}

impl App {
    pub(super) async fn list_prefix(&self, prefix: &str) -> Result<Vec<KeyValue>, ApiError> {
        Ok(self.store.list(prefix).await.map_err(store_error)?.kvs)
    }

    /// Returns the projects that have an archive.
    pub(super) async fn archived_projects(&self) -> Result<BTreeSet<ProjectId>, ApiError> {
        let request = chainfire_client::wire::etcdserverpb::RangeRequest {
            key: ARCHIVES_PREFIX.into(),
            range_end: chainfire_client::prefix_end(ARCHIVES_PREFIX.as_bytes()),
            keys_only: true,
            ..Default::default()
        };
        let response = self.store.range(request).await.map_err(store_error)?;
        let project_of_key = |key: &[u8]| {
            let path = std::str::from_utf8(key).ok()?.strip_prefix(ARCHIVES_PREFIX)?;
            let project_id = path.split('/').next()?;
            project_id.parse().ok()
        };
        Ok(response
            .kvs
            .iter()
            .filter_map(|kv| project_of_key(&kv.key))
            .collect())
    }

    /// Returns the recorded owner of each zone that has a marker.
    async fn read_markers(&self) -> Result<BTreeMap<DnsName, ProjectId>, ApiError> {
        let mut recorded_owners = BTreeMap::new();
        for marker in self.list_prefix(OWNERS_PREFIX).await? {
            if let Ok(zone) = last_segment(&marker).parse::<DnsName>()
                && let Some(owner) = parse_owner(&marker)
            {
                recorded_owners.insert(zone, owner);
            }
        }
        Ok(recorded_owners)
    }

    /// Archives the zones of deleted projects, and restores the zones of projects that were restored.
    pub(super) async fn sync_builtin_zones(&self, deleted: &[FormerName]) -> Result<(), ApiError> {
        // Collect the zones to check: those of deleted projects, of live projects, and with a marker.
        let mut deleted_by_zone: BTreeMap<DnsName, Vec<&FormerName>> = BTreeMap::new();
        for former in deleted {
            if let Ok(zone) = self.zones.project_zone(&former.name) {
                deleted_by_zone.entry(zone).or_default().push(former);
            }
        }
        let recorded_owners = self.read_markers().await?;
        let snapshot = self.authorizer.snapshot();
        let live_zones = snapshot
            .world()
            .projects()
            .filter_map(|(_, project)| self.zones.project_zone(&project.name).ok());
        for zone in live_zones.chain(recorded_owners.keys().cloned()) {
            deleted_by_zone.entry(zone).or_default();
        }

        // Hand over each zone whose marker is missing or names another project.
        for (zone, deleted_projects) in &deleted_by_zone {
            let is_marker_current = recorded_owners
                .get(zone)
                .is_some_and(|owner| Some(*owner) == self.project_at(zone));
            if !is_marker_current {
                self.hand_over(zone, deleted_projects).await?;
            }
        }

        // A live project that has an archive was restored.
        for project in self.archived_projects().await? {
            if let Some(zone) = self.builtin_zone_of(project) {
                self.unarchive(&zone, project).await?;
            }
        }
        Ok(())
    }

    async fn read_zone_state(&self, zone: &DnsName) -> Result<ZoneState, ApiError> {
        let reads = [
            Op::get(marker_key(zone)),
            Op::get(iam_client::records::POLICY_KEY),
            Op::list_keys(history::prefix(&zone.to_string())),
            Op::list_keys(record::zone_prefix(zone)),
        ];
        let response = self
            .store
            .txn(Txn::new().then(reads))
            .await
            .map_err(store_error)?;
        let marker = response.get(0);
        let policy_revision = response.get(1).map_or(0, |kv| kv.mod_revision);
        let has_history = response.get(2).is_some();
        let has_records = response.get(3).is_some();
        Ok(ZoneState {
            revision: response.revision,
            recorded_owner: marker.and_then(parse_owner),
            marker_revision: marker.map_or(0, |kv| kv.mod_revision),
            policy_revision,
            has_data: has_history || has_records,
        })
    }

    /// Archives the data that `deleted_projects` (oldest first) left in `zone`, then records the live owner.
    ///
    /// The marker is written last, so an interrupted run is repeated by the next sync. Each batch of moves
    /// commits only if the marker is unchanged and the former owner has not been deleted or restored in the
    /// meantime.
    async fn hand_over(&self, zone: &DnsName, deleted_projects: &[&FormerName]) -> Result<(), ApiError> {
        let state = self.read_zone_state(zone).await?;

        // The zone may already have data of a new project that this server's IAM snapshot does not know yet.
        // Wait for the snapshot to catch up, or that data would be archived as a former owner's.
        self.authorizer
            .wait_for_revision(state.policy_revision, iam_client::MAX_STALE_MUTATION)
            .await?;
        let live_owner = self.project_at(zone);
        let recorded_owner = state.recorded_owner;
        // A zone without a live project must be empty, even if it has no marker.
        let has_abandoned_data = live_owner.is_none() && state.has_data;
        if live_owner == recorded_owner && !has_abandoned_data {
            return Ok(());
        }

        // A live project that has used the zone without a marker may rely on the records that it found there.
        let content = if live_owner.is_some() && recorded_owner.is_none() {
            ArchiveContent::HistoryOnly
        } else {
            ArchiveContent::RecordsAndHistory
        };

        // Archive the data of each former owner in turn.
        let marker_unchanged = Compare::mod_revision(marker_key(zone)).equal(state.marker_revision);
        let former_owners = owners_to_archive(deleted_projects, recorded_owner, live_owner);
        for (index, former) in former_owners.iter().enumerate() {
            let is_last_owner = live_owner.is_none() && index + 1 == former_owners.len();
            let bound = if is_last_owner {
                ArchiveBound::Revision(state.revision)
            } else {
                ArchiveBound::LastChangeBeforeRelease
            };
            let moves = self.archive_moves(zone, former, bound, content).await?;

            // A project that is still deleted has a placeholder name, which matches no zone. The guards fail
            // if the project is deleted or restored before the moves commit.
            let (project_name, mut guards) = current_name(&self.authorizer, former.id);
            let owns_zone_again = self.zones.project_of_zone(zone) == Some(project_name);
            if owns_zone_again && !moves.is_empty() {
                // The project was restored in the meantime, so its data must stay.
                return Err(contended(zone));
            }
            guards.push(marker_unchanged.clone());
            self.commit_in_batches(zone, &guards, moves).await?;
        }

        // Point the marker at the live owner, or delete the marker if there is no live owner.
        let update_marker = match live_owner {
            Some(project) => Op::put(marker_key(zone), project.to_string()),
            None if recorded_owner.is_some() => Op::delete(marker_key(zone)),
            None => return Ok(()),
        };
        self.store
            .txn(Txn::new().when([marker_unchanged]).then([update_marker]))
            .await
            .map_err(store_error)?;
        Ok(())
    }

    /// Returns the moves that archive the data of `former` in `zone`.
    async fn archive_moves(
        &self,
        zone: &DnsName,
        former: &FormerOwner,
        bound: ArchiveBound,
        content: ArchiveContent,
    ) -> Result<Vec<BatchOp>, ApiError> {
        let apex = zone.to_string();
        let history_entries = self.list_prefix(&history::prefix(&apex)).await?;
        let names = self.list_prefix(&record::zone_prefix(zone)).await?;
        let max_revision = match bound {
            ArchiveBound::Revision(revision) => revision,
            ArchiveBound::LastChangeBeforeRelease => history_entries
                .iter()
                .filter(|kv| history::written_ms(&kv.key_text()).is_some_and(|ms| ms <= former.released_ms))
                .map(|kv| kv.mod_revision)
                .max()
                .unwrap_or(0),
        };

        let to_relative = |name: &str| name.strip_suffix(&apex).map(str::to_owned);
        let mut moves = Vec::new();
        if content == ArchiveContent::RecordsAndHistory {
            for kv in names.iter().filter(|kv| kv.mod_revision <= max_revision) {
                if let Some(name) = to_relative(&last_segment(kv)) {
                    let to = archived_names_prefix(former.id) + &name;
                    let must_be_absent = Vec::new();
                    moves.push(move_op(kv, &to, &kv.value, must_be_absent));
                }
            }
        }
        // Move the history last, because a retry needs it to compute `max_revision`.
        for kv in history_entries
            .iter()
            .filter(|kv| kv.mod_revision <= max_revision)
        {
            moves.push(move_history_op(
                kv,
                &archived_history_prefix(former.id),
                &to_relative,
            ));
        }
        Ok(moves)
    }

    /// Moves a restored project's archive into `zone`. A name that already exists in the zone, or that would
    /// become too long, stays in the archive.
    async fn unarchive(&self, zone: &DnsName, project: ProjectId) -> Result<(), ApiError> {
        // The guards fail if the project is deleted again before the moves commit.
        let (project_name, guards) = current_name(&self.authorizer, project);
        if self.zones.project_of_zone(zone) != Some(project_name) {
            return Err(contended(zone));
        }
        let to_absolute = |name: &str| Some(format!("{name}{zone}"));

        // Write the marker first, then move the records and the history.
        let put_marker = BatchOp {
            op: Op::put(marker_key(zone), project.to_string()),
            value_bytes: 0,
        };
        let mut ops = vec![put_marker];
        for kv in self.list_prefix(&archived_names_prefix(project)).await? {
            if let Ok(name) = format!("{}{zone}", last_segment(&kv)).parse::<DnsName>() {
                // The name may already exist in the project's zone or in the cluster's domain.
                let must_be_absent = self
                    .zones
                    .candidate_zones(&name)
                    .iter()
                    .map(|candidate| record::key(candidate, &name))
                    .collect();
                ops.push(move_op(&kv, &record::key(zone, &name), &kv.value, must_be_absent));
            }
        }
        for kv in self.list_prefix(&archived_history_prefix(project)).await? {
            ops.push(move_history_op(
                &kv,
                &history::prefix(&zone.to_string()),
                &to_absolute,
            ));
        }
        self.commit_in_batches(zone, &guards, ops).await
    }

    /// Commits `ops` in order, in batches that each require `guards`. Each move is atomic, so after a failure
    /// every value is at either its old or its new key.
    async fn commit_in_batches(
        &self,
        zone: &DnsName,
        guards: &[Compare],
        ops: Vec<BatchOp>,
    ) -> Result<(), ApiError> {
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        let count = ops.len();
        for (index, BatchOp { op, value_bytes }) in ops.into_iter().enumerate() {
            batch.push(op);
            batch_bytes += value_bytes;
            let is_last = index + 1 == count;
            if is_last || batch.len() >= MAX_BATCH_OPS || batch_bytes >= MAX_BATCH_BYTES {
                batch_bytes = 0;
                let txn = Txn::new().when(guards.to_vec()).then(std::mem::take(&mut batch));
                let response = self.store.txn(txn).await.map_err(store_error)?;
                if !response.succeeded {
                    return Err(contended(zone));
                }
                if is_last {
                    self.wait_until_served(response.revision).await;
                }
            }
        }
        Ok(())
    }
}
