//! Exports a VM with all its disks at one point in time, as an OVA or as a sparse VM stream.
//!
//! The stream holds a description of the VM, followed by its disks and firmware state without their holes.
//!
//! The VM's node exports *items*: disks, and state files such as those of the firmware. Each item that is
//! included fills one *part* of the stream.

use std::io::{self, Seek};

use axum::body::Body;
use bytes::Bytes;
use futures::StreamExt;
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::hardware::{DiskBus, GuestOs, NicModel};
use plasmavmc_client::settings::VmSettings;
use plasmavmc_client::sparse::Encoder;
use plasmavmc_core::pci::Chipset;
use plasmavmc_hub::images::{StagedUpload, run_blocking};
use plasmavmc_hub::transfer::{Export, ExportOptions, Extent, Item};
use plasmavmc_image::vm::{Bus, Description, Disk, DiskOptions, Model, Nic, NicOptions, OvaWriter};
use plasmavmc_store::jobs::{Task, TransferKind};
use plasmavmc_store::records::{Port, VmRecord};
use tokio_util::io::ReaderStream;

use super::import::plan::{BUSES, MODELS, SHARED_NETWORK};
use super::import::uefi_variables;
use crate::App;
use crate::change::admission::check_transferable;
use crate::image::import::import_error;
use crate::jobs::{Job, Transfer, new_job};
use crate::lookup::find_vm;
use crate::volume::contents::download::{BodyWriter, stream_response};

/// A finished OVA in a temporary file.
struct OvaFile {
    /// Dropping this deletes the temporary files.
    directory: StagedUpload,
    /// Positioned at its start.
    file: std::fs::File,
    length: u64,
}

/// An open export of a VM's disks, with the VM's description.
struct VmExport {
    job: Job,
    export: Export,
    description: Description,
    /// For each item of the export, its offset in the stream, or `None` if it is left out.
    item_offsets: Vec<Option<u64>>,
}

/// Exports the VM as a stream if `sparse`, and otherwise as an OVA. Returns the content length, which is
/// known only for an OVA, and the response body.
///
/// An OVA starts with the compressed sizes of its disks, so it is written to a temporary file on this server
/// first.
#[hearth_service::boxed]
pub async fn export(
    app: &App,
    ctx: &OpContext,
    project: &str,
    name: &str,
    sparse: bool,
) -> Result<(Option<u64>, Body), ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.vm.backup", project)?;
    let vm = find_vm(&scope, name).await?.record.value;
    let mut job = new_job(
        &scope.project,
        ctx.actor().name(),
        Task::Transfer(TransferKind::ExportVm),
    );
    job.vm = Some(vm.id);
    let transfer = Transfer::begin(app, job, &vm.name).await?;
    let vm_export = transfer.run(Box::pin(VmExport::open(&transfer.job, ctx))).await?;

    if sparse {
        let size_bytes = vm_export
            .description
            .disks
            .iter()
            .map(|disk| disk.size_bytes)
            .sum();
        let body = stream_response(app, transfer, size_bytes, |out| {
            Box::pin(vm_export.send_stream(out))
        });
        return Ok((None, body));
    }

    let OvaFile {
        directory,
        file,
        length,
    } = transfer.run(Box::pin(vm_export.write_ova())).await?;
    let body = stream_response(app, transfer, length, |out| {
        Box::pin(send_file(directory, file, out))
    });
    Ok((Some(length), body))
}

/// Sends the finished OVA. Dropping `_directory` at the end deletes the temporary files.
async fn send_file(
    _directory: StagedUpload,
    file: std::fs::File,
    mut out: BodyWriter,
) -> Result<BodyWriter, ApiError> {
    let mut chunks = ReaderStream::with_capacity(tokio::fs::File::from_std(file), 1 << 20);
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(|error| ApiError::internal("reading the OVA", error))?;
        out.write(chunk).await?;
    }
    Ok(out)
}

impl VmExport {
    async fn open(job: &Job, ctx: &OpContext) -> Result<Self, ApiError> {
        let view = job.vm().await?;
        let record = &view.record.value;
        super::container::check_not_container(record, "be exported")?;
        check_transferable(job.store(), record).await?;
        view.check_disks_present()?;
        // The permission to back up a VM covers only a boot volume that was created with the VM. The flag
        // `is_root_disk` marks every volume that was created with the VM, including its data disks.
        let has_other_volumes = record.volumes.iter().any(|volume| {
            let is_own_boot_volume = volume.boot && volume.is_root_disk;
            !is_own_boot_volume
        });
        if has_other_volumes {
            job.app
                .authorize_in_project(ctx, "vmc.volume.download", record.project.as_str())?;
        }

        let export = job.app.hub().export_vm(record, ExportOptions::default()).await?;
        let description = describe(record, &export);

        let mut parts = description.parts().into_iter();
        let mut item_offsets = Vec::new();
        for info in &export.items {
            // All disks are included. Of the state files, only the UEFI variables are.
            let is_disk = !matches!(info.item, Item::State(_));
            if is_disk || is_uefi_variables(&info.item, &description) {
                item_offsets.push(parts.next().map(|part| part.start));
            } else {
                item_offsets.push(None);
            }
        }
        Ok(Self {
            job: job.clone(),
            export,
            description,
            item_offsets,
        })
    }

