//! Creates the regions that `hearth db recover` has placed on this store. Each replaces a region that lost its
//! quorum.
//!
//! - If this store has no replica of those keys, the replacement is created at once, empty.
//! - If it has an old replica, that replica's log may hold acknowledged writes that it never saw committed.
//!   Only a stopped Raft host can apply those. The store therefore saves the request in the file `rebuild`
//!   and restarts. It then applies the whole log, and the replacement takes over the data.
//!
//! A replacement is recognized by its epoch: `conf_ver` is `REBUILT_CONF_VER`, and `version` encodes how
//! often its keys have been rebuilt.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use flaredb_client::recovery::{REBUILT_CONF_VER, rebuild_count};
use flaredb_client::wire::own::{JoinReply, JoinRequest};
use flaredb_core::region::Region;
use hearth_disk::durable;
use hearth_service::clock::next_tick;
use hearth_service::tasks::{Kind, Tasks};
use kv_engine::Batch;
use prost::Message;
use raft_host::offline::{self, OfflineError};
use raft_host::{DefaultFileSystem, HostConfig};

use crate::groups;
use crate::outbox::Addresses;
use crate::store::{MAX_ENTRY_BYTES, Store};
use crate::tables::{StorageError, Tables};

/// The file that holds the placement driver's reply across the restart.
const FILE: &str = "rebuild";
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
pub(crate) enum RebuildError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error("cannot read or write the file `{FILE}`: {0}")]
    File(#[from] io::Error),
    #[error("cannot apply the log of a replica that lost its quorum: {0}")]
    Log(#[from] OfflineError),
    #[error("restarting to recover regions from this store's replicas")]
    Restart,
}

fn overlap(a: &Region, b: &Region) -> bool {
    a.overlaps(&b.start, &b.end)
}

/// Returns the replacement regions in `reply` that do not exist here yet, and the old local replicas that
/// overlap them.
fn pending_replacements(
    tables: &Tables,
    reply: &JoinReply,
) -> Result<(Vec<Region>, Vec<Region>), StorageError> {
    let mut local = tables.regions()?;
    let mut new = Vec::new();
    for bytes in &reply.regions {
        let region = Region::decode(bytes.clone()).map_err(|_| StorageError::Corrupt("recovered region"))?;
        // A region that was split off a replacement has a replacement's epoch too, and the placement driver
        // may list it before this store has applied the split. An overlapping replica that was rebuilt at
        // least as often reveals that case.
        let is_already_rebuilt = |replica: &Region| {
            overlap(replica, &region)
                && rebuild_count(replica.epoch.version) >= rebuild_count(region.epoch.version)
        };
        let is_replacement = region.epoch.conf_ver == REBUILT_CONF_VER;
        // A tombstone means that the replacement was here and has since moved to other stores.
        if is_replacement && !local.iter().any(is_already_rebuilt) && tables.tombstone(region.id)?.is_none() {
            new.push(region);
        }
    }
    local.retain(|replica| new.iter().any(|region| overlap(replica, region)));
    Ok((new, local))
}

/// Replaces the descriptions of the `old` regions with the `new` ones, atomically and durably. All regions of
/// a store share its tables, so the data does not move.
fn replace(tables: &Tables, new: &[Region], old: &[Region]) -> Result<(), StorageError> {
    let mut batch = Batch::new();
    for region in old {
        tables.delete_region(&mut batch, region);
    }
    for region in new {
        // Keep the garbage collection timestamp, so that reads of removed versions are still rejected.
        let overlapping = old.iter().filter(|replica| overlap(replica, region));
        let collected = overlapping.map(|replica| replica.collected).max().unwrap_or(0);
        let replacement = Region {
            collected,
            decider: None,
            ..region.clone()
        };
        tables.put_region(&mut batch, &replacement);
    }
    tables.engine.write(batch)?;
    tracing::warn!(
        regions = new.len(),
        from_replicas = old.len(),
        "recovered regions"
    );
    Ok(tables.engine.persist()?)
}

/// Spawns a task that asks the placement driver for replacement regions whenever the rules change. The rules
/// are each database's access and quotas; a recovery raises their revision as a signal to the stores.
pub(crate) fn spawn(tasks: &Tasks, store: Store, join: JoinRequest, directory: PathBuf) {
    let stop = tasks.clone();
    tasks.spawn("rebuild", Kind::Critical, async move {
        let mut handled_revision = None;
        loop {
            // Rules arrive with heartbeats. Polling on the same ticks avoids extra wakeups.
            tokio::select! {
                () = next_tick(POLL_INTERVAL) => {}
                () = stop.stopping() => break,
            }
            let revision = store.rules.revision();
            if handled_revision == Some(revision) || !store.tables.is_bootstrapped()? {
                continue;
            }
            // The reply to a join lists the regions that this store must create itself.
            let reply = tokio::select! {
                reply = store.pd.join(&join) => reply,
                () = stop.stopping() => break,
            };
            if let Ok(reply) = reply {
                create_or_restart(&store, &reply, &directory)?;
                handled_revision = Some(revision);
            }
        }
        Ok(())
    });
}

/// Creates the replacement regions. If they overlap old replicas, saves the reply instead and fails with
/// [`RebuildError::Restart`], which ends the process. [`finish`] creates them at the next start.
fn create_or_restart(store: &Store, reply: &JoinReply, directory: &Path) -> Result<(), RebuildError> {
    if reply.regions.is_empty() {
        return Ok(());
    }
    let (new, old) = pending_replacements(&store.tables, reply)?;
    if !old.is_empty() {
        durable::write(&directory.join(FILE), &reply.encode_to_vec(), 0o600)?;
        return Err(RebuildError::Restart);
    }
    if !new.is_empty() {
        replace(&store.tables, &new, &old)?;
        for region in &new {
            store.registry.set(region);
        }
    }
    Ok(())
}

/// Completes a recovery that needed a restart. Call it before any Raft group is opened.
pub(crate) fn finish(directory: &Path, store: u64, tables: &Tables) -> Result<(), RebuildError> {
    let path = directory.join(FILE);
    let bytes = match fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error.into()),
    };
    let reply = JoinReply::decode(bytes.as_slice()).map_err(io::Error::other)?;

    // Apply the whole log of each old replica. Nothing else runs, so an empty registry and no addresses
    // suffice.
    let host = HostConfig {
        node: store,
        log_dir: directory.join("raft"),
        max_proposal_bytes: MAX_ENTRY_BYTES,
        ..HostConfig::default()
    };
    let (_, old_replicas) = pending_replacements(tables, &reply)?;
    for region in old_replicas {
        let group = groups::config(&region, tables, &Arc::default(), &Addresses::default())?;
        match offline::force_apply(&host, Arc::new(DefaultFileSystem), group) {
            // A replica without a log has nothing to apply.
            Ok(_) | Err(OfflineError::NoGroup(_)) => {}
            Err(error @ OfflineError::Open(_)) => return Err(error.into()),
            // The entries applied so far are still the best available copy.
            Err(error) => tracing::error!(region = region.id, %error, "the last writes to a region are lost"),
        }
    }

    // Compute the replacements again, because the logs may have split or merged regions.
    let (new, old) = pending_replacements(tables, &reply)?;
    replace(tables, &new, &old)?;
    Ok(durable::remove_file(&path)?)
}

