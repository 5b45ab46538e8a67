//! Dynamic updates (RFC 2136): parses a message, checks its prerequisites and applies its changes.
//!
//! ```text
//!   message ── Update::read ──> affected names ── (caller fetches their records) ── check, apply ──> new records
//! ```
//! All errors are the response codes that the RFC specifies. The caller authorizes the update.
//!
//! In an update, a record's class selects what the record means (RFC 2136, 2.4 and 2.5):
//!
//! | class | as a prerequisite                 | as a change        |
//! |-------|-----------------------------------|--------------------|
//! | ANY   | the set must exist                | delete the set     |
//! | NONE  | the set must not exist            | delete this record |
//! | IN    | the set has exactly these records | add this record    |
//!
//! The type ANY stands for the whole name instead of one set.

pub mod policy;

use std::collections::BTreeMap;

use crate::{
    limits::MAX_UPDATE_RECORDS,
    message,
    name::DnsName,
    rr::{RrSet, Rtype, same_record},
    serial,
    wire::{self, Reader, Record},
};

const UPDATE_OPCODE: u16 = 5;
const CLASS_IN: u16 = 1;
const CLASS_NONE: u16 = 254;
const CLASS_ANY: u16 = 255;

// The sections of an update message (RFC 2136, 2).
const ZONE_SECTION: usize = 0;
const PREREQUISITE_SECTION: usize = 1;
const UPDATE_SECTION: usize = 2;

/// Response codes of updates (RFC 2136, 2.2).
pub mod rcode {
    /// The update succeeded.
    pub const NOERROR: u16 = 0;
    /// The message is malformed.
    pub const FORMERR: u16 = 1;
    /// The server failed.
    pub const SERVFAIL: u16 = 2;
    /// A name that must exist does not.
    pub const NXDOMAIN: u16 = 3;
    /// The update is not allowed.
    pub const REFUSED: u16 = 5;
    /// A name that must not exist does.
    pub const YXDOMAIN: u16 = 6;
    /// A record set that must not exist does.
    pub const YXRRSET: u16 = 7;
    /// A record set that must exist does not.
    pub const NXRRSET: u16 = 8;
    /// The zone is not served here, or the client is not authenticated.
    pub const NOTAUTH: u16 = 9;
    /// A name is not in the zone.
    pub const NOTZONE: u16 = 10;
}

/// A condition that must hold for the update to be applied (RFC 2136, 2.4).
#[derive(Clone, Debug, PartialEq, Eq)]
enum Prerequisite {
    NameInUse(DnsName),
    NameNotInUse(DnsName),
    SetExists(DnsName, Rtype),
    SetDoesNotExist(DnsName, Rtype),
    /// The set exists and has exactly these records.
    SetEquals(DnsName, Rtype, Vec<Box<[u8]>>),
}

/// One operation of an update (RFC 2136, 2.5).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Add a record.
    Add {
        name: DnsName,
        rtype: Rtype,
        ttl_s: u32,
        rdata: Box<[u8]>,
    },
    /// Delete all records of a name.
    DeleteName(DnsName),
    /// Delete the records of a type.
    DeleteSet(DnsName, Rtype),
    /// Delete one record.
    DeleteRecord(DnsName, Rtype, Box<[u8]>),
}

impl Change {
    /// Returns the name that is changed.
    #[must_use]
    pub const fn name(&self) -> &DnsName {
        match self {
            Self::Add { name, .. }
            | Self::DeleteName(name)
            | Self::DeleteSet(name, _)
            | Self::DeleteRecord(name, ..) => name,
        }
    }

    /// Returns the affected type, or `None` if the change affects all types.
    #[must_use]
    pub const fn rtype(&self) -> Option<Rtype> {
        match self {
            Self::Add { rtype, .. } | Self::DeleteSet(_, rtype) | Self::DeleteRecord(_, rtype, _) => {
                Some(*rtype)
            }
            Self::DeleteName(_) => None,
        }
    }

    #[must_use]
    pub const fn is_add(&self) -> bool {
        matches!(self, Self::Add { .. })
    }
}

/// A parsed, well-formed update message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Update {
    zone: DnsName,
    prerequisites: Vec<Prerequisite>,
    changes: Vec<Change>,
}

