//! The block graph that QEMU is given for a disk, and the names of its nodes.
//!
//! At start the active layer's node has the disk's own name. Each snapshot puts a node on top whose name adds a counter.

use std::path::Path;

use serde_json::{Value, json};

use super::{Chain, alias, header};
use crate::kvm::command::utf8;
use crate::{HypervisorError, ImageFormat};

/// A node name has at most 31 characters, of which a volume's name takes 27.
const COUNTER_DIGITS: usize = 4;
/// The L2 cache of a frozen layer or image. QEMU's default, which the active layer keeps, grows with the disk up to 32 MiB.
const FROZEN_CACHE_BYTES: u64 = 1 << 20;
/// The most that QEMU caches for one disk: 32 MiB each for the active layer and for the target of a backup or merge, and for
/// each frozen layer its L2 cache, L1 table and refcounts.
pub(in crate::kvm) const DISK_CACHES_MIB: u64 = 2 * 32 + 2 * super::MAX_DEPTH as u64;

/// The `blockdev-add` options of a disk with its whole chain. Every file is spelled out, so QEMU never follows a name in a
/// header, which the previous QEMU process could write: only `image` can lie below the layers.
///
/// # Errors
/// When a layer is missing or damaged.
pub fn blockdev(
    name: &str,
    active: &Path,
    image: Option<(&Path, ImageFormat)>,
) -> Result<Value, HypervisorError> {
    if !active.exists() {
        // QEMU reports it.
        return active_node(name, active, Value::Null);
    }
    let chain = Chain::read(active)?;
    let mut backing = match (&chain.image, image) {
        (None, _) => Value::Null,
        (Some(_), Some((path, format))) => node(path, format, true, Value::Null)?,
        (Some(_), None) => return Err(header::damaged(active, "it names an unexpected backing file")),
    };
    for layer in chain.frozen.iter().rev() {
        backing = node(
            &alias::of(&active.with_file_name(layer.as_str()))?,
            ImageFormat::Qcow2,
            true,
            backing,
        )?;
    }
    active_node(name, &alias::of(active)?, backing)
}

pub(super) fn active_node(name: &str, path: &Path, backing: Value) -> Result<Value, HypervisorError> {
    let mut top = node(path, ImageFormat::Qcow2, false, backing)?;
    top["node-name"] = name.into();
    Ok(top)
}

/// The options of a layer's node, without its name and children.
pub(super) fn layer_options(frozen: bool) -> Value {
    options(ImageFormat::Qcow2, frozen)
}

fn options(format: ImageFormat, read_only: bool) -> Value {
    let mut node = json!({
        "driver": format.as_str(), "read-only": read_only,
        // QEMU's commit job writes trimmed ranges as plain zeroes; without detection a merge would allocate them.
        "discard": "unmap", "detect-zeroes": "unmap",
    });
    if read_only && format == ImageFormat::Qcow2 {
        node["l2-cache-size"] = FROZEN_CACHE_BYTES.into();
    }
    node
}

fn node(path: &Path, format: ImageFormat, read_only: bool, backing: Value) -> Result<Value, HypervisorError> {
    let mut node = options(format, read_only);
    // Read-only while the guest is here but does not write: before and after a migration.
    node["file"] =
        json!({ "driver": "file", "filename": utf8(path)?, "locking": "on", "auto-read-only": true });
    if format == ImageFormat::Qcow2 {
        node["backing"] = backing;
    }
    Ok(node)
}

/// How many snapshots lie between the start and this node, if it is a node of `disk`.
pub(in crate::kvm) fn counter(node: &str, disk: &str) -> Option<u16> {
    match node.strip_prefix(disk)? {
        "" => Some(0),
        digits if digits.len() == COUNTER_DIGITS => u16::from_str_radix(digits, 16).ok(),
        _ => None,
    }
}

/// Whether a node is or was the active layer of `disk`.
pub(super) fn is_node_of(node: &str, disk: &str) -> bool {
    counter(node, disk).is_some()
}

/// The name of the node that goes on top of `node`.
pub(super) fn next_name(node: &str, disk: &str) -> Result<String, HypervisorError> {
    let next = counter(node, disk).and_then(|counter| counter.checked_add(1));
    next.map(|next| format!("{disk}{next:04x}")).ok_or_else(|| {
        HypervisorError::Invalid("the VM has had 65535 snapshots since it started; restart it".to_owned())
    })
}

/// The name that ranks just below `node`'s.
pub(super) fn previous_name(node: &str, disk: &str) -> Option<String> {
    Some(match counter(node, disk)?.checked_sub(1)? {
        0 => disk.to_owned(),
        previous => format!("{disk}{previous:04x}"),
    })
}
