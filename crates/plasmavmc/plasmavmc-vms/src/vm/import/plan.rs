//! Translates the description of an imported VM and the user's options into a VM creation request.

use std::collections::BTreeMap;

use feature_tables::tables::plasmavmc::{CHIPSETS_AND_NIC_DEVICES, DISK_LISTS};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, VmId};
use iam_client::OpContext;
use plasmavmc_client::hardware::{
    DataDisk, DiskBus, Firmware, GuestOs, MAX_CDROM_DRIVES, MAX_DATA_DISKS, NicModel,
};
use plasmavmc_client::nics::{self, NicCreate};
use plasmavmc_client::settings::VmConfig;
use plasmavmc_client::types::VmCreate;
use plasmavmc_client::vm_transfer::{ImportedDisk, ImportedNic, VmImport, VmImportQuery};
use plasmavmc_core::MIN_VOLUME_BYTES;
use plasmavmc_core::nic::MacAddress;
use plasmavmc_image::vm::{Bus, Description, Disk, Model, Nic};
use plasmavmc_store::records::VmRecord;
use plasmavmc_store::vm::identity::{Identity, SavedNic, is_in_use};
use unicode_normalization::UnicodeNormalization;
use unicode_normalization::char::is_combining_mark;

use crate::error::{invalid, vm_name_taken};
use crate::image::contents::data_disk_name;
use crate::network::lookup;
use crate::vm::explain;
use crate::{App, Scope};

/// The disk buses of a VM description, each with the corresponding setting.
pub(crate) const BUSES: [(Bus, DiskBus); 4] = [
    (Bus::Virtio, DiskBus::Virtio),
    (Bus::Sata, DiskBus::Sata),
    (Bus::Scsi, DiskBus::Scsi),
    (Bus::Pvscsi, DiskBus::Pvscsi),
];
/// The NIC models of a VM description, each with the corresponding setting.
pub(crate) const MODELS: [(Model, NicModel); 4] = [
    (Model::Virtio, NicModel::Virtio),
    (Model::E1000, NicModel::E1000),
    (Model::E1000e, NicModel::E1000e),
    (Model::Vmxnet3, NicModel::Vmxnet3),
];
/// The network name that selects the shared network.
pub(crate) const SHARED_NETWORK: &str = "shared";
/// The network name that drops a NIC from the import.
const NO_NETWORK: &str = "none";
/// The key of the network map's entry for all NICs that no other entry names.
const ANY_NIC: &str = "";
/// Maximum number of nodes whose rejection is explained in an error.
const MAX_LISTED_NODES: usize = 8;
const MIB: u64 = 1 << 20;
const SECTOR_BYTES: u64 = 512;
/// Maximum length of a disk serial number on virtio and SATA.
const MAX_SERIAL_BYTES: usize = 20;
/// Maximum length of a derived name. It leaves room for a data disk's suffix, such as `-disk2`.
const MAX_DERIVED_NAME: usize = 54;

/// The VM that an import will create, and the report for the user.
pub(super) struct ImportPlan {
    pub(super) name: Name,
    pub(super) config: VmConfig,
    /// What the guest keeps from the source: its UUID, disk serial numbers and some MAC addresses.
    pub(super) identity: Identity,
    /// The source's VM generation ID, if the guest keeps it.
    pub(super) generation_id: Option<uuid::Uuid>,
    /// Whether the cluster allows boot indexes, disk limits and generation IDs.
    pub(super) has_disk_lists: bool,
    /// Whether the cluster allows a chipset, and options for the card of each NIC.
    pub(super) has_nic_devices: bool,
    pub(super) report: VmImport,
}

/// Converts arbitrary text into a valid name, such as `Windows Server 2022` into `windows-server-2022`.
pub(super) fn derived_name(text: &str) -> String {
    // A letter loses its accents, whether they are a part of its code point or follow it.
    let text = String::from_iter(text.nfkd().filter(|c| !is_combining_mark(*c)));
    let words: Vec<&str> = text
        .split(|c: char| !c.is_ascii_alphanumeric())
        .filter(|word| !word.is_empty())
        .collect();
    let mut name = words.join("-").to_ascii_lowercase();
    name.truncate(MAX_DERIVED_NAME);
    if !name.starts_with(|c: char| c.is_ascii_lowercase()) {
        name.insert_str(0, "vm-");
    }
    name.trim_end_matches('-').to_owned()
}

