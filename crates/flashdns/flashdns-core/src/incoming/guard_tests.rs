//! Tests of the checks that stop an invalid zone transfer from modifying a secondary's copy of the zone.
//!
//! A transfer is written as a list in which a number is an SOA with that serial. It starts and ends with the
//! new serial, so `[7, DATA, 7]` is an AXFR. In between, each step of an IXFR has the old SOA, the removed
//! records, the next SOA and the added records: `[6, 5, 6, DATA, 6]` adds one record to version 5.

use super::{InboundTransfer, IncomingError, Query, encode_query, parse_soa_reply};
use crate::{journal::Rr, name::DnsName, rr::Rtype, secondary::SecondaryTree};

const ID: [u8; 2] = [4, 2];
/// Placeholder for a non-SOA record in a list of SOA serials.
const DATA: u32 = 0;

fn zone() -> DnsName {
    "example.".parse().unwrap()
}

/// Returns an SOA with this serial, or an A record for `DATA`.
fn record(serial: u32) -> Rr {
    let (rtype, rdata) = match serial {
        DATA => (Rtype::A, vec![192, 0, 2, 1]),
        _ => (
            Rtype::SOA,
            // The root for both names, then the serial and four timers of zero.
            [&[0, 0][..], &serial.to_be_bytes(), &[0; 16]].concat(),
        ),
    };
    Rr {
        owner: zone(),
        rtype,
        ttl_s: 60,
        rdata: rdata.into(),
    }
}

/// Returns whether a transfer of `records` modifies an empty zone copy whose serial is 5.
fn transfer_modifies_zone(records: &[u32]) -> Result<bool, IncomingError> {
    let mut incoming = InboundTransfer::new(zone(), ID, Query::Ixfr(5));
    for serial in records {
        incoming.push_record(record(*serial))?;
    }
    Ok(incoming.changes(SecondaryTree::empty(&zone()).tree())?.is_some())
}

#[test]
fn transfer_requires_an_unbroken_chain_of_serials() {
    assert_eq!(transfer_modifies_zone(&[7, 5, 6, DATA, 6, 7, 7]), Ok(true));
    assert_eq!(transfer_modifies_zone(&[7, DATA, 7]), Ok(true));
    let broken: [(&str, &[u32]); 7] = [
        ("begins at another serial", &[7, 4, 7, DATA, 7]),
        ("leaves a step out", &[8, 5, 6, DATA, 7, 8, 8]),
        ("ends before the last step", &[7, 5, 6, DATA, 7]),
        ("stops after a step", &[7, 5, 6, DATA, 6]),
        ("is a truncated AXFR", &[7, DATA]),
        ("is an AXFR whose first and last serials differ", &[7, DATA, 8]),
        ("continues after the final SOA", &[7, DATA, 7, DATA]),
    ];
    for (case, records) in broken {
        assert_eq!(
            transfer_modifies_zone(records),
            Err(IncomingError::Order),
            "{case}"
        );
    }
}

#[test]
fn ixfr_to_an_older_serial_is_ignored() {
    assert_eq!(transfer_modifies_zone(&[6, 5, 6, DATA, 6]), Ok(true));
    assert_eq!(transfer_modifies_zone(&[4, 5, 4, DATA, 4]), Ok(false));
}

#[test]
fn reply_to_another_query_is_rejected() {
    let reply = |zone: &DnsName, id| {
        let mut message = encode_query(zone, id, Query::Axfr);
        message[2] |= 0x80; // The response flag.
        message
    };
    let receive = |message: &[u8]| InboundTransfer::new(zone(), ID, Query::Axfr).push_message(message);

    // A matching reply is accepted. It has no records, so the transfer is not complete yet.
    assert_eq!(receive(&reply(&zone(), ID)), Ok(false));

    let other_zone = reply(&"other.".parse().unwrap(), ID);
    let other_id = reply(&zone(), [4, 3]);
    let not_a_response = encode_query(&zone(), ID, Query::Axfr);
    for message in [other_id, other_zone, not_a_response] {
        assert_eq!(receive(&message), Err(IncomingError::Mismatched));
    }
}

#[test]
fn the_removal_of_an_unknown_record_fails_the_transfer() {
    // Version 6 adds the record, so version 7 can remove it. Version 5 is empty, so version 6 cannot.
    assert_eq!(transfer_modifies_zone(&[7, 5, 6, DATA, 6, DATA, 7, 7]), Ok(true));
    assert_eq!(
        transfer_modifies_zone(&[6, 5, DATA, 6, 6]),
        Err(IncomingError::Diverged)
    );
}

#[test]
fn out_of_zone_records_are_not_imported() {
    let record_at = |owner: &str, serial| Rr {
        owner: owner.parse().unwrap(),
        ..record(serial)
    };
    let mut incoming = InboundTransfer::new(zone(), ID, Query::Axfr);
    // Another zone's SOA cannot open the transfer.
    assert_eq!(
        incoming.push_record(record_at("other.", 7)),
        Err(IncomingError::Order)
    );

    // In a valid transfer, the record outside the zone is dropped.
    for rr in [
        record(7),
        record_at("www.example.", DATA),
        record_at("www.other.", DATA),
        record(7),
    ] {
        incoming.push_record(rr).unwrap();
    }
    let empty = SecondaryTree::empty(&zone());
    let copy = incoming.changes(empty.tree()).unwrap().unwrap();
    let names: Vec<String> = copy.names.iter().map(|(name, _)| name.to_string()).collect();
    assert_eq!(names, ["www.example."]);
}

#[test]
fn serial_is_accepted_only_from_an_authoritative_answer_for_the_zone() {
    const RESPONSE: u16 = 0x8000;
    const AUTHORITATIVE_RESPONSE: u16 = 0x8400;
    const REFUSED: u16 = 5;
    const IN: u8 = 1;
    const CHAOS: u8 = 3;

    let parse_reply = |flags: u16, owner: &str, class: u8| {
        let mut message = encode_query(&zone(), ID, Query::Soa);
        message[2..4].copy_from_slice(&flags.to_be_bytes());

        // Append one answer: type SOA, the class, a TTL of 60 and 22 bytes of RDATA.
        message[7] = 1; // The low byte of the answer count.
        message.extend_from_slice(owner.parse::<DnsName>().unwrap().wire());
        message.extend([0, 6, 0, class, 0, 0, 0, 60, 0, 22]);
        message.extend_from_slice(&record(7).rdata);
        parse_soa_reply(&zone(), ID, &message)
    };
    assert_eq!(parse_reply(AUTHORITATIVE_RESPONSE, "example.", IN), Ok(7));
    assert_eq!(parse_reply(RESPONSE, "example.", IN), Err(IncomingError::NoZone));
    assert_eq!(
        parse_reply(AUTHORITATIVE_RESPONSE, "other.", IN),
        Err(IncomingError::NoZone)
    );
    assert_eq!(
        parse_reply(AUTHORITATIVE_RESPONSE, "example.", CHAOS),
        Err(IncomingError::Malformed)
    );
    assert_eq!(
        parse_reply(AUTHORITATIVE_RESPONSE | REFUSED, "example.", IN),
        Err(IncomingError::Refused(REFUSED))
    );
}
