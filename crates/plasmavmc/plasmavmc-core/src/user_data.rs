//! Parsing and storage of cloud-init user data, and warnings about common mistakes in it.
//!
//! User data is stored as text. Compressed input is stored decompressed if it then fits the size limit, so
//! that guests without cloud-init can read it. Otherwise it is stored as a MIME message with a gzip body.
//! The node's agent passes only the gzip data to the guest. Older agents pass the whole message, which
//! cloud-init can also read.

use std::fmt;
use std::io::{Read, Write};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use flate2::Compression;
use flate2::read::MultiGzDecoder;
use flate2::write::GzEncoder;
use serde::de::{Deserialize, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

use hearth_text::{BOM, EncodingError, decode_text};

use crate::explain::{Explain, Explanation};

/// The highest user data limit that a server can be configured with.
pub const MAX_USER_DATA_LIMIT: usize = 256 << 10;
/// Largest size of user data once it is decompressed.
const MAX_UNPACKED_BYTES: usize = 1 << 20;

const GZIP_MAGIC: &[u8] = b"\x1f\x8b";
/// The MIME headers that precede user data which is stored compressed.
const ENVELOPE: &str = "MIME-Version: 1.0\nContent-Type: application/gzip\nContent-Transfer-Encoding: base64\n\
                        Content-Disposition: attachment; filename=\"hearth-user-data\"\n\n";
/// The bytes that fill one line of 76 Base64 characters (RFC 2045 section 6.8).
const BYTES_PER_LINE: usize = 57;
/// Headers whose content is not checked (cloud-init's `INCLUSION_TYPES_MAP`). `#include` covers `#include-once`.
const OTHER_HEADERS: [&str; 5] = [
    "#include",
    "#part-handler",
    "#cloud-boothook",
    "#cloud-config-jsonp",
    "## template: jinja",
];
/// How far cloud-init looks for `MIME-Version:`.
const MIME_WINDOW: usize = 4096;

/// Why user data is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.explain())]
pub enum UserDataError {
    /// The uncompressed data exceeds the limit.
    TooLong { bytes: usize, max: usize },
    /// The data exceeds the limit even when compressed.
    TooLongCompressed { bytes: usize, max: usize },
    /// An Ignition or Talos configuration exceeds the limit. These guests do not read gzip, so compression
    /// cannot help.
    TooLongPlain { bytes: usize, max: usize },
    /// The data exceeds 1 MiB when decompressed.
    TooLongUnpacked,
    /// The gzip data is invalid.
    Gzip,
    /// The data is not valid text.
    Encoding(#[from] EncodingError),
}

impl Explain for UserDataError {
    fn explain(&self) -> Explanation {
        match self {
            Self::TooLong { bytes, max } => {
                Explanation::new(format!("user data of {bytes} bytes is too long")).hint(format!(
                    "the limit is {max}: compress it with gzip, or let it fetch the rest with `#include`"
                ))
            }
            Self::TooLongCompressed { bytes, max } => {
                Explanation::new(format!("compressed user data of {bytes} bytes is too long")).hint(format!(
                    "the limit is {max}: let it fetch the rest with `#include`"
                ))
            }
            Self::TooLongPlain { bytes, max } => Explanation::new(format!(
                "the configuration has {bytes} bytes, and the limit is {max}"
            ))
            .hint("shorten it, or raise `plasmavmc.max_user_data_bytes`"),
            Self::TooLongUnpacked => Explanation::new("user data is larger than 1 MiB when decompressed")
                .hint("let it fetch the rest with `#include`"),
            Self::Gzip => {
                Explanation::new("the gzip data is truncated or damaged").hint("compress the file again")
            }
            Self::Encoding(error) => error.explain(),
        }
    }
}

/// Validated user data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UserData {
    /// The decoded input, before line endings are normalised.
    text: String,
    /// The normalised text, or a MIME message with that text as gzip data.
    stored: String,
}

impl UserData {
    /// Parses the contents of a file: UTF-8 or UTF-16 text, optionally compressed with gzip.
    ///
    /// # Errors
    /// Fails if the data has another format, or if the guest would receive more than `max` bytes.
    pub fn from_bytes(bytes: &[u8], max: usize) -> Result<Self, UserDataError> {
        if !bytes.starts_with(GZIP_MAGIC) {
            return Self::from_text(&decode_text(bytes)?, max);
        }
        // Reading one byte more than the maximum shows whether the data is longer.
        let mut unpacked = Vec::new();
        MultiGzDecoder::new(bytes)
            .take(MAX_UNPACKED_BYTES as u64 + 1)
            .read_to_end(&mut unpacked)
            .map_err(|_| UserDataError::Gzip)?;
        if unpacked.len() > MAX_UNPACKED_BYTES {
            return Err(UserDataError::TooLongUnpacked);
        }
        let text = decode_text(&unpacked)?;
        let plain = normalise(&text);
        if plain.len() <= max {
            return Ok(Self { text, stored: plain });
        }
        if must_stay_uncompressed(&plain) {
            return Err(UserDataError::TooLongPlain {
                bytes: plain.len(),
                max,
            });
        }

        // The data can only fit compressed. Reuse the user's gzip data, unless decoding or normalising
        // changed the text.
        let packed = if plain.as_bytes() == unpacked {
            bytes.to_vec()
        } else {
            gzip(plain.as_bytes()).map_err(|_| UserDataError::Gzip)?
        };
        if packed.len() > max {
            return Err(UserDataError::TooLongCompressed {
                bytes: packed.len(),
                max,
            });
        }
        let stored = wrap_in_mime(&packed);
        Ok(Self { text, stored })
    }

    /// Parses text, which may already be in the stored form.
    ///
    /// # Errors
    /// Fails if the guest would receive more than `max` bytes.
    pub fn from_text(text: &str, max: usize) -> Result<Self, UserDataError> {
        let text = text.trim_start_matches(BOM).to_owned();
        let stored = normalise(&text);
        let bytes = for_guest(&stored).len();
        if bytes > max && must_stay_uncompressed(&stored) {
            return Err(UserDataError::TooLongPlain { bytes, max });
        }
        if bytes > max {
            return Err(UserDataError::TooLong { bytes, max });
        }
        Ok(Self { text, stored })
    }

    /// Returns the form that is sent in requests and stored in records.
    #[must_use]
    pub fn into_stored(self) -> String {
        self.stored
    }

    /// Returns why the guest would ignore this data or fail on it, if it would. MIME parts and the output of
    /// templates are not checked.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        let text = self.text.as_str();
        // cloud-init recognises the type by a header, ignoring case and leading whitespace.
        let head: String = text.trim_start().chars().take(MIME_WINDOW).collect();
        let head = head.to_lowercase();
        if head.is_empty() {
            return Some("it is empty".to_owned());
        }
        if head.starts_with("#!") {
            return script_warning(text).map(str::to_owned);
        }
        if OTHER_HEADERS.iter().any(|header| head.starts_with(header)) {
            return None;
        }
        if head.starts_with("#cloud-config-archive") {
            return yaml_warning(text, Shape::List);
        }
        if head.starts_with("#cloud-config") {
            return yaml_warning(text, Shape::Mapping);
        }

        // The remaining formats are recognised by their content.
        if head.contains("mime-version:") || is_talos(text) {
            return None;
        }
        if is_ignition(text) {
            return match serde_json::from_str::<IgnoredAny>(text) {
                Ok(_) => None,
                Err(error) => Some(format!("Ignition will stop the boot: invalid JSON: {error}")),
            };
        }
        let warning = if has_key(text, "variant:") && has_key(text, "version:") {
            "it is a Butane file, which guests cannot read: convert it with `butane`"
        } else {
            "cloud-init will ignore it: its first line must be `#cloud-config`, `#!/bin/sh` or another header that cloud-init knows"
        };
        Some(warning.to_owned())
    }
}

