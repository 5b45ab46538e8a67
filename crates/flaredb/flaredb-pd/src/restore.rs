//! Prevents IDs, timestamps and credentials from being reused after Chainfire was restored from a backup.
//!
//! A restore rolls the placement driver's records back to the time of the backup, but not the stores. It is
//! detected by Chainfire's cluster ID, which is saved in [`RestoreRecord`]. State written by a release
//! without that record may or may not have been restored, so every step here is also harmless after a plain
//! upgrade.
//!
//! Vocabulary:
//!
//! - A term is one leader's time in office. The lost terms are those after the backup.
//! - A window is the span of timestamps that a leader has reserved.
//! - The rules are each database's access and quotas. Every store keeps a copy.
//! - A generation is a number in a database's client certificates. Changing it revokes them.
//! - An orphan is a keyspace that the stores have but the records lacked.
//! - To reconcile a store is to correct the records from the rules that it reports.
//!
//! | Value | Why it is not reused |
//! |---|---|
//! | region and store IDs | They continue from the wall clock, in milliseconds. |
//! | timestamps | They continue after every window that the lost terms can have opened. |
//! | keyspace IDs | They continue after the last keyspace split that the regions' leaders report. |
//! | certificate generations, owners | The newest rules on a store's disk replace those from the backup. |

use chainfire_client::Client;
use chainfire_client::wire::etcdserverpb::RangeRequest;
use flaredb_client::wire::own::{ReconcileRequest, Rule, Rules};
use flaredb_core::keys::{BUILT_IN, KeyspaceId, MAX_KEYSPACE_ID, Mode, keyspace_of, prefix};
use flaredb_core::tso::WINDOW_MS;
use prost::Message;
use tonic::Status;

use crate::cluster::{Cluster, DatabaseRecord, Origin, ProjectRecord, RestoreRecord, Stage, StoreRecord};
use crate::databases::new_generation;
use crate::state_owner::StateOwner;
use crate::storage::{RESTORE_KEY, Storage, StoredState, TermError};

/// The version of [`RestoreRecord`] that this build writes.
const VERSION: u32 = 1;
/// A timestamp window that ends this far ahead of the clock was opened while the clock was wrong.
const CLOCK_ERROR_MS: u64 = 60_000;
/// How far such a window is advanced after a restore. While the window is ahead of the clock, each lost term
/// can have extended it by only `WINDOW_MS`, so one day covers a great many terms.
const CLOCK_ERROR_JUMP_MS: u64 = 24 * 3_600_000;

/// Detects a restore at the start of a term, and advances the counters past everything that the lost terms
/// issued.
///
/// The restore record is written last, so after a crash the next term repeats these steps.
pub(crate) async fn begin_term(
    client: &Client,
    storage: &Storage,
    state: &mut StoredState,
    now_ms: u64,
) -> Result<(), TermError> {
    let request = RangeRequest {
        key: RESTORE_KEY.into(),
        ..RangeRequest::default()
    };
    let reply = client.range(request).await?;
    let chainfire_cluster_id = reply.header.map_or(0, |header| header.cluster_id);
    let stored = match reply.kvs.first() {
        Some(kv) => {
            Some(RestoreRecord::decode(&*kv.value).map_err(|_| TermError::Corrupt("restore record"))?)
        }
        None => None,
    };
    let origin = match stored {
        Some(record) if record.version > VERSION => {
            return Err(TermError::Corrupt("restore record (a newer release wrote it)"));
        }
        // The Chainfire cluster is unchanged, so there has been no restore since the last term.
        Some(record) if record.chainfire_cluster_id == chainfire_cluster_id => {
            state.cluster.restore = record;
            return Ok(());
        }
        Some(_) => Origin::Restored,
        // The first leader assigns FlareDB's cluster ID. Without an ID, no leader has written anything yet.
        None if state.cluster.record.id == 0 => Origin::Fresh,
        None => Origin::Unknown,
    };
    if origin != Origin::Fresh {
        tracing::info!(?origin, "reconciling the records with the stores");
        state.next_id = first_id_after_restore(state.next_id, now_ms);
        state.tso_until_ms = first_ms_after_restore(state.tso_until_ms, now_ms);
        storage.save_id_limit(state.next_id).await?;
        storage.save_tso_limit(state.tso_until_ms).await?;
    }
    state.cluster.restore = RestoreRecord {
        version: VERSION,
        chainfire_cluster_id,
        origin: origin.into(),
        ..RestoreRecord::default()
    };
    storage.save_restore_record(&state.cluster.restore).await
}

