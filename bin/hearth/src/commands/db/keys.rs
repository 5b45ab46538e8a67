//! `hearth db key get`, `put`, `delete-key` and `scan`. The operator connects directly to FlareDB's stores.
//! Other users go through the REST gateway, with their own permissions. As in TiKV, a database has separate
//! raw and transactional keys, and `--mode` selects between them.

use std::ffi::{OsStr, OsString};
use std::fmt::Write as _;
use std::io::{ErrorKind as IoErrorKind, IsTerminal, Read, Write};

use anyhow::{Context, Result};
use flaredb_client::gateway::GatewayKeys;
use flaredb_client::{Error, IAM, KeyspaceId, Kv, METRICS, Mode, Pair, Raw, prefix_end};
use hearth_types::ErrorKind;
use serde::Serialize;

use super::databases::flaredb_failure;
use super::operator::{connect_as_operator, is_operator};
use crate::cli::db::{DbKey, DbKeys, DbScan, KeyMode};
use crate::commands::env::Env;
use crate::failure::fail;
use crate::output::{Format, note, print, table};

/// Size limit for standard input: a little more than twice the largest value, to allow for hexadecimal.
const MAX_INPUT_BYTES: u64 = 17 << 20;
const NO_TTL: u64 = 0;

impl From<KeyMode> for Mode {
    fn from(mode: KeyMode) -> Mode {
        match mode {
            KeyMode::Raw => Mode::Raw,
            KeyMode::Txn => Mode::Txn,
        }
    }
}

/// Returns the bytes of a key or value argument, decoding hexadecimal if `is_hex` is set.
pub(super) fn decode_argument(text: &OsStr, is_hex: bool) -> Result<Vec<u8>> {
    decode(text.as_encoded_bytes(), is_hex)
}

fn decode(input: &[u8], is_hex: bool) -> Result<Vec<u8>> {
    if !is_hex {
        return Ok(input.to_vec());
    }
    hex::decode(input.trim_ascii()).map_err(|error| {
        fail(
            ErrorKind::InvalidArgument,
            format!("invalid hexadecimal: {error}"),
            "with --hex, write every key and value as pairs of digits, such as 00ff",
        )
    })
}

/// Rejects writes to Hearth's internal databases, which only their services may modify.
pub(super) fn check_writable(name: &str, keyspace: KeyspaceId) -> Result<()> {
    if [IAM, METRICS].contains(&keyspace) {
        let message = format!("the database `{name}` belongs to Hearth and cannot be written to");
        return Err(fail(
            ErrorKind::PermissionDenied,
            message,
            "use DEFAULT, or one from `hearth db create`",
        ));
    }
    Ok(())
}

/// Adds a hint if the outcome of a write is unknown. The stores' other errors already say what to do.
fn write_failure(error: Error) -> anyhow::Error {
    match error {
        Error::Unknown(_) => fail(
            error.kind(),
            error.to_string(),
            "read the key before retrying the write",
        ),
        other => other.into(),
    }
}

struct Listing {
    pairs: Vec<Pair>,
    /// More pairs match than the limit allowed.
    has_more: bool,
}

enum KeyClient {
    Direct(Kv),
    Gateway(GatewayKeys),
}

impl KeyClient {
    async fn open(env: &Env, keys: &DbKeys) -> Result<KeyClient> {
        if !is_operator(env) {
            let gateway = env.context.flaredb().await?;
            return Ok(KeyClient::Gateway(gateway.keys(&keys.name, keys.mode.into())));
        }
        let (pd, identity) = connect_as_operator(env)?;
        let keyspace = pd.keyspace(&keys.name).await.map_err(flaredb_failure)?;
        Ok(KeyClient::Direct(
            Raw::new(pd, Some(identity), keyspace).kv(keys.mode.into()),
        ))
    }

    /// Decodes the key argument of a command.
    fn decode_key(&self, target: &DbKey) -> Result<Vec<u8>> {
        let bytes = decode_argument(&target.key, target.keys.hex)?;
        if bytes.is_empty() && matches!(self, KeyClient::Gateway(_)) {
            let message = "the REST API cannot address the empty key";
            return Err(fail(
                ErrorKind::InvalidArgument,
                message,
                "use a TiKV client for it",
            ));
        }
        Ok(bytes)
    }