fn script_warning(script: &str) -> Option<&'static str> {
    if !script.starts_with("#!") {
        Some("the script will not run: remove the blank space in front of `#!`")
    } else if has_crlf(script) {
        Some(
            "the script has Windows line endings (CRLF), with which it would not run; the guest gets it with LF",
        )
    } else {
        None
    }
}

/// Returns whether `text` is an Ignition configuration, as used by Fedora CoreOS, Flatcar and openSUSE
/// MicroOS.
#[must_use]
pub fn is_ignition(text: &str) -> bool {
    text.trim_start().starts_with('{') && text.contains("\"ignition\"")
}

fn is_talos(text: &str) -> bool {
    has_key(text, "machine:") && has_key(text, "version:") && text.contains("v1alpha1")
}

fn has_key(yaml: &str, key: &str) -> bool {
    yaml.lines().any(|line| line.starts_with(key))
}

/// Converts stored user data to the bytes that the guest receives.
#[must_use]
pub fn for_guest(stored: &str) -> Vec<u8> {
    unwrap_from_mime(stored).unwrap_or_else(|| stored.into())
}

/// Returns the stored form of gzip data.
fn wrap_in_mime(packed: &[u8]) -> String {
    let mut message = ENVELOPE.to_owned();
    for line in packed.chunks(BYTES_PER_LINE) {
        message.push_str(&STANDARD.encode(line));
        message.push('\n');
    }
    message
}

