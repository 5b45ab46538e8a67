//! The packed encoding of one name and its records (a "row"), from which RDATA is copied directly into
//! replies.
//!
//! ```text
//!   name's length u8 | flags u8 | record sets u16 | children u32 | name | set*
//!   set:  type u16 | time to live u32 | records u16 | bytes u16 | (length u16 | data)*
//! ```
//! Numbers are big-endian. A row is self-delimiting, so rows can be stored back to back.

use crate::rr::{RrSet, Rtype};

const ROW_HEADER_LEN: usize = 8;
const SET_HEADER_LEN: usize = 10;
/// Size of the length field in front of each record's RDATA.
const RDATA_PREFIX_LEN: usize = 2;

// Offsets in the header of a row.
const FLAGS_OFFSET: usize = 1;
const SET_COUNT_OFFSET: usize = 2;
const CHILDREN_OFFSET: usize = 4;

// Offsets in the header of a set.
const TYPE_OFFSET: usize = 0;
const TTL_OFFSET: usize = 2;
const RECORD_COUNT_OFFSET: usize = 6;
const DATA_LEN_OFFSET: usize = 8;

// The flags of a row.
const HAS_SOA: u8 = 1;
const HAS_NS: u8 = 2;
const HAS_DNAME: u8 = 4;

/// A borrowed view of one row. Views of the same name in the same snapshot have the same address, which is
/// used to compare zones.
#[derive(Clone, Copy)]
pub(crate) struct Node<'a>(&'a [u8]);

/// A borrowed view of one record set in a row.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Set<'a> {
    pub(crate) rtype: Rtype,
    pub(crate) ttl_s: u32,
    pub(crate) record_count: u16,
    data: &'a [u8],
}

fn u16_at(bytes: &[u8], offset: usize) -> Option<u16> {
    bytes
        .get(offset..)?
        .first_chunk()
        .map(|pair| u16::from_be_bytes(*pair))
}

fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    bytes
        .get(offset..)?
        .first_chunk()
        .map(|word| u32::from_be_bytes(*word))
}

/// Appends a row. Returns `false`, and writes nothing, if the name length or the number of sets overflows its
/// header field.
pub(crate) fn write(out: &mut Vec<u8>, name: &[u8], children: u32, sets: &[RrSet]) -> bool {
    let (Ok(name_len), Ok(count)) = (u8::try_from(name.len()), u16::try_from(sets.len())) else {
        return false;
    };
    let mut flags = 0;
    for set in sets {
        match set.rtype() {
            Rtype::SOA => flags |= HAS_SOA,
            Rtype::NS => flags |= HAS_NS,
            Rtype::DNAME => flags |= HAS_DNAME,
            _ => {}
        }
    }
    out.push(name_len);
    out.push(flags);
    out.extend(count.to_be_bytes());
    out.extend(children.to_be_bytes());
    out.extend_from_slice(name);
    for set in sets {
        // A record set has at most 60 000 bytes, so its record count and its lengths fit into 16 bits.
        let to_u16 = |number: usize| u16::try_from(number).unwrap_or(u16::MAX);
        let data_len = set_data_len(set);
        assert!(
            u16::try_from(data_len).is_ok(),
            "a record set is larger than its limit"
        );
        out.extend(set.rtype().0.to_be_bytes());
        out.extend(set.ttl_s().to_be_bytes());
        out.extend(to_u16(set.rdatas().len()).to_be_bytes());
        out.extend(to_u16(data_len).to_be_bytes());
        for rdata in set.rdatas() {
            out.extend(to_u16(rdata.len()).to_be_bytes());
            out.extend_from_slice(rdata);
        }
    }
    true
}

/// Returns the encoded length of a set without its header.
fn set_data_len(set: &RrSet) -> usize {
    set.rdatas()
        .iter()
        .map(|rdata| RDATA_PREFIX_LEN + rdata.len())
        .sum()
}

/// Returns an upper bound on the number of bytes that [`write`] appends.
pub(crate) fn size(name: &[u8], sets: &[RrSet]) -> usize {
    let set_size = |set: &RrSet| SET_HEADER_LEN + set_data_len(set);
    ROW_HEADER_LEN + name.len() + sets.iter().map(set_size).sum::<usize>()
}

/// Sets the number of children of the node at the start of `row`.
pub(crate) fn set_children(row: &mut [u8], children: u32) {
    if let Some(field) = row.get_mut(CHILDREN_OFFSET..ROW_HEADER_LEN) {
        field.copy_from_slice(&children.to_be_bytes());
    }
}

/// Iterates over concatenated rows.
pub(crate) fn rows(mut bytes: &[u8]) -> impl Iterator<Item = Node<'_>> {
    std::iter::from_fn(move || {
        let (row, rest) = bytes.split_at_checked(Node::from_row(bytes).len())?;
        bytes = rest;
        Some(Node::from_row(row))
    })
}

impl<'a> Node<'a> {
    /// Creates a view of the row at the start of `row`.
    pub(crate) fn from_row(row: &'a [u8]) -> Self {
        Self(row)
    }

    /// Returns a node without records, for a name that exists but is empty.
    pub(crate) fn empty() -> Self {
        Self(&[0; ROW_HEADER_LEN])
    }

