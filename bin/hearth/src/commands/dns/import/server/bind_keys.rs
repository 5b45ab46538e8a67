//! Finds the DNSSEC keys that BIND publishes for a zone.

use std::path::{Path, PathBuf};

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

/// Returns whether BIND currently publishes the key. BIND also has files for keys that it has removed from
/// the zone or not yet added.
fn is_published(public_key_file: &Path) -> Result<bool> {
    let state_file = public_key_file.with_extension("state");
    let file: &Path = if state_file.try_exists()? {
        &state_file
    } else {
        public_key_file
    };
    let text = text_file::read("DNSSEC key file", file)?;
    let field = |name| text.split_whitespace().skip_while(|word| *word != name).nth(1);
    // Key files store times as `YYYYMMDDHHMMSS`, so the current time in that form can be compared as a
    // string.
    let mut now = humantime::format_rfc3339_seconds(
        std::time::UNIX_EPOCH + std::time::Duration::from_secs(hearth_service::clock::now_s()),
    )
    .to_string();
    now.retain(|c| c.is_ascii_digit());
    Ok(match field("DNSKEYState:") {
        // These are BIND's terms for "being introduced" and "known to all resolvers".
        Some(state) => matches!(state, "rumoured" | "omnipresent"),
        None => {
            let was_added = field("Publish:").is_none_or(|time| *time <= *now);
            let was_deleted = field("Delete:").is_some_and(|time| *time <= *now);
            was_added && !was_deleted
        }
    })
}

/// Loads the zone's published keys from the first of `directories` that contains any.
///
/// `dnskeys` is the DNSKEY RRset of the zone file, if that is signed. A DNSKEY without a key file is imported
/// without a private key. `is_managed` means that BIND signs the zone itself, so that the key files also
/// determine which keys are published.
pub(super) fn find_published_keys(
    directories: &[PathBuf],
    zone: &DnsName,
    dnskeys: Option<&RrSet>,
    is_managed: bool,
) -> Result<Vec<ImportedKey>> {
    let mut unmatched_dnskeys = dnskeys.map_or_else(Vec::new, |set| set.rdatas().to_vec());
    let mut paths = Vec::new();
    for directory in directories.iter().filter(|directory| directory.exists()) {
        for (tag, path) in key_files_in(directory, zone)? {
            let matched_dnskey = unmatched_dnskeys
                .iter()
                .position(|dnskey| keys::tag(dnskey) == tag)
                .map(|index| unmatched_dnskeys.remove(index));
            if matched_dnskey.is_some() || (is_managed && is_published(&path)?) {
                paths.push(path);
            }
        }
        if !paths.is_empty() {
            break;
        }
    }

    let mut imported_keys = key_files::read(&paths, None)?;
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
    for dnskey in unmatched_dnskeys {
        let mut key = ImportedKey::default();
        key.dnskey = Some(text::format_rdata(Rtype::DNSKEY, &dnskey));
        imported_keys.push(key);
    }
    Ok(imported_keys)
}
