//! Outbound zone transfers: full (AXFR, RFC 5936) and incremental (IXFR, RFC 1995).
//!
//! ```text
//!   query ──> TransferRequest ── Transfer::start(snapshot, journal steps) ── next, next, ... ──> messages
//! ```
//! The caller authorizes the transfer. A snapshot is an immutable version of the name tree, and the journal
//! is the log of recent record changes. The records come from one of three places:
//! - A zone that this server signs, or that has an ALIAS, is *rendered*: a `TransferStream` generates its
//!   signatures and ALIAS addresses, for AXFR and IXFR alike.
//! - An IXFR of any other zone sends [`Changes`], which are taken from the journal.
//! - An AXFR of any other zone scans the slots of the tree's hash tables (shards).

use std::{cmp::Ordering, sync::Arc};

use crate::{
    dnssec::Unsignable,
    journal::{JournalStep, Rr},
    limits::MAX_IXFR_RECORDS,
    message::{self, Flags, HEADER_LEN, Section, Writer, rcode},
    name::DnsName,
    node::Node,
    render::{
        RenderedZone,
        stream::{self, TransferStream},
    },
    rr::{RRSIG_ORIGINAL_TTL_OFFSET, RrSet, Rtype, SOA_NUMBERS_LEN},
    serial,
    tree::{SlotContents, Snapshot},
    wire::{Reader, u16_at, u32_at},
};

const CLASS_IN: u16 = 1;
/// Maximum number of authority records in an IXFR query, among which its SOA is searched.
const MAX_AUTHORITY: u16 = 8;

/// A parsed AXFR or IXFR query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransferRequest {
    pub zone: DnsName,
    /// The client's current serial for an IXFR, and `None` for an AXFR.
    pub client_serial: Option<u32>,
}

/// Whether a message is an AXFR or IXFR query, judging by its header and type. This is a cheap check to run
/// before [`parse_request`].
#[must_use]
pub fn is_transfer_query(query: &[u8]) -> bool {
    let question = query.get(HEADER_LEN..).unwrap_or(&[]);
    let rtype = crate::name::wire_len(question).and_then(|length| u16_at(question, length));
    matches!(rtype.map(Rtype), Some(Rtype::AXFR | Rtype::IXFR))
        && message::header(query).is_some_and(|(_, flags)| is_standard_query(flags))
}

fn is_standard_query(flags: Flags) -> bool {
    !flags.is_response() && flags.opcode() == 0
}

/// Parses a transfer query. Returns `None` for other messages. The error is the response code to send.
#[must_use]
pub fn parse_request(query: &[u8]) -> Option<Result<TransferRequest, u16>> {
    let (_, flags) = message::header(query)?;
    if !is_standard_query(flags) {
        return None;
    }
    let mut reader = Reader::new(query);
    if reader.question_count() != 1 {
        return None;
    }
    let (zone, rtype, class) = reader.question()?;
    match rtype {
        Rtype::AXFR if class == CLASS_IN => Some(Ok(TransferRequest {
            zone,
            client_serial: None,
        })),
        Rtype::IXFR if class == CLASS_IN => match read_ixfr_serial(&zone, &mut reader) {
            Some(serial) => Some(Ok(TransferRequest {
                zone,
                client_serial: Some(serial),
            })),
            None => Some(Err(rcode::FORMERR)),
        },
        Rtype::AXFR | Rtype::IXFR => Some(Err(rcode::REFUSED)),
        _ => None,
    }
}

/// Returns the serial of the zone's first SOA in the authority section of an IXFR query (RFC 1995, 3).
/// Returns `None` if there is no such SOA or the query is malformed.
fn read_ixfr_serial(zone: &DnsName, reader: &mut Reader<'_>) -> Option<u32> {
    if reader.answer_count() != 0 || reader.authority_count() > MAX_AUTHORITY {
        return None;
    }
    let mut client_serial = None;
    for _ in 0..reader.authority_count() {
        let record = reader.record()?;
        if record.rtype == Rtype::SOA && record.owner == *zone {
            let serial_offset = record.data.len().checked_sub(SOA_NUMBERS_LEN)?;
            let serial = u32_at(record.data, serial_offset)?;
            client_serial = client_serial.or(Some(serial));
        }
    }
    client_serial
}

