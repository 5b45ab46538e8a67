//! REST types and client calls for importing and exporting whole VMs.
//!
//! A *VM stream* is the format in which a whole VM travels between the CLI and a server.

use std::io;

use bytes::Bytes;
use hearth_types::{Labels, Name};
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::hardware::{DiskBus, NicModel};
use crate::settings::VmSettings;
use crate::sparse::Decoder;
use crate::{ClientError, PlasmaClient};

/// The parameters of an import.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct VmImportQuery {
    /// Name of the new VM. Default: the source VM's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[param(nullable = false)]
    pub name: Option<String>,
    /// Comma-separated entries `SOURCE=TARGET`, or `TARGET` for all other NICs. `SOURCE` is a NIC or network of the source;
    /// `TARGET` is a network, `shared`, or `none` to drop the NIC.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[param(nullable = false)]
    pub networks: Option<String>,
    /// Storage class of all disks: `local` (default), `shared` or `rbd`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[param(nullable = false)]
    pub volume_class: Option<String>,
    /// Storage pool of local disks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// Replaces the number of vCPUs.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[param(nullable = false)]
    pub vcpus: Option<u32>,
    /// Replaces the memory size.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[param(nullable = false)]
    pub memory_bytes: Option<u64>,
    /// Replaces the bus of all disks.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[param(nullable = false, inline)]
    pub disk_bus: Option<DiskBus>,
    /// Replaces the model of all NICs.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[param(nullable = false, inline)]
    pub nic_model: Option<NicModel>,
    /// Generate a new UUID and new MAC addresses.
    pub new_identity: bool,
    /// Only report what would be created.
    pub dry_run: bool,
    /// The body is a VM stream in Hearth's sparse encoding, as the CLI sends it.
    pub sparse: bool,
    /// Begin a warm import: create the VM with empty disks, or return the one that an earlier request has
    /// created. Only the description is read from the VM stream.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub warm: bool,
}

/// The parameters of an export.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default)]
#[non_exhaustive]
pub struct VmExportQuery {
    /// Respond with a VM stream in Hearth's sparse encoding, which needs no space on the server.
    pub sparse: bool,
}

/// The VM that an import created, or would create in a dry run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct VmImport {
    /// Name of the VM.
    pub name: String,
    /// Virtual CPUs.
    pub vcpus: u32,
    /// Memory in bytes.
    pub memory_bytes: u64,
    /// The SMBIOS UUID, if the source's UUID is preserved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uuid: Option<String>,
    /// Firmware, buses and models.
    pub settings: VmSettings,
    /// The labels, which are the source's tags.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub labels: Labels,
    /// The disks, with the root disk first.
    pub disks: Vec<ImportedDisk>,
    /// The NICs.
    pub nics: Vec<ImportedNic>,
    /// Properties of the source that are dropped or changed.
    pub warnings: Vec<String>,
}

/// A disk of an imported VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ImportedDisk {
    /// Name of the disk in the source, such as `scsi0`.
    pub source: String,
    /// Name of the new volume; omitted for the root disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<String>,
    /// Size in bytes.
    pub size_bytes: u64,
    /// The disk's place in the boot order.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot_index: Option<u8>,
    /// Limit on the guest's reads and writes per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_iops: Option<u32>,
    /// Limit on the bytes that the guest reads and writes per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_bytes_per_second: Option<u64>,
}

/// A NIC of an imported VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ImportedNic {
    /// Name of the NIC in the source, such as `net0`.
    pub source: String,
    /// The NIC's network in the source.
    pub source_network: String,
    /// The NIC's new network; omitted for the shared network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// The PCI address, if the source's address is preserved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pci_address: Option<String>,
    /// The MAC address, if the source's address is preserved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<String>,
}

/// An export that is being downloaded as a sparse VM stream.
#[derive(Debug)]
pub struct VmExport<'a> {
    client: &'a PlasmaClient,
    response: reqwest::Response,
    decoder: Decoder,
}

impl VmExport<'_> {
    /// Returns the offset and data of the next extent. The checksum is at the end of the stream, so extents
    /// are unverified until this method returns `Ok(None)`.
    pub async fn next(&mut self) -> Result<Option<(u64, Bytes)>, ClientError> {
        let stream_error = |error| {
            self.client.transport_error(format!(
                "the export failed on the node or on the way ({error}); see `hearth op list`"
            ))
        };
        loop {
            if let Some(extent) = self.decoder.extent().map_err(stream_error)? {
                return Ok(Some(extent));
            }
            let Ok(Some(bytes)) = self.response.chunk().await else {
                // The response has ended or the connection broke. Either way, the decoder knows whether the
                // stream is complete.
                self.decoder.finish().map_err(stream_error)?;
                return Ok(None);
            };
            self.decoder.push(&bytes);
        }
    }
}

impl PlasmaClient {
    /// Creates a stopped VM from an OVA, a VMA or a VM stream. The call has no timeout.
    pub async fn import_vm(
        &self,
        project: &Name,
        query: &VmImportQuery,
        body: futures::stream::BoxStream<'static, io::Result<Bytes>>,
    ) -> Result<VmImport, ClientError> {
        let request = self
            .rest
            .streaming_request(Method::POST, &format!("/v1/projects/{project}/vm-imports"))
            .query(query)
            .header("content-type", "application/octet-stream")
            .body(reqwest::Body::wrap_stream(body));
        self.mutate("importing a VM", request).await
    }

    /// Starts a point-in-time export of a VM's description and disks. The call has no timeout.
    pub async fn export_vm(&self, project: &Name, vm: &Name) -> Result<VmExport<'_>, ClientError> {
        let request = self
            .rest
            .streaming_request(Method::GET, &format!("/v1/projects/{project}/vms/{vm}/export"));
        Ok(VmExport {
            client: self,
            response: self.send(request.query(&VmExportQuery { sparse: true })).await?,
            decoder: Decoder::default(),
        })
    }
}
