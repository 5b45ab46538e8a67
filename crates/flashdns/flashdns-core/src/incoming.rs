//! Inbound zone transfers (AXFR, RFC 5936; IXFR, RFC 1995): parses a primary's messages and computes the
//! changes to the local secondary zone.
//!
//! ```text
//!   query ──> primary ──> InboundTransfer ── compared with local zone ──> ZoneDelta ──> SecondaryTree::apply
//! ```
//! The caller verifies TSIG signatures first ([`crate::tsig::ReplyVerifier`]) and decides when to refresh a
//! zone.

use std::{cmp::Ordering, collections::BTreeMap};

use crate::{
    journal::Rr,
    limits::{MAX_INBOUND_TRANSFER_BYTES, MAX_INBOUND_TRANSFER_RECORDS},
    message::{self, Flags},
    name::DnsName,
    packed::NameRows,
    rr::{RrSet, RrSetError, Rtype, SOA_NUMBERS_LEN, comparison_key},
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
    Axfr,
    /// An incremental transfer from this serial. A primary that lacks the history responds with the whole
    /// zone.
    Ixfr(u32),
}

/// Encodes a query for a zone.
#[must_use]
pub fn encode_query(zone: &DnsName, id: [u8; 2], kind: Query) -> Vec<u8> {
    let (rtype, serial) = match kind {
        Query::Soa => (Rtype::SOA, None),
        Query::Axfr => (Rtype::AXFR, None),
        Query::Ixfr(serial) => (Rtype::IXFR, Some(serial)),
    };
    let mut message = id.to_vec();
    // No flags, one question, and for IXFR one authority record.
    let authority_count = u8::from(serial.is_some());
    message.extend([0, 0, 0, 1, 0, 0, 0, authority_count, 0, 0]);
    message.extend_from_slice(zone.wire());
    message.extend(rtype.0.to_be_bytes());
    message.extend(CLASS_IN.to_be_bytes());
    if let Some(serial) = serial {
        // The authority section has an SOA of which only the serial matters (RFC 1995, 3). Its RDATA is 22
        // bytes, with the root for both names.
        message.extend(message::QUESTION_NAME_POINTER);
        message.extend(Rtype::SOA.0.to_be_bytes());
        message.extend(CLASS_IN.to_be_bytes());
        message.extend(0_u32.to_be_bytes()); // TTL
        message.extend(22_u16.to_be_bytes()); // RDLENGTH
        message.extend([0, 0]); // MNAME and RNAME
        message.extend(serial.to_be_bytes());
        message.extend([0; 16]); // REFRESH, RETRY, EXPIRE and MINIMUM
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
    Mismatched,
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
    #[error(
        "the zone has more than {MAX_INBOUND_TRANSFER_RECORDS} records or {MAX_INBOUND_TRANSFER_BYTES} bytes"
    )]
    TooLarge,
    /// The records of one name and type do not form a valid record set.
    #[error("cannot store the records of type {} at `{name}`", .rtype.0)]
    Records {
        name: DnsName,
        rtype: Rtype,
        source: RrSetError,
    },
}

/// Checks a reply's header and question, and returns a reader positioned at the answer section.
fn check_reply<'m>(
    message: &'m [u8],
    id: [u8; 2],
    zone: &DnsName,
) -> Result<(Reader<'m>, Flags), IncomingError> {
    let (reply_id, flags) = message::header(message).ok_or(IncomingError::Malformed)?;
    if reply_id != id || !flags.is_response() {
        return Err(IncomingError::Mismatched);
    }
    if flags.rcode() != message::rcode::NOERROR {
        return Err(IncomingError::Refused(flags.rcode()));
    }
    let mut reader = Reader::new(message);
    // Only the first message of a transfer has to repeat the question.
    for _ in 0..reader.question_count() {
        let (name, ..) = reader.question().ok_or(IncomingError::Malformed)?;
        if name != *zone {
            return Err(IncomingError::Mismatched);
        }
    }
    Ok((reader, flags))
}

