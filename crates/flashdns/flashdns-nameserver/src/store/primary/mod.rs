//! Storage of projects' primary zones in Chainfire. Like an LSM tree, a zone consists of immutable *runs* of
//! records, and a mutable *head* that lists them.
//!
//! ```text
//! /flashdns/v1/primaries/ID          JSON (Head): name, owner, options, serial, DNSSEC keys, and the runs, oldest first
//! /flashdns/v1/runs/ID/RUN/PART      protobuf (see `run`): names with their data; a later run overrides an earlier one
//! /flashdns/registry/v1              empty: its revision detects concurrent checks for name conflicts
//! /flashdns/serials/v1/PROJECT/NAME  decimal: the last serial of a deleted zone; NAME:VIEW in a view
//! ```
//! A change writes a new run, in as many requests as it needs, and then swaps the head in one transaction. A
//! change of any size is therefore atomic within Chainfire's limits, and the serial is the same on every
//! server. A new run absorbs (merges and replaces) the preceding runs that are not much larger, which keeps
//! the number of runs logarithmic (see `write`).

mod index;
mod reload;
pub mod run;
pub mod write;
pub(crate) mod zone;

use aws_lc_rs::rand;
use flashdns_core::{DnsName, rr::RrSetError};
use hearth_service::{
    clock::now_ms,
    format::{Format, VersionError},
};
use hearth_types::{Name, ProjectId};
use iam_client::Subject;
use serde::{Deserialize, Serialize};

use crate::{
    model::ZoneOptions,
    store::{
        dnssec::StoredZone,
        record::{self, RecordError},
    },
};

pub use index::{PrimaryZones, Usage};
pub use zone::PrimaryZone;

pub(crate) const HEADS_PREFIX: &str = "/flashdns/v1/primaries/";
pub(crate) const RUNS_PREFIX: &str = "/flashdns/v1/runs/";
pub const REGISTRY_KEY: &str = "/flashdns/registry/v1";
const SERIALS_PREFIX: &str = "/flashdns/serials/v1/";
/// The format version that is written. Version 2 added names whose addresses track a floating IP.
const VERSION: u32 = 2;
const FORMAT: Format = Format::new("the primary zone", VERSION);
/// How far the serial jumps after Chainfire is restored from a backup, so that it exceeds the serials of the
/// lost changes.
const RESTORE_JUMP: u64 = 1_000_000;

/// Why a primary zone cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum PrimaryError {
    #[error("the value is not a primary zone")]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Version(#[from] VersionError),
    #[error("a part of the zone's records is corrupt")]
    Decode(#[from] prost::DecodeError),
    #[error("a part of the zone's records is missing")]
    Missing,
    #[error("the zone has an invalid name")]
    Name(#[from] flashdns_core::name::NameError),
    #[error("the zone has an invalid record set")]
    Set(#[from] RrSetError),
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error("the zone has no SOA")]
    NoSoa,
    #[error("no system randomness")]
    Randomness,
    #[error(transparent)]
    Store(#[from] chainfire_client::Error),
}

/// Describes a run: an immutable list of names with their data, stored under `parts` keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Run {
    pub id: String,
    pub parts: usize,
    pub bytes: usize,
}

/// The metadata of a primary zone: everything except its records.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Head {
    version: u32,
    #[serde(with = "crate::store::serde_names")]
    pub name: DnsName,
    pub project: ProjectId,
    pub project_name: Name,
    /// The zone's serial, which never decreases. The SOA contains its low 32 bits.
    pub serial: u64,
    /// When the serial was last increased, in Unix seconds.
    pub changed_s: u64,
    /// Chainfire's cluster ID when the serial was last increased. A restore changes the ID.
    pub cluster: u64,
    pub options: ZoneOptions,
    /// Owners of the TSIG keys that `options` names. A key of the same name with a different owner grants no
    /// access.
    pub key_owners: Vec<Subject>,
    pub dnssec: Option<StoredZone>,
    pub runs: Vec<Run>,
}

impl Head {
    pub fn new(name: DnsName, project: (ProjectId, Name), serial: u32, cluster: u64, now_s: u64) -> Self {
        let (project_id, project_name) = project;
        Self {
            version: VERSION,
            name,
            project: project_id,
            project_name,
            serial: serial.into(),
            changed_s: now_s,
            cluster,
            options: ZoneOptions::default(),
            key_owners: Vec::new(),
            dnssec: None,
            runs: Vec::new(),
        }
    }

    pub fn parse(value: &[u8]) -> Result<Self, PrimaryError> {
        FORMAT.check_json("", "version", value)?;
        Ok(serde_json::from_slice(value)?)
    }

    pub fn soa_serial(&self) -> u32 {
        flashdns_core::serial::from_revision(self.serial)
    }

