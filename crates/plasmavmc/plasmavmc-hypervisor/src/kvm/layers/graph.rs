//! The block graph that QEMU is given for a disk, and the names of its nodes.
//!
//! At start the active layer's node has the disk's own name. Each snapshot puts a node on top whose name adds a counter.

use std::path::Path;

use serde_json::{Value, json};

use super::{Chain, alias, header};
use crate::files::utf8;
use crate::{HypervisorError, ImageFormat};

/// A node name has at most 31 characters, of which a volume's name takes 27.
const COUNTER_DIGITS: usize = 4;
/// The L2 cache of a frozen layer or image. QEMU's default, which the active layer keeps, grows with the disk up to 32 MiB.
const FROZEN_CACHE_BYTES: u64 = 1 << 20;
/// Upper bound on QEMU's metadata caches for one disk: 32 MiB each for the active layer and for the target of
/// a backup or merge, plus 2 MiB per frozen layer for its L2 cache, L1 table and refcounts.
pub(in crate::kvm) const DISK_CACHES_MIB: u64 = 2 * 32 + 2 * super::MAX_DEPTH as u64;

/// Whether the guest writes to a node. A base image counts as frozen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LayerRole {
    Active,
    Frozen,
}

/// Returns the `blockdev-add` options for a disk and its whole backing chain.
///
/// Every file is listed explicitly, so QEMU never follows a backing file name from a header, which the
/// previous QEMU process could have modified. The only file allowed below the layers is `image`.
///
/// # Errors
/// Fails if a layer is missing or damaged.
pub fn blockdev(
    name: &str,
    active: &Path,
    image: Option<(&Path, ImageFormat)>,
) -> Result<Value, HypervisorError> {
    if !active.exists() {
        // Leave it to QEMU to report the missing file.
        return active_node(name, active, Value::Null);
    }
    let chain = Chain::read(active)?;
    let mut backing = match (&chain.image, image) {
        (None, _) => Value::Null,
        (Some(_), Some((path, format))) => node(path, format, LayerRole::Frozen, Value::Null)?,
        (Some(_), None) => return Err(header::damaged(active, "it names an unexpected backing file")),
    };
    for layer in chain.frozen.iter().rev() {
        backing = node(
            &alias::ensure(&active.with_file_name(layer.as_str()))?,
            ImageFormat::Qcow2,
            LayerRole::Frozen,
            backing,
        )?;
    }
    active_node(name, &alias::ensure(active)?, backing)
}

pub(super) fn active_node(name: &str, path: &Path, backing: Value) -> Result<Value, HypervisorError> {
    let mut top = node(path, ImageFormat::Qcow2, LayerRole::Active, backing)?;
    top["node-name"] = name.into();
    Ok(top)
}

/// The options of a layer's node, without its name and children.
pub(super) fn layer_options(role: LayerRole) -> Value {
    options(ImageFormat::Qcow2, role)
}

fn options(format: ImageFormat, role: LayerRole) -> Value {
    let read_only = role == LayerRole::Frozen;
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

fn node(path: &Path, format: ImageFormat, role: LayerRole, backing: Value) -> Result<Value, HypervisorError> {
    let mut node = options(format, role);
    // `auto-read-only` keeps the file read-only while this QEMU has it open but must not write: before and
    // after a migration.
    node["file"] =
        json!({ "driver": "file", "filename": utf8(path)?, "locking": "on", "auto-read-only": true });
    if format == ImageFormat::Qcow2 {
        node["backing"] = backing;
    }
    Ok(node)
}

/// Returns the counter in a node's name, which increases with each snapshot since QEMU started. Returns
/// `None` if the node does not belong to `disk`.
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

/// Returns the node name whose counter is one less than that of `node`, or `None` if the counter is zero.
pub(super) fn previous_name(node: &str, disk: &str) -> Option<String> {
    Some(match counter(node, disk)?.checked_sub(1)? {
        0 => disk.to_owned(),
        previous => format!("{disk}{previous:04x}"),
    })
}