fn read_record(message: &[u8], reader: &mut Reader<'_>) -> Result<Rr, IncomingError> {
    let record = reader.record().ok_or(IncomingError::Malformed)?;
    let rdata = wire::decompress_rdata(message, &record).ok_or(IncomingError::Malformed)?;
    if record.class != CLASS_IN {
        return Err(IncomingError::Malformed);
    }
    let ttl_s = record.effective_ttl_s();
    Ok(Rr {
        owner: record.owner,
        rtype: record.rtype,
        ttl_s,
        rdata: rdata.into(),
    })
}

/// The 32-bit numbers that follow the two names in SOA RDATA, in wire order.
#[derive(Clone, Copy)]
enum SoaField {
    Serial,
    Refresh,
    Retry,
    Expire,
}

fn soa_field(rdata: &[u8], field: SoaField) -> Option<u32> {
    let numbers_offset = rdata.len().checked_sub(SOA_NUMBERS_LEN)?;
    u32_at(rdata, numbers_offset + size_of::<u32>() * field as usize)
}

/// Returns the serial in the reply to [`Query::Soa`].
pub fn parse_soa_reply(zone: &DnsName, id: [u8; 2], message: &[u8]) -> Result<u32, IncomingError> {
    let (mut reader, flags) = check_reply(message, id, zone)?;
    for _ in 0..reader.answer_count() {
        let rr = read_record(message, &mut reader)?;
        if rr.rtype == Rtype::SOA && rr.owner == *zone && flags.has(Flags::AA) {
            return soa_field(&rr.rdata, SoaField::Serial).ok_or(IncomingError::Malformed);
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
    const MIN_INTERVAL_S: u32 = 2;
    const MAX_INTERVAL_S: u32 = 28 * 86_400;

    #[must_use]
    pub fn from_soa(soa: &RrSet) -> Self {
        let rdata = soa.rdatas().first();
        let timer = |field| {
            let seconds = rdata.and_then(|rdata| soa_field(rdata, field)).unwrap_or(0);
            seconds.clamp(Self::MIN_INTERVAL_S, Self::MAX_INTERVAL_S)
        };
        let refresh_s = timer(SoaField::Refresh);
        let retry_s = timer(SoaField::Retry);
        Self {
            refresh_s,
            retry_s,
            // Allow for one refresh and one retry. Otherwise the zone would expire between every two checks.
            expire_s: timer(SoaField::Expire).max(refresh_s.saturating_add(retry_s)),
        }
    }
}

/// The result of a transfer: the zone's new SOA and the names whose records changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ZoneDelta {
    pub soa: RrSet,
    /// Each changed name with all of its records except the SOA. A name without records is deleted.
    pub names: NameRows,
    /// Whether the primary sent the whole zone.
    pub is_full_transfer: bool,
}

/// The parser's position in a transfer.
///
/// A full transfer is: new SOA, records, new SOA. An incremental transfer is: new SOA, then for each version
/// (old SOA, removed records, next SOA, added records), then the new SOA again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Start,
    /// The opening SOA has been read. The next record shows whether the transfer is full or incremental.
    AfterFirstSoa,
    Full,
    Removing,
    /// Reading the added records of the version with this serial.
    Adding(u32),
    Done,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EditKind {
    Add,
    Remove,
}

/// A record to add or remove. Its owner and RDATA are stored consecutively in [`InboundTransfer::bytes`],
/// from offset `start`.
#[derive(Clone, Copy, Debug)]
struct RecordEdit {
    kind: EditKind,
    rtype: Rtype,
    ttl_s: u32,
    start: u32,
    owner_len: u8,
    rdata_len: u32,
}

impl RecordEdit {
    fn owner<'a>(&self, bytes: &'a [u8]) -> &'a [u8] {
        let start = self.start as usize;
        &bytes[start..start + usize::from(self.owner_len)]
    }

    fn rdata<'a>(&self, bytes: &'a [u8]) -> &'a [u8] {
        let start = self.start as usize + usize::from(self.owner_len);
        &bytes[start..start + self.rdata_len as usize]
    }
}

