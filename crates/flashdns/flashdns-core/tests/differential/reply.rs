//! Parses replies into a comparable form: names are decompressed and lowercased, and sections are sets.

use crate::common::{
    HEADER_LEN,
    codes::{CNAME, DNAME, MX, NS, OPT, PTR, SOA, SRV},
    rcode_of,
};
use std::{collections::BTreeSet, fmt};

/// A record, normalized so that equivalent records compare equal. Names are in wire format.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Record {
    pub owner: Vec<u8>,
    pub rtype: u16,
    pub ttl: u32,
    pub data: Vec<u8>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    pub rcode: u16,
    pub aa: bool,
    pub tc: bool,
    pub answer: BTreeSet<Record>,
    pub authority: BTreeSet<Record>,
    pub additional: BTreeSet<Record>,
    /// The class (UDP payload size) and TTL (extended response code, version and flags) fields of the OPT
    /// record.
    pub edns: Option<(u16, u32)>,
}

// Bits of the header's flags.
const QR: u16 = 0x8000;
const AA: u16 = 0x0400;
const TC: u16 = 0x0200;

// Offsets in the header.
const FLAGS_OFFSET: usize = 2;
const ANSWER_COUNT_OFFSET: usize = 6;
const AUTHORITY_COUNT_OFFSET: usize = 8;
const ADDITIONAL_COUNT_OFFSET: usize = 10;

fn u16_at(message: &[u8], offset: usize) -> u16 {
    u16::from_be_bytes([message[offset], message[offset + 1]])
}

/// Reads a possibly compressed name. Returns it with the offset of the next field. Pointers must point
/// backwards.
fn read_name(message: &[u8], mut offset: usize) -> (Vec<u8>, usize) {
    let mut name = Vec::new();
    // The next field follows the name's first pointer, if it has one.
    let mut next_offset = None;
    // Each pointer must lead to an offset below this limit, which then drops to that offset.
    let mut pointer_limit = offset + 1;
    loop {
        let length = usize::from(message[offset]);
        match length {
            0 => {
                name.push(0);
                assert!(name.len() <= 255, "a name of {} bytes", name.len());
                return (name, next_offset.unwrap_or(offset + 1));
            }
            1..=63 => {
                name.extend(message[offset..=offset + length].to_ascii_lowercase());
                offset += 1 + length;
            }
            // A compression pointer: two set bits and a 14-bit offset.
            _ => {
                next_offset.get_or_insert(offset + 2);
                offset = usize::from(u16_at(message, offset) & 0x3fff);
                assert!(offset < pointer_limit, "a pointer that does not point backwards");
                pointer_limit = offset;
            }
        }
    }
}

/// Reads record data, decompressing the names in it.
fn read_rdata(message: &[u8], rtype: u16, offset: usize, end: usize) -> Vec<u8> {
    // The number of bytes before the first name, and the number of names.
    let (prefix_len, name_count) = match rtype {
        NS | CNAME | PTR | DNAME => (0, 1),
        SOA => (0, 2),
        MX => (2, 1),
        SRV => (6, 1),
        // The data of any other type is copied whole.
        _ => (end - offset, 0),
    };
    let mut data = message[offset..offset + prefix_len].to_vec();
    let mut offset = offset + prefix_len;
    for _ in 0..name_count {
        let (name, next_offset) = read_name(message, offset);
        data.extend(name);
        offset = next_offset;
    }
    data.extend(&message[offset..end]);
    data
}