fn is_valid_serial(serial: &str) -> bool {
    let is_printable_ascii = serial.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    (1..=MAX_SERIAL_BYTES).contains(&serial.len()) && is_printable_ascii
}

impl ImportPlan {
    pub(super) async fn new(
        scope: &Scope<'_>,
        source: &Description,
        query: &VmImportQuery,
    ) -> Result<Self, ApiError> {
        let name = query.name.clone().unwrap_or_else(|| derived_name(&source.name));
        let mut plan = Self {
            name: name
                .parse()
                .map_err(|error| invalid(format!("invalid VM name: {error}")))?,
            // The VM has no image, because the upload fills its disks.
            config: VmCreate::new(name, String::new()).into(),
            identity: Identity::from_uuid(VmId::from_uuid(uuid::Uuid::now_v7())),
            generation_id: None,
            has_disk_lists: scope.allows(&DISK_LISTS).await?,
            has_nic_devices: scope.allows(&CHIPSETS_AND_NIC_DEVICES).await?,
            report: VmImport::default(),
        };
        plan.report.warnings.clone_from(&source.warnings);
        if query.name.is_none() && !plan.name.as_str().eq_ignore_ascii_case(&source.name) {
            plan.warn(format!(
                "the name `{:.80}` becomes `{}`; choose another with --name",
                source.name.escape_debug().to_string(),
                plan.name
            ));
        }
        plan.set_machine(source, query)?;
        plan.keep_chipset(source);
        plan.keep_vm_options(scope, &source.options).await?;
        plan.add_disks(source, query)?;
        let keeps_identity = if query.new_identity {
            false
        } else {
            plan.try_keep_identity(scope, source).await?
        };
        plan.keep_generation_id(&source.options, keeps_identity);
        plan.add_nics(scope, source, query, keeps_identity).await?;

        let report = &mut plan.report;
        let config = &plan.config;
        report.name = config.name.clone();
        report.settings = config.settings.clone();
        report.settings.deletion_protection = source.options.deletion_protection;
        report.labels = config.labels.clone();
        report.vcpus = config.vcpus;
        report.memory_bytes = config.memory_bytes;
        Ok(plan)
    }

    pub(super) fn warn(&mut self, warning: impl Into<String>) {
        self.report.warnings.push(warning.into());
    }

    fn set_machine(&mut self, source: &Description, query: &VmImportQuery) -> Result<(), ApiError> {
        let config = &mut self.config;
        let source_memory = source
            .memory_bytes
            .and_then(|bytes| bytes.checked_next_multiple_of(MIB));
        let memory = query.memory_bytes.or(source_memory);
        config.memory_bytes = memory.ok_or_else(|| {
            invalid("the source does not say how much memory the VM has").hint("give --memory")
        })?;
        config.vcpus = query.vcpus.or(source.vcpus).unwrap_or(1);
        config.pool.clone_from(&query.pool);
        // A local root disk is requested by giving no class.
        config.volume_class = query.volume_class.clone().filter(|class| class != "local");
        config.start = false;
        config.exact_disk_sizes = true;
        let settings = &mut config.settings;
        settings.firmware = source.uefi.then_some(Firmware::Uefi);
        settings.secure_boot = source.secure_boot.then_some(true);
        settings.tpm = source.tpm.then_some(true);
        settings.os = source.windows.then_some(GuestOs::Windows);
        let cdrom_drives = source.cdrom_drives.min(MAX_CDROM_DRIVES);
        settings.cdrom_drives = (cdrom_drives > 0).then_some(cdrom_drives);
        // With a new instance id, cloud-init would set the guest up again. Its drive could also take the
        // device name of one of the disks.
        settings.no_cloud_init = true;
        Ok(())
    }