/// An inbound transfer in progress, which is fed one message at a time.
#[derive(Debug)]
pub struct InboundTransfer {
    zone: DnsName,
    id: [u8; 2],
    /// The local serial, if an incremental transfer was requested.
    local_serial: Option<u32>,
    /// The zone's new SOA, which opens the transfer.
    soa: Option<Rr>,
    stage: Stage,
    is_full_transfer: bool,
    edits: Vec<RecordEdit>,
    /// The owners and RDATA of `edits`.
    bytes: Vec<u8>,
}

impl InboundTransfer {
    /// Starts reading the response to the query with this `id`.
    #[must_use]
    pub fn new(zone: DnsName, id: [u8; 2], kind: Query) -> Self {
        Self {
            zone,
            id,
            local_serial: match kind {
                Query::Ixfr(serial) => Some(serial),
                Query::Soa | Query::Axfr => None,
            },
            soa: None,
            stage: Stage::Start,
            is_full_transfer: false,
            edits: Vec::new(),
            bytes: Vec::new(),
        }
    }

    /// Parses the next message and returns whether it completed the transfer. After an error, the whole
    /// transfer must be discarded.
    pub fn push_message(&mut self, message: &[u8]) -> Result<bool, IncomingError> {
        let (mut reader, _) = check_reply(message, self.id, &self.zone)?;
        for _ in 0..reader.answer_count() {
            let rr = read_record(message, &mut reader)?;
            self.push_record(rr)?;
        }
        // RFC 1995, 4: a client that is up to date receives only the SOA.
        if self.stage == Stage::AfterFirstSoa && self.is_current() {
            self.stage = Stage::Done;
        }
        Ok(self.stage == Stage::Done)
    }

    /// The primary's serial, from the SOA that opens the transfer.
    fn primary_serial(&self) -> Option<u32> {
        self.soa
            .as_ref()
            .and_then(|soa| soa_field(&soa.rdata, SoaField::Serial))
    }

    /// Whether an IXFR was requested and the primary's serial is not newer than the local one.
    fn is_current(&self) -> bool {
        let serials = self.local_serial.zip(self.primary_serial());
        serials.is_some_and(|(local, primary)| serial::compare(local, primary) != Some(Ordering::Less))
    }

    /// Advances the [`Stage`] by one record. The zone's SOA records delimit the parts of a transfer, and all
    /// other records are data.
    fn push_record(&mut self, rr: Rr) -> Result<(), IncomingError> {
        let is_zone_soa = rr.rtype == Rtype::SOA && rr.owner == self.zone;
        self.stage = if is_zone_soa && let Some(serial) = soa_field(&rr.rdata, SoaField::Serial) {
            self.push_soa(rr, serial)?
        } else {
            self.push_data(rr)?
        };
        Ok(())
    }

    /// Handles an SOA of the zone with this serial, and returns the next stage.
    fn push_soa(&mut self, soa: Rr, serial: u32) -> Result<Stage, IncomingError> {
        let is_local_serial = self.local_serial == Some(serial);
        let is_final_serial = self.primary_serial() == Some(serial);
        match self.stage {
            Stage::Start => {
                self.soa = Some(soa);
                Ok(Stage::AfterFirstSoa)
            }
            // A second SOA with the local serial shows that the transfer is incremental.
            Stage::AfterFirstSoa if is_local_serial => Ok(Stage::Removing),
            Stage::AfterFirstSoa | Stage::Full if is_final_serial => {
                self.is_full_transfer = true;
                Ok(Stage::Done)
            }
            Stage::Removing => Ok(Stage::Adding(serial)),
            // After the additions, that version's SOA either ends the transfer or starts the next version.
            Stage::Adding(version) if serial == version && is_final_serial => Ok(Stage::Done),
            Stage::Adding(version) if serial == version => Ok(Stage::Removing),
            _ => Err(IncomingError::Order),
        }
    }

    /// Handles a record other than the zone's SOA, and returns the next stage.
    fn push_data(&mut self, rr: Rr) -> Result<Stage, IncomingError> {
        let (kind, next_stage) = match self.stage {
            Stage::AfterFirstSoa | Stage::Full => {
                self.is_full_transfer = true;
                (EditKind::Add, Stage::Full)
            }
            Stage::Removing => (EditKind::Remove, self.stage),
            Stage::Adding(_) => (EditKind::Add, self.stage),
            Stage::Start | Stage::Done => return Err(IncomingError::Order),
        };
        self.push_edit(kind, rr)?;
        Ok(next_stage)
    }

