//! Reads the integrity of disks, replicas and image copies for API responses.

use plasmavmc_client::integrity::{CopyId, ImageCopy, Integrity, IntegrityState};
use plasmavmc_core::StorageClass;
use plasmavmc_store::copy_checks::{CheckRecord, CopyHolder};
use plasmavmc_store::records::{Replication, VmRecord, VolumeRecord};
use plasmavmc_store::{Store, StoreError};

/// Returns the last check of a copy on `node`, or on any node for `None`. Other nodes may still have a
/// superseded copy of a local disk.
async fn last_check(store: &Store, copy: CopyId, node: Option<&str>) -> Result<Integrity, StoreError> {
    let checks = store.copy_checks(&copy).await?;
    let last = checks
        .iter()
        .filter(|check| node.is_none_or(|node| check.is_on_node(node)))
        .max_by_key(|check| check.checked_at_ms);
    Ok(last.map(CheckRecord::integrity).unwrap_or_default())
}

pub(crate) async fn of_root_disk(store: &Store, vm: &VmRecord) -> Result<Integrity, StoreError> {
    let node = vm.placement.node.as_str();
    match vm.boot_volume() {
        Some(volume) => {
            let node = (volume.class == StorageClass::Local).then_some(node);
            last_check(store, CopyId::Volume(volume.id.to_string()), node).await
        }
        None => last_check(store, CopyId::Root(vm.id.to_string()), Some(node)).await,
    }
}

pub(crate) async fn of_volume(store: &Store, record: &VolumeRecord) -> Result<Integrity, StoreError> {
    last_check(store, CopyId::Volume(record.id.to_string()), record.local_node()).await
}

pub(crate) async fn of_replica(store: &Store, replication: &Replication) -> Result<Integrity, StoreError> {
    let copy = CopyId::Replica(replication.id.clone());
    last_check(store, copy, Some(replication.node.as_str())).await
}

/// Lists the copies of an image file on servers and in the caches of nodes.
pub(crate) async fn image_copies(store: &Store, sha256: &str) -> Result<Vec<ImageCopy>, StoreError> {
    let checks = store.copy_checks(&CopyId::Image(sha256.to_owned())).await?;
    let mut copies = Vec::new();
    for check in &checks {
        let mut copy = ImageCopy::default();
        match &check.holder {
            CopyHolder::Node(name) => copy.node = Some(name.to_string()),
            CopyHolder::Server(address) => copy.server = Some(address.to_string()),
        }
        copy.integrity = check.integrity();
        copies.push(copy);
    }
    for node in store.nodes().await? {
        let is_checked = checks.iter().any(|check| check.is_on_node(node.name.as_str()));
        if !is_checked && node.info.value.images.contains(sha256) {
            let mut copy = ImageCopy::default();
            copy.node = Some(node.name.to_string());
            copies.push(copy);
        }
    }
    Ok(copies)
}

/// Returns a damaged copy, or else the one with the oldest check, without saying where it is.
pub(crate) fn worst_copy(copies: &[ImageCopy]) -> Option<ImageCopy> {
    let results = copies.iter().map(|copy| &copy.integrity);
    let worst = results.min_by_key(|result| (result.state != IntegrityState::Damaged, &result.checked_at))?;
    let mut copy = ImageCopy::default();
    copy.integrity = worst.clone();
    Some(copy)
}
