//! Derives the NICs of a cloned VM, or of a VM restored from a backup, from those of the original.
//!
//! NIC 0 is the primary NIC. A NIC's *allowed addresses* are those that the guest may use besides its own.

use feature_tables::tables::plasmavmc::CHIPSETS_AND_NIC_DEVICES;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::VmId;
use plasmavmc_client::nic_device::NicDevice;
use plasmavmc_client::nics::NicCreate;
use plasmavmc_client::settings::VmConfig;
use plasmavmc_store::network::port_claims::{Claims, claims_of};
use plasmavmc_store::records::VmRecord;

use super::draft::{self, PortsDraft};
use crate::{App, Scope};

/// Returns the NICs of a clone: the same as the source's and in the same networks, but with new IP and MAC
/// addresses and no allowed addresses.
pub(crate) async fn for_clone(
    app: &App,
    scope: &Scope<'_>,
    source: &VmRecord,
) -> Result<PortsDraft, ApiError> {
    let mut config = source.config();
    config.nics = config.nics.iter().map(without_identity).collect();
    PortsDraft::from_config(app, scope, &config).await
}

/// Returns the NIC without the addresses that belong to the original VM.
fn without_identity(nic: &NicCreate) -> NicCreate {
    let mut stripped = nic.clone();
    stripped.address = None;
    stripped.mac = None;
    stripped.allowed_addresses = Vec::new();
    stripped.ipv6_address = None;
    stripped
}

/// A setting that a restored NIC keeps only if it is still available.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NicSetting {
    Address,
    Ipv6Address,
    Mac,
    Trunk,
    Unfiltered,
    AllowedAddresses,
}

impl NicSetting {
    const ALL: [Self; 6] = [
        Self::Address,
        Self::Ipv6Address,
        Self::Mac,
        Self::Trunk,
        Self::Unfiltered,
        Self::AllowedAddresses,
    ];

    const fn name(self) -> &'static str {
        match self {
            Self::Address => "address",
            Self::Ipv6Address => "IPv6 address",
            Self::Mac => "MAC address",
            Self::Trunk => "trunk",
            Self::Unfiltered => "exemption from filtering",
            Self::AllowedAddresses => "allowed addresses",
        }
    }

    fn copy(self, from: &NicCreate, to: &mut NicCreate) {
        match self {
            Self::Address => to.address = from.address,
            Self::Ipv6Address => to.ipv6_address = from.ipv6_address,
            Self::Mac => to.mac.clone_from(&from.mac),
            Self::Trunk => to.trunk_vlans.clone_from(&from.trunk_vlans),
            Self::Unfiltered => to.unfiltered = from.unfiltered,
            Self::AllowedAddresses => to.allowed_addresses.clone_from(&from.allowed_addresses),
        }
    }
}

/// Adapts a backup's NICs to this project. Drops each NIC or setting that a new VM could not have, and adds a
/// warning for it.
pub async fn adapt_restored(
    app: &App,
    scope: &Scope<'_>,
    config: &mut VmConfig,
    warnings: &mut Vec<String>,
) -> Result<(), ApiError> {
    for saved in std::mem::take(&mut config.nics) {
        // A NIC without an index is a secondary NIC.
        let index = saved.index.unwrap_or(1);
        // The network of NIC 0 is stored in the VM, not in the NIC.
        let primary_network = &config.vm.network;
        let network = if index == 0 {
            primary_network
        } else {
            &saved.network
        };

        // First check whether the NIC can exist at all, without its optional settings.
        let mut restored = without_identity(&saved);
        restored.network.clone_from(network);
        restored.trunk_vlans = Vec::new();
        restored.unfiltered = false;
        // NIC 0 falls back to the shared network if its own is missing.
        let joins_primary = index > 0 && restored.network == *primary_network;
        let rejection = if joins_primary && !scope.allows(&CHIPSETS_AND_NIC_DEVICES).await? {
            Some("NIC 0 is in its network now".to_owned())
        } else {
            rejection_reason(app, scope, &restored).await?
        };
        if let Some(reason) = rejection {
            config.settings.set_nic_device(NicDevice::new(index));
            warnings.push(format!(
                "NIC {index} is not restored: {reason}; add it with `hearth vm nic add`"
            ));
            continue;
        }

        // Restore the settings one at a time, so that an unavailable one does not affect the others.
        for setting in NicSetting::ALL {
            let mut candidate = restored.clone();
            setting.copy(&saved, &mut candidate);
            // Skip a setting that the saved NIC did not have. Only the address is checked in any case.
            if candidate == restored && setting != NicSetting::Address {
                continue;
            }
            match rejection_reason(app, scope, &candidate).await? {
                None => restored = candidate,
                Some(reason) => warnings.push(format!(
                    "NIC {index} does not keep its {}: {reason}",
                    setting.name()
                )),
            }
        }

        // For the checks, NIC 0 was given the VM's network. Undo that, because a request must not name the
        // network both in the VM and in its NIC 0.
        restored.network.clone_from(&saved.network);
        config.nics.push(restored);
    }
    Ok(())
}

/// Returns the reason why a new VM could not have this NIC, or `None` if it could.
async fn rejection_reason(app: &App, scope: &Scope<'_>, nic: &NicCreate) -> Result<Option<String>, ApiError> {
    let check = async {
        // Plan the NIC as NIC 0 of a placeholder VM. Nothing is committed.
        let mut draft = PortsDraft::default();
        let vm = VmId::from_uuid(uuid::Uuid::nil());
        draft.add(app, scope, 0, nic).await?;
        draft::check_ranges_free(scope, vm, &draft.ports).await?;
        let old_claims = Claims::new();
        let new_claims = claims_of(scope.project.id, vm, &draft.ports);
        draft::claim(scope, vm, &old_claims, &new_claims).await
    };
    match check.await {
        Ok(_) => Ok(None),
        Err(error) => match error.kind {
            // These errors are about the NIC. Any other error means that the check itself has failed.
            ErrorKind::NotFound
            | ErrorKind::AlreadyExists
            | ErrorKind::InvalidArgument
            | ErrorKind::PermissionDenied => Ok(Some(error.message)),
            _ => Err(error),
        },
    }
}