    fn push_edit(&mut self, kind: EditKind, rr: Rr) -> Result<(), IncomingError> {
        if self.edits.len() >= MAX_INBOUND_TRANSFER_RECORDS || self.bytes.len() >= MAX_INBOUND_TRANSFER_BYTES
        {
            return Err(IncomingError::TooLarge);
        }
        // Ignore out-of-zone records: the primary has no authority over them.
        if rr.owner.is_within(&self.zone) {
            let too_large = |_| IncomingError::TooLarge;
            self.edits.push(RecordEdit {
                kind,
                rtype: rr.rtype,
                ttl_s: rr.ttl_s,
                start: self.bytes.len().try_into().map_err(too_large)?,
                owner_len: rr.owner.wire().len().try_into().map_err(too_large)?,
                rdata_len: rr.rdata.len().try_into().map_err(too_large)?,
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
    pub fn changes(self, snapshot: &Snapshot) -> Result<Option<ZoneDelta>, IncomingError> {
        if self.stage != Stage::Done {
            return Err(IncomingError::Order);
        }
        if !self.is_full_transfer && self.is_current() {
            return Ok(None);
        }
        let soa = self.soa.ok_or(IncomingError::Order)?;
        let mut edits = self.edits;
        let bytes = self.bytes;

        // The sort is stable, so the edits of each name stay in order.
        edits.sort_by_key(|edit| edit.owner(&bytes));
        let mut changed = NameRows::default();
        for name_edits in edits.chunk_by(|a, b| a.owner(&bytes) == b.owner(&bytes)) {
            let name =
                DnsName::from_wire(name_edits[0].owner(&bytes)).map_err(|_| IncomingError::Malformed)?;
            let before = current_sets(snapshot, &name);
            // A full transfer replaces the name's records, so its edits start from nothing.
            let base = if self.is_full_transfer {
                &[]
            } else {
                before.as_slice()
            };
            let sets = apply_edits(&name, base, name_edits, &bytes)?;
            if before != sets {
                changed.push(&name, &sets);
            }
        }
        // A full transfer deletes the names that it does not contain.
        if self.is_full_transfer {
            for name in snapshot.names_within(&self.zone) {
                let is_in_transfer = edits
                    .binary_search_by_key(&name.wire(), |edit| edit.owner(&bytes))
                    .is_ok();
                if !is_in_transfer && !current_sets(snapshot, &name).is_empty() {
                    changed.push(&name, &[]);
                }
            }
        }

        let set = RrSet::new(Rtype::SOA, soa.ttl_s, vec![soa.rdata]);
        Ok(Some(ZoneDelta {
            soa: set.map_err(|_| IncomingError::Malformed)?,
            names: changed,
            is_full_transfer: self.is_full_transfer,
        }))
    }
}

/// A record set while edits are applied to it.
#[derive(Default)]
struct EditedSet {
    ttl_s: u32,
    /// Each record's RDATA, by its [`comparison_key`].
    rdatas: BTreeMap<Vec<u8>, Box<[u8]>>,
}

/// Returns a name's current record sets without the SOA, sorted by type.
fn current_sets(snapshot: &Snapshot, name: &DnsName) -> Vec<RrSet> {
    let mut sets = snapshot.sets(name);
    sets.retain(|set| set.rtype() != Rtype::SOA);
    sets.sort_by_key(RrSet::rtype);
    sets
}

/// Applies `edits` to a name's record sets and returns the result, sorted by type. `bytes` is the buffer that
/// the edits point into.
fn apply_edits(
    name: &DnsName,
    before: &[RrSet],
    edits: &[RecordEdit],
    bytes: &[u8],
) -> Result<Vec<RrSet>, IncomingError> {
    let to_entry = |set: &RrSet| {
        let rdatas = set.rdatas().iter();
        let keyed = rdatas.map(|rdata| (comparison_key(set.rtype(), rdata), rdata.clone()));
        let edited = EditedSet {
            ttl_s: set.ttl_s(),
            rdatas: keyed.collect(),
        };
        (set.rtype(), edited)
    };
    let mut sets: BTreeMap<Rtype, EditedSet> = before.iter().map(to_entry).collect();
    for edit in edits {
        let EditedSet { ttl_s, rdatas } = sets.entry(edit.rtype).or_default();
        let key = comparison_key(edit.rtype, edit.rdata(bytes));
        match edit.kind {
            EditKind::Add => {
                *ttl_s = edit.ttl_s;
                rdatas.insert(key, edit.rdata(bytes).into());
            }
            EditKind::Remove => {
                rdatas.remove(&key).ok_or(IncomingError::Diverged)?;
            }
        }
    }

    let mut after = Vec::new();
    for (rtype, EditedSet { ttl_s, rdatas }) in sets {
        if rdatas.is_empty() {
            continue;
        }
        let set = RrSet::new(rtype, ttl_s, rdatas.into_values().collect());
        after.push(set.map_err(|source| IncomingError::Records {
            name: name.clone(),
            rtype,
            source,
        })?);
    }
    Ok(after)
}

/// Returns the zone that a NOTIFY message is for (RFC 1996), or `None` if the message is not a NOTIFY.
#[must_use]
pub fn parse_notify(message: &[u8]) -> Option<DnsName> {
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
    DuplicateMember(DnsName),
}

/// Returns the member zones of a catalog zone (RFC 9432, 4.1), each with its member node: the name whose PTR
/// record lists the zone. If a zone's member node changes, the zone counts as a new zone of the same name.
///
/// # Errors
/// Any [`CatalogError`] makes the whole catalog unusable.
pub fn catalog_members(
    apex: &DnsName,
    catalog: &Snapshot,
) -> Result<BTreeMap<DnsName, DnsName>, CatalogError> {
    // TXT RDATA with the one string "2", after its length byte.
    const VERSION_2_TXT: &[u8] = b"\x012";
    let child_name = |label| apex.child(label).map_err(|_| CatalogError::Version);
    let version = child_name("version")?;
    let zones = child_name("zones")?;
    let rdatas_of = |sets: &[RrSet], rtype| {
        let set = sets.iter().find(|set| set.rtype() == rtype);
        set.map(|set| set.rdatas().to_vec())
    };

    let version_texts = rdatas_of(&catalog.sets(&version), Rtype::TXT).unwrap_or_default();
    let is_version_2 = matches!(version_texts.as_slice(), [text] if **text == *VERSION_2_TXT);
    if !is_version_2 {
        return Err(CatalogError::Version);
    }

    let mut members = BTreeMap::new();
    for node in catalog.names_within(&zones) {
        // Names further down hold the properties of a member.
        if node.parent().as_ref() != Some(&zones) {
            continue;
        }
        let Some(targets) = rdatas_of(&catalog.sets(&node), Rtype::PTR) else {
            continue;
        };
        let [zone] = targets.as_slice() else {
            return Err(CatalogError::Node(node.clone()));
        };
        let zone = DnsName::from_wire(zone).map_err(|_| CatalogError::Node(node.clone()))?;
        if members.insert(zone.clone(), node.clone()).is_some() {
            return Err(CatalogError::DuplicateMember(zone));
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
            let edit = RecordEdit {
                kind: EditKind::Remove,
                rtype: Rtype::MX,
                ttl_s: 60,
                start: 0,
                owner_len: 0,
                rdata_len: rdata.len().try_into().unwrap(),
            };
            apply_edits(&name, before, &[edit], rdata)
        };
        // Each RDATA is a two-byte preference and a host name. The bytes `F` and `f` make two different
        // preferences, but `M` and `m` are the same host name.
        let remaining = remove(&mx(&[b"\0F\x01M\0", b"\0f\x01M\0"]), b"\0F\x01m\0").unwrap();
        assert_eq!(remaining, mx(&[b"\0f\x01M\0"]));
        assert_eq!(remove(&remaining, b"\0F\x01M\0"), Err(IncomingError::Diverged));
    }
}
