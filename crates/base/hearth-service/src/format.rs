//! Versions of stored formats: a reader checks the version first and refuses data from a newer build.
//!
//! A *marker* is the file, field or key that holds the version. A missing marker means version 1, so data
//! from before the markers needs no migration. The formats are listed in docs/guides/formats.md.

use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::path::Path;

use serde::Deserialize;
use serde::de::DeserializeOwned;

/// The file that holds the version of a directory's contents, as a decimal number.
pub const MARKER_FILE: &str = "FORMAT";

/// A stored format, with the newest version of it that this build reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Format {
    name: &'static str,
    version: u32,
}

/// A version check failed, so the stored data was not parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VersionError {
    /// A newer build wrote the data.
    #[error(
        "{what} has format version {found}, but this build of Hearth reads only up to version {supported}; \
         run the newer build that wrote it, or restore a backup from before the upgrade"
    )]
    Newer {
        /// The format's name and the data's location.
        what: String,
        /// The stored version.
        found: u64,
        /// The newest version that this build reads.
        supported: u32,
    },
    /// The marker is present but unusable.
    #[error(
        "{what} has an unreadable format version ({reason}); correct it or restore the data from a backup"
    )]
    Unreadable {
        /// The format's name and the data's location.
        what: String,
        /// What is wrong with the marker.
        reason: String,
    },
}

impl From<VersionError> for io::Error {
    fn from(error: VersionError) -> Self {
        Self::new(ErrorKind::InvalidData, error)
    }
}

impl Format {
    /// Creates a format. `name` begins its error messages, for example "the context file".
    #[must_use]
    pub const fn new(name: &'static str, version: u32) -> Self {
        Self { name, version }
    }

    /// Fails if `found` is newer than this build supports. `location` is the data's path or key, and may be
    /// empty.
    pub fn check(self, location: impl Display, found: u64) -> Result<(), VersionError> {
        if found <= u64::from(self.version) {
            return Ok(());
        }
        Err(VersionError::Newer {
            what: self.describe(location),
            found,
            supported: self.version,
        })
    }

    /// Checks a marker that consists of a decimal number. Fails if the version is newer or not a number.
    pub fn check_text(self, location: impl Display, marker: &[u8]) -> Result<(), VersionError> {
        let text = String::from_utf8_lossy(marker);
        let text = text.trim_start_matches('\u{feff}').trim();
        match text.parse() {
            Ok(found) => self.check(location, found),
            Err(_) => Err(self.unreadable(location, format!("`{text:.40}` is not a whole number"))),
        }
    }

    /// Checks the [`MARKER_FILE`] of a directory. Fails if the version is newer or cannot be read; a missing
    /// directory or marker passes.
    pub fn check_directory(self, directory: &Path) -> Result<(), VersionError> {
        match std::fs::read(directory.join(MARKER_FILE)) {
            Ok(marker) => self.check_text(directory.display(), &marker),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(()),
            Err(error) => Err(self.unreadable(directory.display(), format!("{MARKER_FILE}: {error}"))),
        }
    }

    /// Checks the top-level `field` of a JSON object. Fails if the version is newer or not a number. Input
    /// that is not an object passes, and is left for the caller's parser to report.
    pub fn check_json(self, location: impl Display, field: &str, json: &[u8]) -> Result<(), VersionError> {
        if let Some(found) = leading_version(field, json) {
            return self.check(location, found);
        }
        let object = serde_json::from_slice::<serde_json::Map<_, _>>(json).unwrap_or_default();
        match object.get(field) {
            Some(marker) => self.check_text(location, marker.to_string().as_bytes()),
            None => Ok(()),
        }
    }

    /// Checks the top-level key `version` of a TOML file. Fails if the version is newer or not a number.
    /// Invalid TOML passes, and is left for the caller's parser to report.
    pub fn check_toml(self, path: &Path, text: &str) -> Result<(), VersionError> {
        let Some(marker) = toml_version(text) else {
            return Ok(());
        };
        match marker.get_ref() {
            // A TOML integer can be negative, which `check_text` reports as unreadable.
            toml::Value::Integer(found) => self.check_text(path.display(), found.to_string().as_bytes()),
            other => Err(self.unreadable(
                path.display(),
                format!("`version` is a {}, not a whole number", other.type_str()),
            )),
        }
    }

    fn describe(self, location: impl Display) -> String {
        match location.to_string().as_str() {
            "" => self.name.to_owned(),
            location => format!("{} `{location}`", self.name),
        }
    }

    fn unreadable(self, location: impl Display, reason: String) -> VersionError {
        VersionError::Unreadable {
            what: self.describe(location),
            reason,
        }
    }
}

