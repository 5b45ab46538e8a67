//! DNS messages: parses the header, question and EDNS of a query, and writes size-limited replies.

use crate::{
    cookie::{CLIENT_COOKIE_LEN, CookieOption, SERVER_COOKIE_LEN},
    extended_error::ExtendedError,
    limits::{MAX_COMPRESSION_NAMES, MAX_QUERY_RECORDS, MAX_UDP_REPLY},
    name,
    node::Set,
    rr::{RDATA_LENGTH_OFFSET, RECORD_FIELDS_LEN, Rtype, SOA_NUMBERS_LEN, compressible_names},
};

pub(crate) const HEADER_LEN: usize = 12;
/// Length of an OPT record without options.
const OPT_LENGTH: usize = 11;
/// Length of the code and length fields that start an EDNS option.
const OPTION_HEADER_LEN: usize = 4;
const NSID_OPTION_CODE: u16 = 3;
const COOKIE_OPTION_CODE: u16 = 10;
const EXTENDED_ERROR_OPTION_CODE: u16 = 15;
/// Length of a cookie option with a client and a server cookie.
const COOKIE_OPTION_LEN: usize = OPTION_HEADER_LEN + CLIENT_COOKIE_LEN + SERVER_COOKIE_LEN;
pub(crate) const CLASS_IN: u16 = 1;
pub(crate) const CLASS_CH: u16 = 3;

// Positions in the header (RFC 1035, 4.1.1).
const FLAGS_OFFSET: usize = 2;
const QUESTION_COUNT_OFFSET: usize = 4;
/// The counts of the answer, authority and additional sections.
const RECORD_COUNTS: std::ops::Range<usize> = 6..HEADER_LEN;

// Bits in the first flags byte of an OPT record.
const DNSSEC_OK: u8 = 0x80;
const COMPACT_OK: u8 = 0x40;

/// Only names that start before this offset become compression targets. A pointer has 14 bits, and must be
/// able to reach every label of a 255-byte name.
const COMPRESSION_OFFSET_LIMIT: u16 = 0x3f00;

/// The two high bits that mark a compression pointer.
const POINTER_MARKER: u16 = 0xc000;

/// A compression pointer to the question's name, which follows the header.
pub(crate) const QUESTION_NAME_POINTER: [u8; 2] = [0xc0, HEADER_LEN as u8];

/// The response codes that this server sends (RFC 6895, 2.3).
pub(crate) mod rcode {
    pub(crate) const NOERROR: u16 = 0;
    pub(crate) const FORMERR: u16 = 1;
    pub(crate) const SERVFAIL: u16 = 2;
    pub(crate) const NXDOMAIN: u16 = 3;
    pub(crate) const NOTIMP: u16 = 4;
    pub(crate) const REFUSED: u16 = 5;
    pub(crate) const YXDOMAIN: u16 = 6;
    pub(crate) const BADVERS: u16 = 16;

    /// Returns the mnemonic of a response code.
    pub(crate) fn name(code: u16) -> String {
        let names = [
            "NOERROR", "FORMERR", "SERVFAIL", "NXDOMAIN", "NOTIMP", "REFUSED", "YXDOMAIN", "YXRRSET",
            "NXRRSET", "NOTAUTH", "NOTZONE",
        ];
        let mnemonic = names.get(usize::from(code));
        mnemonic.map_or_else(|| format!("response code {code}"), |name| (*name).to_owned())
    }
}

/// The second 16-bit word of the header: flags, opcode and response code.
#[derive(Clone, Copy)]
pub(crate) struct Flags(u16);

impl Flags {
    pub(crate) const AA: u16 = 0x0400;
    pub(crate) const TC: u16 = 0x0200;
    pub(crate) const RD: u16 = 0x0100;
    /// The bits that a reply copies from the query: opcode, RD and CD (RFC 4035, 3.1.6).
    const ECHOED: u16 = 0x7910;
    const QR: u16 = 0x8000;

    pub(crate) fn is_response(self) -> bool {
        self.0 & Self::QR != 0
    }

    pub(crate) fn opcode(self) -> u16 {
        (self.0 >> 11) & 0xf
    }

