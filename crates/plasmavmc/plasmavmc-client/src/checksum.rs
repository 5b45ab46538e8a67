//! Parses checksums in the formats in which image publishers provide them.

use std::fmt;

/// Maximum size of a checksum file.
pub const MAX_FILE_BYTES: usize = 1 << 20;
/// Shorter runs of hexadecimal digits are more likely words or sizes than digests.
const MIN_DIGEST_DIGITS: usize = 32;

/// A supported hash function. Later variants are stronger and are preferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Algorithm {
    Sha256,
    Sha512,
}

impl fmt::Display for Algorithm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Sha256 => "SHA-256",
            Self::Sha512 => "SHA-512",
        })
    }
}

/// The expected digest of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checksum {
    pub algorithm: Algorithm,
    /// Lower-case hexadecimal digits.
    pub digest: String,
}

/// Decodes a checksum file. It may be UTF-8, or UTF-16 with a byte order mark, as PowerShell writes it.
#[must_use]
pub fn decode(bytes: &[u8]) -> String {
    hearth_text::decode_lossy(bytes).unwrap_or_else(|_| String::from_utf8_lossy(bytes).into_owned())
}

/// Returns whether any line of the text contains a digest.
#[must_use]
pub fn has_digest(text: &str) -> bool {
    text.lines().any(|line| parse_line(line).is_some())
}

/// Returns the last segment of a URL's path, percent-decoded.
#[must_use]
pub fn url_file_name(url: &str) -> String {
    let path = url.split(['?', '#']).next().unwrap_or(url);
    let mut rest = path.rsplit('/').next().unwrap_or(path).as_bytes();
    let mut name = Vec::new();
    while let Some((first, tail)) = rest.split_first() {
        if *first == b'%'
            && let Some((digits, after_escape)) = tail.split_at_checked(2)
            && let Ok(decoded) = hex::decode(digits)
        {
            name.extend(decoded);
            rest = after_escape;
        } else {
            name.push(*first);
            rest = tail;
        }
    }
    String::from_utf8_lossy(&name).into_owned()
}

/// A parsed line that contains a digest.
struct Line<'a> {
    /// The algorithm's name, if the line has one.
    label: Option<&'a str>,
    digest: &'a str,
    file: Option<&'a str>,
}

impl Line<'_> {
    /// Validates the digest. The error describes why it cannot be used.
    fn checksum(&self) -> Result<Checksum, String> {
        // Normalize the label, so that `SHA-256` becomes `sha256`, and OpenSSL's `SHA2-256` becomes
        // `sha2256`.
        let label = self
            .label
            .map(|label| label.to_ascii_lowercase().replace(['-', '_', ' '], ""));
        // The number of digits identifies the algorithm. A label, if there is one, must agree with it.
        let algorithm = match (label.as_deref(), self.digest.len()) {
            (None | Some("sha256" | "sha2256" | "sha256sum"), 64) => Algorithm::Sha256,
            (None | Some("sha512" | "sha2512" | "sha512sum"), 128) => Algorithm::Sha512,
            (None | Some("md5"), 32) => return Err("is an MD5, which is not safe to rely on".to_owned()),
            (None | Some("sha1"), 40) => return Err("is a SHA-1, which is not safe to rely on".to_owned()),
            (Some(label), digits) => return Err(format!("is marked `{label}` and has {digits} digits")),
            (None, digits) => return Err(format!("has {digits} digits, not 64 (SHA-256) or 128 (SHA-512)")),
        };
        let digest = self.digest.to_ascii_lowercase();
        Ok(Checksum { algorithm, digest })
    }

    /// Whether the last component of the line's Unix or Windows path is `file_name`.
    fn is_for(&self, file_name: &str) -> bool {
        let base_name = self.file.and_then(|path| path.rsplit(['/', '\\']).next());
        base_name == Some(file_name)
    }
}

/// Parses `HEX`, `sha256:HEX`, `HEX  FILE`, `HEX *FILE`, `SHA256 (FILE) = HEX`, or `SHA256 HEX FILE`.
fn parse_line(line: &str) -> Option<Line<'_>> {
    let is_digest =
        |text: &str| text.len() >= MIN_DIGEST_DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    // Strip a byte order mark, surrounding quotes, and the backslash that coreutils puts before a line whose
    // file name has escapes.
    let line = line
        .trim_start_matches(['\u{feff}', '\\'])
        .trim()
        .trim_matches(['"', '\'']);
    if line.starts_with('#') {
        return None;
    }

    // The BSD format: `SHA256 (FILE) = HEX`.
    if let Some((head, digest)) = line.rsplit_once('=')
        && let Some(label_and_file) = head.trim_end().strip_suffix(')')
        && let Some((label, file)) = label_and_file.split_once('(')
        && is_digest(digest.trim())
    {
        return Some(Line {
            label: Some(label.trim()),
            digest: digest.trim(),
            file: Some(file),
        });
    }

    // All other formats: an optional algorithm, the digest, and an optional file name.
    let is_separator = |c: char| matches!(c, ':' | '=') || c.is_whitespace();
    let is_label = |word: &str| {
        ["sha", "md5", "blake"]
            .iter()
            .any(|start| word.to_ascii_lowercase().starts_with(start))
    };
    let (label, rest) = match line.split_once(is_separator) {
        Some((label, rest)) if is_label(label) => (Some(label), rest.trim_start_matches(is_separator)),
        _ => (None, line),
    };
    let (digest, file) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
    if !is_digest(digest) {
        return None;
    }
    // coreutils marks a file that was read in binary mode with `*`.
    let file = file.trim_start().trim_start_matches('*');
    let file = if file.is_empty() { None } else { Some(file) };
    Some(Line { label, digest, file })
}

