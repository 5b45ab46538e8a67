//! SSH public keys, from an `authorized_keys` or `.pub` file (sshd(8)) or in the format of RFC 4716.
//!
//! Errors never quote the input: it may be a private key.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ssh_key::public::{KeyData, RsaPublicKey};
use ssh_key::{Algorithm, Certificate, PublicKey};

use hearth_text::BOM;

use crate::explain::{Explain, Explanation};

const RFC4716_BEGIN: &str = "---- BEGIN SSH2 PUBLIC KEY ----";
const RFC4716_END: &str = "---- END SSH2 PUBLIC KEY ----";
/// The RSA key sizes that OpenSSH accepts.
const RSA_BITS: std::ops::RangeInclusive<u32> = 1024..=16384;
/// Options of sshd(8) that may also be written with `no-`.
const SWITCHES: [&str; 7] = [
    "agent-forwarding",
    "port-forwarding",
    "pty",
    "touch-required",
    "user-rc",
    "verify-required",
    "x11-forwarding",
];
const OPTIONS_WITH_VALUE: [&str; 8] = [
    "command",
    "environment",
    "expiry-time",
    "from",
    "permitlisten",
    "permitopen",
    "principals",
    "tunnel",
];

const CERTIFICATE_WARNING: &str = "is a certificate, which sshd ignores in authorized_keys; \
    give the plain public key, or the CA's key with the option `cert-authority`";
const DSA_WARNING: &str = "is a DSA key, which OpenSSH 7.0 and later do not accept by default";

/// A valid public key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthorizedKey {
    /// One line for `authorized_keys`: options, type, key and comment, separated by single spaces.
    pub line: String,
    /// Why the key will probably not allow a login, although OpenSSH can parse it.
    pub warning: Option<&'static str>,
}

/// A line that is not a public key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.explain())]
pub struct SshKeyError {
    /// The line number, starting at 1.
    pub line: usize,
    pub problem: KeyProblem,
}

impl Explain for SshKeyError {
    fn explain(&self) -> Explanation {
        self.problem.explain().prefixed(&format!("line {}", self.line))
    }
}

/// Why a line is not a valid public key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.explain())]
pub enum KeyProblem {
    Private,
    Pem,
    Fingerprint,
    Quoted,
    /// Holds the key's actual type.
    MissingType(String),
    /// Holds the key's actual type.
    WrongType(String),
    Wrapped,
    Damaged,
    TwoKeys,
    RsaSize(u32),
    Options,
    Control,
    Unterminated,
    NotAKey,
}

impl Explain for KeyProblem {
    fn explain(&self) -> Explanation {
        match self {
            Self::Private => Explanation::new("starts a private key, which must stay secret")
                .hint("give the .pub file (`ssh-keygen -y -f FILE` prints it)"),
            Self::Pem => Explanation::new("starts a PEM block, which sshd does not read")
                .hint("convert a public key with `ssh-keygen -i -m PKCS8 -f FILE`"),
            Self::Fingerprint => Explanation::new("is a fingerprint, not a key")
                .hint("give the content of the .pub file"),
            Self::Quoted => Explanation::new("is enclosed in quotes")
                .hint("remove them"),
            Self::MissingType(value) => Explanation::new("lacks the key type")
                .hint(format!("put `{value}` and a space in front of the key")),
            Self::WrongType(value) => Explanation::new(format!("names another type than that of its key, `{value}`"))
                .hint("copy the whole line from the .pub file"),
            Self::Wrapped => Explanation::new("has a key that is wrapped onto the next line")
                .hint("join the lines without a space"),
            Self::Damaged => Explanation::new("has a key that is truncated or damaged")
                .hint("copy the whole line from the .pub file"),
            Self::TwoKeys => Explanation::new("has two keys")
                .hint("put each on a line of its own"),
            Self::RsaSize(value) => Explanation::new(format!("has an RSA key of {value} bits, which OpenSSH rejects"))
                .hint("make a new one with `ssh-keygen -t ed25519`"),
            Self::Options => Explanation::new("has text in front of the key that is not a list of sshd options, such as the host name of a known_hosts line")
                .hint("remove or correct it"),
            Self::Control => Explanation::new("has control characters")
                .hint("remove them"),
            Self::Unterminated => Explanation::new("starts an RFC 4716 key without an END line")
                .hint("copy the whole file"),
            Self::NotAKey => Explanation::new("is not an SSH public key")
                .hint("a key looks like `ssh-ed25519 AAAA... comment`"),
        }
    }
}

