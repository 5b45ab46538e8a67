//! Firmware state of a VM: UEFI variables and the TPM's persistent state.
//!
//! Snapshots, backups and offline moves carry these as opaque named files. A live migration carries their
//! contents in its own stream. A file exists once the VM has started with the device that it belongs to.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use hearth_disk::durable;

use crate::HypervisorError;
use crate::files::{remove_file, write_durably};

/// The maximum size of a state file.
pub const MAX_BYTES: usize = 4 << 20;

/// UEFI variables without Secure Boot.
pub(super) const UEFI_VARS: &str = "efivars.fd";
/// UEFI variables with Secure Boot. This is a separate store, because a store without enrolled keys would not
/// enforce anything.
pub(super) const SECURE_BOOT_VARS: &str = "efivars-secure.fd";
/// The directory of swtpm, and the name of its state file there.
pub(super) const TPM_DIRECTORY: &str = "tpm";
const TPM_STATE: &str = "tpm2-00.permall";

/// These names are stored in backups and must never change.
const NAMES: [&str; 3] = [UEFI_VARS, SECURE_BOOT_VARS, TPM_STATE];

/// One of a VM's state files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StateFile {
    /// The plain file name, which identifies the file in snapshots and backups.
    pub name: &'static str,
    pub path: PathBuf,
}

fn parent_dir(vm_directory: &Path, name: &str) -> PathBuf {
    if name == TPM_STATE {
        vm_directory.join(TPM_DIRECTORY)
    } else {
        vm_directory.to_owned()
    }
}

/// Returns the state files that exist in a VM's directory.
#[must_use]
pub fn list(vm_directory: &Path) -> Vec<StateFile> {
    let file = |name| StateFile {
        name,
        path: parent_dir(vm_directory, name).join(name),
    };
    // The VM's user can write to the TPM's directory, so symbolic links must not be followed.
    let exists = |file: &StateFile| fs::symlink_metadata(&file.path).is_ok_and(|metadata| metadata.is_file());
    NAMES.into_iter().map(file).filter(exists).collect()
}

/// Returns the state files that a VM with these devices uses, whether or not they exist yet.
#[must_use]
pub fn required_files(vm_directory: &Path, uefi: bool, secure_boot: bool, tpm: bool) -> Vec<StateFile> {
    let variables = if secure_boot { SECURE_BOOT_VARS } else { UEFI_VARS };
    let mut names = Vec::new();
    if uefi {
        names.push(variables);
    }
    if tpm {
        names.push(TPM_STATE);
    }
    names
        .into_iter()
        .map(|name| StateFile {
            name,
            path: parent_dir(vm_directory, name).join(name),
        })
        .collect()
}

/// Returns the names and contents of the state files. For a running VM they are crash-consistent, like its
/// disks.
///
/// # Errors
/// Fails if a file cannot be read or is larger than [`MAX_BYTES`].
pub fn read(vm_directory: &Path) -> Result<Vec<(&'static str, Vec<u8>)>, HypervisorError> {
    let read_file = |file: StateFile| {
        let bytes = read_limited(&file.path).map_err(HypervisorError::io("read", &file.path))?;
        Ok((file.name, bytes))
    };
    list(vm_directory).into_iter().map(read_file).collect()
}

/// Opens a file that the VM's user may have replaced, without following a link or blocking on a FIFO.
fn open(path: &Path) -> io::Result<File> {
    use std::os::unix::fs::OpenOptionsExt;
    let flags = nix::libc::O_NOFOLLOW | nix::libc::O_NONBLOCK;
    File::options().read(true).custom_flags(flags).open(path)
}

fn read_limited(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    open(path)?.take(MAX_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > MAX_BYTES {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    Ok(bytes)
}

/// Replaces a state file of a stopped VM, atomically and durably.
///
/// # Errors
/// Returns [`HypervisorError::Invalid`] for an unknown name or more than [`MAX_BYTES`]. Also fails if the
/// file cannot be written.
pub fn write(vm_directory: &Path, name: &str, bytes: &[u8]) -> Result<(), HypervisorError> {
    if !NAMES.contains(&name) || bytes.len() > MAX_BYTES {
        return Err(HypervisorError::Invalid(format!(
            "firmware state file `{}` of {} bytes is unknown to this version or too large",
            name.escape_debug(),
            bytes.len()
        )));
    }
    let directory = parent_dir(vm_directory, name);
    let result = durable::create_dir_all(&directory, durable::PRIVATE_DIR_MODE)
        .and_then(|()| write_durably(&directory, name, bytes));
    result.map_err(HypervisorError::io("write", directory.join(name)))
}

/// Removes the state files of a stopped VM, so that its next start begins with factory settings.
pub fn clear(vm_directory: &Path) -> Result<(), HypervisorError> {
    list(vm_directory)
        .iter()
        .try_for_each(|file| remove_file(&file.path))?;
    sync(vm_directory).map_err(HypervisorError::io("sync", vm_directory))
}

/// Syncs the state files and their directories. swtpm never syncs its own file.
pub(super) fn sync(vm_directory: &Path) -> io::Result<()> {
    let files = list(vm_directory).into_iter().map(|file| file.path);
    for path in files.chain([vm_directory.join(TPM_DIRECTORY), vm_directory.to_owned()]) {
        match open(&path) {
            Ok(file) => durable::sync_file(&file)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_files_round_trip_and_unknown_names_are_refused() {
        let directory = tempfile::tempdir().unwrap();
        let vm = directory.path();
        write(vm, TPM_STATE, b"tpm").unwrap();
        write(vm, UEFI_VARS, b"vars").unwrap();
        assert!(vm.join("tpm/tpm2-00.permall").is_file());
        let expected = [(UEFI_VARS, b"vars".to_vec()), (TPM_STATE, b"tpm".to_vec())];
        assert_eq!(read(vm).unwrap(), expected);
        for name in ["../efivars.fd", "disk.qcow2", ""] {
            assert!(write(vm, name, b"x").is_err(), "{name}");
        }
        clear(vm).unwrap();
        assert_eq!(list(vm), []);
    }

    #[test]
    fn a_link_or_an_oversized_file_is_not_read_as_state() {
        let directory = tempfile::tempdir().unwrap();
        let vm = directory.path();
        let path = vm.join(UEFI_VARS);
        fs::write(vm.join("other"), "not state").unwrap();
        std::os::unix::fs::symlink("other", &path).unwrap();
        assert_eq!(list(vm), []);
        read_limited(&path).unwrap_err();
        fs::remove_file(&path).unwrap();

        // A file of exactly the maximum size is accepted. One more byte is refused when writing and reading.
        let oversized = vec![0; MAX_BYTES + 1];
        write(vm, UEFI_VARS, &oversized[1..]).unwrap();
        write(vm, UEFI_VARS, &oversized).unwrap_err();
        assert_eq!(read(vm).unwrap()[0].1.len(), MAX_BYTES);
        fs::write(&path, oversized).unwrap();
        assert!(read(vm).is_err());
    }

    #[test]
    fn each_device_needs_its_own_state_file() {
        let names = |uefi, secure_boot, tpm| {
            let files = required_files(Path::new("vm"), uefi, secure_boot, tpm);
            Vec::from_iter(files.iter().map(|file| file.name))
        };
        // The arguments are UEFI, Secure Boot and TPM.
        assert!(names(false, false, false).is_empty());
        assert_eq!(names(true, false, false), [UEFI_VARS]);
        assert_eq!(names(true, true, true), [SECURE_BOOT_VARS, TPM_STATE]);
    }
}