/// Parses a TOML file that has passed [`Format::check_toml`], hiding the key `version` from `T`.
pub fn parse_toml<T: DeserializeOwned>(text: &str) -> Result<T, toml::de::Error> {
    let mut text = text.to_owned();
    if let Some(marker) = toml_version(&text) {
        // Blank the line instead of removing it, so that errors keep their line numbers.
        let value = marker.span();
        let previous_newline = text.get(..value.start).and_then(|before| before.rfind('\n'));
        let line_start = previous_newline.map_or(0, |newline| newline + 1);
        text.replace_range(line_start..value.end, "");
    }
    toml::from_str(&text)
}

fn toml_version(text: &str) -> Option<toml::Spanned<toml::Value>> {
    #[derive(Deserialize)]
    struct Marker {
        version: Option<toml::Spanned<toml::Value>>,
    }
    toml::from_str::<Marker>(text).ok()?.version
}

/// Returns `N` if the JSON starts with exactly `{"FIELD":N`, as Hearth's records do. This fast path avoids
/// parsing every record twice.
fn leading_version(field: &str, json: &[u8]) -> Option<u64> {
    let after_field = json.strip_prefix(b"{\"")?.strip_prefix(field.as_bytes())?;
    let after_colon = after_field.strip_prefix(b"\":")?;
    let digits = after_colon.split(|byte| matches!(byte, b',' | b'}')).next()?;
    std::str::from_utf8(digits).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const FORMAT: Format = Format::new("the record", 1);

    #[test]
    fn a_newer_version_is_refused_with_both_versions_and_a_remedy() {
        assert_eq!(
            FORMAT.check("/a/b", 3).unwrap_err().to_string(),
            "the record `/a/b` has format version 3, but this build of Hearth reads only up to version 1; \
             run the newer build that wrote it, or restore a backup from before the upgrade"
        );
    }

    #[test]
    fn json_versions_are_found_anywhere_at_the_top_level() {
        let check = |json: &str| FORMAT.check_json("", "v", json.as_bytes());
        for json in [
            r#"{"v":1}"#,
            "{}",
            r#"{"vv":2}"#,
            r#"{"a":{"v":2}}"#,
            "[2]",
            "junk",
        ] {
            assert_eq!(check(json), Ok(()), "{json}");
        }
        for json in [r#"{"v":2}"#, r#"{"v":2,"a":1}"#, r#"{ "a": 1, "v": 2 }"#] {
            assert!(
                matches!(check(json), Err(VersionError::Newer { found: 2, .. })),
                "{json}"
            );
        }
        for json in [r#"{"v":"1"}"#, r#"{"v":1.5}"#, r#"{"v":-1}"#, r#"{"v":null}"#] {
            assert!(
                matches!(check(json), Err(VersionError::Unreadable { .. })),
                "{json}"
            );
        }
    }

    #[test]
    fn a_directory_without_a_marker_has_version_1() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(FORMAT.check_directory(&dir.path().join("missing")), Ok(()));
        assert_eq!(FORMAT.check_directory(dir.path()), Ok(()));
        let check = |marker: &str| {
            std::fs::write(dir.path().join(MARKER_FILE), marker).unwrap();
            FORMAT.check_directory(dir.path())
        };
        assert_eq!(check("\u{feff}1\r\n"), Ok(()));
        assert!(matches!(check("2\n"), Err(VersionError::Newer { found: 2, .. })));
        assert!(matches!(check(""), Err(VersionError::Unreadable { .. })));
    }

    #[test]
    fn toml_versions_are_checked_and_hidden_from_the_parser() {
        #[derive(Debug, Deserialize, PartialEq)]
        #[serde(deny_unknown_fields)]
        struct File {
            a: u32,
        }
        let check = |text: &str| FORMAT.check_toml(Path::new("f"), text);
        for text in [
            "a = 7",
            "version = 1\na = 7",
            "\u{feff}version = 1\r\na = 7",
            "a = 7\n version = 1 # b",
        ] {
            assert_eq!(check(text), Ok(()), "{text}");
            assert_eq!(parse_toml(text), Ok(File { a: 7 }), "{text}");
        }
        assert!(matches!(
            check("version = 2\nb = 1"),
            Err(VersionError::Newer { .. })
        ));
        assert!(matches!(
            check("version = \"2\""),
            Err(VersionError::Unreadable { .. })
        ));
        assert_eq!(check("[table]\nversion = 2"), Ok(()));
        let error = parse_toml::<File>("version = 1\na = 7\nb = 1").unwrap_err();
        assert!(error.to_string().contains("line 3"), "{error}");
    }
}