/// Returns the first ID to issue after a restore.
///
/// IDs are issued far more slowly than one per millisecond, so the clock is ahead of all of them, even if the
/// same backup is restored twice. The fixed jump covers a clock that was set back.
fn first_id_after_restore(stored_next_id: u64, now_ms: u64) -> u64 {
    const JUMP: u64 = 1_000_000;
    now_ms.max(stored_next_id + JUMP)
}

/// Returns the millisecond at which timestamps continue after a restore.
fn first_ms_after_restore(stored_until_ms: u64, now_ms: u64) -> u64 {
    let clock_was_wrong = stored_until_ms > now_ms + CLOCK_ERROR_MS;
    if clock_was_wrong {
        stored_until_ms + CLOCK_ERROR_JUMP_MS
    } else {
        // A lost term can have reserved one window ahead of the clock. The second window is a margin.
        stored_until_ms.max(now_ms) + 2 * WINDOW_MS
    }
}

impl Cluster {
    /// Returns the lowest keyspace ID that was never used, or the reason why it is not known yet.
    ///
    /// The records may be out of date, so the region map is consulted too. One region holds the raw keys of
    /// all unused keyspaces, and another holds their transactional keys. Each new database is split off the
    /// front of these two regions, so they start at the first unused keyspace. Their boundaries are trusted
    /// only if their leaders have reported in this term.
    pub(crate) fn next_keyspace(&self) -> Result<u32, String> {
        if !self.record.bootstrapped {
            return Err("FlareDB is still waiting for its first stores".to_owned());
        }
        let after_last_record = self.databases.keys().next_back().map_or(0, |id| id.0 + 1);
        let mut next = after_last_record.max(BUILT_IN.len() as u32);
        for mode in [Mode::Raw, Mode::Txn] {
            let last = self.regions.find(&prefix(mode, KeyspaceId(MAX_KEYSPACE_ID)));
            let Some(last) = last.filter(|entry| self.has_reported_in_this_term(entry.leader)) else {
                return Err("the region that new databases are cut from has no leader".to_owned());
            };
            let first_unsplit = keyspace_of(&last.region.start).map_or(0, |(_, id)| id.0);
            next = next.max(first_unsplit);
        }
        Ok(next)
    }

    /// Whether the store has reported its rules to this leader. A store accepts new rules only after it has
    /// reported its own, so it has done so if it enforces a revision from this term.
    fn has_reported_in_this_term(&self, store: u64) -> bool {
        let revisions_of_this_term = self.first_rules_revision..=self.rules_revision;
        let store = self.stores.get(&store);
        store.is_some_and(|store| {
            store.last_heartbeat.is_some() && revisions_of_this_term.contains(&store.rules_revision)
        })
    }

    /// Whether a store that has no record may be readmitted, because it may have joined after the backup was
    /// taken.
    fn may_readmit(&self, request: &ReconcileRequest, id: u64) -> bool {
        let may_have_joined_after_backup = match self.restore.origin() {
            Origin::Fresh => false,
            // An older release kept no trace of the stores it removed, but it removed only empty ones.
            Origin::Unknown => request.replicas > 0,
            Origin::Restored => true,
        };
        // Removing a store adds it to `reconciled_stores`, so a removed store cannot come back.
        may_have_joined_after_backup && !self.restore.reconciled_stores.contains(&id)
    }

