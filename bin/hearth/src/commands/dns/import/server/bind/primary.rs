//! Reads the files of a primary zone: its records, and its DNSSEC keys if it is signed.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use flashdns_client::dnssec::{Denial, DenialMode};
use flashdns_client::import::ImportZone;
use flashdns_core::{DnsName, Rtype};

use super::dnssec_keys;
use super::named_conf::{MISSING_FILE_ADVICE, Paths, Statement};
use super::scope::Zone;
use crate::commands::dns::import::server::source::{SourceContents, report_nsec3_parameters};
use crate::commands::dns::import::{files, journal};

pub(super) fn read(
    zone: Zone<'_>,
    name: &DnsName,
    paths: &Paths,
    notes: &mut Vec<String>,
) -> Result<SourceContents> {
    let format = zone
        .setting("masterfile-format")
        .map_or("text", |format| format.word(1));
    ensure!(
        format.eq_ignore_ascii_case("text"),
        "its file has the format `{format}`; convert it with `named-compilezone`, or use `hearth dns zone import --axfr`"
    );
    let file_name = zone.statement.get("file").context("it has no `file`")?.word(1);
    let file = paths.resolve(file_name);
    ensure!(
        file.try_exists()?,
        "`{}` does not exist; {MISSING_FILE_ADVICE}",
        file.display()
    );
    let mut records = ImportZone::default();
    (records.file, records.includes) =
        files::read_with_root(paths.root.as_deref(), &file, Some(paths.directory_of(file_name)))?;
    let apex = journal::read_apex(name, &records).with_context(|| format!("`{}`", file.display()))?;
    let apex_rrset = |rtype| apex.names.get(name)?.iter().find(|rrset| rrset.rtype() == rtype);
    ensure!(apex.soa.is_some(), "`{}` has no SOA record", file.display());
    ensure!(
        apex_rrset(Rtype::NS).is_some(),
        "`{}` has no NS records, so BIND does not serve it",
        file.display()
    );
    // Fail if BIND's journal has changes that the zone file lacks.
    journal::check(&journal_file(zone, paths, &file), name, &records)?;

    // Determine whether the zone is signed, either by BIND or in its file.
    let dnskeys = apex_rrset(Rtype::DNSKEY);
    let file_is_signed = dnskeys.is_some();
    let has_auto_dnssec = zone.is_enabled("auto-dnssec") == Some(true);
    let bind_manages_keys = zone.is_enabled("dnssec-policy") == Some(true) || has_auto_dnssec;

    // Find the serial that secondaries have of the signed zone. With inline signing it is in BIND's signed
    // copy, and otherwise in the zone file.
    let mut served_serial = None;
    if zone.is_enabled("inline-signing") != Some(false) {
        served_serial = journal::signed_serial(&file)?;
    }
    if served_serial.is_none() && file_is_signed {
        served_serial = apex.soa.as_ref().and_then(flashdns_core::serial::of_soa);
    }

    let is_being_unsigned = zone
        .setting("dnssec-policy")
        .is_some_and(|policy| policy.word(1) == "insecure");
    if is_being_unsigned {
        notes.push("BIND is unsigning it; check that the parent zone has no DS".to_owned());
    }
    let bind_keeps_signing = bind_manages_keys && !is_being_unsigned;
    if !bind_keeps_signing && !file_is_signed {
        return Ok(SourceContents::Primary {
            records,
            signing: None,
            served_serial,
        });
    }

    // The zone is signed, so import its keys too.
    let directories = key_directories(zone, paths, &file);
    let keys = dnssec_keys::find_published_keys(&directories, name, dnskeys, bind_manages_keys)?;
    let file_parameters = apex_rrset(Rtype::NSEC3PARAM).and_then(|set| set.rdatas().first());
    if let Some(rdata) = file_parameters {
        report_nsec3_parameters(
            &flashdns_core::text::format_rdata(Rtype::NSEC3PARAM, rdata),
            notes,
        );
    }
    let policy_parameters = policy_definition(zone).and_then(|policy| policy.get("nsec3param"));
    if let Some(parameters) = policy_parameters {
        let mut values = parameters.words.iter().skip(2).step_by(2);
        if values.any(|value| !["0", "no", "false"].contains(&value.as_str())) {
            notes.push(format!(
                "not imported: the values in `{}`",
                parameters.words.join(" ")
            ));
        }
    }
    // With `auto-dnssec`, NSEC3 may have been chosen with rndc, which leaves no trace in the zone file. Such a
    // zone is therefore assumed to use NSEC3.
    let uses_nsec3 = file_parameters.is_some() || policy_parameters.is_some() || has_auto_dnssec;
    let mut denial = Denial::new(if uses_nsec3 {
        DenialMode::Nsec3
    } else {
        DenialMode::Nsec
    });
    denial.chain = true;
    Ok(SourceContents::Primary {
        records,
        signing: Some((keys, denial)),
        served_serial,
    })
}

/// Returns the definition of the zone's `dnssec-policy`. BIND's built-in policies have none.
fn policy_definition(zone: Zone<'_>) -> Option<&Statement> {
    let reference = zone.setting("dnssec-policy")?;
    zone.scope.config.find_named("dnssec-policy", reference.word(1))
}

fn journal_file(zone: Zone<'_>, paths: &Paths, zone_file: &Path) -> PathBuf {
    match zone.statement.get("journal") {
        Some(statement) => paths.resolve(statement.word(1)),
        None => journal::with_suffix(zone_file, ".jnl"),
    }
}

/// Returns where to look for the zone's DNSSEC keys: in BIND's key directory, and beside the zone file.
fn key_directories(zone: Zone<'_>, paths: &Paths, zone_file: &Path) -> Vec<PathBuf> {
    let mut directories = match zone.setting("key-directory") {
        Some(statement) => vec![paths.resolve(statement.word(1))],
        None => paths.directories.clone(),
    };
    directories.extend(zone_file.parent().map(Path::to_path_buf));
    directories.dedup();
    directories
}
