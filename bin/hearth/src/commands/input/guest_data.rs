//! Reads and validates the files passed to `vm create --ssh-key` and `--user-data`.

use std::path::{Path, PathBuf};

use anyhow::Result;
use hearth_types::ErrorKind;
use plasmavmc_core::{Explanation, Limits, UserData, decode_text, parse_ssh_keys};

use super::text_file::{invalid_file_error, read_small_file};
use crate::failure::fail;
use crate::output::note;

const SMALLEST_USER_DATA_LIMIT: usize = 32 << 10;

/// Returns the distinct keys of all files as `authorized_keys` lines.
pub(crate) fn ssh_keys(files: &[PathBuf]) -> Result<Vec<String>> {
    const FILE_KIND: &str = "SSH key file";
    let mut lines = Vec::new();
    for file in files {
        // The base64 part of every SSH public key starts with `AAAA`.
        let looks_like_key = file.to_string_lossy().contains(" AAAA");
        if !file.exists() && looks_like_key {
            // The argument may be a secret, so the error does not echo it.
            return Err(fail(
                ErrorKind::InvalidArgument,
                "--ssh-key takes the name of a file, not the key itself",
                "for example, --ssh-key ~/.ssh/id_ed25519.pub",
            ));
        }
        let text = decode_text(&read_small_file(FILE_KIND, file)?)
            .map_err(|error| invalid_file_error(FILE_KIND, file, error))?;
        let keys = parse_ssh_keys(&text).map_err(|error| invalid_file_error(FILE_KIND, file, error))?;
        if keys.is_empty() {
            return Err(invalid_file_error(
                FILE_KIND,
                file,
                Explanation::new("it contains no key").hint("use a .pub file, such as ~/.ssh/id_ed25519.pub"),
            ));
        }
        for (number, key) in (1..).zip(keys) {
            if let Some(warning) = key.warning {
                note(format!("warning: key {number} of `{}` {warning}", file.display()));
            }
            if !lines.contains(&key.line) {
                lines.push(key.line);
            }
        }
    }
    Ok(lines)
}

/// Reads a user data file and returns the value for the request's `user_data`.
pub(crate) fn user_data(file: &Path) -> Result<String> {
    const FILE_KIND: &str = "user data file";
    let bytes = read_small_file(FILE_KIND, file)?;
    // Only the server knows its size limit. Data that exceeds a limit stays compressed, so the lowest limit
    // that fits yields the form that a server is most likely to accept. Try the limits in increasing order.
    let data = UserData::from_bytes(&bytes, SMALLEST_USER_DATA_LIMIT)
        .or_else(|_| UserData::from_bytes(&bytes, Limits::default().max_user_data_bytes))
        .or_else(|_| UserData::from_bytes(&bytes, plasmavmc_core::MAX_USER_DATA_LIMIT))
        .map_err(|error| invalid_file_error(FILE_KIND, file, error))?;
    if let Some(warning) = data.warning() {
        note(format!("warning: user data `{}`: {warning}", file.display()));
    }
    Ok(data.into_stored())
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str =
        "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIGCSLepQd+6TnlADzy7nZI9VNQmvkSViPRrMFuj5UiRP ada@laptop";

    #[test]
    fn key_files_are_decoded_and_merged_and_errors_name_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, bytes: &[u8]| {
            std::fs::write(dir.path().join(name), bytes).unwrap();
            dir.path().join(name)
        };
        let windows = format!("\u{feff}{KEY}\r\n");
        let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let files = [file("a.pub", windows.as_bytes()), file("b.pub", &utf16)];
        assert_eq!(ssh_keys(&files).unwrap(), [KEY]);
        for (file, expected) in [
            (file("empty.pub", b""), "empty.pub`: it contains no key"),
            (
                file("page.pub", b"\n404: Not Found"),
                "page.pub`: line 2 is not an SSH public key",
            ),
            ("/dev/zero".into(), "larger than 2 MiB"),
            (KEY.into(), "not the key itself"),
        ] {
            let error = ssh_keys(&[file]).unwrap_err();
            assert_eq!(crate::failure::kind(&error), Some(ErrorKind::InvalidArgument));
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