    fn add_disks(&mut self, source: &Description, query: &VmImportQuery) -> Result<(), ApiError> {
        if source.disks.len() > MAX_DATA_DISKS + 1 {
            return Err(invalid(format!(
                "the VM has {} disks, and at most {} can be imported at once",
                source.disks.len(),
                MAX_DATA_DISKS + 1
            ))
            .hint("leave some out with --skip-disk, and add them with `hearth volume upload`"));
        }
        for (index, disk) in source.disks.iter().enumerate() {
            let source_bus = BUSES
                .iter()
                .find(|(bus, _)| *bus == disk.bus)
                .map(|(_, setting)| *setting);
            let mut bus = query.disk_bus.or(source_bus);
            let serial = self.keep_serial(disk);
            let size_bytes = disk
                .size_bytes
                .next_multiple_of(SECTOR_BYTES)
                .max(MIN_VOLUME_BYTES);
            if size_bytes != disk.size_bytes {
                self.warn(format!(
                    "disk {} grows from {} to {size_bytes} bytes",
                    disk.name, disk.size_bytes
                ));
            }
            let options = self.keep_disk_options(disk);
            self.config.disks.push(options);

            let mut imported_disk = ImportedDisk::default();
            imported_disk.source = disk.name.clone();
            imported_disk.size_bytes = size_bytes;
            imported_disk.boot_index = options.boot_index;
            imported_disk.max_iops = options.max_iops;
            imported_disk.max_bytes_per_second = options.max_bytes_per_second;
            let is_root_disk = index == 0;
            if is_root_disk {
                if source.uefi && disk.bus == Bus::Pvscsi && query.disk_bus.is_none() {
                    self.warn(format!(
                        "disk {} moves from pvscsi to sata, because most builds of OVMF cannot boot from it",
                        disk.name
                    ));
                    bus = Some(DiskBus::Sata);
                }
                self.config.disk_bytes = size_bytes;
                self.config.settings.disk_bus = bus;
                self.identity.root_serial = serial;
            } else {
                let volume_name = data_disk_name(self.name.as_str(), index - 1);
                self.add_data_disk(&volume_name, size_bytes, bus, serial);
                imported_disk.volume = Some(volume_name);
            }
            self.report.disks.push(imported_disk);
        }
        Ok(())
    }

    /// Returns the disk's serial number. An invalid one is dropped with a warning.
    fn keep_serial(&mut self, disk: &Disk) -> Option<String> {
        let serial = disk.serial.as_ref()?;
        if !is_valid_serial(serial) {
            self.warn(format!(
                "not kept: the serial number of disk {}, \
                 which is not 1 to {MAX_SERIAL_BYTES} ASCII characters",
                disk.name
            ));
            return None;
        }
        Some(serial.clone())
    }

    /// Adds an empty data disk, which the upload fills later.
    fn add_data_disk(
        &mut self,
        volume_name: &str,
        size_bytes: u64,
        bus: Option<DiskBus>,
        serial: Option<String>,
    ) {
        let image = None;
        let data_disks = self.config.data_disks.get_or_insert_default();
        data_disks.push(DataDisk::new(image, size_bytes));
        if let Some(bus) = bus {
            self.config.settings.volume_buses.push(bus);
        }
        // An invalid volume name is reported later, by the VM's creation.
        if let Ok(name) = volume_name.parse()
            && let Some(serial) = serial
        {
            self.identity.serials.insert(name, serial);
        }
    }

    /// Keeps the source's UUID, if it has one, and returns `true`. Returns `false` if another VM in the
    /// cluster has that UUID. The new VM must then not keep the source's MAC addresses either.
    async fn try_keep_identity(&mut self, scope: &Scope<'_>, source: &Description) -> Result<bool, ApiError> {
        let Some(text) = &source.uuid else { return Ok(true) };
        let uuid = VmId::from_uuid(
            text.parse()
                .map_err(|_| invalid(format!("`{text:.40}` is not a UUID")))?,
        );
        if is_in_use(scope.store, uuid).await? {
            self.warn("not kept: the UUID and the MAC addresses, because a VM of this cluster has that UUID");
            return Ok(false);
        }
        self.identity.uuid = uuid;
        self.report.uuid = Some(uuid.to_string());
        Ok(true)
    }