/// Selects the checksum of `file_name` from a checksum file. Other lines, such as those of a PGP signature,
/// are skipped. Uses the `required` algorithm, or else the strongest one in the file.
///
/// # Errors
///
/// Fails if the text has no usable checksum. The error is the end of a sentence, such as "contains no
/// digest". The caller puts a description of the text before it.
pub fn select(text: &str, required: Option<Algorithm>, file_name: &str) -> Result<Checksum, String> {
    let mut lines: Vec<_> = text.split(['\n', '\r']).filter_map(parse_line).collect();
    // If the text lists only one file, ignore its name, because the local file may have been renamed.
    let lists_several_files = lines.iter().any(|line| line.file != lines[0].file);
    if lists_several_files {
        lines.retain(|line| line.is_for(file_name));
        if lines.is_empty() {
            return Err(format!("lists several files, but not `{file_name}`"));
        }
    }

    // Collect the usable checksums. If there is none, the last problem is reported.
    let mut problem = if text.trim_start().starts_with('<') {
        "is a web page".to_owned()
    } else {
        "contains no digest".to_owned()
    };
    let mut usable = Vec::new();
    for line in lines {
        match (line.checksum(), required) {
            (Ok(candidate), Some(required)) if candidate.algorithm != required => {
                problem = format!(
                    "is a {}, not a {required}; --checksum takes either",
                    candidate.algorithm
                );
            }
            (Ok(candidate), _) => usable.push(candidate),
            (Err(reason), _) => problem = reason,
        }
    }

    // Take the strongest algorithm. All of its digests must agree.
    let best = usable
        .iter()
        .max_by_key(|checksum| checksum.algorithm)
        .ok_or(problem)?;
    if usable
        .iter()
        .any(|other| other.algorithm == best.algorithm && other != best)
    {
        return Err(format!("gives different digests for `{file_name}`"));
    }
    Ok(best.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The SHA-256 of `abc`.
    const DIGEST: &str = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";

    #[test]
    fn every_published_format_is_parsed() {
        let upper = DIGEST.to_uppercase();
        let other = "1".repeat(64);
        let md5 = "2".repeat(32);
        // Each text gives `DIGEST` as the SHA-256 of `a.img`.
        for text in [
            DIGEST.to_owned(),
            format!(" {upper}\r\n"),
            format!("sha256:{DIGEST}"),
            format!("SHA-256: {upper}"),
            format!("\"{DIGEST}\""),
            format!("{DIGEST}  renamed since.img"),
            format!("{DIGEST}  -"),
            format!("SHA256 (a (1).img) = {DIGEST}"),
            format!("SHA2-256(a.img)= {DIGEST}"),
            format!("Algorithm Hash Path\r\n--------- ---- ----\r\nSHA256    {upper}   C:\\a.img\r\n"),
            format!("\u{feff}{DIGEST} *a.img\r\n{other} *a.img.xz\r\n"),
            format!("{other}  data.img\n{DIGEST}  ./images/a.img\n"),
            format!("MD5 (a.img) = {md5}\nSHA256 (a.img) = {DIGEST}\n"),
            format!(
                "-----BEGIN PGP SIGNED MESSAGE-----\nHash: SHA256\n\n# a.img: 3 bytes\nSHA256 (a.img) = {DIGEST}\n\
                 SHA256 (b.img) = {other}\n-----BEGIN PGP SIGNATURE-----\n\niQIzBAEBCAAdFiEE\n=AbCd\n-----END PGP SIGNATURE-----\n"
            ),
        ] {
            let checksum = select(&text, None, "a.img").unwrap_or_else(|reason| panic!("{text}: {reason}"));
            assert_eq!(checksum.algorithm, Algorithm::Sha256, "{text}");
            assert_eq!(checksum.digest, DIGEST, "{text}");
        }

        // The stronger algorithm wins, unless another one is required.
        let both = format!("SHA256 (a.img) = {DIGEST}\nSHA512 (a.img) = {DIGEST}{DIGEST}");
        assert_eq!(select(&both, None, "a.img").unwrap().algorithm, Algorithm::Sha512);
        assert_eq!(
            select(&both, Some(Algorithm::Sha256), "a.img").unwrap().digest,
            DIGEST
        );

        // UTF-16 with a byte order mark.
        assert_eq!(decode(b"\xff\xfea\0b\0"), "ab");
    }

    #[test]
    fn unusable_checksums_are_rejected_with_a_reason() {
        let other = "1".repeat(64);
        for (text, expected) in [
            (String::new(), "no digest"),
            ("<html>Not Found</html>".to_owned(), "a web page"),
            (DIGEST[..63].to_owned(), "63 digits"),
            (DIGEST[..32].to_owned(), "an MD5"),
            (DIGEST[..40].to_owned(), "a SHA-1"),
            (DIGEST.repeat(2), "a SHA-512, not a SHA-256"),
            (format!("sha512:{DIGEST}"), "marked `sha512` and has 64 digits"),
            (format!("SHA3-256 (a.img) = {DIGEST}"), "marked `sha3256`"),
            (
                format!("{DIGEST}  b.img\n{other}  c.img"),
                "several files, but not `a.img`",
            ),
            (format!("{DIGEST}  a.img\n{other}  a.img"), "different digests"),
        ] {
            let reason = select(&text, Some(Algorithm::Sha256), "a.img").unwrap_err();
            assert!(reason.contains(expected), "{text}: {reason}");
        }
    }
}
