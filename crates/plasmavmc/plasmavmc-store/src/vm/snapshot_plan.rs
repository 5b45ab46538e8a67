//! Converts a VM's snapshots to and from the agent protocol's `SnapshotPlan`.

use plasmavmc_client::agent::{CloneSource, Rollback, SnapshotGoal, SnapshotPlan, SnapshotSpec};
use plasmavmc_client::snapshots::VmSnapshotState as State;

use crate::records::{SnapshotEntry, Snapshots};

fn spec(entry: &SnapshotEntry) -> SnapshotSpec {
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
            snapshots: self.entries.iter().map(spec).collect(),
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
        (plan != SnapshotPlan::default()).then_some(plan)
    }

    /// Rebuilds the snapshot list after a restore of Chainfire. The node's last assignment is authoritative,
    /// because the node holds the data. Work that was pending at the time of the backup is treated as
    /// finished.
    pub(crate) fn recover_from_plan(&self, plan: Option<&SnapshotPlan>) -> Self {
        let entry = |spec: &SnapshotSpec| {
            let id = spec.id.parse().ok()?;
            Some(SnapshotEntry {
                id,
                name: spec.name.parse().ok()?,
                state: match spec.goal() {
                    SnapshotGoal::Delete => State::Deleting,
                    SnapshotGoal::Create | SnapshotGoal::Keep => State::Ready,
                },
                reason: None,
                consistent: self
                    .entries
                    .iter()
                    .any(|stored| stored.id == id && stored.consistent),
                volumes: spec
                    .volume_ids
                    .iter()
                    .map(|id| id.parse().ok())
                    .collect::<Option<_>>()?,
                size_bytes: spec.size_bytes,
                operation: None,
            })
        };
        Self {
            entries: plan
                .iter()
                .flat_map(|plan| &plan.snapshots)
                .filter_map(entry)
                .collect(),
            ..Self::default()
        }
    }
}
