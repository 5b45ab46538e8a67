//! Chains of incremental VM backups in a directory, and the checks that run before a chain is extended.
//!
//! A backup `DISK.TIME.qcow2` names the previous backup as its qcow2 backing file. Next to it,
//! `DISK.TIME.qcow2.sha256` lists the checksums of that backup and of all backups that it depends on, in the
//! format of `sha256sum`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::Path;

use hearth_disk::durable;
use hearth_service::os::{FileExt, MetadataExt, OpenOptionsExt};
use sha2::{Digest, Sha256};
use time::OffsetDateTime;

const QCOW2_MAGIC: [u8; 4] = *b"QFI\xfb";
/// Positions in a qcow2 header of the two fields that locate the backing file's name.
const BACKING_NAME_OFFSET_FIELD: u64 = 8;
const BACKING_NAME_LENGTH_FIELD: u64 = 16;
/// The qcow2 specification's limit on the length of a backing file's name.
const MAX_BACKING_NAME_BYTES: u32 = 1023;
/// Enough for a chain of 80 000 backups.
const MAX_CHECKSUM_FILE_BYTES: u64 = 16 << 20;
/// The pattern of the `TIME` part of a backup's file name, with a 0 for each digit.
const TIME_PATTERN: &[u8] = b"0000-00-00T000000-000000";

/// Why a chain cannot be continued.
#[derive(Debug, thiserror::Error)]
pub(super) enum ChainError {
    #[error("`{0}` is missing")]
    Missing(String),
    #[error("`{0}` has no checksum to verify it by")]
    NoChecksum(String),
    #[error("`{0}` does not match its checksum: it was truncated, changed or replaced")]
    Changed(String),
    #[error("`{0}` is not a backup of this chain")]
    Foreign(String),
    #[error("`{0}` cannot be read: {1}")]
    Unreadable(String, io::Error),
}

/// A verified chain, newest backup first. The default is the empty chain, which a full backup starts from.
#[derive(Debug, Default)]
pub(super) struct Chain {
    links: Vec<Link>,
}

/// One backup of a chain.
#[derive(Debug)]
struct Link {
    name: String,
    sha256: String,
    /// The file's metadata when it was verified.
    identity: FileIdentity,
}

/// The metadata that changes when a file is replaced or written to.
#[derive(Debug, PartialEq, Eq)]
struct FileIdentity {
    inode: u64,
    size_bytes: u64,
    /// Time since the Unix epoch.
    modified: std::time::Duration,
}

/// The name of a backup of `disk`. Names sort by age.
pub(super) fn file_name(disk: &str, now: OffsetDateTime) -> String {
    let (hour, minute, second, micro) = now.to_hms_micro();
    format!(
        "{disk}.{}T{hour:02}{minute:02}{second:02}-{micro:06}.qcow2",
        now.date()
    )
}

fn is_backup_of(disk: &str, name: &str) -> bool {
    let time = name
        .strip_prefix(disk)
        .and_then(|rest| rest.strip_prefix('.'))
        .and_then(|rest| rest.strip_suffix(".qcow2"));
    let Some(time) = time else { return false };
    let with_zeroed_digits = time
        .bytes()
        .map(|byte| if byte.is_ascii_digit() { b'0' } else { byte });
    with_zeroed_digits.eq(TIME_PATTERN.iter().copied())
}

/// The newest backup of `disk` in a directory.
pub(super) fn newest(directory: &Path, disk: &str) -> io::Result<Option<String>> {
    let names = fs::read_dir(directory)?
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok());
    Ok(names.filter(|name| is_backup_of(disk, name)).max())
}

/// Returns the name of a qcow2 file's backing file, or `None` for a full backup, which has no backing file.
pub(super) fn backing_file(file: &File) -> io::Result<Option<String>> {
    let mut magic = [0; 4];
    let mut offset = [0; 8];
    let mut length = [0; 4];
    file.read_exact_at(&mut magic, 0)?;
    file.read_exact_at(&mut offset, BACKING_NAME_OFFSET_FIELD)?;
    file.read_exact_at(&mut length, BACKING_NAME_LENGTH_FIELD)?;
    let offset = u64::from_be_bytes(offset);
    let length = u32::from_be_bytes(length);
    if magic != QCOW2_MAGIC || length > MAX_BACKING_NAME_BYTES {
        return Err(io::Error::other("it is not a qcow2 file"));
    }
    if offset == 0 {
        return Ok(None);
    }
    let mut name = vec![0; length as usize];
    file.read_exact_at(&mut name, offset)?;
    Ok(Some(String::from_utf8_lossy(&name).into_owned()))
}

