//! Takes a stopped, damaged replica out of its cluster, and clears its data directory for a new one.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hearth_disk::durable;
use hearth_node::damage::{REPAIR_FILE, Repair, RepairObstacle, RepairPhase, ReplicaIdentity};
use hearth_service::fail_points::FailPoints;
use tokio::time::{Instant, sleep};

use crate::archive;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a start waits for a majority before it serves from the damaged files. The other replicas may be
/// starting too.
const MAJORITY_TIMEOUT: Duration = Duration::from_secs(10);

/// The other replicas, as a damaged one sees them.
pub trait Cluster: Sync {
    /// Returns this replica's identity if the others can do without it, or `None` if they do not list it.
    /// Changes nothing.
    fn assess(
        &self,
        repair: &Repair,
    ) -> impl Future<Output = Result<Option<ReplicaIdentity>, RepairObstacle>> + Send;

    /// Advances the removal of the replica `id`. Succeeds only once the others have committed it.
    fn remove(&self, id: u64) -> impl Future<Output = Result<(), RepairObstacle>> + Send;

    /// Withdraws an unfinished removal. Returns whether the replica may run again.
    fn cancel_removal(&self, id: u64) -> impl Future<Output = bool> + Send;
}

/// Why a damaged replica cannot start.
#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    #[error(
        "{0}; no other replica has this data, so the files stay in place: restore a backup \
         (docs/runbooks/damaged-store.md)"
    )]
    OnlyCopy(String),
    #[error("cannot repair the replica in `{dir}`; check the free space, the permissions and the disk")]
    Io { dir: PathBuf, source: io::Error },
}

fn io_error(dir: &Path) -> impl Fn(io::Error) -> RepairError {
    move |source| RepairError::Io {
        dir: dir.to_owned(),
        source,
    }
}

/// Records that the replica in `dir` is damaged. Returns false if that was recorded already.
///
/// # Errors
/// Fails if the record cannot be written.
pub fn record_damage(dir: &Path, reason: &str) -> Result<bool, RepairError> {
    let earlier = Repair::load(dir).map_err(io_error(dir))?;
    if earlier
        .as_ref()
        .is_some_and(|repair| repair.phase != RepairPhase::Rebuilding)
    {
        return Ok(false);
    }
    let repair = Repair {
        // A replica that is damaged during its rebuild is a learner, but its successor must become a voter.
        replaced: earlier.and_then(|repair| repair.replaced),
        ..Repair::new(reason.to_owned())
    };
    repair.save(dir).map_err(io_error(dir))?;
    tracing::error!(why = reason, "this replica is damaged");
    Ok(true)
}

/// Records damage that no checksum shows, so that the files are never opened again.
///
/// # Errors
/// Fails if the record cannot be written.
pub fn record_divergence(dir: &Path, reason: &str) -> Result<(), RepairError> {
    record_damage(dir, reason)?;
    update(dir, |repair| repair.is_unusable = true).map_err(io_error(dir))
}

/// Changes the record in `dir`, if there is one.
pub(crate) fn update(dir: &Path, change: impl FnOnce(&mut Repair)) -> io::Result<()> {
    let Some(stored) = Repair::load(dir)? else {
        return Ok(());
    };
    let mut changed = stored.clone();
    change(&mut changed);
    if changed == stored {
        Ok(())
    } else {
        changed.save(dir)
    }
}

/// Records for the monitor what the repair is waiting for. A full disk must not end the repair.
pub(crate) fn report(dir: &Path, obstacle: &RepairObstacle) {
    let outcome = update(dir, |repair| {
        if repair.obstacle.as_ref() != Some(obstacle) {
            tracing::warn!(
                ?obstacle,
                "this damaged replica cannot be rebuilt yet; see `hearth status`"
            );
            repair.obstacle = Some(obstacle.clone());
        }
    });
    if let Err(error) = outcome {
        tracing::debug!(%error, "cannot record the obstacle");
    }
}

