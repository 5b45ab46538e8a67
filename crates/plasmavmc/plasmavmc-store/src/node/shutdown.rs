//! Marks for planned node shutdowns. If restarting a VM on another node would lose local data, and its node
//! is marked, the VM waits for the node to return.
//!
//! When a whole cluster is shut down, the last nodes have no quorum with which to announce their shutdown. A
//! stopping node therefore also marks all other live nodes as bystanders. A bystander's mark is removed if
//! the node stays connected.
//!
//! An *incarnation* is one run of a node's agent process.

use std::collections::BTreeMap;

use chainfire_client::Op;
use hearth_types::Name;
use serde::{Deserialize, Serialize};

use crate::db::codec::{Record, VERSION};
use crate::{Store, StoreError, WriteSet, encode, retry, unchanged};

const KEY: &str = "/plasmavmc/v1/cluster/shutdowns";
/// How long a connected bystander stays marked. If the cluster still has a quorum after this time, it is not
/// being shut down as a whole, and a node that stops later can announce that itself.
const BYSTANDER_GRACE_MS: i64 = 30_000;
/// A bystander that reports within this time of being marked cannot have rebooted in between. Agents report
/// every 10 s, so the window includes the first report after the grace period.
const NO_REBOOT_WINDOW_MS: i64 = BYSTANDER_GRACE_MS + 12_000;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Mark {
    /// This incarnation of the node's agent announced the shutdown.
    Announced { incarnation: String },
    /// Another node announced its shutdown at `at_ms`, and this node may follow.
    Bystander { at_ms: i64 },
}

type Marks = BTreeMap<Name, Mark>;

#[derive(Debug, Serialize, Deserialize)]
struct Shutdowns {
    version: u32,
    nodes: Marks,
}

impl Record for Shutdowns {}

impl Store {
    pub async fn is_shut_down(&self, node: &Name) -> Result<bool, StoreError> {
        Ok(self
            .get::<Shutdowns>(KEY)
            .await?
            .is_some_and(|stored| stored.value.nodes.contains_key(node)))
    }

    /// Marks `node` as shutting down. `whole_node` says that not only the agent stops, but also the node's
    /// other services. The cluster may then lose its quorum, so the other live nodes are marked as
    /// bystanders.
    pub async fn announce_shutdown(
        &self,
        node: &Name,
        incarnation: &str,
        whole_node: bool,
        now_ms: i64,
    ) -> Result<(), StoreError> {
        let nodes = self.nodes().await?;
        self.change_marks(&|marks| {
            // Drop the marks of deleted nodes.
            marks.retain(|name, _| nodes.iter().any(|existing| existing.name == *name));

            for other in &nodes {
                let has_announced = matches!(marks.get(&other.name), Some(Mark::Announced { .. }));
                if whole_node && other.alive && !has_announced {
                    marks.insert(other.name.clone(), Mark::Bystander { at_ms: now_ms });
                }
            }

            marks.insert(
                node.clone(),
                Mark::Announced {
                    incarnation: incarnation.to_owned(),
                },
            );
        })
        .await
    }

    /// Removes the mark of a node whose agent is connected, unless its shutdown may still follow.
    pub async fn clear_shutdown_mark(
        &self,
        node: &Name,
        agent_incarnation: &str,
        now_ms: i64,
    ) -> Result<(), StoreError> {
        self.change_marks(&|marks| {
            let is_any_announced = marks.values().any(|mark| matches!(mark, Mark::Announced { .. }));
            match marks.get(node).cloned() {
                None => {}
                Some(Mark::Announced { incarnation }) => {
                    // A new agent process means that the announced shutdown is over.
                    let is_new_process = incarnation != agent_incarnation;
                    if is_new_process {
                        marks.remove(node);
                    }
                }
                Some(Mark::Bystander { at_ms }) => {
                    let marked_for_ms = now_ms - at_ms;
                    let may_still_follow = is_any_announced && marked_for_ms <= BYSTANDER_GRACE_MS;
                    if may_still_follow {
                        return;
                    }
                    marks.remove(node);

                    // If this node outlasted the grace period without a reboot, the cluster has stayed up.
                    // A node that was marked at the same time and has gone silent has then failed, and was
                    // not shut down, so its mark is removed too.
                    let has_cluster_stayed_up =
                        (BYSTANDER_GRACE_MS..NO_REBOOT_WINDOW_MS).contains(&marked_for_ms);
                    if has_cluster_stayed_up {
                        marks.retain(|_, mark| *mark != Mark::Bystander { at_ms });
                    }
                }
            }
        })
        .await
    }

    /// Applies `change` to the stored marks.
    async fn change_marks(&self, change: &(dyn Fn(&mut Marks) + Sync)) -> Result<(), StoreError> {
        const ACTION: &str = "recording a planned shutdown";
        // An attempt returns `None` if it lost a conflict and must be repeated.
        retry(ACTION, || async {
            let stored = self.get::<Shutdowns>(KEY).await?;
            let (before, revision) = stored
                .map(|stored| (stored.value.nodes, stored.revision))
                .unwrap_or_default();
            let mut nodes = before.clone();
            change(&mut nodes);
            if nodes == before {
                return Ok(Some(()));
            }
            let write = if nodes.is_empty() {
                Op::delete(KEY)
            } else {
                encode(
                    KEY,
                    &Shutdowns {
                        version: VERSION,
                        nodes,
                    },
                )?
            };
            let write_set = WriteSet {
                guards: vec![unchanged(KEY, revision)],
                writes: vec![write],
            };
            let committed = self.commit(ACTION, write_set).await?;
            Ok(committed.then_some(()))
        })
        .await
    }
}