impl Chain {
    /// Follows the backing files from `newest` down to the full backup, and reads each file to check its
    /// checksum.
    pub(super) fn verify(directory: &Path, newest: &str) -> Result<Self, ChainError> {
        let mut checksums = read_checksums(directory, newest)?;
        // Check that all files exist first, because hashing them takes a long time.
        for name in checksums.keys() {
            file_identity(directory, name)?;
        }
        let mut links = Vec::new();
        let mut next = Some(newest.to_owned());
        while let Some(name) = next {
            // Each checksum is removed when it is used, so a cycle of backing files also ends in this error.
            let Some(sha256) = checksums.remove(&name) else {
                return Err(ChainError::NoChecksum(name));
            };
            let identity = file_identity(directory, &name)?;
            let unreadable = |error| ChainError::Unreadable(name.clone(), error);
            let file = File::open(directory.join(&name)).map_err(unreadable)?;
            if sha256_of(&file).map_err(unreadable)? != sha256 {
                return Err(ChainError::Changed(name));
            }
            next = backing_file(&file).map_err(unreadable)?;
            links.push(Link {
                name,
                sha256,
                identity,
            });
        }
        Ok(Self { links })
    }

    /// The backup that the next one builds on.
    pub(super) fn newest(&self) -> Option<&str> {
        self.links.first().map(|link| link.name.as_str())
    }

    /// Checks that no file was removed or written to since the chain was verified.
    pub(super) fn check_untouched(&self, directory: &Path) -> Result<(), ChainError> {
        for link in &self.links {
            if file_identity(directory, &link.name)? != link.identity {
                return Err(ChainError::Changed(link.name.clone()));
            }
        }
        Ok(())
    }

    /// Writes the checksum file of a new backup on top of this chain.
    pub(super) fn write_checksums(&self, directory: &Path, name: &str, sha256: &str) -> io::Result<()> {
        // The file lists the oldest backup first, and the new backup last.
        let mut text = String::new();
        for link in self.links.iter().rev() {
            text += &format!("{}  {}\n", link.sha256, link.name);
        }
        text += &format!("{sha256}  {name}\n");

        let path = directory.join(format!("{name}.sha256"));
        let mut file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)?;
        file.write_all(text.as_bytes())?;
        durable::sync_new_file(&file, &path)
    }
}

/// Reads the checksum file of `backup`. Returns the SHA-256 of each listed file, by file name.
fn read_checksums(directory: &Path, backup: &str) -> Result<BTreeMap<String, String>, ChainError> {
    let name = format!("{backup}.sha256");
    if !directory.join(&name).is_file() {
        return Err(ChainError::NoChecksum(backup.to_owned()));
    }
    let mut text = String::new();
    File::open(directory.join(&name))
        .and_then(|file| file.take(MAX_CHECKSUM_FILE_BYTES).read_to_string(&mut text))
        .map_err(|error| ChainError::Unreadable(name, error))?;
    let entries = text.lines().filter_map(|line| line.split_once("  "));
    // Ignore names with a path separator: all files of a chain are in one directory.
    let entries = entries.filter(|(_, name)| !name.contains('/'));
    Ok(entries
        .map(|(sha256, name)| (name.to_owned(), sha256.to_owned()))
        .collect())
}

