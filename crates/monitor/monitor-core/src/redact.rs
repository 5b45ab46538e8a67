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
/// The prefixes of JSON Web Tokens and of Aegis's secrets.
const SECRET_PREFIXES: [&str; 2] = ["eyJ", "hearth-"];
/// A shorter word with one of these prefixes is treated as a name, not as a secret.
const MIN_SECRET_BYTES: usize = 40;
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
    let mut in_key = false;
    for line in text.lines() {
        let is_marker = line.contains("PRIVATE KEY-----");
        if is_marker || in_key {
            in_key = !line.contains("-----END");
            result.push_str(MASK);
        } else {
            let known = known.iter().filter(|secret| !secret.is_empty());
            let line = known.fold(line.to_owned(), |line, secret| line.replace(secret, MASK));
            result.push_str(&mask_tokens(&mask_url_credentials(&mask_fields(&line))));
        }
        result.push('\n');
    }
    result
}

/// Masks the values of fields with secret names, in the forms `name=value`, `name="a value"` and `"name":
/// "value"`.
fn mask_fields(line: &str) -> String {
    let mut result = String::new();
    let mut rest = line;
    while let Some(index) = rest.find(['=', ':']) {
        let (head, tail) = rest.split_at(index + 1);
        result.push_str(head);
        rest = tail;
        let before = head[..index].trim_end_matches(['"', '\\', ' ']);
        let name = before
            .rsplit(|c: char| !c.is_ascii_alphanumeric() && c != '_')
            .next();
        // A colon after an unquoted word is prose, as in `invalid token: it has expired`.
        let is_field = head.ends_with('=') || head.ends_with("\":");
        if is_field && name.is_some_and(is_secret_name) {
            result.push_str(MASK);
            rest = skip_value(tail.trim_start_matches(' '));
        }
    }
    result + rest
}

/// Returns the text after the quoted or bare value at the start of `text`.
fn skip_value(text: &str) -> &str {
    let Some(quoted) = text.strip_prefix('"') else {
        return text.find([' ', '&']).map_or("", |end| &text[end..]);
    };
    let mut escaped = false;
    let end = quoted.find(|c| {
        let is_end = c == '"' && !escaped;
        escaped = c == '\\' && !escaped;
        is_end
    });
    end.map_or("", |end| &quoted[end + 1..])
}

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
        let word = piece.trim_end_matches(is_separator);
        let is_long = word.len() >= MIN_SECRET_BYTES;
        let has_prefix = SECRET_PREFIXES.iter().any(|prefix| word.starts_with(prefix));
        // A join token is `NODE.SECRET.HASH`.
        let is_join_token = word
            .split('.')
            .map(str::len)
            .skip(1)
            .eq([JOIN_SECRET_CHARS, JOIN_HASH_CHARS]);
        let looks_like_token = is_long && (has_prefix || is_join_token);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masks_secrets_and_keeps_other_text() {
        let long = "A1b2".repeat(12);
        let join_token = format!("node02.{}.{}", &long[..22], &long[..43]);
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
