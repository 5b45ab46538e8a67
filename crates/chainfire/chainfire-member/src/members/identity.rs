//! The files that store a member's identity.
//!
//! `DATA/member` holds the cluster id, the member id and whether the member was removed. A random disk id is
//! stored beside the Raft log, so that losing the log also loses the id.

use std::{
    io::ErrorKind,
    path::{Path, PathBuf},
};

use hearth_disk::durable;
use raft_host::NodeId;

use crate::error::ServerError;

/// Stored in the data directory.
const MEMBER_FILE: &str = "member";
/// Stored in the Raft log's directory.
const DISK_FILE: &str = "DISK";

/// The contents of `DATA/member`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberFile {
    pub cluster: u64,
    pub id: NodeId,
    /// The member joined an existing cluster, so it must never found one of its own.
    pub joined: bool,
    /// The member was removed from the cluster, so it must never start again.
    pub removed: bool,
}

impl MemberFile {
    /// Reads the file from a data directory. Returns `None` if it does not exist.
    pub fn read(data_dir: &Path) -> Result<Option<MemberFile>, ServerError> {
        let path = data_dir.join(MEMBER_FILE);
        match std::fs::read_to_string(&path) {
            Ok(text) => match MemberFile::parse(&text) {
                Some(file) => Ok(Some(file)),
                None => Err(ServerError::Damaged(format!(
                    "the file `{}` is malformed",
                    path.display()
                ))),
            },
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(source) => Err(ServerError::DataDir { path, source }),
        }
    }

    /// Writes the file durably.
    pub fn write(&self, data_dir: &Path) -> Result<(), ServerError> {
        write_durably(data_dir, MEMBER_FILE, &self.text())
    }

    fn text(&self) -> String {
        format!(
            "# Written by this member; do not change it, do not copy it to another member.\n\
             cluster = {:x}\nid = {:x}\njoined = {}\nremoved = {}\n",
            self.cluster, self.id, self.joined, self.removed
        )
    }

    fn parse(text: &str) -> Option<MemberFile> {
        let field = |name: &str| {
            text.lines()
                .filter_map(|line| line.split_once('='))
                .find(|(key, _)| key.trim() == name)
                .map(|(_, value)| value.trim())
        };
        let hex_field = |name: &str| u64::from_str_radix(field(name)?, 16).ok();
        Some(MemberFile {
            cluster: hex_field("cluster")?,
            id: hex_field("id")?,
            joined: field("joined")?.parse().ok()?,
            removed: field("removed")?.parse().ok()?,
        })
    }
}

/// Returns the disk id stored beside the Raft log, generating it on first use. The id is never 0.
pub(crate) fn load_or_create_disk_id(log_dir: &Path) -> Result<u64, ServerError> {
    let path = log_dir.join(DISK_FILE);
    match std::fs::read_to_string(&path) {
        Ok(text) => u64::from_str_radix(text.trim(), 16)
            .ok()
            .filter(|disk| *disk != 0)
            .ok_or_else(|| ServerError::Damaged(format!("the file `{}` is malformed", path.display()))),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let disk = rand::random::<u64>().max(1);
            write_durably(log_dir, DISK_FILE, &format!("{disk:x}\n"))?;
            Ok(disk)
        }
        Err(source) => Err(ServerError::DataDir { path, source }),
    }
}

/// Whether the directory contains a Raft log.
pub(crate) fn has_log(log_dir: &Path) -> bool {
    let Ok(entries) = std::fs::read_dir(log_dir) else {
        return false;
    };
    entries.flatten().any(|entry| {
        entry
            .path()
            .extension()
            .is_some_and(|extension| extension == "raftlog")
    })
}

fn write_durably(dir: &Path, name: &str, text: &str) -> Result<(), ServerError> {
    let path: PathBuf = dir.join(name);
    durable::write(&path, text.as_bytes(), 0o666).map_err(|source| ServerError::DataDir {
        path: path.clone(),
        source,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_round_trip_and_corruption_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(MemberFile::read(dir.path()).unwrap(), None);
        let file = MemberFile {
            cluster: u64::MAX,
            id: 7,
            joined: true,
            removed: false,
        };
        file.write(dir.path()).unwrap();
        assert_eq!(MemberFile::read(dir.path()).unwrap(), Some(file));
        let first = load_or_create_disk_id(dir.path()).unwrap();
        assert_eq!(load_or_create_disk_id(dir.path()).unwrap(), first);
        assert!(!has_log(dir.path()));

        // A member file that lacks fields, and a disk id of 0, are both malformed.
        std::fs::write(dir.path().join(MEMBER_FILE), "id = 7\n").unwrap();
        assert!(
            MemberFile::read(dir.path())
                .unwrap_err()
                .to_string()
                .contains("malformed")
        );
        std::fs::write(dir.path().join(DISK_FILE), "0\n").unwrap();
        assert!(
            load_or_create_disk_id(dir.path())
                .unwrap_err()
                .to_string()
                .contains("malformed")
        );
    }

    #[test]
    fn a_member_file_needs_every_field_and_remembers_a_removal() {
        let file = MemberFile {
            cluster: 1,
            id: 7,
            joined: false,
            removed: true,
        };
        let text = file.text();
        assert_eq!(MemberFile::parse(&text), Some(file));
        for field in ["cluster =", "id =", "joined =", "removed ="] {
            assert_eq!(
                MemberFile::parse(&text.replace(field, "other =")),
                None,
                "{field}"
            );
            let malformed = text.replace(field, &format!("{field} ?"));
            assert_eq!(MemberFile::parse(&malformed), None, "{field}");
        }
    }

    #[test]
    fn an_unreadable_file_does_not_count_as_absent() {
        let dir = tempfile::tempdir().unwrap();
        for name in [MEMBER_FILE, DISK_FILE, crate::incarnation::FILE] {
            std::fs::write(dir.path().join(name), b"\xff").unwrap();
        }
        MemberFile::read(dir.path()).unwrap_err();
        load_or_create_disk_id(dir.path()).unwrap_err();
        crate::incarnation::read(dir.path()).unwrap_err();
    }
}
