//! Protects the small files that hold a replica's identity. Their formats have no checksum, so a flipped bit
//! could turn one ID into another.
//!
//! The file `identity-copy` holds each file's length and contents, and then a checksum.

use std::io;
use std::path::Path;

use hearth_disk::durable;
use hearth_scrub::Reader;

use crate::set_file_aside;

const COPY_FILE: &str = "identity-copy";

/// The names of a replica's identity files, relative to its data directory.
#[derive(Clone, Copy, Debug)]
pub struct IdentityFiles(pub &'static [&'static str]);

impl IdentityFiles {
    /// Restores each file that differs from its copy in exactly one byte.
    ///
    /// Any other difference may be a new identity. Putting the old one back could then let a replica without
    /// its Raft log vote under its old ID.
    ///
    /// # Errors
    /// Fails if a damaged file cannot be replaced.
    pub fn mend(self, dir: &Path, reader: &Reader) -> io::Result<()> {
        // The service reports a file that cannot be read.
        let read = |name: &str| reader.read(&dir.join(name)).ok().flatten().unwrap_or_default();
        let copy_file = read(COPY_FILE);
        for (name, copy) in self.0.iter().zip(decode(&copy_file).unwrap_or_default()) {
            let contents = read(name);
            let differences = contents
                .iter()
                .zip(copy)
                .filter(|(found, copied)| found != copied);
            if contents.len() == copy.len() && differences.count() == 1 {
                set_file_aside(dir, name, &contents)?;
                durable::write(&dir.join(name), copy, 0o666)?;
            }
        }
        Ok(())
    }

    /// Updates the copy. Call this once the files have been read and accepted. A failure is only logged, so
    /// that a replica can start on a full disk.
    pub fn copy(self, dir: &Path) {
        let read = |name: &str| std::fs::read(dir.join(name)).unwrap_or_default();
        let encoded = encode(self.0.iter().map(|name| read(name)));
        if read(COPY_FILE) != encoded
            && let Err(error) = durable::write(&dir.join(COPY_FILE), &encoded, 0o666)
        {
            tracing::warn!(%error, "cannot copy the identity files");
        }
    }
}

fn encode(files: impl Iterator<Item = Vec<u8>>) -> Vec<u8> {
    let mut encoded = Vec::new();
    for contents in files {
        encoded.extend((contents.len() as u64).to_le_bytes());
        encoded.extend(contents);
    }
    encoded.extend(crc32fast::hash(&encoded).to_le_bytes());
    encoded
}

fn decode(encoded: &[u8]) -> Option<Vec<&[u8]>> {
    let (mut rest, checksum) = encoded.split_last_chunk()?;
    if crc32fast::hash(rest) != u32::from_le_bytes(*checksum) {
        return None;
    }
    let mut files = Vec::new();
    while let Some((length, after_length)) = rest.split_first_chunk() {
        let length = usize::try_from(u64::from_le_bytes(*length)).ok()?;
        let (contents, after_contents) = after_length.split_at_checked(length)?;
        files.push(contents);
        rest = after_contents;
    }
    Some(files)
}

#[cfg(test)]
mod guard_tests {
    use std::fs;

    use hearth_node::damage::archives;

    use super::*;

    const FILES: IdentityFiles = IdentityFiles(&["absent", "id"]);

    /// Copies the ID `1234`, changes it to `changed`, and returns it after mending, with the number of archives.
    fn mended(changed: &str, damages_copy: bool) -> (String, usize) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("id");
        fs::write(&path, "1234").unwrap();
        FILES.copy(dir.path());
        fs::write(&path, changed).unwrap();
        if damages_copy {
            let mut copy = fs::read(dir.path().join(COPY_FILE)).unwrap();
            copy[16] ^= 1;
            fs::write(dir.path().join(COPY_FILE), copy).unwrap();
        }
        FILES.mend(dir.path(), &Reader::Closed).unwrap();
        assert!(!dir.path().join("absent").exists());
        (fs::read_to_string(path).unwrap(), archives(dir.path()).len())
    }

    #[test]
    fn only_one_changed_byte_is_restored_and_only_from_an_intact_copy() {
        assert_eq!(mended("1235", false), ("1234".to_owned(), 1));
        for other_identity in ["1234", "1299", "12355", ""] {
            assert_eq!(mended(other_identity, false), (other_identity.to_owned(), 0));
        }
        assert_eq!(mended("1234", true), ("1234".to_owned(), 0));
    }
}