    /// Returns corrected versions of the records that a store's `rules` show to be out of date.
    fn corrected_by(&self, rules: &Rules) -> Vec<DatabaseRecord> {
        let mut corrections = Vec::new();
        for record in self.databases.values() {
            let changed_since_restore = record.changed_in_cluster == self.restore.chainfire_cluster_id;
            let changed_after_rules = record.changed_at_revision > rules.revision;
            if record.stage() != Stage::Enabled || changed_since_restore || changed_after_rules {
                continue;
            }

            // An older release wrote no revision. For such a record, the creation time decides. It can be
            // compared with a revision, because each leader starts the revisions at the wall clock.
            let has_revision = record.changed_at_revision > 0;
            let predates_rules = if has_revision {
                record.changed_at_revision <= rules.revision
            } else {
                record.created_at_ms < rules.revision
            };
            let corrected = match rules.databases.iter().find(|rule| rule.keyspace == record.id) {
                Some(rule) if rule.name == record.name => with_access_of(record, rule),
                // The rules lack the database, so it was deleted after the backup. It comes back empty, but
                // its certificates must stay invalid.
                None if predates_rules => DatabaseRecord {
                    generation: new_generation(),
                    identities: Vec::new(),
                    ..record.clone()
                },
                _ => continue,
            };
            if corrected != *record {
                corrections.push(corrected);
            }
        }
        corrections
    }
}

/// Returns the record with the owner, certificate generation and identities taken from `rule`. Inverse of
/// `DatabaseRecord::allowed_identities`.
///
/// A rule lists the record's own identities, then the identity in the database's client certificates
/// (`database/PROJECT/NAME/GENERATION`), then the gateway's. A rule of another form changes nothing.
fn with_access_of(record: &DatabaseRecord, rule: &Rule) -> DatabaseRecord {
    let [identities @ .., client_identity, _gateway] = rule.identities.as_slice() else {
        return record.clone();
    };
    let parts: Vec<&str> = client_identity.split('/').collect();
    let ["database", project_id, _name, generation] = parts.as_slice() else {
        return record.clone();
    };
    let Ok(generation) = u64::from_str_radix(generation, 16) else {
        return record.clone();
    };
    // A database without a project has `root` in its identity.
    let has_project = *project_id != "root";
    let project = if has_project {
        Some(project_with_id(record, project_id))
    } else {
        None
    };
    DatabaseRecord {
        identities: identities.to_vec(),
        project,
        generation,
        ..record.clone()
    }
}

/// Returns the record's own project if it has this ID. Otherwise the project's name is unknown, because rules
/// carry only IDs, and the ID stands in for the name.
fn project_with_id(record: &DatabaseRecord, id: &str) -> ProjectRecord {
    match &record.project {
        Some(current) if current.id == id => current.clone(),
        _ => ProjectRecord {
            id: id.to_owned(),
            name: id.to_owned(),
        },
    }
}

/// Returns the record of an orphan. It is stored in the stage `Gone`, so that a release without orphan
/// support does not serve it, erase it or reuse its ID.
fn orphan_record(keyspace: u32) -> DatabaseRecord {
    DatabaseRecord {
        id: keyspace,
        stage: Stage::Gone.into(),
        orphan: true,
        ..DatabaseRecord::default()
    }
}

impl StateOwner {
    /// Updates the records with what a store knows and they lack. Returns the rules that the store must
    /// follow.
    pub(crate) async fn reconcile(
        &mut self,
        request: ReconcileRequest,
    ) -> Result<Result<Rules, Status>, TermError> {
        let sender = request.store.clone().unwrap_or_default();
        let store_id = sender.store;
        let (is_member, should_readmit) = {
            let cluster = self.term.cluster();
            let existing = cluster.stores.get(&store_id);
            let has_id_of_this_cluster = request.cluster == cluster.record.id && store_id != 0;
            let is_member = existing.is_some_and(|known| known.record.disk == sender.disk);
            let should_readmit =
                has_id_of_this_cluster && existing.is_none() && cluster.may_readmit(&request, store_id);
            (is_member, should_readmit)
        };
        if should_readmit {
            tracing::warn!(
                store = store_id,
                "readmitting a store that joined after the backup"
            );
            self.update_store(StoreRecord {
                id: store_id,
                name: sender.name,
                disk: sender.disk,
                address: sender.address,
                zone: sender.zone,
                draining: false,
                lost: false,
            })
            .await?;
        } else if !is_member {
            let message = format!("store {store_id} is not part of this cluster");
            return Ok(Err(Status::invalid_argument(message)));
        }
        let rules = request.rules.unwrap_or_default();
        self.record_unknown_databases(&rules).await?;
        self.correct_restored_records(store_id, &rules).await?;
        Ok(Ok(self.term.cluster().rules()))
    }

