//! Outbound zone transfers: full (AXFR, RFC 5936) and incremental (IXFR, RFC 1995).
//!
//! ```text
//!   query ──> TransferRequest ── Transfer::start(snapshot, journal steps) ── next, next, ... ──> messages
//! ```
//! The caller authorizes the transfer. A zone that this server signs, or that has an ALIAS, is sent as
//! `render` generates it.

use std::{cmp::Ordering, sync::Arc};

use crate::{
    dnssec::Unsignable,
    journal::{Rr, Step},
    limits::MAX_IXFR_RECORDS,
    message::{self, Flags, HEADER, Section, Writer, rcode},
    name::DnsName,
    node::Node,
    render::{
        Rendered,
        stream::{self, Stream},
    },
    rr::{RrSet, Rtype},
    serial,
    tree::{Row, Snapshot},
    wire::{Reader, u16_at, u32_at},
};

const CLASS_IN: u16 = 1;
/// Maximum number of authority records in an IXFR query, among which its SOA is searched.
const MAX_AUTHORITY: u16 = 8;

/// A parsed AXFR or IXFR query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Asked {
    pub zone: DnsName,
    /// For IXFR, the client's current serial.
    pub from: Option<u32>,
}

/// Whether a message is an AXFR or IXFR query, judging by its header and type. This is a cheap check to run
/// before [`asked`].
#[must_use]
pub fn may_ask(query: &[u8]) -> bool {
    let question = query.get(HEADER..).unwrap_or(&[]);
    let rtype = crate::name::wire_len(question).and_then(|length| u16_at(question, length));
    matches!(rtype.map(Rtype), Some(Rtype::AXFR | Rtype::IXFR))
        && message::header(query).is_some_and(|(_, flags)| !flags.is_response() && flags.opcode() == 0)
}

/// Parses a transfer query. Returns `None` for other messages. The error is the response code to send.
#[must_use]
pub fn asked(query: &[u8]) -> Option<Result<Asked, u16>> {
    let (_, flags) = message::header(query)?;
    if flags.is_response() || flags.opcode() != 0 {
        return None;
    }
    let mut reader = Reader::new(query);
    if reader.question_count() != 1 {
        return None;
    }
    let (zone, rtype, class) = reader.question()?;
    match rtype {
        Rtype::AXFR if class == CLASS_IN => Some(Ok(Asked { zone, from: None })),
        Rtype::IXFR if class == CLASS_IN => {
            Some(from(&zone, &mut reader).map_or(Err(rcode::FORMERR), |from| {
                Ok(Asked {
                    from: Some(from),
                    zone: zone.clone(),
                })
            }))
        }
        Rtype::AXFR | Rtype::IXFR => Some(Err(rcode::REFUSED)),
        _ => None,
    }
}

/// Returns the serial in the authority section of an IXFR query (RFC 1995, 3).
fn from(zone: &DnsName, reader: &mut Reader<'_>) -> Option<u32> {
    if reader.answer_count() != 0 || reader.authority_count() > MAX_AUTHORITY {
        return None;
    }
    let mut from = None;
    for _ in 0..reader.authority_count() {
        let record = reader.record()?;
        if record.rtype == Rtype::SOA && record.owner == *zone {
            let at = record.data.len().checked_sub(20)?;
            from = from.or(Some(u32_at(record.data, at)?));
        }
    }
    from
}

/// The kind of response to a transfer query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The whole zone.
    Whole,
    /// The changes since the client's serial.
    Changes,
    /// Only the SOA, because the client is up to date.
    Current,
}

/// A transfer in progress, which writes one zone of a snapshot message by message.
#[derive(Debug)]
pub struct Transfer {
    snapshot: Snapshot,
    zone: DnsName,
    query: Vec<u8>,
    kind: Kind,
    /// The SOA with the snapshot's serial.
    soa: Rr,
    place: Place,
    is_first: bool,
    /// The source of the records, if the zone is rendered.
    stream: Option<Stream>,
    /// Records taken from `stream` that have not been written yet.
    waiting: Vec<Rr>,
}

/// Error: the zone must be signed but cannot be now, so it is not transferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the zone is signed, but its keys are unusable or its signing time is far from this server's clock")]
pub struct CannotSign;

/// The next thing that a transfer writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    Open,
    /// A record in the tree: the shard, the slot, and the index among that name's records. Transfers that do
    /// not read from the tree ignore the values.
    Tree(usize, usize, usize),
    Close,
    Done,
}

