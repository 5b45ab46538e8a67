//! Counts a project's resources, and purges the records that an empty deleted project leaves behind.
//!
//! A project's *edge* record holds its floating IPs and load balancers, and its limits for them.

mod names;
pub mod watch;

use std::collections::{BTreeMap, BTreeSet};

use chainfire_client::{Op, Txn};
use hearth_service::error::ApiError;
use hearth_types::ProjectId;
use iam_client::projects::{Limits, ResourceKind as Kind};
use plasmavmc_core::DEFAULT_GROUP;

use crate::db::codec::response_kvs;
use crate::jobs::incidents;
use crate::keys::{self, owning_project};
use crate::network::bridge;
use crate::network::edge::{self, EdgeRecord};
use crate::trash::{OwnedImages, TrashItemState};
use crate::vm::snapshot;
use crate::{Store, StoreError, Stored, WriteSet, backups, encode, retry, unchanged};

/// Key prefixes of the resources that block a project's deletion. The project's ID follows each prefix.
const RESOURCE_PREFIXES: [&str; 7] = [
    keys::VMS,
    keys::VOLUMES,
    keys::PROJECT_IMAGES,
    keys::NETWORKS,
    edge::PROJECTS,
    backups::SCHEDULES,
    // Snapshot and database schedules.
    backups::OTHER_SCHEDULES,
];
/// Key prefixes of the records that an empty project may still have.
const LEFTOVER_PREFIXES: [&str; 11] = [
    keys::QUOTAS,
    // Placement groups.
    keys::GROUPS,
    keys::SECURITY_GROUPS,
    keys::OPERATIONS,
    incidents::INCIDENTS,
    keys::REQUESTS,
    keys::IDEMPOTENCY,
    keys::USAGE,
    keys::CHANGES,
    // An edge record without addresses still exists if it sets limits.
    edge::PROJECTS,
    snapshot::PREFIX,
];

impl Store {
    /// Returns the projects that own resources.
    #[hearth_service::boxed]
    pub async fn owners(&self) -> Result<BTreeSet<ProjectId>, StoreError> {
        let outcome = self
            .txn(
                "listing projects",
                Txn::new().then(RESOURCE_PREFIXES.map(Op::list_keys)),
            )
            .await?;
        let kvs = (0..RESOURCE_PREFIXES.len()).flat_map(|index| response_kvs(&outcome, index));
        Ok(kvs
            .filter_map(|kv| owning_project(&kv.key, &RESOURCE_PREFIXES))
            .collect())
    }

    pub async fn images_of(&self, project: ProjectId) -> Result<OwnedImages, StoreError> {
        let images = self
            .list_all(&format!("{}{project}/", keys::PROJECT_IMAGES))
            .await?;
        let images = images.into_iter().map(|image| image.value).collect();
        self.classify_images(Some(project), images).await
    }

    pub async fn count_snapshots(&self, project: ProjectId) -> Result<usize, StoreError> {
        let (_, vms) = self.vms_of(project).await?;
        Ok(vms.iter().map(|vm| vm.snapshots.entries.len()).sum())
    }

