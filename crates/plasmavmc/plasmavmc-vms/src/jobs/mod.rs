//! Jobs: long-running work that the control plane does itself, and queued requests.
//!
//! ```text
//!   queued --> running --result, error or cancellation--> outcome set --clean-up--> record deleted, operation ended
//!                ^  |
//!                '--' a transient error, or the leader died: started again
//! ```
//!
//! Every step is idempotent, and reads the progress of earlier attempts from the job's record. A [`Transfer`]
//! is the exception: its HTTP request executes it, and it fails if that request ends early.

pub(crate) mod failed_import;
mod job;
pub mod runner;
mod stale;
mod transfer;

use chainfire_client::{WatchEvent, WatchOptions, WatchUpdate};
use hearth_service::error::ApiError;
use hearth_types::OrganisationId;
use iam_client::ProjectRef;
use plasmavmc_store::db::codec::VERSION;
use plasmavmc_store::jobs::{CLUSTER, JobRecord, Task};
use plasmavmc_store::{Store, decode, while_doing};
use uuid::Uuid;

use crate::error::precondition;

pub use self::job::{Job, Success};
pub use self::transfer::Transfer;

/// Maximum number of unfinished backup jobs per project. The same limit applies separately to image jobs.
pub const MAX_JOBS: usize = 100;

/// Returns the pseudo-project that owns cluster-wide jobs and operations.
#[expect(clippy::expect_used, reason = "the name is a constant")]
pub fn cluster_project() -> ProjectRef {
    ProjectRef {
        id: CLUSTER,
        name: "cluster".parse().expect("it is a valid name"),
        organisation: OrganisationId::from_uuid(Uuid::nil()),
    }
}

/// Creates the record of a job that refers to no VM or volume.
pub fn new_job(project: &ProjectRef, actor: &str, task: Task) -> JobRecord {
    JobRecord {
        version: VERSION,
        id: Uuid::now_v7(),
        project_id: project.id,
        project: project.name.clone(),
        organisation: project.organisation,
        requested_by: actor.to_owned(),
        vm: None,
        volumes: Vec::new(),
        target: None,
        namespace: String::new(),
        backup: String::new(),
        task,
        attempts: 0,
        committing: false,
        outcome: None,
        error: None,
    }
}

/// Watches a job after `revision` until its record is deleted or satisfies `until`. Returns the job's error
/// if it failed.
pub async fn wait(
    store: &Store,
    job: &JobRecord,
    revision: i64,
    until: fn(&JobRecord) -> bool,
) -> Result<(), ApiError> {
    let mut watcher = store
        .client()
        .watch_with(WatchOptions::key(job.key()).from_revision(revision + 1));
    let mut job = job.clone();
    'watch: while !until(&job) {
        match watcher.next().await.map_err(while_doing("waiting for a job"))? {
            WatchUpdate::Events { events, .. } => {
                for event in events {
                    let WatchEvent::Put { kv, .. } = event else {
                        // The record was deleted. `job` keeps its last state.
                        break 'watch;
                    };
                    job = decode(&kv)?.value;
                }
            }
            WatchUpdate::Progress { .. } => {}
            // Events were missed, so read the record and watch from there.
            WatchUpdate::Compacted { .. } => {
                let listing = store
                    .client()
                    .list(job.key())
                    .await
                    .map_err(while_doing("reading a job"))?;
                let Some(kv) = listing.kvs.first() else {
                    // The record was deleted in the meantime.
                    break;
                };
                job = decode(kv)?.value;
                watcher = store
                    .client()
                    .watch_with(WatchOptions::key(job.key()).from_revision(listing.revision + 1));
            }
        }
    }

    if let Some((kind, message, hint)) = job.error {
        return Err(ApiError {
            hint,
            ..ApiError::new(kind, message)
        });
    }
    // The record of a cancelled job has no `error`. The reason is only in its outcome.
    if let Some(Err(reason)) = job.outcome {
        return Err(precondition(reason));
    }
    Ok(())
}
