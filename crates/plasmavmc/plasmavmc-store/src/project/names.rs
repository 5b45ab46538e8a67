//! Keeps the project name stored in records, and the DNS records published under that name, in sync with the
//! current name of the owning project.
//!
//! Older releases let a deleted project and a new project of the same name (its successor) publish the same
//! DNS name. A DNS record is therefore withdrawn only by the resource that it points to, and the successor's
//! record is published again.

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
use crate::vm::power::DesiredState;
use crate::{Store, StoreError, WriteSet, encode, retry, unchanged, while_doing};

/// Maximum number of writes in one transaction.
const MAX_BATCH_WRITES: usize = 64;
const DOING: &str = "updating project names";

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
        let (stale, current): (Vec<_>, Vec<_>) = vms
            .iter()
            .partition(|vm| vm.project != current_name(authorizer, vm.project_id).0);
        let current: BTreeMap<(&Name, &Name), &VmRecord> = current
            .into_iter()
            .map(|vm| ((&vm.project, &vm.name), vm))
            .collect();
        for vm in stale {
            // The successor goes first, so that an interruption cannot leave it unpublished.
            if let Some(successor) = current.get(&(&vm.project, &vm.name)) {
                retry(DOING, || self.sync_vm(authorizer, successor)).await?;
            }
            retry(DOING, || self.sync_vm(authorizer, vm)).await?;
        }
        retry(DOING, || self.sync_volumes(authorizer)).await?;
        retry(DOING, || self.sync_addresses(authorizer)).await
    }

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
            DesiredState::current(old).apply_to(old)
        };
        new.project = project;
        let mut change = vm_rewrite(&view.record, &new)?;
        change.guards.extend(guards);
        change.guards.push(unchanged(
            &keys::observed(vm.id),
            view.observed.as_ref().map_or(0, |observed| observed.revision),
        ));
        let key = old.published_name().key();
        if let Some(kv) = self.client().get(&key).await.map_err(while_doing(DOING))?
            && old.project != new.project
            && names::parse(&kv.key, &kv.value).is_ok_and(|name| name.vm == vm.id)
        {
            change.writes.push(delete_if_equal(&key, kv.value.to_vec()));
        }
        if view.phase() == Phase::Running {
            change.writes.push(dns::publish(&new)?);
        }
        Ok(self.commit(DOING, change).await?.then_some(()))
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
                is_done &= self
                    .commit(
                        DOING,
                        WriteSet {
                            guards,
                            writes: vec![encode(&key, volume)?],
                        },
                    )
                    .await?;
            }
        }
        Ok(is_done.then_some(()))
    }

    async fn sync_addresses(&self, authorizer: &Authorizer) -> Result<Option<()>, StoreError> {
        let mut snapshot = self.edge(None).await?;
        let mut changes = Vec::new();
        for (id, old) in &snapshot.projects {
            let mut new = old.value.clone();
            let key = edge::project_key(*id);
            let (project, mut guards) = current_name(authorizer, *id);
            guards.push(unchanged(&key, old.revision));
            new.project = project;
            let is_stale = new.project != old.value.project;
            let has_namesake = || {
                snapshot
                    .projects
                    .iter()
                    .any(|(other, record)| other != id && record.value.project == new.project)
            };
            let mut writes = Vec::new();
            if !is_placeholder(&new.project) && (is_stale || has_namesake()) {
                writes.extend(
                    new.allocations()
                        .iter()
                        .map(|(name, allocation)| Op::put(name.key(), published_value(allocation.address))),
                );
            }
            if is_stale {
                writes.extend(old.value.allocations().iter().map(|(name, allocation)| {
                    delete_if_equal(&name.key(), published_value(allocation.address))
                }));
                // The record is written last, because its new name marks the project as synchronized.
                writes.push(encode(&key, &new)?);
            }
            changes.extend(writes.chunks(MAX_BATCH_WRITES).map(|writes| {
                (
                    is_stale,
                    WriteSet {
                        guards: guards.clone(),
                        writes: writes.to_vec(),
                    },
                )
            }));
        }
        // Successors publish their records before stale projects withdraw theirs.
        changes.sort_by_key(|(is_stale, _)| *is_stale);
        for (_, change) in changes {
            if !self.commit(DOING, change).await? {
                return Ok(None);
            }
        }
        let old = snapshot.pools.value.clone();
        for (id, name) in snapshot
            .pools
            .value
            .pools
            .values_mut()
            .flat_map(|pool| &mut pool.projects)
        {
            *name = current_name(authorizer, *id).0;
        }
        Ok(
            (snapshot.pools.value == old || self.commit(DOING, edge::pools_write(&snapshot.pools)?).await?)
                .then_some(()),
        )
    }
}
