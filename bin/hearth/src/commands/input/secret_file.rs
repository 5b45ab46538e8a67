//! Files that hold one secret, such as a passphrase or a token.

use std::path::Path;

use anyhow::Result;
use plasmavmc_client::backups::BackupSecret;
use plasmavmc_core::{Explain, Explanation, decode_text};

use super::text_file::{invalid_file_error, read_small_file};

pub(crate) fn load(file_kind: &str, file: &Path) -> Result<BackupSecret> {
    load_text(file_kind, file).map(Into::into)
}

pub(crate) fn load_text(file_kind: &str, file: &Path) -> Result<String> {
    parse(&read_small_file(file_kind, file)?).map_err(|reason| invalid_file_error(file_kind, file, reason))
}

/// Returns the file's only line. The encoding and line ending are not part of the secret, so that the same
/// passphrase saved by another editor opens the same backup repository.
fn parse(bytes: &[u8]) -> Result<String, Explanation> {
    let text = decode_text(bytes).map_err(|error| error.explain())?;
    let mut lines = text
        .split(['\r', '\n'])
        .map(str::trim)
        .filter(|line| !line.is_empty());
    let Some(line) = lines.next() else {
        return Err(Explanation::new("it is empty").hint("write the secret on one line"));
    };
    if lines.next().is_some() {
        return Err(Explanation::new("it has several lines").hint("write only the secret, on one line"));
    }
    if line.contains(|c: char| c.is_control() && c != '\t') {
        return Err(Explanation::new("it contains control characters").hint("write the secret as text"));
    }
    Ok(line.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_and_surrounding_white_space_are_not_part_of_the_secret() {
        let utf16: Vec<u8> = "\u{feff}grüne Tür\r\n"
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect();
        let utf8 = [
            "grüne Tür",
            "grüne Tür\n",
            "\u{feff}grüne Tür\r\n\r\n",
            "\n grüne Tür \r",
        ];
        for bytes in utf8.iter().map(|text| text.as_bytes()).chain([&utf16[..]]) {
            assert_eq!(parse(bytes).unwrap(), "grüne Tür");
        }
    }

    #[test]
    fn other_files_are_refused_without_showing_their_content() {
        for bytes in [
            &b""[..],
            b" \n",
            b"hunter2\nhunter3",
            b"hunter2\xff",
            b"hunter2\0",
        ] {
            assert!(!parse(bytes).unwrap_err().to_string().contains("hunter"));
        }
    }
}