impl Reply {
    /// Parses a reply. Panics if it is malformed or does not echo the question of `query`.
    pub fn read(message: &[u8], query: &[u8]) -> Self {
        let flags = u16_at(message, FLAGS_OFFSET);
        assert_eq!(flags & QR, QR, "not a reply");
        let (_, qname_end) = read_name(query, HEADER_LEN);
        // The name is followed by the type and the class.
        let question_end = qname_end + 4;
        assert_eq!(
            message[HEADER_LEN..question_end],
            query[HEADER_LEN..question_end],
            "the reply must echo the question"
        );

        let mut offset = question_end;
        let mut reply = Self {
            rcode: rcode_of(message),
            aa: flags & AA != 0,
            tc: flags & TC != 0,
            answer: BTreeSet::new(),
            authority: BTreeSet::new(),
            additional: BTreeSet::new(),
            edns: None,
        };
        for (count_offset, section) in [
            (ANSWER_COUNT_OFFSET, &mut reply.answer),
            (AUTHORITY_COUNT_OFFSET, &mut reply.authority),
            (ADDITIONAL_COUNT_OFFSET, &mut reply.additional),
        ] {
            for _ in 0..u16_at(message, count_offset) {
                let (owner, fields_offset) = read_name(message, offset);
                // The owner is followed by the type (2 bytes), class (2), TTL (4) and RDATA length (2).
                let rtype = u16_at(message, fields_offset);
                let class = u16_at(message, fields_offset + 2);
                let ttl =
                    u32::from_be_bytes(message[fields_offset + 4..fields_offset + 8].try_into().unwrap());
                let rdata_len = usize::from(u16_at(message, fields_offset + 8));
                let rdata_start = fields_offset + 10;
                let rdata_end = rdata_start + rdata_len;
                offset = rdata_end;
                if rtype == OPT {
                    reply.edns = Some((class, ttl));

                    // The top byte of the TTL field extends the response code.
                    reply.rcode |= u16::try_from(ttl >> 24).unwrap() << 4;
                    continue;
                }
                let data = read_rdata(message, rtype, rdata_start, rdata_end);

                // NSD repeats a record that a chain visits twice, so duplicates are ignored.
                section.insert(Record {
                    owner,
                    rtype,
                    ttl,
                    data,
                });
            }
        }
        assert_eq!(offset, message.len(), "trailing bytes after the last record");
        reply
    }

    /// Returns whether two replies agree, ignoring the additional section. The contents of a truncated reply
    /// are up to the server and are ignored too.
    pub fn agrees_apart_from_additional(&self, other: &Self) -> bool {
        if self.rcode != other.rcode || self.tc != other.tc || self.edns.is_some() != other.edns.is_some() {
            return false;
        }
        if self.tc {
            return true;
        }
        self.aa == other.aa && self.answer == other.answer && self.authority == other.authority
    }

    /// Returns a short summary of the fields in which two replies differ.
    pub fn differences(&self, other: &Self) -> String {
        let parts = [
            ("rcode", self.rcode != other.rcode),
            ("aa", self.aa != other.aa),
            ("tc", self.tc != other.tc),
            ("edns", self.edns.is_some() != other.edns.is_some()),
            ("answer", self.answer != other.answer),
            ("authority", self.authority != other.authority),
            ("additional", self.additional != other.additional),
        ];
        let differing: Vec<&str> = parts
            .iter()
            .filter(|(_, differs)| *differs)
            .map(|(part, _)| *part)
            .collect();
        format!(
            "{} (our rcode {}, aa {}, tc {})",
            differing.join(", "),
            self.rcode,
            self.aa,
            self.tc
        )
    }
}

pub fn format_name(wire: &[u8]) -> String {
    let mut text = String::new();
    let mut offset = 0;
    while wire.get(offset).is_some_and(|length| *length > 0) {
        let length = usize::from(wire[offset]);
        text += &String::from_utf8_lossy(&wire[offset + 1..=offset + length]);
        text.push('.');
        offset += 1 + length;
    }
    text
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            rcode, aa, tc, edns, ..
        } = self;
        writeln!(f, "rcode {rcode} aa {aa} tc {tc} edns {edns:?}")?;
        for (mark, section) in [
            ('=', &self.answer),
            ('@', &self.authority),
            ('+', &self.additional),
        ] {
            for Record {
                owner,
                rtype,
                ttl,
                data,
            } in section
            {
                let data = match *rtype {
                    NS | CNAME | DNAME => format_name(data),
                    // Only the target is shown, without the numbers before it.
                    MX => format_name(&data[2..]),
                    SRV => format_name(&data[6..]),
                    _ => format!("{data:02x?}"),
                };
                writeln!(f, "{mark} {} {ttl} type {rtype} {:.70}", format_name(owner), data)?;
            }
        }
        Ok(())
    }
}
