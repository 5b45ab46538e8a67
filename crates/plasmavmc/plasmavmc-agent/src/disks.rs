//! Prepares the disks of a VM: root overlays over cached images, and volumes.

use std::path::PathBuf;
use std::time::Duration;

use plasmavmc_client::agent::{ImageRef, VmSpec, Volume};
use plasmavmc_hypervisor::kvm::layers::LayeredDisk;
use plasmavmc_hypervisor::kvm::{layers, volume_file};
use plasmavmc_hypervisor::space::RESERVE_BYTES;
use plasmavmc_hypervisor::{DiskId, DiskSpec, ImageFormat, MachineId};
use tokio::sync::{mpsc, oneshot};

use crate::command::Command;
use crate::error::VmError;
use crate::node::Node;
use crate::trash;
use crate::volumes::ReadyVolume;

/// Timeout for copying a volume that a guest is using.
const COPY_TIMEOUT: Duration = Duration::from_secs(6 * 3600);

/// Creates a volume as a copy of another. If a guest has the source open, its hypervisor makes the copy.
async fn copy_volume(node: &Node, volume: &Volume) -> Result<(), VmError> {
    let paths = node.volumes.claim_for_copy(volume).await?;
    let copied_by_ceph = node.volumes.copy_rbd(volume, &paths).await?;
    if copied_by_ceph {
        return Ok(());
    }
    // Freeing space is best effort: the copy itself fails if the source is unreadable or the disk is full.
    if let Ok(bytes) = layers::largest_layer_bytes(&paths.source_path)
        && let Some(directory) = paths.partial_path.parent()
    {
        trash::ensure_free_space(node, directory, bytes + RESERVE_BYTES).await;
    }
    let copied_by_hypervisor = match node.vms.commands_for_volume(&volume.source_id) {
        Some(commands) => {
            copy_through_hypervisor(&commands, paths.source.clone(), paths.partial_path.clone()).await?
        }
        // The source is not attached to a VM.
        None => false,
    };
    if !copied_by_hypervisor {
        volume_file::copy(&paths.source_path, &paths.partial_path).await?;
    }
    // Tests use this point to simulate a crash between the copy and its completion.
    node.fail_points.reach("agent.volume.copied").await;
    Ok(node.volumes.finish_copy(volume, &paths).await?)
}

/// Asks the task of the VM that `source` is attached to for a copy. Returns `false` if no copy was made
/// because the guest does not have the volume open.
async fn copy_through_hypervisor(
    commands: &mpsc::Sender<Command>,
    source: DiskId,
    to: PathBuf,
) -> Result<bool, VmError> {
    let failure = |reason: &str| VmError::Spec(reason.to_owned());
    let (done, reply) = oneshot::channel();
    if commands.send(Command::Copy { source, to, done }).await.is_err() {
        return Err(failure("the VM that uses the source volume is being deleted"));
    }
    match tokio::time::timeout(COPY_TIMEOUT, reply).await {
        Ok(Ok(copied)) => copied.map_err(VmError::Spec),
        Ok(Err(_channel_closed)) => Err(failure("the guest stopped during the copy")),
        Err(_elapsed) => Err(failure("the copy timed out")),
    }
}

/// Prepares the root disk: an overlay over the image, an empty disk, or a boot volume. In the last case, the
/// claimed volume is returned too.
pub(crate) async fn root_disk(
    node: &Node,
    spec: &VmSpec,
) -> Result<(DiskSpec, Option<ReadyVolume>), VmError> {
    if let Some(volume) = &spec.boot_volume {
        let ready = prepare_volume(node, volume).await?;
        let disk = DiskSpec {
            image: ready.disk.path.clone(),
            format: ImageFormat::Qcow2,
            size_bytes: ready.size_bytes,
        };
        return Ok((disk, Some(ready)));
    }
    match &spec.image {
        Some(image) => Ok((overlay(node, image, spec.disk_bytes).await?, None)),
        None if spec.disk_bytes > 0 => Ok((DiskSpec::empty(spec.disk_bytes), None)),
        None => Err(VmError::Spec("the specification has no image".into())),
    }
}

/// Returns the disks of a VM that are files on this node or on shared storage.
pub(crate) fn file_disks(node: &Node, id: &MachineId, spec: Option<&VmSpec>) -> Vec<LayeredDisk> {
    let Some(spec) = spec else { return Vec::new() };
    let mut disks = Vec::new();
    if spec.boot_volume.is_none()
        && let Ok(hypervisor) = node.registry.get(&spec.hypervisor)
    {
        disks.extend(hypervisor.root_disk(id));
    }
    for volume in spec.boot_volume.iter().chain(&spec.volumes) {
        if let Ok(disk) = node.volumes.disk(volume)
            && disk.rbd.is_none()
        {
            disks.push(LayeredDisk {
                volume: Some(disk.id),
                active: disk.path,
            });
        }
    }
    disks
}

/// Prepares the disk to boot from in rescue mode.
pub(crate) async fn rescue_disk(node: &Node, spec: &VmSpec) -> Result<Option<DiskSpec>, VmError> {
    match &spec.rescue {
        // Size 0: the overlay is as large as the image.
        Some(image) => overlay(node, image, 0).await.map(Some),
        None => Ok(None),
    }
}

/// Returns the path of an image in the cache, downloading it if necessary.
pub(crate) async fn cached_image(node: &Node, image: &ImageRef) -> Result<PathBuf, VmError> {
    let mut in_use = node.vms.images_in_use();
    if !node.images.contains(image) {
        let reserve =
            hearth_disk::Space::of(node.images.directory()).map_or(0, hearth_disk::Space::reserve_bytes);
        trash::ensure_free_space(
            node,
            node.images.directory(),
            image.size_bytes.saturating_add(reserve),
        )
        .await;
        // A download may evict other images. Extend the protected set by the images that disks in the trash
        // need.
        in_use = trash::images_in_use(node);
    }
    Ok(node.images.ensure(image, &in_use).await?)
}

async fn overlay(node: &Node, image: &ImageRef, size_bytes: u64) -> Result<DiskSpec, VmError> {
    Ok(DiskSpec {
        image: cached_image(node, image).await?,
        format: image_format(&image.format)?,
        size_bytes,
    })
}

/// Claims a volume for this node. A volume that has never existed is first created: as a copy of its source
/// volume, from its image, or empty.
pub(crate) async fn prepare_volume(node: &Node, volume: &Volume) -> Result<ReadyVolume, VmError> {
    let attached_vm = None;
    let restored_from_trash = Box::pin(node.volumes.restore(volume, attached_vm)).await?;
    if restored_from_trash {
        node.trash.request_sync();
    }
    let is_copy = !volume.source_id.is_empty();
    if is_copy && node.volumes.is_new(volume)? {
        copy_volume(node, volume).await?;
    }
    let image = match &volume.image {
        Some(image) if !is_copy && node.volumes.is_new(volume)? => {
            let path = cached_image(node, image).await?;
            Some((path, image_format(&image.format)?))
        }
        _ => None,
    };
    let image = image.as_ref().map(|(path, format)| (path.as_path(), *format));
    Ok(node.volumes.prepare(volume, image).await?)
}

/// Parses an image format as the agent protocol names it. An unset format means qcow2.
pub(crate) fn image_format(name: &str) -> Result<ImageFormat, VmError> {
    match name {
        "qcow2" | "" => Ok(ImageFormat::Qcow2),
        "raw" => Ok(ImageFormat::Raw),
        other => Err(VmError::Spec(format!("unsupported image format `{other}`"))),
    }
}