/// The kind of response to a transfer query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferKind {
    /// The whole zone.
    Full,
    /// The changes since the client's serial.
    Incremental,
    /// Only the SOA, because the client is up to date.
    UpToDate,
}

/// A transfer in progress, which writes one zone of a snapshot message by message.
#[derive(Debug)]
pub struct Transfer {
    snapshot: Snapshot,
    zone: DnsName,
    query: Vec<u8>,
    kind: TransferKind,
    /// The SOA with the snapshot's serial.
    soa: Rr,
    phase: Phase,
    /// Where the scan continues, if the records come from the tree.
    tree_position: TreePosition,
    is_first_message: bool,
    /// The source of the records, if the zone is rendered.
    stream: Option<TransferStream>,
    /// Records taken from `stream` that have not been written yet.
    pending: Vec<Rr>,
}

/// Error: the zone must be signed but cannot be now, so it is not transferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the zone is signed, but its keys are unusable or its signing time is far from this server's clock")]
pub struct CannotSign;

/// The next thing that a transfer writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    OpeningSoa,
    Records,
    ClosingSoa,
    Done,
}

/// The position of a record in the tree. The default is the start of the tree.
#[derive(Clone, Copy, Debug, Default)]
struct TreePosition {
    shard: usize,
    slot: usize,
    /// The index among the records of the name in the slot.
    record: usize,
}

impl TreePosition {
    fn advance_slot(&mut self) {
        self.slot += 1;
        self.record = 0;
    }

    fn advance_shard(&mut self) {
        self.shard += 1;
        self.slot = 0;
        self.record = 0;
    }
}

/// How far a message has advanced the transfer. The writer borrows names from the [`Transfer`], so the
/// transfer's own fields can be updated only when the message is finished.
struct Progress {
    phase: Phase,
    tree_position: TreePosition,
    /// Number of the pending records that are in the message.
    pending_written: usize,
}

/// Where the records of the next message come from.
enum RecordSource<'a> {
    Journal(&'a mut Changes),
    /// The pending records of a rendered zone. `is_last` means that no more follow them.
    Rendered {
        is_last: bool,
    },
    Tree,
}

impl Transfer {
    /// Starts the transfer that `query` requests. `steps` are the journal steps from the client's serial to
    /// the snapshot's, if they are available. Returns `None` if the snapshot has no such zone.
    ///
    /// The transfer comes with [`Changes`] only if it is an IXFR of a zone that is not rendered. The caller
    /// passes that value on to [`Transfer::next`].
    pub fn start(
        snapshot: Snapshot,
        request: &TransferRequest,
        steps: Option<Vec<Arc<JournalStep>>>,
        query: &[u8],
        now_s: u64,
    ) -> Result<Option<(Self, Option<Changes>)>, CannotSign> {
        let signing = snapshot.signing.get(request.zone.wire());
        if signing.is_some_and(|zone| !zone.can_sign(now_s)) {
            return Err(CannotSign);
        }
        if !stream::needs_rendering(&snapshot, &request.zone, steps.as_deref().unwrap_or(&[])) {
            return Ok(Self::from_stored_records(snapshot, request, steps, query));
        }

        Self::start_rendered(snapshot, request, steps, query, now_s)
    }

    /// Like [`Self::start`], for a zone that is rendered.
    fn start_rendered(
        snapshot: Snapshot,
        request: &TransferRequest,
        steps: Option<Vec<Arc<JournalStep>>>,
        query: &[u8],
        now_s: u64,
    ) -> Result<Option<(Self, Option<Changes>)>, CannotSign> {
        // The journal has no signatures or ALIAS addresses, so its steps cannot be sent as they are. Without
        // them, the transfer starts as either up to date or full.
        let no_steps = None;
        let Some((mut transfer, _)) = Self::from_stored_records(snapshot, request, no_steps, query) else {
            return Ok(None);
        };
        if transfer.kind == TransferKind::Full {
            let zone = RenderedZone::for_zone(&transfer.snapshot, &transfer.zone);
            if !zone.is_valid(now_s) {
                return Err(CannotSign);
            }
            // The steps may still allow an IXFR, which compares the renderings of the two versions.
            if let Some(client_serial) = request.client_serial
                && let Some(steps) = steps
                && let Some(changes_stream) = transfer.try_make_incremental(&zone, client_serial, &steps)
            {
                transfer.stream = Some(changes_stream);
            } else {
                transfer.stream = Some(TransferStream::axfr(zone));
            }
        }
        let no_journal_changes = None;
        Ok(Some((transfer, no_journal_changes)))
    }

