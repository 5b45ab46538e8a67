//! Test helpers that build queries and parse replies. They use the `domain` crate as an independent parser.
#![allow(
    dead_code,
    unreachable_pub,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "each test file uses a part of the helpers; in tests a failure is a panic"
)]

pub mod codes;

use std::collections::BTreeMap;

use domain::{
    base::{Message, Name, iana::Rtype as DomainRtype, rdata::ComposeRecordData, zonefile_fmt::ZonefileFmt},
    rdata::AllRecordData,
    zonefile::inplace::{Entry, Zonefile},
};
use flashdns_core::{Catalog, DnsName, Outcome, RrSet, Rtype, Snapshot, Transport, answer};

/// Loads a zone file into `catalog` with the `domain` crate's parser. Returns the zone's SOA serial, for use
/// as the snapshot's serial.
pub fn load(catalog: &mut Catalog, origin: &str, text: &str) -> u32 {
    type TtlAndRdatas = (u32, Vec<Box<[u8]>>);
    let apex: DnsName = origin.parse().unwrap();
    let mut file = Zonefile::from(text);
    file.set_origin(Name::from_octets(bytes::Bytes::copy_from_slice(apex.wire())).unwrap());
    file.set_default_class(domain::base::iana::Class::IN);

    // Group the records into sets. A set has the TTL of its first record.
    let mut rrsets: BTreeMap<(DnsName, u16), TtlAndRdatas> = BTreeMap::new();
    while let Some(entry) = file.next_entry().unwrap() {
        let Entry::Record(record) = entry else {
            panic!("no includes in tests")
        };
        let owner: DnsName = record.owner().to_string().parse().unwrap();
        let mut wire = Vec::new();
        record.data().compose_rdata(&mut wire).unwrap();
        let key = (owner, record.rtype().to_int());
        let (_, rdatas) = rrsets.entry(key).or_insert((record.ttl().as_secs(), Vec::new()));
        rdatas.push(wire.into());
    }

    // The SOA creates the zone. The other sets are added afterwards, by name.
    let mut serial = 0;
    let mut names: BTreeMap<DnsName, Vec<RrSet>> = BTreeMap::new();
    for ((owner, rtype), (ttl_s, rdatas)) in rrsets {
        let set = RrSet::new(Rtype(rtype), ttl_s, rdatas).unwrap();
        if set.rtype() == Rtype::SOA {
            let rdata = &set.rdatas()[0];
            // The serial is the first of the five 32-bit numbers that end the SOA.
            let numbers = &rdata[rdata.len() - 5 * 4..];
            serial = u32::from_be_bytes(numbers[..4].try_into().unwrap());
            catalog.add_zone_records(&apex, &set, vec![]).unwrap();
        } else {
            names.entry(owner).or_default().push(set);
        }
    }
    for (owner, sets) in names {
        catalog.set_records(&owner, sets);
    }
    serial
}

/// A snapshot of one zone file.
pub fn zone(origin: &str, text: &str) -> Snapshot {
    let mut catalog = Catalog::new();
    let serial = load(&mut catalog, origin, text);
    catalog.snapshot(serial)
}

/// The EDNS parameters of a query.
#[derive(Clone, Copy)]
pub struct Edns {
    pub size: u16,
    pub version: u8,
}

impl Edns {
    pub const DEFAULT: Self = Self {
        size: 1232,
        version: 0,
    };
}

pub const HEADER_LEN: usize = 12;

pub fn is_response(message: &[u8]) -> bool {
    message[2] & 0x80 != 0
}

pub fn rcode_of(message: &[u8]) -> u16 {
    u16::from(message[3] & 0xf)
}

pub fn answer_count(message: &[u8]) -> u16 {
    u16::from_be_bytes([message[6], message[7]])
}

/// Builds a query in wire format, preserving the case of `name`.
pub fn query(name: &str, rtype: u16, edns: Option<Edns>) -> Vec<u8> {
    // The ID, the RD flag, one question, and one additional record if there is an OPT.
    let mut query = vec![0xbe, 0xef, 0x01, 0, 0, 1, 0, 0, 0, 0, 0, u8::from(edns.is_some())];
    for label in name.split('.').filter(|label| !label.is_empty()) {
        query.push(u8::try_from(label.len()).unwrap());
        query.extend(label.as_bytes());
    }
    query.push(0);
    query.extend(rtype.to_be_bytes());
    query.extend(codes::CLASS_IN.to_be_bytes());
    if let Some(Edns { size, version }) = edns {
        query.push(0); // The owner is the root.
        query.extend(codes::OPT.to_be_bytes());
        query.extend(size.to_be_bytes()); // The class field holds the UDP payload size.
        query.extend([0, version, 0, 0]); // The extended response code, the version and the flags.
        query.extend([0, 0]); // The RDATA length.
    }
    query
}

/// Formats a reply as text: the response code and flags, then one line per entry, marked `?` question,
/// `=` answer, `@` authority or `+` additional. The records of each section are sorted, and OPT is left out.
pub fn format_reply(reply: &[u8]) -> String {
    let message = Message::from_octets(reply).unwrap();
    let header = message.header();
    let flags = [
        ("aa", header.aa()),
        ("tc", header.tc()),
        ("rd", header.rd()),
        ("ra", header.ra()),
    ];
    let flags: Vec<&str> = flags
        .iter()
        .filter(|(_, set)| *set)
        .map(|(name, _)| *name)
        .collect();
    let mut text = format!("{} {}\n", message.opt_rcode(), flags.join(" "));
    let question = message.sole_question();
    if let Ok(question) = question {
        text += &format!("? {} {}\n", question.qname(), question.qtype());
    }
    let (_, answer, authority, additional) = message.sections().unwrap();
    for (mark, section) in [('=', answer), ('@', authority), ('+', additional)] {
        let mut lines = Vec::new();
        for record in section {
            let record = record.unwrap();
            if record.rtype() == DomainRtype::OPT {
                continue;
            }
            let record = record.to_any_record::<AllRecordData<_, _>>().unwrap();
            let data = record
                .data()
                .display_zonefile(domain::base::zonefile_fmt::DisplayKind::Simple);
            lines.push(format!(
                "{mark} {} {} {} {data}\n",
                record.owner(),
                record.ttl().as_secs(),
                record.rtype()
            ));
        }
        lines.sort();
        text.extend(lines);
    }
    text
}

/// Sends a UDP query with EDNS and returns the formatted reply.
pub fn query_text(snapshot: &Snapshot, name: &str, rtype: Rtype) -> String {
    let mut reply = Vec::new();
    let query = query(name, rtype.0, Some(Edns::DEFAULT));
    match answer(snapshot, &query, Transport::Udp, &mut reply) {
        Outcome::Reply { .. } => format_reply(&reply),
        Outcome::NoReply => "silence\n".to_owned(),
    }
}