    /// Returns a project's limits and its usage of every resource kind except backups.
    #[hearth_service::boxed]
    pub async fn inventory(&self, project: ProjectId) -> Result<(Limits, BTreeMap<Kind, u64>), ApiError> {
        let mut limits = self.limits(project).await?;
        let compute_limits = self.quota(project).await?.limits;
        let used = self.count_usage(project).await?;
        let edge_record = self.get::<EdgeRecord>(&edge::project_key(project)).await?;
        let (address_limits, floating_ips, load_balancers) = match edge_record {
            Some(Stored { value, .. }) => (value.limits, value.floating_ips, value.load_balancers),
            None => Default::default(),
        };
        let images = self.images_of(project).await?;

        // `limits` comes from Aegis, the IAM service. The limits that are set in PlasmaVMC's own quota and
        // edge records take precedence.
        limits.set_override(Kind::Vms, compute_limits.vms.map(u64::from));
        limits.set_override(Kind::Vcpus, compute_limits.vcpus.map(u64::from));
        limits.set_override(Kind::MemoryBytes, compute_limits.memory_bytes);
        limits.set_override(Kind::DiskBytes, compute_limits.disk_bytes);
        limits.set_override(Kind::Volumes, compute_limits.volumes.map(u64::from));
        limits.set_override(Kind::VolumeBytes, compute_limits.volume_bytes);
        limits.set_override(Kind::FloatingIps, address_limits.floating_ips.map(u64::from));
        limits.set_override(Kind::LoadBalancers, address_limits.load_balancers.map(u64::from));

        let mut usage = BTreeMap::from([
            (Kind::Vms, u64::from(used.vms)),
            (Kind::Vcpus, u64::from(used.vcpus)),
            (Kind::MemoryBytes, used.memory_bytes),
            (Kind::DiskBytes, used.disk_bytes),
            (Kind::Volumes, u64::from(used.volumes)),
            (Kind::VolumeBytes, used.volume_bytes),
            (
                Kind::ImageBytes,
                images.live.iter().map(|image| image.size_bytes).sum(),
            ),
        ]);

        // The remaining kinds are counted. The default security group and trash items that are no longer
        // retained do not count.
        let mut security_groups = self.security_groups(project).await?;
        security_groups.retain(|group| group.name.as_str() != DEFAULT_GROUP);
        let mut trash = self.trash(Some(project)).await?;
        trash.retain(|item| item.value.state == TrashItemState::Retained);
        let trashed_disk_bytes: u64 = trash.iter().map(|item| item.value.counted_bytes()).sum();
        usage.insert(Kind::TrashBytes, trashed_disk_bytes + images.held_bytes());
        let (_, vms) = self.vms_of(project).await?;
        let device_count = vms.iter().map(|vm| vm.settings.devices.len()).sum();
        let counts = [
            (Kind::FloatingIps, floating_ips.len()),
            (Kind::LoadBalancers, load_balancers.len()),
            (Kind::Images, images.live.len()),
            (Kind::Devices, device_count),
            (
                Kind::PortForwards,
                floating_ips.values().map(|ip| ip.forwards.len()).sum(),
            ),
            (Kind::Networks, self.networks(project).await?.value.networks.len()),
            (Kind::SecurityGroups, security_groups.len()),
            (Kind::PlacementGroups, self.groups(project).await?.len()),
            (Kind::Snapshots, self.count_snapshots(project).await?),
            (
                Kind::BackupSchedules,
                self.backup_schedules(Some(project)).await?.len(),
            ),
            (Kind::TrashItems, trash.len()),
        ];
        usage.extend(counts.map(|(kind, count)| (kind, count as u64)));
        Ok((limits, usage))
    }

    /// Deletes the records of an empty deleted project. Its trash items are only marked for purging; their
    /// records are deleted once the nodes have removed the data.
    #[hearth_service::boxed]
    pub async fn purge_project(&self, project: ProjectId) -> Result<(), StoreError> {
        const ACTION: &str = "purging a project";
        // An attempt returns `None` if it lost a conflict and must be repeated.
        retry(ACTION, || async {
            for item in self.trash(Some(project)).await? {
                if item.value.state != TrashItemState::Retained {
                    continue;
                }
                let purge = self
                    .set_trash_state_writes(&item, TrashItemState::Purging)
                    .await?;
                if !self.commit(ACTION, purge).await? {
                    return Ok(None);
                }
            }

            let mut change = self.revoke_access_writes(project).await?;
            change
                .writes
                .extend(LEFTOVER_PREFIXES.map(|prefix| Op::delete_prefix(format!("{prefix}{project}"))));
            let committed = self.commit(ACTION, change).await?;
            Ok(committed.then_some(()))
        })
        .await
    }

    /// Returns the writes that remove a project from the IP pools, bridged networks and backup targets that
    /// list it.
    async fn revoke_access_writes(&self, project: ProjectId) -> Result<WriteSet, StoreError> {
        let mut change = WriteSet::default();

        let mut pools = self.edge(Some(project)).await?.pools;
        let mut bridges = self.bridges().await?;

        let old_pools = pools.value.clone();
        for pool in pools.value.pools.values_mut() {
            pool.projects.remove(&project);
        }
        if pools.value != old_pools {
            change = change.and(edge::pools_write(&pools)?);
        }

        let old_bridges = bridges.value.clone();
        for network in bridges.value.networks.values_mut() {
            if let Some(projects) = &mut network.settings.projects {
                projects.remove(&project);
            }
        }
        if bridges.value != old_bridges {
            change.guards.push(unchanged(bridge::BRIDGES, bridges.revision));
            change.writes.push(encode(bridge::BRIDGES, &bridges.value)?);
        }

        for mut target in self.backup_targets().await? {
            let was_listed = match &mut target.value.projects {
                Some(projects) => projects.remove(&project),
                None => false,
            };
            if was_listed {
                let key = backups::target_key(&target.value.name);
                change.guards.push(unchanged(&key, target.revision));
                change.writes.push(encode(&key, &target.value)?);
            }
        }
        Ok(change)
    }
}
