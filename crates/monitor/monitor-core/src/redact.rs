//! Removes secrets from text that leaves the cluster. Hearth does not log secrets; this guards against
//! mistakes and covers the secrets in operators' settings.

/// The replacement for a secret.
pub const MASK: &str = "[redacted]";
/// A setting or field whose name contains one of these holds a secret.
const SECRET_NAMES: [&str; 7] = [
    "password",
    "passphrase",
    "secret",
    "token",
    "credential",
    "authorization",
    "cookie",
];
/// The prefixes of JSON Web Tokens, and of the secrets that Aegis (the identity service) issues.
const SECRET_PREFIXES: [&str; 2] = ["eyJ", "hearth-"];
/// A shorter word with one of these prefixes is treated as a name, not as a secret.
const MIN_SECRET_BYTES: usize = 40;
// The lengths of the last two parts of a join token, which is `NODE.SECRET.HASH`.
const JOIN_SECRET_CHARS: usize = 22;
const JOIN_HASH_CHARS: usize = 43;

/// Whether the value of a setting or field of this name may be a secret.
#[must_use]
pub fn is_secret_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    SECRET_NAMES.iter().any(|word| name.contains(word)) || name.ends_with("key") || name.ends_with("keys")
}

/// Masks private keys, tokens, passwords in URLs, the values of fields with secret names, and the `known`
/// secrets.
#[must_use]
pub fn redact(text: &str, known: &[String]) -> String {
    let mut result = String::with_capacity(text.len());
    let mut in_private_key = false;
    for line in text.lines() {
        // A PEM block with a private key is masked line by line, including its BEGIN and END markers.
        let is_marker = line.contains("PRIVATE KEY-----");
        if is_marker || in_private_key {
            in_private_key = !line.contains("-----END");
            result.push_str(MASK);
        } else {
            let line = mask_known_secrets(line, known);
            let line = mask_fields(&line);
            let line = mask_url_credentials(&line);
            result.push_str(&mask_tokens(&line));
        }
        result.push('\n');
    }
    result
}

fn mask_known_secrets(line: &str, known: &[String]) -> String {
    let mut result = line.to_owned();
    for secret in known.iter().filter(|secret| !secret.is_empty()) {
        result = result.replace(secret, MASK);
    }
    result
}

/// Masks the values of fields with secret names, in the forms `name=value`, `name="a value"` and
/// `"name": "value"`.
fn mask_fields(line: &str) -> String {
    let mut result = String::new();
    let mut rest = line;
    while let Some(index) = rest.find(['=', ':']) {
        // `head` ends with the separator, and `tail` starts with the value.
        let (head, tail) = rest.split_at(index + 1);
        result.push_str(head);
        // A colon after an unquoted word is prose, as in `invalid token: it has expired`.
        let is_field = head.ends_with('=') || head.ends_with("\":");
        if is_field && is_secret_name(trailing_name(&head[..index])) {
            result.push_str(MASK);
            rest = skip_value(tail.trim_start_matches(' '));
        } else {
            rest = tail;
        }
    }
    result + rest
}

/// Returns the identifier at the end of `text`, ignoring quotes, backslashes and spaces after it.
fn trailing_name(text: &str) -> &str {
    let is_boundary = |c: char| !c.is_ascii_alphanumeric() && c != '_';
    let trimmed = text.trim_end_matches(['"', '\\', ' ']);
    trimmed.rsplit(is_boundary).next().unwrap_or_default()
}

/// Returns the text after the quoted or bare value at the start of `text`.
fn skip_value(text: &str) -> &str {
    let Some(quoted) = text.strip_prefix('"') else {
        return text.find([' ', '&']).map_or("", |end| &text[end..]);
    };
    let mut is_escaped = false;
    for (index, c) in quoted.char_indices() {
        if c == '"' && !is_escaped {
            return &quoted[index + 1..];
        }
        is_escaped = c == '\\' && !is_escaped;
    }
    // Without a closing quote, the value runs to the end of the line.
    ""
}

/// Masks the `user:password` part of each URL.
fn mask_url_credentials(line: &str) -> String {
    let mut parts = line.split("://");
    let mut result = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let authority = part.split(['/', ' ', '"']).next().unwrap_or_default();
        result.push_str("://");
        if let Some(index) = authority.rfind('@') {
            result.push_str(MASK);
            result.push_str(&part[index..]);
        } else {
            result.push_str(part);
        }
    }
    result
}

/// Masks words that look like tokens, and the word after `Bearer`.
fn mask_tokens(line: &str) -> String {
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && !"-_.".contains(c);
    let mut result = String::new();
    let mut after_bearer = false;
    for piece in line.split_inclusive(is_separator) {
        // A piece is a word and the separator that follows it.
        let word = piece.trim_end_matches(is_separator);
        let is_long = word.len() >= MIN_SECRET_BYTES;
        let has_prefix = SECRET_PREFIXES.iter().any(|prefix| word.starts_with(prefix));
        let looks_like_token = is_long && (has_prefix || is_join_token(word));
        // The phrase "bearer token" is prose.
        let is_bearer_value = after_bearer && word != "token";
        if looks_like_token || is_bearer_value {
            result.push_str(MASK);
            result.push_str(&piece[word.len()..]);
        } else {
            result.push_str(piece);
        }
        after_bearer = piece.eq_ignore_ascii_case("bearer ");
    }
    result
}

fn is_join_token(word: &str) -> bool {
    let lengths_after_node = word.split('.').skip(1).map(str::len);
    lengths_after_node.eq([JOIN_SECRET_CHARS, JOIN_HASH_CHARS])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masks_secrets_and_keeps_other_text() {
        let long = "A1b2".repeat(12);
        let join_token = format!("node02.{}.{}", &long[..22], &long[..43]);
        // In the expected texts, `#` stands for the mask. `hunter2` is a known secret.
        for (line, expected) in [
            ("a password=\"x \\\" y\" user=ann", "a password=# user=ann"),
            (
                "GET /cb?client_secret=xyz&state=1",
                "GET /cb?client_secret=#&state=1",
            ),
            (
                "{\"access_key\": \"xyz\", \"n\": 1}",
                "{\"access_key\":#, \"n\": 1}",
            ),
            ("s3 at https://ann:p@ss@host/a@b", "s3 at https://#@host/a@b"),
            ("3 | secret = \"xyz", "3 | secret =#"),
            ("sent Bearer xyz.", "sent Bearer #"),
            (&format!("got eyJ{long}.{long}, hearth-ak.{long}!"), "got #, #!"),
            (&format!("join {join_token}"), "join #"),
            ("typed hunter2 twice", "typed # twice"),
            (
                "-----BEGIN PRIVATE KEY-----\nxyz\n-----END PRIVATE KEY-----\nnext",
                "#\n#\n#\nnext",
            ),
            (
                "invalid token: it has expired, é=1",
                "invalid token: it has expired, é=1",
            ),
            (
                "hearth-service at https://10.0.0.1:8440/v1",
                "hearth-service at https://10.0.0.1:8440/v1",
            ),
        ] {
            let redacted = redact(line, &["hunter2".to_owned(), String::new()]);
            assert_eq!(redacted.trim_end().replace(MASK, "#"), expected);
        }
    }

    #[test]
    fn recognizes_secret_field_names() {
        for name in [
            "PASSWORD",
            "passphrase",
            "client_secret",
            "token",
            "credentials",
            "Authorization",
            "cookie",
            "seal_key",
            "tsig_keys",
        ] {
            assert!(is_secret_name(name), "{name}");
        }
        assert!(!is_secret_name("keyspace"));
    }
}
