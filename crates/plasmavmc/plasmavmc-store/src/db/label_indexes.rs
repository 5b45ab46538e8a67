//! The index of VMs by label, for each project that has been queried lately. `vm/label_index.rs` keeps it current.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use hearth_types::{LabelSelector, Labels, ProjectId, Requirement, VmId};

/// A project's index is dropped after this long without a query.
const MAX_IDLE: Duration = Duration::from_secs(3600);

#[derive(Debug, Default)]
pub(crate) struct LabelIndexes(Mutex<HashMap<ProjectId, Entry>>);

#[derive(Debug)]
struct Entry {
    index: Arc<tokio::sync::Mutex<Option<ProjectIndex>>>,
    last_used: Instant,
}

#[derive(Debug, Default)]
pub(crate) struct ProjectIndex {
    /// The index has all changes up to this revision of Chainfire.
    pub(crate) revision: i64,
    labels: BTreeMap<VmId, Labels>,
    /// The VMs by key and value. No inner collection is empty.
    by_label: BTreeMap<String, BTreeMap<String, BTreeSet<VmId>>>,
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

impl ProjectIndex {
    pub(crate) fn insert(&mut self, vm: VmId, labels: Labels) {
        self.remove(vm);
        for (key, value) in labels.iter() {
            let by_value = self.by_label.entry(key.to_owned()).or_default();
            by_value.entry(value.to_owned()).or_default().insert(vm);
        }
        self.labels.insert(vm, labels);
    }

    pub(crate) fn remove(&mut self, vm: VmId) {
        let labels = self.labels.remove(&vm).unwrap_or_default();
        for (key, value) in labels.iter() {
            let Some(by_value) = self.by_label.get_mut(key) else {
                continue;
            };
            let is_last_with_value = by_value.get_mut(value).is_some_and(|vms| {
                vms.remove(&vm);
                vms.is_empty()
            });
            if is_last_with_value {
                by_value.remove(value);
            }
            if by_value.is_empty() {
                self.by_label.remove(key);
            }
        }
    }

    /// Returns the first `count` VMs from `start` on that match `selector`.
    pub(crate) fn select(&self, selector: &LabelSelector, start: Bound<VmId>, count: usize) -> Vec<VmId> {
        let range = (start, Bound::Unbounded);
        let is_match = |vm: &&VmId| self.labels.get(vm).is_some_and(|labels| selector.matches(labels));
        let conditions = selector
            .requirements()
            .iter()
            .filter(|condition| !condition.is_negated);
        let narrowest = conditions
            .map(|condition| self.vms_meeting(condition))
            .min_by_key(|sets| sets.iter().map(|vms| vms.len()).sum::<usize>());
        let Some(sets) = narrowest else {
            // Negations alone can match any VM.
            let all = self.labels.range(range).map(|(vm, _)| vm);
            return all.filter(is_match).take(count).copied().collect();
        };
        let first_of_each = sets
            .into_iter()
            .flat_map(|vms| vms.range(range).filter(is_match).take(count));
        let in_order: BTreeSet<VmId> = first_of_each.copied().collect();
        in_order.into_iter().take(count).collect()
    }

    /// Returns the VMs that meet a condition which is not negated, as one set for each value.
    fn vms_meeting(&self, condition: &Requirement) -> Vec<&BTreeSet<VmId>> {
        let Some(by_value) = self.by_label.get(&condition.key) else {
            return Vec::new();
        };
        match &condition.values {
            Some(values) => values.iter().filter_map(|value| by_value.get(value)).collect(),
            None => by_value.values().collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    #[test]
    fn a_selection_equals_a_scan_after_changes_and_removals() {
        let id = |number: u128| VmId::from_uuid(Uuid::from_u128(number));
        let mut index = ProjectIndex::default();
        // The second round relabels every VM.
        for round in [0, 1] {
            for number in 0..40 {
                let mut pairs = BTreeMap::from([("env".to_owned(), ((number + round) % 3).to_string())]);
                if number % 4 == round {
                    pairs.insert("tier".to_owned(), (number % 8).to_string());
                }
                index.insert(id(number), pairs.try_into().unwrap());
            }
        }
        index.remove(id(9));

        for text in [
            "env=1",
            "env in (2,0,2)",
            "tier",
            "tier=0",
            "env!=1,!tier",
            "env=1,tier=1",
            "other",
        ] {
            let selector: LabelSelector = text.parse().unwrap();
            for count in [2, 40] {
                let later = index.labels.iter().filter(|(vm, _)| **vm > id(4));
                let matching = later.filter(|(_, labels)| selector.matches(labels));
                let expected: Vec<VmId> = matching.map(|(vm, _)| *vm).take(count).collect();
                assert_eq!(
                    index.select(&selector, Bound::Excluded(id(4)), count),
                    expected,
                    "{text}"
                );
            }
        }

        (0..40).for_each(|number| index.remove(id(number)));
        assert!(index.by_label.is_empty());
    }
}
