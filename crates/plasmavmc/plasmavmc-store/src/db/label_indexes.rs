//! Holds the label index of each project that has been queried lately. `vm/label_index.rs` fills them.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use hearth_types::{Labels, ProjectId, VmId};

/// A project's index is dropped after this long without a query.
const MAX_IDLE: Duration = Duration::from_secs(3600);

#[derive(Debug, Default)]
pub(crate) struct LabelIndexes(Mutex<HashMap<ProjectId, Entry>>);

#[derive(Debug)]
struct Entry {
    index: Arc<tokio::sync::Mutex<Option<ProjectIndex>>>,
    last_used: Instant,
}

#[derive(Debug)]
pub(crate) struct ProjectIndex {
    /// The index has all changes up to this revision of Chainfire.
    pub(crate) revision: i64,
    pub(crate) labels: BTreeMap<VmId, Labels>,
}

impl LabelIndexes {
    pub(crate) fn of(&self, project: ProjectId) -> Arc<tokio::sync::Mutex<Option<ProjectIndex>>> {
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        entries.retain(|_, entry| entry.last_used.elapsed() < MAX_IDLE);
        let index = entries
            .remove(&project)
            .map(|entry| entry.index)
            .unwrap_or_default();
        let entry = Entry {
            index: Arc::clone(&index),
            last_used: Instant::now(),
        };
        entries.insert(project, entry);
        index
    }
}