/// Parses all keys in `text`. Blank lines and comment lines are skipped, so the result may be empty.
///
/// # Errors
/// Fails at the first line that is neither skipped nor a valid public key.
pub fn parse_ssh_keys(text: &str) -> Result<Vec<AuthorizedKey>, SshKeyError> {
    let text = text.replace("\r\n", "\n");
    // If several files were concatenated, any line may start with a byte order mark.
    let lines = text
        .split(['\n', '\r'])
        .map(|line| line.trim_start_matches(BOM).trim());
    let mut lines = (1..).zip(lines);
    let mut keys = Vec::new();
    while let Some((number, line)) = lines.next() {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        // An RFC 4716 key continues on the following lines. So may a key that only looks damaged.
        let mut following = lines.by_ref().map(|(_, line)| line);
        let parsed = if line == RFC4716_BEGIN {
            parse_rfc4716_block(&mut following)
        } else {
            match parse_openssh_line(line) {
                Err(KeyProblem::Damaged) if is_wrapped(line, &mut following) => Err(KeyProblem::Wrapped),
                other => other,
            }
        };
        let key = parsed.map_err(|problem| SshKeyError {
            line: number,
            problem,
        })?;
        keys.push(key);
    }
    Ok(keys)
}

/// Parses a line of the form `[options] type key [comment]`.
fn parse_openssh_line(line: &str) -> Result<AuthorizedKey, KeyProblem> {
    if line.starts_with("PuTTY-User-Key-File") {
        return Err(KeyProblem::Private);
    }

    // Options come first, if there are any. They end at the first whitespace outside quotes.
    let starts_with_key_type = line.split_whitespace().next().is_some_and(is_key_type);
    let options_end = if starts_with_key_type {
        0
    } else {
        unquoted_separators(line, char::is_whitespace)
            .next()
            .unwrap_or(line.len())
    };
    let (options, rest) = line.split_at(options_end);

    let mut words = rest.split_whitespace();
    let Some(declared_type) = words.next().filter(|word| is_key_type(word)) else {
        return Err(diagnose(line));
    };
    let encoded = words.next().ok_or(KeyProblem::Damaged)?;
    let comment_words: Vec<&str> = words.collect();

    let key = decode(encoded)?;
    // RSA keys may be named by their signature algorithms.
    let is_rsa_alias = declared_type.starts_with("rsa-sha2-") && key.key_type.starts_with("ssh-rsa");
    if declared_type != key.key_type && !is_rsa_alias {
        return Err(KeyProblem::WrongType(key.key_type));
    }
    if !options.is_empty() && !are_valid_options(options) {
        return Err(KeyProblem::Options);
    }
    // OpenSSH would treat a second key as part of the comment.
    if comment_words.iter().any(|word| decode(word).is_ok()) {
        return Err(KeyProblem::TwoKeys);
    }

    let mut fields = vec![options, key.key_type.as_str(), encoded];
    fields.extend(comment_words);
    assemble(fields, key.warning)
}

/// Joins the non-empty fields into one `authorized_keys` line.
fn assemble(mut fields: Vec<&str>, warning: Option<&'static str>) -> Result<AuthorizedKey, KeyProblem> {
    fields.retain(|field| !field.is_empty());
    let line = fields.join(" ");
    if line.contains(char::is_control) {
        return Err(KeyProblem::Control);
    }
    Ok(AuthorizedKey { line, warning })
}

/// Parses the lines that follow the BEGIN marker (RFC 4716 section 3).
fn parse_rfc4716_block<'a>(lines: &mut impl Iterator<Item = &'a str>) -> Result<AuthorizedKey, KeyProblem> {
    let mut encoded = String::new();
    let mut comment = String::new();
    loop {
        let mut line = lines.next().ok_or(KeyProblem::Unterminated)?.to_owned();
        if line == RFC4716_END {
            break;
        }
        // A trailing backslash continues a header on the next line.
        while line.ends_with('\\') {
            line.pop();
            line.push_str(lines.next().ok_or(KeyProblem::Unterminated)?);
        }
        // A line with a colon is a header. All other lines are parts of the Base64 key.
        match line.split_once(':') {
            Some((tag, value)) if tag.eq_ignore_ascii_case("comment") => {
                comment = value.trim().trim_matches('"').to_owned();
            }
            Some(_other_header) => {}
            None => encoded.push_str(&line),
        }
    }
    let key = decode(&encoded)?;
    let mut fields = vec![key.key_type.as_str(), encoded.as_str()];
    fields.extend(comment.split_whitespace());
    assemble(fields, key.warning)
}

fn is_key_type(word: &str) -> bool {
    let is_known = |algorithm: Algorithm| !matches!(algorithm, Algorithm::Other(_));
    Algorithm::new(word).is_ok_and(is_known) || Algorithm::new_certificate(word).is_ok_and(is_known)
}

/// What the Base64 field of a valid key says about the key.
struct DecodedKey {
    key_type: String,
    /// See [`AuthorizedKey::warning`].
    warning: Option<&'static str>,
}

