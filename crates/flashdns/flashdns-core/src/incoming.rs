//! Inbound zone transfers (AXFR, RFC 5936; IXFR, RFC 1995): parses a primary's messages and computes the
//! changes to the local secondary zone.
//!
//! ```text
//!   query ──> primary ── messages ──> InboundTransfer ── compared with snapshot ──> ZoneDelta ──> SecondaryTree::apply
//! ```
//! The caller verifies TSIG signatures first ([`crate::tsig::Replies`]) and decides when to refresh a zone.

use std::{cmp::Ordering, collections::BTreeMap};

use crate::{
    copy::NameRows,
    journal::Rr,
    limits::{MAX_COPY_BYTES, MAX_COPY_RECORDS},
    message::{self, Flags},
    name::DnsName,
    rr::{RrSet, RrSetError, Rtype, comparison_key},
    serial,
    tree::Snapshot,
    wire::{self, Reader, u32_at},
};

const CLASS_IN: u16 = 1;

/// The kind of query to send to a primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Query {
    /// The zone's SOA, to check whether its serial has changed.
    Soa,
    /// A full transfer.
    Whole,
    /// An incremental transfer from this serial. A primary that lacks the history responds with the whole
    /// zone.
    Changes(u32),
}

/// Encodes a query for a zone.
#[must_use]
pub fn query(zone: &DnsName, id: [u8; 2], asked: Query) -> Vec<u8> {
    let (rtype, serial) = match asked {
        Query::Soa => (Rtype::SOA, None),
        Query::Whole => (Rtype::AXFR, None),
        Query::Changes(serial) => (Rtype::IXFR, Some(serial)),
    };
    let mut message = id.to_vec();
    message.extend([0, 0, 0, 1, 0, 0, 0, u8::from(serial.is_some()), 0, 0]);
    message.extend_from_slice(zone.wire());
    message.extend(rtype.0.to_be_bytes());
    message.extend(CLASS_IN.to_be_bytes());
    if let Some(serial) = serial {
        // The authority section has an SOA of which only the serial matters (RFC 1995, 3). Its RDATA is 22
        // bytes, with the root for both names.
        message.extend([0xc0, 12]);
        message.extend(Rtype::SOA.0.to_be_bytes());
        message.extend(CLASS_IN.to_be_bytes());
        message.extend([0, 0, 0, 0, 0, 22, 0, 0]);
        message.extend(serial.to_be_bytes());
        message.extend([0; 16]);
    }
    message
}

/// The reason why a primary's response cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IncomingError {
    #[error("the reply is malformed")]
    Malformed,
    /// The message has the wrong ID or question, or is not a response.
    #[error("the reply does not match the query")]
    Foreign,
    /// The response code is an error.
    #[error("the answer is {}", message::rcode::name(*.0))]
    Refused(u16),
    /// The response has no authoritative SOA for the zone.
    #[error("it does not serve this zone")]
    NoZone,
    /// The sequence of SOA and other records is not a valid transfer.
    #[error("the records are not in transfer order")]
    Order,
    /// An incremental transfer removes a record that the local zone does not have.
    #[error("the incremental transfer does not apply to the current data")]
    Diverged,
    /// The transfer exceeds the record or size limit.
    #[error("the zone has more than {MAX_COPY_RECORDS} records or {MAX_COPY_BYTES} bytes")]
    Large,
    /// The records of one name and type do not form a valid record set.
    #[error("cannot store the records of type {} at `{name}`", .rtype.0)]
    Records {
        name: DnsName,
        rtype: Rtype,
        source: RrSetError,
    },
}

/// Checks a reply's header and question, and returns a reader positioned at the answer section.
fn open<'m>(message: &'m [u8], id: [u8; 2], zone: &DnsName) -> Result<(Reader<'m>, Flags), IncomingError> {
    let (given, flags) = message::header(message).ok_or(IncomingError::Malformed)?;
    if given != id || !flags.is_response() {
        return Err(IncomingError::Foreign);
    }
    if flags.rcode() != message::rcode::NOERROR {
        return Err(IncomingError::Refused(flags.rcode()));
    }
    let mut reader = Reader::new(message);
    // Only the first message of a transfer has to repeat the question.
    for _ in 0..reader.question_count() {
        let (name, ..) = reader.question().ok_or(IncomingError::Malformed)?;
        if name != *zone {
            return Err(IncomingError::Foreign);
        }
    }
    Ok((reader, flags))
}

