//! A general message parser that reads all records and decompresses names. Ordinary queries use the faster
//! parser in `message`.

use crate::{
    limits::{MAX_NAME, MAX_POINTERS},
    message::HEADER_LEN,
    name::DnsName,
    rr::{RDATA_LENGTH_OFFSET, RECORD_FIELDS_LEN, Rtype},
};

/// One record of a message.
#[derive(Debug)]
pub(crate) struct Record<'m> {
    pub(crate) owner: DnsName,
    pub(crate) rtype: Rtype,
    pub(crate) class: u16,
    pub(crate) ttl_s: u32,
    /// The RDATA as it is in the message. Names in it may be compressed.
    pub(crate) data: &'m [u8],
    /// Offset of the RDATA in the message.
    pub(crate) data_offset: usize,
    /// Offset of the record in the message.
    pub(crate) offset: usize,
}

impl Record<'_> {
    /// Returns the TTL, or 0 if its highest bit is set (RFC 2181, 8).
    pub(crate) fn effective_ttl_s(&self) -> u32 {
        if i32::try_from(self.ttl_s).is_ok() {
            self.ttl_s
        } else {
            0
        }
    }
}

/// Reads a message sequentially. A method returns `None` if the message is malformed.
pub(crate) struct Reader<'m> {
    message: &'m [u8],
    offset: usize,
}

pub(crate) fn u16_at(bytes: &[u8], offset: usize) -> Option<u16> {
    let pair = bytes.get(offset..)?.first_chunk()?;
    Some(u16::from_be_bytes(*pair))
}

pub(crate) fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    let word = bytes.get(offset..)?.first_chunk()?;
    Some(u32::from_be_bytes(*word))
}

impl<'m> Reader<'m> {
    /// Creates a reader positioned after the header.
    pub(crate) fn new(message: &'m [u8]) -> Self {
        Self {
            message,
            offset: HEADER_LEN,
        }
    }

    /// Returns the current offset in the message.
    pub(crate) fn offset(&self) -> usize {
        self.offset
    }

    /// Returns a section's record count from the header: 0 question, 1 answer, 2 authority, 3 additional.
    pub(crate) fn count(&self, section: usize) -> u16 {
        // The counts follow the ID and the flags.
        u16_at(self.message, 4 + 2 * section).unwrap_or(0)
    }

    pub(crate) fn question_count(&self) -> u16 {
        self.count(0)
    }

    pub(crate) fn answer_count(&self) -> u16 {
        self.count(1)
    }

    pub(crate) fn authority_count(&self) -> u16 {
        self.count(2)
    }

    pub(crate) fn additional_count(&self) -> u16 {
        self.count(3)
    }

    /// Reads a question and returns its name, type and class.
    pub(crate) fn question(&mut self) -> Option<(DnsName, Rtype, u16)> {
        let (name, offset) = read_name(self.message, self.offset)?;
        let rtype = u16_at(self.message, offset)?;
        let class = u16_at(self.message, offset + 2)?;
        self.offset = offset + 4;
        Some((name, Rtype(rtype), class))
    }

    pub(crate) fn record(&mut self) -> Option<Record<'m>> {
        let offset = self.offset;
        // The owner is followed by the type (2 bytes), the class (2), the TTL (4) and the RDATA length (2).
        let (owner, fields_offset) = read_name(self.message, offset)?;
        let data_offset = fields_offset + RECORD_FIELDS_LEN;
        let length = usize::from(u16_at(self.message, fields_offset + RDATA_LENGTH_OFFSET)?);
        let record = Record {
            owner,
            rtype: Rtype(u16_at(self.message, fields_offset)?),
            class: u16_at(self.message, fields_offset + 2)?,
            ttl_s: u32_at(self.message, fields_offset + 4)?,
            data: self.message.get(data_offset..data_offset + length)?,
            data_offset,
            offset,
        };
        self.offset = data_offset + length;
        Some(record)
    }
}

