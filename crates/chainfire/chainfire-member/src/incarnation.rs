//! The incarnation of the cluster that a data directory belongs to.
//!
//! A cluster that is restored from a backup, or recovered after losing its majority, is a new cluster. Its ID
//! and its member IDs, which are derived from its name, must change. Otherwise a message, vote or client of
//! the old cluster could be accepted by the new one. The file `DATA/incarnation` holds a suffix for the name.
//! The original cluster has no such file.

use std::{io, path::Path};

use crate::config::Chainfire;

/// Name of the incarnation file in the data directory.
pub const FILE: &str = "incarnation";
/// Maximum length of an incarnation.
pub(crate) const MAX_BYTES: usize = 64;

/// Reads the incarnation of a data directory. It is empty for the original cluster.
pub fn read(data_dir: &Path) -> io::Result<String> {
    let text = match std::fs::read_to_string(data_dir.join(FILE)) {
        Ok(text) => text.trim().to_owned(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(String::new()),
        Err(error) => return Err(error),
    };
    if is_valid(&text) {
        Ok(text)
    } else {
        Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "invalid incarnation: use 1 to 64 letters, digits, `-` and `_`",
        ))
    }
}

/// Whether `text` is a valid incarnation.
pub fn is_valid(text: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    !text.is_empty() && text.len() <= MAX_BYTES && text.bytes().all(allowed)
}

/// Returns the cluster name from which IDs are derived. An incarnation cannot contain the separator `#`, so
/// different incarnations of a cluster have different names.
pub fn full_name(cluster: &str, incarnation: &str) -> String {
    if incarnation.is_empty() {
        cluster.to_owned()
    } else {
        format!("{cluster}#{incarnation}")
    }
}

/// Returns a copy of `config` whose cluster name includes the incarnation.
pub fn apply_to_config(config: &Chainfire, incarnation: &str) -> Chainfire {
    Chainfire {
        cluster: full_name(&config.cluster, incarnation),
        ..config.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_file_reads_as_empty_and_invalid_content_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read(dir.path()).unwrap(), "");
        std::fs::write(dir.path().join(FILE), "a1-b_2\n").unwrap();
        assert_eq!(read(dir.path()).unwrap(), "a1-b_2");
        for invalid in ["", "a b", "a#b", &"x".repeat(65)] {
            std::fs::write(dir.path().join(FILE), invalid).unwrap();
            assert!(read(dir.path()).is_err(), "{invalid}");
        }
    }

    #[test]
    fn incarnations_have_distinct_names() {
        assert_eq!(full_name("hearth", ""), "hearth");
        assert_ne!(full_name("hearth", "a"), full_name("hearth", "b"));
    }
}
