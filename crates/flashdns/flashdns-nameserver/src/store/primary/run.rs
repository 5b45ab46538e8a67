//! The stored form of a run, which is an immutable batch of a zone's records: protobuf parts, each a list of
//! names with their data.

use std::collections::BTreeMap;

use bytes::Bytes;
use flashdns_core::{DnsName, RrSet, Rtype, rr::RrSetError, serial};
use prost::Message;

use super::PrimaryError;
use crate::{model::NameData, store::record::Extras};

/// A part is closed once it reaches this size. It may exceed the size by one name and still fits in a request
/// to Chainfire.
const PART_BYTES: usize = 256 << 10;

/// Maps each name, in wire format and relative to the apex, to its encoded data. Empty data is a tombstone.
pub type Rows = BTreeMap<Bytes, Bytes>;

#[derive(Message)]
struct Part {
    #[prost(message, repeated, tag = "1")]
    rows: Vec<Row>,
}

#[derive(Message)]
struct Row {
    #[prost(bytes = "bytes", tag = "1")]
    name: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    data: Bytes,
}

#[derive(Message)]
struct EncodedNameData {
    #[prost(message, repeated, tag = "1")]
    sets: Vec<EncodedRrSet>,
    /// JSON of [`Extras`], if there are any.
    #[prost(bytes = "vec", tag = "2")]
    extras: Vec<u8>,
}

#[derive(Message)]
struct EncodedRrSet {
    #[prost(uint32, tag = "1")]
    rtype: u32,
    #[prost(uint32, tag = "2")]
    ttl_s: u32,
    #[prost(bytes = "vec", repeated, tag = "3")]
    rdatas: Vec<Vec<u8>>,
}

/// Encodes names of the zone `apex`. The SOA is stored with serial 0, because the head has the serial.
pub fn encode<'a>(
    apex: &DnsName,
    names: impl Iterator<Item = (&'a DnsName, &'a NameData)>,
) -> Result<Rows, PrimaryError> {
    let encode_set = |set: &RrSet| EncodedRrSet {
        rtype: set.rtype().0.into(),
        ttl_s: set.ttl_s(),
        rdatas: serial::with_serial(set, 0)
            .rdatas()
            .iter()
            .map(|rdata| rdata.to_vec())
            .collect(),
    };
    let encode_row = |(name, data): (&DnsName, &NameData)| {
        let extras = match Extras::from_name_data(data) {
            Some(extras) => serde_json::to_vec(&extras)?,
            None => Vec::new(),
        };
        let data = EncodedNameData {
            sets: data.sets.iter().map(encode_set).collect(),
            extras,
        };
        let relative = name.wire().strip_suffix(apex.wire()).unwrap_or_default();
        Ok((Bytes::copy_from_slice(relative), data.encode_to_vec().into()))
    };
    names.map(encode_row).collect()
}

pub(super) fn decode(apex: &DnsName, name: &[u8], data: &[u8]) -> Result<(DnsName, NameData), PrimaryError> {
    let stored = EncodedNameData::decode(data)?;
    let decode_set = |set: EncodedRrSet| {
        let rtype = u16::try_from(set.rtype).map_err(|_| RrSetError::Type)?;
        RrSet::new(
            Rtype(rtype),
            set.ttl_s,
            set.rdatas.into_iter().map(Into::into).collect(),
        )
    };
    let sets: Result<Vec<_>, _> = stored.sets.into_iter().map(decode_set).collect();
    let mut data = NameData::from(sets?);
    if !stored.extras.is_empty() {
        serde_json::from_slice::<Extras>(&stored.extras)?.add_to(&mut data)?;
    }
    Ok((DnsName::from_wire(&[name, apex.wire()].concat())?, data))
}

/// Decodes a part into its rows of relative name and encoded data.
pub(super) fn read_part(part: Bytes) -> Result<impl Iterator<Item = (Bytes, Bytes)>, PrimaryError> {
    Ok(Part::decode(part)?
        .rows
        .into_iter()
        .map(|row| (row.name, row.data)))
}

/// Returns the approximate encoded size of the rows.
pub fn size(rows: &Rows) -> usize {
    // A tag and a length byte for the row and for each of its two fields.
    const ROW_OVERHEAD: usize = 6;
    rows.iter()
        .map(|(name, data)| name.len() + data.len() + ROW_OVERHEAD)
        .sum()
}

/// Splits rows into encoded parts.
pub(super) fn split_into_parts(rows: Rows) -> Vec<Vec<u8>> {
    let mut parts = Vec::new();
    let mut current = Vec::new();
    for (name, data) in rows {
        // Field 1 is `Part::rows`, so the concatenated fields form a valid `Part`.
        prost::encoding::message::encode(1, &Row { name, data }, &mut current);
        if current.len() >= PART_BYTES {
            parts.push(std::mem::take(&mut current));
        }
    }
    if !current.is_empty() {
        parts.push(current);
    }
    parts
}
