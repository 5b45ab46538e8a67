//! Reads DNSSEC key files for an import. The server interprets them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::Result;
use flashdns_client::dnssec::ImportedKey;
use flashdns_client::types::KeyRole;

use crate::commands::text_file;

/// Twice the size of the largest RSA key's file.
const MAX_FILE_BYTES: u64 = 14 << 10;

fn text(path: &Path) -> Result<String> {
    text_file::read_lossy("DNSSEC key file", path, MAX_FILE_BYTES)
}

/// Reads each key once. BIND keeps a key in `.private`, `.key` and `.state` files of one name; any of them stands for the key.
pub(super) fn read(paths: &[PathBuf], role: Option<KeyRole>) -> Result<Vec<ImportedKey>> {
    let mut keys = Vec::new();
    let mut seen = BTreeSet::new();
    for path in paths {
        let is_binds = path
            .extension()
            .is_some_and(|end| end == "private" || end == "key" || end == "state");
        let private = path.with_extension("private");
        let public = path.with_extension("key");
        let mut key = ImportedKey::default();
        key.role = role;
        let content = text(path)?;
        let is_private = content.contains("PRIVATE KEY") || content.contains("Private-key-format");
        if is_binds && (*path == private || !is_private) {
            if !seen.insert(private.clone()) {
                continue;
            }
            // An unreadable private key must be an error, not a key that is only published.
            key.private_key = private.try_exists()?.then(|| text(&private)).transpose()?;
            key.dnskey = public.try_exists()?.then(|| text(&public)).transpose()?;
        } else {
            key.private_key = Some(content);
        }
        keys.push(key);
    }
    Ok(keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_of_one_key_are_one_key() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name: &str, bytes: &[u8]| {
            std::fs::write(folder.path().join(name), bytes).unwrap();
            folder.path().join(name)
        };
        let paths = [
            write("Kz.+013+00001.key", b"\xff\xfek\0"),
            write("Kz.+013+00001.private", b"Private-key-format"),
            write("Kz.+013+00001.state", b"s"),
            write("Kz.+013+00002.key", b"old"),
            write("exported.key", b"BEGIN PRIVATE KEY"),
        ];
        let keys = read(&paths, None).unwrap();
        let parts: Vec<_> = keys
            .iter()
            .map(|key| (key.private_key.as_deref(), key.dnskey.as_deref()))
            .collect();
        let expected = [
            (Some("Private-key-format"), Some("k")),
            (None, Some("old")),
            (Some("BEGIN PRIVATE KEY"), None),
        ];
        assert_eq!(parts, expected);
        assert!(read(&[folder.path().join("missing.private")], None).is_err());
    }
}
