//! Projects' primary zones in Chainfire: a head that names immutable runs of records.
//!
//! ```text
//! /flashdns/v1/primaries/ID          JSON (Head): name, owner, options, serial, DNSSEC keys, and the runs, oldest first
//! /flashdns/v1/runs/ID/RUN/PART      protobuf (see `run`): names with their data; a later run overrides an earlier one
//! /flashdns/registry/v1              empty: guards the check that zone names do not conflict
//! /flashdns/serials/v1/PROJECT/NAME  decimal: the last serial of a deleted zone
//! ```
//! A change writes a new run, in as many requests as it takes, and then swaps the head in one transaction. So a change of any
//! size is atomic within Chainfire's limits, and the serial is the same on every server. A new run absorbs the runs before it
//! that are not much larger, which keeps their number logarithmic (see `write`).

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

pub(crate) const HEADS: &str = "/flashdns/v1/primaries/";
pub(crate) const RUNS: &str = "/flashdns/v1/runs/";
pub const REGISTRY: &str = "/flashdns/registry/v1";
const SERIALS: &str = "/flashdns/serials/v1/";
/// The version that is written. In version 1, no name follows a floating IP.
const VERSION: u32 = 2;
const FORMAT: Format = Format::new("the primary zone", VERSION);
/// How far the serial jumps after Chainfire is restored from a backup, to pass the changes that were lost.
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

/// An immutable list of names with their data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Run {
    pub id: String,
    pub parts: usize,
    pub bytes: usize,
}

/// Everything about a primary zone but its records.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Head {
    version: u32,
    #[serde(with = "crate::store::serde_names")]
    pub name: DnsName,
    pub project: ProjectId,
    pub project_name: Name,
    /// Never falls. The SOA has its low 32 bits.
    pub serial: u64,
    /// When the serial last rose, in Unix seconds.
    pub changed_s: u64,
    /// Chainfire's cluster ID at that time. A restore changes it.
    pub cluster: u64,
    pub options: ZoneOptions,
    /// Owners of the keys that `options` names. A key that someone else creates under such a name does not count.
    pub key_owners: Vec<Subject>,
    pub dnssec: Option<StoredZone>,
    pub runs: Vec<Run>,
}

impl Head {
    pub fn new(name: DnsName, project: (ProjectId, Name), serial: u32, cluster: u64, now_s: u64) -> Self {
        Self {
            version: VERSION,
            name,
            project: project.0,
            project_name: project.1,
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

    /// Raises the serial: to `wanted`, which the caller has checked, or else by one.
    pub fn advance(&mut self, wanted: Option<u32>, cluster: u64, now_s: u64) {
        let step = wanted.map_or(1, |wanted| wanted.wrapping_sub(self.soa_serial()));
        let least = if cluster == self.cluster { 1 } else { RESTORE_JUMP };
        self.serial += least.max(step.into());
        self.cluster = cluster;
        self.changed_s = now_s;
        self.mark_rendered();
    }

    /// Where the serial is remembered when the zone is deleted.
    pub fn serial_key(&self) -> String {
        format!("{}{}", serials_prefix(self.project), self.name)
    }

    /// Stored bytes of the zone's records, including those that later runs override.
    pub fn stored_bytes(&self) -> usize {
        self.runs.iter().map(|run| run.bytes).sum()
    }
}

pub fn serials_prefix(project: ProjectId) -> String {
    format!("{SERIALS}{project}/")
}

pub fn head_key(id: &str) -> String {
    format!("{HEADS}{id}")
}

/// The zone ID in the key of a head.
pub(crate) fn parse_head_key(key: &[u8]) -> Option<&str> {
    std::str::from_utf8(key).ok()?.strip_prefix(HEADS)
}

/// Whether a key is a head or a part of a run.
pub(crate) fn is_key(key: &[u8]) -> bool {
    key.starts_with(HEADS.as_bytes()) || key.starts_with(RUNS.as_bytes())
}

pub fn runs_prefix(id: &str) -> String {
    format!("{RUNS}{id}/")
}

fn run_prefix(id: &str, run: &str) -> String {
    format!("{RUNS}{id}/{run}/")
}

/// An ID for a zone or a run: milliseconds since 1970, then random bytes, in hexadecimal.
pub fn new_id() -> Result<String, PrimaryError> {
    let mut random = [0; 6];
    rand::fill(&mut random).map_err(|_| PrimaryError::Randomness)?;
    Ok(format!("{:012x}{}", now_ms(), record::hex(&random)))
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn head(serial: u32) -> Head {
        let project = "0190d0c0-0000-7000-8000-000000000001".parse().unwrap();
        Head::new(
            "z.".parse().unwrap(),
            (project, "p".parse().unwrap()),
            serial,
            7,
            0,
        )
    }

    #[test]
    fn the_serial_only_rises() {
        let mut head = head(u32::MAX);
        head.advance(None, 7, 1);
        assert_eq!(head.soa_serial(), 0);
        head.advance(Some(2_026_122_501), 7, 2);
        assert_eq!(head.soa_serial(), 2_026_122_501);
        // Chainfire was restored from a backup.
        head.advance(None, 8, 3);
        head.advance(None, 8, 4);
        assert_eq!(head.soa_serial(), 2_027_122_502);
    }

    /// Otherwise each new member would cause a pass over all others.
    #[test]
    fn a_new_serial_does_not_change_a_catalogs_distribution() {
        let old = head(1);
        let mut new = head(1);
        new.advance(None, 7, 1);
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
