//! Deadlock detection with a wait-for graph. The transaction that would close a cycle gets an error instead
//! of waiting for a timeout.
//!
//! A store blocks a lock request for at most a second, after which the client retries. Each request refreshes
//! its edge in the graph, and an edge that is not refreshed expires.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::keys;

/// Lifetime of a wait-for edge. A client that is still waiting retries within this time.
pub const WAIT_TTL_MS: u64 = 3_000;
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
struct Edge {
    key: Bytes,
    expires_at_ms: u64,
}

/// The graph of which transactions wait for which.
#[derive(Clone, Debug, Default)]
pub struct WaitForGraph {
    /// Edges by waiter, then by holder.
    edges: BTreeMap<u64, BTreeMap<u64, Edge>>,
    edge_count: usize,
}

impl WaitForGraph {
    /// Records `wait`, unless it would close a cycle. In that case, returns the cycle, starting with `wait`.
    pub fn add(&mut self, wait: Wait, now_ms: u64) -> Option<Vec<Wait>> {
        if let Some(mut cycle) = self.find_path(&wait, now_ms) {
            cycle.insert(0, wait);
            return Some(cycle);
        }
        if self.edge_count >= MAX_WAITS {
            self.remove_expired(now_ms);
        }
        if self.edge_count < MAX_WAITS {
            let edge = Edge {
                key: wait.key,
                expires_at_ms: now_ms.saturating_add(WAIT_TTL_MS),
            };
            let waiter_edges = self.edges.entry(wait.waiter).or_default();
            let previous = waiter_edges.insert(wait.holder, edge);
            if previous.is_none() {
                self.edge_count += 1;
            }
        }
        None
    }

    /// Removes the edges of a transaction that has acquired its lock or given up.
    pub fn remove_waiter(&mut self, waiter: u64) {
        if let Some(waiter_edges) = self.edges.remove(&waiter) {
            self.edge_count -= waiter_edges.len();
        }
    }

    fn remove_expired(&mut self, now_ms: u64) {
        self.edges.retain(|_, waiter_edges| {
            waiter_edges.retain(|_, edge| edge.expires_at_ms > now_ms);
            !waiter_edges.is_empty()
        });
        self.edge_count = self.edges.values().map(BTreeMap::len).sum();
    }

    /// Finds a chain of waits from the new wait's holder back to its waiter. Only waits in the same keyspace
    /// count: clients choose their own timestamps, so a client of another keyspace could otherwise abort
    /// these transactions and learn their keys.
    fn find_path(&self, new_wait: &Wait, now_ms: u64) -> Option<Vec<Wait>> {
        let from = new_wait.holder;
        let to = new_wait.waiter;
        let keyspace = |key: &[u8]| keys::keyspace_of(key).ok();
        let is_relevant =
            |edge: &Edge| edge.expires_at_ms > now_ms && keyspace(&edge.key) == keyspace(&new_wait.key);
        // For each visited transaction, the edge through which the search reached it.
        let mut predecessors: BTreeMap<u64, Wait> = BTreeMap::new();
        let mut visited = BTreeSet::from([from]);
        let mut pending = vec![from];
        while let Some(waiter) = pending.pop() {
            let Some(waiter_edges) = self.edges.get(&waiter) else {
                continue;
            };
            for (holder, edge) in waiter_edges.iter().filter(|(_, edge)| is_relevant(edge)) {
                if !visited.insert(*holder) {
                    continue;
                }
                let wait = Wait {
                    waiter,
                    holder: *holder,
                    key: edge.key.clone(),
                };
                predecessors.insert(*holder, wait);
                if *holder == to {
                    return Some(reconstruct_path(&predecessors, from, to));
                }
                pending.push(*holder);
            }
        }
        None
    }
}

/// Follows `predecessors` back from `to`, and returns the waits in order from `from` to `to`.
fn reconstruct_path(predecessors: &BTreeMap<u64, Wait>, from: u64, to: u64) -> Vec<Wait> {
    let mut path = Vec::new();
    let mut current = to;
    while current != from
        && let Some(wait) = predecessors.get(&current)
    {
        current = wait.waiter;
        path.push(wait.clone());
    }
    path.reverse();
    path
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
    fn wait_that_closes_a_cycle_reports_it() {
        let mut waits = WaitForGraph::default();
        // A chain from transaction 1 to 5, with a side branch from 2 to 9.
        for (waiter, holder) in [(1, 2), (2, 3), (3, 4), (2, 9), (4, 5)] {
            assert_eq!(waits.add(wait(waiter, holder), 0), None);
        }
        let cycle = waits.add(wait(5, 1), 10).unwrap();
        let expected = [(5, 1), (1, 2), (2, 3), (3, 4), (4, 5)].map(|(waiter, holder)| wait(waiter, holder));
        assert_eq!(cycle, expected);

        // Without transaction 3, the chain is broken and the same wait is accepted.
        waits.remove_waiter(3);
        assert_eq!(waits.add(wait(5, 1), 10), None);

        // The edge from 5 to 1 expires unless it is refreshed.
        assert!(waits.add(wait(1, 5), 10).is_some());
        assert_eq!(waits.add(wait(1, 5), WAIT_TTL_MS + 10), None);
    }

    #[test]
    fn waits_in_different_keyspaces_form_no_cycle() {
        let wait_on = |key: &'static [u8], waiter, holder| Wait {
            key: Bytes::from_static(key),
            ..wait(waiter, holder)
        };
        let mut waits = WaitForGraph::default();
        // The first and the third key are in keyspace 0x10. The second is in keyspace 0.
        assert_eq!(waits.add(wait_on(b"x\0\0\x10salary", 1, 2), 0), None);
        assert_eq!(waits.add(wait_on(b"x\0\0\0other", 2, 1), 0), None);
        assert!(waits.add(wait_on(b"x\0\0\x10bonus", 2, 1), 0).is_some());
    }

    const TXN_COUNT: u64 = 8;

    /// Returns the transactions that can be reached from `start`, including itself. Each edge is a waiter and
    /// a holder.
    fn reachable_from(start: u64, edges: &BTreeSet<(u64, u64)>) -> BTreeSet<u64> {
        let mut reachable = BTreeSet::from([start]);
        // No path is longer than the number of transactions.
        for _ in 0..TXN_COUNT {
            for (waiter, holder) in edges {
                if reachable.contains(waiter) {
                    reachable.insert(*holder);
                }
            }
        }
        reachable
    }

    proptest! {
        /// The graph stays acyclic, and a wait is rejected only if it would close a cycle.
        #[test]
        fn graph_stays_acyclic(waits in proptest::collection::vec((0..TXN_COUNT, 0..TXN_COUNT), 1..60)) {
            let mut graph = WaitForGraph::default();
            let mut edges: BTreeSet<(u64, u64)> = BTreeSet::new();
            for (waiter, holder) in waits.into_iter().filter(|(waiter, holder)| waiter != holder) {
                let reachable = reachable_from(holder, &edges);
                let cycle = graph.add(wait(waiter, holder), 0);
                prop_assert_eq!(cycle.is_some(), reachable.contains(&waiter));
                if cycle.is_none() {
                    edges.insert((waiter, holder));
                }
            }
        }
    }
}