fn next(message: &[u8], reader: &mut Reader<'_>) -> Result<Rr, IncomingError> {
    let record = reader.record().ok_or(IncomingError::Malformed)?;
    let rdata = wire::data(message, &record).ok_or(IncomingError::Malformed)?;
    if record.class != CLASS_IN {
        return Err(IncomingError::Malformed);
    }
    Ok(Rr {
        owner: record.owner,
        rtype: record.rtype,
        // RFC 2181, 8: a TTL with the highest bit set is treated as 0.
        ttl_s: i32::try_from(record.ttl_s).map_or(0, |_| record.ttl_s),
        rdata: rdata.into(),
    })
}

/// Returns one of the five numbers at the end of SOA RDATA: 0 serial, 1 refresh, 2 retry, 3 expire, 4
/// minimum.
fn number(rdata: &[u8], place: usize) -> Option<u32> {
    u32_at(rdata, rdata.len().checked_sub(20)? + 4 * place)
}

/// Returns the serial in the reply to [`Query::Soa`].
pub fn serial_of(zone: &DnsName, id: [u8; 2], message: &[u8]) -> Result<u32, IncomingError> {
    let (mut reader, flags) = open(message, id, zone)?;
    for _ in 0..reader.answer_count() {
        let rr = next(message, &mut reader)?;
        if rr.rtype == Rtype::SOA && rr.owner == *zone && flags.has(Flags::AA) {
            return number(&rr.rdata, 0).ok_or(IncomingError::Malformed);
        }
    }
    Err(IncomingError::NoZone)
}

/// The refresh timers of a secondary zone, taken from its SOA (RFC 1035, 3.3.13) and clamped to sane bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timers {
    /// Seconds between checks of the primary's serial.
    pub refresh_s: u32,
    /// Seconds until the next check after a failed one.
    pub retry_s: u32,
    /// Seconds without a successful check after which the zone expires.
    pub expire_s: u32,
}

impl Timers {
    const LEAST_S: u32 = 2;
    const MOST_S: u32 = 28 * 86_400;

    #[must_use]
    pub fn of(soa: &RrSet) -> Self {
        let rdata = soa.rdatas().first();
        let at = |place| {
            let seconds = rdata.and_then(|rdata| number(rdata, place)).unwrap_or(0);
            seconds.clamp(Self::LEAST_S, Self::MOST_S)
        };
        let refresh_s = at(1);
        let retry_s = at(2);
        Self {
            refresh_s,
            retry_s,
            // Allow for one refresh and one retry, or the zone would expire and return over and over.
            expire_s: at(3).max(refresh_s.saturating_add(retry_s)),
        }
    }
}

/// The result of a transfer: the zone's new SOA and the names whose records changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ZoneCopy {
    pub soa: RrSet,
    /// Each changed name with all of its records except the SOA. A name without records is deleted.
    pub names: NameRows,
    /// Whether the primary sent the whole zone.
    pub is_whole: bool,
}

/// The parser's position in a transfer.
///
/// A full transfer is: new SOA, records, new SOA. An incremental transfer is: new SOA, then for each version
/// (old SOA, removed records, next SOA, added records), then the new SOA again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Start,
    /// The opening SOA has been read. The next record shows whether the transfer is full or incremental.
    Opened,
    Whole,
    Removing,
    /// Reading the added records of the version with this serial.
    Adding(u32),
    Done,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Edit {
    Add,
    Remove,
}

/// A record to add or remove. Its owner and RDATA are stored consecutively in [`Incoming::bytes`], from
/// offset `start`.
#[derive(Clone, Copy, Debug)]
struct Edited {
    edit: Edit,
    rtype: Rtype,
    ttl_s: u32,
    start: u32,
    owner_bytes: u8,
    rdata_bytes: u32,
}