    /// Increases the serial to the requested value, which the caller has validated, or else by one. After a
    /// restore of Chainfire, the increase is at least `RESTORE_JUMP`.
    pub fn advance(&mut self, requested: Option<u32>, cluster: u64, now_s: u64) {
        let step = requested.map_or(1, |requested| requested.wrapping_sub(self.soa_serial()));
        let was_restored = cluster != self.cluster;
        let min_step = if was_restored { RESTORE_JUMP } else { 1 };
        self.serial += min_step.max(step.into());
        self.cluster = cluster;
        self.changed_s = now_s;
        // Record that this release wrote the serial, so that an incremental transfer may start from it.
        self.mark_rendered();
    }

    /// Returns the key that stores the zone's last serial after the zone is deleted.
    pub fn serial_key(&self) -> String {
        let view = self.options.view_name().map(|view| format!(":{view}"));
        format!(
            "{}{}{}",
            serials_prefix(self.project),
            self.name,
            view.unwrap_or_default()
        )
    }

    /// Returns the stored size of the zone's records, including those that later runs override.
    pub fn stored_bytes(&self) -> usize {
        self.runs.iter().map(|run| run.bytes).sum()
    }
}

pub fn serials_prefix(project: ProjectId) -> String {
    format!("{SERIALS_PREFIX}{project}/")
}

pub fn head_key(id: &str) -> String {
    format!("{HEADS_PREFIX}{id}")
}

/// Returns the zone ID in the key of a head.
pub(crate) fn parse_head_key(key: &[u8]) -> Option<&str> {
    std::str::from_utf8(key).ok()?.strip_prefix(HEADS_PREFIX)
}

/// Returns whether the key is that of a head or of a run's part.
pub(crate) fn is_key(key: &[u8]) -> bool {
    key.starts_with(HEADS_PREFIX.as_bytes()) || key.starts_with(RUNS_PREFIX.as_bytes())
}

pub fn runs_prefix(id: &str) -> String {
    format!("{RUNS_PREFIX}{id}/")
}

fn run_prefix(id: &str, run: &str) -> String {
    format!("{RUNS_PREFIX}{id}/{run}/")
}

/// Returns the Unix time in milliseconds at which [`new_id`] generated `id`.
fn id_time_ms(id: &str) -> Option<u64> {
    const TIMESTAMP_DIGITS: usize = 12;
    u64::from_str_radix(id.get(..TIMESTAMP_DIGITS)?, 16).ok()
}

/// Generates an ID for a zone or a run: the Unix time in milliseconds followed by random bytes, hex-encoded.
pub fn new_id() -> Result<String, PrimaryError> {
    let mut random = [0; 6];
    rand::fill(&mut random).map_err(|_| PrimaryError::Randomness)?;
    Ok(format!("{:012x}{}", now_ms(), record::hex(&random)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: u64 = 7;
    const RESTORED_CLUSTER: u64 = 8;

    pub(super) fn head(serial: u32) -> Head {
        let project = "0190d0c0-0000-7000-8000-000000000001".parse().unwrap();
        Head::new(
            "z.".parse().unwrap(),
            (project, "p".parse().unwrap()),
            serial,
            CLUSTER,
            0,
        )
    }

    #[test]
    fn the_serial_only_increases() {
        let mut head = head(u32::MAX);
        head.advance(None, CLUSTER, 1);
        assert_eq!(head.soa_serial(), 0);
        head.advance(Some(2_026_122_501), CLUSTER, 2);
        assert_eq!(head.soa_serial(), 2_026_122_501);
        // Chainfire was restored from a backup. The first change adds `RESTORE_JUMP`, and the second adds 1.
        head.advance(None, RESTORED_CLUSTER, 3);
        head.advance(None, RESTORED_CLUSTER, 4);
        assert_eq!(head.soa_serial(), 2_027_122_502);
    }

    /// The distribution is the set of options that decide which catalog zones list a zone and which servers
    /// are notified. A catalog's serial rises with each new member. If that changed the distribution, each
    /// new member would trigger a pass over all other members.
    #[test]
    fn a_new_serial_does_not_change_a_catalogs_distribution() {
        let old = head(1);
        let mut new = head(1);
        new.advance(None, CLUSTER, 1);
        assert!(old.options.distribution() == new.options.distribution());
        new.options.set_notify_nameservers(true);
        assert!(old.options.distribution() != new.options.distribution());
    }

    #[test]
    fn a_newer_format_is_refused() {
        let error = Head::parse(br#"{"version":3}"#).unwrap_err();
        assert!(error.to_string().contains("has format version 3"), "{error}");
    }
}

#[cfg(test)]
mod guard_tests;
#[cfg(test)]
mod zone_guard_tests;
