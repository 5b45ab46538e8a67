//! Deadlock detection with a wait-for graph. The transaction that would close a cycle gets an error instead
//! of waiting for a timeout.
//!
//! A store blocks a lock request for at most a second, after which the client retries. Each request refreshes
//! its edge in the graph, and an edge that is not refreshed expires.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::keys;

/// Lifetime of a wait-for edge. A client that is still waiting retries within this time.
pub const REMEMBERED_MS: u64 = 3_000;
/// Maximum number of edges. Further waits are not recorded, so their deadlocks end only by timeout.
const MAX_WAITS: usize = 65_536;

/// An edge of the wait-for graph: one transaction waits for another's lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wait {
    /// The start timestamp of the waiting transaction.
    pub waiter: u64,
    /// The start timestamp of the transaction that holds the lock.
    pub holder: u64,
    /// The locked key.
    pub key: Bytes,
}

#[derive(Clone, Debug)]
struct Fact {
    key: Bytes,
    until_ms: u64,
}

/// The graph of which transactions wait for which.
#[derive(Clone, Debug, Default)]
pub struct Waits {
    /// Edges by waiter, then by holder.
    of: BTreeMap<u64, BTreeMap<u64, Fact>>,
    count: usize,
}

impl Waits {
    /// Records `wait`, unless it would close a cycle. In that case, returns the cycle, starting with `wait`.
    pub fn add(&mut self, wait: Wait, now_ms: u64) -> Option<Vec<Wait>> {
        if let Some(mut circle) = self.path(&wait, now_ms) {
            circle.insert(0, wait);
            return Some(circle);
        }
        if self.count >= MAX_WAITS {
            self.forget(now_ms);
        }
        if self.count < MAX_WAITS {
            let fact = Fact {
                key: wait.key,
                until_ms: now_ms.saturating_add(REMEMBERED_MS),
            };
            let before = self.of.entry(wait.waiter).or_default().insert(wait.holder, fact);
            self.count += usize::from(before.is_none());
        }
        None
    }

    /// Removes the edges of a transaction that has acquired its lock or given up.
    pub fn over(&mut self, waiter: u64) {
        self.count -= self.of.remove(&waiter).map_or(0, |facts| facts.len());
    }

    fn forget(&mut self, now_ms: u64) {
        self.of.retain(|_, facts| {
            facts.retain(|_, fact| fact.until_ms > now_ms);
            !facts.is_empty()
        });
        self.count = self.of.values().map(BTreeMap::len).sum();
    }

    /// Finds a chain of waits from the new wait's holder back to its waiter. Only waits in the same keyspace
    /// count: clients choose their own timestamps, so a client of another keyspace could otherwise abort
    /// these transactions and learn their keys.
    fn path(&self, closing: &Wait, now_ms: u64) -> Option<Vec<Wait>> {
        let from = closing.holder;
        let to = closing.waiter;
        let keyspace = |key: &[u8]| keys::keyspace_of(key).ok();
        let counts = |fact: &Fact| fact.until_ms > now_ms && keyspace(&fact.key) == keyspace(&closing.key);
        // For each visited transaction, the edge through which the search reached it.
        let mut reached: BTreeMap<u64, Wait> = BTreeMap::new();
        let mut seen = BTreeSet::from([from]);
        let mut next = vec![from];
        while let Some(waiter) = next.pop() {
            let facts = self.of.get(&waiter).into_iter().flatten();
            for (holder, fact) in facts.filter(|(_, fact)| counts(fact)) {
                if !seen.insert(*holder) {
                    continue;
                }
                let wait = Wait {
                    waiter,
                    holder: *holder,
                    key: fact.key.clone(),
                };
                reached.insert(*holder, wait);
                if *holder == to {
                    return Some(way_back(&reached, from, to));
                }
                next.push(*holder);
            }
        }
        None
    }
}

fn way_back(reached: &BTreeMap<u64, Wait>, from: u64, to: u64) -> Vec<Wait> {
    let mut way = Vec::new();
    let mut at = to;
    while at != from
        && let Some(wait) = reached.get(&at)
    {
        at = wait.waiter;
        way.push(wait.clone());
    }
    way.reverse();
    way
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn wait(waiter: u64, holder: u64) -> Wait {
        Wait {
            waiter,
            holder,
            key: Bytes::from(format!("{waiter}-{holder}")),
        }
    }

    #[test]
    fn whoever_closes_the_circle_hears_of_it() {
        let mut waits = Waits::default();
        for (waiter, holder) in [(1, 2), (2, 3), (3, 4), (2, 9), (4, 5)] {
            assert_eq!(waits.add(wait(waiter, holder), 0), None);
        }
        let circle = waits.add(wait(5, 1), 10).unwrap();
        let expected = [(5, 1), (1, 2), (2, 3), (3, 4), (4, 5)].map(|(a, b)| wait(a, b));
        assert_eq!(circle, expected);
        waits.over(3);
        assert_eq!(waits.add(wait(5, 1), 10), None);
        // The edge from 5 to 1 expires unless it is refreshed.
        assert!(waits.add(wait(1, 5), 10).is_some());
        assert_eq!(waits.add(wait(1, 5), REMEMBERED_MS + 10), None);
    }

    #[test]
    fn waits_in_different_keyspaces_make_no_circle() {
        let at = |key: &'static [u8], waiter, holder| Wait {
            key: Bytes::from_static(key),
            ..wait(waiter, holder)
        };
        let mut waits = Waits::default();
        assert_eq!(waits.add(at(b"x\0\0\x10salary", 1, 2), 0), None);
        assert_eq!(waits.add(at(b"x\0\0\0other", 2, 1), 0), None);
        assert!(waits.add(at(b"x\0\0\x10bonus", 2, 1), 0).is_some());
    }

    proptest! {
        /// The graph stays acyclic, and a wait is rejected only if it would close a cycle.
        #[test]
        fn graph_stays_acyclic(waits in proptest::collection::vec((0u64..8, 0u64..8), 1..60)) {
            let mut graph = Waits::default();
            let mut edges: BTreeSet<(u64, u64)> = BTreeSet::new();
            for (waiter, holder) in waits.into_iter().filter(|(a, b)| a != b) {
                let mut reachable = BTreeSet::from([holder]);
                for _ in 0..8 {
                    let successors: Vec<u64> =
                        edges.iter().filter(|(a, _)| reachable.contains(a)).map(|(_, b)| *b).collect();
                    reachable.extend(successors);
                }
                let cycle = graph.add(wait(waiter, holder), 0);
                prop_assert_eq!(cycle.is_some(), reachable.contains(&waiter));
                if cycle.is_none() {
                    edges.insert((waiter, holder));
                }
            }
        }
    }
}