    async fn add_nics(
        &mut self,
        scope: &Scope<'_>,
        source: &Description,
        query: &VmImportQuery,
        keeps_identity: bool,
    ) -> Result<(), ApiError> {
        let map = network_map(query.networks.as_deref().unwrap_or_default(), &source.nics)?;
        // A VM can have a MAC address of its own choice only on a node with routed networking. Such a node
        // reports `nics::FEATURE`.
        let has_routed_node = scope
            .store
            .nodes()
            .await?
            .iter()
            .any(|node| node.info.value.features.contains(nics::FEATURE));
        self.config.settings.nic_model = query.nic_model;
        for nic in &source.nics {
            // The most specific entry wins: the NIC's name, then its network, then the default.
            let requested_network = map
                .get(nic.name.as_str())
                .or(map.get(nic.network.as_str()))
                .or(map.get(ANY_NIC))
                .copied();
            if requested_network == Some(NO_NETWORK) {
                self.warn(format!("not kept: NIC {}, as requested", nic.name));
                continue;
            }
            let mut request = NicCreate::default();
            let index = self.config.nics.len() as u8;
            request.index = Some(index);
            let is_only_nic = source.nics.len() == 1;
            request.network = self
                .choose_network(scope, nic, requested_network, is_only_nic)
                .await?;

            let mac = if keeps_identity {
                self.keep_mac(nic, index, has_routed_node, &mut request)
            } else {
                None
            };
            self.keep_nic_options(nic, has_routed_node, &mut request);
            let keeps_model = query.nic_model.is_none();
            let device = self.keep_nic_device(source, nic, index, keeps_model);

            let mut imported_nic = ImportedNic::default();
            imported_nic.source = nic.name.clone();
            imported_nic.source_network = nic.network.clone();
            imported_nic.network = request.network.clone();
            imported_nic.pci_address = device.pci_address;
            imported_nic.mac = mac.map(|mac| mac.to_string());
            self.report.nics.push(imported_nic);
            self.config.nics.push(request);
        }
        if self.config.nics.is_empty() {
            self.warn("the VM gets a NIC in the shared network, because every VM has one");
        }
        Ok(())
    }

    /// Passes the source NIC's MAC address on to the new NIC at `index`, either in `request` or in the VM's
    /// identity. Returns the address, or `None` if the source has none or it cannot be kept.
    fn keep_mac(
        &mut self,
        nic: &Nic,
        index: u8,
        has_routed_node: bool,
        request: &mut NicCreate,
    ) -> Option<MacAddress> {
        let text = nic.mac.as_ref()?;
        let mac = match text.parse::<MacAddress>() {
            Ok(mac) if has_routed_node => mac,
            _ => {
                self.warn(format!(
                    "not kept: the MAC address {text:.20}, which needs to be unicast and needs \
                     routed networking"
                ));
                return None;
            }
        };
        if mac.is_reserved() {
            // Hearth reserves a range for the addresses that it generates, and refuses a request for one of
            // them. The VM can still inherit such an address through its identity.
            let network = request.network.as_ref().and_then(|name| name.parse().ok());
            self.identity.nics.push(SavedNic {
                index,
                network,
                address: None,
                mac,
                static_ipv4: false,
                static_ipv6: None,
            });
        } else {
            request.mac = Some(mac.to_string());
        }
        Some(mac)
    }

    /// Chooses a NIC's network; `None` is the shared network. The candidates are, in this order:
    ///
    /// 1. the network that the user requested;
    /// 2. the project's network that is named like the source's;
    /// 3. the shared network, if this is the VM's only NIC.
    async fn choose_network(
        &mut self,
        scope: &Scope<'_>,
        nic: &Nic,
        requested_network: Option<&str>,
        is_only_nic: bool,
    ) -> Result<Option<String>, ApiError> {
        let name = requested_network.map_or_else(|| derived_name(&nic.network), str::to_owned);
        let not_found = match lookup::network(scope, Some(&name)).await {
            Ok(_) => return Ok(Some(name)),
            Err(error) if error.kind == ErrorKind::NotFound => error,
            Err(error) => return Err(error),
        };

        // The project has no network of this name.
        if name == SHARED_NETWORK {
            return Ok(None);
        }
        if requested_network.is_some() {
            return Err(not_found);
        }
        if is_only_nic {
            self.warn(format!(
                "NIC {} moves from `{}` to the shared network; choose another with --network",
                nic.name, nic.network
            ));
            return Ok(None);
        }
        Err(invalid(format!(
            "NIC {} was in `{}`, and the project has no network `{name}`",
            nic.name, nic.network
        ))
        .hint(format!(
            "map it with --network {}=NETWORK, where `shared` and `none` are networks too",
            nic.name
        )))
    }

