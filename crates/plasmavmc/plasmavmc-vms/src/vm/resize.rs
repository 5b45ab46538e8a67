//! Charges a resized VM and its own volumes to its project's quota and its node.

use hearth_service::error::{ApiError, ErrorKind};
use plasmavmc_core::{Desired, Quota, StorageClass, Usage, Volume};
use plasmavmc_store::records::{VmRecord, VmVolume, VolumeRecord};
use plasmavmc_store::{WriteSet, encode, keys, unchanged};

use crate::error::{over_quota, volume_error};
use crate::placement::pools;
use crate::{App, Scope};

/// Returns the quota and node allocation updates for resizing a VM from `before` to `after`. Fails if either
/// lacks the capacity.
pub(crate) async fn charge(
    app: &App,
    scope: &Scope<'_>,
    before: &VmRecord,
    after: &VmRecord,
) -> Result<WriteSet, ApiError> {
    let volumes = resized_volumes(before, after);
    let starts = before.desired == Desired::Stopped && after.desired == Desired::Running;
    if before.claim() == after.claim() && volumes.is_empty() && !starts {
        return Ok(WriteSet::default());
    }
    let mut charges = scope.store.charges(before).await?;
    let limits = scope.store.placement_inputs(before.project_id, []).await?.limits;
    let quota = &mut charges.quota.value;
    let used = limits.admit_resize(quota.used, before.claim(), after.claim());
    quota.used = used.map_err(|over| over_quota(&over))?;

    // A migrating VM has a claim on two nodes.
    for node in &mut charges.nodes {
        let info = &node.info.value;
        let alloc = &mut node.alloc.value.alloc;
        let previous = alloc.clone();
        alloc.resize(before.id, after.claim());
        if starts {
            // A stopped VM may have released its vCPUs and memory.
            let is_idle = false;
            alloc.set_idle(before.id, is_idle);
        }
        let shortage = app
            .config()
            .policy()
            .shortage(info.capacity, &info.cells, &previous, alloc);
        if let Some(resource) = shortage {
            let message = format!("node {} does not have enough free {resource}", node.name);
            return Err(ApiError::new(ErrorKind::ResourceExhausted, message).hint(
                "request less, or first move the VM with `hearth vm migrate`; \
                 `hearth node list` shows free capacity",
            ));
        }
    }

    let mut write_set = WriteSet::default();
    for resized in &volumes {
        let volume = resized.volume;
        charges.quota.value.used = resized.admit(&limits, charges.quota.value.used)?;
        // A local volume is not part of the VM's claim. It has its own claim on a pool of the VM's node.
        if volume.class == StorageClass::Local
            && let Some(node) = charges.nodes.first_mut()
        {
            let pool = volume.pool.as_deref();
            pools::claim(
                app,
                &node.clone(),
                &mut node.alloc.value.alloc,
                pool,
                volume.id,
                volume.size_bytes,
            )?;
        }
        write_set = write_set.and(resize_record(scope, volume).await?);
    }
    Ok(charges.write_set(before)?.and(write_set))
}

/// A volume that a change of its VM creates or resizes.
struct ResizedVolume<'a> {
    volume: &'a VmVolume,
    /// `None` for a new volume.
    old_bytes: Option<u64>,
}

impl ResizedVolume<'_> {
    /// Returns the project's usage after the change. Only a rebuild shrinks a volume.
    fn admit(&self, limits: &Quota, used: Usage) -> Result<Usage, ApiError> {
        let old_bytes = self.old_bytes.unwrap_or(0);
        let new_bytes = self.volume.size_bytes;
        if new_bytes < old_bytes {
            return Ok(used.without_volume(old_bytes).with_volume(new_bytes));
        }
        let added_volumes = u32::from(self.old_bytes.is_none());
        let used = limits.admit_volume(used, added_volumes, new_bytes - old_bytes);
        used.map_err(|over| over_quota(&over))
    }
}

fn resized_volumes<'a>(before: &VmRecord, after: &'a VmRecord) -> Vec<ResizedVolume<'a>> {
    let mut resized = Vec::new();
    for volume in after.volumes.iter().filter(|volume| volume.is_root_disk) {
        let old = before.volumes.iter().find(|old| old.id == volume.id);
        let old_bytes = old.map(|old| old.size_bytes);
        if old_bytes != Some(volume.size_bytes) {
            resized.push(ResizedVolume { volume, old_bytes });
        }
    }
    resized
}

/// Gives the record of an existing volume the size that the VM's record has.
async fn resize_record(scope: &Scope<'_>, attached: &VmVolume) -> Result<WriteSet, ApiError> {
    let Some(stored) = scope.store.volume(scope.project.id, attached.id).await? else {
        return Ok(WriteSet::default());
    };
    let before = &stored.value.volume;
    let size_bytes = attached.size_bytes;
    let volume = if size_bytes < before.size_bytes {
        Volume {
            size_bytes,
            ..before.clone()
        }
    } else {
        before.resize(size_bytes).map_err(|error| volume_error(&error))?
    };
    let after = VolumeRecord {
        volume,
        ..stored.value.clone()
    };
    let key = keys::volume(scope.project.id, attached.id);
    Ok(WriteSet {
        guards: vec![unchanged(&key, stored.revision)],
        writes: vec![encode(&key, &after)?],
    })
}