/// Reads the name at offset `start`. Returns it in lower case, with the offset after it.
pub(crate) fn read_name(message: &[u8], start: usize) -> Option<(DnsName, usize)> {
    let (wire, end) = decompress_name(message, start)?;
    Some((DnsName::from_wire(&wire).ok()?, end))
}

/// Like [`read_name()`], but preserves case. Pointers must point backwards and at most [`MAX_POINTERS`] are
/// followed, so the work is bounded for any input.
fn decompress_name(message: &[u8], start: usize) -> Option<(Vec<u8>, usize)> {
    let mut wire = Vec::with_capacity(64);
    let mut offset = start;
    // A compressed name ends in the message after its first pointer, wherever the pointers lead.
    let mut after_first_pointer = None;
    let mut jumps = 0;
    loop {
        match *message.get(offset)? {
            0 => {
                wire.push(0);
                let end = after_first_pointer.unwrap_or(offset + 1);
                return Some((wire, end));
            }
            length @ 1..=63 => {
                let label = message.get(offset..=offset + usize::from(length))?;
                wire.extend_from_slice(label);
                if wire.len() >= MAX_NAME {
                    return None;
                }
                offset += label.len();
            }
            // A compression pointer: two set bits and a 14-bit offset.
            0xc0.. => {
                let target = usize::from(u16_at(message, offset)? & 0x3fff);
                jumps += 1;
                if target >= offset || jumps > MAX_POINTERS {
                    return None;
                }
                after_first_pointer = after_first_pointer.or(Some(offset + 2));
                offset = target;
            }
            _ => return None,
        }
    }
}

/// Returns how long a reply may be cached, in seconds (RFC 8484, 5.1): the lowest TTL of the answer section,
/// or of the authority section (the SOA) if there are no answers.
#[must_use]
pub fn freshness(reply: &[u8]) -> u32 {
    min_ttl(reply).unwrap_or(0)
}

/// Returns the TTL for [`freshness`], or `None` if the reply is malformed or has neither answer nor authority
/// records.
fn min_ttl(reply: &[u8]) -> Option<u32> {
    let mut reader = Reader::new(reply);
    for _ in 0..reader.question_count() {
        reader.question()?;
    }
    let answers = reader.answer_count();
    let record_count = if answers > 0 {
        answers
    } else {
        reader.authority_count()
    };
    let mut min_ttl_s = None;
    for _ in 0..record_count {
        let ttl_s = reader.record()?.ttl_s;
        if min_ttl_s.is_none_or(|lowest| ttl_s < lowest) {
            min_ttl_s = Some(ttl_s);
        }
    }
    min_ttl_s
}

/// For types whose RDATA names a sender may compress (RFC 3597, 4), returns the offset of the first name and
/// the number of names.
const fn compressed_name_layout(rtype: Rtype) -> Option<(usize, usize)> {
    match rtype.0 {
        // NS, CNAME, PTR, DNAME and the mail types of RFC 1035.
        2 | 3 | 4 | 5 | 7 | 8 | 9 | 12 | 39 => Some((0, 1)),
        // SOA, MINFO, RP.
        6 | 14 | 17 => Some((0, 2)),
        // MX, AFSDB, RT, KX.
        15 | 18 | 21 | 36 => Some((2, 1)),
        // SRV.
        33 => Some((6, 1)),
        _ => None,
    }
}

/// Returns a record's RDATA with its names decompressed and their case preserved.
pub(crate) fn decompress_rdata(message: &[u8], record: &Record<'_>) -> Option<Vec<u8>> {
    let Some((prefix_len, name_count)) = compressed_name_layout(record.rtype) else {
        return Some(record.data.to_vec());
    };
    let end = record.data_offset + record.data.len();
    let mut data = record.data.get(..prefix_len)?.to_vec();
    let mut offset = record.data_offset + prefix_len;
    for _ in 0..name_count {
        let (name, name_end) = decompress_name(message, offset)?;
        data.extend_from_slice(&name);
        offset = name_end;
    }
    if offset > end {
        return None;
    }
    data.extend_from_slice(message.get(offset..end)?);
    Some(data)
}