    pub(crate) fn name(self) -> &'a [u8] {
        let length = usize::from(self.0.first().copied().unwrap_or(0));
        self.0.get(ROW_HEADER_LEN..ROW_HEADER_LEN + length).unwrap_or(&[])
    }

    /// Returns the number of direct children of this name.
    pub(crate) fn children(self) -> u32 {
        u32_at(self.0, CHILDREN_OFFSET).unwrap_or(0)
    }

    fn has(self, flag: u8) -> bool {
        self.0.get(FLAGS_OFFSET).is_some_and(|flags| flags & flag != 0)
    }

    /// Whether this name is a zone apex.
    pub(crate) fn is_apex(self) -> bool {
        self.has(HAS_SOA)
    }

    pub(crate) fn has_ns(self) -> bool {
        self.has(HAS_NS)
    }

    pub(crate) fn has_dname(self) -> bool {
        self.has(HAS_DNAME)
    }

    /// Whether the node has neither records nor children.
    pub(crate) fn is_unused(self) -> bool {
        self.children() == 0 && u16_at(self.0, SET_COUNT_OFFSET).unwrap_or(0) == 0
    }

    pub(crate) fn sets(self) -> Sets<'a> {
        let start = ROW_HEADER_LEN + self.name().len();
        Sets {
            remaining: u16_at(self.0, SET_COUNT_OFFSET).unwrap_or(0),
            rest: self.0.get(start..).unwrap_or(&[]),
        }
    }

    pub(crate) fn set(self, rtype: Rtype) -> Option<Set<'a>> {
        self.sets().find(|set| set.rtype == rtype)
    }

    /// Returns owned copies of the record sets.
    pub(crate) fn to_sets(self) -> Vec<RrSet> {
        self.sets().filter_map(Set::to_owned).collect()
    }

    /// Returns the bytes of the row.
    pub(crate) fn row(self) -> &'a [u8] {
        self.0.get(..self.len()).unwrap_or(&[])
    }

    /// Returns the length of the row in bytes.
    pub(crate) fn len(self) -> usize {
        let sets = self
            .sets()
            .map(|set| SET_HEADER_LEN + set.data.len())
            .sum::<usize>();
        ROW_HEADER_LEN + self.name().len() + sets
    }

    /// Whether both are views of the same row in the same snapshot.
    pub(crate) fn ptr_eq(self, other: Node<'_>) -> bool {
        std::ptr::eq(self.0.as_ptr(), other.0.as_ptr())
    }
}

/// Iterator over the record sets of a node.
pub(crate) struct Sets<'a> {
    remaining: u16,
    rest: &'a [u8],
}

impl<'a> Iterator for Sets<'a> {
    type Item = Set<'a>;

    fn next(&mut self) -> Option<Set<'a>> {
        self.remaining = self.remaining.checked_sub(1)?;
        let (header, tail) = self.rest.split_at_checked(SET_HEADER_LEN)?;
        let data_len = usize::from(u16_at(header, DATA_LEN_OFFSET)?);
        let (data, rest) = tail.split_at_checked(data_len)?;
        self.rest = rest;
        Some(Set {
            rtype: Rtype(u16_at(header, TYPE_OFFSET)?),
            ttl_s: u32_at(header, TTL_OFFSET)?,
            record_count: u16_at(header, RECORD_COUNT_OFFSET)?,
            data,
        })
    }
}

impl<'a> Set<'a> {
    /// Iterates over the RDATA of each record, in sorted order.
    pub(crate) fn rdatas(self) -> impl Iterator<Item = &'a [u8]> {
        let mut rest = self.data;
        std::iter::from_fn(move || {
            let length = usize::from(u16_at(rest, 0)?);
            let (rdata, tail) = rest.get(RDATA_PREFIX_LEN..)?.split_at_checked(length)?;
            rest = tail;
            Some(rdata)
        })
    }

    /// Returns the approximate size of the set in a reply, in bytes.
    pub(crate) fn approx_wire_size(self) -> usize {
        // `data` has each record's length and RDATA. A reply adds a compressed owner, type, class and TTL.
        self.data.len() + 10 * usize::from(self.record_count)
    }

    /// Returns an owned copy of the set.
    pub(crate) fn to_owned(self) -> Option<RrSet> {
        RrSet::new(self.rtype, self.ttl_s, self.rdatas().map(Into::into).collect()).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_round_trip() {
        let sets = [
            RrSet::new(Rtype::A, 60, vec![[192, 0, 2, 2].into(), [192, 0, 2, 1].into()]).unwrap(),
            RrSet::new(Rtype(65280), 5, vec![[].into()]).unwrap(),
            RrSet::new(Rtype::NS, 5, vec![b"\x01a\0".as_slice().into()]).unwrap(),
        ];
        let mut row = Vec::new();
        assert!(write(&mut row, b"\x01x\0", 7, &sets));
        assert_eq!(row.len(), size(b"\x01x\0", &sets));
        let trailing_bytes = b"what stands behind";
        row.extend(trailing_bytes);
        set_children(&mut row, 9);
        let node = Node::from_row(&row);
        assert_eq!(node.name(), &b"\x01x\0"[..]);
        assert_eq!(node.children(), 9);
        assert_eq!(node.len(), row.len() - trailing_bytes.len());
        assert!(node.has_ns());
        assert!(!node.is_apex());
        assert!(!node.has_dname());
        assert!(!node.is_unused());
        let decoded: Vec<RrSet> = node.sets().filter_map(Set::to_owned).collect();
        assert_eq!(decoded, sets);
        assert!(node.set(Rtype::MX).is_none());
    }

    #[test]
    fn reading_arbitrary_bytes_does_not_panic() {
        for length in 0..64 {
            let row: Vec<u8> = (0..length).map(|n: u8| n.wrapping_mul(37)).collect();
            let node = Node::from_row(&row);
            let records: usize = node.sets().map(|set| set.rdatas().count()).sum();
            assert!(records <= row.len());
        }
    }
}