    /// Turns the transfer of a rendered zone into an IXFR, and returns the stream of its changes. Returns
    /// `None` if the whole zone must be sent.
    fn try_make_incremental(
        &mut self,
        zone: &RenderedZone,
        client_serial: u32,
        steps: &[Arc<JournalStep>],
    ) -> Option<TransferStream> {
        let stream = TransferStream::ixfr(zone, &self.soa, client_serial, steps)?;
        let apex = self.snapshot.node(self.zone.wire())?;
        let soa = apex.set(Rtype::SOA)?.to_owned()?;
        // A difference opens with the SOA of the version that the client has.
        self.pending
            .push(soa_with_serial(&self.zone, &soa, client_serial)?);
        self.kind = TransferKind::Incremental;
        Some(stream)
    }

    /// Builds a transfer of the stored records, and chooses its kind from the client's serial. Returns `None`
    /// if the snapshot has no such zone.
    fn from_stored_records(
        snapshot: Snapshot,
        request: &TransferRequest,
        steps: Option<Vec<Arc<JournalStep>>>,
        query: &[u8],
    ) -> Option<(Self, Option<Changes>)> {
        let zone_serial = snapshot.zone_serial(&request.zone);
        let apex = snapshot.node(request.zone.wire()).filter(|node| node.is_apex())?;
        let soa_set = apex.set(Rtype::SOA)?.to_owned()?;
        let soa = soa_with_serial(&request.zone, &soa_set, zone_serial)?;

        let mut kind = TransferKind::Full;
        let mut changes = None;
        if let Some(client_serial) = request.client_serial {
            match serial::compare(client_serial, zone_serial) {
                Some(Ordering::Equal | Ordering::Greater) => kind = TransferKind::UpToDate,
                Some(Ordering::Less) => {
                    changes = steps.and_then(|steps| {
                        Changes::new(&snapshot, &request.zone, &soa_set, client_serial, &steps)
                    });
                    if changes.is_some() {
                        kind = TransferKind::Incremental;
                    }
                }
                // Serials that are exactly 2^31 apart have no order (RFC 1982).
                None => {}
            }
        }

        let transfer = Self {
            zone: request.zone.clone(),
            snapshot,
            query: query.to_vec(),
            kind,
            soa,
            phase: Phase::OpeningSoa,
            tree_position: TreePosition::default(),
            is_first_message: true,
            stream: None,
            pending: Vec::new(),
        };
        Some((transfer, changes))
    }

    /// Whether writing the messages may require creating signatures.
    #[must_use]
    pub fn may_sign(&self) -> bool {
        self.stream.is_some() && self.snapshot.has_signing_keys()
    }

    #[must_use]
    pub fn kind(&self) -> TransferKind {
        self.kind
    }

