//! Whether a queued job may start.

use hearth_service::error::ApiError;
use plasmavmc_store::Store;
use plasmavmc_store::jobs::{JobRecord, Task};

/// What `job` waits for, in words that follow "waiting for"; `None` if it may start. `earlier` are the unfinished jobs of its
/// project that were accepted before it.
pub(super) async fn obstacle(
    _store: &Store,
    job: &JobRecord,
    earlier: &[&JobRecord],
) -> Result<Option<String>, ApiError> {
    let conflicts = |other: &JobRecord| {
        let same_vm = job.vm.is_some() && job.vm == other.vm;
        let same_volume = job.volumes.iter().any(|volume| other.volumes.contains(volume));
        job.task != Task::Verify && other.task != Task::Verify && (same_vm || same_volume)
    };
    Ok(earlier
        .iter()
        .find(|other| conflicts(other))
        .map(|other| format!("operation {}", other.id)))
}