impl Edited {
    fn owner<'a>(&self, bytes: &'a [u8]) -> &'a [u8] {
        &bytes[self.start as usize..][..self.owner_bytes.into()]
    }

    fn rdata<'a>(&self, bytes: &'a [u8]) -> &'a [u8] {
        &bytes[self.start as usize + usize::from(self.owner_bytes)..][..self.rdata_bytes as usize]
    }
}

/// An inbound transfer in progress, which is fed one message at a time.
#[derive(Debug)]
pub struct Incoming {
    zone: DnsName,
    id: [u8; 2],
    /// The local serial, if an incremental transfer was requested.
    have: Option<u32>,
    soa: Option<Rr>,
    stage: Stage,
    is_whole: bool,
    edits: Vec<Edited>,
    /// The owners and RDATA of `edits`.
    bytes: Vec<u8>,
}

impl Incoming {
    /// Starts reading the response to the query with this `id`.
    #[must_use]
    pub fn new(zone: DnsName, id: [u8; 2], asked: Query) -> Self {
        Self {
            zone,
            id,
            have: match asked {
                Query::Changes(serial) => Some(serial),
                Query::Soa | Query::Whole => None,
            },
            soa: None,
            stage: Stage::Start,
            is_whole: false,
            edits: Vec::new(),
            bytes: Vec::new(),
        }
    }

    /// Parses the next message and returns whether it completed the transfer. After an error, the whole
    /// transfer must be discarded.
    pub fn take(&mut self, message: &[u8]) -> Result<bool, IncomingError> {
        let (mut reader, _) = open(message, self.id, &self.zone)?;
        for _ in 0..reader.answer_count() {
            let rr = next(message, &mut reader)?;
            self.record(rr)?;
        }
        // RFC 1995, 4: a client that is up to date receives only the SOA.
        if self.stage == Stage::Opened && self.is_current() {
            self.stage = Stage::Done;
        }
        Ok(self.stage == Stage::Done)
    }

    fn serial(&self) -> Option<u32> {
        self.soa.as_ref().and_then(|soa| number(&soa.rdata, 0))
    }

    fn is_current(&self) -> bool {
        let both = self.have.zip(self.serial());
        both.is_some_and(|(have, serial)| serial::compare(have, serial) != Some(Ordering::Less))
    }

    fn record(&mut self, rr: Rr) -> Result<(), IncomingError> {
        let is_soa = rr.rtype == Rtype::SOA && rr.owner == self.zone;
        let serial = number(&rr.rdata, 0).filter(|_| is_soa);
        let last = self.serial();
        self.stage = match (self.stage, serial) {
            (Stage::Start, Some(_)) => {
                self.soa = Some(rr);
                Stage::Opened
            }
            (Stage::Opened, Some(_)) if serial == self.have => Stage::Removing,
            (Stage::Opened | Stage::Whole, Some(_)) if serial == last => {
                self.is_whole = true;
                Stage::Done
            }
            (Stage::Opened | Stage::Whole, None) => {
                self.is_whole = true;
                self.edit(Edit::Add, rr)?;
                Stage::Whole
            }
            (Stage::Removing, Some(to)) => Stage::Adding(to),
            (Stage::Removing, None) => {
                self.edit(Edit::Remove, rr)?;
                Stage::Removing
            }
            (Stage::Adding(to), Some(_)) if serial == Some(to) && serial == last => Stage::Done,
            (Stage::Adding(to), Some(_)) if serial == Some(to) => Stage::Removing,
            (Stage::Adding(to), None) => {
                self.edit(Edit::Add, rr)?;
                Stage::Adding(to)
            }
            _ => return Err(IncomingError::Order),
        };
        Ok(())
    }

    fn edit(&mut self, edit: Edit, rr: Rr) -> Result<(), IncomingError> {
        if self.edits.len() >= MAX_COPY_RECORDS || self.bytes.len() >= MAX_COPY_BYTES {
            return Err(IncomingError::Large);
        }
        // Ignore out-of-zone records: the primary has no authority over them.
        if rr.owner.is_within(&self.zone) {
            let large = |_| IncomingError::Large;
            self.edits.push(Edited {
                edit,
                rtype: rr.rtype,
                ttl_s: rr.ttl_s,
                start: self.bytes.len().try_into().map_err(large)?,
                owner_bytes: rr.owner.wire().len().try_into().map_err(large)?,
                rdata_bytes: rr.rdata.len().try_into().map_err(large)?,
            });
            self.bytes.extend_from_slice(rr.owner.wire());
            self.bytes.extend_from_slice(&rr.rdata);
        }
        Ok(())
    }

