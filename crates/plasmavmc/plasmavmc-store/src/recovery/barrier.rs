//! Blocks the allocation of addresses and network numbers after the database, Chainfire, was restored from a
//! backup. VMs that were created after the backup have no records, so their addresses look free until every
//! node has reported what it runs.
//!
//! A restore is detected by a change of Chainfire's cluster ID. Older releases did not store that ID, so
//! their state may or may not come from a backup. In that case only the connected nodes are awaited, so that
//! a dead node cannot block an upgrade.

use std::collections::BTreeSet;

use chainfire_client::KeyValue;
use chainfire_client::wire::etcdserverpb::RangeRequest;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use serde::{Deserialize, Serialize};

use crate::db::codec::{Record, VERSION};
use crate::time::now_ms;
use crate::{Store, StoreError, WriteSet, decode, encode, retry, revision_of, unchanged, while_doing};

const KEY: &str = "/plasmavmc/v1/cluster/info";

/// The Chainfire cluster that the records belong to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterRecord {
    version: u32,
    #[serde(rename = "chainfire")]
    pub chainfire_cluster_id: u64,
    /// The records may come from a backup.
    pub restored: bool,
    /// Records up to this revision come from the backup. 0 if no restore is known.
    #[serde(default)]
    pub restored_revision: i64,
    /// When the last restore was detected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_at_ms: Option<i64>,
    /// Nodes that have not connected since the restore.
    #[serde(rename = "unheard")]
    unreported_nodes: BTreeSet<Name>,
}

impl Record for ClusterRecord {}

impl Store {
    /// Returns the record for the current Chainfire cluster, and creates it on the first call after a
    /// restore.
    pub async fn cluster_record(&self) -> Result<ClusterRecord, StoreError> {
        let connected_node = None;
        self.update_cluster_record(connected_node).await
    }

    /// Stops waiting for `node` to report after a restore.
    pub async fn mark_node_reported(&self, node: &Name) -> Result<(), StoreError> {
        self.update_cluster_record(Some(node)).await?;
        Ok(())
    }

    /// Brings the record up to date with the current cluster, and stops waiting for `connected_node`.
    async fn update_cluster_record(
        &self,
        connected_node: Option<&Name>,
    ) -> Result<ClusterRecord, StoreError> {
        const ACTION: &str = "looking for a restore";
        // An attempt returns `None` if it lost a conflict and must be repeated.
        retry(ACTION, || async {
            // Only the raw reply has a header with the cluster ID.
            let request = RangeRequest {
                key: KEY.into(),
                ..RangeRequest::default()
            };
            let reply = self.client().range(request).await.map_err(while_doing(ACTION))?;
            let (cluster_id, revision) = reply
                .header
                .map_or((0, 0), |header| (header.cluster_id, header.revision));
            let stored = reply.kvs.into_iter().next().map(KeyValue::from);
            let stored = stored.as_ref().map(decode::<ClusterRecord>).transpose()?;

            let mut record = match &stored {
                Some(stored) if stored.value.chainfire_cluster_id == cluster_id => stored.value.clone(),
                // The record is from another Chainfire cluster, so it came out of a backup.
                Some(_) => ClusterRecord {
                    version: VERSION,
                    chainfire_cluster_id: cluster_id,
                    restored: true,
                    restored_revision: revision,
                    unreported_nodes: self.nodes().await?.into_iter().map(|node| node.name).collect(),
                    restored_at_ms: Some(now_ms()),
                },
                // Without nodes, the cluster is new. With nodes, an older release set it up, and its state
                // must be assumed to come from a backup.
                None => {
                    let nodes = self.nodes().await?;
                    let live_nodes = nodes.iter().filter(|node| node.alive);
                    ClusterRecord {
                        version: VERSION,
                        chainfire_cluster_id: cluster_id,
                        restored: !nodes.is_empty(),
                        restored_revision: 0,
                        restored_at_ms: None,
                        unreported_nodes: live_nodes.map(|node| node.name.clone()).collect(),
                    }
                }
            };
            if let Some(node) = connected_node {
                record.unreported_nodes.remove(node);
            }

            if stored.as_ref().is_some_and(|stored| stored.value == record) {
                return Ok(Some(record));
            }
            let change = WriteSet {
                guards: vec![unchanged(KEY, revision_of(stored.as_ref()))],
                writes: vec![encode(KEY, &record)?],
            };
            let committed = self.commit(ACTION, change).await?;
            Ok(committed.then_some(record))
        })
        .await
    }

    /// Returns when the last restore of Chainfire was detected.
    #[hearth_service::boxed]
    pub async fn restored_at_ms(&self) -> Result<Option<i64>, StoreError> {
        Ok(self.cluster_record().await?.restored_at_ms)
    }

    /// Returns the nodes that may hold VMs without records. An administrator can stop waiting for a node by
    /// cordoning or deleting it.
    pub async fn awaited_nodes(&self) -> Result<Vec<Name>, StoreError> {
        let mut awaited = Vec::new();
        for name in self.cluster_record().await?.unreported_nodes {
            let node = self.node(&name).await?;
            if node.is_some_and(|node| node.info.value.schedulable) {
                awaited.push(name);
            }
        }
        Ok(awaited)
    }

    /// Fails while an address or a network number that looks free may be in use on a node.
    pub async fn check_all_reported(&self) -> Result<(), ApiError> {
        if self.awaited_nodes().await?.is_empty() {
            return Ok(());
        }
        let message =
            "some nodes have not reported since the cluster was restored, so free addresses are unknown";
        Err(ApiError::new(ErrorKind::Unavailable, message).hint(
            "try again later; an administrator can list the nodes with `hearth orphan list` and start them, \
             or skip one with `hearth node cordon NODE`",
        ))
    }

    /// Returns an unused network number, or `None` if all are taken.
    ///
    /// After a restore the search starts at a random number. A node that joined after the backup is unknown
    /// and cannot be awaited, and its VMs would most likely use the lowest numbers that look free.
    pub async fn free_network_number(&self) -> Result<Option<u16>, StoreError> {
        let restored = self.cluster_record().await?.restored;
        let first = if restored {
            rand::random_range(1..=u16::MAX)
        } else {
            1
        };
        let mut used = self.network_numbers().await?;
        // Orphans, the VMs that a node has but no project, keep their networks' numbers too.
        let orphans = self.orphan_vms().await?;
        used.extend(
            orphans
                .iter()
                .flat_map(|orphan| orphan.value.vm.ports())
                .filter_map(|port| port.network_number()),
        );
        Ok((first..=u16::MAX)
            .chain(1..first)
            .find(|number| !used.contains(number)))
    }
}
