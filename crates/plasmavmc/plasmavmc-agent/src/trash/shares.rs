//! The order in which entries are purged when space is short.
//!
//! Each project has a *share* of the trash. The next entry is the oldest of the project whose entries on the
//! affected storage are the largest multiple of its share. A project that fills the trash therefore loses its
//! own items first.

use std::collections::{BTreeMap, HashMap, VecDeque};

use plasmavmc_client::agent::{TrashOrders, TrashShare};
use plasmavmc_client::trash::{EntryName, TrashReason};

/// What the control plane has last said about the owners of the entries.
///
/// Entries without a known owner count as one more project. Without any shares, as with a control plane of an
/// earlier release, entries are thus purged oldest first.
#[derive(Clone, Debug, Default)]
pub(super) struct Shares {
    by_class: BTreeMap<String, Vec<TrashShare>>,
    default_share_bytes: u64,
}

/// An entry that may be purged, with whatever the caller needs to find it.
pub(super) struct Candidate<T> {
    pub(super) name: EntryName,
    pub(super) bytes: u64,
    pub(super) location: T,
}

/// One project's entries that are still to be ordered, oldest first.
struct Queue<T> {
    share_bytes: u64,
    used_bytes: u64,
    entries: VecDeque<Candidate<T>>,
}

impl<T> Queue<T> {
    /// Compares `used_bytes / share_bytes` without dividing, because a share may be 0.
    fn compare_fullness(&self, other: &Self) -> std::cmp::Ordering {
        let own = u128::from(self.used_bytes) * u128::from(other.share_bytes);
        let others = u128::from(other.used_bytes) * u128::from(self.share_bytes);
        own.cmp(&others).then(self.used_bytes.cmp(&other.used_bytes))
    }
}

impl Shares {
    pub(super) fn update(&mut self, class: &str, orders: &TrashOrders) {
        self.by_class.insert(class.to_owned(), orders.shares.clone());
        if !orders.shares.is_empty() {
            self.default_share_bytes = orders.default_share_bytes;
        }
    }

    /// Returns the size that the control plane counts for an entry of `disk`, a VM or volume.
    pub(super) fn counted_bytes(&self, disk: &str) -> Option<u64> {
        let mut shares = self.by_class.values().flatten();
        shares.find_map(|share| share.disks.get(disk).copied())
    }

    /// Returns `candidates` in the order in which they are purged. Superseded disks are left out. Tombstones
    /// come first, because an interrupted purge may have left data in them.
    pub(super) fn purge_order<T>(&self, mut candidates: Vec<Candidate<T>>) -> Vec<Candidate<T>> {
        let mut owners = HashMap::new();
        for share in self.by_class.values().flatten() {
            owners.extend(share.disks.keys().map(|disk| (disk.as_str(), share)));
        }
        candidates.retain(|entry| entry.name.reason != Some(TrashReason::Superseded));
        candidates.sort_by(|left, right| left.name.cmp(&right.name));

        let mut order = Vec::new();
        let mut queues = BTreeMap::new();
        for entry in candidates {
            if entry.name.reason.is_none() {
                order.push(entry);
                continue;
            }
            let owner = owners.get(entry.name.disk.as_str());
            let project = owner.map(|share| &share.project_id);
            let queue = queues.entry(project).or_insert_with(|| Queue {
                share_bytes: owner.map_or(self.default_share_bytes, |share| share.share_bytes),
                used_bytes: 0,
                entries: VecDeque::new(),
            });
            queue.used_bytes = queue.used_bytes.saturating_add(entry.bytes);
            queue.entries.push_back(entry);
        }
        loop {
            let remaining = queues.values_mut().filter(|queue| !queue.entries.is_empty());
            let Some(fullest) = remaining.max_by(|left, right| left.compare_fullness(right)) else {
                return order;
            };
            if let Some(entry) = fullest.entries.pop_front() {
                fullest.used_bytes = fullest.used_bytes.saturating_sub(entry.bytes);
                order.push(entry);
            }
        }
    }
}

#[cfg(test)]
mod guard_tests {
    use uuid::Uuid;

    use super::*;

    /// Orders entries that are given as `DISK.REASON` with their bytes, oldest first, and returns their
    /// indexes. Each disk in `shares` belongs to a project of its own.
    fn order(shares: &[(&str, u64)], entries: &[(&str, u64)]) -> Vec<u128> {
        let share = |(disk, share_bytes): &(&str, u64)| TrashShare {
            project_id: format!("project of {disk}"),
            share_bytes: *share_bytes,
            disks: [((*disk).to_owned(), 0)].into(),
        };
        let orders = TrashOrders {
            shares: shares.iter().map(share).collect(),
            default_share_bytes: 100,
            ..TrashOrders::default()
        };
        let mut shares = Shares::default();
        shares.update("local", &orders);
        let candidate = |((name, bytes), index): (&(&str, u64), u128)| Candidate {
            name: EntryName::parse(&format!("{}.{name}", Uuid::from_u128(index))).unwrap(),
            bytes: *bytes,
            location: index,
        };
        let mut candidates: Vec<_> = entries.iter().zip(0..).map(candidate).collect();
        candidates.reverse();
        let ordered = shares.purge_order(candidates);
        ordered.iter().map(|entry| entry.location).collect()
    }

    #[test]
    fn the_project_that_is_furthest_over_its_share_is_purged_first() {
        let entries = [
            ("beta.deleted", 40),
            ("alpha.replaced", 32),
            ("alpha.replaced", 32),
            ("alpha.replaced", 32),
        ];
        assert_eq!(order(&[("alpha", 100), ("beta", 100)], &entries), [1, 2, 0, 3]);
        assert_eq!(order(&[("alpha", 200), ("beta", 100)], &entries), [1, 0, 2, 3]);
        assert_eq!(order(&[("alpha", 100), ("beta", 0)], &entries), [0, 1, 2, 3]);
        assert_eq!(
            order(&[("alpha", 100), ("beta", u64::MAX)], &entries),
            [1, 2, 3, 0]
        );
        // Entries that are newer than the last report have the default share.
        assert_eq!(order(&[("beta", 100)], &entries), [1, 2, 0, 3]);
        assert_eq!(order(&[], &entries), [0, 1, 2, 3]);
    }

    #[test]
    fn tombstones_are_purged_first_and_superseded_disks_never() {
        let entries = [("a.superseded", 9), ("a.deleted", 9), ("a.purged", 0)];
        assert_eq!(order(&[], &entries), [2, 1]);
    }
}