/// Reverses [`wrap_in_mime`]. Returns `None` if `stored` has any other form.
fn unwrap_from_mime(stored: &str) -> Option<Vec<u8>> {
    let body = stored.strip_prefix(ENVELOPE)?;
    let packed = STANDARD.decode(body.replace('\n', "")).ok()?;
    // The limit applies to the gzip data. Extra line breaks would let the stored form grow without bound.
    let expected_lines = packed.len().div_ceil(BYTES_PER_LINE);
    if body.matches('\n').count() != expected_lines {
        return None;
    }
    Some(packed)
}

/// Returns whether `text` is for a guest that cannot read gzip.
fn must_stay_uncompressed(text: &str) -> bool {
    is_ignition(text) || is_talos(text)
}

fn gzip(bytes: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
    encoder.write_all(bytes)?;
    encoder.finish()
}

/// Returns whether the first line ends in CRLF.
fn has_crlf(text: &str) -> bool {
    text.split_once('\n')
        .is_some_and(|(first, _)| first.ends_with('\r'))
}

/// Converts CRLF to LF in scripts and cloud-config. cloud-init does this itself, but CirrOS, FreeBSD and the
/// tiny image that ships with Hearth do not.
fn normalise(text: &str) -> String {
    if has_crlf(text) && (text.starts_with("#!") || text.starts_with("#cloud-config")) {
        text.replace("\r\n", "\n")
    } else {
        text.to_owned()
    }
}

fn yaml_warning(text: &str, expected: Shape) -> Option<String> {
    let options = serde_saphyr::options! {
        non_finite_float_policy: serde_saphyr::NonFiniteFloatPolicy::AsString,
        ignore_binary_tag_for_string: true,
    };
    match serde_saphyr::from_str_with_options::<Option<Shape>>(text, options) {
        // The document is empty.
        Ok(None) => None,
        Ok(Some(shape)) if shape == expected => None,
        Ok(Some(_)) => Some(format!(
            "cloud-init will ignore it: its top level must be {expected}"
        )),
        Err(error) => {
            // Remove the library's hint, which is meant for programmers.
            let problem = error.without_snippet().to_string();
            let problem = problem.replace(", set DuplicateKeyPolicy in Options if acceptable", "");
            Some(format!(
                "cloud-init will ignore all or part of it: invalid YAML: {problem}"
            ))
        }
    }
}

