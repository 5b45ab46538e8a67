//! Finds the DNSSEC keys that BIND publishes for a zone.

use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use flashdns_client::dnssec::ImportedKey;
use flashdns_core::dnssec::keys;
use flashdns_core::{DnsName, RrSet, Rtype, text};

use crate::commands::dns::key_files;
use crate::commands::input::text_file;

/// Lists the zone's `K*.key` files in `directory`, with their key tags.
fn key_files_in(directory: &Path, zone: &DnsName) -> Result<Vec<(u16, PathBuf)>> {
    // A slash is `\047` in a zone's name, and `%2F` in BIND's file names.
    let prefix = format!("K{}+", zone.to_string().replace("\\047", "%2F"));
    let mut files = Vec::new();
    for entry in directory
        .read_dir()
        .with_context(|| format!("cannot list `{}`", directory.display()))?
    {
        let path = entry?.path();
        if let Some(tag) = key_tag(&path, &prefix) {
            files.push((tag, path));
        }
    }
    files.sort();
    Ok(files)
}

/// Extracts the tag from a file name of the form `KZONE+ALGORITHM+TAG.key`. `prefix` is `KZONE+`.
fn key_tag(path: &Path, prefix: &str) -> Option<u16> {
    let name = path.file_name()?.to_str()?;
    let (_algorithm, tag) = name.strip_prefix(prefix)?.strip_suffix(".key")?.split_once('+')?;
    tag.parse().ok()
}

/// Returns the current time as `YYYYMMDDHHMMSS`. Key files store times in this form, which can be compared as
/// strings.
fn current_timestamp() -> String {
    let now = UNIX_EPOCH + Duration::from_secs(hearth_service::clock::now_s());
    let mut timestamp = humantime::format_rfc3339_seconds(now).to_string();
    timestamp.retain(|c| c.is_ascii_digit());
    timestamp
}

/// Returns whether BIND currently publishes the key. BIND also has files for keys that it has removed from
/// the zone or not yet added.
fn is_published(public_key_file: &Path) -> Result<bool> {
    // A `.state` file, if the key has one, takes precedence over the times in the `.key` file.
    let state_file = public_key_file.with_extension("state");
    let file: &Path = if state_file.try_exists()? {
        &state_file
    } else {
        public_key_file
    };
    let text = text_file::read("DNSSEC key file", file)?;
    let value_after = |label| text.split_whitespace().skip_while(|word| *word != label).nth(1);
    let now = current_timestamp();
    if let Some(state) = value_after("DNSKEYState:") {
        // These are BIND's terms for "being introduced" and "known to all resolvers".
        return Ok(matches!(state, "rumoured" | "omnipresent"));
    }
    let was_added = value_after("Publish:").is_none_or(|time| time <= now.as_str());
    let was_deleted = value_after("Delete:").is_some_and(|time| time <= now.as_str());
    Ok(was_added && !was_deleted)
}

/// Loads the zone's published keys from the first of `directories` that contains any.
///
/// `dnskeys` is the DNSKEY RRset of the zone file, if the file is signed. Every key in it counts as
/// published, and is imported without a private key if it has no key file.
///
/// `bind_manages_keys` means that BIND signs the zone itself. BIND may then publish keys that are not in the
/// zone file, so their key files are checked too.
pub(super) fn find_published_keys(
    directories: &[PathBuf],
    zone: &DnsName,
    dnskeys: Option<&RrSet>,
    bind_manages_keys: bool,
) -> Result<Vec<ImportedKey>> {
    let mut unmatched_dnskeys = dnskeys.map_or_else(Vec::new, |set| set.rdatas().to_vec());
    let mut paths = Vec::new();
    for directory in directories.iter().filter(|directory| directory.exists()) {
        for (tag, path) in key_files_in(directory, zone)? {
            let dnskey_index = unmatched_dnskeys
                .iter()
                .position(|dnskey| keys::tag(dnskey) == tag);
            if let Some(index) = dnskey_index {
                unmatched_dnskeys.remove(index);
                paths.push(path);
            } else if bind_manages_keys && is_published(&path)? {
                paths.push(path);
            }
        }
        if !paths.is_empty() {
            break;
        }
    }

    let explicit_role = None;
    let mut imported_keys = key_files::read(&paths, explicit_role)?;
    let searched_directories = Vec::from_iter(
        directories
            .iter()
            .map(|directory| format!("`{}`", directory.display())),
    );
    ensure!(
        imported_keys.iter().any(|key| key.private_key.is_some()),
        "the zone is signed, but its private keys are not in {}; copy them there, or import it unsigned with `hearth dns zone import`",
        searched_directories.join(" or ")
    );

    // The remaining DNSKEYs have no key file, so only their public part is imported.
    for dnskey in unmatched_dnskeys {
        let mut key = ImportedKey::default();
        key.dnskey = Some(text::format_rdata(Rtype::DNSKEY, &dnskey));
        imported_keys.push(key);
    }
    Ok(imported_keys)
}