    /// Records the databases in `rules` that have no record as orphans, and completes the records of orphans
    /// that have no name yet.
    async fn record_unknown_databases(&self, rules: &Rules) -> Result<(), TermError> {
        for rule in &rules.databases {
            let existing = self
                .term
                .cluster()
                .databases
                .get(&KeyspaceId(rule.keyspace))
                .cloned();
            let needs_record = existing.is_none_or(|existing| existing.orphan && existing.name.is_empty());
            if needs_record {
                let record = DatabaseRecord {
                    name: rule.name.clone(),
                    quota_bytes: rule.quota_bytes,
                    quota_rps: rule.quota_rps,
                    ..with_access_of(&orphan_record(rule.keyspace), rule)
                };
                self.write_database(record).await?;
            }
        }
        Ok(())
    }

    /// Corrects the records from a store's first report after a restore, if its rules are the newest so far.
    /// The store is marked last, so after a crash its next report repeats the correction.
    async fn correct_restored_records(&self, store: u64, rules: &Rules) -> Result<(), TermError> {
        let restore = self.term.cluster().restore.clone();
        if restore.origin() == Origin::Fresh || restore.reconciled_stores.contains(&store) {
            return Ok(());
        }
        if rules.revision > restore.newest_rules_revision {
            let corrected = self.term.cluster().corrected_by(rules);
            for record in corrected {
                self.write_database(record).await?;
            }
        }
        self.mark_store_reconciled(store, rules.revision).await
    }

    /// Keeps a store that is being removed from being readmitted later.
    pub(crate) async fn bar_from_readmission(&self, store: u64) -> Result<(), TermError> {
        // The store reports no rules here. Revision 0 leaves the newest known revision unchanged.
        let no_rules_revision = 0;
        self.mark_store_reconciled(store, no_rules_revision).await
    }

    /// Marks a store as reconciled: its rules no longer correct the records, and it is never readmitted.
    async fn mark_store_reconciled(&self, store: u64, rules_revision: u64) -> Result<(), TermError> {
        let mut restore = self.term.cluster().restore.clone();
        if !restore.reconciled_stores.contains(&store) {
            restore.reconciled_stores.push(store);
            restore.newest_rules_revision = restore.newest_rules_revision.max(rules_revision);
            self.storage.save_restore_record(&restore).await?;
            self.term.cluster().restore = restore;
        }
        Ok(())
    }

    /// Records a keyspace that has its own regions but no database as an orphan. Its name is filled in later
    /// if a store's rules still have it.
    pub(crate) async fn record_if_orphan(&self, id: KeyspaceId) -> Result<(), TermError> {
        let built_in = BUILT_IN.iter().any(|(_, built_in)| *built_in == id);
        if built_in || self.term.cluster().databases.contains_key(&id) {
            return Ok(());
        }
        self.write_database(orphan_record(id.0)).await
    }
}

#[cfg(test)]
mod tests {
    use flaredb_core::map::Entry;
    use flaredb_core::region::initial_layout;
    use tokio::time::Instant;

    use super::*;
    use crate::cluster::Store;

    const NOW_MS: u64 = 1_800_000_000_000;