/// The top level of a YAML document.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Shape {
    Mapping,
    List,
    Text,
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Mapping => "a YAML mapping (`key: value`)",
            Self::List => "a YAML list",
            Self::Text => "text",
        })
    }
}

impl<'de> Deserialize<'de> for Shape {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ShapeVisitor)
    }
}

struct ShapeVisitor;

impl<'de> Visitor<'de> for ShapeVisitor {
    type Value = Shape;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a mapping or a list")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Shape, A::Error> {
        IgnoredAny.visit_map(map)?;
        Ok(Shape::Mapping)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<Shape, A::Error> {
        IgnoredAny.visit_seq(list)?;
        Ok(Shape::List)
    }

    fn visit_str<E>(self, _: &str) -> Result<Shape, E> {
        Ok(Shape::Text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX: usize = 32 << 10;
    const CONFIG: &str = "#cloud-config\nwrite_files:\n- path: /etc/mark\n  content: \"grüß\"\n";

    fn guest_bytes(bytes: &[u8]) -> Vec<u8> {
        let stored = UserData::from_bytes(bytes, MAX).unwrap().into_stored();
        // The command line sends the stored form, and the server reads it again.
        assert_eq!(UserData::from_text(&stored, MAX).unwrap().into_stored(), stored);
        for_guest(&stored)
    }

    fn warning(text: &str) -> Option<String> {
        UserData::from_bytes(text.as_bytes(), MAX).unwrap().warning()
    }

    #[test]
    fn all_encodings_reach_the_guest_normalised() {
        for clean in [CONFIG, "#!/bin/sh\necho ran\n"] {
            let windows = format!("{BOM}{}", clean.replace('\n', "\r\n"));
            let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
            for form in [clean.as_bytes(), windows.as_bytes(), &utf16] {
                assert_eq!(guest_bytes(form), clean.as_bytes());
                assert_eq!(guest_bytes(&gzip(form).unwrap()), clean.as_bytes());
            }
        }
        let powershell = b"#ps1\r\nWrite-Host hi\r\n";
        assert_eq!(guest_bytes(powershell), powershell);
    }

    #[test]
    fn data_that_fits_only_compressed_reaches_the_guest_compressed() {
        let long = CONFIG.to_owned() + &"# filler\n".repeat(10_000);
        assert_eq!(
            UserData::from_bytes(long.as_bytes(), MAX),
            Err(UserDataError::TooLong {
                bytes: long.len(),
                max: MAX
            })
        );
        let packed = gzip(long.as_bytes()).unwrap();
        assert_eq!(guest_bytes(&packed), packed);
        let packed_with_bom = gzip(format!("{BOM}{long}").as_bytes()).unwrap();
        assert_eq!(guest_bytes(&packed_with_bom), packed);
        assert_eq!(
            UserData::from_bytes(&packed, 100),
            Err(UserDataError::TooLongCompressed {
                bytes: packed.len(),
                max: 100
            })
        );
    }

    #[test]
    fn damaged_and_oversized_input_is_refused() {
        let packed = gzip(CONFIG.as_bytes()).unwrap();
        // Every truncation that still has the gzip magic.
        for length in GZIP_MAGIC.len()..packed.len() {
            assert_eq!(
                UserData::from_bytes(&packed[..length], MAX),
                Err(UserDataError::Gzip)
            );
        }

        // Concatenated gzip streams, which unpack to about 400 MB.
        let bomb = gzip(&[b'#'; 4096]).unwrap().repeat(100_000);
        assert_eq!(
            UserData::from_bytes(&bomb, MAX),
            Err(UserDataError::TooLongUnpacked)
        );

        // Empty lines in the MIME envelope decode to nothing, but must still count towards the limit.
        let padded = ENVELOPE.to_owned() + &"\n".repeat(MAX);
        assert!(matches!(
            UserData::from_text(&padded, MAX),
            Err(UserDataError::TooLong { .. })
        ));
    }

    #[test]
    fn valid_user_data_gets_no_warning() {
        for text in [
            CONFIG,
            "#cloud-config",
            "#cloud-config\r\na: 1\r\n",
            "\n#Cloud-Config\n---\na: 1\n",
            "#cloud-config\n{\"runcmd\": [[\"ls\", \"/\"]]}",
            "#cloud-config\nruncmd: [\n  ls\n]\nx: \"a\nb\"\n",
            "#cloud-config\na: &x {b: 0644}\nc:\n  <<: *x\n  b: .inf\nd: !!binary |\n  H4sIAIDb/U8=\n",
            "#cloud-config-archive\n- type: text/cloud-config\n  content: x\n",
            "#cloud-config-jsonp\n[{\"op\": \"add\", \"path\": \"/a\", \"value\": 1}]",
            "#!/usr/bin/env python3\nprint(1)\n",
            "#include\nhttps://example.org/a\n",
            "#include-once\nhttps://example.org/a\n",
            "#cloud-boothook\n#!/bin/sh\n",
            "#part-handler\ndef list_types(): pass\n",
            "## template: jinja\n#cloud-config\n{% if x %}\na: {{ x }}\n{% endif %}\n",
            "Content-Type: multipart/mixed; boundary=\"b\"\r\nMIME-Version: 1.0\r\n\r\n--b--\r\n",
        ] {
            assert_eq!(warning(text), None, "{text}");
        }
    }

    #[test]
    fn unusable_user_data_gets_a_warning() {
        for (text, expected) in [
            ("", "empty"),
            ("write_files: []\n", "first line"),
            ("# cloud-config\na: 1\n", "first line"),
            ("---\n#cloud-config\na: 1\n", "first line"),
            (
                "Content-Type: multipart/mixed; boundary=b\n\n--b--\n",
                "first line",
            ),
            ("#cloud-config\nusers:\n\t- name: a\n", "line 3"),
            ("#cloud-config\na: [1\n", "invalid YAML"),
            (
                "#cloud-config\nruncmd: [a]\nruncmd: [b]\n",
                "duplicate mapping key: runcmd at line 3",
            ),
            ("#cloud-config\na: 1\n---\nb: 2\n", "invalid YAML"),
            ("#cloud-config\n- a\n", "mapping"),
            ("#cloud-config\napt-get update\n", "mapping"),
            ("#cloud-config-archive\na: 1\n", "list"),
            ("#!/bin/sh\r\necho ran\r\n", "CRLF"),
            ("\n#!/bin/sh\n", "in front of"),
        ] {
            let warning = warning(text).unwrap_or_default();
            assert!(
                warning.contains(expected) && !warning.contains('\n'),
                "{text}: {warning}"
            );
        }
    }

    #[test]
    fn ignition_and_talos_configurations_reach_the_guest_as_they_are() {
        let max = crate::Limits::default().max_user_data_bytes;
        let talos = format!(
            "version: v1alpha1 # schema\nmachine:\n{}---\nkind: HostnameConfig\n",
            "    # help\n".repeat(3100)
        );
        for text in [talos.as_str(), r#"{"ignition": {"version": "3.4.0"}}"#] {
            let data = UserData::from_bytes(text.as_bytes(), max).unwrap();
            assert_eq!(data.warning(), None);
            assert_eq!(for_guest(&data.into_stored()), text.as_bytes());
        }

        // Talos cannot read gzip, so compression does not get the data under a limit of 1000 bytes.
        let packed = UserData::from_bytes(&gzip(talos.as_bytes()).unwrap(), 1000);
        assert!(matches!(packed, Err(UserDataError::TooLongPlain { .. })));
        for (text, expected) in [
            (r#"{"ignition": {,}}"#, "invalid JSON"),
            ("variant: fcos\nversion: 1.5.0\n", "Butane"),
        ] {
            let warning = UserData::from_text(text, max).unwrap().warning().unwrap();
            assert!(warning.contains(expected));
        }
    }
}