    /// Compares the completed transfer with the zone in `snapshot`. Returns `None` if the zone is up to date.
    ///
    /// # Errors
    /// After [`IncomingError::Diverged`], a full transfer may still succeed.
    pub fn changes(self, snapshot: &Snapshot) -> Result<Option<ZoneCopy>, IncomingError> {
        if self.stage != Stage::Done {
            return Err(IncomingError::Order);
        }
        if !self.is_whole && self.is_current() {
            return Ok(None);
        }
        let soa = self.soa.ok_or(IncomingError::Order)?;
        let mut edits = self.edits;
        let bytes = self.bytes;
        // The sort is stable, so the edits of each name stay in order.
        edits.sort_by_key(|edit| edit.owner(&bytes));
        let mut changed = NameRows::default();
        for of_name in edits.chunk_by(|a, b| a.owner(&bytes) == b.owner(&bytes)) {
            let name = DnsName::from_wire(of_name[0].owner(&bytes)).map_err(|_| IncomingError::Malformed)?;
            let before = held(snapshot, &name);
            let kept = if self.is_whole { &[] } else { before.as_slice() };
            let sets = edited(&name, kept, of_name, &bytes)?;
            if before != sets {
                changed.push(&name, &sets);
            }
        }
        // A full transfer deletes the names that it does not contain.
        if self.is_whole {
            for name in snapshot.names_within(&self.zone) {
                let position = edits.binary_search_by_key(&name.wire(), |edit| edit.owner(&bytes));
                if position.is_err() && !held(snapshot, &name).is_empty() {
                    changed.push(&name, &[]);
                }
            }
        }
        let set = RrSet::new(Rtype::SOA, soa.ttl_s, vec![soa.rdata]);
        Ok(Some(ZoneCopy {
            soa: set.map_err(|_| IncomingError::Malformed)?,
            names: changed,
            is_whole: self.is_whole,
        }))
    }
}

/// The TTL and RDATA of each type. Records are keyed by their [`comparison_key`].
type Sets = BTreeMap<Rtype, (u32, BTreeMap<Vec<u8>, Box<[u8]>>)>;

/// Returns a name's current record sets without the SOA, sorted by type.
fn held(snapshot: &Snapshot, name: &DnsName) -> Vec<RrSet> {
    let mut sets = snapshot.sets(name);
    sets.retain(|set| set.rtype() != Rtype::SOA);
    sets.sort_by_key(RrSet::rtype);
    sets
}

/// Applies `edits` to a name's record sets and returns the result, sorted by type.
fn edited(
    name: &DnsName,
    before: &[RrSet],
    edits: &[Edited],
    bytes: &[u8],
) -> Result<Vec<RrSet>, IncomingError> {
    let open = |set: &RrSet| {
        let rdatas = set.rdatas().iter();
        let keyed = rdatas.map(|rdata| (comparison_key(set.rtype(), rdata), rdata.clone()));
        (set.rtype(), (set.ttl_s(), keyed.collect()))
    };
    let mut sets: Sets = before.iter().map(open).collect();
    for edited in edits {
        let (ttl_s, rdatas) = sets.entry(edited.rtype).or_default();
        let key = comparison_key(edited.rtype, edited.rdata(bytes));
        if edited.edit == Edit::Add {
            *ttl_s = edited.ttl_s;
            rdatas.insert(key, edited.rdata(bytes).into());
        } else if rdatas.remove(&key).is_none() {
            return Err(IncomingError::Diverged);
        }
    }
    let sets = sets.into_iter().filter(|(_, (_, rdatas))| !rdatas.is_empty());
    sets.map(|(rtype, (ttl_s, rdatas))| {
        RrSet::new(rtype, ttl_s, rdatas.into_values().collect()).map_err(|source| IncomingError::Records {
            name: name.clone(),
            rtype,
            source,
        })
    })
    .collect()
}