    /// The response code, without the extended bits.
    pub(crate) fn rcode(self) -> u16 {
        self.0 & 0xf
    }

    pub(crate) fn has(self, flag: u16) -> bool {
        self.0 & flag != 0
    }
}

fn u16_at(bytes: &[u8], offset: usize) -> Option<u16> {
    let pair = bytes.get(offset..offset.checked_add(2)?)?;
    Some(u16::from_be_bytes(pair.try_into().ok()?))
}

/// The EDNS parameters of a query (RFC 6891).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Edns<'q> {
    pub(crate) udp_size: u16,
    pub(crate) version: u8,
    pub(crate) dnssec_ok: bool,
    /// The CO bit: the client accepts NXDOMAIN with a compact denial (RFC 9824, 5.1).
    pub(crate) compact_ok: bool,
    pub(crate) cookie: Option<CookieOption<'q>>,
    /// The client asks for the server's identifier (RFC 5001).
    pub(crate) wants_nsid: bool,
}

/// The question of a query, borrowed from the message.
#[derive(Clone, Copy)]
pub(crate) struct Question<'q> {
    /// Name in wire form as the client wrote it.
    pub(crate) name: &'q [u8],
    pub(crate) rtype: Rtype,
    pub(crate) class: u16,
    /// All bytes of the question section.
    raw: &'q [u8],
}

/// Parses the ID and flags. Returns `None` if the message is shorter than a header.
pub(crate) fn header(query: &[u8]) -> Option<([u8; 2], Flags)> {
    let header: &[u8; HEADER_LEN] = query.first_chunk()?;
    let id = [header[0], header[1]];
    let flags = Flags(u16::from_be_bytes([header[2], header[3]]));
    Some((id, flags))
}

/// Parses the question and EDNS of a standard query.
///
/// For a malformed query, the error holds the question if that much could be parsed, so that the FORMERR
/// reply can repeat it.
pub(crate) fn body(query: &[u8]) -> Result<(Question<'_>, Option<Edns<'_>>), Option<Question<'_>>> {
    let count = |offset| u16_at(query, offset).unwrap_or(0);
    let questions = count(QUESTION_COUNT_OFFSET);
    let answers = count(Section::Answer.count_offset());
    let authorities = count(Section::Authority.count_offset());
    let additional = count(Section::Additional.count_offset());
    if questions != 1 {
        // RFC 9619: a query has exactly one question.
        return Err(None);
    }
    let (question, mut offset) = question(query).ok_or(None)?;
    if answers != 0 || authorities != 0 || additional > MAX_QUERY_RECORDS {
        return Err(Some(question));
    }
    let mut edns = None;
    for _ in 0..additional {
        let (opt, next) = additional_record(query, offset).ok_or(Some(question))?;
        if opt.is_some() && edns.is_some() {
            // RFC 6891, 6.1.1: more than one OPT is FORMERR.
            return Err(Some(question));
        }
        edns = edns.or(opt);
        offset = next;
    }
    if offset == query.len() {
        Ok((question, edns))
    } else {
        Err(Some(question))
    }
}

/// Parses the question and returns it with the offset after it. The name cannot be compressed, because no
/// name precedes it.
pub(crate) fn question(query: &[u8]) -> Option<(Question<'_>, usize)> {
    let rest = query.get(HEADER_LEN..)?;
    let name_len = name::wire_len(rest)?;
    // The name is followed by the type and the class, of two bytes each.
    let raw = rest.get(..name_len + 4)?;
    let question = Question {
        name: raw.get(..name_len)?,
        rtype: Rtype(u16_at(raw, name_len)?),
        class: u16_at(raw, name_len + 2)?,
        raw,
    };
    Some((question, HEADER_LEN + raw.len()))
}