    /// Writes a key, or deletes it if `value` is `None`.
    async fn set(&self, target: &DbKey, value: Option<&[u8]>, ttl_s: u64) -> Result<()> {
        let key = self.decode_key(target)?;
        match self {
            KeyClient::Direct(kv) => {
                check_writable(&target.keys.name, kv.keyspace())?;
                kv.set(&key, value, ttl_s).await.map_err(write_failure)
            }
            KeyClient::Gateway(gateway) => Ok(gateway.set(&key, value, ttl_s).await?),
        }
    }

    /// Returns up to `limit` pairs whose keys start with `prefix` and sort after `after`.
    async fn list(
        &self,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
        with_values: bool,
    ) -> Result<Listing> {
        let mut pairs: Vec<Pair> = Vec::new();
        match self {
            KeyClient::Direct(kv) => {
                // Appending a zero byte gives the smallest key after `after`.
                let first_after = after.map(|after| [after, &[0]].concat()).unwrap_or_default();
                // Keys sort bytewise, so start at the later of the two lower bounds.
                let start = prefix.max(&first_after);
                let mut scan = kv.scan(start, &prefix_end(prefix)).await?;
                while let Some(item) = scan.next().await? {
                    if pairs.len() == limit {
                        return Ok(Listing {
                            pairs,
                            has_more: true,
                        });
                    }
                    let value = if with_values {
                        item.value
                    } else {
                        Default::default()
                    };
                    pairs.push(Pair { key: item.key, value });
                }
                Ok(Listing {
                    pairs,
                    has_more: false,
                })
            }
            KeyClient::Gateway(gateway) => loop {
                // The gateway returns pages. Each page continues after the last key so far.
                let after = pairs.last().map(|last| &*last.key).or(after);
                let (page, has_more) = gateway
                    .list(prefix, after, limit - pairs.len(), with_values)
                    .await?;
                pairs.extend(page);
                if !has_more || pairs.len() >= limit {
                    return Ok(Listing { pairs, has_more });
                }
            },
        }
    }
}

/// A key-value pair in machine-readable output. Bytes that are not valid UTF-8, or all bytes with `--hex`, go
/// into the `_hex` field instead.
#[derive(Debug, PartialEq, Serialize)]
struct PairView {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_hex: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_hex: Option<String>,
}

impl PairView {
    fn new(key: &[u8], value: Option<&[u8]>, is_hex: bool) -> PairView {
        // Returns the plain field and the `_hex` field. Exactly one of them is set.
        let text_or_hex = |bytes: &[u8]| match std::str::from_utf8(bytes) {
            Ok(text) if !is_hex => (Some(text.to_owned()), None),
            _ => (None, Some(hex::encode(bytes))),
        };
        let (key, key_hex) = text_or_hex(key);
        let (value, value_hex) = value.map(text_or_hex).unwrap_or_default();
        PairView {
            key,
            key_hex,
            value,
            value_hex,
        }
    }
}

/// Formats bytes for display: as text, with `\xNN` escapes for control characters and invalid UTF-8.
fn format_bytes(bytes: &[u8], is_hex: bool) -> String {
    if is_hex {
        return hex::encode(bytes);
    }
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            if c.is_ascii_control() && !matches!(c, '\n' | '\t') {
                let _ = write!(text, "\\x{:02x}", u32::from(c));
            } else {
                text.push(c);
            }
        }
        let _ = write!(text, "{}", chunk.invalid().escape_ascii());
    }
    text
}

fn other_mode_hint(mode: KeyMode) -> &'static str {
    match mode {
        KeyMode::Raw => "the keys of transactional clients need --mode txn",
        KeyMode::Txn => "the keys of raw clients need --mode raw",
    }
}

pub(super) async fn get(env: &Env, target: DbKey) -> Result<()> {
    let client = KeyClient::open(env, &target.keys).await?;
    let key = client.decode_key(&target)?;
    let is_hex = target.keys.hex;
    let missing = || {
        fail(
            ErrorKind::NotFound,
            "there is no such key",
            other_mode_hint(target.keys.mode),
        )
    };
    let value = match client {
        KeyClient::Direct(kv) => kv.get(&key).await?.ok_or_else(missing)?,
        KeyClient::Gateway(gateway) => gateway.get(&key).await?,
    };
    if env.out.format != Format::Table {
        return env.out.show(&PairView::new(&key, Some(&value), is_hex), &[]);
    }
    // Without `--hex`, a pipe or file gets the exact bytes, without a newline.
    let mut out = std::io::stdout();
    if is_hex || out.is_terminal() {
        return print(&format_bytes(&value, is_hex));
    }
    match out.write_all(&value).and_then(|()| out.flush()) {
        Err(error) if error.kind() == IoErrorKind::BrokenPipe => Ok(()),
        result => result.context("cannot write to standard output"),
    }
}