/// Checks the Base64 field of a key, which holds either a certificate or a plain public key.
fn decode(encoded: &str) -> Result<DecodedKey, KeyProblem> {
    let blob = STANDARD.decode(encoded).map_err(|_| KeyProblem::Damaged)?;
    let certificate = Certificate::from_bytes(&blob).ok();
    let key: KeyData = match &certificate {
        Some(certificate) => certificate.public_key().clone(),
        None => PublicKey::from_bytes(&blob)
            .map_err(|_| KeyProblem::Damaged)?
            .into(),
    };

    if matches!(key, KeyData::Other(_)) {
        return Err(KeyProblem::Damaged);
    }
    if let KeyData::Rsa(rsa) = &key {
        let bits = rsa_bits(rsa);
        if !RSA_BITS.contains(&bits) {
            return Err(KeyProblem::RsaSize(bits));
        }
    }

    if certificate.is_some() {
        return Ok(DecodedKey {
            key_type: key.algorithm().to_certificate_type(),
            warning: Some(CERTIFICATE_WARNING),
        });
    }
    let is_dsa = matches!(key, KeyData::Dsa(_));
    Ok(DecodedKey {
        key_type: key.algorithm().to_string(),
        warning: is_dsa.then_some(DSA_WARNING),
    })
}

/// Returns the exact size of the modulus in bits. `key_size` counts whole bytes, which would hide the
/// 1023-bit keys that older versions of PuTTY generated.
fn rsa_bits(key: &RsaPublicKey) -> u32 {
    let mut bytes = key.n().as_bytes().iter().skip_while(|byte| **byte == 0);
    let Some(first_byte) = bytes.next() else {
        return 0;
    };
    let bits_in_first_byte = 8 - first_byte.leading_zeros();
    bits_in_first_byte + 8 * bytes.count() as u32
}

/// Returns the positions of the separators that are outside double quotes.
fn unquoted_separators(text: &str, is_separator: fn(char) -> bool) -> impl Iterator<Item = usize> {
    let mut quoted = false;
    let mut previous = ' ';
    text.char_indices().filter_map(move |(index, c)| {
        if c == '"' && previous != '\\' {
            quoted = !quoted;
        }
        previous = c;
        (!quoted && is_separator(c)).then_some(index)
    })
}

/// Returns whether `list` contains only options that sshd knows. sshd skips a key that has an unknown option.
fn are_valid_options(list: &str) -> bool {
    let option_ends = unquoted_separators(list, |c| c == ',').chain([list.len()]);
    let mut start = 0;
    for end in option_ends {
        if !is_valid_option(list.get(start..end).unwrap_or_default()) {
            return false;
        }
        start = end + 1;
    }
    true
}

fn is_valid_option(option: &str) -> bool {
    let option = option.to_ascii_lowercase();
    match option.split_once('=') {
        Some((name, value)) => {
            OPTIONS_WITH_VALUE.contains(&name) && value.starts_with('"') && value.ends_with('"')
        }
        None => {
            let switch = option.strip_prefix("no-").unwrap_or(&option);
            matches!(option.as_str(), "restrict" | "cert-authority") || SWITCHES.contains(&switch)
        }
    }
}

/// Returns whether the truncated key on `line` becomes valid when the following lines are appended.
fn is_wrapped<'a>(line: &str, following: impl Iterator<Item = &'a str>) -> bool {
    /// An RSA key of 16384 bits has 44 lines of 64 characters.
    const MAX_LINES: usize = 64;
    // The key starts in the line's last word, unless the line was wrapped right after the key type.
    let mut joined = match line.split_whitespace().next_back() {
        Some(last_word) if !is_key_type(last_word) => last_word.to_owned(),
        _ => String::new(),
    };
    for next_line in following.take(MAX_LINES) {
        let first_word = next_line.split_whitespace().next().unwrap_or_default();
        joined.push_str(first_word);
        if decode(&joined).is_ok() {
            return true;
        }
    }
    false
}

/// Works out what a line without a key type contains, to give a specific error.
fn diagnose(line: &str) -> KeyProblem {
    let mut words = line.split_whitespace();
    let first = words.next().unwrap_or_default();
    if line.contains("PRIVATE KEY") {
        KeyProblem::Private
    } else if line.starts_with("-----BEGIN") {
        KeyProblem::Pem
    } else if line.contains("SHA256:") || line.contains("MD5:") {
        KeyProblem::Fingerprint
    } else if is_key_type(first.trim_start_matches(['"', '\'', '`', '“', '„', '‘'])) {
        KeyProblem::Quoted
    } else if let Ok(key) = decode(first) {
        KeyProblem::MissingType(key.key_type)
    } else if words.any(is_key_type) {
        KeyProblem::Options
    } else {
        KeyProblem::NotAKey
    }
}
