//! Decides whether a restored VM takes over the original's identity (UUID, addresses and disk serials) or
//! gets a new one.

use hearth_service::error::ApiError;
use hearth_types::VmId;
use plasmavmc_client::backups::BackupRestore;
use plasmavmc_store::jobs::backup::RestoredVolume;
use plasmavmc_store::records::VmRecord;
use plasmavmc_store::vm::identity::{Identity, is_in_use};
use uuid::Uuid;

use super::{LostAddress, RestorePlan, RestoreRequest};
use crate::metadata::VOLUME_PREFIX;

const NEW_MAC_WARNING: &str = "a guest that expects its old MAC address has no network until you change that on its console, or restore with --new-identity";

impl RestoreRequest<'_> {
    /// Returns the identity saved in the backup, with disk serials keyed by the names of the restored
    /// volumes.
    pub(super) fn saved_identity(&self, volumes: &[RestoredVolume]) -> Identity {
        // Backups of older releases record no identity, so only the VM's id is known.
        let recorded = self.metadata.identity.clone();
        let identity = recorded.unwrap_or_else(|| Identity::from_uuid(self.metadata.vm_id));
        Self::with_restored_volume_names(identity, volumes)
    }

    /// Returns the original VM's identity from the trash, if the VM is still there.
    async fn identity_in_trash(&self) -> Result<Option<Identity>, ApiError> {
        let items = self.scope.store.trash(Some(self.scope.project.id)).await?;
        let original = items
            .iter()
            .filter_map(|item| item.value.vm.as_ref())
            .rfind(|vm| vm.id == self.metadata.vm_id);
        Ok(original.map(|vm| vm.identity_with(&self.config)))
    }

    /// Rekeys the disk serials by the names of the restored volumes, dropping those of volumes that are not
    /// restored.
    fn with_restored_volume_names(mut identity: Identity, volumes: &[RestoredVolume]) -> Identity {
        for (name, serial) in std::mem::take(&mut identity.serials) {
            let file = format!("{VOLUME_PREFIX}{name}");
            if let Some(volume) = volumes.iter().find(|volume| volume.file == file) {
                identity.serials.insert(volume.name.clone(), serial);
            }
        }
        identity
    }

    /// Chooses the identity for a new VM, or for the `existing` VM that is overwritten. `None` means that the
    /// VM keeps its own identity.
    pub(super) async fn choose_identity(
        &self,
        existing: Option<&VmRecord>,
        options: &BackupRestore,
        volumes: &[RestoredVolume],
        warnings: &mut Vec<String>,
    ) -> Result<Option<Identity>, ApiError> {
        if options.new_identity {
            // A new VM has a new identity anyway. An overwritten VM needs a new UUID.
            let Some(vm) = existing else {
                return Ok(None);
            };
            return Ok(Some(Identity {
                uuid: VmId::from_uuid(Uuid::now_v7()),
                revision: 0,
                ..vm.identity()
            }));
        }
        let saved = self.saved_identity(volumes);

        // Backups of older releases record no identity. For them, `saved` holds only the VM's id.
        let is_recorded = self.metadata.identity.is_some();

        // The backup is restored over the VM that it was taken from.
        if let Some(original) = existing
            && original.guest_uuid() == saved.uuid
        {
            let identity = if is_recorded {
                saved
            } else {
                original.identity_with(&self.config)
            };
            return Ok(Some(identity));
        }

        // Another VM has the identity, and two VMs must not share one.
        if is_in_use(self.scope.store, saved.uuid).await? {
            if !self.config.user_data.is_empty() {
                warnings.push("the original VM still exists, so this copy has its own identity, and cloud-init runs its user data again".to_owned());
            }
            return Ok(None);
        }
        if is_recorded {
            return Ok(Some(saved));
        }

        // The backup lacks the identity, but the record of the deleted VM may still be in the trash.
        if let Some(trashed) = self.identity_in_trash().await? {
            return Ok(Some(Self::with_restored_volume_names(trashed, volumes)));
        }

        // Only the UUID is known, so the MAC address is lost unless the primary NIC's settings fix it.
        // cloud-init configures a new MAC address only for a new instance, so a new identity is better then.
        // But a new instance also runs its user data again, so a VM with user data keeps the old UUID.
        let keeps_mac = self.config.nics.iter().any(|nic| {
            let is_primary = nic.index == Some(0);
            is_primary && (nic.mac.is_some() || nic.address.is_some())
        });
        if self.config.user_data.is_empty() && !keeps_mac {
            warnings.push("this backup is of an older release, and lacks the VM's addresses and disk serials, so the VM gets a new identity".to_owned());
            return Ok(None);
        }
        warnings.push(format!("this backup is of an older release, and lacks the VM's generated addresses and disk serials; {NEW_MAC_WARNING}"));
        Ok(Some(saved))
    }
}

impl RestorePlan {
    /// Returns the plan's warnings, plus one for each IP or MAC address that `vm` could not get back.
    pub(super) fn warnings_for(&self, vm: &VmRecord) -> Vec<String> {
        let mut warnings = self.warnings.clone();
        let Some(identity) = &self.identity else {
            return warnings;
        };
        // Each of the VM's ports is one NIC, with the addresses that it actually got.
        for port in vm.ports() {
            let Some(saved) = identity.nics.iter().find(|saved| saved.matches(&port)) else {
                continue;
            };
            let index = port.index;
            if let Some(address) = saved.address
                && address != port.address
                && saved.is_in_network_of(&port)
                && !self.reported_losses.contains(&LostAddress::Ip(index))
            {
                warnings.push(format!(
                    "NIC {index} does not keep its address: {address} is not available"
                ));
            }
            if saved.mac != port.mac() && !self.reported_losses.contains(&LostAddress::Mac(index)) {
                warnings.push(format!(
                    "NIC {index} does not keep its MAC address: {} is not available; {NEW_MAC_WARNING}",
                    saved.mac
                ));
            }
        }
        warnings
    }
}
