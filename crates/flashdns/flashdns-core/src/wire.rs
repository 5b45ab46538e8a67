//! A general message parser that reads all records and decompresses names. Ordinary queries use the faster
//! parser in `message`.

use crate::{
    limits::{MAX_NAME, MAX_POINTERS},
    message::HEADER,
    name::DnsName,
    rr::Rtype,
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
    pub(crate) data_at: usize,
    /// Offset of the record in the message.
    pub(crate) at: usize,
}

/// Reads a message sequentially. A method returns `None` if the message is malformed.
pub(crate) struct Reader<'m> {
    message: &'m [u8],
    at: usize,
}

pub(crate) fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    let pair = bytes.get(at..)?.first_chunk()?;
    Some(u16::from_be_bytes(*pair))
}

pub(crate) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    let four = bytes.get(at..)?.first_chunk()?;
    Some(u32::from_be_bytes(*four))
}

impl<'m> Reader<'m> {
    /// Creates a reader positioned after the header.
    pub(crate) fn new(message: &'m [u8]) -> Self {
        Self { message, at: HEADER }
    }

    /// Returns the current offset in the message.
    pub(crate) fn at(&self) -> usize {
        self.at
    }

    /// Returns a section's record count from the header: 0 question, 1 answer, 2 authority, 3 additional.
    pub(crate) fn count(&self, section: usize) -> u16 {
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
        let (name, at) = name(self.message, self.at)?;
        let rtype = u16_at(self.message, at)?;
        let class = u16_at(self.message, at + 2)?;
        self.at = at + 4;
        Some((name, Rtype(rtype), class))
    }

    pub(crate) fn record(&mut self) -> Option<Record<'m>> {
        let at = self.at;
        let (owner, fixed) = name(self.message, at)?;
        let data_at = fixed + 10;
        let length = usize::from(u16_at(self.message, fixed + 8)?);
        let record = Record {
            owner,
            rtype: Rtype(u16_at(self.message, fixed)?),
            class: u16_at(self.message, fixed + 2)?,
            ttl_s: u32_at(self.message, fixed + 4)?,
            data: self.message.get(data_at..data_at + length)?,
            data_at,
            at,
        };
        self.at = data_at + length;
        Some(record)
    }
}

/// Reads the name at offset `start`. Returns it in lower case, with the offset after it.
pub(crate) fn name(message: &[u8], start: usize) -> Option<(DnsName, usize)> {
    let (wire, end) = written_name(message, start)?;
    Some((DnsName::from_wire(&wire).ok()?, end))
}

/// Like [`name()`], but preserves case. Pointers must point backwards and at most [`MAX_POINTERS`] are
/// followed, so the work is bounded for any input.
fn written_name(message: &[u8], start: usize) -> Option<(Vec<u8>, usize)> {
    let mut wire = Vec::with_capacity(64);
    let mut at = start;
    let mut end = None;
    let mut jumps = 0;
    loop {
        match *message.get(at)? {
            0 => {
                wire.push(0);
                return Some((wire, end.unwrap_or(at + 1)));
            }
            length @ 1..=63 => {
                let label = message.get(at..=at + usize::from(length))?;
                wire.extend_from_slice(label);
                if wire.len() >= MAX_NAME {
                    return None;
                }
                at += label.len();
            }
            0xc0.. => {
                let target = usize::from(u16_at(message, at)? & 0x3fff);
                jumps += 1;
                if target >= at || jumps > MAX_POINTERS {
                    return None;
                }
                end = end.or(Some(at + 2));
                at = target;
            }
            _ => return None,
        }
    }
}

/// Returns how long a reply may be cached, in seconds (RFC 8484, 5.1): the lowest TTL of the answer section,
/// or of the authority section (the SOA) if there are no answers.
#[must_use]
pub fn freshness(reply: &[u8]) -> u32 {
    let mut reader = Reader::new(reply);
    let mut read = || {
        for _ in 0..reader.question_count() {
            reader.question()?;
        }
        let answers = reader.answer_count();
        let record_count = if answers > 0 {
            answers
        } else {
            reader.authority_count()
        };
        let mut least = None;
        for _ in 0..record_count {
            let ttl_s = reader.record()?.ttl_s;
            least = Some(least.map_or(ttl_s, |least: u32| least.min(ttl_s)));
        }
        least
    };
    read().unwrap_or(0)
}

/// For types whose RDATA names a sender may compress (RFC 3597, 4), returns the offset of the first name and
/// the number of names.
const fn names_in(rtype: Rtype) -> Option<(usize, usize)> {
    match rtype.0 {
        // NS, CNAME, PTR, DNAME and the mail types of RFC 1035.
        2 | 3 | 4 | 5 | 7 | 8 | 9 | 12 | 39 => Some((0, 1)),
        // SOA, MINFO, RP.
        6 | 14 | 17 => Some((0, 2)),
        // MX, AFSDB, RT, KX.
        15 | 18 | 21 | 36 => Some((2, 1)),
        33 => Some((6, 1)),
        _ => None,
    }
}

/// Returns a record's RDATA with its names decompressed and their case preserved.
pub(crate) fn data(message: &[u8], record: &Record<'_>) -> Option<Vec<u8>> {
    let Some((before, names)) = names_in(record.rtype) else {
        return Some(record.data.to_vec());
    };
    let end = record.data_at + record.data.len();
    let mut data = record.data.get(..before)?.to_vec();
    let mut at = record.data_at + before;
    for _ in 0..names {
        let (name, behind) = written_name(message, at)?;
        data.extend_from_slice(&name);
        at = behind;
    }
    if at > end {
        return None;
    }
    data.extend_from_slice(message.get(at..end)?);
    Some(data)
}
