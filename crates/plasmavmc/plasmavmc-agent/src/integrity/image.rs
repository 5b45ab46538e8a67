//! Scrubs a cached image against its SHA-256, and repairs it from a server.

use std::io;

use hearth_scrub::has_sha256;
use hearth_service::tasks::chain;
use plasmavmc_client::integrity::CopyId;

use super::ledger::Damage;
use super::progress::Outcome;
use crate::error::VmError;
use crate::node::Node;
use crate::volumes::VolumeError;

const MISMATCH: &str = "the file does not match its SHA-256";

pub(super) async fn scrub(node: &Node, sha256: &str) -> Result<Outcome, VmError> {
    if is_intact(node, sha256).await? {
        return Ok(Outcome::Intact);
    }

    // The damage is recorded first, so that no backup or replication run copies it during the repair.
    let copy = CopyId::Image(sha256.to_owned());
    if node.integrity.damage(&copy).is_none() {
        node.integrity
            .record_damage(&copy, Damage::new(MISMATCH.to_owned()));
    }
    if let Err(error) = repair(node, sha256).await {
        return Ok(Outcome::Damaged(format!("{MISMATCH}; {}", chain(&error))));
    }
    if !is_intact(node, sha256).await? {
        return Ok(Outcome::Damaged(format!(
            "{MISMATCH}, even after it was fetched again"
        )));
    }
    tracing::info!(image = sha256, "repaired a cached image");
    node.integrity.record_repair(&copy);
    Ok(Outcome::Intact)
}

async fn is_intact(node: &Node, sha256: &str) -> Result<bool, VolumeError> {
    let path = node.images.directory().join(sha256);
    match has_sha256(&path, sha256).await {
        // The image has been evicted.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        checked => checked.map_err(VolumeError::io("read", &path)),
    }
}

/// Returns the image's size as the assignment of one of this node's VMs gives it.
fn assigned_size_bytes(node: &Node, sha256: &str) -> Option<u64> {
    let assignments = node.vms.assignments();
    let specs = assignments.iter().flat_map(|assignment| &assignment.spec);
    let mut images = specs.flat_map(|spec| spec.images());
    let image = images.find(|image| image.sha256.eq_ignore_ascii_case(sha256))?;
    Some(image.size_bytes)
}

/// Fetches the image again, or removes it if nothing uses it.
async fn repair(node: &Node, sha256: &str) -> Result<(), VmError> {
    let path = node.images.directory().join(sha256);
    if !crate::trash::images_in_use(node).contains(sha256) {
        std::fs::remove_file(&path).map_err(VolumeError::io("remove", &path))?;
        return Ok(());
    }
    // If only the trash uses the image, the file's own length is all that is known of its size.
    let size_bytes = match assigned_size_bytes(node, sha256) {
        Some(size_bytes) => size_bytes,
        None => path.metadata().map_err(VolumeError::io("read", &path))?.len(),
    };
    Ok(node.images.repair(sha256, size_bytes).await?)
}