/// Whether a message is an update.
#[must_use]
pub fn is_update(message: &[u8]) -> bool {
    message::header(message).is_some_and(|(_, flags)| !flags.is_response() && flags.opcode() == UPDATE_OPCODE)
}

impl Update {
    /// Parses an update message.
    ///
    /// # Errors
    /// The response code: FORMERR, NOTZONE, NOTAUTH for a class other than IN, or REFUSED if a section has
    /// too many records.
    pub fn read(message: &[u8]) -> Result<Self, u16> {
        let mut reader = Reader::new(message);
        let too_many = |count| usize::from(count) > MAX_UPDATE_RECORDS;
        if reader.count(ZONE_SECTION) != 1 {
            return Err(rcode::FORMERR);
        }
        if too_many(reader.count(PREREQUISITE_SECTION)) || too_many(reader.count(UPDATE_SECTION)) {
            return Err(rcode::REFUSED);
        }
        let (zone, rtype, class) = reader.question().ok_or(rcode::FORMERR)?;
        if rtype != Rtype::SOA {
            return Err(rcode::FORMERR);
        }
        if class != CLASS_IN {
            return Err(rcode::NOTAUTH);
        }

        let mut update = Self {
            zone,
            prerequisites: Vec::new(),
            changes: Vec::new(),
        };
        for _ in 0..reader.count(PREREQUISITE_SECTION) {
            let record = reader.record().ok_or(rcode::FORMERR)?;
            update.add_prerequisite(message, &record)?;
        }
        for _ in 0..reader.count(UPDATE_SECTION) {
            let record = reader.record().ok_or(rcode::FORMERR)?;
            update.add_change(message, &record)?;
        }
        // The additional records, such as a TSIG, are skipped, but must be well-formed.
        for _ in 0..reader.additional_count() {
            reader.record().ok_or(rcode::FORMERR)?;
        }
        if reader.offset() != message.len() {
            return Err(rcode::FORMERR);
        }
        Ok(update)
    }

    /// Parses one record of the prerequisite section (RFC 2136, 3.2).
    fn add_prerequisite(&mut self, message: &[u8], record: &Record<'_>) -> Result<(), u16> {
        if record.ttl_s != 0 {
            return Err(rcode::FORMERR);
        }
        let name = self.owner_in_zone(record)?;
        let is_empty = record.data.is_empty();
        let prerequisite = match (record.class, record.rtype) {
            (CLASS_ANY, Rtype::ANY) if is_empty => Prerequisite::NameInUse(name),
            (CLASS_NONE, Rtype::ANY) if is_empty => Prerequisite::NameNotInUse(name),
            (CLASS_ANY, rtype) if is_empty && is_storable(rtype) => Prerequisite::SetExists(name, rtype),
            (CLASS_NONE, rtype) if is_empty && is_storable(rtype) => {
                Prerequisite::SetDoesNotExist(name, rtype)
            }
            (CLASS_IN, rtype) if is_storable(rtype) => {
                let rdata = read_rdata(message, record)?;
                // The records of one name and type together form one prerequisite.
                if let Some(rdatas) = self.required_rdatas(&name, rtype) {
                    rdatas.push(rdata);
                    return Ok(());
                }
                Prerequisite::SetEquals(name, rtype, vec![rdata])
            }
            _ => return Err(rcode::FORMERR),
        };
        self.prerequisites.push(prerequisite);
        Ok(())
    }

    /// Returns the records of the `SetEquals` prerequisite for a name and type, if there is one already.
    fn required_rdatas(&mut self, name: &DnsName, rtype: Rtype) -> Option<&mut Vec<Box<[u8]>>> {
        for prerequisite in &mut self.prerequisites {
            if let Prerequisite::SetEquals(owner, set_type, rdatas) = prerequisite
                && *owner == *name
                && *set_type == rtype
            {
                return Some(rdatas);
            }
        }
        None
    }