    #[test]
    fn ids_continue_beyond_those_of_an_earlier_restore_of_the_same_backup() {
        let backup_next_id = 2_000;
        let minute_ms = 60_000;
        // The cluster is restored, and then issues 10,000 IDs.
        let first_id = first_id_after_restore(backup_next_id, NOW_MS);
        let last_issued_id = first_id + 10_000;

        // The same backup is restored again a minute later.
        assert!(first_id_after_restore(backup_next_id, NOW_MS + minute_ms) > last_issued_id);
        // A backup from just after the first restore is restored while the clock is a minute behind.
        assert!(
            first_id_after_restore(first_id, NOW_MS - minute_ms) > last_issued_id,
            "clock set back"
        );
    }

    #[test]
    fn timestamps_continue_beyond_the_lost_windows() {
        let an_hour_ago = NOW_MS - 3_600_000;
        assert!(first_ms_after_restore(an_hour_ago, NOW_MS) > NOW_MS + WINDOW_MS);
        // A window 40 days ahead of the clock must skip what a thousand lost terms could have reserved.
        let in_40_days = NOW_MS + 40 * 86_400_000;
        assert!(first_ms_after_restore(in_40_days, NOW_MS) > in_40_days + 1_000 * WINDOW_MS);
    }

    #[test]
    fn no_keyspace_id_is_issued_until_the_last_regions_have_leaders() {
        let mut cluster = Cluster::default();
        cluster.record.bootstrapped = true;
        cluster.first_rules_revision = 10;
        cluster.rules_revision = 10;
        // The backup knows keyspaces 0 to 2.
        for region in initial_layout(&[0, 1, 2].map(KeyspaceId), &[1], 1) {
            cluster.regions.load(region);
        }
        assert!(
            cluster.next_keyspace().is_err(),
            "the backup's map is not trusted"
        );

        // Store 1 leads all regions, and reports that keyspaces 3 and 4 were split off after the backup.
        for mut region in initial_layout(&[0, 1, 2, 3, 4].map(KeyspaceId), &[1], 100) {
            region.epoch.version = 5;
            cluster.regions.apply_report(Entry {
                region,
                leader: 1,
                ..Entry::default()
            });
        }
        let store = |rules_revision| Store {
            last_heartbeat: Some(Instant::now()),
            rules_revision,
            ..Store::default()
        };
        // Revision 7 is from before this term, which began at revision 10.
        cluster.stores.insert(1, store(7));
        assert!(
            cluster.next_keyspace().is_err(),
            "the leader has not reported its rules"
        );
        cluster.stores.insert(1, store(10));
        assert_eq!(cluster.next_keyspace(), Ok(5));
    }

    #[test]
    fn only_records_from_the_backup_are_corrected_by_store_rules() {
        let project = |id: &str| ProjectRecord {
            id: id.to_owned(),
            name: id.to_owned(),
        };
        // The record in the backup was last changed in Chainfire cluster 7, at revision 100.
        let backup = DatabaseRecord {
            id: 3,
            name: "shop".to_owned(),
            identities: vec!["tenant/old".to_owned()],
            project: Some(project("blue")),
            generation: 1,
            changed_in_cluster: 7,
            changed_at_revision: 100,
            ..DatabaseRecord::default()
        };
        // After the backup, the database was given to another project.
        let later = DatabaseRecord {
            identities: vec!["tenant/new".to_owned()],
            project: Some(project("red")),
            generation: 0xbeef,
            ..backup.clone()
        };
        // Returns the rules that a store would hold for this database, or for no database.
        let rules = |record: Option<&DatabaseRecord>, revision| {
            let mut cluster = Cluster::default();
            if let Some(record) = record {
                cluster.set_database(record.clone());
            }
            Rules {
                revision,
                ..cluster.rules()
            }
        };

        // The backup is restored into Chainfire cluster 8. Newer rules correct the record where they differ.
        let mut cluster = Cluster::default();
        cluster.set_database(backup.clone());
        cluster.restore.chainfire_cluster_id = 8;
        assert_eq!(
            cluster.corrected_by(&rules(Some(&later), 101)),
            std::slice::from_ref(&later)
        );
        assert_eq!(cluster.corrected_by(&rules(Some(&backup), 101)), []);
        assert_eq!(
            cluster.corrected_by(&rules(Some(&later), 99)),
            [],
            "rules older than the record"
        );

        // Newer rules without the database revoke its credentials.
        let deleted = cluster.corrected_by(&rules(None, 101));
        assert!(deleted[0].generation != backup.generation && deleted[0].identities.is_empty());

        // If the current Chainfire cluster is 7, the record's last change counts as made after the restore.
        cluster.restore.chainfire_cluster_id = 7;
        assert_eq!(
            cluster.corrected_by(&rules(Some(&later), 101)),
            [],
            "changed since the restore"
        );
    }