/// Parses one additional record. Returns its EDNS parameters if it is an OPT, and the offset after it.
/// Returns `None` if the record is malformed.
fn additional_record(query: &[u8], offset: usize) -> Option<(Option<Edns<'_>>, usize)> {
    let is_owner_root = *query.get(offset)? == 0;
    let fields_offset = skip_name(query, offset)?;
    let rtype = Rtype(u16_at(query, fields_offset)?);
    let rdata_len = u16_at(query, fields_offset + RDATA_LENGTH_OFFSET)?;
    let rdata_offset = fields_offset + RECORD_FIELDS_LEN;
    let end = rdata_offset + usize::from(rdata_len);
    let rdata = query.get(rdata_offset..end)?;
    if rtype != Rtype::OPT {
        return Some((None, end));
    }

    // RFC 6891, 6.1.2: the owner of an OPT record must be the root. The class field holds the UDP size, the
    // TTL field holds the version and flags, and the RDATA consists of options.
    if !is_owner_root {
        return None;
    }
    let udp_size = u16_at(query, fields_offset + 2)?;
    let ttl_field = query.get(fields_offset + 4..fields_offset + RDATA_LENGTH_OFFSET)?;
    let &[_extended_rcode, version, flags, _] = ttl_field.first_chunk()?;
    let mut edns = Edns {
        udp_size,
        version,
        dnssec_ok: flags & DNSSEC_OK != 0,
        compact_ok: flags & COMPACT_OK != 0,
        cookie: None,
        wants_nsid: false,
    };
    read_options(rdata, &mut edns).ok()?;
    Some((Some(edns), end))
}

/// Error: the options of an OPT record, or its cookie, cannot be parsed.
struct MalformedOption;

/// Reads the first cookie option and the NSID option into `edns`. All other options are skipped.
fn read_options<'q>(mut options: &'q [u8], edns: &mut Edns<'q>) -> Result<(), MalformedOption> {
    while !options.is_empty() {
        let code = u16_at(options, 0).ok_or(MalformedOption)?;
        let data_len = u16_at(options, 2).ok_or(MalformedOption)?;
        let end = OPTION_HEADER_LEN + usize::from(data_len);
        let data = options.get(OPTION_HEADER_LEN..end).ok_or(MalformedOption)?;
        if code == COOKIE_OPTION_CODE && edns.cookie.is_none() {
            edns.cookie = Some(CookieOption::read(data).ok_or(MalformedOption)?);
        }
        edns.wants_nsid |= code == NSID_OPTION_CODE;
        options = options.get(end..).ok_or(MalformedOption)?;
    }
    Ok(())
}

/// Finds the EDNS parameters of a request that may have records in any section, such as an IXFR query or an
/// update.
fn find_edns(request: &[u8]) -> Option<Edns<'_>> {
    let (_, mut offset) = question(request)?;
    loop {
        let (edns, next) = additional_record(request, offset)?;
        if edns.is_some() {
            return edns;
        }
        offset = next;
    }
}

/// Returns the offset after a name. A compression pointer ends the name and is not followed.
pub(crate) fn skip_name(query: &[u8], mut offset: usize) -> Option<usize> {
    loop {
        match *query.get(offset)? {
            0 => return Some(offset + 1),
            length @ 1..=63 => offset += 1 + usize::from(length),
            0xc0.. => {
                let pointer_end = offset + 2;
                return (pointer_end <= query.len()).then_some(pointer_end);
            }
            _ => return None,
        }
    }
}

/// A message section. The discriminant is the offset of its record count in the header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Section {
    Answer = 6,
    Authority = 8,
    Additional = 10,
}

impl Section {
    /// The offset of the section's record count in the header.
    fn count_offset(self) -> usize {
        self as usize
    }
}

/// Error: the records do not fit into the reply. None of them was written.
#[derive(Debug)]
pub(crate) struct MessageFull;

/// A position in a reply that the writer can roll back to.
#[derive(Clone, Copy)]
pub(crate) struct Mark {
    length: usize,
    name_count: usize,
    counts: [u8; 6],
}