    /// Returns the next chunk of data and its offset in the stream. Holes are skipped.
    async fn next(&mut self) -> Result<Option<(u64, Bytes)>, ApiError> {
        while let Some((item_index, offset_in_item, extent)) = self.export.next().await? {
            let Some(item_start) = self.item_offsets.get(item_index).copied().flatten() else {
                // The item is left out.
                continue;
            };
            if let Extent::Data(data) = extent {
                let stream_offset = item_start + offset_in_item;
                self.job
                    .progress("exporting", stream_offset, self.description.stream_bytes())
                    .await;
                return Ok(Some((stream_offset, data)));
            }
        }
        Ok(None)
    }

    async fn send_stream(mut self, mut out: BodyWriter) -> Result<BodyWriter, ApiError> {
        let mut encoder = Encoder::new(self.description.stream_bytes());
        out.write(encoder.extent(0, &self.description.header())).await?;
        while let Some((offset, data)) = self.next().await? {
            out.write(encoder.extent(offset, &data)).await?;
        }
        out.write(encoder.finish()).await?;
        Ok(out)
    }

    async fn write_ova(mut self) -> Result<OvaFile, ApiError> {
        let files = self.job.app.images().clone();
        let (directory, file) = files.begin_upload().map_err(|error| import_error(error.into()))?;
        let mut writer = OvaWriter::new(file, self.description.clone());
        while let Some((offset, data)) = self.next().await? {
            files.check_size(writer.file_bytes()).map_err(|error| {
                import_error(error).hint("use `hearth vm export`, which needs no space on the server")
            })?;
            // The writer moves to a blocking thread for each write, and comes back as the result.
            let write_task = run_blocking(move || {
                writer.write(offset, &data)?;
                Ok(writer)
            });
            writer = write_task.await.map_err(import_error)?;
        }
        let finish_task = run_blocking(move || {
            let mut file = writer.finish()?;
            let length = file.seek(io::SeekFrom::End(0))?;
            file.rewind()?;
            Ok(OvaFile {
                directory,
                file,
                length,
            })
        });
        finish_task.await.map_err(import_error)
    }
}

/// Whether `item` is the file of UEFI variables that the described VM uses.
fn is_uefi_variables(item: &Item, description: &Description) -> bool {
    description.uefi && *item == uefi_variables(description.secure_boot)
}

/// Translates a NIC's model for the description.
fn described_model(nic_model: NicModel) -> Model {
    MODELS
        .iter()
        .find(|(_, setting)| *setting == nic_model)
        .map_or(Model::Virtio, |(model, _)| *model)
}

/// Translates a VM's disk bus setting for its description.
fn described_bus(disk_bus: DiskBus) -> Bus {
    BUSES
        .iter()
        .find(|(_, setting)| *setting == disk_bus)
        .map_or(Bus::Virtio, |(bus, _)| *bus)
}

fn described_disk_options(record: &VmRecord, position: usize) -> DiskOptions {
    let options = record.options_of_disk(position);
    DiskOptions {
        boot_index: options.boot_index,
        max_iops: options.max_iops,
        max_bytes_per_second: options.max_bytes_per_second,
    }
}

fn described_nic_options(settings: &VmSettings, port: &Port) -> NicOptions {
    let device = settings.nic_device(port.index);
    NicOptions {
        mtu: port.options.mtu,
        ingress_bits_per_second: port.options.ingress_bits_per_second,
        egress_bits_per_second: port.options.egress_bits_per_second,
        pci_address: device.pci_address.and_then(|address| address.parse().ok()),
        boot_index: device.boot_index,
    }
}

/// Describes the VM's hardware and exported disks for the importing side.
fn describe(record: &VmRecord, export: &Export) -> Description {
    let settings = &record.settings;
    let nics = record.ports().into_iter().map(|port| Nic {
        name: format!("nic{}", port.index + 1),
        model: described_model(settings.model_of_nic(port.index)),
        options: described_nic_options(settings, &port),
        mac: Some(port.mac().to_string()),
        network: port
            .network
            .map_or_else(|| SHARED_NETWORK.to_owned(), |network| network.name.to_string()),
    });
    let mut description = Description {
        name: record.name.to_string(),
        vcpus: Some(record.resources.vcpus),
        memory_bytes: Some(record.resources.memory_bytes),
        uefi: settings.has_uefi(),
        secure_boot: settings.has_secure_boot(),
        tpm: settings.tpm == Some(true),
        windows: settings.os == Some(GuestOs::Windows),
        uuid: Some(record.guest_uuid().to_string()),
        nics: nics.collect(),
        ..Description::default()
    };

    // Released clients refuse a description with options, so the default is left out.
    description.options.chipset = settings.is_i440fx().then_some(Chipset::I440fx);

    let mut volume_position = 0;
    for info in &export.items {
        let (position, serial) = match &info.item {
            Item::Root => (0, record.identity().root_serial),
            Item::Volume(id) => {
                volume_position += 1;
                let volume = record.volumes.iter().find(|volume| volume.id == *id);
                (volume_position, volume.map(|volume| volume.guest_serial()))
            }
            Item::State(_) => {
                if is_uefi_variables(&info.item, &description) {
                    description.uefi_variables_bytes = info.size_bytes;
                }
                continue;
            }
        };
        description.disks.push(Disk {
            name: format!("disk{}", description.disks.len() + 1),
            bus: described_bus(settings.bus_of_disk(position)),
            serial,
            size_bytes: info.size_bytes,
            options: described_disk_options(record, position),
        });
    }

    if description.tpm {
        let warning = "the contents of the TPM are not exported; an encrypted disk needs its recovery key";
        description.warnings.push(warning.to_owned());
    }
    // `frozen` tells whether the guest agent had frozen the file systems for the export.
    if export.running && !export.frozen {
        let warning = "the VM was running without a guest agent, so its disks are as after a power cut";
        description.warnings.push(warning.to_owned());
    }
    description
}