    /// Parses one record of the update section (RFC 2136, 3.4.1).
    fn add_change(&mut self, message: &[u8], record: &Record<'_>) -> Result<(), u16> {
        let name = self.owner_in_zone(record)?;
        let has_no_ttl_or_data = record.data.is_empty() && record.ttl_s == 0;
        let change = match (record.class, record.rtype) {
            (CLASS_IN, rtype) if is_storable(rtype) => Change::Add {
                name,
                rtype,
                ttl_s: record.ttl_s,
                rdata: read_rdata(message, record)?,
            },
            (CLASS_ANY, Rtype::ANY) if has_no_ttl_or_data => Change::DeleteName(name),
            (CLASS_ANY, rtype) if has_no_ttl_or_data && is_storable(rtype) => Change::DeleteSet(name, rtype),
            (CLASS_NONE, rtype) if record.ttl_s == 0 && is_storable(rtype) => {
                Change::DeleteRecord(name, rtype, read_rdata(message, record)?)
            }
            _ => return Err(rcode::FORMERR),
        };
        self.changes.push(change);
        Ok(())
    }

    fn owner_in_zone(&self, record: &Record<'_>) -> Result<DnsName, u16> {
        if record.owner.is_within(&self.zone) {
            Ok(record.owner.clone())
        } else {
            Err(rcode::NOTZONE)
        }
    }

    #[must_use]
    pub fn zone(&self) -> &DnsName {
        &self.zone
    }

    /// The changes, in order.
    #[must_use]
    pub fn changes(&self) -> &[Change] {
        &self.changes
    }

    /// Returns the names in the prerequisites and changes, sorted and without duplicates.
    #[must_use]
    pub fn names(&self) -> Vec<&DnsName> {
        let prerequisite_names = self.prerequisites.iter().map(|prerequisite| match prerequisite {
            Prerequisite::NameInUse(name)
            | Prerequisite::NameNotInUse(name)
            | Prerequisite::SetExists(name, _)
            | Prerequisite::SetDoesNotExist(name, _)
            | Prerequisite::SetEquals(name, ..) => name,
        });
        let mut names: Vec<&DnsName> = prerequisite_names
            .chain(self.changes.iter().map(Change::name))
            .collect();
        names.sort_unstable();
        names.dedup();
        names
    }

    /// Checks the prerequisites (RFC 2136, 3.2.5). `served` returns the current records of a name.
    ///
    /// # Errors
    /// The response code of the first prerequisite that fails.
    pub fn check(&self, served: impl Fn(&DnsName) -> Vec<RrSet>) -> Result<(), u16> {
        for prerequisite in &self.prerequisites {
            let set = |name, rtype| served(name).into_iter().find(|set| set.rtype() == rtype);
            let (holds, failure_code) = match prerequisite {
                Prerequisite::NameInUse(name) => (!served(name).is_empty(), rcode::NXDOMAIN),
                Prerequisite::NameNotInUse(name) => (served(name).is_empty(), rcode::YXDOMAIN),
                Prerequisite::SetExists(name, rtype) => (set(name, *rtype).is_some(), rcode::NXRRSET),
                Prerequisite::SetDoesNotExist(name, rtype) => (set(name, *rtype).is_none(), rcode::YXRRSET),
                Prerequisite::SetEquals(name, rtype, rdatas) => (
                    set(name, *rtype).is_some_and(|set| set.has_same_records(rdatas)),
                    rcode::NXRRSET,
                ),
            };
            if !holds {
                return Err(failure_code);
            }
        }
        Ok(())
    }

    /// Applies the changes to `records`, the current records by name (RFC 2136, 3.4.2). A name that is absent
    /// from the map has no records.
    ///
    /// # Errors
    /// REFUSED if the resulting records do not form a valid record set. The map may then be partly updated.
    pub fn apply(&self, records: &mut BTreeMap<DnsName, Vec<RrSet>>) -> Result<(), u16> {
        for change in &self.changes {
            let sets = records.entry(change.name().clone()).or_default();
            let is_apex = *change.name() == self.zone;
            // RFC 2136, 3.4.2.3 and 3.4.2.4: a zone keeps its SOA and its last NS. A deletion that would
            // remove them is silently ignored.
            let is_protected = |rtype| is_apex && matches!(rtype, Rtype::SOA | Rtype::NS);
            match change {
                Change::Add {
                    rtype, ttl_s, rdata, ..
                } => add(sets, *rtype, *ttl_s, rdata)?,
                Change::DeleteName(_) => sets.retain(|set| is_protected(set.rtype())),
                Change::DeleteSet(_, rtype) => {
                    if !is_protected(*rtype) {
                        sets.retain(|set| set.rtype() != *rtype);
                    }
                }
                Change::DeleteRecord(_, rtype, rdata) => {
                    let is_last_protected = is_protected(*rtype) && record_count(sets, *rtype) <= 1;
                    if !is_last_protected {
                        remove(sets, *rtype, rdata)?;
                    }
                }
            }
        }
        Ok(())
    }
}

