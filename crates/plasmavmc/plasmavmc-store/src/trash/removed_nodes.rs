//! The parts of trash items whose node has left the cluster.

use chainfire_client::Op;
use hearth_types::Name;

use super::{TrashItemState, TrashRecord};
use crate::vm::snapshot;
use crate::{Store, StoreError};

impl TrashRecord {
    /// Returns the item without what was on `node`. The volumes on shared storage stay restorable.
    fn without_parts_on(&self, node: &Name) -> Self {
        let mut after = self.clone();
        after.parts.retain(|part| part.node.as_ref() != Some(node));
        if after.parts.is_empty() {
            after.state = TrashItemState::Purging;
            return after;
        }
        let parts = &after.parts;
        let is_kept = |disk: &uuid::Uuid| parts.iter().any(|part| part.disk == *disk);
        after.volumes.retain(|volume| is_kept(volume.id.as_uuid()));
        after.vm = after.vm.filter(|vm| is_kept(vm.id.as_uuid()));
        after
    }

    /// Records that the item's local entries are now on `node`.
    pub(super) fn move_to(&mut self, node: &Name) {
        for part_node in self.parts.iter_mut().filter_map(|part| part.node.as_mut()) {
            part_node.clone_from(node);
        }
        for volume_node in self
            .volumes
            .iter_mut()
            .filter_map(|record| record.volume.node.as_mut())
        {
            *volume_node = node.to_string();
        }
        if let Some(vm) = &mut self.vm {
            vm.placement.node.clone_from(node);
        }
    }
}

impl Store {
    /// Drops the parts that were on a removed node, and the items that have no other.
    pub(crate) async fn abandon_trash_on(&self, node: &Name) -> Result<(), StoreError> {
        for before in self.trash(None).await? {
            if before.value.node() != Some(node) {
                continue;
            }
            let after = before.value.without_parts_on(node);
            let mut change = self.update_trash_item_writes(&before, &after).await?;
            // The item no longer leads to the deleted VM's snapshot records, so no purge would delete them.
            if after.vm.is_none()
                && let Some(vm) = self.deleted_vm_of_item(&before.value).await?
            {
                change
                    .writes
                    .push(Op::delete_prefix(snapshot::keys_of(vm.project_id, vm.id)));
            }
            self.commit("dropping the trash of a removed node", change)
                .await?;
        }
        Ok(())
    }
}
