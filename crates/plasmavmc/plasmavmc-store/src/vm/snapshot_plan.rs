//! Converts a VM's snapshots to and from the agent protocol's `SnapshotPlan`.

use plasmavmc_client::agent::{CloneSource, Rollback, SnapshotGoal, SnapshotPlan, SnapshotSpec};
use plasmavmc_client::snapshots::VmSnapshotState as State;

use crate::records::{SnapshotEntry, Snapshots};

fn to_spec(entry: &SnapshotEntry) -> SnapshotSpec {
    let goal = match entry.state {
        State::Creating => SnapshotGoal::Create,
        State::Deleting => SnapshotGoal::Delete,
        _ => SnapshotGoal::Keep,
    };
    SnapshotSpec {
        id: entry.id.to_string(),
        name: entry.name.to_string(),
        goal: goal.into(),
        volume_ids: entry.volumes.iter().map(ToString::to_string).collect(),
        size_bytes: entry.size_bytes,
    }
}

impl Snapshots {
    /// Returns the plan to send to the VM's node, or `None` if it would be empty.
    pub fn plan(&self) -> Option<SnapshotPlan> {
        let plan = SnapshotPlan {
            snapshots: self.entries.iter().map(to_spec).collect(),
            rollback: self.rollback.map(|rollback| Rollback {
                id: rollback.operation.to_string(),
                snapshot_id: rollback.snapshot.to_string(),
            }),
            clone_source: self.clone_source.as_ref().map(|source| CloneSource {
                vm_id: source.vm.to_string(),
                snapshot_id: source.snapshot.map(|id| id.to_string()).unwrap_or_default(),
                volume_ids: source
                    .volumes
                    .iter()
                    .map(|(to, from)| (to.to_string(), from.to_string()))
                    .collect(),
            }),
        };
        if plan == SnapshotPlan::default() {
            return None;
        }
        Some(plan)
    }

    /// Rebuilds the snapshot list after the database has been restored from a backup. `plan` is the last plan
    /// that the node received. It is authoritative, because the node holds the data. Work that was pending at
    /// the time of the backup is treated as finished.
    pub(crate) fn recover_from_plan(&self, plan: Option<&SnapshotPlan>) -> Self {
        let Some(plan) = plan else {
            return Self::default();
        };
        Self {
            entries: plan
                .snapshots
                .iter()
                .filter_map(|spec| self.recover_entry(spec))
                .collect(),
            ..Self::default()
        }
    }

    /// Returns the entry for one snapshot of a plan, or `None` if its name or an ID cannot be parsed.
    fn recover_entry(&self, spec: &SnapshotSpec) -> Option<SnapshotEntry> {
        let id = spec.id.parse().ok()?;
        let name = spec.name.parse().ok()?;
        let volumes = spec
            .volume_ids
            .iter()
            .map(|id| id.parse().ok())
            .collect::<Option<_>>()?;
        Some(SnapshotEntry {
            id,
            name,
            state: match spec.goal() {
                SnapshotGoal::Delete => State::Deleting,
                SnapshotGoal::Create | SnapshotGoal::Keep => State::Ready,
            },
            reason: None,
            // A plan does not say whether a snapshot is consistent, so only the stored entry can tell.
            consistent: self
                .entries
                .iter()
                .any(|stored| stored.id == id && stored.consistent),
            volumes,
            size_bytes: spec.size_bytes,
            operation: None,
        })
    }
}
