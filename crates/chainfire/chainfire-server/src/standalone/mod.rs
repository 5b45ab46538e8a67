//! A member that runs outside a Hearth cluster in place of etcd: `hearthd etcd`.
//!
//! ```text
//!   flags, ETCD_* variables or YAML ──options──> values by flag name ──settings──> the member's Config, ports and TLS
//! ```
//! A standalone member differs from a member of a Hearth cluster in three ways: it trusts the user's CA
//! instead of SPIFFE identities, reserves no keys, and streams snapshots in etcd's format.

mod data_dir;
mod error;
mod etcd_data;
mod flags;
#[cfg(test)]
mod guard_tests;
mod logging;
mod options;
mod serve;
mod settings;
#[cfg(test)]
mod tests;
mod tls;
mod urls;
mod yaml;

use std::{ffi::OsString, path::Path};

use chainfire_member::version::ETCD_VERSION;
use hearth_service::format::Format;
use sha2::{Digest, Sha256};

pub use self::error::StandaloneError;
use self::{options::Options, settings::Settings};
use crate::offline::{self, Checksum, RestoreOptions};

/// Runs `hearthd etcd ARGUMENTS` and returns the text to print. `format` is the version of Chainfire's data
/// directory format.
///
/// # Errors
/// Fails if the settings or files are unusable, or if the running member fails.
pub fn main(
    arguments: &[String],
    environment: &[(OsString, OsString)],
    format: Format,
) -> Result<String, StandaloneError> {
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    if words.iter().any(|word| ["-h", "-help", "--help"].contains(word)) {
        return Ok(flags::help());
    }
    if words.iter().any(|word| ["-version", "--version"].contains(word)) {
        let chainfire_version = hearth_service::version();
        return Ok(format!(
            "etcd Version: {ETCD_VERSION}\nChainfire Version: {chainfire_version}\n"
        ));
    }
    let options = Options::read(&words, environment)?;
    let operands: Vec<&str> = options.operands.iter().map(String::as_str).collect();
    if !matches!(operands[..], ["restore", _]) {
        options.refuse_restore_flags()?;
    }
    match operands[..] {
        [] => {
            serve::run(data_dir::start_settings(&options)?, format)?;
            Ok(String::new())
        }
        ["check"] => check(&data_dir::start_settings(&options)?, format),
        ["restore", file] => restore(Path::new(file), &options, format),
        ["export", backup, file] => {
            let info = offline::export(Path::new(backup), Path::new(file))?;
            Ok(format!(
                "wrote {} keys at revision {} to {file}\n",
                info.keys, info.revision
            ))
        }
        _ => Err(StandaloneError::Invalid(format!(
            "unexpected arguments `{}`: the commands are `check`, `restore SNAPSHOT` and `export BACKUP FILE`, and a \
             boolean flag takes its value after `=`",
            operands.join(" ")
        ))),
    }
}

/// Runs all startup checks that do not bind ports or open the data.
fn check(settings: &Settings, format: Format) -> Result<String, StandaloneError> {
    data_dir::member_config(settings, format)?;
    settings.tls.load()?;
    let warnings = settings
        .warnings
        .iter()
        .map(|warning| format!("warning: {warning}\n"));
    Ok(warnings.collect::<String>() + "the configuration is valid\n")
}

/// Creates this member's data from the snapshot or backup `file`, and returns the report to print.
fn restore(file: &Path, options: &Options, format: Format) -> Result<String, StandaloneError> {
    let settings = Settings::new(options)?;
    let mut config = settings.config.clone();
    config.chainfire.initial_cluster_state = crate::InitialState::New;
    config.chainfire.check()?;
    data_dir::check_owner(&settings, format)?;

    // The bump is the amount by which the restore raises the revision.
    let bump = options
        .number("bump-revision")?
        .unwrap_or_else(|| offline::default_bump(file));
    if options.is_on("mark-compacted")? && bump == 0 {
        return Err(StandaloneError::Invalid(
            "--mark-compacted needs --bump-revision".to_owned(),
        ));
    }
    let checksum = if options.is_on("skip-hash-check")? {
        Checksum::Skip
    } else {
        Checksum::Verify
    };
    // The token distinguishes the new cluster from others that were restored from the same file.
    let token = Some(short_digest(&settings.cluster_token));
    data_dir::create(&settings.data_dir)?;
    let restored = offline::restore_with(file, &[config], &RestoreOptions { bump, token }, checksum)?;

    let backup = &restored.backup;
    let directory = settings.config.service.data_dir.display();
    let was_already_restored = restored.members.is_empty();
    if was_already_restored {
        return Ok(format!(
            "nothing was changed: {directory} was already restored from this file; move it away to restore again\n"
        ));
    }
    let keys = backup.keys;
    let leases = backup.leases;
    let revision = restored.revision;
    let mut report =
        format!("restored {keys} keys and {leases} leases at revision {revision} into {directory}\n");
    // `missing` lists the other members of the new cluster, which this command does not restore.
    let other_members = &restored.missing;
    let old_member_count = backup.members.len();
    let new_member_count = 1 + other_members.len();
    if new_member_count < old_member_count {
        report += &format!(
            "warning: the snapshot's cluster had {old_member_count} members, but --initial-cluster lists {new_member_count}\n"
        );
    }
    if !other_members.is_empty() {
        let others = other_members.join(", ");
        report += &format!("restore the same file with the same --initial-cluster on: {others}\n");
    }
    Ok(report)
}

/// Hashes arbitrary text into a short string that is valid in an incarnation, the suffix that tells apart
/// clusters of the same name.
fn short_digest(text: &str) -> String {
    hex::encode(&Sha256::digest(text)[..8])
}
