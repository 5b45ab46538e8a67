//! File permissions for a VM's user.
//!
//! The agent remains the owner of the files, and access is granted by group: the VM's own group for files
//! that it writes, and [`READERS_GID`] for files that several VMs may read. Outside the directories that it
//! owns, a confined process therefore cannot create, rename or replace anything that the agent opens later.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, lchown};
use std::path::{Path, PathBuf};

use super::grant::{Access, Grant};
use crate::machine_user::FIRST_MACHINE_UID;
use crate::{DiskId, HypervisorError};

/// The supplementary group of all confined processes.
pub(super) const READERS_GID: u32 = FIRST_MACHINE_UID - 1;
const OTHERS_READ: u32 = 0o004;
const OTHERS_SEARCH: u32 = 0o001;
/// The permission bits of one class of users, before they are shifted to the group's position.
const READ: u32 = 0o4;
const READ_SEARCH: u32 = 0o5;
const READ_WRITE: u32 = 0o6;
const OWNER_MASK: u32 = 0o700;
const GROUP_AND_OTHERS_MASK: u32 = 0o077;

/// Sets the permissions for `grants` and returns the paths to mount into the sandbox, directories first.
/// `user` is the VM's uid, which is also its gid.
pub(super) fn apply(vm_dir: &Path, user: u32, grants: &[Grant]) -> Result<Vec<PathBuf>, HypervisorError> {
    // The VM's directory and the directories of writable volumes are mounted whole.
    let mut mounted_dirs = vec![vm_dir.to_owned()];
    let writable = grants.iter().filter(|grant| grant.access != Access::Read);
    mounted_dirs.extend(writable.filter_map(|grant| volume_directory(&grant.path, vm_dir)));
    for directory in &mounted_dirs {
        grant_to_group(directory, user, READ_SEARCH).map_err(|error| access_error(directory, error))?;
    }

    let mut mounted_files = Vec::new();
    for grant in grants.iter().filter(|grant| grant.access != Access::Device) {
        let with_path = |error| access_error(&grant.path, error);
        set_access(grant, user).map_err(with_path)?;

        // A file inside a mounted directory only has to be reachable. Any other is mounted by itself.
        let mounted_dir = mounted_dirs
            .iter()
            .find(|directory| grant.path.starts_with(directory));
        match mounted_dir {
            Some(mounted_dir) => make_reachable(&grant.path, mounted_dir, user).map_err(with_path)?,
            None => mounted_files.push(grant.path.clone()),
        }
    }
    Ok([mounted_dirs, mounted_files].concat())
}

fn access_error(path: &Path, error: io::Error) -> HypervisorError {
    HypervisorError::io("give QEMU access to", path)(error)
}

/// Lets `group` pass through the directories between `mounted_dir` and `file`.
fn make_reachable(file: &Path, mounted_dir: &Path, group: u32) -> io::Result<()> {
    let parents = file.ancestors().skip(1);
    for directory in parents.take_while(|directory| *directory != mounted_dir) {
        grant_to_group(directory, group, READ_SEARCH)?;
    }
    Ok(())
}

/// Returns the directory of `file` if that is a volume's directory, which is named after the volume's id. The
/// whole directory is mounted, because snapshots add and remove files in it while the guest runs.
fn volume_directory(file: &Path, vm_dir: &Path) -> Option<PathBuf> {
    let directory = file.parent()?;
    let name = directory.file_name()?.to_str()?;
    let is_named_after_volume = DiskId::try_from(name.to_owned()).is_ok();
    if directory.starts_with(vm_dir) || !is_named_after_volume {
        return None;
    }
    Some(directory.to_owned())
}

fn set_access(grant: &Grant, user: u32) -> io::Result<()> {
    let path = &grant.path;
    match grant.access {
        Access::Write | Access::Create => grant_to_group(path, user, READ_WRITE),
        // The sandbox gets its own node for a device, so the host's node stays unchanged.
        Access::Device => Ok(()),
        Access::Directory => chown_directory(path, user),
        Access::Read => {
            let metadata = fs::metadata(path)?;
            if metadata.gid() == user {
                // The file belongs to this VM alone, like a disk file that a snapshot has made read-only.
                // Keep it private.
                grant_to_group(path, user, READ)
            } else if metadata.mode() & OTHERS_READ == 0 {
                grant_to_group(path, READERS_GID, READ)
            } else {
                // The file is already world-readable, like firmware and kernels, which Hearth does not own.
                // Leave it unchanged.
                Ok(())
            }
        }
    }
}

