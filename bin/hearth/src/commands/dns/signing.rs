//! The DNSSEC commands: shows a zone's keys, DS records, denial mode and algorithm, and exports its keys.

use std::path::Path;

use anyhow::{Context as _, Result};
use flashdns_client::DnsClient;
use flashdns_client::dnssec::{Algorithm, Denial, DenialMode, RolloverStage};
use flashdns_client::types::{KeyPhase, KeyRole, SignedZone, SigningKey};
use hearth_disk::durable;
use hearth_types::ErrorKind;
use serde::Serialize;

use super::timestamp::timestamp;
use crate::commands::env::Env;
use crate::commands::session::credentials_token;
use crate::output::time::age_of_unix;
use crate::output::{Row, note, print};

/// Shows the zone's signing algorithm and any rollover in progress. If `requested` is set, first starts the
/// change to that algorithm.
pub(super) async fn algorithm(
    env: &Env,
    client: &DnsClient,
    zone: &str,
    requested: Option<Algorithm>,
) -> Result<()> {
    let status = match requested {
        Some(requested) => client.set_algorithm(zone, requested).await?,
        None => client.dnssec_status(zone).await?,
    };

    // DNSKEY data has the form `FLAGS PROTOCOL ALGORITHM KEY`.
    let algorithm_number = status
        .keys
        .first()
        .and_then(|key| key.dnskey.split(' ').nth(2))
        .unwrap_or_default();
    let known_algorithm = algorithm_number.parse().ok().and_then(Algorithm::from_number);
    let algorithm_name = known_algorithm.map_or_else(|| algorithm_number.to_owned(), Algorithm::name);
    let mut fields = vec![("algorithm", algorithm_name)];
    if let Some(rollover) = &status.algorithm_rollover {
        let stage = match rollover.stage {
            RolloverStage::NewSignatures => "both algorithms sign; only the old keys are published",
            RolloverStage::NewKeys => "old and new keys are published",
            RolloverStage::OldSignatures => "both algorithms sign; only the new keys are published",
            _ => "unknown",
        };
        let next_step = match rollover.ready_s {
            Some(ready_s) => timestamp(ready_s),
            // The rollover has no due time while it waits for the user to confirm the new DS record.
            None => format!("replace the DS in the parent zone; see `hearth dns dnssec show-ds {zone}`"),
        };
        fields.extend([
            ("changing to", rollover.algorithm.name()),
            ("stage", stage.to_owned()),
            ("next step", next_step),
        ]);
    }
    env.out.show(&status, &fields)
}

#[derive(Serialize)]
struct KeyFile {
    tag: u16,
    file: String,
}

impl Row for KeyFile {
    const HEADER: &'static [&'static str] = &["tag", "file"];

    fn cells(&self) -> Vec<String> {
        vec![self.tag.to_string(), self.file.clone()]
    }
}

/// Encodes a zone name as BIND does in key file names. An escape such as `\047` becomes `%2F`, so the result
/// contains no path separator.
fn file_stem(zone: &str) -> String {
    let mut stem = String::new();
    let mut rest = zone.as_bytes();
    while let [first, tail @ ..] = rest {
        if first.is_ascii_alphanumeric() || b".-_".contains(first) {
            stem.push(char::from(*first));
            rest = tail;
        } else {
            // Percent-encode the byte that an escape stands for, or else this byte itself.
            let (byte, after) = split_escape(rest).unwrap_or((*first, tail));
            stem += &format!("%{byte:02X}");
            rest = after;
        }
    }
    stem
}

/// If `text` starts with a `\DDD` escape, returns the byte that it encodes and the text after it.
fn split_escape(text: &[u8]) -> Option<(u8, &[u8])> {
    let (digits, rest) = text.strip_prefix(b"\\")?.split_at_checked(3)?;
    let byte = std::str::from_utf8(digits).ok()?.parse().ok()?;
    Some((byte, rest))
}

