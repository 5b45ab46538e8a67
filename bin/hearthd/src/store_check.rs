//! Prevents a process from creating a new, empty store after its existing data has gone missing, for example
//! because a file system is not mounted. To detect this, the node records which of its processes have created
//! a store (see `hearth_node::stored`).

use std::path::Path;
use std::time::Duration;

use hearth_node::stored::MissingNodeData;
use hearth_node::{Layout, Process, Role};
use hearth_service::config::ServiceConfig;
use hearth_service::tasks::{Kind, Tasks, chain};

use crate::source::Source;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the size of a restored directory must stay constant before it is opened, so that a copy in
/// progress can finish.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// Blocks while a store that the process previously had is missing. Does not write to the store's directory.
pub(crate) fn wait_for_store(role: &Role, source: &Source, service: &ServiceConfig) {
    let find_missing_data = || match source {
        Source::Node(node) => {
            // A member that can get its data from the cluster by joining again need not wait.
            let missing = node.layout.missing_store(&node.process);
            missing.filter(|missing| !missing.may_start_empty)
        }
        Source::File(_) => MissingNodeData::in_directory(role.name, &service.name, &service.data_dir),
    };
    let Some(MissingNodeData { cause, fix, .. }) = find_missing_data() else {
        return;
    };
    tracing::error!("waiting: {cause}; {fix}");

    // Wait until the data is back and its size has stopped changing.
    let mut last_size = None;
    loop {
        if find_missing_data().is_some() {
            last_size = None;
            std::thread::sleep(POLL_INTERVAL);
            continue;
        }
        let size = size_of_tree(&service.data_dir);
        if last_size == Some(size) {
            return;
        }
        last_size = Some(size);
        std::thread::sleep(SETTLE_TIME);
    }
}

/// Returns the total size of the files under `dir`. Whatever cannot be read counts as empty.
fn size_of_tree(dir: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(dir) else {
        return 0;
    };
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => size_of_tree(&entry.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    };
    entries.flatten().map(size).sum()
}

/// Spawns a task that records that the process has a store, as soon as the store exists.
pub(crate) fn spawn_recorder(layout: Layout, process: Process, tasks: &Tasks) {
    let stop = tasks.clone();
    tasks.spawn("record store", Kind::Background, async move {
        while !layout.is_store_recorded(&process) && !stop.is_stopping() {
            // Sleep for one interval, or until shutdown.
            let _ = tokio::time::timeout(POLL_INTERVAL, stop.stopping()).await;
            if let Err(error) = layout.record_stores() {
                tracing::warn!(error = chain(&error), "cannot record that the store exists");
                break;
            }
        }
        Ok(())
    });
}

/// Frees space on a full disk by calling `release` on the disk reserve of each of the node's Chainfire
/// members. The reserve is space that a member has allocated in advance for this case.
pub(crate) fn release_disk_reserves(data_dir: &Path, release: fn(&Path)) {
    let Ok(layout) = Layout::load(data_dir) else {
        return;
    };
    for member in layout.processes_of("chainfire") {
        release(&layout.state_dir(&member.name));
    }
}
