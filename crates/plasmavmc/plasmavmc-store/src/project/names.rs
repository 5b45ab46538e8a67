//! Keeps the project name stored in records, and the DNS records published under that name, in sync with the
//! current name of the owning project.
//!
//! Older releases let a deleted project and a new project of the same name (its successor) publish the same
//! DNS name. A DNS record is therefore withdrawn only by the resource that it points to, and the successor's
//! record is published again.
//!
//! A record is *stale* if it stores another name than its project has now. A deleted project's name is a
//! placeholder. `current_name` also returns guards that fail if the project is deleted or restored.

use std::collections::BTreeMap;

use chainfire_client::{Compare, Op, Txn};
use hearth_types::Name;
use iam_client::Authorizer;
use iam_client::projects::is_placeholder;
use iam_client::projects::service::current_name;
use plasmavmc_client::edge::published_value;
use plasmavmc_client::names;
use plasmavmc_core::Phase;

use crate::keys::{self, NO_PROJECT};
use crate::network::{dns, edge};
use crate::records::{VmRecord, VolumeRecord, vm_rewrite};
use crate::{Store, StoreError, WriteSet, encode, retry, revision_of, unchanged, while_doing};

/// Maximum number of writes in one transaction.
const MAX_BATCH_WRITES: usize = 64;
const ACTION: &str = "updating project names";

/// Returns an operation that deletes `key` only if it still has `value`.
fn delete_if_equal(key: &str, value: Vec<u8>) -> Op {
    Op::txn(
        Txn::new()
            .when([Compare::value(key).equal(value)])
            .then([Op::delete(key)]),
    )
}

impl Store {
    #[hearth_service::boxed]
    pub async fn sync_project_names(&self, authorizer: &Authorizer) -> Result<(), StoreError> {
        let mut vms: Vec<VmRecord> = self
            .list_all(keys::VMS)
            .await?
            .into_iter()
            .map(|vm| vm.value)
            .collect();
        vms.retain(|vm| vm.project_id != NO_PROJECT);
        let (stale, current): (Vec<_>, Vec<_>) = vms.iter().partition(|vm| {
            let (project, _) = current_name(authorizer, vm.project_id);
            vm.project != project
        });
        let current: BTreeMap<(&Name, &Name), &VmRecord> = current
            .into_iter()
            .map(|vm| ((&vm.project, &vm.name), vm))
            .collect();
        for vm in stale {
            // The successor goes first, so that an interruption cannot leave it unpublished.
            if let Some(successor) = current.get(&(&vm.project, &vm.name)) {
                retry(ACTION, || self.sync_vm(authorizer, successor)).await?;
            }
            retry(ACTION, || self.sync_vm(authorizer, vm)).await?;
        }
        retry(ACTION, || self.sync_volumes(authorizer)).await?;
        retry(ACTION, || self.sync_addresses(authorizer)).await
    }

    /// Like the other `sync_` functions, this is one attempt for [`retry`]: `None` means a conflict.
    async fn sync_vm(&self, authorizer: &Authorizer, vm: &VmRecord) -> Result<Option<()>, StoreError> {
        let Some(view) = self.vm(vm.project_id, vm.id).await? else {
            return Ok(Some(()));
        };
        let old = &view.record.value;
        let (project, guards) = current_name(authorizer, vm.project_id);
        // A new generation gives the guest its new DNS view. A migrating VM gets one when the migration ends.
        let mut new = if old.migration.is_some() || old.project == project {
            old.clone()
        } else {
            old.next_generation()
        };
        new.project = project;
        let mut change = vm_rewrite(&view.record, &new)?;
        change.guards.extend(guards);
        change.guards.push(unchanged(
            &keys::observed(vm.id),
            revision_of(view.observed.as_ref()),
        ));

        // Withdraw the old DNS name, but only if it points to this VM.
        let key = old.published_name().key();
        if let Some(kv) = self.client().get(&key).await.map_err(while_doing(ACTION))?
            && old.project != new.project
            && names::parse(&kv.key, &kv.value).is_ok_and(|name| name.vm == vm.id)
        {
            change.writes.push(delete_if_equal(&key, kv.value.to_vec()));
        }
        if view.phase() == Phase::Running {
            change.writes.push(dns::publish(&new)?);
        }
        let committed = self.commit(ACTION, change).await?;
        Ok(committed.then_some(()))
    }

    async fn sync_volumes(&self, authorizer: &Authorizer) -> Result<Option<()>, StoreError> {
        let mut is_done = true;
        for mut stored in self.list_all::<VolumeRecord>(keys::VOLUMES).await? {
            let volume = &mut stored.value;
            let (project, mut guards) = current_name(authorizer, volume.project_id);
            if volume.project != project && volume.project_id != NO_PROJECT {
                volume.project = project;
                let key = keys::volume(volume.project_id, volume.id);
                guards.push(unchanged(&key, stored.revision));
                let writes = vec![encode(&key, volume)?];
                is_done &= self.commit(ACTION, WriteSet { guards, writes }).await?;
            }
        }
        Ok(is_done.then_some(()))
    }

    /// Updates the project names of floating IPs, load balancers and IP pools.
    async fn sync_addresses(&self, authorizer: &Authorizer) -> Result<Option<()>, StoreError> {
        let mut snapshot = self.edge(None).await?;
        let mut successor_changes = Vec::new();
        let mut stale_changes = Vec::new();
        for (id, old) in &snapshot.projects {
            let mut new = old.value.clone();
            let key = edge::project_key(*id);
            let (project, mut guards) = current_name(authorizer, *id);
            guards.push(unchanged(&key, old.revision));
            new.project = project;
            let is_stale = new.project != old.value.project;
            let is_name_shared = || {
                snapshot
                    .projects
                    .iter()
                    .any(|(other, record)| other != id && record.value.project == new.project)
            };

            let mut writes = Vec::new();
            // Publish under the current name if it is new, or if another project may have overwritten its
            // records.
            if !is_placeholder(&new.project) && (is_stale || is_name_shared()) {
                for (name, allocation) in new.allocations() {
                    writes.push(Op::put(name.key(), published_value(allocation.address)));
                }
            }
            if is_stale {
                for (name, allocation) in old.value.allocations() {
                    writes.push(delete_if_equal(&name.key(), published_value(allocation.address)));
                }
                // The record is written last, because its new name marks the project as synchronized.
                writes.push(encode(&key, &new)?);
            }
            let changes = if is_stale {
                &mut stale_changes
            } else {
                &mut successor_changes
            };
            for batch in writes.chunks(MAX_BATCH_WRITES) {
                changes.push(WriteSet {
                    guards: guards.clone(),
                    writes: batch.to_vec(),
                });
            }
        }

        // Successors publish their records before stale projects withdraw theirs.
        for change in successor_changes.into_iter().chain(stale_changes) {
            if !self.commit(ACTION, change).await? {
                return Ok(None);
            }
        }

        // An IP pool also stores the names of the projects that may use it.
        let old_pools = snapshot.pools.value.clone();
        for pool in snapshot.pools.value.pools.values_mut() {
            for (id, name) in &mut pool.projects {
                let (current, _) = current_name(authorizer, *id);
                *name = current;
            }
        }
        if snapshot.pools.value == old_pools {
            return Ok(Some(()));
        }
        let committed = self.commit(ACTION, edge::pools_write(&snapshot.pools)?).await?;
        Ok(committed.then_some(()))
    }
}
