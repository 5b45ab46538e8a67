//! Raw disk access: checks whether a disk is blank, erases it, and saves the installer's secret on it.
//!
//! The secret is the random string with which the installer authenticates to Kindling, the provisioning
//! server.
//!
//! The signatures of partition tables, RAID, LVM, ZFS and file systems are stored near the start or the end
//! of a disk, so checking or erasing both ends is enough to detect or remove them.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::Path;

use hearth_disk::durable;
use nix::fcntl::{FallocateFlags, fallocate};

/// Size of the region at each end of a disk that is checked and erased.
const END_REGION_BYTES: u64 = 1 << 20;
/// Offset of the saved secret: after the partition table (34 sectors) and before the first partition (at 1
/// MiB).
const SECRET_OFFSET: u64 = 32 << 10;
const SECRET_PREFIX: &str = "hearth installs here: ";
const MAX_SECRET_RECORD_BYTES: usize = 200;

/// Returns whether both ends of the disk contain only zeros.
pub(crate) fn is_blank(device: &Path) -> io::Result<bool> {
    let mut file = File::open(device)?;
    let size = file.seek(SeekFrom::End(0))?;
    for offset in [0, size.saturating_sub(END_REGION_BYTES)] {
        let mut region = vec![];
        file.seek(SeekFrom::Start(offset))?;
        (&file).take(END_REGION_BYTES).read_to_end(&mut region)?;
        if region.iter().any(|byte| *byte != 0) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Overwrites both ends of the disk with zeros.
pub(crate) fn erase(device: &Path) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).open(device)?;
    let size = file.seek(SeekFrom::End(0))?;
    for offset in [0, size.saturating_sub(END_REGION_BYTES)] {
        file.seek(SeekFrom::Start(offset))?;
        io::copy(&mut io::repeat(0).take(END_REGION_BYTES.min(size)), &mut file)?;
    }
    durable::sync_file(&file)
}

/// Zeroes the whole disk. This is fast if the disk guarantees that unmapped blocks read as zeros; otherwise
/// the kernel writes them.
pub(crate) fn zero(device: &Path) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).open(device)?;
    let size = i64::try_from(file.seek(SeekFrom::End(0))?).map_err(io::Error::other)?;
    let zero_with = |mode| fallocate(&file, mode | FallocateFlags::FALLOC_FL_KEEP_SIZE, 0, size);
    if zero_with(FallocateFlags::FALLOC_FL_PUNCH_HOLE).is_err() {
        zero_with(FallocateFlags::FALLOC_FL_ZERO_RANGE)?;
    }
    durable::sync_file(&file)
}

/// Saves the installer's secret on a target disk, so that the machine can still authenticate to Kindling
/// after a power failure.
pub(crate) fn save_secret(device: &Path, secret: &str) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).open(device)?;
    file.seek(SeekFrom::Start(SECRET_OFFSET))?;
    file.write_all(format!("{SECRET_PREFIX}{secret}\n").as_bytes())?;
    durable::sync_file(&file)
}

/// Removes the saved secret, because users of the installed system may be able to read the disk.
pub(crate) fn remove_secret(device: &Path) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).open(device)?;
    file.seek(SeekFrom::Start(SECRET_OFFSET))?;
    file.write_all(&[0; MAX_SECRET_RECORD_BYTES])?;
    durable::sync_file(&file)
}

/// Returns the secret that an earlier boot of the installer saved, if there is one.
pub(crate) fn read_secret(device: &Path) -> Option<String> {
    let mut file = File::open(device).ok()?;
    file.seek(SeekFrom::Start(SECRET_OFFSET)).ok()?;
    let mut bytes = [0; MAX_SECRET_RECORD_BYTES];
    file.read_exact(&mut bytes).ok()?;
    let line = bytes.split(|byte| *byte == b'\n').next()?;
    let line = std::str::from_utf8(line).ok()?;
    Some(line.strip_prefix(SECRET_PREFIX)?.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_blank_when_nothing_is_at_either_end() {
        let dir = tempfile::tempdir().unwrap();
        let device = dir.path().join("disk");
        let size = 5 << 20;
        File::create(&device).unwrap().set_len(size).unwrap();
        assert!(is_blank(&device).unwrap());
        // The offsets of a boot sector signature, an ext4 superblock, a btrfs superblock and the backup GPT
        // header.
        for offset in [510, 1080, 0x10040, size - 512] {
            let mut file = OpenOptions::new().write(true).open(&device).unwrap();
            file.seek(SeekFrom::Start(offset)).unwrap();
            file.write_all(b"x").unwrap();
            assert!(!is_blank(&device).unwrap(), "{offset}");
            erase(&device).unwrap();
            assert!(is_blank(&device).unwrap());
        }
        assert_eq!(std::fs::metadata(&device).unwrap().len(), size);

        // A saved secret can be read back, and removing it leaves the disk blank.
        assert_eq!(read_secret(&device), None);
        save_secret(&device, "abc").unwrap();
        assert_eq!(read_secret(&device).as_deref(), Some("abc"));
        remove_secret(&device).unwrap();
        assert_eq!(read_secret(&device), None);
        assert!(is_blank(&device).unwrap());

        // Unlike `erase`, `zero` also clears the middle of the disk.
        std::fs::write(&device, vec![1; 3 << 20]).unwrap();
        zero(&device).unwrap();
        assert!(std::fs::read(&device).unwrap() == vec![0; 3 << 20]);
    }

    #[test]
    fn changes_to_a_disk_survive_a_power_cut() {
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        let device = scenario.dir().join("disk");
        File::create(&device)
            .unwrap()
            .set_len(4 * END_REGION_BYTES)
            .unwrap();
        scenario.assume_durable();

        // The harness checks at each acknowledgement that the preceding write has been synced.
        save_secret(&device, "secret").unwrap();
        scenario.acknowledge("remember");
        remove_secret(&device).unwrap();
        scenario.acknowledge("forget");
        erase(&device).unwrap();
        scenario.acknowledge("erase");
        zero(&device).unwrap();
        scenario.acknowledge("zero");
    }
}
