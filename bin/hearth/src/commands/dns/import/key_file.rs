//! Parses TSIG key files in the formats of `dig -k` and `kdig -k`.

use std::path::Path;

use anyhow::Result;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use flashdns_core::tsig::{Algorithm, Key};
use flashdns_core::zonefile::decode;

use crate::commands::input::text_file;
use crate::failure::invalid_argument;

const MAX_KEY_FILE_BYTES: u64 = 64 << 10;

pub(super) fn read(path: &Path) -> Result<Key> {
    let bytes = text_file::read_bytes("key file", path, MAX_KEY_FILE_BYTES)?;
    // The error must not quote the file, which holds a secret.
    decode(&bytes).ok().and_then(|text| parse(&text)).ok_or_else(|| {
        invalid_argument(
            format!("`{}` does not hold exactly one TSIG key", path.display()),
            "write `key NAME { algorithm hmac-sha256; secret \"BASE64\"; };` or `hmac-sha256:NAME:BASE64`",
        )
    })
}

/// Parses BIND's `key NAME { algorithm ALGORITHM; secret BASE64; };` or Knot's `ALGORITHM:NAME:BASE64`.
fn parse(text: &str) -> Option<Key> {
    let is_separator = |c: char| c.is_whitespace() || matches!(c, '{' | '}' | ';');
    // Base64 may contain `//`, so a comment starts only at the beginning of an unquoted word.
    let starts_comment = |word: &str| word.starts_with('#') || word.starts_with("//");
    let mut words: Vec<&str> = Vec::new();
    for line in text.lines() {
        let line_words = line
            .split(is_separator)
            .filter(|word| !word.is_empty())
            .take_while(|word| !starts_comment(word))
            .map(|word| word.trim_matches('"'));
        words.extend(line_words);
    }

    let (algorithm, name, secret) = match words[..] {
        ["key", name, "algorithm", algorithm, "secret", secret]
        | ["key", name, "secret", secret, "algorithm", algorithm] => (algorithm, name, secret),
        [knot_key] => match knot_key.split(':').collect::<Vec<_>>()[..] {
            [algorithm, name, secret] => (algorithm, name, secret),
            _ => return None,
        },
        _ => return None,
    };
    let secret = STANDARD.decode(secret).ok()?;
    Some(Key::new(
        name.parse().ok()?,
        Algorithm::from_name(algorithm)?,
        &secret,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_formats_of_bind_and_knot() {
        // The secret is `//8=` in both formats, which must not be taken for a comment.
        let bind =
            "# transfer\r\nkey \"xfr\" {\r\n\talgorithm HMAC-SHA256; // c\r\n\tsecret \"//8=\";\r\n};\r\n";
        let knot = "hmac-sha256:xfr.://8=\n";
        for text in [bind, knot] {
            assert_eq!(format!("{:?}", parse(text)), "Some(Key(xfr., hmac-sha256))");
        }
        let two_keys = bind.repeat(2);
        let unknown_algorithm = "none:xfr://8=";
        let invalid_base64 = "hmac-sha256:xfr:*";
        for text in ["", &two_keys, unknown_algorithm, invalid_base64] {
            assert!(parse(text).is_none(), "{text}");
        }
    }
}
