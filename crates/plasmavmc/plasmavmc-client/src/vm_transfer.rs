//! Importing and exporting whole VMs.

use std::io;

use bytes::Bytes;
use hearth_types::Name;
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
    /// Name of the new VM. Default: that of the source.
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

/// What an import has created, or would create.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct VmImport {
    /// Name of the VM.
    pub name: String,
    /// Virtual CPUs.
    pub vcpus: u32,
    /// Memory in bytes.
    pub memory_bytes: u64,
    /// The SMBIOS UUID, if that of the source is kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uuid: Option<String>,
    /// Firmware, buses and models.
    pub settings: VmSettings,
    /// Its disks, the root disk first.
    pub disks: Vec<ImportedDisk>,
    /// Its NICs.
    pub nics: Vec<ImportedNic>,
    /// What is not kept, or differs from the source.
    pub warnings: Vec<String>,
}

/// A disk of an imported VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ImportedDisk {
    /// Its name in the source, such as `scsi0`.
    pub source: String,
    /// Name of its volume; omitted for the root disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<String>,
    /// Size in bytes.
    pub size_bytes: u64,
}

/// A NIC of an imported VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ImportedNic {
    /// Its name in the source, such as `net0`.
    pub source: String,
    /// Its network in the source.
    pub source_network: String,
    /// Its network; omitted for the shared one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// Its MAC address, if that of the source is kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<String>,
}

/// A VM stream that is being received.
#[derive(Debug)]
pub struct VmExport<'a> {
    client: &'a PlasmaClient,
    response: reqwest::Response,
    decoder: Decoder,
}

impl VmExport<'_> {
    /// The next extent and its offset. They can be trusted once this has returned `None`.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn next(&mut self) -> Result<Option<(u64, Bytes)>, ClientError> {
        let invalid = |error| {
            self.client.transport(format!(
                "the export failed on the node or on the way ({error}); see `hearth op list`"
            ))
        };
        loop {
            if let Some(extent) = self.decoder.extent().map_err(invalid)? {
                return Ok(Some(extent));
            }
            match self.response.chunk().await {
                Ok(Some(bytes)) => self.decoder.push(&bytes),
                _ => return self.decoder.finish().map(|_| None).map_err(invalid),
            }
        }
    }
}

impl PlasmaClient {
    /// Creates a stopped VM from an OVA, a VMA or a VM stream. The call has no timeout.
    ///
    /// # Errors
    /// [`ClientError`].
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
        self.change("importing a VM", request).await
    }

    /// Opens the description and the disks of a VM, as they are at this moment. The call has no timeout.
    ///
    /// # Errors
    /// [`ClientError`].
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
