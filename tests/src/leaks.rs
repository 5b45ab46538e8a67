//! Checks that a deleted VM leaves no processes, tap devices, Chainfire keys, DNS names or files behind.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};

use crate::{Platform, guest, store, wait};

/// The externally visible resources of VMs: network interfaces, QEMU processes and Chainfire keys.
#[derive(Debug, PartialEq, Eq)]
pub struct VmResources {
    interfaces: Vec<String>,
    guests: Vec<(u32, String)>,
    keys: Vec<String>,
}

impl VmResources {
    /// Captures the resources that exist now.
    pub fn capture(platform: &Platform) -> Result<VmResources> {
        let mut interfaces = platform.sandbox().interfaces()?;
        interfaces.sort();
        Ok(VmResources {
            interfaces,
            guests: platform.guests(),
            keys: store::vm_keys()?,
        })
    }

    /// Waits until the existing resources are exactly those in this snapshot.
    pub fn wait_until_restored(&self, platform: &Platform, seconds: u64) -> Result<()> {
        wait::until_ok("the resources of deleted VMs are gone", seconds, || {
            let now = VmResources::capture(platform)?;
            ensure!(now == *self, "found {now:?}, expected {self:?}");
            Ok(())
        })
    }
}

/// Waits up to ten seconds until a VM's DNS name no longer resolves.
pub fn wait_until_name_is_gone(vm: &str) -> Result<()> {
    wait::until_ok(&format!("the name of `{vm}` is gone"), 10, || {
        let records = guest::dig(&format!("{vm}.default.hearth.internal A"))?;
        ensure!(records.is_empty(), "it resolves to {records:?}");
        Ok(())
    })
}

/// Empties the trash, and then checks that no path in the data directory contains one of the VM IDs.
///
/// The exception is the tombstone in the node agent's journal, which is kept for a month. The agent needs it
/// to reject a stale order to run the VM (an assignment). A tombstone holds only the highest assignment epoch
/// that the agent has seen, and must not contain an assignment.
pub fn assert_no_vm_files(platform: &Platform, ids: &[String]) -> Result<()> {
    empty_trash(platform)?;
    let mut leaked = vec![];
    walk(platform.data(), &mut |path| {
        let text = path.to_string_lossy();
        if ids.iter().any(|id| text.contains(id.as_str())) && !is_tombstone(path) {
            leaked.push(path.to_path_buf());
        }
    })?;
    ensure!(leaked.is_empty(), "files of deleted VMs: {leaked:?}");
    Ok(())
}

/// Purges the default project's trash, and waits until the nodes have confirmed the purge.
pub fn empty_trash(platform: &Platform) -> Result<()> {
    platform.hearth("trash purge --all").ok()?;
    wait::until_ok("the trash is empty", 60, || {
        let items = store::keys("/plasmavmc/v1/trash/")?;
        ensure!(items.is_empty(), "the trash contains {items:?}");
        Ok(())
    })
}

fn is_tombstone(path: &Path) -> bool {
    let is_journal_entry =
        path.extension().is_some_and(|e| e == "vm") && path.parent().is_some_and(|p| p.ends_with("journal"));
    let text = fs::read_to_string(path).unwrap_or_default();
    let entry: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
    is_journal_entry && entry["gone"] == true && entry["assignment"].is_null()
}

fn walk(dir: &Path, visit: &mut impl FnMut(&Path)) -> Result<()> {
    // A running platform may remove a directory during the walk.
    let Ok(entries) = fs::read_dir(dir) else {
        return Ok(());
    };
    for entry in entries {
        let path = entry?.path();
        visit(&path);
        if path.is_dir() && !path.is_symlink() {
            walk(&path, visit)?;
        }
    }
    Ok(())
}