/// Writes the zone's DNSSEC keys to `directory` as BIND's `.key` and `.private` files.
pub(super) async fn export_keys(env: &Env, client: &DnsClient, zone: &str, directory: &Path) -> Result<()> {
    let exported = match client.export_keys(zone).await {
        // A server may refuse the ordinary access token, because the keys outlive it. Retry with a token
        // for DNS keys, which needs a recent sign-in.
        Err(error) if error.kind() == Some(ErrorKind::Unauthenticated) => {
            let token = credentials_token(env, iam_client::DNS_KEYS_AUDIENCE).await?;
            let client = env.context.flashdns_with_token(&token).await?;
            client.export_keys(zone).await?
        }
        result => result?,
    };
    durable::create_dir_all(directory, durable::DEFAULT_DIR_MODE)
        .with_context(|| format!("cannot create `{}`", directory.display()))?;
    let stem = file_stem(&exported.zone);
    let mut written_files = Vec::new();
    for key in &exported.keys {
        for (extension, text, mode) in [
            ("key", Some(&key.dnskey), 0o644),
            ("private", key.private_key.as_ref(), 0o600),
        ] {
            // A key that is only published has no private part.
            let Some(text) = text else { continue };
            let path = directory.join(format!("K{stem}+{:03}+{:05}.{extension}", key.algorithm, key.tag));
            let file = path.display().to_string();
            durable::write(&path, text.as_bytes(), mode).with_context(|| format!("cannot write `{file}`"))?;
            written_files.push(KeyFile { tag: key.tag, file });
        }
    }
    note("the `.private` files are not encrypted; anyone who has them can sign for the zone");
    env.out.list(&written_files)
}

pub(super) fn show_denial(env: &Env, denial: &Denial) -> Result<()> {
    let mut fields = vec![("mode", format!("{:?}", denial.mode).to_ascii_lowercase())];
    if denial.mode == DenialMode::Nsec3 {
        fields.extend([
            ("iterations", denial.iterations.to_string()),
            ("salt", denial.salt.clone()),
        ]);
    }
    if denial.chain {
        fields.push(("chain", "yes".to_owned()));
    }
    env.out.show(denial, &fields)
}

/// Prints the zone's DS records in zone file format, or a note that explains why there are none.
pub(super) fn show_ds(signed_zone: &SignedZone) -> Result<()> {
    let is_being_unsigned = signed_zone.leaving;
    if is_being_unsigned {
        note("DNSSEC is being disabled: the parent zone should have no DS record for this zone");
    } else if signed_zone.ds.is_empty() {
        let earliest_ready_s = signed_zone.keys.iter().filter_map(|key| key.ready_s).min();
        let when = match earliest_ready_s {
            Some(ready_s) => format!(" before {}", timestamp(ready_s)),
            None => String::new(),
        };
        note(format!(
            "no KSK is ready: the parent zone should have no DS record{when}"
        ));
    } else {
        // A key stays in the phase `Ready` until the user confirms that the parent zone has its DS record.
        let ready_key = signed_zone.keys.iter().find(|key| key.phase == KeyPhase::Ready);
        print(&signed_zone.ds.join("\n"))?;
        if let Some(key) = ready_key {
            note(format!(
                "once this is the only DS record in the parent zone, run `hearth dns dnssec show-ds {} --seen {}`",
                signed_zone.zone, key.tag
            ));
        }
    }
    Ok(())
}

impl Row for SigningKey {
    const HEADER: &'static [&'static str] = &["tag", "role", "phase", "since", "dnskey"];

    fn cells(&self) -> Vec<String> {
        let role = match self.role {
            KeyRole::Ksk => "ksk",
            KeyRole::Zsk => "zsk",
        };
        let phase = match self.phase {
            KeyPhase::Published => "published",
            KeyPhase::Ready => "ready",
            KeyPhase::Active => "active",
            KeyPhase::Retired => "retired",
        };
        vec![
            self.tag.to_string(),
            role.to_owned(),
            phase.to_owned(),
            age_of_unix(self.since_s),
            self.dnskey.clone(),
        ]
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn file_stem_escapes_path_separators() {
        for zone in ["0/26.example.", "0\\04726.example."] {
            assert_eq!(super::file_stem(zone), "0%2F26.example.");
        }
    }
}
