//! Checks that this node can create a VM's new root disk, before a rebuild gives up the old one.
//!
//! The VM is untouched, so a failure here costs nothing. Later, a lack of space would make the node purge the
//! old disk from its trash.

use std::path::Path;

use hearth_scrub::has_sha256;
use plasmavmc_client::agent::{ImageRef, PrepareRebuild};
use plasmavmc_hypervisor::MachineId;
use plasmavmc_hypervisor::kvm::volume_file;

use super::TransferError;
use crate::disks::{cached_image, image_format};
use crate::error::VmError;
use crate::node::Node;
use crate::trash;
use crate::volumes::VolumeError;

pub(super) async fn prepare(node: &Node, request: &PrepareRebuild) -> Result<(), TransferError> {
    let id = MachineId::try_from(request.vm_id.clone()).map_err(|_| TransferError::Protocol)?;
    let spec = node.vms.spec(&id).ok_or(TransferError::Cancelled)?;
    let image_bytes = match &request.image {
        Some(image) => fetch_intact_image(node, image).await?,
        None => 0,
    };
    let Some(volume) = spec.boot_volume.as_ref().filter(|_| request.boot_volume) else {
        // A root disk that is a file starts as an empty overlay of its image.
        let overlay_bytes = 0;
        return check_space(node, &node.data_dir, overlay_bytes).await;
    };
    let volumes = &node.volumes;
    if let Some(ceph) = volumes.ceph_for(&volume.class).map_err(VmError::from)? {
        if trash::is_pool_full(ceph).await? {
            return Err(TransferError::Refused(
                "the Ceph pool is too full to keep the old root disk beside the new one; free space in it"
                    .to_owned(),
            ));
        }
        return Ok(());
    }
    let pool = volumes
        .pool_root(&volume.class, &volume.pool)
        .map_err(VmError::from)?;
    check_space(node, &pool, image_bytes).await
}

/// Downloads an image, or verifies and repairs the cached copy. Returns the space that a volume needs for its data.
async fn fetch_intact_image(node: &Node, image: &ImageRef) -> Result<u64, VmError> {
    let was_cached = node.images.contains(image);
    let path = cached_image(node, image).await?;
    let sha256 = image.sha256.to_ascii_lowercase();
    if was_cached
        && !has_sha256(&path, &sha256)
            .await
            .map_err(VolumeError::io("read", &path))?
    {
        node.images.repair(&sha256, image.size_bytes).await?;
    }
    // This also marks the image as recently used, which keeps it from being evicted for space.
    let path = cached_image(node, image).await?;
    Ok(volume_file::measure(&path, image_format(&image.format)?).await?)
}

/// Fails unless a new disk of `disk_bytes` fits into `directory` without the trash being purged afterwards.
async fn check_space(node: &Node, directory: &Path, disk_bytes: u64) -> Result<(), TransferError> {
    let needed_bytes = disk_bytes.saturating_add(trash::headroom_bytes(directory));
    if trash::ensure_free_space(node, directory, needed_bytes).await {
        return Ok(());
    }
    Err(TransferError::Refused(format!(
        "`{}` needs {} MiB of free space to keep the old root disk beside the new one; \
         free space there, or move the VM or its disk",
        directory.display(),
        needed_bytes.div_ceil(1 << 20)
    )))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use hearth_service::tasks::chain;
    use plasmavmc_client::agent::{Power, VmState, Volume};
    use plasmavmc_hypervisor::fake::FakeHost;

    use super::*;
    use crate::vm_tests::{AgentFixture, node_with_disks, vm_assignment};

    #[tokio::test]
    async fn storage_and_image_are_checked_before_the_rebuild() {
        let dir = tempfile::tempdir().unwrap();
        let node = &node_with_disks(dir.path()).await;
        let fixture = AgentFixture {
            dir,
            host: FakeHost::new(),
            tasks: node.tasks.clone(),
            node: node.clone(),
        };
        let mut assignment = vm_assignment(Power::OffForced);
        let spec = assignment.spec.as_mut().unwrap();
        let image = spec.image.take().unwrap();
        spec.boot_volume = Some(Volume {
            volume_id: uuid::Uuid::now_v7().to_string(),
            class: "local".to_owned(),
            pool: "gone".to_owned(),
            ..Volume::default()
        });
        fixture.assign(assignment.clone()).unwrap();
        fixture.wait_for_state(VmState::Stopped).await;
        let mut request = PrepareRebuild {
            vm_id: assignment.vm_id.clone(),
            image: Some(image.clone()),
            boot_volume: true,
        };
        let error = chain(&prepare(node, &request).await.unwrap_err());
        assert!(error.contains("no storage pool `gone`"), "{error}");

        let error = chain(&check_space(node, &node.data_dir, 1 << 60).await.unwrap_err());
        assert!(error.contains("to keep the old root disk"), "{error}");

        // A damaged copy in the cache is repaired.
        request.boot_volume = false;
        let path = cached_image(node, &image).await.unwrap();
        let intact = fs::read(&path).unwrap();
        fs::remove_file(&path).unwrap();
        fs::write(&path, vec![0; intact.len()]).unwrap();
        prepare(node, &request).await.unwrap();
        assert_eq!(fs::read(&path).unwrap(), intact);
        fixture.stop_agent().await;
    }
}
