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

/// Returns the firmware descriptors, most preferred first.
fn descriptors() -> Vec<Value> {
    // If QEMU is not installed under `/usr`, as on NixOS, its firmware is under its own prefix.
    let bundled_dir = which(default_program())
        .and_then(|qemu| Some(qemu.canonicalize().ok()?.parent()?.join("../share/qemu/firmware")));
    let directories = bundled_dir
        .into_iter()
        .chain(DESCRIPTOR_DIRECTORIES.map(PathBuf::from));
    let files: BTreeMap<_, _> = directories
        .flat_map(|directory| fs::read_dir(directory).into_iter().flatten().flatten())
        .map(|entry| (entry.file_name(), entry.path()))
        .collect();
    let read = |path: &PathBuf| serde_json::from_slice(&fs::read(path).ok()?).ok();
    files.values().filter_map(read).collect()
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
    if !is_right_kind
        || !list_contains(&descriptor["interface-types"], "uefi")
        || !descriptor["targets"].as_array()?.iter().any(is_q35)
    {
        return None;
    }
    let file = |name: &str| {
        let file = Some(&descriptor["mapping"][name]).filter(|file| file["format"] == "raw")?;
        Path::new(file["filename"].as_str()?).canonicalize().ok()
    };
    Some(Flash {
        code: file("executable")?,
        variables: file("nvram-template")?,
    })
}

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
    let variables = vm_directory.join(name);
    let size = |path: &Path| fs::metadata(path).ok().map(|file| file.len());
    let existing_size = size(&variables);
    // OVMF is built in several sizes, and each reads only a store of its own layout.
    let installed = descriptors()
        .iter()
        .filter_map(|descriptor| flash_of(descriptor, firmware))
        .find(|flash| existing_size.is_none() || existing_size == size(&flash.variables));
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
    if existing_size.is_none() {
        let template = &installed.variables;
        let template = fs::read(template).map_err(HypervisorError::io("read", template))?;
        state_files::write(vm_directory, name, &template)?;
    }
    Ok(Some(Flash {
        code: installed.code,
        variables,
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
