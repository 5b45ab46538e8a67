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
    let mut nics = identity.nics.clone();
    // While the VM is active on its node, only secondary NICs can be replaced.
    nics.retain(|nic| nic.index > 0 || before.stays_off());
    restore_nics(app, scope, after, &nics).await?;

    // A new serial makes the node replace the NIC. The old one keeps its addresses until that has happened.
    for (old_port, mut port) in old.ports().into_iter().zip(after.ports()) {
        if port != old_port && !before.stays_off() {
            port.options.serial = after.generation;
            after.set_port(port);
            after.nics.retired.push(old_port);
        }
    }
    let claims = scope
        .store
        .claim_updates(old.id, &old.port_claims(), &after.port_claims())
        .await?;
    Ok(claims.and(restore_serials(scope.store, after, identity).await?))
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
        if let Some(saved) = saved.filter(|saved| !before.has_serial(saved))
            && let Some(mut stored) = store.volume(vm.project_id, volume.id).await?
        {
            volume.serial = (*saved != serial(volume.id, None)).then(|| saved.clone());
            stored.value.volume.serial.clone_from(&volume.serial);
            let key = keys::volume(vm.project_id, volume.id);
            write_set.guards.push(unchanged(&key, stored.revision));
            write_set.writes.push(encode(&key, &stored.value)?);
        }
    }
    Ok(write_set)
}
