//! Reads VMs through their assignments to nodes, without reading the record of every VM.

use std::collections::{BTreeMap, HashMap};

use hearth_types::{Name, ProjectId, VmId};

use super::VmView;
use crate::records::{AssignRecord, ObservedRecord};
use crate::{Store, StoreError, decode, keys, while_doing};

/// A VM that is assigned to a node. A migrating VM is assigned to two.
pub struct AssignedVm {
    pub project: ProjectId,
    pub id: VmId,
    pub observed: Option<ObservedRecord>,
}

impl Store {
    /// Returns the VMs of each node, ordered by id.
    pub async fn assigned_vms(&self) -> Result<BTreeMap<Name, Vec<AssignedVm>>, StoreError> {
        let listings = tokio::try_join!(
            self.client().list(keys::ASSIGN),
            self.client().list(keys::OBSERVED)
        );
        let (assignments, observations) = listings.map_err(while_doing("listing the nodes' VMs"))?;
        let mut observed_by_vm = HashMap::new();
        for kv in &observations.kvs {
            if let Some(vm) = keys::parse_last_segment::<VmId>(&kv.key) {
                observed_by_vm.insert(vm, decode::<ObservedRecord>(kv)?.value);
            }
        }

        let mut vms_by_node: BTreeMap<Name, Vec<AssignedVm>> = BTreeMap::new();
        for kv in &assignments.kvs {
            let Some((node, id)) = parse_assignment_key(&kv.key) else {
                continue;
            };
            vms_by_node.entry(node).or_default().push(AssignedVm {
                project: decode::<AssignRecord>(kv)?.value.project_id,
                id,
                observed: observed_by_vm.get(&id).cloned(),
            });
        }
        Ok(vms_by_node)
    }

    /// Returns the VMs of all projects that are placed on a node.
    pub async fn vms_on(&self, node: &Name) -> Result<Vec<VmView>, StoreError> {
        let (vms, _) = self.vms_page_on(node, None, usize::MAX).await?;
        Ok(vms)
    }

    /// Returns up to `limit` of a node's VMs that follow the id `after`, and the id after which the next page
    /// starts. VMs that are only migrating to the node make a page shorter.
    pub async fn vms_page_on(
        &self,
        node: &Name,
        after: Option<&str>,
        limit: usize,
    ) -> Result<(Vec<VmView>, Option<VmId>), StoreError> {
        let listing = self.client().list(keys::assigned_to(node)).await;
        let listing = listing.map_err(while_doing("listing assignments"))?;
        let start = keys::assigned_to(node) + after.unwrap_or_default();
        let first = listing.kvs.partition_point(|kv| *kv.key <= *start.as_bytes());
        let remaining = &listing.kvs[first..];
        let mut assigned = Vec::new();
        for kv in remaining.iter().take(limit) {
            if let Some((_, vm)) = parse_assignment_key(&kv.key) {
                assigned.push((decode::<AssignRecord>(kv)?.value.project_id, vm));
            }
        }
        let next = assigned
            .last()
            .map(|(_, vm)| *vm)
            .filter(|_| remaining.len() > limit);
        let mut vms = self.vms_by_id(&assigned).await?;
        vms.retain(|view| view.record.value.placement.node == *node);
        Ok((vms, next))
    }
}

fn parse_assignment_key(key: &[u8]) -> Option<(Name, VmId)> {
    let rest = str::from_utf8(key).ok()?.strip_prefix(keys::ASSIGN)?;
    let (node, vm) = rest.split_once('/')?;
    Some((node.parse().ok()?, vm.parse().ok()?))
}