    /// Checks, for a dry run, that the VM's name is free and that it fits the quota and a node.
    pub(super) async fn check(&self, app: &App, ctx: &OpContext, scope: &Scope<'_>) -> Result<(), ApiError> {
        if let Some(existing) = scope.store.vm_by_name(scope.project.id, &self.name).await? {
            return Err(vm_name_taken(
                &self.name,
                &scope.project.name,
                existing.record.value.id,
            ));
        }
        let explanation = Box::pin(explain::creation(
            app,
            ctx,
            scope.project.name.as_str(),
            &self.config,
        ))
        .await?;
        if explanation.placeable {
            return Ok(());
        }
        let node_rejections = explanation
            .nodes
            .iter()
            .take(MAX_LISTED_NODES)
            .map(|node| format!("{}: {}", node.node, node.reasons.join(", ")));
        let reason = match explanation.quota {
            Some(quota_error) => quota_error,
            None => format!(
                "no node can take the VM: {}",
                Vec::from_iter(node_rejections).join("; ")
            ),
        };
        Err(ApiError::new(ErrorKind::ResourceExhausted, reason)
            .hint("make room, or ask for less with --cpus and --memory"))
    }

    /// Returns the report for the created VM. A NIC got a new MAC address if the source's address was taken.
    /// In that case the report drops the source's address and gains a warning.
    pub(super) fn final_report(&self, vm: &VmRecord) -> VmImport {
        let mut report = self.report.clone();
        for (nic, port) in report.nics.iter_mut().zip(vm.ports()) {
            if let Some(mac) = &nic.mac
                && *mac != port.mac().to_string()
            {
                report.warnings.push(format!(
                    "not kept: the MAC address {mac}, which is not free in that network"
                ));
                nic.mac = None;
            }
        }
        report
    }
}

/// Parses a list of `SOURCE=TARGET` entries into a map from source NIC or network to target network. An entry
/// without a source is the default, and has the key [`ANY_NIC`].
fn network_map<'a>(text: &'a str, nics: &[Nic]) -> Result<BTreeMap<&'a str, &'a str>, ApiError> {
    let mut map = BTreeMap::new();
    for entry in text.split(',').filter(|entry| !entry.trim().is_empty()) {
        let (source, target) = match entry.rsplit_once('=') {
            Some((source, target)) => (source.trim(), target),
            None => (ANY_NIC, entry),
        };
        if source != ANY_NIC && !nics.iter().any(|nic| nic.name == source || nic.network == source) {
            let source_nics = Vec::from_iter(
                nics.iter()
                    .map(|nic| format!("{} in `{}`", nic.name, nic.network)),
            );
            return Err(invalid(format!("the VM has no NIC or network `{source}`"))
                .hint(format!("its NICs are: {}", source_nics.join(", "))));
        }
        if map.insert(source, target.trim()).is_some() {
            return Err(
                invalid(format!("`{entry}` maps the same NICs as an earlier entry"))
                    .hint("write each entry as SOURCE=TARGET"),
            );
        }
    }
    Ok(map)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_derived_name_keeps_the_letters_of_any_spelling() {
        for (source, expected) in [
            ("Windows Server 2022", "windows-server-2022"),
            ("B\u{fc}ro-Caf\u{e9}", "buro-cafe"),
            ("Bu\u{308}ro-Cafe\u{301}", "buro-cafe"),
            ("\u{ff57}eb\u{a0}1", "web-1"),
            ("100", "vm-100"),
        ] {
            assert_eq!(derived_name(source), expected);
        }
    }
}