/// Whether records of a type can be stored.
fn is_storable(rtype: Rtype) -> bool {
    !rtype.is_meta() && rtype.0 != 0
}

fn record_count(sets: &[RrSet], rtype: Rtype) -> usize {
    let set = sets.iter().find(|set| set.rtype() == rtype);
    set.map_or(0, |set| set.rdatas().len())
}

/// Returns a record's RDATA with its names decompressed.
fn read_rdata(message: &[u8], record: &Record<'_>) -> Result<Box<[u8]>, u16> {
    let data = wire::decompress_rdata(message, record).ok_or(rcode::FORMERR)?;
    let data: Box<[u8]> = data.into();
    // Building a set validates the RDATA for its type. The set itself is not needed.
    RrSet::new(record.rtype, 0, vec![data.clone()]).map_err(|_| rcode::FORMERR)?;
    Ok(data)
}

/// Whether `sets` has an SOA, and the serial in `soa_rdata` is newer than that SOA's.
fn raises_serial(sets: &[RrSet], soa_rdata: &[u8]) -> bool {
    let current_soa = sets.iter().find(|set| set.rtype() == Rtype::SOA);
    let Some(current) = current_soa.and_then(serial::of_soa) else {
        return false;
    };
    serial::in_rdata(soa_rdata).is_some_and(|new| serial::is_newer(new, current))
}

/// Adds a record to a name's `sets`. The record's whole set takes the new TTL.
fn add(sets: &mut Vec<RrSet>, rtype: Rtype, ttl_s: u32, rdata: &[u8]) -> Result<(), u16> {
    let has_cname = sets.iter().any(|set| set.rtype() == Rtype::CNAME);
    let has_others = sets.iter().any(|set| set.rtype() != Rtype::CNAME);
    // RFC 2136, 3.4.2.2: a record that conflicts with a CNAME is silently ignored, and so is an SOA whose
    // serial is not newer.
    let is_ignored = match rtype {
        Rtype::SOA => !raises_serial(sets, rdata),
        Rtype::CNAME => has_others,
        _ => has_cname,
    };
    if is_ignored {
        return Ok(());
    }

    let existing_set = sets.iter_mut().find(|set| set.rtype() == rtype);
    // These types allow only one record, so the new record replaces the old.
    let is_singleton = matches!(rtype, Rtype::CNAME | Rtype::DNAME | Rtype::SOA);
    let mut rdatas: Vec<Box<[u8]>> = match &existing_set {
        Some(set) if !is_singleton => set.rdatas().to_vec(),
        _ => Vec::new(),
    };
    rdatas.retain(|existing| !same_record(rtype, existing, rdata));
    rdatas.push(rdata.into());
    let new_set = RrSet::new(rtype, ttl_s, rdatas).map_err(|_| rcode::REFUSED)?;
    match existing_set {
        Some(set) => *set = new_set,
        None => sets.push(new_set),
    }
    Ok(())
}

/// Removes a record from a name's `sets`, and its set if that is then empty.
fn remove(sets: &mut Vec<RrSet>, rtype: Rtype, rdata: &[u8]) -> Result<(), u16> {
    let Some(index) = sets.iter().position(|set| set.rtype() == rtype) else {
        return Ok(());
    };
    let Some(old) = sets.get(index) else { return Ok(()) };
    let ttl_s = old.ttl_s();
    let mut rdatas = old.rdatas().to_vec();
    rdatas.retain(|existing| !same_record(rtype, existing, rdata));
    sets.remove(index);
    if !rdatas.is_empty() {
        let remaining = RrSet::new(rtype, ttl_s, rdatas).map_err(|_| rcode::SERVFAIL)?;
        sets.insert(index, remaining);
    }
    Ok(())
}

#[cfg(test)]
mod guard_tests;
