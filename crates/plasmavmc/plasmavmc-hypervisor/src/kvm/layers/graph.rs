//! The block graph that QEMU is given for a disk, and the names of its nodes.
//!
//! A disk is a chain of qcow2 files (*layers*). The guest writes the top, *active* layer; the others are
//! *frozen*. QEMU opens each layer through an *alias*, a symbolic link that follows the file through renames.
//!
//! At start, the active layer's node has the disk's own name, such as `root`. Each snapshot puts a node on
//! top whose name adds a hexadecimal counter, such as `root0001`.

use std::path::Path;

use serde_json::{Value, json};

use super::{Chain, alias, header, tuning};
use crate::files::utf8;
use crate::{HypervisorError, ImageFormat};

/// A node name has at most 31 characters, of which a volume's name takes 27.
const COUNTER_DIGITS: usize = 4;
/// The L2 cache of the lowest [`LARGE_CACHE_FILES`] files of a chain, which covers 128 GiB. QEMU takes only as
/// much of a cache as the file's tables need. The active layer keeps QEMU's default of up to 32 MiB.
const LARGE_CACHE_MIB: u64 = 16;
/// A base image, and eleven snapshots.
const LARGE_CACHE_FILES: usize = 12;
/// The L2 cache of each further frozen layer.
const SMALL_CACHE_MIB: u64 = 1;
/// Upper bound on QEMU's metadata caches for one disk: 32 MiB each for the active layer and for the target of
/// a backup or merge, the L2 caches of the frozen layers, and 1 MiB per layer for its L1 table and refcounts.
pub(in crate::kvm) const DISK_CACHES_MIB: u64 = 2 * 32
    + LARGE_CACHE_FILES as u64 * (LARGE_CACHE_MIB - SMALL_CACHE_MIB)
    + super::MAX_DEPTH as u64 * (SMALL_CACHE_MIB + 1);

/// Whether the guest writes to a node. A base image counts as frozen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LayerRole {
    Active,
    Frozen { files_below: usize },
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
    // The graph is built from the bottom up. `Value::Null` means that a node has no backing file.
    let mut backing = Value::Null;
    if chain.image.is_some() {
        let Some((path, format)) = image else {
            return Err(header::damaged(active, "it names an unexpected backing file"));
        };
        backing = node(path, format, LayerRole::Frozen { files_below: 0 }, Value::Null)?;
    }
    let image_count = usize::from(chain.image.is_some());
    for (files_below, layer) in (image_count..).zip(chain.frozen.iter().rev()) {
        let layer_alias = alias::ensure(&active.with_file_name(layer.as_str()))?;
        backing = node(
            &layer_alias,
            ImageFormat::Qcow2,
            LayerRole::Frozen { files_below },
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
    let read_only = role != LayerRole::Active;
    let mut node = json!({
        "driver": format.as_str(), "read-only": read_only,
        // QEMU's commit job writes trimmed ranges as plain zeroes. Without detection, a merge would allocate
        // them.
        "discard": "unmap", "detect-zeroes": "unmap",
    });
    if let LayerRole::Frozen { files_below } = role
        && format == ImageFormat::Qcow2
    {
        let cache_mib = if files_below < LARGE_CACHE_FILES && tuning::is_enabled() {
            LARGE_CACHE_MIB
        } else {
            SMALL_CACHE_MIB
        };
        node["l2-cache-size"] = (cache_mib << 20).into();
    }
    node
}

fn node(path: &Path, format: ImageFormat, role: LayerRole, backing: Value) -> Result<Value, HypervisorError> {
    let mut node = options(format, role);
    let path = utf8(path)?;
    // `auto-read-only` keeps the file read-only while this QEMU has it open but must not write: before and
    // after a migration.
    node["file"] = json!({ "driver": "file", "filename": path, "locking": "on", "auto-read-only": true });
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
    let Some(next) = counter(node, disk).and_then(|counter| counter.checked_add(1)) else {
        let message = "the VM has had 65535 snapshots since it started; restart it";
        return Err(HypervisorError::Invalid(message.to_owned()));
    };
    Ok(format!("{disk}{next:04x}"))
}

/// Returns the node name whose counter is one less than that of `node`, or `None` if the counter is zero.
pub(super) fn previous_name(node: &str, disk: &str) -> Option<String> {
    match counter(node, disk)? {
        0 => None,
        // The counter 0 is not written out.
        1 => Some(disk.to_owned()),
        current => Some(format!("{disk}{:04x}", current - 1)),
    }
}