impl Transfer {
    /// Starts the transfer that `query` requests. `steps` are the journal steps from the client's serial to
    /// the snapshot's, if they are available. Returns `None` if the snapshot has no such zone.
    pub fn start(
        snapshot: Snapshot,
        asked: &Asked,
        steps: Option<Vec<Arc<Step>>>,
        query: &[u8],
        now_s: u64,
    ) -> Result<Option<(Self, Option<Changes>)>, CannotSign> {
        let signing = snapshot.signing.get(asked.zone.wire());
        if signing.is_some_and(|zone| !zone.is_able(now_s)) {
            return Err(CannotSign);
        }
        if !stream::is_needed(&snapshot, &asked.zone, steps.as_deref().unwrap_or(&[])) {
            return Ok(Self::begin(snapshot, asked, steps, query));
        }
        let Some((mut transfer, _)) = Self::begin(snapshot, asked, None, query) else {
            return Ok(None);
        };
        if transfer.kind == Kind::Whole {
            let zone = Rendered::of(&transfer.snapshot, &transfer.zone);
            if !zone.is_valid(now_s) {
                return Err(CannotSign);
            }
            let changes = asked
                .from
                .zip(steps)
                .and_then(|(from, steps)| transfer.begin_changes(&zone, from, &steps));
            transfer.stream = Some(changes.unwrap_or_else(|| Stream::whole(zone)));
        }
        Ok(Some((transfer, None)))
    }

    fn begin_changes(&mut self, zone: &Rendered, from: u32, steps: &[Arc<Step>]) -> Option<Stream> {
        let stream = Stream::changes(zone, &self.soa, from, steps)?;
        let soa = self
            .snapshot
            .node(self.zone.wire())?
            .set(Rtype::SOA)?
            .to_owned()?;
        self.waiting.push(soa_with(&self.zone, &soa, from)?);
        self.kind = Kind::Changes;
        Some(stream)
    }

    fn begin(
        snapshot: Snapshot,
        asked: &Asked,
        steps: Option<Vec<Arc<Step>>>,
        query: &[u8],
    ) -> Option<(Self, Option<Changes>)> {
        let serial = snapshot.serial_at(asked.zone.wire());
        let node = snapshot.node(asked.zone.wire()).filter(|node| node.is_apex())?;
        let set = node.set(Rtype::SOA)?.to_owned()?;
        let soa = soa_with(&asked.zone, &set, serial)?;
        let older = asked.from.map(|from| serial::compare(from, serial));
        let changes = match (asked.from, older) {
            (Some(from), Some(Some(Ordering::Less))) => {
                steps.and_then(|steps| Changes::new(&snapshot, &asked.zone, &set, from, &steps))
            }
            _ => None,
        };
        let kind = match older {
            Some(Some(Ordering::Equal | Ordering::Greater)) => Kind::Current,
            _ if changes.is_some() => Kind::Changes,
            _ => Kind::Whole,
        };
        let transfer = Self {
            zone: asked.zone.clone(),
            snapshot,
            query: query.to_vec(),
            kind,
            soa,
            place: Place::Open,
            is_first: true,
            stream: None,
            waiting: Vec::new(),
        };
        Some((transfer, changes))
    }

    /// Whether writing the messages may require creating signatures.
    #[must_use]
    pub fn signs(&self) -> bool {
        self.stream.is_some() && self.snapshot.has_signing_keys()
    }

    #[must_use]
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// Writes the next message, of at most `limit` bytes, into `out`. Returns `false` if the transfer is
    /// already complete. `changes` is the value that [`Transfer::start`] returned.
    pub fn next(&mut self, changes: &mut Option<Changes>, limit: usize, out: &mut Vec<u8>) -> bool {
        let Some((id, flags)) = message::header(&self.query) else {
            return false;
        };
        if self.place == Place::Done {
            return false;
        }
        let question = message::question(&self.query).map(|(question, _)| question);
        let question = question.filter(|_| self.is_first);
        self.is_first = false;
        let filled = self
            .stream
            .as_mut()
            .map(|stream| fill(&mut self.waiting, stream, limit));
        let Ok(rest) = filled.transpose() else {
            self.place = Place::Done;
            Writer::new(out, limit, id, flags, question, None).finish(rcode::SERVFAIL);
            return true;
        };
        let mut writer = Writer::new(out, limit, id, flags, question, None);
        writer.set(Flags::AA);
        let mut place = self.place;
        let mut written = 0;
        let end = match changes {
            Some(changes) => changes.write(&mut writer, &self.soa, &mut place),
            None => match rest {
                Some(is_last) => self.write_rendered(&mut writer, &mut place, is_last, &mut written),
                None => self.write(&mut writer, &mut place),
            },
        };
        // A record is at most 60000 bytes and so fits an empty message.
        debug_assert!(end.is_ok() || !writer.is_empty(), "a record fits a message");
        if end.is_err() && writer.is_empty() {
            place = Place::Done;
        }
        writer.finish(rcode::NOERROR);
        self.place = place;
        self.waiting.drain(..written.min(self.waiting.len()));
        true
    }