    #[test]
    fn a_store_is_readmitted_only_after_a_restore_and_never_after_its_removal() {
        let unknown_store = 1;
        let removed_store = 2;
        for (origin, replicas, store, expected) in [
            (Origin::Fresh, 1, unknown_store, false),
            // After an older release, an empty store may be one that was removed.
            (Origin::Unknown, 0, unknown_store, false),
            (Origin::Unknown, 1, unknown_store, true),
            (Origin::Unknown, 1, removed_store, false),
            // After a restore, even an empty store is readmitted.
            (Origin::Restored, 0, unknown_store, true),
            (Origin::Restored, 1, removed_store, false),
        ] {
            let mut cluster = Cluster::default();
            cluster.restore.origin = origin.into();
            cluster.restore.reconciled_stores = vec![removed_store];
            let request = ReconcileRequest {
                replicas,
                ..ReconcileRequest::default()
            };
            assert_eq!(
                cluster.may_readmit(&request, store),
                expected,
                "{origin:?}, {replicas} replicas, store {store}"
            );
        }
    }

    #[test]
    fn next_keyspace_id_needs_a_reconciled_leader_and_skips_deleted_databases() {
        let mut cluster = Cluster::default();
        cluster.record.bootstrapped = true;
        cluster.set_database(orphan_record(9));
        cluster.first_rules_revision = 10;
        cluster.rules_revision = 12;
        for region in initial_layout(&[KeyspaceId(0)], &[1], 1) {
            cluster.regions.apply_report(Entry {
                region,
                leader: 1,
                ..Entry::default()
            });
        }
        // Only the revisions 10 to 12 are from this term. The expected ID follows the record of keyspace 9.
        for (has_heartbeat, revision, expected) in [
            (true, 9, None),
            (true, 12, Some(10)),
            (true, 13, None),
            (false, 12, None),
        ] {
            let store = Store {
                last_heartbeat: has_heartbeat.then(Instant::now),
                rules_revision: revision,
                ..Store::default()
            };
            cluster.stores.insert(1, store);
            assert_eq!(
                cluster.next_keyspace().ok(),
                expected,
                "{has_heartbeat}, {revision}"
            );
        }
    }

    #[test]
    fn a_rule_corrects_only_the_enabled_database_of_its_name() {
        let record = DatabaseRecord {
            id: 3,
            name: "shop".to_owned(),
            generation: 1,
            ..DatabaseRecord::default()
        };
        for (name, stage, corrections) in [
            ("shop", Stage::Enabled, 1),
            ("other", Stage::Enabled, 0),
            ("shop", Stage::Deleting, 0),
        ] {
            // A store's rules have generation 2 for the keyspace, and the restored record has generation 1.
            let mut later = Cluster::default();
            later.set_database(DatabaseRecord {
                name: name.to_owned(),
                generation: 2,
                ..record.clone()
            });
            let mut cluster = Cluster::default();
            cluster.restore.chainfire_cluster_id = 8;
            cluster.set_database(DatabaseRecord {
                stage: stage.into(),
                ..record.clone()
            });
            assert_eq!(
                cluster.corrected_by(&later.rules()).len(),
                corrections,
                "{name}, {stage:?}"
            );
        }
    }
}