/// Ends a rebuild. Does nothing in any other phase.
///
/// # Errors
/// Fails if the record cannot be removed.
pub fn finish(dir: &Path) -> Result<(), RepairError> {
    let repair = Repair::load(dir).map_err(io_error(dir))?;
    if let Some(repair) = repair.filter(|repair| repair.phase == RepairPhase::Rebuilding) {
        durable::remove_file(&dir.join(REPAIR_FILE)).map_err(io_error(dir))?;
        tracing::warn!(why = repair.reason, "replaced a damaged replica with a new one");
    }
    Ok(())
}

/// Continues the repair that is recorded in `dir`, until the replica should be opened. That is a new, empty
/// one in the phase `Rebuilding`, or the damaged one if the cluster needs it.
///
/// `can_open` is false if opening the damaged files has failed. The future may be dropped at any time.
///
/// # Errors
/// Fails if the replica can be neither opened nor ever rebuilt, or if its directory cannot be changed.
pub async fn prepare_start(dir: &Path, cluster: &impl Cluster, can_open: bool) -> Result<(), RepairError> {
    let _lock = lock(dir).await.map_err(io_error(dir))?;
    let fail_points = FailPoints::from_data_dir(dir);
    let started = Instant::now();
    while let Some(mut repair) = Repair::load(dir).map_err(io_error(dir))? {
        match repair.phase {
            RepairPhase::Rebuilding => break,
            RepairPhase::SettingAside => {
                archive::set_aside(dir, &repair, &fail_points)
                    .await
                    .map_err(io_error(dir))?;
                fail_points.reach("repair.set-aside").await;
                repair.phase = RepairPhase::Rebuilding;
                repair.save(dir).map_err(io_error(dir))?;
            }
            RepairPhase::Damaged => {
                let Err(obstacle) = leave(dir, &mut repair, cluster, &fail_points).await else {
                    continue;
                };
                report(dir, &obstacle);
                let is_usable = can_open && !repair.is_unusable;
                if obstacle == RepairObstacle::OnlyCopy && !is_usable {
                    return Err(RepairError::OnlyCopy(repair.reason));
                }
                let is_needed = match obstacle {
                    RepairObstacle::OnlyCopy | RepairObstacle::Removed => true,
                    RepairObstacle::NoMajority => started.elapsed() >= MAJORITY_TIMEOUT,
                    _ => false,
                };
                let may_run = match repair.replaced {
                    Some(replica) => is_needed && cluster.cancel_removal(replica.id).await,
                    None => is_needed,
                };
                if may_run && is_usable {
                    break;
                }
                sleep(RETRY_INTERVAL).await;
            }
        }
    }
    Ok(())
}

/// Locks the data directory, so that two processes of one replica do not repair it at once.
async fn lock(dir: &Path) -> io::Result<File> {
    let handle = File::open(dir)?;
    loop {
        match handle.try_lock() {
            Ok(()) => return Ok(handle),
            Err(std::fs::TryLockError::WouldBlock) => sleep(RETRY_INTERVAL).await,
            Err(std::fs::TryLockError::Error(error)) => return Err(error),
        }
    }
}

/// Has the cluster remove the replica, and then enters the phase `SettingAside`.
async fn leave(
    dir: &Path,
    repair: &mut Repair,
    cluster: &impl Cluster,
    fail_points: &FailPoints,
) -> Result<(), RepairObstacle> {
    let save = |repair: &Repair| {
        repair.save(dir).map_err(|error| RepairObstacle::Pending {
            step: format!("cannot write to {}: {error}", dir.display()),
        })
    };
    let replica = match (cluster.assess(repair).await?, repair.replaced) {
        (Some(listed), replaced) => ReplicaIdentity {
            id: listed.id,
            is_voter: listed.is_voter || replaced.is_some_and(|replaced| replaced.is_voter),
        },
        (None, Some(replaced)) => replaced,
        (None, None) if repair.is_requested => ReplicaIdentity {
            id: 0,
            is_voter: true,
        },
        // A replica that an operator has removed must not bring itself back.
        (None, None) => return Err(RepairObstacle::Removed),
    };
    archive::check_room(dir)?;
    if repair.replaced != Some(replica) {
        repair.replaced = Some(replica);
        save(repair)?;
    }
    fail_points.reach("repair.leaving").await;
    if replica.id != 0 {
        cluster.remove(replica.id).await?;
    }
    fail_points.reach("repair.left").await;
    repair.phase = RepairPhase::SettingAside;
    save(repair)
}

