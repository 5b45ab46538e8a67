//! Keeps the project name stored in records, and the DNS records published under that name, in sync with the
//! current name of the owning project.
//!
//! A project's name changes when the project is deleted, which replaces the name with a placeholder, and when
//! it is restored. A record is *stale* if it still stores the former name. `current_name` returns a project's
//! name together with transaction guards that fail if the name changes again.
//!
//! A new project may take the name of a deleted one, and is then its *successor*. Older releases let both
//! publish the same DNS name, so either may have overwritten the other's DNS record. A DNS record is
//! therefore withdrawn only by the resource that it points to, and the successor's record is published again.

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

/// The result of an attempt that leaves [`retry`] nothing more to do.
const DONE: Option<()> = Some(());
/// The result of an attempt that lost a conflict, and that [`retry`] must repeat.
const START_OVER: Option<()> = None;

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
        // A VM that belongs to no project has no project name to follow.
        vms.retain(|vm| vm.project_id != NO_PROJECT);

        let (stale, up_to_date): (Vec<_>, Vec<_>) = vms.iter().partition(|vm| {
            let (project, _guards) = current_name(authorizer, vm.project_id);
            vm.project != project
        });
        let up_to_date_by_name: BTreeMap<(&Name, &Name), &VmRecord> = up_to_date
            .into_iter()
            .map(|vm| ((&vm.project, &vm.name), vm))
            .collect();
        for vm in stale {
            // A VM in the successor project may have the same DNS name. Only the stale VM leads this loop to
            // that successor. So the successor is published first: if the sync were interrupted after the
            // stale VM had been updated, no later run would publish it.
            if let Some(successor) = up_to_date_by_name.get(&(&vm.project, &vm.name)) {
                retry(ACTION, || self.sync_vm(authorizer, successor)).await?;
            }
            retry(ACTION, || self.sync_vm(authorizer, vm)).await?;
        }

        retry(ACTION, || self.sync_volumes(authorizer)).await?;
        retry(ACTION, || self.sync_addresses(authorizer)).await
    }

    /// Stores the current project name in the VM's record, and publishes the VM under that name if it runs.
    async fn sync_vm(&self, authorizer: &Authorizer, vm: &VmRecord) -> Result<Option<()>, StoreError> {
        let Some(view) = self.vm(vm.project_id, vm.id).await? else {
            return Ok(DONE);
        };
        let old = &view.record.value;
        let (project, guards) = current_name(authorizer, vm.project_id);
        let is_stale = old.project != project;
        // The guest's view of DNS depends on the project's name, and its node applies the new name only with
        // a new generation of the VM. A migrating VM gets its next generation when the migration ends.
        let mut new = if is_stale && old.migration.is_none() {
            old.next_generation()
        } else {
            old.clone()
        };
        new.project = project;
        let mut change = vm_rewrite(&view.record, &new)?;
        change.guards.extend(guards);
        // The node's last report decides below whether the VM is published, so it must not change.
        change.guards.push(unchanged(
            &keys::observed(vm.id),
            revision_of(view.observed.as_ref()),
        ));

        // Withdraw the old DNS name, but only if it points to this VM.
        let key = old.published_name().key();
        let published = self.client().get(&key).await.map_err(while_doing(ACTION))?;
        if is_stale
            && let Some(kv) = published
            && names::parse(&kv.key, &kv.value).is_ok_and(|name| name.vm == vm.id)
        {
            change.writes.push(delete_if_equal(&key, kv.value.to_vec()));
        }
        if view.phase() == Phase::Running {
            change.writes.push(dns::publish(&new)?);
        }
        let committed = self.commit(ACTION, change).await?;
        Ok(if committed { DONE } else { START_OVER })
    }

    async fn sync_volumes(&self, authorizer: &Authorizer) -> Result<Option<()>, StoreError> {
        let mut all_committed = true;
        for mut stored in self.list_all::<VolumeRecord>(keys::VOLUMES).await? {
            let volume = &mut stored.value;
            let (project, mut guards) = current_name(authorizer, volume.project_id);
            if volume.project != project && volume.project_id != NO_PROJECT {
                volume.project = project;
                let key = keys::volume(volume.project_id, volume.id);
                guards.push(unchanged(&key, stored.revision));
                let writes = vec![encode(&key, volume)?];
                if !self.commit(ACTION, WriteSet { guards, writes }).await? {
                    all_committed = false;
                }
            }
        }
        Ok(if all_committed { DONE } else { START_OVER })
    }

    /// Updates the project names of floating IPs, load balancers and IP pools.
    async fn sync_addresses(&self, authorizer: &Authorizer) -> Result<Option<()>, StoreError> {
        let all_projects = None;
        let mut edge_records = self.edge(all_projects).await?;

        // Each project has one record with its floating IPs and load balancers.
        let mut successor_changes = Vec::new();
        let mut stale_changes = Vec::new();
        for (id, old) in &edge_records.projects {
            let key = edge::project_key(*id);
            let (project, mut guards) = current_name(authorizer, *id);
            guards.push(unchanged(&key, old.revision));
            let mut new = old.value.clone();
            new.project = project;

            let is_stale = new.project != old.value.project;
            let is_deleted = is_placeholder(&new.project);
            let is_name_shared = || {
                edge_records
                    .projects
                    .iter()
                    .any(|(other, record)| other != id && record.value.project == new.project)
            };

            let mut writes = Vec::new();
            // Publish under the current name if it is new, or if another project may have overwritten its
            // records.
            if !is_deleted && (is_stale || is_name_shared()) {
                for (name, allocation) in new.allocations() {
                    writes.push(Op::put(name.key(), published_value(allocation.address)));
                }
            }
            if is_stale {
                for (name, allocation) in old.value.allocations() {
                    writes.push(delete_if_equal(&name.key(), published_value(allocation.address)));
                }
                // The writes may take several transactions. The project's record comes last, because the
                // project is no longer stale once that has the new name.
                writes.push(encode(&key, &new)?);
            }

            // A project that is not stale has writes only if it is a successor.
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
                return Ok(START_OVER);
            }
        }

        // An IP pool also stores the names of the projects that may use it.
        let pools = &mut edge_records.pools;
        let old_pools = pools.value.clone();
        for pool in pools.value.pools.values_mut() {
            for (id, name) in &mut pool.projects {
                let (current, _guards) = current_name(authorizer, *id);
                *name = current;
            }
        }
        if pools.value == old_pools {
            return Ok(DONE);
        }
        let committed = self.commit(ACTION, edge::pools_write(pools)?).await?;
        Ok(if committed { DONE } else { START_OVER })
    }
}