fn file_identity(directory: &Path, name: &str) -> Result<FileIdentity, ChainError> {
    match fs::metadata(directory.join(name)) {
        Ok(metadata) if metadata.is_file() => {
            let modified = metadata
                .modified()
                .ok()
                .and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok())
                .unwrap_or_default();
            Ok(FileIdentity {
                inode: metadata.ino(),
                size_bytes: metadata.len(),
                modified,
            })
        }
        Ok(_) => Err(ChainError::Foreign(name.to_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(ChainError::Missing(name.to_owned())),
        Err(error) => Err(ChainError::Unreadable(name.to_owned(), error)),
    }
}

fn sha256_of(mut file: &File) -> io::Result<String> {
    let mut digest = Sha256::new();
    let mut buffer = vec![0; 1 << 20];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(hex::encode(digest.finalize())),
            read => digest.update(&buffer[..read]),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Creates a chain of three backups and returns their names, oldest first. Only the files' headers are
    /// valid qcow2.
    fn chain_of_three() -> (tempfile::TempDir, Vec<String>) {
        let dir = tempfile::tempdir().unwrap();
        let mut names = Vec::new();
        let mut chain = Chain::default();
        for day in 0..3 {
            let name = file_name("web", OffsetDateTime::UNIX_EPOCH + time::Duration::days(day));
            let backing = chain.newest().unwrap_or_default();
            let version = 3_u32;
            let header_bytes = 20_u64;
            let backing_name_offset = if backing.is_empty() { 0 } else { header_bytes };
            let filler = [7; 100];
            // The header has the magic, the version, and the offset and length of the backing file's name.
            let mut bytes = [QCOW2_MAGIC, version.to_be_bytes()].concat();
            bytes.extend(backing_name_offset.to_be_bytes());
            bytes.extend(u32::try_from(backing.len()).unwrap().to_be_bytes());
            bytes.extend(backing.bytes().chain(filler));
            fs::write(dir.path().join(&name), &bytes).unwrap();
            let sha256 = hex::encode(Sha256::digest(&bytes));
            chain.write_checksums(dir.path(), &name, &sha256).unwrap();
            chain = Chain::verify(dir.path(), &name).unwrap();
            names.push(name);
        }
        (dir, names)
    }

    #[test]
    fn an_intact_chain_verifies_and_passes_sha256sum() {
        let (dir, names) = chain_of_three();
        // These files have similar names, but are not backups of the disk `web`.
        for other in [
            "web.restored.qcow2",
            "web.data.2030-01-01T000000-000000.qcow2",
            "web2.qcow2",
        ] {
            fs::write(dir.path().join(other), "").unwrap();
        }
        assert_eq!(newest(dir.path(), "web").unwrap().as_ref(), names.last());
        let chain = Chain::verify(dir.path(), &names[2]).unwrap();
        assert_eq!(chain.links.len(), 3);
        chain.check_untouched(dir.path()).unwrap();

        let output = Command::new("sha256sum")
            .arg("-c")
            .arg(format!("{}.sha256", names[2]))
            .current_dir(&dir)
            .output()
            .unwrap();
        let report = String::from_utf8(output.stdout).unwrap();
        assert_eq!(report.matches(": OK").count(), 3);
    }

    #[test]
    fn damage_to_any_link_is_reported_with_its_file_name() {
        // A damage gets the file's path and contents. It is paired with a part of the expected error message.
        type Damage = fn(&Path, Vec<u8>) -> io::Result<()>;
        let damages: [(Damage, &str); 5] = [
            (|path, _| fs::remove_file(path), "is missing"),
            (
                |path, bytes| fs::write(path, &bytes[..bytes.len() - 1]),
                "truncated",
            ),
            (|path, _| fs::write(path, ""), "truncated"),
            // Change the last byte, which keeps the size.
            (
                |path, bytes| fs::write(path, [&bytes[..bytes.len() - 1], &[8]].concat()),
                "changed",
            ),
            (
                |path, _| fs::remove_file(path).and_then(|()| fs::create_dir(path)),
                "not a backup",
            ),
        ];
        for (damage, expected) in damages {
            for link in 0..3 {
                let (dir, names) = chain_of_three();
                let path = dir.path().join(&names[link]);
                damage(&path, fs::read(&path).unwrap()).unwrap();
                let error = Chain::verify(dir.path(), &names[2]).unwrap_err().to_string();
                assert!(error.contains(expected), "{error}");
                assert!(error.contains(&names[link]), "{error}");
            }
        }
    }

    #[test]
    fn a_link_without_a_checksum_is_not_trusted() {
        let (dir, names) = chain_of_three();
        let list = dir.path().join(format!("{}.sha256", names[2]));
        let text = fs::read_to_string(&list).unwrap();
        let (_oldest, newer_checksums) = text.split_once('\n').unwrap();
        fs::write(&list, newer_checksums).unwrap();
        let verify = || Chain::verify(dir.path(), &names[2]).unwrap_err();
        assert!(matches!(verify(), ChainError::NoChecksum(name) if name == names[0]));
        fs::remove_file(&list).unwrap();
        assert!(matches!(verify(), ChainError::NoChecksum(name) if name == names[2]));
    }

    #[test]
    fn a_link_deleted_during_a_backup_is_detected() {
        let (dir, names) = chain_of_three();
        let chain = Chain::verify(dir.path(), &names[2]).unwrap();
        fs::remove_file(dir.path().join(&names[0])).unwrap();
        assert!(matches!(
            chain.check_untouched(dir.path()),
            Err(ChainError::Missing(_))
        ));
    }

    #[test]
    fn checksums_survive_a_power_cut() {
        let Some(scenario) = test_env::power_cut::begin() else {
            // The test has already run again in a traced child process, and its writes were checked there.
            return;
        };
        Chain::default()
            .write_checksums(scenario.dir(), "web", "00")
            .unwrap();
        scenario.acknowledge("write");
    }
}
