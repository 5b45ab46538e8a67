//! Restores the identity that was saved with a VM's disks, such as its addresses and disk serial numbers,
//! after a restore or rollback.

use hearth_service::error::ApiError;
use plasmavmc_store::records::VmRecord;
use plasmavmc_store::vm::VmView;
use plasmavmc_store::vm::identity::{Identity, serial};
use plasmavmc_store::{Store, WriteSet, encode, keys, unchanged};

use crate::network::saved_addresses::restore_nics;
use crate::{App, Scope};

/// Applies `identity` to `after`, the next record of an existing VM. Returns the writes that must be
/// committed with that record.
pub async fn restore(
    app: &App,
    scope: &Scope<'_>,
    before: &VmView,
    after: &mut VmRecord,
    identity: &Identity,
) -> Result<WriteSet, ApiError> {
    let old = &before.record.value;
    after.inherit(identity);

    // The primary NIC, which has the index 0, can be replaced only while the VM stays off.
    let stays_off = before.stays_off();
    let mut nics = identity.nics.clone();
    nics.retain(|nic| nic.index > 0 || stays_off);
    restore_nics(app, scope, after, &nics).await?;
    after.renew_instance_id_if_readdressed(identity);

    // The node of an active VM must replace each changed NIC, and does so when the port has a new `serial`.
    // The old port is kept as retired, so that its addresses stay claimed until then.
    for (old_port, mut port) in old.ports().into_iter().zip(after.ports()) {
        if port != old_port && !stays_off {
            port.options.serial = after.generation;
            after.set_port(port);
            after.nics.retired.push(old_port);
        }
    }

    let claim_writes = scope
        .store
        .claim_updates(old.id, &old.port_claims(), &after.port_claims())
        .await?;
    let serial_writes = restore_serials(scope.store, after, identity).await?;
    Ok(claim_writes.and(serial_writes))
}

/// Restores the saved serial numbers of the VM's volumes, except those that the VM already uses. Returns the
/// updates of the volume records.
pub async fn restore_serials(
    store: &Store,
    vm: &mut VmRecord,
    identity: &Identity,
) -> Result<WriteSet, ApiError> {
    let mut write_set = WriteSet::default();
    let before = vm.clone();
    for volume in &mut vm.volumes {
        let saved = if volume.boot {
            identity.root_serial.as_ref()
        } else {
            identity.serials.get(&volume.name)
        };
        if let Some(saved) = saved
            && !before.has_serial(saved)
            && let Some(mut stored) = store.volume(vm.project_id, volume.id).await?
        {
            // A volume's default serial number is derived from its ID, and is not stored.
            let is_default = *saved == serial(volume.id, None);
            volume.serial = if is_default { None } else { Some(saved.clone()) };
            stored.value.volume.serial.clone_from(&volume.serial);
            let key = keys::volume(vm.project_id, volume.id);
            write_set.guards.push(unchanged(&key, stored.revision));
            write_set.writes.push(encode(&key, &stored.value)?);
        }
    }
    Ok(write_set)
}