/// Gives `group` the permissions `bits`, and other users none. If the group cannot be changed, but a private
/// directory keeps other users away from `path`, gives the permissions to "others" instead.
fn grant_to_group(path: &Path, group: u32, bits: u32) -> io::Result<()> {
    let metadata = fs::metadata(path)?;
    let group_bits = bits << 3;
    let others_bits = bits;
    let current_non_owner_bits = metadata.mode() & GROUP_AND_OTHERS_MASK;
    if metadata.gid() == group && current_non_owner_bits == group_bits {
        return Ok(());
    }
    let non_owner_bits = match chown(path, None, Some(group)) {
        Ok(()) => group_bits,
        // On NFS with `root_squash`, `chown` fails.
        Err(error)
            if error.kind() == io::ErrorKind::PermissionDenied && is_behind_private_directory(path) =>
        {
            others_bits
        }
        Err(error) => return Err(error),
    };
    let owner_bits = metadata.mode() & OWNER_MASK;
    fs::set_permissions(path, Permissions::from_mode(owner_bits | non_owner_bits))
}

fn is_behind_private_directory(path: &Path) -> bool {
    let is_private =
        |directory: &Path| fs::metadata(directory).is_ok_and(|metadata| metadata.mode() & OTHERS_SEARCH == 0);
    path.ancestors().skip(1).any(is_private)
}

/// Makes `user` the owner of a directory and of the files in it, which may have been restored by the agent.
fn chown_directory(directory: &Path, user: u32) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        // Skip a file with a second hard link, because that link may be outside this directory.
        if metadata.is_file() && metadata.nlink() == 1 {
            lchown(entry.path(), Some(user), Some(user))?;
        }
    }
    lchown(directory, Some(user), Some(user))
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOLUME: &str = "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d";

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().mode() & 0o777
    }

    #[test]
    fn a_process_gets_only_its_grants_and_the_directories_of_volumes_that_it_writes() {
        // The test's files are in the VM's own group, so even a file that is only read stays private.
        // Columns: the file's directory, the access, the expected mode, and whether the directory is mounted.
        for (parent, access, file_mode, is_mounted_whole) in [
            (VOLUME, Access::Write, 0o660, true),
            (VOLUME, Access::Read, 0o640, false),
            ("not a volume", Access::Write, 0o660, false),
        ] {
            let dir = tempfile::tempdir().unwrap();
            // An unprivileged user may `chown` a file to its current group, so the test does not need root.
            let group = fs::metadata(dir.path()).unwrap().gid();
            let vm_dir = dir.path().join("vm");
            let directory = dir.path().join(parent);
            let file = directory.join("disk.qcow2");
            fs::create_dir(&vm_dir).unwrap();
            fs::create_dir(&directory).unwrap();
            fs::write(&file, "").unwrap();
            fs::set_permissions(&vm_dir, Permissions::from_mode(0o755)).unwrap();
            fs::set_permissions(&file, Permissions::from_mode(0o666)).unwrap();

            let mounts = apply(&vm_dir, group, &[Grant::new(&file, access)]).unwrap();
            assert_eq!(mode(&vm_dir), 0o750);
            assert_eq!(mode(&file), file_mode, "{parent}, {access:?}");
            let mounted = if is_mounted_whole { directory } else { file };
            assert_eq!(mounts, [vm_dir, mounted]);
        }
    }

    #[test]
    fn a_world_readable_file_of_another_group_is_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let firmware = dir.path().join("firmware");
        fs::write(&firmware, "").unwrap();
        fs::set_permissions(&firmware, Permissions::from_mode(0o644)).unwrap();
        set_access(&Grant::new(&firmware, Access::Read), FIRST_MACHINE_UID).unwrap();
        assert_eq!(mode(&firmware), 0o644);
    }
}