#[cfg(test)]
mod guard_tests {
    use std::fs;

    use hearth_node::damage::archives;

    use super::*;

    const REPLICA: ReplicaIdentity = ReplicaIdentity {
        id: 7,
        is_voter: true,
    };

    struct Answers {
        assessment: Result<Option<ReplicaIdentity>, RepairObstacle>,
        removal: Result<(), RepairObstacle>,
    }

    impl Cluster for Answers {
        async fn assess(&self, _: &Repair) -> Result<Option<ReplicaIdentity>, RepairObstacle> {
            self.assessment.clone()
        }

        async fn remove(&self, _: u64) -> Result<(), RepairObstacle> {
            self.removal.clone()
        }

        async fn cancel_removal(&self, _: u64) -> bool {
            true
        }
    }

    fn create_damaged_replica(dir: &Path) {
        for part in ["raft", "state"] {
            fs::create_dir(dir.join(part)).unwrap();
            fs::write(dir.join(part).join("file"), "data").unwrap();
        }
        record_damage(dir, "a flipped bit").unwrap();
    }

    /// Makes one attempt to leave the cluster, and returns whether the files may be moved afterwards.
    async fn may_move_files(answers: Answers, change: impl FnOnce(&mut Repair)) -> bool {
        let dir = tempfile::tempdir().unwrap();
        create_damaged_replica(dir.path());
        let mut repair = Repair::load(dir.path()).unwrap().unwrap();
        change(&mut repair);
        let _ = leave(dir.path(), &mut repair, &answers, &FailPoints::none()).await;
        Repair::load(dir.path()).unwrap().unwrap().phase == RepairPhase::SettingAside
    }

    #[tokio::test]
    async fn files_move_only_after_a_removal_that_this_repair_asked_for() {
        let answers = |assessment, removal| Answers { assessment, removal };
        let unchanged = |_: &mut Repair| {};
        let no_majority = RepairObstacle::NoMajority;
        assert!(may_move_files(answers(Ok(Some(REPLICA)), Ok(())), unchanged).await);
        assert!(!may_move_files(answers(Err(no_majority.clone()), Ok(())), unchanged).await);
        assert!(!may_move_files(answers(Ok(Some(REPLICA)), Err(no_majority.clone())), unchanged).await);

        // The cluster does not list the replica.
        let asked = |repair: &mut Repair| repair.replaced = Some(REPLICA);
        assert!(!may_move_files(answers(Ok(None), Ok(())), unchanged).await);
        assert!(may_move_files(answers(Ok(None), Ok(())), asked).await);
        assert!(!may_move_files(answers(Ok(None), Err(no_majority)), asked).await);
        assert!(may_move_files(answers(Ok(None), Ok(())), |repair| repair.is_requested = true).await);
    }

    #[tokio::test]
    async fn the_only_copy_stays_in_place_and_is_opened_only_if_it_is_usable() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        create_damaged_replica(dir);
        let alone = Answers {
            assessment: Err(RepairObstacle::OnlyCopy),
            removal: Ok(()),
        };
        prepare_start(dir, &alone, true).await.unwrap();
        prepare_start(dir, &alone, false).await.unwrap_err();
        record_divergence(dir, "it differs").unwrap();
        prepare_start(dir, &alone, true).await.unwrap_err();
        assert!(dir.join("state/file").exists());
        assert!(archives(dir).is_empty());
    }

    #[test]
    fn files_that_were_set_aside_survive_a_power_cut() {
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        let dir = scenario.dir();
        create_damaged_replica(dir);
        scenario.assume_durable();
        let majority = Answers {
            assessment: Ok(Some(REPLICA)),
            removal: Ok(()),
        };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .unwrap();
        runtime.block_on(prepare_start(dir, &majority, true)).unwrap();
        scenario.acknowledge("set the files aside");
        assert!(archives(dir)[0].join("raft/file").exists());
        assert!(!dir.join("state").exists());
        finish(dir).unwrap();
        scenario.acknowledge("finish");
        assert_eq!(Repair::load(dir).unwrap(), None);
    }
}