/// Writes one reply. `'a` is the lifetime of the names used for compression, which are borrowed from the
/// query and the snapshot.
pub(crate) struct Writer<'o, 'a> {
    out: &'o mut Vec<u8>,
    /// The size limit for records, after reserving space for the OPT record.
    limit: usize,
    edns: Option<Edns<'a>>,
    /// The server's cookie, when the client sent one.
    cookie: Option<[u8; 16]>,
    /// The server's identifier, when the client asked for it.
    nsid: Option<&'a [u8]>,
    error: Option<ExtendedError>,
    /// The names written so far with their offsets, as targets for compression pointers.
    names: [(u16, &'a [u8]); MAX_COMPRESSION_NAMES],
    /// Number of used entries in `names`.
    name_count: usize,
}

impl<'o, 'a> Writer<'o, 'a> {
    /// Starts a reply of at most `limit` bytes, which must hold header, question and OPT.
    pub(crate) fn new(
        out: &'o mut Vec<u8>,
        limit: usize,
        id: [u8; 2],
        flags: Flags,
        question: Option<Question<'a>>,
        edns: Option<Edns<'a>>,
    ) -> Self {
        out.clear();
        out.extend(id);
        out.extend((Flags::QR | (flags.0 & Flags::ECHOED)).to_be_bytes());
        out.extend([0; 8]); // The counts of the four sections
        let limit = limit - if edns.is_some() { OPT_LENGTH } else { 0 };
        let mut writer = Self {
            out,
            limit,
            edns,
            cookie: None,
            nsid: None,
            error: None,
            names: [(0, &[]); MAX_COMPRESSION_NAMES],
            name_count: 0,
        };
        if let Some(question) = question {
            writer.remember(HEADER_LEN as u16, question.name);
            writer.out.extend_from_slice(question.raw);
            writer.add_to_count(QUESTION_COUNT_OFFSET, 1);
        }
        writer
    }

    /// Adds a server cookie to the reply and reserves space for it.
    pub(crate) fn with_cookie(mut self, cookie: Option<[u8; 16]>) -> Self {
        if cookie.is_some() {
            self.limit = self.limit.saturating_sub(COOKIE_OPTION_LEN);
        }
        self.cookie = cookie;
        self
    }

    /// Adds the server's identifier to the reply and reserves space for it, if the client has asked for it
    /// and it fits. Call it before the first record.
    pub(crate) fn offer_nsid(&mut self, server_id: Option<&'a [u8]>) {
        if self.edns.is_some_and(|edns| edns.wants_nsid)
            && let Some(id) = server_id
            && self.has_room_for_option(id.len())
        {
            self.limit -= OPTION_HEADER_LEN + id.len();
            self.nsid = Some(id);
        }
    }

    fn has_room_for_option(&self, data_len: usize) -> bool {
        self.out.len() + OPTION_HEADER_LEN + data_len <= self.limit
    }

    /// Explains the response code. The explanation is sent only to an EDNS client, and only if it fits.
    pub(crate) fn set_error(&mut self, error: ExtendedError) {
        self.error = Some(error);
    }

    pub(crate) fn error(&self) -> Option<ExtendedError> {
        self.error
    }

    /// Answers with one TXT record of class CH and TTL 0. `text` has at most 255 bytes.
    pub(crate) fn put_chaos_text(&mut self, owner: &'a [u8], text: &[u8]) -> Result<(), MessageFull> {
        let text_len = u8::try_from(text.len()).map_err(|_| MessageFull)?;
        let rdata = [&[text_len], text].concat();
        self.put_opaque(Section::Answer, owner, Rtype::TXT, 0, &rdata)?;
        // The class follows the two bytes of the type.
        let class_offset = self.out.len() - rdata.len() - RECORD_FIELDS_LEN + 2;
        self.patch(class_offset, |_| CLASS_CH);
        Ok(())
    }

    /// Whether the reply has no records yet.
    pub(crate) fn is_empty(&self) -> bool {
        self.out.get(RECORD_COUNTS).is_some_and(|counts| counts == [0; 6])
    }

    pub(crate) fn set_flag(&mut self, flag: u16) {
        self.patch(FLAGS_OFFSET, |word| word | flag);
    }

    /// Sets the low four bits of the response code. The upper bits go into the OPT record.
    fn set_rcode(&mut self, rcode: u16) {
        self.patch(FLAGS_OFFSET, |word| (word & !0xf) | (rcode & 0xf));
    }

    /// Changes the 16-bit word at `offset` in the reply.
    fn patch(&mut self, offset: usize, change: impl FnOnce(u16) -> u16) {
        if let Some(word) = self.out.get_mut(offset..offset + 2) {
            let old = u16::from_be_bytes([word[0], word[1]]);
            word.copy_from_slice(&change(old).to_be_bytes());
        }
    }

    fn add_to_count(&mut self, offset: usize, records: u16) {
        self.patch(offset, |word| word.wrapping_add(records));
    }

    /// Sets the TC flag.
    pub(crate) fn truncate(&mut self) {
        self.set_flag(Flags::TC);
    }

    /// Returns the current position, for a later [`Self::rollback`].
    pub(crate) fn mark(&self) -> Mark {
        let counts = self.out.get(RECORD_COUNTS).and_then(|rest| rest.first_chunk());
        Mark {
            length: self.out.len(),
            name_count: self.name_count,
            counts: counts.copied().unwrap_or_default(),
        }
    }

    /// Discards everything that was written after `mark`.
    pub(crate) fn rollback(&mut self, mark: Mark) {
        self.out.truncate(mark.length);
        self.name_count = mark.name_count;
        if let Some(counts) = self.out.get_mut(RECORD_COUNTS) {
            counts.copy_from_slice(&mark.counts);
        }
    }

    /// Writes one record whose RDATA has no compressible names. Writes nothing if it does not fit.
    ///
    /// Unlike in [`Self::put`], the RDATA is never remembered for compression, so it may be a temporary.
    pub(crate) fn put_opaque(
        &mut self,
        section: Section,
        owner: &'a [u8],
        rtype: Rtype,
        ttl_s: u32,
        rdata: &[u8],
    ) -> Result<(), MessageFull> {
        assert!(
            compressible_names(rtype).is_none(),
            "data without compressed names"
        );
        let mark = self.mark();
        // Write the record with empty RDATA first, so that its length field is the last two bytes.
        self.put(section, owner, rtype, ttl_s, &[])?;
        let length = match u16::try_from(rdata.len()) {
            Ok(length) if self.out.len() + rdata.len() <= self.limit => length,
            _ => {
                self.rollback(mark);
                return Err(MessageFull);
            }
        };
        let length_offset = self.out.len() - 2;
        self.patch(length_offset, |_| length);
        self.out.extend_from_slice(rdata);
        Ok(())
    }

    /// Like [`Self::put_opaque`], for an owner that consists of `labels` followed by `name`.
    pub(crate) fn put_prefixed(
        &mut self,
        section: Section,
        labels: &[u8],
        name: &'a [u8],
        rtype: Rtype,
        ttl_s: u32,
        rdata: &[u8],
    ) -> Result<(), MessageFull> {
        let mark = self.mark();
        self.out.extend_from_slice(labels);
        self.put_opaque(section, name, rtype, ttl_s, rdata)
            .inspect_err(|_| self.rollback(mark))
    }

    /// Writes a record set, or nothing if it does not fit completely.
    pub(crate) fn put_set(
        &mut self,
        section: Section,
        owner: &'a [u8],
        set: Set<'a>,
    ) -> Result<(), MessageFull> {
        let start_len = self.out.len();
        let saved_name_count = self.name_count;
        for (written, rdata) in set.rdatas().enumerate() {
            if self.put(section, owner, set.rtype, set.ttl_s, rdata).is_err() {
                // Remove the records of this set that were already written.
                self.out.truncate(start_len);
                self.name_count = saved_name_count;
                let written = u16::try_from(written).unwrap_or(u16::MAX);
                self.patch(section.count_offset(), |count| count.wrapping_sub(written));
                return Err(MessageFull);
            }
        }
        Ok(())
    }

    /// Writes one record, or nothing if it does not fit.
    pub(crate) fn put(
        &mut self,
        section: Section,
        owner: &'a [u8],
        rtype: Rtype,
        ttl_s: u32,
        rdata: &'a [u8],
    ) -> Result<(), MessageFull> {
        let start = self.out.len();
        let saved_name_count = self.name_count;
        self.put_name(owner);
        self.out.extend(rtype.0.to_be_bytes());
        self.out.extend(CLASS_IN.to_be_bytes());
        self.out.extend(ttl_s.to_be_bytes());
        let length_at = self.out.len();
        self.out.extend([0; 2]);
        self.put_rdata(rtype, rdata);
        let length = match u16::try_from(self.out.len() - length_at - 2) {
            Ok(length) if self.out.len() <= self.limit => length,
            _ => {
                self.out.truncate(start);
                self.name_count = saved_name_count;
                return Err(MessageFull);
            }
        };
        self.patch(length_at, |_| length);
        self.add_to_count(section.count_offset(), 1);
        Ok(())
    }

    /// Writes RDATA. In the types that allow compression, the RDATA is a prefix of fixed length, then names,
    /// and then any other fields.
    fn put_rdata(&mut self, rtype: Rtype, rdata: &'a [u8]) {
        let mut rest = rdata;
        if let Some((prefix_len, name_count)) = compressible_names(rtype)
            && let Some((prefix, after_prefix)) = rdata.split_at_checked(prefix_len)
        {
            self.out.extend_from_slice(prefix);
            rest = after_prefix;
            for _ in 0..name_count {
                let Some(length) = name::wire_len(rest) else {
                    break;
                };
                let (name, after_name) = rest.split_at(length);
                self.put_name(name);
                rest = after_name;
            }
        }
        self.out.extend_from_slice(rest);
    }

    /// Writes a name, replacing its longest suffix that is already in the reply with a pointer (RFC 1035,
    /// 4.1.4).
    fn put_name(&mut self, name: &'a [u8]) {
        let start = self.out.len();
        let mut suffix = name;
        // Copy labels until the rest of the name is already in the reply, or only the root's zero byte is
        // left.
        while suffix.len() > 1 {
            if let Some(offset) = self.find_suffix(suffix) {
                self.out.extend((POINTER_MARKER | offset).to_be_bytes());
                break;
            }
            let label_len = 1 + usize::from(suffix.first().copied().unwrap_or(0));
            let Some((label, rest)) = suffix.split_at_checked(label_len) else {
                break;
            };
            self.out.extend_from_slice(label);
            suffix = rest;
        }
        let has_reached_root = suffix.len() <= 1;
        if has_reached_root {
            self.out.push(0);
        }

        let has_written_labels = suffix.len() < name.len();
        if let Ok(start) = u16::try_from(start)
            && start < COMPRESSION_OFFSET_LIMIT
            && has_written_labels
        {
            self.remember(start, name);
        }
    }

    /// Records a name as a compression target, unless the table is full.
    fn remember(&mut self, offset: u16, name: &'a [u8]) {
        if let Some(slot) = self.names.get_mut(self.name_count) {
            *slot = (offset, name);
            self.name_count += 1;
        }
    }

    /// Returns the offset at which a name suffix already occurs in the reply.
    fn find_suffix(&self, suffix: &[u8]) -> Option<u16> {
        for &(name_offset, written_name) in self.names.iter().take(self.name_count) {
            let Some(prefix_len) = written_name.len().checked_sub(suffix.len()) else {
                continue;
            };
            // Most owners are a part of the question's name itself, and need no comparison.
            let written_suffix = &written_name[prefix_len..];
            let is_equal =
                std::ptr::eq(written_suffix, suffix) || written_suffix.eq_ignore_ascii_case(suffix);
            let is_match = is_equal && starts_label(written_name, prefix_len);
            if is_match && let Ok(prefix_len) = u16::try_from(prefix_len) {
                return Some(name_offset + prefix_len);
            }
        }
        None
    }

    pub(crate) fn clear_flag(&mut self, flag: u16) {
        self.patch(FLAGS_OFFSET, |word| word & !flag);
    }

    /// Replaces the serial of the SOA record that was written last. SOA RDATA ends in five 32-bit numbers, of
    /// which the serial is the first.
    pub(crate) fn set_last_serial(&mut self, serial: u32) {
        let offset = self.out.len().saturating_sub(SOA_NUMBERS_LEN);
        if let Some(field) = self.out.get_mut(offset..offset + 4) {
            field.copy_from_slice(&serial.to_be_bytes());
        }
    }

    /// Completes the reply: sets the response code and appends the OPT record.
    pub(crate) fn finish(mut self, rcode: u16) {
        self.set_rcode(rcode);
        if let Some(edns) = self.edns {
            self.put_opt(edns, rcode);
        }
    }

    /// Appends the OPT record, for which `new`, `with_cookie` and `offer_nsid` have reserved space.
    fn put_opt(&mut self, edns: Edns<'_>, rcode: u16) {
        let [.., size_high, size_low] = MAX_UDP_REPLY.to_be_bytes();
        let [_, extended_rcode] = (rcode >> 4).to_be_bytes();
        let flags = if edns.dnssec_ok { DNSSEC_OK } else { 0 };
        let cookies = self.cookie.zip(edns.cookie);
        let error = self
            .error
            .filter(|error| self.has_room_for_option(size_of::<u16>() + error.extra_text().len()));

        self.out.push(0); // The owner, which is the root
        self.out.extend([0, 41]); // TYPE
        self.out.extend([size_high, size_low]); // UDP payload size
        self.out.extend([extended_rcode, 0, flags, 0]); // The version is 0
        let length_offset = self.out.len();
        self.out.extend([0, 0]);
        if let Some((server_cookie, client_option)) = cookies {
            self.put_option(
                length_offset,
                COOKIE_OPTION_CODE,
                [client_option.client, &server_cookie],
            );
        }
        if let Some(id) = self.nsid {
            self.put_option(length_offset, NSID_OPTION_CODE, [id]);
        }
        if let Some(error) = error {
            let info_code = error.info_code().to_be_bytes();
            let data = [&info_code, error.extra_text().as_bytes()];
            self.put_option(length_offset, EXTENDED_ERROR_OPTION_CODE, data);
        }
        self.add_to_count(Section::Additional.count_offset(), 1);
    }

    /// Appends an option to the OPT record whose RDATA length is at `length_offset`.
    fn put_option<const N: usize>(&mut self, length_offset: usize, code: u16, data: [&[u8]; N]) {
        // The option fits into the reply, and so its length fits into 16 bits.
        let data_len = data.iter().map(|part| part.len()).sum::<usize>() as u16;
        self.out.extend(code.to_be_bytes());
        self.out.extend(data_len.to_be_bytes());
        for part in data {
            self.out.extend_from_slice(part);
        }
        self.patch(length_offset, |length| {
            length + OPTION_HEADER_LEN as u16 + data_len
        });
    }
}

/// Whether a label of `name` starts at the given offset. Bytes that match in the middle of a label are not a
/// name suffix.
pub(crate) fn starts_label(name: &[u8], offset: usize) -> bool {
    let mut start = 0;
    while start < offset {
        match name.get(start) {
            Some(&length) => start += 1 + usize::from(length),
            None => return false,
        }
    }
    start == offset
}

/// Writes a reply with a response code and no records. It echoes the question if that can be parsed. A
/// refusal tells an EDNS client that its request is prohibited.
pub(crate) fn write_empty_reply(query: &[u8], rcode: u16, out: &mut Vec<u8>) {
    out.clear();
    let Some((id, flags)) = header(query) else { return };
    let question = match question(query) {
        Some((question, _)) if u16_at(query, QUESTION_COUNT_OFFSET) == Some(1) => Some(question),
        _ => None,
    };
    let is_refusal = rcode == rcode::REFUSED && question.is_some();
    let edns = if is_refusal { find_edns(query) } else { None };
    let mut writer = Writer::new(out, crate::limits::PLAIN_UDP_REPLY, id, flags, question, edns);
    if is_refusal {
        writer.set_error(ExtendedError::Prohibited);
    }
    writer.finish(rcode);
}

/// Writes an empty reply with the TC flag, which makes the client retry over TCP.
pub(crate) fn write_truncated(query: &[u8], out: &mut Vec<u8>) {
    write_empty_reply(query, rcode::NOERROR, out);
    if let Some(flags) = out.get_mut(FLAGS_OFFSET) {
        let [tc_bit, _] = Flags::TC.to_be_bytes();
        *flags |= tc_bit;
    }
}