fn read_input() -> Result<Vec<u8>> {
    let stdin = std::io::stdin();
    let mut input = Vec::new();
    if stdin.is_terminal() {
        let hint = "give it as an argument, or on standard input";
        return Err(fail(ErrorKind::InvalidArgument, "the value is missing", hint));
    }
    let mut limited = stdin.lock().take(MAX_INPUT_BYTES);
    limited
        .read_to_end(&mut input)
        .context("cannot read standard input")?;
    let reached_limit = limited.limit() == 0;
    if reached_limit {
        let hint = "a key with its value must not exceed 8 MiB";
        return Err(fail(ErrorKind::InvalidArgument, "the value is too large", hint));
    }
    Ok(input)
}

pub(super) async fn put(env: &Env, target: DbKey, value: Option<OsString>, ttl_s: Option<u64>) -> Result<()> {
    if ttl_s == Some(0) {
        let hint = "leave out --ttl for a key that does not expire";
        return Err(fail(
            ErrorKind::InvalidArgument,
            "a TTL must be at least 1s",
            hint,
        ));
    }
    let value = match value {
        Some(value) => decode_argument(&value, target.keys.hex)?,
        None => decode(&read_input()?, target.keys.hex)?,
    };
    let client = KeyClient::open(env, &target.keys).await?;
    client.set(&target, Some(&value), ttl_s.unwrap_or(NO_TTL)).await
}

pub(super) async fn delete(env: &Env, target: DbKey) -> Result<()> {
    let client = KeyClient::open(env, &target.keys).await?;
    client.set(&target, None, NO_TTL).await
}

pub(super) async fn scan(env: &Env, scan: DbScan) -> Result<()> {
    let is_hex = scan.keys.hex;
    let with_values = !scan.keys_only;
    let decode_optional = |text: &Option<OsString>| {
        text.as_deref()
            .map(|text| decode_argument(text, is_hex))
            .transpose()
    };
    let prefix = decode_optional(&scan.prefix)?.unwrap_or_default();
    let after = decode_optional(&scan.after)?;
    let client = KeyClient::open(env, &scan.keys).await?;
    let Listing { pairs, has_more } = client
        .list(&prefix, after.as_deref(), scan.limit as usize, with_values)
        .await?;
    if env.out.format == Format::Table {
        // `table` ignores the cells that have no header.
        let header: &[&str] = if with_values { &["key", "value"] } else { &["key"] };
        let row = |pair: &Pair| vec![format_bytes(&pair.key, is_hex), format_bytes(&pair.value, is_hex)];
        print(&table(header, pairs.iter().map(row)))?;
    } else {
        let views = pairs
            .iter()
            .map(|pair| PairView::new(&pair.key, with_values.then_some(&*pair.value), is_hex));
        env.out.show(&views.collect::<Vec<_>>(), &[])?;
    }
    if has_more {
        note("more keys follow; raise --limit, or continue with --after");
    } else if pairs.is_empty() && after.is_none() {
        note(format!("no keys found; {}", other_mode_hint(scan.keys.mode)));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_keys_and_values_are_shown_without_loss() {
        let json = |key, value, is_hex| serde_json::to_string(&PairView::new(key, value, is_hex)).unwrap();
        assert_eq!(
            json(b"k", Some(b"\xff"), false),
            r#"{"key":"k","value_hex":"ff"}"#
        );
        assert_eq!(json(b"k", None, true), r#"{"key_hex":"6b"}"#);
        assert_eq!(format_bytes(b"vol\xfd\0\xc3\xa9", false), "vol\\xfd\\x00\u{e9}");
        assert_eq!(decode(b"00FF\n", true).unwrap(), [0, 255]);
        assert_eq!(decode(b" a\n", false).unwrap(), b" a\n");
        assert!(decode(b"0x00", true).is_err());
    }
}
