//! Keeps a process from creating its store a second time (see `hearth_node::stored`).

use std::path::Path;
use std::time::Duration;

use hearth_node::stored::Missing;
use hearth_node::{Layout, Process, Role};
use hearth_service::config::ServiceConfig;
use hearth_service::tasks::{Kind, Tasks, chain};

use crate::source::Source;

const POLL: Duration = Duration::from_millis(500);
/// A directory that comes back by a copy must be whole before it is opened, so its size has to rest for this long.
const SETTLE: Duration = Duration::from_secs(2);

/// Blocks while a store that the process once had is missing. Writes nothing into its directory.
pub(crate) fn wait(role: &Role, source: &Source, service: &ServiceConfig) {
    let missing = || match source {
        Source::Node(node) => node
            .layout
            .missing_store(&node.process)
            .filter(|missing| !missing.may_join),
        Source::File(_) => Missing::in_directory(role.name, &service.name, &service.data_dir),
    };
    let Some(Missing { cause, fix, .. }) = missing() else {
        return;
    };
    tracing::error!("waiting: {cause}; {fix}");
    let mut last_size = None;
    loop {
        let size = missing().is_none().then(|| size_of_tree(&service.data_dir));
        if size.is_some() && size == last_size {
            return;
        }
        last_size = size;
        std::thread::sleep(if size.is_some() { SETTLE } else { POLL });
    }
}

fn size_of_tree(dir: &Path) -> u64 {
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => size_of_tree(&entry.path()),
        found => found.map_or(0, |file| file.len()),
    };
    std::fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(size)
        .sum()
}

/// Records the process's store as soon as it exists.
pub(crate) fn spawn_recorder(layout: Layout, process: Process, tasks: &Tasks) {
    let stop = tasks.clone();
    tasks.spawn("record store", Kind::Background, async move {
        while !layout.is_store_recorded(&process) && !stop.is_stopping() {
            let _ = tokio::time::timeout(POLL, stop.stopping()).await;
            if let Err(error) = layout.record_stores() {
                tracing::warn!(error = chain(&error), "cannot record that the store exists");
                break;
            }
        }
        Ok(())
    });
}

/// On a full disk, takes space from the reserves of the node's Chainfire members.
pub(crate) fn make_room(data_dir: &Path, release: fn(&Path)) {
    let Ok(layout) = Layout::load(data_dir) else {
        return;
    };
    for member in layout.processes_of("chainfire") {
        release(&layout.state(&member.name));
    }
}
