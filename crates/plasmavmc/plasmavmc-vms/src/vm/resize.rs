//! Charges a resized VM to its project's quota and its node.

use hearth_service::error::{ApiError, ErrorKind};
use plasmavmc_core::Quota;
use plasmavmc_store::records::{VmRecord, VolumeRecord};
use plasmavmc_store::vm::update::Charges;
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
    if before.claim() == after.claim() && before.boot_volume() == after.boot_volume() {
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

    // A local root volume is not part of the VM's claim. It has its own claim on a pool of the VM's node.
    if let Some(root) = after.local_volumes().find(|volume| volume.boot)
        && let Some(node) = charges.nodes.first_mut()
    {
        pools::claim(
            app,
            &node.clone(),
            &mut node.alloc.value.alloc,
            root.pool.as_deref(),
            root.id,
            root.size_bytes,
        )?;
    }
    let volume = grow_root_volume(scope, after, &mut charges, limits).await?;
    Ok(charges.write_set(before)?.and(volume))
}

/// Grows the root volume's record to the size in the VM's record, and charges the difference to the quota.
async fn grow_root_volume(
    scope: &Scope<'_>,
    vm: &VmRecord,
    charges: &mut Charges,
    limits: Quota,
) -> Result<WriteSet, ApiError> {
    let Some(root) = vm.boot_volume() else {
        return Ok(WriteSet::default());
    };
    let stored = scope.store.volume(vm.project_id, root.id).await?;
    let Some(stored) = stored.filter(|stored| stored.value.volume.size_bytes < root.size_bytes) else {
        return Ok(WriteSet::default());
    };
    let before = &stored.value.volume;
    let after = VolumeRecord {
        volume: before
            .resize(root.size_bytes)
            .map_err(|error| volume_error(&error))?,
        ..stored.value.clone()
    };
    let quota = &mut charges.quota.value;
    let added_volumes = 0;
    let added_bytes = root.size_bytes - before.size_bytes;
    let used = limits.admit_volume(quota.used, added_volumes, added_bytes);
    quota.used = used.map_err(|over| over_quota(&over))?;
    let key = keys::volume(vm.project_id, root.id);
    Ok(WriteSet {
        guards: vec![unchanged(&key, stored.revision)],
        writes: vec![encode(&key, &after)?],
    })
}
