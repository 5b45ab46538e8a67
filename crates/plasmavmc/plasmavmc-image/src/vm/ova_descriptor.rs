//! Generates the OVF descriptor of an exported VM.
//!
//! The descriptor lists only devices that VMware and VirtualBox support. Attributes in the `hearth:`
//! namespace record the VM's real devices.

use std::collections::BTreeSet;

use plasmavmc_core::pci::Chipset;

use super::{Bus, Description, Model, resource_type};

const CIM_SCHEMA_PREFIX: &str = "http://schemas.dmtf.org/wbem/wscim/1/cim-schema/2/CIM";
const VMDK_FORMAT_URI: &str = "http://www.vmware.com/interfaces/specifications/vmdk.html#streamOptimized";
/// The SCSI id of the controller itself, which no disk may use.
const SCSI_INITIATOR: usize = 7;
const NO_ATTRIBUTES: &str = "";

/// Returns the name of the OVA member at `index`. The disks come first, then the UEFI variables.
pub(super) fn file_name(vm: &Description, index: usize) -> String {
    if index < vm.disks.len() {
        format!("{}-disk{}.vmdk", vm.name, index + 1)
    } else {
        format!("{}-efivars.fd", vm.name)
    }
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('"', "&quot;")
}

/// Formats a `hearth:` attribute with a leading space, or returns an empty string if there is no value.
fn hearth_attribute(name: &str, value: Option<impl ToString>) -> String {
    value
        .map(|value| format!(r#" hearth:{name}="{}""#, escape(&value.to_string())))
        .unwrap_or_default()
}

fn join_elements(elements: impl IntoIterator<Item = String>) -> String {
    Vec::from_iter(elements).join("\n    ")
}

/// Returns the descriptor's XML. `sizes` holds the size of each member file, in the order of [`file_name`].
pub(super) fn descriptor(vm: &Description, sizes: &[u64]) -> String {
    let mut files = Vec::new();
    for (index, size) in sizes.iter().enumerate() {
        let href = escape(&file_name(vm, index));
        files.push(format!(
            r#"<File ovf:id="file{index}" ovf:href="{href}" ovf:size="{size}"/>"#
        ));
    }
    let mut disks = Vec::new();
    for (index, disk) in vm.disks.iter().enumerate() {
        let capacity = disk.size_bytes;
        disks.push(format!(
    r#"<Disk ovf:diskId="disk{index}" ovf:fileRef="file{index}" ovf:capacity="{capacity}" ovf:format="{VMDK_FORMAT_URI}"/>"#
));
    }
    // Several NICs may share a network, which is listed only once.
    let mut networks = BTreeSet::new();
    for nic in &vm.nics {
        networks.insert(format!(r#"<Network ovf:name="{}"/>"#, escape(&nic.network)));
    }
    let files = join_elements(files);
    let disks = join_elements(disks);
    let networks = join_elements(networks);

    let variables_file = if vm.uefi_variables_bytes > 0 {
        Some(file_name(vm, vm.disks.len()))
    } else {
        None
    };
    let system_attributes = hearth_attribute("uuid", vm.uuid.as_deref())
        + &hearth_attribute("chipset", vm.options.chipset.map(Chipset::name))
        + &hearth_attribute("uefiVariables", variables_file.as_deref());
    // The ID is CIM's (1 is "Other", 101 is "Linux 64-Bit"), and the name is VMware's.
    let (os_id, os) = if vm.windows {
        (1, "windows9_64Guest")
    } else {
        (101, "otherLinux64Guest")
    };
    let name = escape(&vm.name);
    let items = hardware_items(vm).elements.concat();
    let secure_boot = vm.secure_boot;
    let firmware = if vm.uefi { "efi" } else { "bios" };
    format!(
        r#"<?xml version="1.0" encoding="UTF-8"?>
<Envelope xmlns="http://schemas.dmtf.org/ovf/envelope/1" xmlns:ovf="http://schemas.dmtf.org/ovf/envelope/1"
    xmlns:rasd="{CIM_SCHEMA_PREFIX}_ResourceAllocationSettingData" xmlns:vssd="{CIM_SCHEMA_PREFIX}_VirtualSystemSettingData"
    xmlns:vmw="http://www.vmware.com/schema/ovf" xmlns:hearth="urn:hearth:ovf:1">
  <References>
    {files}
  </References>
  <DiskSection>
    <Info>Virtual disks</Info>
    {disks}
  </DiskSection>
  <NetworkSection>
    <Info>Networks</Info>
    {networks}
  </NetworkSection>
  <VirtualSystem ovf:id="{name}"{system_attributes}>
    <Info>A virtual machine</Info>
    <Name>{name}</Name>
    <OperatingSystemSection ovf:id="{os_id}" vmw:osType="{os}">
      <Info>The guest operating system</Info>
    </OperatingSystemSection>
    <VirtualHardwareSection>
      <Info>Virtual hardware</Info>
      <System>
        <vssd:ElementName>Virtual Hardware Family</vssd:ElementName>
        <vssd:InstanceID>0</vssd:InstanceID>
        <vssd:VirtualSystemIdentifier>{name}</vssd:VirtualSystemIdentifier>
        <vssd:VirtualSystemType>vmx-14</vssd:VirtualSystemType>
      </System>
{items}      <vmw:Config ovf:required="false" vmw:key="firmware" vmw:value="{firmware}"/>
      <vmw:Config ovf:required="false" vmw:key="bootOptions.efiSecureBootEnabled" vmw:value="{secure_boot}"/>
    </VirtualHardwareSection>
  </VirtualSystem>
</Envelope>
"#
    )
}

/// The `<Item>` elements of the virtual hardware section.
struct HardwareItems {
    elements: Vec<String>,
}

impl HardwareItems {
    /// Appends an item and returns its instance id. `attributes` are XML attributes of the `<Item>`, each
    /// with a leading space. `fields` become its child elements.
    fn add(&mut self, name: &str, resource_type: &str, attributes: &str, fields: &[(&str, &str)]) -> String {
        let id = (self.elements.len() + 1).to_string();
        let mut all_fields = vec![
            ("ElementName", name),
            ("InstanceID", id.as_str()),
            ("ResourceType", resource_type),
        ];
        all_fields.extend_from_slice(fields);
        // The schema requires alphabetical order.
        all_fields.sort_unstable();
        let lines: String = all_fields
            .iter()
            .map(|(field, value)| format!("        <rasd:{field}>{}</rasd:{field}>\n", escape(value)))
            .collect();
        self.elements
            .push(format!("      <Item{attributes}>\n{lines}      </Item>\n"));
        id
    }
}

fn hardware_items(vm: &Description) -> HardwareItems {
    let mut items = HardwareItems { elements: Vec::new() };
    items.add(
        "CPUs",
        resource_type::PROCESSOR,
        NO_ATTRIBUTES,
        &[("VirtualQuantity", &vm.vcpus.unwrap_or(1).to_string())],
    );
    let mib = (vm.memory_bytes.unwrap_or(0) >> 20).to_string();
    items.add(
        "Memory",
        resource_type::MEMORY,
        NO_ATTRIBUTES,
        &[("AllocationUnits", "byte * 2^20"), ("VirtualQuantity", &mib)],
    );

    // All disks share one controller, which preserves their order. It is chosen for the boot disk's bus.
    // Windows gets SATA in place of the LSI Logic controller, for which it has no driver.
    let (kind, subtype) = match vm.disks.first().map(|disk| disk.bus) {
        Some(Bus::Pvscsi) => (resource_type::SCSI_CONTROLLER, "VirtualSCSI"),
        Some(Bus::Virtio | Bus::Scsi) if !vm.windows => (resource_type::SCSI_CONTROLLER, "lsilogic"),
        _ => (resource_type::OTHER_STORAGE, "vmware.sata.ahci"),
    };
    let controller = items.add(
        "Disk controller",
        kind,
        NO_ATTRIBUTES,
        &[("Address", "0"), ("ResourceSubType", subtype)],
    );
    for (index, disk) in vm.disks.iter().enumerate() {
        let attributes = hearth_attribute("bus", Some(disk.bus.name()))
            + &hearth_attribute("serial", disk.serial.as_deref())
            + &hearth_attribute("bootIndex", disk.options.boot_index)
            + &hearth_attribute("maxIops", disk.options.max_iops)
            + &hearth_attribute("maxBytesPerSecond", disk.options.max_bytes_per_second);
        let unit = if index < SCSI_INITIATOR { index } else { index + 1 };
        let resource = format!("ovf:/disk/disk{index}");
        items.add(
            &disk.name,
            resource_type::DISK_DRIVE,
            &attributes,
            &[
                ("AddressOnParent", &unit.to_string()),
                ("HostResource", &resource),
                ("Parent", &controller),
            ],
        );
    }

    for nic in &vm.nics {
        let subtype = match nic.model {
            Model::Virtio | Model::E1000 => "E1000",
            Model::E1000e => "E1000E",
            Model::Vmxnet3 => "VmxNet3",
        };
        let mut fields = vec![
            ("AutomaticAllocation", "true"),
            ("Connection", &nic.network),
            ("ResourceSubType", subtype),
        ];
        if let Some(mac) = &nic.mac {
            fields.push(("Address", mac));
        }
        // A virtio NIC is listed as an E1000, so an attribute records its real model.
        let real_model = if nic.model == Model::Virtio {
            Some("virtio")
        } else {
            None
        };
        let attributes = hearth_attribute("model", real_model)
            + &hearth_attribute("pciAddress", nic.options.pci_address)
            + &hearth_attribute("bootIndex", nic.options.boot_index)
            + &hearth_attribute("mtu", nic.options.mtu)
            + &hearth_attribute("ingressBitsPerSecond", nic.options.ingress_bits_per_second)
            + &hearth_attribute("egressBitsPerSecond", nic.options.egress_bits_per_second);
        items.add(&nic.name, resource_type::ETHERNET, &attributes, &fields);
    }
    if vm.tpm {
        items.add(
            "TPM",
            resource_type::OTHER,
            r#" ovf:required="false""#,
            &[("ResourceSubType", "vmware.vtpm")],
        );
    }
    items
}