#[cfg(test)]
mod tests {
    use flaredb_client::recovery::rebuilt_version;
    use flaredb_core::region::Epoch;
    use kv_engine::{Engine, EngineConfig, MemoryDisk};

    use super::*;

    #[test]
    fn recovered_regions_are_durable_before_the_request_is_removed() {
        // `begin` runs this test again under a tracer, which checks that all is synced at each `acknowledge`.
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        let engine = Engine::open(&scenario.dir().join("state"), &EngineConfig::default()).unwrap();
        let tables = Tables::open(engine).unwrap();
        let mut region = Region {
            id: 1,
            ..Region::default()
        };
        region.epoch.conf_ver = REBUILT_CONF_VER;
        let reply = JoinReply {
            regions: vec![region.encode_to_vec().into()],
            ..JoinReply::default()
        };
        fs::write(scenario.dir().join(FILE), reply.encode_to_vec()).unwrap();
        scenario.assume_durable();
        finish(scenario.dir(), 1, &tables).unwrap();
        scenario.acknowledge("finish");
        assert_eq!(tables.regions().unwrap().len(), 1);
    }

    fn region(id: u64, start: &'static str, end: &'static str, epoch: Epoch) -> Region {
        Region {
            id,
            start: start.into(),
            end: end.into(),
            epoch,
            ..Region::default()
        }
    }

    #[test]
    fn only_new_replacements_apply_and_only_to_overlapping_replicas() {
        let first = Epoch {
            conf_ver: 1,
            version: 1,
        };
        let rebuilt = Epoch {
            conf_ver: REBUILT_CONF_VER,
            version: rebuilt_version(1),
        };
        // The store has a region that lost its quorum, and a neighbor that was rebuilt earlier.
        let old = Region {
            collected: 9,
            ..region(1, "b", "m", first)
        };
        let neighbor = Region {
            collected: 20,
            ..region(2, "m", "z", rebuilt)
        };
        let tables = Tables::open(Engine::memory(&MemoryDisk::new())).unwrap();
        tables.bootstrap(&[old.clone(), neighbor.clone()]).unwrap();
        let offer = |offered: &Region| {
            let reply = JoinReply {
                regions: vec![offered.encode_to_vec().into()],
                ..JoinReply::default()
            };
            pending_replacements(&tables, &reply).unwrap()
        };

        let ordinary = region(3, "a", "b", first);
        let split_off_neighbor = region(4, "t", "z", rebuilt);
        for ignored in [ordinary, split_off_neighbor] {
            let (new, replaced) = offer(&ignored);
            assert!(new.is_empty() && replaced.is_empty(), "{ignored:?}");
        }

        // The replacement takes the old region's place and inherits its GC timestamp.
        let replacement = region(5, "b", "m", rebuilt);
        let (new, replaced) = offer(&replacement);
        assert_eq!(new, std::slice::from_ref(&replacement));
        assert_eq!(replaced, [old]);
        replace(&tables, &new, &replaced).unwrap();
        let expected = Region {
            collected: 9,
            ..replacement.clone()
        };
        let mut regions = tables.regions().unwrap();
        regions.sort_by_key(|region| region.id);
        assert_eq!(regions, [neighbor, expected]);

        // Remove the replacement, as if it had moved to other stores. It must not come back as an empty
        // region.
        replace(&tables, &[], &new).unwrap();
        let (recreated, _) = offer(&replacement);
        assert!(recreated.is_empty());
    }
}