/// Returns the zone that a NOTIFY message is for (RFC 1996), or `None` if the message is not a NOTIFY.
#[must_use]
pub fn notified(message: &[u8]) -> Option<DnsName> {
    const NOTIFY: u16 = 4;
    let (_, flags) = message::header(message)?;
    let mut reader = Reader::new(message);
    if flags.is_response() || flags.opcode() != NOTIFY || reader.question_count() != 1 {
        return None;
    }
    let (zone, rtype, class) = reader.question()?;
    (rtype == Rtype::SOA && class == CLASS_IN).then_some(zone)
}

/// The reason why a catalog zone's members cannot be determined.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CatalogError {
    /// The version is missing or is not 2.
    #[error("not a version 2 catalog zone (RFC 9432, 4.2.1)")]
    Version,
    /// A member node does not have exactly one valid PTR record.
    #[error("`{0}` does not name one zone")]
    Node(DnsName),
    /// Two member nodes name the same zone.
    #[error("it lists `{0}` twice")]
    Twice(DnsName),
}

/// Returns the member zones of a catalog zone (RFC 9432, 4.1), each with its member node. If a zone's member
/// node changes, it counts as a new zone of the same name.
///
/// # Errors
/// Any [`CatalogError`] makes the whole catalog unusable.
pub fn members(apex: &DnsName, catalog: &Snapshot) -> Result<BTreeMap<DnsName, DnsName>, CatalogError> {
    const VERSION: &[u8] = b"\x012";
    let below = |label| apex.child(label).map_err(|_| CatalogError::Version);
    let version = below("version")?;
    let zones = below("zones")?;
    let data = |sets: &[RrSet], rtype| {
        let set = sets.iter().find(|set| set.rtype() == rtype);
        set.map(|set| set.rdatas().to_vec())
    };
    let is_two = |texts: Vec<Box<[u8]>>| matches!(texts.as_slice(), [only] if **only == *VERSION);
    if !data(&catalog.sets(&version), Rtype::TXT).is_some_and(is_two) {
        return Err(CatalogError::Version);
    }
    let mut members = BTreeMap::new();
    for node in catalog.names_within(&zones) {
        let sets = catalog.sets(&node);
        let Some(named) = data(&sets, Rtype::PTR).filter(|_| node.parent().as_ref() == Some(&zones)) else {
            continue;
        };
        let [zone] = named.as_slice() else {
            return Err(CatalogError::Node(node.clone()));
        };
        let zone = DnsName::from_wire(zone).map_err(|_| CatalogError::Node(node.clone()))?;
        if members.insert(zone.clone(), node.clone()).is_some() {
            return Err(CatalogError::Twice(zone));
        }
    }
    Ok(members)
}

#[cfg(test)]
mod guard_tests;

#[cfg(test)]
mod tests {
    use super::*;

    /// A primary that compresses names may use a different case in a record's RDATA when it removes the
    /// record.
    #[test]
    fn a_removal_matches_names_in_any_case_and_numbers_exactly() {
        let name: DnsName = "example.".parse().unwrap();
        let mx = |rdatas: &[&[u8]]| {
            vec![
                RrSet::new(
                    Rtype::MX,
                    60,
                    rdatas.iter().map(|rdata| (*rdata).into()).collect(),
                )
                .unwrap(),
            ]
        };
        let remove = |before: &[RrSet], rdata: &[u8]| {
            let edit = Edited {
                edit: Edit::Remove,
                rtype: Rtype::MX,
                ttl_s: 60,
                start: 0,
                owner_bytes: 0,
                rdata_bytes: rdata.len().try_into().unwrap(),
            };
            edited(&name, before, &[edit], rdata)
        };
        let left = remove(&mx(&[b"\0F\x01M\0", b"\0f\x01M\0"]), b"\0F\x01m\0").unwrap();
        assert_eq!(left, mx(&[b"\0f\x01M\0"]));
        assert_eq!(remove(&left, b"\0F\x01M\0"), Err(IncomingError::Diverged));
    }
}
