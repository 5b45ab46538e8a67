//! Finds the host's UEFI firmware through QEMU's descriptors (`docs/interop/firmware.json`), and creates a
//! VM's variable store.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::program::default_program;
use super::state_files::{self, SECURE_BOOT_VARS, UEFI_VARS};
use crate::{Firmware, HypervisorError};

/// Later directories override descriptors of the same name in earlier ones.
const DESCRIPTOR_DIRECTORIES: [&str; 2] = ["/usr/share/qemu/firmware", "/etc/qemu/firmware"];

/// The two flash chips of a UEFI machine.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Flash {
    pub(super) code: PathBuf,
    pub(super) variables: PathBuf,
}

/// Returns the optional devices that this host supports, as node features: `uefi`, `secure_boot` and `tpm`.
#[must_use]
pub fn host_features() -> Vec<&'static str> {
    let descriptors = descriptors();
    let has = |firmware| {
        descriptors
            .iter()
            .any(|descriptor| flash_of(descriptor, firmware).is_some())
    };
    let features = [
        ("uefi", has(Firmware::Uefi)),
        ("secure_boot", has(Firmware::SecureBoot)),
        ("tpm", which(super::tpm::PROGRAM).is_some()),
    ];
    let present = features.into_iter().filter(|(_, present)| *present);
    present.map(|(name, _)| name).collect()
}

fn which(program: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path)
        .map(|directory| directory.join(program))
        .find(|file| file.is_file())
}

/// Returns the descriptor directory under QEMU's own prefix. It matters if QEMU is not installed under
/// `/usr`, as on NixOS.
fn bundled_descriptor_directory() -> Option<PathBuf> {
    let qemu = which(default_program())?.canonicalize().ok()?;
    Some(qemu.parent()?.join("../share/qemu/firmware"))
}

/// Returns the firmware descriptors, most preferred first, which is the order of their file names. Whatever
/// cannot be read or parsed is skipped.
fn descriptors() -> Vec<Value> {
    let directories = bundled_descriptor_directory()
        .into_iter()
        .chain(DESCRIPTOR_DIRECTORIES.map(PathBuf::from));
    let mut paths_by_name = BTreeMap::new();
    for directory in directories {
        let Ok(entries) = fs::read_dir(directory) else {
            continue;
        };
        for entry in entries.flatten() {
            paths_by_name.insert(entry.file_name(), entry.path());
        }
    }
    paths_by_name
        .values()
        .filter_map(|path| read_descriptor(path))
        .collect()
}

fn read_descriptor(path: &Path) -> Option<Value> {
    let bytes = fs::read(path).ok()?;
    serde_json::from_slice(&bytes).ok()
}

/// Returns the code and variable template that a descriptor names, if it describes this kind of firmware and
/// the files are installed.
fn flash_of(descriptor: &Value, firmware: Firmware) -> Option<Flash> {
    let list_contains =
        |list: &Value, word: &str| list.as_array().is_some_and(|list| list.contains(&word.into()));
    let has = |feature| list_contains(&descriptor["features"], feature);
    let is_right_kind = match firmware {
        Firmware::Bios => false,
        Firmware::Uefi => !has("enrolled-keys") && !has("requires-smm"),
        // Without SMM the guest's kernel could rewrite the keys.
        Firmware::SecureBoot => has("secure-boot") && has("enrolled-keys") && has("requires-smm"),
    };
    let is_q35 =
        |target: &Value| target["architecture"] == "x86_64" && list_contains(&target["machines"], "pc-q35-*");
    let is_uefi = list_contains(&descriptor["interface-types"], "uefi");
    let supports_q35 = descriptor["targets"].as_array()?.iter().any(is_q35);
    if !is_right_kind || !is_uefi || !supports_q35 {
        return None;
    }

    let installed_raw_file = |name: &str| {
        let file = &descriptor["mapping"][name];
        if file["format"] != "raw" {
            return None;
        }
        Path::new(file["filename"].as_str()?).canonicalize().ok()
    };
    Some(Flash {
        code: installed_raw_file("executable")?,
        variables: installed_raw_file("nvram-template")?,
    })
}

/// Returns the file name of a VM's variable store, or `None` for a BIOS.
const fn store_name(firmware: Firmware) -> Option<&'static str> {
    match firmware {
        Firmware::Bios => None,
        Firmware::Uefi => Some(UEFI_VARS),
        Firmware::SecureBoot => Some(SECURE_BOOT_VARS),
    }
}

/// Returns the flash files for a VM, or `None` for a BIOS. On first use, the VM's variable store is created
/// from the template.
pub(super) fn prepare(firmware: Firmware, vm_directory: &Path) -> Result<Option<Flash>, HypervisorError> {
    let Some(name) = store_name(firmware) else {
        return Ok(None);
    };
    let store = vm_directory.join(name);
    let size = |path: &Path| fs::metadata(path).ok().map(|file| file.len());
    let existing_size = size(&store);
    let is_first_use = existing_size.is_none();
    // OVMF is built in several sizes, and each build reads only a store of its own layout. An existing store
    // therefore needs the build whose template has the same size.
    let installed = descriptors()
        .iter()
        .filter_map(|descriptor| flash_of(descriptor, firmware))
        .find(|flash| is_first_use || existing_size == size(&flash.variables));
    let installed = installed.ok_or_else(|| HypervisorError::Unsupported {
        hypervisor: "this node",
        operation: match existing_size {
            None => "start a VM with this UEFI firmware; install the package ovmf".to_owned(),
            Some(bytes) => format!(
                "find UEFI firmware for the VM's variable store of {bytes} bytes; install the package ovmf in the \
                 build that the VM first ran with"
            ),
        },
    })?;
    if is_first_use {
        let template_path = &installed.variables;
        let template = fs::read(template_path).map_err(HypervisorError::io("read", template_path))?;
        state_files::write(vm_directory, name, &template)?;
    }
    Ok(Some(Flash {
        code: installed.code,
        variables: store,
    }))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn secure_boot_needs_enrolled_keys_and_smm() {
        let file = tempfile::NamedTempFile::new().unwrap();
        // Returns whether such a descriptor is used for [plain UEFI, Secure Boot].
        let matched_kinds = |features: &[&str], format: &str| {
            let part = json!({ "filename": file.path(), "format": format });
            let descriptor = json!({
                "interface-types": ["uefi"], "features": features,
                "mapping": { "device": "flash", "executable": part, "nvram-template": part },
                "targets": [{ "architecture": "x86_64", "machines": ["pc-q35-*"] }],
            });
            [Firmware::Uefi, Firmware::SecureBoot].map(|firmware| flash_of(&descriptor, firmware).is_some())
        };
        let secure = ["secure-boot", "requires-smm", "enrolled-keys"];
        assert_eq!(matched_kinds(&[], "raw"), [true, false]);
        assert_eq!(matched_kinds(&secure, "raw"), [false, true]);
        let without_keys = &secure[..2];
        assert_eq!(matched_kinds(without_keys, "raw"), [false, false]);
        assert_eq!(matched_kinds(&secure, "qcow2"), [false, false]);
        assert_eq!(flash_of(&json!([]), Firmware::Uefi), None);
    }
}