    /// Writes the pending records of a rendered zone. `is_last` means that the stream has no more records
    /// after them.
    fn write_rendered<'a>(
        &'a self,
        writer: &mut Writer<'_, 'a>,
        place: &mut Place,
        is_last: bool,
        written: &mut usize,
    ) -> Result<(), message::Full> {
        if *place == Place::Open {
            put(writer, &self.soa)?;
            *place = Place::Tree(0, 0, 0);
        }
        for rr in &self.waiting {
            put(writer, rr)?;
            *written += 1;
        }
        if is_last {
            *place = Place::Close;
            put(writer, &self.soa)?;
            *place = Place::Done;
        }
        Ok(())
    }

    fn write<'a>(&'a self, writer: &mut Writer<'_, 'a>, place: &mut Place) -> Result<(), message::Full> {
        loop {
            match *place {
                Place::Open => {
                    put(writer, &self.soa)?;
                    *place = if self.kind == Kind::Current {
                        Place::Done
                    } else {
                        Place::Tree(0, 0, 0)
                    };
                }
                Place::Tree(shard, slot, record) => match self.snapshot.row(shard, slot) {
                    Row::End => *place = Place::Close,
                    Row::NextShard => *place = Place::Tree(shard + 1, 0, 0),
                    Row::Free => *place = Place::Tree(shard, slot + 1, 0),
                    Row::Node(node) => {
                        self.node(writer, node, record).map_err(|(done, full)| {
                            *place = Place::Tree(shard, slot, done);
                            full
                        })?;
                        *place = Place::Tree(shard, slot + 1, 0);
                    }
                },
                Place::Close => {
                    put(writer, &self.soa)?;
                    *place = Place::Done;
                }
                Place::Done => return Ok(()),
            }
        }
    }

    /// Writes a name's records, skipping the first `skip`. If the message fills up, the error has the number
    /// of records written so far, including the skipped ones.
    fn node<'a>(
        &'a self,
        writer: &mut Writer<'_, 'a>,
        node: Node<'a>,
        skip: usize,
    ) -> Result<(), (usize, message::Full)> {
        let Some(part) = self.part(node) else {
            return Ok(());
        };
        let mut at = 0;
        for set in node.sets() {
            let is_wanted = match part {
                Part::All => set.rtype != Rtype::SOA,
                Part::Cut => set.rtype == Rtype::NS,
            };
            for rdata in set.rdatas().filter(|_| is_wanted) {
                if at >= skip {
                    // A secondary zone stores all of a name's signatures as one set. Send each with the TTL
                    // of the set that it signs.
                    let own_ttl_s = u32_at(rdata, 4).filter(|_| set.rtype == Rtype::RRSIG);
                    writer
                        .put(
                            Section::Answer,
                            node.name(),
                            set.rtype,
                            own_ttl_s.unwrap_or(set.ttl_s),
                            rdata,
                        )
                        .map_err(|full| (at, full))?;
                }
                at += 1;
            }
        }
        Ok(())
    }

    /// Returns which of a node's records belong to the zone, or `None` if none do.
    fn part(&self, node: Node<'_>) -> Option<Part> {
        let name = node.name();
        let apex = self.zone.wire();
        let start = name.len().checked_sub(apex.len())?;
        if name.get(start..) != Some(apex) || !message::starts_label(name, start) {
            return None;
        }
        let walk = self.snapshot.walk(name);
        let is_zone = |found: Option<(Node<'_>, usize)>| found.is_some_and(|(zone, _)| zone.name() == apex);
        match (is_zone(walk.zone), is_zone(walk.parent)) {
            (true, _) => Some(Part::All),
            // This is the apex of a child zone that is also served here. Its NS records form the delegation.
            (_, true) if node.is_apex() => Some(Part::Cut),
            _ => None,
        }
    }
}

/// Which of a node's records belong to the transferred zone.
enum Part {
    All,
    Cut,
}

/// Moves records from `stream` to `waiting` until they fill a message of `limit` bytes. Returns whether the
/// stream has ended.
fn fill(waiting: &mut Vec<Rr>, stream: &mut Stream, limit: usize) -> Result<bool, Unsignable> {
    // A record takes at least 12 bytes besides its RDATA: name pointer, type, class, TTL and length.
    let weight = |records: &[Rr]| records.iter().map(|rr| rr.rdata.len() + 12).sum::<usize>();
    let mut have = weight(waiting);
    while have <= limit {
        let Some(records) = stream.next().transpose()? else {
            return Ok(true);
        };
        have += weight(&records);
        waiting.extend(records);
    }
    Ok(false)
}

