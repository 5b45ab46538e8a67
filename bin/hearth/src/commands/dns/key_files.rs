//! Reads DNSSEC key files for an import. Their contents are parsed by the server.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::Result;
use flashdns_client::dnssec::ImportedKey;
use flashdns_client::types::KeyRole;

use crate::commands::input::text_file;

/// Twice the size of the largest RSA key's file.
const MAX_FILE_BYTES: u64 = 14 << 10;

fn read_key_file(path: &Path) -> Result<String> {
    text_file::read_lossy("DNSSEC key file", path, MAX_FILE_BYTES)
}

/// Reads each key once. BIND stores a key in `.private`, `.key` and `.state` files with the same stem, and
/// the path of any of them selects the key.
pub(super) fn read(paths: &[PathBuf], role: Option<KeyRole>) -> Result<Vec<ImportedKey>> {
    let mut keys = Vec::new();
    let mut seen_private_paths = BTreeSet::new();
    for path in paths {
        let has_bind_extension = path
            .extension()
            .is_some_and(|extension| extension == "private" || extension == "key" || extension == "state");
        let private_path = path.with_extension("private");
        let public_path = path.with_extension("key");
        let mut key = ImportedKey::default();
        key.role = role;
        let content = read_key_file(path)?;
        let is_private = content.contains("PRIVATE KEY") || content.contains("Private-key-format");
        // BIND stores a private key only in `.private`. A private key in a file such as `NAME.key` is
        // therefore another server's export, which is imported on its own.
        let is_foreign_export = is_private && *path != private_path;
        if has_bind_extension && !is_foreign_export {
            let is_new_key = seen_private_paths.insert(private_path.clone());
            if !is_new_key {
                continue;
            }
            // A key without a private file is only published and never signs. A private file that exists but
            // is unreadable must be an error, or the key would silently be imported in that way.
            if private_path.try_exists()? {
                key.private_key = Some(read_key_file(&private_path)?);
            }
            if public_path.try_exists()? {
                key.dnskey = Some(read_key_file(&public_path)?);
            }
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
    fn bind_files_with_the_same_stem_form_one_key() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, bytes: &[u8]| {
            std::fs::write(dir.path().join(name), bytes).unwrap();
            dir.path().join(name)
        };
        let paths = [
            // Three files of one key. The first holds the text `k` in UTF-16.
            write("Kz.+013+00001.key", b"\xff\xfek\0"),
            write("Kz.+013+00001.private", b"Private-key-format"),
            write("Kz.+013+00001.state", b"s"),
            // A key without a private file, and another server's export.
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
        assert!(read(&[dir.path().join("missing.private")], None).is_err());
    }
}