    /// Writes the next message, of at most `limit` bytes, into `out`. Returns `false` if the transfer is
    /// already complete. `changes` is the value that [`Transfer::start`] returned.
    pub fn next(&mut self, changes: &mut Option<Changes>, limit: usize, out: &mut Vec<u8>) -> bool {
        let Some((id, flags)) = message::header(&self.query) else {
            return false;
        };
        if self.phase == Phase::Done {
            return false;
        }
        let source = self.prepare_source(changes, limit);
        // Only the first message repeats the question.
        let question = match message::question(&self.query) {
            Some((question, _)) if self.is_first_message => Some(question),
            _ => None,
        };
        self.is_first_message = false;

        let no_edns = None;
        let mut writer = Writer::new(out, limit, id, flags, question, no_edns);
        let Ok(source) = source else {
            // Signing failed, so the transfer ends with an error.
            self.phase = Phase::Done;
            writer.finish(rcode::SERVFAIL);
            return true;
        };

        writer.set_flag(Flags::AA);
        let mut progress = Progress {
            phase: self.phase,
            tree_position: self.tree_position,
            pending_written: 0,
        };
        let result = match source {
            RecordSource::Journal(changes) => changes.write(&mut writer, &self.soa, &mut progress.phase),
            RecordSource::Rendered { is_last } => self.write_rendered(&mut writer, &mut progress, is_last),
            RecordSource::Tree => {
                self.write_from_tree(&mut writer, &mut progress.phase, &mut progress.tree_position)
            }
        };
        // A full message is normal: the next message continues with the record that did not fit.
        let is_full = result.is_err();
        // A record is at most 60000 bytes, so it always fits an empty message. Should that ever fail, end the
        // transfer instead of looping forever.
        let is_stuck = is_full && writer.is_empty();
        debug_assert!(!is_stuck, "a record fits a message");
        writer.finish(rcode::NOERROR);

        self.phase = if is_stuck { Phase::Done } else { progress.phase };
        self.tree_position = progress.tree_position;
        self.pending
            .drain(..progress.pending_written.min(self.pending.len()));
        true
    }

    /// Chooses the source of the next message. For a rendered zone, also generates enough records to fill
    /// `limit` bytes.
    fn prepare_source<'a>(
        &mut self,
        changes: &'a mut Option<Changes>,
        limit: usize,
    ) -> Result<RecordSource<'a>, Unsignable> {
        if let Some(changes) = changes {
            return Ok(RecordSource::Journal(changes));
        }
        let Some(stream) = &mut self.stream else {
            return Ok(RecordSource::Tree);
        };
        let is_last = fill_pending(&mut self.pending, stream, limit)?;
        Ok(RecordSource::Rendered { is_last })
    }

    /// Writes the pending records of a rendered zone until the message is full. `is_last` means that the
    /// stream has no more records after them.
    fn write_rendered<'a>(
        &'a self,
        writer: &mut Writer<'_, 'a>,
        progress: &mut Progress,
        is_last: bool,
    ) -> Result<(), message::MessageFull> {
        if progress.phase == Phase::OpeningSoa {
            put_answer(writer, &self.soa)?;
            progress.phase = Phase::Records;
        }
        for rr in &self.pending {
            put_answer(writer, rr)?;
            progress.pending_written += 1;
        }
        if is_last {
            progress.phase = Phase::ClosingSoa;
            put_answer(writer, &self.soa)?;
            progress.phase = Phase::Done;
        }
        Ok(())
    }

    /// Writes records from the tree until the message is full or the transfer is done, advancing `phase` and
    /// `position`.
    fn write_from_tree<'a>(
        &'a self,
        writer: &mut Writer<'_, 'a>,
        phase: &mut Phase,
        position: &mut TreePosition,
    ) -> Result<(), message::MessageFull> {
        loop {
            match *phase {
                Phase::OpeningSoa => {
                    put_answer(writer, &self.soa)?;
                    *phase = if self.kind == TransferKind::UpToDate {
                        Phase::Done
                    } else {
                        Phase::Records
                    };
                }
                Phase::Records => match self.snapshot.row_slot(position.shard, position.slot) {
                    SlotContents::End => *phase = Phase::ClosingSoa,
                    SlotContents::NextShard => position.advance_shard(),
                    SlotContents::Free => position.advance_slot(),
                    SlotContents::Node(node) => {
                        self.write_node(writer, node, &mut position.record)?;
                        position.advance_slot();
                    }
                },
                Phase::ClosingSoa => {
                    put_answer(writer, &self.soa)?;
                    *phase = Phase::Done;
                }
                Phase::Done => return Ok(()),
            }
        }
    }

    /// Writes a name's records from index `next_record` on, and advances that index past each one written.
    fn write_node<'a>(
        &'a self,
        writer: &mut Writer<'_, 'a>,
        node: Node<'a>,
        next_record: &mut usize,
    ) -> Result<(), message::MessageFull> {
        let Some(part) = self.part_in_zone(node) else {
            return Ok(());
        };
        let mut index = 0;
        for set in node.sets() {
            let is_included = match part {
                // The SOA is sent separately, as the first and last record.
                NodePart::All => set.rtype != Rtype::SOA,
                NodePart::Delegation => set.rtype == Rtype::NS,
            };
            if !is_included {
                continue;
            }
            for rdata in set.rdatas() {
                if index >= *next_record {
                    let ttl_s = record_ttl_s(set.rtype, set.ttl_s, rdata);
                    writer.put(Section::Answer, node.name(), set.rtype, ttl_s, rdata)?;
                    *next_record += 1;
                }
                index += 1;
            }
        }
        Ok(())
    }

    /// Returns which of a node's records belong to the zone, or `None` if none do.
    fn part_in_zone(&self, node: Node<'_>) -> Option<NodePart> {
        let name = node.name();
        let apex = self.zone.wire();
        let apex_start = name.len().checked_sub(apex.len())?;
        let is_within_apex = name.get(apex_start..) == Some(apex) && message::starts_label(name, apex_start);
        if !is_within_apex {
            return None;
        }
        // The walk finds the closest zone that encloses the name, and the parent of that zone.
        let walk = self.snapshot.walk(name);
        let is_transferred_zone =
            |candidate: Option<(Node<'_>, usize)>| candidate.is_some_and(|(zone, _)| zone.name() == apex);
        if is_transferred_zone(walk.zone) {
            Some(NodePart::All)
        } else if is_transferred_zone(walk.parent) && node.is_apex() {
            // This is the apex of a child zone that is also served here. Its NS records form the delegation.
            Some(NodePart::Delegation)
        } else {
            None
        }
    }
}