fn put<'a>(writer: &mut Writer<'_, 'a>, rr: &'a Rr) -> Result<(), message::Full> {
    writer.put(Section::Answer, rr.owner.wire(), rr.rtype, rr.ttl_s, &rr.rdata)
}

/// Returns a zone's SOA record with the given serial.
fn soa_with(zone: &DnsName, set: &RrSet, serial: u32) -> Option<Rr> {
    let rdata = serial::with_serial(set, serial).rdatas().first()?.clone();
    Some(Rr {
        owner: zone.clone(),
        rtype: Rtype::SOA,
        ttl_s: set.ttl_s(),
        rdata,
    })
}

/// The records of an incremental transfer, in order, without the first and last SOA.
#[derive(Debug)]
pub struct Changes {
    records: Vec<Rr>,
    at: usize,
    apex: Vec<u8>,
}

impl Changes {
    /// Returns `None` if there are too many changes, in which case the whole zone is sent.
    fn new(snapshot: &Snapshot, zone: &DnsName, soa: &RrSet, from: u32, steps: &[Arc<Step>]) -> Option<Self> {
        let belongs = |rr: &&Rr| {
            let walk = snapshot.walk(rr.owner.wire());
            walk.zone.is_some_and(|(apex, _)| apex.name() == zone.wire())
        };
        let current = snapshot.zone_serial(zone);
        let offset = current.wrapping_sub(snapshot.serial());
        let mut records = Vec::new();
        let mut old = from;
        for step in steps {
            let removed: Vec<Rr> = step.removed.iter().filter(belongs).cloned().collect();
            let added: Vec<Rr> = step.added.iter().filter(belongs).cloned().collect();
            if removed.is_empty() && added.is_empty() {
                continue;
            }
            let new = serial::from_revision(u64::try_from(step.revision).ok()?).wrapping_add(offset);
            records.push(soa_with(zone, soa, old)?);
            records.extend(removed);
            records.push(soa_with(zone, soa, new)?);
            records.extend(added);
            old = new;
            if records.len() > MAX_IXFR_RECORDS {
                return None;
            }
        }
        if old != current {
            // The serial has advanced through changes to other zones, so add an empty difference.
            records.push(soa_with(zone, soa, old)?);
            records.push(soa_with(zone, soa, current)?);
        }
        Some(Self {
            records,
            at: 0,
            apex: zone.wire().to_vec(),
        })
    }

    fn write<'a>(
        &'a mut self,
        writer: &mut Writer<'_, 'a>,
        soa: &'a Rr,
        place: &mut Place,
    ) -> Result<(), message::Full> {
        debug_assert_eq!(self.apex, soa.owner.wire());
        if *place == Place::Open {
            put(writer, soa)?;
            *place = Place::Tree(0, 0, 0);
        }
        while let Some(rr) = self.records.get(self.at) {
            put(writer, rr)?;
            self.at += 1;
        }
        *place = Place::Close;
        put(writer, soa)?;
        *place = Place::Done;
        Ok(())
    }
}

/// Writes an empty reply with the given response code, for a query that is not served.
pub fn refuse(query: &[u8], rcode: u16, out: &mut Vec<u8>) {
    message::reply(query, rcode, out);
}

/// Writes a NOTIFY message (RFC 1996) for a zone. Returns `false` if the snapshot has no such zone.
pub fn notify(snapshot: &Snapshot, zone: &DnsName, id: [u8; 2], out: &mut Vec<u8>) -> bool {
    const NOTIFY_AA: u16 = 4 << 11 | 0x0400;
    let set = snapshot
        .node(zone.wire())
        .and_then(|node| node.set(Rtype::SOA)?.to_owned());
    let Some(soa) = set.and_then(|set| soa_with(zone, &set, snapshot.serial_at(zone.wire()))) else {
        return false;
    };
    out.clear();
    out.extend(id);
    out.extend(NOTIFY_AA.to_be_bytes());
    out.extend([0, 1, 0, 1, 0, 0, 0, 0]);
    out.extend_from_slice(zone.wire());
    out.extend(Rtype::SOA.0.to_be_bytes());
    out.extend(CLASS_IN.to_be_bytes());
    out.extend([0xc0, 12]);
    out.extend(Rtype::SOA.0.to_be_bytes());
    out.extend(CLASS_IN.to_be_bytes());
    out.extend(soa.ttl_s.to_be_bytes());
    out.extend(u16::try_from(soa.rdata.len()).unwrap_or(0).to_be_bytes());
    out.extend_from_slice(&soa.rdata);
    true
}