/// Which of a node's records belong to the transferred zone.
enum NodePart {
    All,
    Delegation,
}

/// Returns the TTL to send for a stored record. A secondary zone stores all of a name's signatures as one
/// set, but each is sent with the TTL of the set that it signs.
fn record_ttl_s(rtype: Rtype, set_ttl_s: u32, rdata: &[u8]) -> u32 {
    match rtype {
        Rtype::RRSIG => u32_at(rdata, RRSIG_ORIGINAL_TTL_OFFSET).unwrap_or(set_ttl_s),
        _ => set_ttl_s,
    }
}

/// Moves records from `stream` to `pending` until they fill a message of `limit` bytes. Returns whether the
/// stream has ended.
fn fill_pending(
    pending: &mut Vec<Rr>,
    stream: &mut TransferStream,
    limit: usize,
) -> Result<bool, Unsignable> {
    // A record takes at least 12 bytes besides its RDATA: name pointer, type, class, TTL and length.
    let min_size = |records: &[Rr]| records.iter().map(|rr| rr.rdata.len() + 12).sum::<usize>();
    let mut pending_bytes = min_size(pending);
    while pending_bytes <= limit {
        let Some(records) = stream.next().transpose()? else {
            return Ok(true);
        };
        pending_bytes += min_size(&records);
        pending.extend(records);
    }
    Ok(false)
}

fn put_answer<'a>(writer: &mut Writer<'_, 'a>, rr: &'a Rr) -> Result<(), message::MessageFull> {
    writer.put(Section::Answer, rr.owner.wire(), rr.rtype, rr.ttl_s, &rr.rdata)
}

/// Returns a zone's SOA record with the given serial.
fn soa_with_serial(zone: &DnsName, set: &RrSet, serial: u32) -> Option<Rr> {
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
    next_index: usize,
    apex: Vec<u8>,
}

impl Changes {
    /// Returns `None` if there are too many changes, in which case the whole zone is sent.
    fn new(
        snapshot: &Snapshot,
        zone: &DnsName,
        soa: &RrSet,
        client_serial: u32,
        steps: &[Arc<JournalStep>],
    ) -> Option<Self> {
        let is_in_zone = |rr: &&Rr| {
            let walk = snapshot.walk(rr.owner.wire());
            walk.zone.is_some_and(|(apex, _)| apex.name() == zone.wire())
        };
        // All zones in the tree share a base serial, which follows the store's revision. Each zone adds a
        // fixed offset to it. The zone's serial after a step is thus the step's revision plus the offset.
        let zone_serial = snapshot.zone_serial(zone);
        let base_serial = snapshot.serial();
        let serial_offset = zone_serial.wrapping_sub(base_serial);

        // Each difference is the old SOA, the removed records, the new SOA and the added records (RFC 1995,
        // 4).
        let mut records = Vec::new();
        let mut old_serial = client_serial;
        for step in steps {
            let removed: Vec<Rr> = step.removed.iter().filter(is_in_zone).cloned().collect();
            let added: Vec<Rr> = step.added.iter().filter(is_in_zone).cloned().collect();
            if removed.is_empty() && added.is_empty() {
                continue;
            }
            let revision = u64::try_from(step.revision).ok()?;
            let new_serial = serial::from_revision(revision).wrapping_add(serial_offset);
            records.push(soa_with_serial(zone, soa, old_serial)?);
            records.extend(removed);
            records.push(soa_with_serial(zone, soa, new_serial)?);
            records.extend(added);
            old_serial = new_serial;
            if records.len() > MAX_IXFR_RECORDS {
                return None;
            }
        }
        if old_serial != zone_serial {
            // The serial has advanced through changes to other zones, so add an empty difference.
            records.push(soa_with_serial(zone, soa, old_serial)?);
            records.push(soa_with_serial(zone, soa, zone_serial)?);
        }
        Some(Self {
            records,
            next_index: 0,
            apex: zone.wire().to_vec(),
        })
    }

    fn write<'a>(
        &'a mut self,
        writer: &mut Writer<'_, 'a>,
        soa: &'a Rr,
        phase: &mut Phase,
    ) -> Result<(), message::MessageFull> {
        debug_assert_eq!(self.apex, soa.owner.wire());
        if *phase == Phase::OpeningSoa {
            put_answer(writer, soa)?;
            *phase = Phase::Records;
        }
        while let Some(rr) = self.records.get(self.next_index) {
            put_answer(writer, rr)?;
            self.next_index += 1;
        }
        *phase = Phase::ClosingSoa;
        put_answer(writer, soa)?;
        *phase = Phase::Done;
        Ok(())
    }
}

/// Writes an empty reply with the given response code, for a query that is not served.
pub fn refuse(query: &[u8], rcode: u16, out: &mut Vec<u8>) {
    message::write_empty_reply(query, rcode, out);
}

/// Writes a NOTIFY message (RFC 1996) for a zone. Returns `false` if the snapshot has no such zone.
pub fn notify(snapshot: &Snapshot, zone: &DnsName, id: [u8; 2], out: &mut Vec<u8>) -> bool {
    /// The header flags: opcode 4 (NOTIFY) and the AA bit.
    const NOTIFY_AA: u16 = 4 << 11 | Flags::AA;
    let set = snapshot
        .node(zone.wire())
        .and_then(|node| node.set(Rtype::SOA)?.to_owned());
    let Some(soa) = set.and_then(|set| soa_with_serial(zone, &set, snapshot.zone_serial(zone))) else {
        return false;
    };

    // The header announces one question and one answer, which is the current SOA.
    out.clear();
    out.extend(id);
    out.extend(NOTIFY_AA.to_be_bytes());
    out.extend([0, 1, 0, 1, 0, 0, 0, 0]);
    // Question
    out.extend_from_slice(zone.wire());
    out.extend(Rtype::SOA.0.to_be_bytes());
    out.extend(CLASS_IN.to_be_bytes());
    // Answer
    out.extend(message::QUESTION_NAME_POINTER);
    out.extend(Rtype::SOA.0.to_be_bytes());
    out.extend(CLASS_IN.to_be_bytes());
    out.extend(soa.ttl_s.to_be_bytes());
    out.extend(u16::try_from(soa.rdata.len()).unwrap_or(0).to_be_bytes());
    out.extend_from_slice(&soa.rdata);
    true
}
